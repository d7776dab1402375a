use std::path::PathBuf;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::super::cache::SLOT_COST;
use super::super::testing::{CONFIG, p, run, shard_ops};
use super::*;
use crate::block::PAGE;
use crate::wal::WalError;

/// Returns the cache memory in bytes of a small committed block with one entry of `len` bytes.
const fn committed(len: usize) -> usize {
    SLOT_COST + HEADER_LEN + FRAME_LEN + ENTRY_HEAD + len
}

/// Memory used by a one-page block in bytes, including its alignment overhead.
const BLOCK: usize = 2 * PAGE;

/// A test shard with a single topic (id 0) that has a single ledger (id 1).
struct One {
    shard: ShardLog,
    ledgers: TopicLedgerList,
}

impl One {
    fn new(config: ShardLogConfig) -> Self {
        let mut ledgers = TopicLedgerList::new();
        ledgers.open(1, 0).unwrap();
        Self {
            shard: ShardLog::new(0, 1, 1, config),
            ledgers,
        }
    }

    fn publish(&mut self, data: &[u8]) -> AppendLocation {
        let at = self.ledgers.next_position().unwrap();
        let to = self
            .shard
            .append_entry(0, at.ledger, at.entry, data)
            .unwrap();
        let len = data.len() as u32;
        self.ledgers.push(at, len, to.seq, to.offset).unwrap();
        to
    }

    fn commit_block(&mut self) {
        self.shard.end_turn();
        self.shard.next_write().unwrap();
        self.shard.commit_all();
    }

    fn read(&mut self, entry: i64) -> LogEntryReadResult {
        self.shard.read_entry(
            &self.ledgers,
            0,
            p(1, entry),
            &mut SequentialReadHint::default(),
        )
    }
}

#[test]
fn blocks_fill_while_the_disk_is_busy() {
    let mut one = One::new(CONFIG);
    assert!(one.shard.is_idle());
    one.shard.end_turn();
    assert!(one.shard.next_write().is_none());
    // The first two blocks are submitted immediately, and the third stays open.
    for tick in 1..=3 {
        assert_eq!(one.publish(b"x").seq, tick);
        one.shard.end_turn();
        assert_eq!(
            one.shard.next_write().map(|c| c.seq()),
            (tick < 3).then_some(tick)
        );
    }
    assert_eq!(one.publish(b"y").seq, 3);
    assert_eq!((one.shard.open_seq(), one.shard.committed()), (3, 0));
    assert!(!one.shard.is_idle());
    // Full blocks are queued behind the blocks in flight.
    while one.publish(&[0; 1000]).seq == 3 {}
    assert!(one.shard.next_write().is_none());
    one.shard.commit(1, 1);
    assert_eq!(one.shard.next_write().unwrap().seq(), 3);
    // The synced block number may be reported later than the commit, and may be ahead of it.
    one.shard.commit(3, 1);
    one.shard.commit(3, 9);
    assert_eq!(one.shard.committed(), 3);
    one.shard.end_turn();
    let block = one.shard.next_write().unwrap();
    assert_eq!(
        (block.seq(), block.header().synced, block.header().epoch),
        (4, 3, 1)
    );
    one.shard.commit(4, 4);
    assert!(one.shard.is_idle() && one.shard.uncommitted_bytes() == 0);
}

#[test]
fn budget() {
    let mut one = One::new(ShardLogConfig {
        budget_bytes: 3 * 4096,
        ..CONFIG
    });
    while !one.shard.is_full() {
        one.publish(&[1; 900]);
    }
    assert!((3 * 4096..5 * 4096).contains(&one.shard.uncommitted_bytes()));
    // Records other than entries, such as acks, are accepted even when the budget is full.
    assert!(
        one.shard
            .append(&LogRecord::TopicDeleted { topic: 0 })
            .is_ok()
    );
    one.shard.seal_open_block();
    while one.shard.next_write().is_some() {
        one.shard.commit_all();
    }
    assert!(!one.shard.is_full() && one.shard.is_idle());
}

