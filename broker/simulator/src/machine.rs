//! The machine under the broker: starts, crashes, and disks that fail.

use std::collections::VecDeque;
use std::sync::Arc;

use vela_codec::{Accounting, Cumulation, FrameDecoder};
use vela_driver::StorageDriver;
use vela_engine::{Engine, EngineConfig, PerCoreBrokerEngine as _};
use vela_log::recover::recover_shard_packing;
use vela_log::wal::{DiskSpaceState, Wal, WalError, WalRecoveryData};
use vela_log::{LedgerIdAllocator, LogRecord, ShardLog, ShardState};
use vela_metadata::Table;
use vela_test_support::memory::TornWrite;

use super::replay::LogReplayChecker;
use super::{SimulatedCpuCore, SimulatedShardLog, World};

/// Number of ledger ids that a shard reserves at startup. Kept small so that tests exhaust the
/// reservation.
const RESERVED: u64 = 64;

impl World {
    /// Returns the broker's memory account. Its limit is preserved across a crash.
    pub fn account(&self) -> vela_limiter::Account {
        self.account.clone()
    }

    /// Starts the engines on the shards' states.
    pub(super) fn start(&mut self, states: Vec<ShardState>) {
        let cores = self.config.cores;
        self.routing = Arc::new(vela_engine::ShardToCoreMap::new(self.config.shards, cores));
        let mut shards: Vec<Vec<(u32, ShardLog, ShardState)>> =
            (0..cores).map(|_| Vec::new()).collect();
        for (shard, state) in (0..).zip(states) {
            let mut log = ShardLog::new(
                shard,
                self.epoch,
                self.shards[shard as usize].wal.next_seq(),
                self.config.shard,
            );
            let key = Table::Ledgers.key(shard);
            let stored = self.metadata(&key);
            let (ids, mark) =
                LedgerIdAllocator::begin(shard, self.config.shards, stored.as_deref(), 1, RESERVED);
            self.metadata.set(&key, Some(mark));
            log.ids = ids;
            shards[usize::from(self.routing.owner(shard))].push((shard, log, state));
        }
        let cluster = &self.config.settings.cluster_name;
        let metadata = self.metadata.start(cores, cluster);
        let accounting: Arc<dyn Accounting> = self.retained.clone();
        let rates = Arc::new(vela_system::RateLimiterRegistry::default());
        self.mail = (0..cores * cores).map(|_| VecDeque::new()).collect();
        self.cores = (0..cores)
            .zip(shards)
            .map(|(core, shards)| {
                let config = EngineConfig {
                    core,
                    routing: self.routing.clone(),
                    settings: Arc::new(self.config.settings.clone()),
                    service: self.config.service.clone(),
                    log_budget: self.config.shard.budget_bytes,
                    rates: rates.clone(),
                };
                let mut engine =
                    Engine::with_account(config, shards, metadata.clone(), self.account());
                engine.pace_writes(self.config.write_pace.0, 1, self.config.write_pace.1);
                engine.count_in(Some(&accounting));
                if let Some(format) = self.config.format {
                    engine.format_raised(format, self.now);
                }
                SimulatedCpuCore {
                    engine,
                    cumulation: Cumulation::new(self.config.sizes, Some(accounting.clone())),
                    awake: false,
                    driver: StorageDriver::new(self.logs_of(core), Default::default()),
                }
            })
            .collect();
    }

    /// The machine crashes, and the broker restarts on what the disks kept. `keep` says for each shard and block what
    /// is left of an incomplete write. Every connection is closed.
    pub fn crash(&mut self, keep: impl FnMut(u32, u64) -> TornWrite) {
        self.crash_and_alter(keep, |_| {});
    }

