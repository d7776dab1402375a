//! The simulated disks. The real driver submits work to them, and each write, read and checkpoint
//! completes in its own simulation step.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use vela_driver::{CrossCoreShardTransfer, MeteredShardLog, ShardIdBitSet, ShardLogMap};
use vela_engine::CoreId;
use vela_log::block::Block;
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::{DiskSpaceState, OffloadCandidates, Wal, WalError, WalEvent, WalSegment};
use vela_test_support::memory::{MemoryWal, MemoryWalOptions, WalBackgroundJobKind};

use super::replay::LogReplayChecker;
use super::{InjectedEngineFault, SimulatedBrokerConfig, SimulationStep, World};

/// A shard's in-memory log as the simulator controls it.
pub(super) struct SimulatedShardLog {
    pub(super) wal: MemoryWal,
    state: Rc<ObservedWalState>,
    pub(super) replay: LogReplayChecker,
    /// The shard while it is between two cores, and the core that it goes to.
    moving: Option<(CoreId, CrossCoreShardTransfer<SimulatedWal>)>,
}

/// The state that the simulator observes from the storage driver's calls on a shard's log.
#[derive(Default)]
struct ObservedWalState {
    reads: Cell<usize>,
    checkpoint: Cell<bool>,
    /// The log has failed permanently.
    failed: Cell<bool>,
    /// The number of log segments deleted since the simulator last collected this count.
    dropped: Cell<u64>,
    offloadable: RefCell<OffloadCandidates>,
}

impl SimulatedShardLog {
    pub(super) fn new(wal: MemoryWal) -> SimulatedShardLog {
        SimulatedShardLog {
            wal,
            state: Rc::default(),
            replay: LogReplayChecker::default(),
            moving: None,
        }
    }
}

/// Returns the options for a simulated log. As in the real runtime, the log accepts all bytes that
/// its shard may have in flight.
pub(super) fn wal_options(config: &SimulatedBrokerConfig) -> MemoryWalOptions {
    let in_flight = match config.fault {
        InjectedEngineFault::ReceiptBeforeSync => usize::MAX / 2,
        _ => config.shard.in_flight_bytes_max(),
    };
    MemoryWalOptions {
        uncommitted_bytes_max: config.wal.uncommitted_bytes_max.max(in_flight),
        ..config.wal
    }
}

/// A shard's in-memory log as the storage driver uses it.
pub(super) struct SimulatedWal {
    wal: MemoryWal,
    state: Rc<ObservedWalState>,
    /// With [`InjectedEngineFault::ReceiptBeforeSync`]: the last block that was reported as committed.
    reported_early: Option<u64>,
}

impl Wal for SimulatedWal {
    fn poll(&mut self, events: &mut Vec<WalEvent>) {
        self.wal.poll(events);
        let is_fatal =
            |event: &_| matches!(event, WalEvent::Failed { error } if !error.is_transient());
        if events.iter().any(is_fatal) {
            self.state.failed.set(true);
        }
        if let Some(reported) = &mut self.reported_early {
            events.retain(|event| !matches!(event, WalEvent::Committed { .. }));
            let upto = self.wal.next_seq() - 1;
            if std::mem::replace(reported, upto) < upto {
                events.push(WalEvent::Committed { upto });
            }
        }
    }

    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError> {
        // Fail the read quietly: the tests must detect the injected fault by the messages that it
        // loses, not by the driver's invariants.
        if self.reported_early.is_some() && seq > self.wal.committed() {
            return Err(WalError::Unavailable("not written yet".into()));
        }
        self.wal.read(token, seq)?;
        self.state.reads.update(|reads| reads + 1);
        Ok(())
    }

    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError> {
        if self.reported_early.is_some() && upto > self.wal.committed() {
            return Err(WalError::Unavailable("not written yet".into()));
        }
        self.wal.put_checkpoint(token, upto, data)?;
        self.state.checkpoint.set(true);
        Ok(())
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        self.wal.drop_segment(id)?;
        self.state.dropped.update(|dropped| dropped + 1);
        Ok(())
    }

    fn begin(&mut self, work: BackgroundIoTask) {
        self.wal.begin(work);
    }
    fn offloadable(&mut self, files: OffloadCandidates) {
        self.state.offloadable.replace(files);
    }
    fn drop_files(&mut self, files: Vec<ShardFileId>) {
        self.wal.drop_files(files);
    }
    fn committed(&self) -> u64 {
        self.reported_early.unwrap_or(self.wal.committed())
    }
    fn synced(&self) -> u64 {
        self.committed()
    }
    fn submit(&mut self, block: Block) -> Result<(), WalError> {
        self.wal.submit(block)
    }
    fn epoch(&self) -> u64 {
        self.wal.epoch()
    }
    fn shard(&self) -> u32 {
        self.wal.shard()
    }
    fn next_seq(&self) -> u64 {
        self.wal.next_seq()
    }
    fn room(&self) -> usize {
        self.wal.room()
    }
    fn block_len_max(&self) -> usize {
        self.wal.block_len_max()
    }
    fn space(&self) -> DiskSpaceState {
        self.wal.space()
    }
    fn segments(&self) -> Vec<WalSegment> {
        self.wal.segments()
    }
    fn close(&mut self) -> Result<(), WalError> {
        self.wal.close()
    }
}

impl World {
    /// Returns the files that the shard last reported to its log as ready for offloading.
    pub fn offloadable(&self, shard: u32) -> OffloadCandidates {
        self.shards[shard as usize]
            .state
            .offloadable
            .borrow()
            .clone()
    }

