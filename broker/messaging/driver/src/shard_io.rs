//! Drives one shard's log: issues calls on its [`Wal`], and forwards the [`Wal`]'s events to the
//! engine.

use bytes::Bytes;
use vela_base::invariant::invariant;
use vela_engine::{Engine, Now};
use vela_log::block::Block;
use vela_log::sorted::BackgroundIoTask;
use vela_log::wal::{DiskSpaceState, Wal, WalError, WalEvent};

/// Observes the requests to one log. An implementation may read a clock, which this crate must not.
pub trait LogIoMeter {
    /// Creates a meter for the given shard.
    fn new(shard: u32) -> Self;
    /// Called when the log starts reading the block with this sequence number.
    fn reading(&mut self, _seq: u64) {}
    /// Called when the log starts writing a checkpoint.
    fn checkpointing(&mut self) {}
    /// Called just before the log starts background work, such as a table read, a sort job or a
    /// table merge.
    fn beginning(&mut self, _work: &mut BackgroundIoTask) {}
    /// Called for each event that the log reports.
    fn event(&mut self, _event: &WalEvent) {}
    /// Called just before a block is submitted to the log.
    fn submitted(&mut self, _block: &Block) {}
}

impl LogIoMeter for () {
    fn new(_: u32) {}
}

/// Statistics of the writes that one log committed during a measurement interval.
#[derive(Copy, Clone, Debug, Default)]
pub struct LogWriteStats {
    /// Total bytes written.
    pub bytes: u64,
    /// Number of log writes that were too small to be efficient: below
    /// [`WORTH_A_WRITE`](vela_log::shard::WORTH_A_WRITE) bytes.
    pub short: u64,
    /// Number of log writes that were large enough to be efficient: at least `WORTH_A_WRITE` bytes.
    pub long: u64,
    /// The shortest time from submission to commit, microseconds.
    pub fastest_us: Option<u64>,
}

/// One shard's write-ahead log, and the [`LogIoMeter`] that measures its IO.
pub struct MeteredShardLog<W, M = ()> {
    shard: u32,
    /// The shard's write-ahead log.
    pub wal: W,
    pub(crate) meter: M,
    space: DiskSpaceState,
    /// The sequence number of the last log block that the engine knows to be synced to disk. Lags
    /// behind the last committed block unless every write is synced.
    synced: u64,
    /// The log has failed permanently.
    failed: bool,
}

impl<W: Wal, M: LogIoMeter> MeteredShardLog<W, M> {
    /// Wraps a log that was just opened.
    pub fn new(wal: W) -> Self {
        Self {
            shard: wal.shard(),
            synced: wal.synced(),
            meter: M::new(wal.shard()),
            wal,
            space: DiskSpaceState::Ok,
            failed: false,
        }
    }

    pub(crate) fn shard(&self) -> u32 {
        self.shard
    }

    /// Passes the log's events to the engine, using `events` as scratch space. Returns `true` if
    /// there were any events.
    pub(crate) fn poll(
        &mut self,
        events: &mut Vec<WalEvent>,
        engine: &mut Engine,
        now: Now,
    ) -> bool {
        self.wal.poll(events);
        let any = !events.is_empty();
        for event in events.drain(..) {
            self.event(event, engine, now);
        }
        // A background sync calls the waker but produces no event, so check for sync progress here.
        if self.wal.synced() != self.synced {
            self.synced = self.wal.synced();
            engine.committed(self.shard, self.wal.committed(), self.synced, now);
        }
        any
    }

    /// Submits a log block for writing. If the log refuses it, no later block can be committed, so
    /// the shard fails.
    pub(crate) fn write(&mut self, block: Block, engine: &mut Engine, now: Now) {
        let seq = block.seq();
        self.meter.submitted(&block);
        if let Err(error) = self.wal.submit(block) {
            use WalError::{Absent, Backpressure, Exists, TooLarge};
            invariant!(
                !matches!(error, Absent | Backpressure | Exists | TooLarge { .. }),
                "the log of shard {} refuses block {seq}: {error}",
                self.shard
            );
            self.fail(engine, error, now);
        }
    }

