use bytes::Bytes;
use vela_log::block::{Block, BlockBuilder, BufferPool, FRAME_LEN, HEADER_LEN};
use vela_log::wal::{DiskSpaceState, Wal, WalError};

use crate::memory::*;

fn block(wal: &MemoryWal, bodies: &[&[u8]]) -> Block {
    let mut builder = BlockBuilder::new(&BufferPool::new(wal.epoch(), 0), 1 << 20);
    for body in bodies {
        builder.append(&[body]).unwrap();
    }
    builder.seal(wal.epoch(), wal.shard(), wal.next_seq(), wal.committed())
}

fn put(wal: &mut MemoryWal, bodies: &[&[u8]]) {
    wal.submit(block(wal, bodies)).unwrap();
}

fn wal(options: MemoryWalOptions) -> MemoryWal {
    MemoryWal::new(0, 1, options, None)
}

fn events(wal: &mut MemoryWal) -> Vec<String> {
    let mut events = Vec::new();
    wal.poll(&mut events);
    events.iter().map(|e| format!("{e:?}")).collect()
}

#[test]
fn nothing_is_committed_across_a_gap() {
    let mut w = wal(MemoryWalOptions::default());
    put(&mut w, &[b"a"]);
    put(&mut w, &[b"b"]);
    put(&mut w, &[b"c"]);
    w.complete_at(1);
    assert_eq!((w.committed(), events(&mut w).len()), (0, 0));
    w.complete_one();
    assert_eq!(events(&mut w), ["Committed { upto: 2 }"]);
    w.complete_one();
    assert_eq!(w.committed(), 3);
}

#[test]
fn numbers_and_bounds_are_enforced() {
    let mut w = wal(MemoryWalOptions {
        uncommitted_bytes_max: 8192,
        reads_max: 1,
        segment_bytes: 8192,
    });
    let first = block(&w, &[b"a"]);
    w.submit(first.clone()).unwrap();
    assert_eq!(w.submit(first), Err(WalError::Exists));
    let mut later = BlockBuilder::new(&BufferPool::new(1, 0), 1 << 20);
    later.append(&[b"z"]);
    assert_eq!(w.submit(later.seal(1, 0, 9, 0)), Err(WalError::Absent));
    let big = block(&w, &[&[0; 8192]]);
    assert_eq!(
        w.submit(big),
        Err(WalError::TooLarge {
            bytes: 12288,
            max: 8192
        })
    );
    put(&mut w, &[b"b"]);
    assert_eq!(w.room(), 0);
    assert_eq!(w.submit(block(&w, &[b"c"])), Err(WalError::Backpressure));
    assert_eq!(w.read(1, 1), Err(WalError::Absent));
    w.complete_all();
    w.read(1, 1).unwrap();
    assert_eq!(w.read(2, 2), Err(WalError::Backpressure));
}

#[test]
fn a_crash_keeps_what_was_committed_and_cuts_the_rest_at_a_record() {
    let mut w = wal(MemoryWalOptions::default());
    put(&mut w, &[b"a"]);
    w.complete_all();
    put(&mut w, &[&[1; 3000], &[2; 3000]]);
    put(&mut w, &[b"c"]);
    w.complete_at(1);
    let disk = w.crash(|_| TornWrite::Prefix(HEADER_LEN + FRAME_LEN + 3000 + 50));
    let (mut again, mut recovery) = disk.reopen(2, None).unwrap();
    assert_eq!(
        (recovery.last_seq, recovery.torn.as_ref().unwrap().seq),
        (2, 2)
    );
    let blocks = recovery.blocks(0).map(Result::unwrap);
    let found: Vec<_> = blocks.map(|b| (b.seq(), b.record_count())).collect();
    assert_eq!(found, [(1, 1), (2, 1)]);
    assert_eq!(again.next_seq(), 3);
    put(&mut again, &[b"d"]);
    again.complete_all();
    let (_, recovery) = again.crash(|_| TornWrite::Nothing).reopen(3, None).unwrap();
    assert_eq!((recovery.last_seq, recovery.torn), (3, None));
}

#[test]
fn damage_in_a_durable_block_stops_the_opening() {
    let mut w = wal(MemoryWalOptions::default());
    put(&mut w, &[b"a"]);
    w.complete_all();
    put(&mut w, &[b"b"]);
    w.complete_all();
    let mut disk = w.crash(|_| TornWrite::Nothing);
    let bytes = disk.block_mut(1).unwrap();
    *bytes = bytes.slice(..70);
    assert!(matches!(
        disk.reopen(2, None),
        Err(WalError::Corrupt { seq: 1, .. })
    ));
}

#[test]
fn a_full_disk_holds_blocks_until_retry_and_other_errors_are_final() {
    let mut w = wal(MemoryWalOptions::default());
    put(&mut w, &[b"a"]);
    w.fail_next(WalError::Full("test".into()));
    w.complete_one();
    assert!(!w.complete_one());
    assert_eq!((w.committed(), w.space()), (0, DiskSpaceState::Full));
    w.retry();
    w.complete_one();
    assert_eq!(w.committed(), 1);
    put(&mut w, &[b"b"]);
    w.fail_next(WalError::Unavailable("test".into()));
    w.complete_all();
    assert_eq!(w.committed(), 1);
    assert!(matches!(
        w.submit(block(&w, &[b"c"])),
        Err(WalError::Unavailable(_))
    ));
}

#[test]
fn dropped_segments_are_stepped_over() {
    let mut w = wal(MemoryWalOptions {
        segment_bytes: 8192,
        ..MemoryWalOptions::default()
    });
    for _ in 0..8 {
        put(&mut w, &[b"x"]);
    }
    w.complete_all();
    w.drop_segment(2).unwrap();
    w.drop_segment(1).unwrap();
    w.read(1, 3).unwrap_err();
    w.put_checkpoint(9, 8, Bytes::from_static(b"state"))
        .unwrap();
    w.complete_all();
    let disk = w.crash(|_| TornWrite::Nothing);
    assert!(matches!(
        disk.clone().reopen(1, None),
        Err(WalError::Fenced)
    ));
    let (_, mut recovery) = disk.reopen(2, None).unwrap();
    assert_eq!(recovery.checkpoint.as_ref().unwrap().upto, 8);
    let found: Vec<_> = recovery.blocks(0).map(|b| b.unwrap().seq()).collect();
    assert_eq!(found, [5, 6, 7, 8]);
}
