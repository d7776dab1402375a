use super::*;
use proptest::prelude::*;

fn build(pool: &BufferPool, bodies: &[Vec<u8>]) -> (Block, Vec<u32>) {
    let mut builder = BlockBuilder::new(pool, 1 << 20);
    let offsets = bodies.iter().map(|b| {
        let (a, c) = b.split_at(b.len() / 2);
        builder.append(&[a, c]).unwrap()
    });
    let offsets = offsets.collect();
    (builder.seal(3, 7, 42, 40), offsets)
}

fn bodies() -> impl Strategy<Value = Vec<Vec<u8>>> {
    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn what_went_in_comes_out(bodies in bodies()) {
        let pool = BufferPool::new(3, 1 << 20);
        let (block, offsets) = build(&pool, &bodies);
        prop_assert_eq!(block.bytes().len() % PAGE, 0);
        prop_assert_eq!(block.bytes().as_ptr().align_offset(PAGE), 0);
        let parsed = Block::parse(block.bytes().clone()).unwrap();
        prop_assert!(parsed.is_whole());
        prop_assert_eq!(parsed.block.header(), block.header());
        let seen: Vec<_> = parsed.block.records().map(|(o, r)| (o, block.bytes()[r].to_vec())).collect();
        let want: Vec<_> = offsets.iter().copied().zip(bodies.iter().cloned()).collect();
        prop_assert_eq!(seen, want);
        for (offset, body) in offsets.iter().zip(&bodies) {
            prop_assert_eq!(&block.record(*offset).unwrap()[..], &body[..]);
        }
    }

    #[test]
    fn a_cut_anywhere_keeps_exactly_the_records_before_it(bodies in bodies(), at in any::<prop::sample::Index>()) {
        let (block, offsets) = build(&BufferPool::new(3, 0), &bodies);
        let cut = at.index(block.bytes().len());
        match Block::parse(block.bytes().slice(..cut)) {
            Err(e) => { prop_assert!(cut < HEADER_LEN); prop_assert_eq!(e, BlockError::Short); }
            Ok(parsed) => {
                let want = offsets.iter().zip(&bodies).filter(|(o, b)| **o as usize + FRAME_LEN + b.len() <= cut).count();
                prop_assert!(!parsed.is_whole());
                prop_assert_eq!(parsed.block.record_count() as usize, want);
                prop_assert_eq!(parsed.block.records().count(), want);
            }
        }
    }

    #[test]
    fn any_changed_byte_is_noticed(bodies in bodies(), at in any::<prop::sample::Index>(), flip in 1u8..) {
        let (block, offsets) = build(&BufferPool::new(3, 0), &bodies);
        let mut raw = block.bytes().to_vec();
        let at = at.index(raw.len());
        raw[at] ^= flip;
        match Block::parse(raw.into()) {
            Err(_) => prop_assert!(at < HEADER_LEN),
            Ok(parsed) => {
                prop_assert!(!parsed.is_whole());
                let want = offsets.iter().zip(&bodies).filter(|(o, b)| **o as usize + FRAME_LEN + b.len() <= at).count();
                prop_assert_eq!(parsed.block.record_count() as usize, want);
            }
        }
    }

    #[test]
    fn garbage_never_panics(raw in prop::collection::vec(any::<u8>(), 0..9000), good_header in any::<bool>(), len in any::<u32>()) {
        let mut raw = raw;
        if good_header && raw.len() >= HEADER_LEN {
            let header = BlockHeader { shard: 0, epoch: 1, seq: 1, synced: 0, payload_len: len >> 8, records: len, salt: 9, nonce: 0 };
            put_at(&mut raw, 0, &header.encode());
        }
        if let Ok(parsed) = Block::parse(raw.into()) {
            prop_assert!(parsed.block.records().count() as u32 == parsed.block.record_count());
            let _ = parsed.block.record(len);
        }
    }
}

#[test]
fn a_checksum_that_is_derived_from_the_entry_equals_that_of_one_pass() {
    for len in (0..800).chain([8191, 65_536, 1 << 20]) {
        let covered = Vec::from_iter((0..len).map(|n| (n % 251) as u8));
        let sum = crc32c::crc32c(&covered).to_be_bytes();
        let with_checksum = [&[0x0e, 0x01], &sum[..], &covered].concat();
        for entry in [&with_checksum[..], &with_checksum[..5], &covered] {
            let derived = RecordPayloadKind::VerifiedEntry.checksum(7, entry);
            assert_eq!(derived, crc32c::crc32c_append(7, entry), "{len}");
        }
    }
}

#[test]
fn old_records_behind_a_new_header_do_not_pass() {
    let pool = BufferPool::new(1, 0);
    let rows: Vec<Vec<u8>> = (0..200).map(|i| vec![i as u8; 100]).collect();
    let other: Vec<Vec<u8>> = (0..200).map(|i| vec![!i as u8; 100]).collect();
    let (old, _) = build(&pool, &other);
    let (new, _) = build(&pool, &rows);
    let mut torn = new.bytes()[..PAGE].to_vec();
    torn.extend_from_slice(&old.bytes()[PAGE..]);
    let parsed = Block::parse(torn.into()).unwrap();
    assert_eq!(parsed.damage.unwrap().what, BlockError::RecordChecksum);
    assert_eq!(
        parsed.block.record_count(),
        ((PAGE - HEADER_LEN) / 108) as u32
    );
}