    /// The logs that a core starts with.
    pub(super) fn logs_of(&self, core: CoreId) -> ShardLogMap<SimulatedWal> {
        let count = self.config.shards;
        let mut logs = ShardLogMap::new(count, Arc::new(ShardIdBitSet::new(count)));
        let lies = self.config.fault == InjectedEngineFault::ReceiptBeforeSync;
        let shards = self.shards.iter();
        for shard in shards.filter(|shard| self.routing.owner(shard.wal.shard()) == core) {
            logs.insert(MeteredShardLog::new(SimulatedWal {
                wal: shard.wal.clone(),
                state: Rc::clone(&shard.state),
                reported_early: lies.then(|| shard.wal.committed()),
            }));
        }
        logs
    }

    pub(super) fn storage_steps(&self, steps: &mut Vec<SimulationStep>) {
        for (
            index,
            SimulatedShardLog {
                wal, state, moving, ..
            },
        ) in (0..).zip(&self.shards)
        {
            if !state.failed.get() && !self.disk_paused && wal.space() != DiskSpaceState::Full {
                let writes = [
                    SimulationStep::Write(index),
                    SimulationStep::WriteYounger(index),
                ];
                steps.extend(writes.into_iter().take(wal.pending_writes().len()));
            }
            let reads = state.reads.get() > 0 || wal.has_work(WalBackgroundJobKind::Read);
            steps.extend((reads && !self.reads_paused).then_some(SimulationStep::ReadBack(index)));
            steps.extend(
                wal.has_work(WalBackgroundJobKind::Sort)
                    .then_some(SimulationStep::Sort(index)),
            );
            steps.extend(
                wal.has_work(WalBackgroundJobKind::Merge)
                    .then_some(SimulationStep::Merge(index)),
            );
            steps.extend(
                state
                    .checkpoint
                    .get()
                    .then_some(SimulationStep::Checkpoint(index)),
            );
            steps.extend(moving.is_some().then_some(SimulationStep::Arrive(index)));
        }
        steps.extend((!self.metadata.requests.is_empty()).then_some(SimulationStep::Metadata));
    }

    /// Lets a core's storage driver start the storage IO that the engine has requested in this
    /// event loop iteration.
    pub(super) fn drive_storage(&mut self, index: CoreId) {
        let core = &mut self.cores[usize::from(index)];
        let effects = core.engine.effects();
        if self.config.audits {
            for (shard, block) in &effects.writes {
                let replay = &mut self.shards[*shard as usize].replay;
                replay.blocks.push_back(block.clone());
            }
            for (shard, _, bytes) in &effects.checkpoints {
                self.shards[*shard as usize].replay.check(bytes);
            }
        }
        if self.config.fault == InjectedEngineFault::ReceiptBeforeSync {
            self.struck += effects.writes.len() as u64;
        }
        let worked = core.driver.carry_out(&mut core.engine, self.now);
        while let Some((to, shard)) = core.driver.next_departure(&mut core.engine) {
            let slot = &mut self.shards[shard.parts.number() as usize].moving;
            assert!(slot.replace((to, shard)).is_none(), "a shard leaves twice");
        }
        if !worked {
            return;
        }
        // As in the real runtime, run another iteration, because the engine must still act on a
        // request that was rejected immediately.
        core.awake = true;
        let requests = core.driver.metadata.transport.requests.drain(..);
        let requests = requests.map(|request| (index, request));
        self.metadata.requests.extend(requests);
        for shard in &self.shards {
            self.dropped_segments += shard.state.dropped.take();
        }
        self.poll_storage(index);
    }

    /// Starts moving a shard to core `to`. The shard commits its pending writes on its current
    /// core, and reaches the new core with [`SimulationStep::Arrive`].
    ///
    /// # Errors
    /// The engine rejects the move: the shard is already moving, its log is stuck, or there is no
    /// such core.
    pub fn move_shard(&mut self, shard: u32, to: CoreId) -> Result<(), String> {
        let now = self.now;
        self.engine_mut(self.routing.owner(shard))
            .detach(shard, to, now)
    }

    pub(super) fn arrive(&mut self, shard: u32) {
        if let Some((to, shard)) = self.shards[shard as usize].moving.take() {
            let core = &mut self.cores[usize::from(to)];
            core.driver.attach(shard, &mut core.engine, self.now);
            core.awake = true;
            self.poll_storage(to);
        }
    }

    pub(super) fn poll_storage(&mut self, core: CoreId) {
        let core = &mut self.cores[usize::from(core)];
        core.awake |= core.driver.poll(&mut core.engine, self.now);
    }

    /// Marks a shard's log as ready, as its waker would, and lets its core process the log's
    /// events.
    fn wake_log(&mut self, shard: u32) {
        let core = self.routing.owner(shard);
        self.cores[usize::from(core)].driver.logs.mark_ready(shard);
        self.poll_storage(core);
    }

    /// Completes the pending write at `index`; 0 is the oldest.
    pub(super) fn complete_write(&mut self, shard: u32, index: usize) {
        self.wal(shard).complete_at(index);
        self.wake_log(shard);
    }

    pub(super) fn complete_read(&mut self, shard: u32) {
        let SimulatedShardLog { wal, state, .. } = &self.shards[shard as usize];
        if wal.complete_read() {
            state.reads.update(|reads| reads - 1);
        } else if !wal.step_work(WalBackgroundJobKind::Read) {
            return;
        }
        self.reads_done += 1;
        self.wake_log(shard);
    }

    pub(super) fn step_job(&mut self, shard: u32, lane: WalBackgroundJobKind) {
        self.wal(shard).step_work(lane);
        self.wake_log(shard);
    }

    pub(super) fn complete_checkpoint(&mut self, shard: u32) {
        let SimulatedShardLog { wal, state, .. } = &self.shards[shard as usize];
        if wal.complete_checkpoint() {
            state.checkpoint.set(false);
            self.checkpoints_done += 1;
            self.wake_log(shard);
        }
    }
}
