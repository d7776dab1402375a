#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use bytes::Bytes;
use vela_engine::{
    EngineConfig, MetadataRequest, MetadataWriteRequester, PerCoreBrokerEngine,
    PerCoreMetadataCache, ServiceAddress, Settings,
};
use vela_log::block::{Block, BlockBuilder, BufferPool};
use vela_log::{
    LogEntryReadResult, LogRecord, Position, SequentialReadHint, ShardLog, ShardLogConfig,
    ShardState, TopicLedgerList,
};
use vela_test_support::memory::{MemoryWal, MemoryWalOptions};

use super::metadata::{
    IN_FLIGHT_MAX, MetadataStoreChange, MetadataStoreReply, MetadataStoreRequest,
};
use super::*;

const NOW: Now = Now { ms: 1, wall_ms: 1 };
const EPOCH: u64 = 3;
const SHARD: u32 = 0;

/// A metadata store that counts requests and never answers.
struct Silent(usize);

impl MetadataTransport for Silent {
    fn send(&mut self, _: MetadataStoreRequest) -> Result<(), String> {
        self.0 += 1;
        Ok(())
    }
    fn take_replies(&mut self, _: &mut Vec<MetadataStoreReply>) {}
    fn take_changes(&mut self, _: impl FnMut(MetadataStoreChange<'_>)) {}
}

/// Returns an engine without topics, which accepts results and produces no effects of its own.
fn engine() -> Engine {
    engine_of(log())
}

/// Returns the log writer of the engine's only shard, with block caching disabled.
fn log() -> ShardLog {
    let config = ShardLogConfig {
        in_flight: 4,
        cache_bytes: 0,
        ..ShardLogConfig::default()
    };
    ShardLog::new(SHARD, EPOCH, 1, config)
}

/// Seals and returns blocks 1 to 4 of the log.
fn blocks(log: &mut ShardLog) -> Vec<Block> {
    let mut block = |topic| {
        log.append(&LogRecord::TopicDeleted { topic }).unwrap();
        log.seal_open_block();
        log.next_write().unwrap()
    };
    (0..4).map(&mut block).collect()
}

fn engine_of(log: ShardLog) -> Engine {
    let config = EngineConfig {
        core: 0,
        routing: Arc::default(),
        settings: Arc::new(Settings::default()),
        service: ServiceAddress::default(),
        log_budget: 1 << 20,
        rates: Arc::new(vela_system::RateLimiterRegistry::default()),
    };
    let shards = vec![(SHARD, log, ShardState::default())];
    Engine::new(config, shards, PerCoreMetadataCache::default())
}

fn block(seq: u64) -> Block {
    let pool = BufferPool::new(EPOCH, 1 << 20);
    let mut builder = BlockBuilder::new(&pool, 8192);
    builder.append(&[&seq.to_le_bytes()]).unwrap();
    builder.seal(EPOCH, SHARD, seq, seq - 1)
}

/// A driver with one log, and the handle that completes the log's work.
fn driver() -> (StorageDriver<MemoryWal, Silent>, MemoryWal, Engine) {
    let ready = Arc::new(ShardIdBitSet::new(2));
    let mut logs = ShardLogMap::new(2, Arc::clone(&ready));
    let wake = Arc::new(move || ready.insert(SHARD));
    let wal = MemoryWal::new(SHARD, EPOCH, MemoryWalOptions::default(), Some(wake));
    logs.insert(MeteredShardLog::new(wal.clone()));
    (StorageDriver::new(logs, Silent(0)), wal, engine())
}

#[test]
fn blocks_and_their_checkpoint_reach_the_log_in_order() {
    let (mut driver, wal, _) = driver();
    let mut log = log();
    let blocks = blocks(&mut log);
    let mut engine = engine_of(log);
    let writes = blocks.into_iter().map(|block| (SHARD, block));
    engine.effects().writes.extend(writes);
    assert!(driver.carry_out(&mut engine, NOW));
    assert_eq!(wal.pending_writes(), [1, 2, 3, 4]);
    assert!(!driver.is_idle());
    wal.complete_all();
    assert!(driver.poll(&mut engine, NOW));
    assert!(driver.is_idle());
    assert!(!driver.poll(&mut engine, NOW), "nothing is reported twice");
    engine.checkpoint();
    assert!(driver.carry_out(&mut engine, NOW));
    assert!(!engine.is_quiet());
    assert!(wal.complete_checkpoint());
    assert!(driver.poll(&mut engine, NOW));
    assert!(engine.is_quiet());
}

#[test]
fn all_reads_are_answered() {
    let (mut driver, mut wal, _) = driver();
    let mut log = log();
    for block in blocks(&mut log) {
        wal.submit(block).unwrap();
    }
    wal.complete_all();
    wal.poll(&mut Vec::new());
    log.commit(4, 4);
    let mut ledgers = TopicLedgerList::new();
    ledgers.open(1, 0).unwrap();
    for (entry, seq) in (0..).zip(1..=3) {
        let at = Position::new(1, entry);
        ledgers.push(at, 0, seq, 64).unwrap();
        let read = log.read_entry(&ledgers, 0, at, &mut SequentialReadHint::default());
        assert_eq!(read, LogEntryReadResult::Miss);
    }
    let mut engine = engine_of(log);
    engine.end_of_turn(NOW);
    assert_eq!(engine.effects().reads, [1, 2, 3].map(|seq| (SHARD, seq)));
    driver.carry_out(&mut engine, NOW);
    for _ in 0..3 {
        assert!(wal.complete_read());
        assert!(driver.poll(&mut engine, NOW));
    }
    assert!(!wal.complete_read());
}

#[test]
#[should_panic(expected = "refuses block 2: the log has no such block")]
fn a_block_is_left_out() {
    let (mut driver, _wal, mut engine) = driver();
    engine.effects().writes.push((SHARD, block(2)));
    driver.carry_out(&mut engine, NOW);
}

#[test]
#[should_panic(expected = "refuses a checkpoint up to block 1")]
fn a_checkpoint_is_ahead_of_the_log() {
    let (mut driver, _wal, mut engine) = driver();
    engine.effects().writes.push((SHARD, block(1)));
    let data = Bytes::from_static(b"index");
    engine.effects().checkpoints.push((SHARD, 1, data));
    driver.carry_out(&mut engine, NOW);
}

#[test]
#[should_panic(expected = "the engine names shard 1, whose log is not on its core")]
fn a_block_is_of_another_core() {
    let (mut driver, _wal, mut engine) = driver();
    engine.effects().writes.push((SHARD + 1, block(1)));
    driver.carry_out(&mut engine, NOW);
}

#[test]
fn a_closed_driver_discards_effects() {
    let (mut driver, wal, mut engine) = driver();
    driver.close();
    engine.effects().writes.push((SHARD, block(1)));
    assert!(!driver.carry_out(&mut engine, NOW));
    assert!(engine.effects().writes.is_empty());
    assert!(wal.pending_writes().is_empty());
}

#[test]
fn a_log_is_polled_only_when_it_is_ready() {
    let mut logs = ShardLogMap::<_, ()>::new(1, Arc::new(ShardIdBitSet::new(1)));
    let wal = MemoryWal::new(SHARD, EPOCH, MemoryWalOptions::default(), None);
    logs.insert(MeteredShardLog::new(wal.clone()));
    let mut engine = engine();
    assert!(!logs.poll(&mut engine, NOW));
    wal.set_space(vela_log::wal::DiskSpaceState::Low);
    assert!(!logs.poll(&mut engine, NOW));
    logs.mark_ready(SHARD);
    assert!(logs.poll(&mut engine, NOW));
}

#[test]
fn a_set_gives_each_shard_once() {
    let (set, mut found) = (ShardIdBitSet::new(200), Vec::new());
    for shard in [199, 0, 64, 63, 64] {
        set.insert(shard);
    }
    set.drain(|shard| found.push(shard));
    set.drain(|shard| found.push(shard));
    assert_eq!(found, [0, 63, 64, 199]);
}

#[test]
fn metadata_requests_beyond_the_bound_are_not_sent() {
    let (mut driver, _, mut engine) = driver();
    let request = MetadataRequest {
        token: MetadataWriteRequester::Grace,
        key: "k".to_owned(),
        value: None,
        expected: None,
    };
    engine.effects().metadata = vec![request; IN_FLIGHT_MAX + 1];
    assert!(driver.carry_out(&mut engine, NOW));
    assert_eq!(driver.metadata.transport.0, IN_FLIGHT_MAX);
    assert!(!driver.is_idle());
}
