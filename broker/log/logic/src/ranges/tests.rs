use std::cell::Cell;

use bytes::Bytes;

use crate::block::{Block, PAGE};
use crate::sorted::{ShardFileId, ShardFileSystem, WalSegmentBlockIndex, run_to_completion};
use crate::testing::p;
use crate::wal::{WalError, WalSegment};
use crate::{
    LogEntryReadResult, LogRecord, SequentialReadHint, ShardLog, ShardLogConfig, TopicId,
    TopicLedgerList,
};

const CONFIG: ShardLogConfig = ShardLogConfig {
    block_bytes: 1 << 20,
    max_entry: 1 << 20,
    cache_bytes: 0,
    cold_bytes: 16 << 20,
    outline_bytes: 1 << 20,
    ..crate::testing::CONFIG
};

/// A test shard with lagging readers, whose blocks are all in one segment.
struct Lagging {
    log: ShardLog,
    topics: Vec<(TopicLedgerList, Vec<Vec<u8>>)>,
    blocks: Vec<Block>,
    file: Vec<u8>,
    map: WalSegmentBlockIndex,
    range_bytes: Cell<usize>,
    whole_blocks: usize,
    /// The largest number of reads that were started together.
    at_once: usize,
}

impl ShardFileSystem for Lagging {
    fn shard(&self) -> u32 {
        0
    }

    async fn read(&self, _: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.range_bytes.update(|bytes| bytes + len);
        Ok(Bytes::copy_from_slice(&self.file[offset as usize..][..len]))
    }

    async fn append(&self, _: ShardFileId, _: u64, _: &[u8]) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    async fn finish(&self, _: ShardFileId) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    fn damage(&self, _: ShardFileId, _: u64, _: &str) -> WalError {
        WalError::Closed
    }
}

impl Lagging {
    /// Builds a shard whose entries cycle through `sizes`, each assigned to a random topic. Every
    /// second topic uses deduplication.
    fn new(config: ShardLogConfig, topics: usize, entries: usize, sizes: &[usize]) -> Self {
        let (mut log, mut ledgers) = (ShardLog::new(0, 1, 1, config), TopicLedgerList::new());
        ledgers.open(1, 0).unwrap();
        let mut topics = vec![(ledgers, Vec::new()); topics];
        for (number, size) in (0..entries).zip(sizes.iter().cycle()) {
            let topic = crc32c::crc32c(&number.to_le_bytes()) % topics.len() as u32;
            let ((ledgers, sent), data) = (&mut topics[topic as usize], vec![number as u8; *size]);
            let at = ledgers.next_position().unwrap();
            let to = match topic % 2 {
                0 => log.append_entry(topic, at.ledger, at.entry, &data).unwrap(),
                _ => log.append_sequenced(topic, at, 0, 0, &data).unwrap(),
            };
            ledgers.push(at, *size as u32, to.seq, to.offset).unwrap();
            sent.push(data);
            if number % 7 == 0 {
                log.append(&LogRecord::TopicDeleted { topic: 999 }).unwrap();
            }
        }
        for _ in 0..20 {
            log.append(&LogRecord::TopicDeleted { topic: 999 }).unwrap();
            log.seal_open_block();
        }
        let segment = WalSegment {
            id: 1,
            first_seq: 1,
            last_seq: log.seal_open_block(),
            bytes: 0,
            open: true,
        };
        let (mut map, mut file, mut blocks) = (
            WalSegmentBlockIndex::packed(segment),
            Vec::new(),
            Vec::new(),
        );
        while let Some(block) = log.next_write() {
            map.pages.push((file.len() / PAGE) as u32);
            file.extend_from_slice(block.bytes());
            blocks.push(block);
            log.commit_all();
        }
        Self {
            log,
            topics,
            blocks,
            file,
            map,
            range_bytes: Cell::new(0),
            whole_blocks: 0,
            at_once: 0,
        }
    }

    fn serve(&mut self) {
        for seq in self.log.take_reads() {
            self.whole_blocks += 1;
            self.log
                .on_block_read(seq, Ok(self.blocks[seq as usize - 1].clone()))
                .unwrap();
        }
        let reads = Vec::from_iter(std::iter::from_fn(|| self.log.next_range_read()));
        self.at_once = self.at_once.max(reads.len());
        for read in reads {
            let entries = run_to_completion(read.run(self, std::slice::from_ref(&self.map)));
            self.log.ranges_read(read.from(), entries.ok());
        }
    }