#[test]
fn large_entries_stand_alone_and_too_large_ones_are_refused() {
    let mut one = One::new(CONFIG);
    one.publish(b"a");
    let big = vec![7; 10_000];
    assert_eq!(one.publish(&big).seq, 2);
    // The next small entry uses the remaining space in the large block's last page.
    assert_eq!(one.publish(b"b").seq, 2);
    assert_eq!(one.publish(&[0; 3000]).seq, 3);
    let error = one.shard.append_entry(0, 1, 4, &[0; 10_001]).unwrap_err();
    assert_eq!((error.bytes, error.max), (10_022, 10_021));
    assert_eq!(one.shard.append_entry(0, 1, 4, b"c").unwrap().seq, 3);
    one.shard.seal_open_block();
    assert_eq!(one.read(1), LogEntryReadResult::Entry(big.into()));
    assert_eq!(
        one.read(2),
        LogEntryReadResult::Entry(Bytes::from_static(b"b"))
    );
}

#[test]
fn checkpoints_reset_the_count() {
    let mut one = One::new(CONFIG);
    one.publish(b"a");
    assert_eq!(one.shard.bytes_since_checkpoint(), 64 + 8 + 21 + 1);
    let cut = one.shard.seal_open_block();
    assert_eq!((cut, one.shard.bytes_since_checkpoint()), (1, 4096));
    one.publish(b"b");
    one.shard.seal_open_block();
    while one.shard.next_write().is_some() {}
    one.shard.commit_all();
    one.shard.checkpoint_done(cut);
    assert_eq!(one.shard.bytes_since_checkpoint(), 4096);
    one.shard.checkpoint_done(2);
    assert_eq!(one.shard.bytes_since_checkpoint(), 0);
}

#[test]
fn new_blocks_take_turns_with_old_ones_that_were_wanted_before() {
    let mut one = One::new(ShardLogConfig {
        cache_bytes: 0,
        ..CONFIG
    });
    for n in 0..40 {
        one.publish(&[n]);
        one.commit_block();
    }
    for entry in [0, 1, 2, 3, 35, 36] {
        assert_eq!(one.read(entry), LogEntryReadResult::Miss);
    }
    assert_eq!(one.shard.take_reads(), [1, 37, 2, 36, 3, 4]);
}

