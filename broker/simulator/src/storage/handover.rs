//! Moves a shard's disk from one simulated broker to another.

use std::rc::Rc;

use vela_driver::{MeteredShardLog, ShardTransferState};
use vela_engine::{CoreId, ShardParts};
use vela_log::recover::recover_shard_packing;
use vela_log::wal::Wal as _;
use vela_log::{LedgerIdAllocator, ShardLog};
use vela_metadata::Table;
use vela_test_support::memory::{MemoryDisk, MemoryWal, TornWrite};

use super::{SimulatedShardLog, SimulatedWal, wal_options};
use crate::World;
use crate::replay::LogReplayChecker;

impl World {
    /// Removes a shard that the engine has released or whose broker is dead, and returns a disk
    /// with its committed data.
    pub(crate) fn give_up(&mut self, shard: u32) -> MemoryDisk {
        let unused = MemoryWal::new(shard, 1, wal_options(&self.config), None);
        let left = std::mem::replace(
            &mut self.shards[shard as usize],
            SimulatedShardLog::new(unused),
        );
        left.wal.crash(|_| TornWrite::Nothing)
    }

    /// Recovers a shard from its disk and admits it to this broker. It reaches `core` with
    /// [`SimulationStep::Arrive`](crate::SimulationStep::Arrive).
    pub(crate) fn load(&mut self, disk: MemoryDisk, epoch: u64, core: CoreId) {
        let (wal, mut recovery) = disk.reopen(epoch, None).unwrap();
        let (mut state, _) = recover_shard_packing(&mut recovery, self.config.packing).unwrap();
        wal.read_directories(&mut state).unwrap();
        assert_eq!(wal.keep_only(state.tables.files()), None);
        let number = wal.shard();
        let mut log = ShardLog::new(number, epoch, wal.next_seq(), self.config.shard);
        let key = Table::Ledgers.key(number);
        let stored = self.metadata(&key);
        let mark;
        (log.ids, mark) =
            LedgerIdAllocator::begin(number, self.config.shards, stored.as_deref(), 1, 64);
        self.metadata.set(&key, Some(mark));
        let mut shard = SimulatedShardLog::new(wal.clone());
        shard.replay = LogReplayChecker::new(&state, &wal);
        let wal = SimulatedWal {
            wal,
            state: Rc::clone(&shard.state),
            reported_early: None,
        };
        let moving = ShardTransferState {
            parts: ShardParts::new(number, log, state),
            log: Some(MeteredShardLog::new(wal)),
        };
        shard.moving = Some((core, moving));
        self.shards[number as usize] = shard;
        self.routing.admit(number, core);
    }
}