    /// Reads all entries of a topic and compares them with the published data. Returns their total
    /// size in bytes.
    fn consume(&mut self, topic: TopicId) -> usize {
        let ((ledgers, sent), mut hint) = (
            self.topics[topic as usize].clone(),
            SequentialReadHint::default(),
        );
        for (entry, data) in (0..).zip(&sent) {
            let read = (0..5).find_map(|_| {
                let read = self.log.read_entry(&ledgers, topic, p(1, entry), &mut hint);
                if read != LogEntryReadResult::Miss {
                    return Some(read);
                }
                self.serve();
                assert!(self.log.take_woken().contains(&topic));
                None
            });
            assert!(
                read == Some(LogEntryReadResult::Entry(data.clone().into())),
                "entry {entry} of {topic}"
            );
            self.log.end_turn();
        }
        sent.iter().map(Vec::len).sum()
    }
}

#[test]
fn one_of_many_topics_is_read_without_the_others() {
    for sizes in [&[10_000][..], &[3000, 40_000, 0, 9000]] {
        let mut shard = Lagging::new(CONFIG, 50, 2000, sizes);
        let bytes = shard.consume(6) + shard.consume(7);
        assert_eq!(shard.whole_blocks, 0);
        assert!((bytes..bytes * 11 / 10).contains(&shard.range_bytes.get()));
    }
}

#[test]
fn a_reader_in_order_has_several_reads_under_way_and_none_twice() {
    for (entries, size) in [(100, 100_000), (50_000, 100)] {
        let mut shard = Lagging::new(CONFIG, 1, entries, &[size]);
        shard.consume(0);
        assert_eq!((shard.whole_blocks, shard.at_once), (0, 3));
        assert!(shard.range_bytes.get() < shard.file.len());
    }
}

#[test]
fn many_lagging_topics_share_whole_blocks_in_a_cache_that_grows() {
    let config = ShardLogConfig {
        cache_growth: 64 << 20,
        ..CONFIG
    };
    let mut shard = Lagging::new(config, 200, 4000, &[1000]);
    let bytes: usize = (0..200).map(|topic| shard.consume(topic)).sum();
    assert!(
        (4..=16).contains(&shard.whole_blocks),
        "{}",
        shard.whole_blocks
    );
    assert!(shard.range_bytes.get() < bytes / 10);
}

#[test]
fn a_third_pass_over_long_extents_takes_whole_blocks() {
    let mut shard = Lagging::new(CONFIG, 1, 50, &[100_000]);
    for whole_blocks in [0, 0, 5] {
        shard.log.shrink(usize::MAX);
        shard.consume(0);
        assert_eq!(shard.whole_blocks, whole_blocks);
    }
}

#[test]
fn readers_that_have_left_do_not_end_reading_ahead() {
    let mut shard = Lagging::new(CONFIG, 1, 600, &[100_000]);
    let ledgers = shard.topics[0].0.clone();
    for entry in 550..600 {
        let hint = &mut SequentialReadHint::default();
        assert_eq!(
            shard.log.read_entry(&ledgers, 0, p(1, entry), hint),
            LogEntryReadResult::Miss
        );
        shard.serve();
    }
    shard.topics[0].1.truncate(300);
    shard.consume(0);
    assert_eq!(shard.at_once, 3);
}

#[test]
fn a_block_with_a_damaged_or_unknown_range_is_read_whole() {
    let mut shard = Lagging::new(CONFIG, 1, 500, &[10_000]);
    shard.file[1_500_000] ^= 1;
    shard.map.pages.truncate(4);
    shard.consume(0);
    assert_eq!(shard.whole_blocks, 2);
}

#[test]
fn the_oldest_outlines_give_way_at_the_bound() {
    let config = ShardLogConfig {
        outline_bytes: 8 << 10,
        ..CONFIG
    };
    let mut shard = Lagging::new(config, 10, 1000, &[10_000]);
    assert!(shard.log.keep_outlines_from(0) <= config.outline_bytes);
    shard.consume(3);
    assert!((1..9).contains(&shard.whole_blocks) && shard.range_bytes.get() > 0);
    assert_eq!(shard.log.keep_outlines_from(u64::MAX), 0);
}