#[test]
fn reads_are_bounded_and_failures_told_apart() {
    let mut one = One::new(ShardLogConfig {
        cache_bytes: 0,
        ..CONFIG
    });
    let mut blocks = Vec::new();
    for n in 0..40u8 {
        one.publish(&[n]);
        assert_eq!(
            one.read(i64::from(n)),
            LogEntryReadResult::Miss,
            "an open block cannot be read"
        );
        one.shard.end_turn();
        blocks.push(one.shard.next_write().unwrap());
        one.shard.commit_all();
    }
    // Append more blocks, so that the earlier blocks no longer count as new and are read in queue
    // order.
    for _ in 0..16 {
        let other = LogRecord::TopicDeleted { topic: 1 };
        one.shard.append(&other).unwrap();
        one.commit_block();
    }
    assert!(one.shard.take_reads().is_empty());
    for entry in 0..39 {
        assert_eq!(one.read(entry), LogEntryReadResult::Miss);
        assert_eq!(one.read(entry), LogEntryReadResult::Miss);
    }
    assert!(one.shard.has_reads());
    let reads = one.shard.take_reads();
    assert_eq!(reads, (1..=32).collect::<Vec<_>>());
    assert!(one.shard.take_reads().is_empty() && !one.shard.has_reads());
    let corrupt = WalError::Corrupt {
        file: PathBuf::new(),
        offset: 0,
        seq: 1,
        what: String::new(),
    };
    one.shard.on_block_read(1, Err(corrupt)).unwrap();
    one.shard.on_block_read(2, Err(WalError::Trimmed)).unwrap();
    one.shard
        .on_block_read(3, Err(WalError::Backpressure))
        .unwrap_err();
    one.shard.on_block_read(4, Ok(blocks[4].clone())).unwrap();
    one.shard.on_block_read(5, Ok(blocks[4].clone())).unwrap();
    assert_eq!(
        (one.read(0), one.read(1), one.read(2)),
        (
            LogEntryReadResult::Corrupt,
            LogEntryReadResult::Gone,
            LogEntryReadResult::Miss
        )
    );
    assert_eq!(
        (one.read(3), one.read(4)),
        (
            LogEntryReadResult::Corrupt,
            LogEntryReadResult::Entry(Bytes::from_static(&[4]))
        )
    );
    assert_eq!(one.shard.take_reads(), [33, 34, 35, 36, 37]);
    let load = |seq: u64| Ok(blocks[seq as usize - 1].clone());
    for seq in 6..=37 {
        one.shard.on_block_read(seq, load(seq)).unwrap();
        // However small the cache is, a reader that reads immediately gets the block that it
        // requested.
        assert_eq!(
            one.read(seq as i64 - 1),
            LogEntryReadResult::Entry(Bytes::copy_from_slice(&[seq as u8 - 1]))
        );
        assert!(one.shard.cache().len() <= 2);
    }
    assert_eq!(one.read(40), LogEntryReadResult::Gone);
    // Point the index at blocks that do not contain the expected entries.
    one.ledgers = TopicLedgerList::new();
    one.ledgers.open(1, 0).unwrap();
    one.ledgers.push(p(1, 0), 1, 38, 64).unwrap();
    one.ledgers.push(p(1, 1), 1, 39, u32::MAX).unwrap();
    assert_eq!(
        (one.read(0), one.read(1)),
        (LogEntryReadResult::Miss, LogEntryReadResult::Miss)
    );
    assert_eq!(one.shard.take_reads(), [38, 39, 3]);
    for (entry, seq) in [(0, 38), (1, 39)] {
        one.shard.on_block_read(seq, load(seq)).unwrap();
        assert_eq!(one.read(entry), LogEntryReadResult::Corrupt);
    }
}

#[test]
fn uncommitted_blocks_are_pinned_and_the_rest_is_bounded() {
    let mut one = One::new(ShardLogConfig {
        cache_bytes: 3 * committed(2000),
        in_flight: 100,
        ..CONFIG
    });
    for n in 0..50u8 {
        one.publish(&[n; 2000]);
    }
    one.shard.seal_open_block();
    for n in 0..50u8 {
        assert_eq!(
            one.read(n.into()),
            LogEntryReadResult::Entry(vec![n; 2000].into())
        );
    }
    assert!(one.shard.cache().len() >= 25 && one.shard.cache().bytes() >= 50 * 2000);
    while one.shard.next_write().is_some() {}
    one.shard.commit_all();
    assert_eq!(
        (one.shard.cache().len(), one.shard.cache().bytes()),
        (3, 3 * committed(2000))
    );
    assert_eq!(
        one.read(49),
        LogEntryReadResult::Entry(vec![49; 2000].into())
    );
    assert_eq!(one.read(0), LogEntryReadResult::Miss);
}

