mod tables;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;

use super::*;
use crate::file::{DiskFaultInjector, DiskOperation, shard_dir};
use crate::meta::MemoryMetadataStore;
use vela_log::state::whole_ids;
use vela_log::wal::Wal;
use vela_log::{
    LogEntryReadResult, LogRecord, Position, SequentialReadHint, ShardLog, ShardLogConfig,
    TopicState, recover_shard,
};

const TOPICS: u32 = 4;
const ENTRIES: i64 = 12;

struct Directory {
    dir: tempfile::TempDir,
    meta: MemoryMetadataStore,
}

fn options() -> FileWalOptions {
    FileWalOptions {
        segment_bytes: 2 << 20,
        ..FileWalOptions::default()
    }
}

/// Writes four topics with two ledgers each. Some topics have entries of their first ledger moved,
/// and one has that ledger trimmed.
fn history(log: &mut ShardLog) {
    let data = |topic: u32, entry: i64| vec![topic as u8 * 16 + entry as u8; 50_000];
    for topic in 0..TOPICS {
        let name = &topic.to_string();
        let (mark_delete, properties) = (Position::EARLIEST, vec![("k", "v")].into());
        log.append(&LogRecord::TopicCreated {
            topic,
            name,
            created_ms: 1,
        })
        .unwrap();
        log.append(&LogRecord::CursorCreated {
            topic,
            cursor: 0,
            name,
            mark_delete,
            properties,
        })
        .unwrap();
        log.append(&LogRecord::SequenceOpened {
            topic,
            producer: 0,
            name,
        })
        .unwrap();
        for ledger in [7, 8] {
            log.append(&LogRecord::LedgerOpened {
                topic,
                ledger,
                opened_ms: 2,
            })
            .unwrap();
            for entry in 0..ENTRIES {
                log.append_sequenced(
                    topic,
                    Position::new(ledger, entry),
                    0,
                    entry,
                    &data(topic, entry),
                )
                .unwrap();
            }
        }
        log.append(&LogRecord::Acked {
            topic,
            cursor: 0,
            ids: whole_ids([Position::new(8, 3)]),
        })
        .unwrap();
    }
    for (topic, entry) in [(1, 9), (1, 2), (2, 5), (1, 3), (1, 8), (1, 2)] {
        log.seal_open_block();
        log.append(&LogRecord::Moved {
            topic,
            at: Position::new(7, entry),
            data: &data(topic, entry),
        })
        .unwrap();
    }
    log.append(&LogRecord::Trimmed {
        topic: 3,
        through_ledger: 7,
    })
    .unwrap();
    log.append(&LogRecord::TopicDeleted { topic: 0 }).unwrap();
    log.seal_open_block();
}

impl Directory {
    fn new() -> Self {
        let (dir, mut meta) = (tempfile::tempdir().unwrap(), MemoryMetadataStore::default());
        DataDir::open(dir.path(), None, 1).unwrap();
        let epoch = meta.new_epoch().unwrap();
        let (mut wal, _) = FileWal::open(dir.path(), 0, epoch, options()).unwrap();
        let config = ShardLogConfig {
            in_flight: 100,
            ..ShardLogConfig::default()
        };
        let mut log = ShardLog::new(0, epoch, 1, config);
        history(&mut log);
        while let Some(block) = log.next_write() {
            wal.submit(block).unwrap();
        }
        while wal.committed() < log.submitted() {
            std::thread::sleep(std::time::Duration::from_millis(1));
            wal.poll(&mut Vec::new());
        }
        Self { dir, meta }
    }

    fn open(&self) -> DataDir {
        DataDir::open(self.dir.path(), None, 1).unwrap()
    }

    fn reshard(
        &mut self,
        shards: u32,
        faults: Option<Arc<dyn DiskFaultInjector>>,
    ) -> Result<ReshardSummary, ReshardError> {
        let number = |name: &str| name.rsplit('/').next()?.parse::<u32>().ok();
        let shard_of = |name: &str| number(name).unwrap() % shards;
        let options = FileWalOptions {
            faults,
            ..options()
        };
        reshard(self.open(), &mut self.meta, shards, &shard_of, &options)
    }

    /// Returns each topic's state (without log locations) and its entries as a consumer would read
    /// them.
    fn contents(&mut self) -> BTreeMap<String, (TopicState, Vec<Bytes>)> {
        let (data, mut all) = (self.open(), BTreeMap::new());
        let logs = ReshardLogOpener::new(data.path(), self.meta.new_epoch().unwrap(), &options());
        for shard in 0..data.shards() {
            let (_, mut recovery) = logs.open(shard).unwrap();
            for mut topic in recover_shard(&mut recovery).unwrap().0.topics.into_values() {
                assert_eq!(topic.name.parse::<u32>().unwrap() % data.shards(), shard);
                let entries = read(&mut recovery, &topic);
                topic.id = 0;
                topic.ledgers.replace_extents(|_| Some(Vec::new()));
                all.insert(topic.name.clone(), (topic, entries));
            }
        }
        all
    }
}