    /// Crashes and restarts the broker, applying `alter` to each shard's recovered state.
    pub fn crash_and_alter(
        &mut self,
        mut keep: impl FnMut(u32, u64) -> TornWrite,
        alter: impl Fn(&mut ShardState),
    ) {
        for conn in &mut self.conns {
            conn.open = false;
            conn.to_broker.clear();
            conn.frames.clear();
            conn.decoder = FrameDecoder::new(1024);
        }
        self.cores.clear();
        self.mail.clear();
        self.epoch += 1;
        let mut states = Vec::new();
        for (index, shard) in (0..).zip(&mut self.shards) {
            let disk = shard.wal.crash(|seq| keep(index, seq));
            let (wal, mut recovery) = disk
                .reopen(self.epoch, None)
                .expect("a disk that only lost what was not synced opens");
            let (mut state, last_seq) =
                match recover_shard_packing(&mut recovery, self.config.packing) {
                    Ok(recovered) => recovered,
                    Err(error) => {
                        dump(&mut recovery);
                        panic!("the log of shard {index} cannot be recovered: {error}");
                    }
                };
            assert_eq!(
                last_seq + 1,
                wal.next_seq(),
                "recovery ends where the log goes on"
            );
            let missing = wal.keep_only(state.tables.files());
            assert_eq!(missing, None, "a table of shard {index} lacks a file");
            wal.read_directories(&mut state)
                .expect("catalogs can be read");
            alter(&mut state);
            *shard = SimulatedShardLog::new(wal);
            shard.replay = LogReplayChecker::new(&state, &shard.wal);
            states.push(state);
        }
        self.start(states);
    }

    /// Shuts the broker down cleanly and restarts it.
    pub fn restart(&mut self) {
        for core in 0..self.config.cores {
            self.engine_mut(core).shutdown();
        }
        self.run_until_idle();
        for core in 0..self.config.cores {
            assert!(
                self.engine(core).is_quiet(),
                "everything given to the log is durable"
            );
            self.engine_mut(core).checkpoint();
        }
        self.run_until_idle();
        self.crash(|_, _| TornWrite::Nothing);
    }

    /// Makes the next write of a shard fail, permanently or until [`Self::free_disk`] is called.
    pub fn fail_disk(&mut self, shard: u32, error: WalError) {
        self.shards[shard as usize].wal.fail_next(error);
    }

    /// Makes the next write of a shard fail because the disk is full.
    pub fn fill_disk(&mut self, shard: u32) {
        self.fail_disk(shard, WalError::Full("no space left on device".into()));
    }

    /// Frees space on a shard's full disk, so that writes succeed again.
    pub fn free_disk(&mut self, shard: u32) {
        self.shards[shard as usize].wal.retry();
    }

    /// Returns whether a shard's disk is full and rejects writes.
    pub fn disk_full(&self, shard: u32) -> bool {
        self.shards[shard as usize].wal.space() == DiskSpaceState::Full
    }

    /// Makes the next write of a shard fail with a permanent I/O error.
    pub fn break_disk(&mut self, shard: u32) {
        self.shards[shard as usize]
            .wal
            .fail_next(WalError::Unavailable("input/output error".into()));
    }
}

/// Prints a log's records if `VELA_SIM_DUMP` is set, to debug a failed recovery.
fn dump(recovery: &mut WalRecoveryData) {
    let Some(upto) = std::env::var_os("VELA_SIM_DUMP")
        .map(|_| recovery.checkpoint.as_ref().map_or(0, |c| c.upto))
    else {
        return;
    };
    println!("checkpoint {upto}, torn {:?}", recovery.torn);
    for block in recovery.blocks(1).flatten() {
        println!("block {} of epoch {}", block.seq(), block.header().epoch);
        for (offset, body) in block.records() {
            match LogRecord::decode(&block.bytes()[body]) {
                Ok(LogRecord::Entry {
                    topic,
                    ledger,
                    entry,
                    ..
                }) => println!("  {offset}: entry {ledger}:{entry} of {topic}"),
                record => println!("  {offset}: {record:?}"),
            }
        }
    }
}