#[test]
fn a_cache_gives_way_and_what_it_gave_up_is_read_again() {
    let mut one = One::new(ShardLogConfig {
        cache_bytes: 1 << 20,
        in_flight: 100,
        ..CONFIG
    });
    let mut blocks = Vec::new();
    for n in 0..10u8 {
        one.publish(&[n; 3500]);
        one.shard.seal_open_block();
        blocks.extend(one.shard.next_write());
    }
    assert_eq!(spare_bytes(&one.shard), 0, "no block is committed");
    assert_eq!(one.shard.shrink(usize::MAX), 0);
    for n in 0..10 {
        assert!(
            matches!(one.read(n), LogEntryReadResult::Entry(_)),
            "and so it stays"
        );
    }
    one.shard.commit(8, 8);
    assert_eq!(spare_bytes(&one.shard), 8 * committed(3500));
    one.shard.shrink(1);
    assert!(
        matches!(one.read(0), LogEntryReadResult::Miss),
        "the oldest goes first"
    );
    assert_eq!(spare_bytes(&one.shard), 7 * committed(3500));
    assert!(matches!(one.read(1), LogEntryReadResult::Entry(_)));
    one.shard.shrink(2 * committed(3500));
    assert!(
        matches!(one.read(1), LogEntryReadResult::Entry(_)),
        "what was read goes last"
    );
    assert!(
        matches!(one.read(2), LogEntryReadResult::Miss)
            && matches!(one.read(3), LogEntryReadResult::Miss)
    );
    assert_eq!(one.shard.shrink(usize::MAX), 5 * committed(3500));
    assert_eq!((spare_bytes(&one.shard), one.shard.cache().len()), (0, 2));
    assert!(
        matches!(one.read(9), LogEntryReadResult::Entry(_)),
        "not committed yet"
    );
    assert_eq!(one.shard.take_reads(), [1, 3, 4]);
    one.shard.on_block_read(1, Ok(blocks[0].clone())).unwrap();
    assert_eq!(one.read(0), LogEntryReadResult::Entry(vec![0; 3500].into()));
}

#[test]
fn small_committed_blocks_take_what_they_hold_and_idle_memory_counts() {
    let mut one = One::new(ShardLogConfig {
        pool_bytes: 3 * BLOCK,
        cache_bytes: 1 << 20,
        ..CONFIG
    });
    for n in 0..100u8 {
        one.publish(&[n; 50]);
        one.shard.seal_open_block();
        assert!(one.shard.next_write().is_some());
        assert!(one.shard.uncommitted_bytes() >= BLOCK);
        one.shard.commit_all();
    }
    let cached = one.shard.cache().committed_bytes();
    assert!(cached < 100 * (200 + SLOT_COST), "{cached}");
    for n in 0..100u8 {
        assert_eq!(
            one.read(n.into()),
            LogEntryReadResult::Entry(vec![n; 50].into())
        );
    }
    let idle = spare_bytes(&one.shard) - cached;
    assert!((BLOCK..=3 * BLOCK).contains(&idle), "{idle}");
    one.shard.shrink(1);
    assert!(spare_bytes(&one.shard) < cached + idle);
    assert_eq!(
        one.shard.cache().committed_bytes(),
        cached,
        "idle memory first"
    );
}

/// Blocks of one small entry each need more memory for their cache slots than for their data. The slots are counted,
/// and freed with the blocks.
#[test]
fn the_slots_of_small_blocks_count() {
    const LIMIT: usize = 1 << 20;
    let mut one = One::new(ShardLogConfig {
        cache_bytes: LIMIT,
        ..CONFIG
    });
    for n in 0..20_000u32 {
        one.publish(&n.to_le_bytes());
        one.shard.seal_open_block();
        assert!(one.shard.next_write().is_some());
        one.shard.commit_all();
    }
    let cache = one.shard.cache();
    assert!(cache.committed_bytes() <= LIMIT && cache.len() > 1000);
    let held = cache.len() * 100 + cache.table_bytes();
    assert!(held < LIMIT, "{} blocks take {held} bytes", cache.len());
    one.shard.shrink(usize::MAX);
    let (left, table) = (one.shard.cache().len(), one.shard.cache().table_bytes());
    assert!(left <= 1 && table < 300_000, "{left} blocks, {table} bytes");
}