#[test]
fn zeros_behind_a_header_are_not_empty_records() {
    let (block, _) = build(&BufferPool::new(1, 0), &[vec![1; 5000]]);
    let mut raw = vec![0; block.bytes().len()];
    raw[..HEADER_LEN].copy_from_slice(&block.bytes()[..HEADER_LEN]);
    assert_eq!(Block::parse(raw.into()).unwrap().block.record_count(), 0);
}

#[test]
fn a_full_block_refuses_and_stays_as_it_was() {
    let mut builder = BlockBuilder::new(&BufferPool::new(1, 0), PAGE);
    assert_eq!(
        builder.append(&[&[7; PAGE - HEADER_LEN - FRAME_LEN + 1]]),
        None
    );
    assert!(builder.is_empty());
    assert_eq!(
        builder.append(&[&[7; PAGE - HEADER_LEN - FRAME_LEN]]),
        Some(64)
    );
    assert!(!builder.fits(0));
    assert!(
        Block::parse(builder.seal(1, 0, 1, 0).bytes().clone())
            .unwrap()
            .is_whole()
    );
}

#[test]
fn memory_comes_back_when_the_last_slice_drops_and_the_pool_stays_bounded() {
    let pool = BufferPool::new(1, 3 * (64 << 10));
    let mut builder = BlockBuilder::new(&pool, 1 << 20);
    let offset = builder.append(&[&[1; 50_000]]).unwrap();
    let block = builder.seal(1, 0, 1, 0);
    let memory = (64 << 10) + PAGE;
    assert_eq!(block.retained(), memory, "with what its alignment costs");
    let body = block.record(offset).unwrap();
    drop(block);
    assert_eq!(pool.idle_bytes(), 0);
    drop(body);
    assert_eq!(pool.idle_bytes(), memory);
    let many: Vec<_> = (0..10)
        .map(|_| {
            let mut b = BlockBuilder::new(&pool, 1 << 20);
            b.append(&[&[1; 40_000]]);
            b
        })
        .collect();
    assert_eq!(pool.idle_bytes(), 0);
    drop(many);
    assert_eq!(pool.idle_bytes(), 2 * memory);
    assert_eq!((pool.shrink(1), pool.idle_bytes()), (memory, memory));
    assert_eq!((pool.shrink(usize::MAX), pool.idle_bytes()), (memory, 0));
}

#[test]
fn pools_that_share_their_buffers_keep_their_salts() {
    let (first, mut second) = (
        BufferPool::new(1, 20 * PAGE),
        BufferPool::with_nonce(2, 7, 5, 0),
    );
    second.share_with(&first);
    second.give(AlignedBuf::new(PAGE));
    assert_eq!([first.idle_bytes(), second.idle_bytes()], [2 * PAGE; 2]);
    first.take(PAGE);
    assert_eq!((second.idle_bytes(), second.salt()), (0, salt_of(2, 7, 5)));
}

#[test]
fn only_buffers_that_stay_idle_are_freed() {
    let pool = BufferPool::new(1, 20 * PAGE);
    pool.give(AlignedBuf::new(PAGE));
    pool.give(AlignedBuf::new(7 * PAGE));
    pool.free_unused();
    assert_eq!(pool.idle_bytes(), 10 * PAGE);
    pool.give(pool.take(PAGE));
    pool.free_unused();
    assert_eq!(pool.idle_bytes(), 2 * PAGE);
}

#[test]
fn a_full_pool_makes_room_for_the_sizes_of_a_new_load() {
    let pool = BufferPool::new(1, 20 * PAGE);
    for _ in 0..10 {
        pool.give(AlignedBuf::new(PAGE));
    }
    pool.give(AlignedBuf::new(7 * PAGE));
    assert_eq!(pool.idle_bytes(), 20 * PAGE);
    pool.take(7 * PAGE);
    assert_eq!(pool.idle_bytes(), 12 * PAGE);
}

#[test]
fn memory_comes_in_sizes_that_waste_little() {
    for (len, size) in [
        (1, PAGE),
        (PAGE, PAGE),
        (PAGE + 1, 2 * PAGE),
        (64 << 10, 64 << 10),
        ((64 << 10) + 1, 72 << 10),
        (1 << 20, 1 << 20),
        ((1 << 20) + 64, 1152 << 10),
    ] {
        assert_eq!(super::pool::size_class(len), size, "of {len}");
    }
    let mut builder = BlockBuilder::new(&BufferPool::new(1, 0), (1 << 20) + PAGE);
    builder.append(&[&[1; 1 << 20]]);
    assert_eq!(builder.seal(1, 0, 1, 0).retained(), (1152 << 10) + PAGE);
}

#[test]
fn a_small_block_holds_little_memory() {
    let mut builder = BlockBuilder::new(&BufferPool::new(1, 1 << 20), 1 << 20);
    let offset = builder.append(&[b"ack"]).unwrap();
    let block = builder.seal(1, 0, 1, 0);
    assert_eq!(block.retained(), 2 * PAGE);
    let small = block.compact().unwrap();
    assert_eq!(small.retained(), HEADER_LEN + FRAME_LEN + 3);
    assert_eq!(small.record(offset).unwrap(), "ack");
    assert_eq!(small.records().count(), 1);
    assert!(small.compact().is_none());
}