    /// Starts reading a block. If the log rejects the read, the error is passed to the engine
    /// immediately.
    pub(crate) fn read(&mut self, seq: u64, engine: &mut Engine, now: Now) {
        if let Err(error) = self.wal.read(seq, seq) {
            invariant!(
                !matches!(error, WalError::Absent | WalError::Backpressure),
                "the log of shard {} refuses to read block {seq}: {error}",
                self.shard
            );
            engine.block_read(self.shard, seq, Err(error), now);
        } else {
            self.meter.reading(seq);
        }
    }

    /// Starts to write a checkpoint of the shard's state as of the committed log block `seq`.
    pub(crate) fn put_checkpoint(&mut self, seq: u64, data: Bytes, engine: &mut Engine, now: Now) {
        if let Err(error) = self.wal.put_checkpoint(seq, seq, data) {
            invariant!(
                !matches!(error, WalError::Absent | WalError::Backpressure),
                "the log of shard {} refuses a checkpoint up to block {seq}: {error}",
                self.shard
            );
            self.checkpoint_failed(engine, &error, now);
        } else {
            self.meter.checkpointing();
        }
    }

    pub(crate) fn begin(&mut self, mut work: BackgroundIoTask) {
        self.meter.beginning(&mut work);
        self.wal.begin(work);
    }

    pub(crate) fn drop_segments(&mut self, segments: Vec<u64>) {
        for id in segments {
            if let Err(error) = self.wal.drop_segment(id) {
                // The engine retries the deletion after the next checkpoint.
                tracing::debug!(
                    shard = self.shard,
                    segment = id,
                    "segment not dropped: {error}"
                );
            }
        }
    }

    fn fail(&mut self, engine: &mut Engine, error: WalError, now: Now) {
        if error.is_transient() {
            tracing::error!(
                shard = self.shard,
                "{error}. Publishes are refused until the log is writable again, and then resume automatically"
            );
        } else if !std::mem::replace(&mut self.failed, true) {
            tracing::error!(
                shard = self.shard,
                "{error}. Topics of this shard accept no more messages until the broker is restarted"
            );
        }
        engine.write_failed(self.shard, error, now);
    }

    fn checkpoint_failed(&self, engine: &mut Engine, error: &WalError, now: Now) {
        tracing::warn!(
            shard = self.shard,
            "checkpoint not written, the next start replays more of the log: {error}"
        );
        engine.checkpoint_failed(self.shard, now);
    }

    fn event(&mut self, event: WalEvent, engine: &mut Engine, now: Now) {
        self.meter.event(&event);
        match event {
            WalEvent::Committed { upto } => {
                self.synced = self.wal.synced();
                engine.committed(self.shard, upto, self.synced, now);
            }
            WalEvent::Read { seq, result, .. } => engine.block_read(self.shard, seq, result, now),
            WalEvent::Checkpoint { token, result } => match result {
                Ok(()) => engine.checkpoint_done(self.shard, token, &self.wal.segments(), now),
                Err(error) => self.checkpoint_failed(engine, &error, now),
            },
            WalEvent::Done(done) => engine.work_done(self.shard, *done, now),
            WalEvent::Offload(state) => engine.offload_changed(self.shard, state, now),
            WalEvent::CheckpointDue => engine.checkpoint_due(self.shard, now),
            WalEvent::Failed { error } => self.fail(engine, error, now),
            WalEvent::Space(space) => {
                self.log_space(space);
                engine.space_changed(self.shard, space, now);
            }
        }
    }

    fn log_space(&mut self, space: DiskSpaceState) {
        let before = std::mem::replace(&mut self.space, space);
        if space == before || (space.is_low() && before.is_low()) {
            return;
        }
        let shard = self.shard;
        match space {
            DiskSpaceState::Ok => tracing::info!(shard, "the log accepts writes again"),
            DiskSpaceState::Low | DiskSpaceState::Scarce => tracing::warn!(
                shard,
                "the disk has no space for another log segment: publishes are refused until backlogs are consumed or other files are deleted"
            ),
            DiskSpaceState::Full => tracing::error!(
                shard,
                "the log cannot be written at present: published messages are waiting"
            ),
        }
    }

    /// Whether no write is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.failed || self.wal.committed() + 1 >= self.wal.next_seq()
    }

    /// Closes the log, and logs a warning if that fails.
    pub fn close(&mut self) {
        if let Err(error) = self.wal.close() {
            tracing::warn!(
                shard = self.shard,
                "log not closed cleanly, the next start checks its end: {error}"
            );
        }
    }
}