/// A block shared by many topics is indexed instead of being scanned for each topic. Tests reads in
/// order and at random, with other records in between.
#[test]
fn shared_blocks() {
    const TOPICS: u32 = 300;
    let mut shard = ShardLog::new(0, 1, 1, ShardLogConfig::default());
    let mut topics: Vec<TopicLedgerList> = (0..TOPICS).map(|_| TopicLedgerList::new()).collect();
    topics.iter_mut().for_each(|t| t.open(7, 0).unwrap());
    for entry in 0..20 {
        for topic in 0..TOPICS {
            let place = shard
                .append_entry(topic, 7, entry, &topic.to_le_bytes())
                .unwrap();
            topics[topic as usize]
                .push(p(7, entry), 4, place.seq, place.offset)
                .unwrap();
        }
        shard
            .append(&LogRecord::TopicDeleted { topic: 999 })
            .unwrap();
    }
    shard.seal_open_block();
    let before = shard.cache().bytes();
    for topic in (0..TOPICS).rev() {
        let mut hint = SequentialReadHint::default();
        for entry in (0..20).chain([3]) {
            let read = shard.read_entry(&topics[topic as usize], topic, p(7, entry), &mut hint);
            assert_eq!(
                read,
                LogEntryReadResult::Entry(topic.to_le_bytes().to_vec().into())
            );
        }
    }
    // The block's index counts towards the cache's memory.
    assert!(shard.cache().bytes() >= before + 20 * TOPICS as usize * 24);
}

proptest! {
    /// Every entry reads back as it was appended: in order through a hint, at random, from memory and from the log.
    #[test]
    fn reads_give_what_was_appended(ops in shard_ops(200), picks in vec(any::<Index>(), 0..60), readers in 1usize..4) {
        let mut run = run(&ops);
        let mut loads = 0;
        let shard = &mut run.shard;
        let mut read = |ledgers: &TopicLedgerList, topic, at, hint: &mut SequentialReadHint| loop {
            match shard.read_entry(ledgers, topic, at, hint) {
                LogEntryReadResult::Miss => {
                    let reads = shard.take_reads();
                    assert_eq!(reads.len(), 1, "one miss wants one block");
                    loads += 1;
                    let parsed = Block::parse(run.blocks[&reads[0]].bytes().clone()).unwrap();
                    shard.on_block_read(reads[0], Ok(parsed.block)).unwrap();
                }
                LogEntryReadResult::Entry(data) => return Some(data),
                LogEntryReadResult::Gone => return None,
                LogEntryReadResult::Corrupt => panic!("{topic} {at}"),
            }
        };
        let mut existing = Vec::new();
        for topic in run.state.topics.values() {
            let mut hint = SequentialReadHint::default();
            let mut at = Position::EARLIEST;
            while let Some(next) = topic.ledgers.next(at) {
                let data = read(&topic.ledgers, topic.id, next, &mut hint);
                prop_assert_eq!(data.as_deref(), Some(&run.entries[&(topic.id, next)][..]));
                existing.push((topic.id, next));
                at = next;
            }
        }
        // Read at random positions, with each reader using one hint for all topics.
        let mut hints = vec![SequentialReadHint::default(); readers];
        for (n, pick) in picks.iter().enumerate() {
            if existing.is_empty() {
                break;
            }
            let (topic, at) = *pick.get(&existing);
            let data = read(&run.state.topics[&topic].ledgers, topic, at, &mut hints[n % readers]);
            prop_assert_eq!(data.as_deref(), Some(&run.entries[&(topic, at)][..]));
        }
        // Entries that were trimmed or never existed cannot be read.
        for (topic, at) in run.entries.keys().filter(|key| !existing.contains(key)) {
            let data = read(&run.state.topics[topic].ledgers, *topic, *at, &mut SequentialReadHint::default());
            prop_assert_eq!(data, None);
        }
    }
}

fn spare_bytes(shard: &ShardLog) -> usize {
    shard.cached_bytes() + shard.pool.idle_bytes()
}