fn read(recovery: &mut WalRecoveryData, topic: &TopicState) -> Vec<Bytes> {
    let mut log = ShardLog::new(0, 1, recovery.last_seq + 1, ShardLogConfig::default());
    let (mut next, mut hint, mut entries) = (
        topic.ledgers.first(),
        SequentialReadHint::default(),
        Vec::new(),
    );
    while let Some(at) = next {
        match log.read_entry(&topic.ledgers, topic.id, at, &mut hint) {
            LogEntryReadResult::Entry(data) => {
                entries.push(data);
                next = topic.ledgers.next(at);
            }
            LogEntryReadResult::Miss => {
                for seq in log.take_reads() {
                    log.on_block_read(seq, recovery.blocks(seq).next().unwrap())
                        .unwrap();
                }
            }
            other => panic!("{at}: {other:?}"),
        }
    }
    entries
}

struct FullAt(DiskOperation);

impl DiskFaultInjector for FullAt {
    fn before(&self, operation: DiskOperation) -> io::Result<()> {
        match operation == self.0 {
            true => Err(rustix::io::Errno::NOSPC.into()),
            false => Ok(()),
        }
    }
}

#[test]
fn topics_stay_the_same_through_more_and_fewer_shards() {
    let mut directory = Directory::new();
    let before = directory.contents();
    for shards in [4, 2, 1] {
        let summary = directory.reshard(shards, None).unwrap();
        assert_eq!((summary.entries, summary.copied), (60, 60));
        assert_eq!(directory.open().shards(), shards);
        assert!(directory.contents() == before, "{shards} shards");
    }
}

#[test]
fn shards_of_a_later_pass_get_their_entries_and_the_progress_only_rises() {
    let mut directory = Directory::new();
    let (before, data) = (directory.contents(), directory.open());
    let apart = |name: &str| name.parse::<u32>().unwrap() * 11;
    let plan = ReshardPlan::of_directory(&data, None, 34, &apart).unwrap();
    let reached = std::cell::Cell::new((0, 0));
    let progress = |_: &str, done, all| assert!(reached.replace((done, all)).0 <= done);
    plan.replace(data, &mut directory.meta, &options(), &progress)
        .unwrap();
    assert_eq!(reached.get(), (60 * 50_000, 60 * 50_000));
    directory.reshard(1, None).unwrap();
    assert!(directory.contents() == before);
}

#[test]
fn a_run_that_ran_out_of_space_is_continued() {
    for operation in [DiskOperation::Write { seq: 2 }, DiskOperation::Checkpoint] {
        let mut directory = Directory::new();
        let before = directory.contents();
        directory
            .reshard(2, Some(Arc::new(FullAt(operation))))
            .unwrap_err();
        assert!(directory.contents() == before);
        let summary = directory.reshard(2, None).unwrap();
        assert!(summary.copied < summary.entries, "{summary:?}");
        assert!(directory.contents() == before);
    }
}

#[test]
fn opening_completes_a_switch_from_any_point() {
    let make = |dir: &Path, shard, text| {
        fs::create_dir(shard_dir(dir, shard)).unwrap();
        fs::write(shard_dir(dir, shard).join("log"), text).unwrap();
    };
    for done in 0..=6 {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let new = staging::begin(&DataDir::open(data, None, 4).unwrap(), 2).unwrap();
        (0..4).for_each(|shard| make(data, shard, "old"));
        (0..2).for_each(|shard| make(&new, shard, "new"));
        staging::commit(data).unwrap();
        for (shard, rename) in [
            (0, false),
            (0, true),
            (1, false),
            (1, true),
            (3, false),
            (2, false),
        ]
        .into_iter()
        .take(done)
        {
            match rename {
                true => fs::rename(shard_dir(&new, shard), shard_dir(data, shard)).unwrap(),
                false => fs::remove_dir_all(shard_dir(data, shard)).unwrap(),
            }
        }
        assert_eq!(DataDir::open(data, None, 1).unwrap().shards(), 2);
        let logs =
            (0..4).filter_map(|shard| fs::read_to_string(shard_dir(data, shard).join("log")).ok());
        assert_eq!(logs.collect::<Vec<_>>(), ["new", "new"]);
        assert!(!new.exists());
    }
}

#[test]
fn ledger_ids_go_on_just_above_all_that_were_reserved() {
    let mut meta = MemoryMetadataStore::default();
    meta.put(&Table::Ledgers.key(0), "500".into(), None)
        .unwrap();
    meta.put(&Table::Ledgers.key(1), "100".into(), None)
        .unwrap();
    for shards in [2, 2, 64] {
        retire_ledger_ids(&mut meta, shards, 7, 9).unwrap();
        assert_eq!(
            (ledger_floor(&meta, 10), meta.get(&Table::Ledgers.key(0))),
            (Ok(1000), Ok(None))
        );
    }
}
