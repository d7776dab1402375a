//! The logs of one core's shards. Each event loop iteration touches only the logs that have new
//! work or events to report.
//!
//! Nothing is queued here: a shard never submits more than its log accepts (a bounded number of
//! writes and reads, two background jobs, one checkpoint).

use std::mem::take;
use std::sync::Arc;

use vela_base::invariant::{broken, invariant};
use vela_engine::{Engine, Now};
use vela_log::wal::{BlockFileWriteRequest, Wal, WalEvent};

use crate::{LogIoMeter, MeteredShardLog, ShardIdBitSet};

/// One core's logs, by shard number.
pub struct ShardLogMap<W, M = ()> {
    slots: Vec<Option<Box<MeteredShardLog<W, M>>>>,
    /// The shards whose logs need to be polled.
    ready: Arc<ShardIdBitSet>,
    /// The shards whose log IO statistics may have changed since the last call of
    /// [`ShardLogMap::changed_meters`].
    measured: ShardIdBitSet,
    /// File writes waiting for [`ShardLogMap::take_writes`]. Bounded by the number of writes that the
    /// shards have in flight.
    writes: Vec<(u32, BlockFileWriteRequest)>,
    /// Scratch buffers, reused between calls to avoid allocations.
    log_writes: Vec<BlockFileWriteRequest>,
    events: Vec<WalEvent>,
}

impl<W: Wal, M: LogIoMeter> ShardLogMap<W, M> {
    /// Creates an empty table of logs for a broker with `shards` shards. The waker of each log must
    /// add its shard to `ready`.
    pub fn new(shards: u32, ready: Arc<ShardIdBitSet>) -> Self {
        Self {
            slots: (0..shards).map(|_| None).collect(),
            ready,
            measured: ShardIdBitSet::new(shards),
            writes: Vec::new(),
            log_writes: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Adds a log, which is polled in the next event loop iteration.
    pub fn insert(&mut self, log: MeteredShardLog<W, M>) {
        let shard = log.shard();
        let Some(slot) = self.slots.get_mut(shard as usize) else {
            return broken!("there is no shard {shard}");
        };
        let before = slot.replace(Box::new(log));
        invariant!(before.is_none(), "shard {shard} gets a second log");
        self.ready.insert(shard);
    }

    pub(crate) fn remove(&mut self, shard: u32) -> Option<MeteredShardLog<W, M>> {
        let log = self.slots.get_mut(shard as usize)?.take()?;
        invariant!(
            log.is_idle(),
            "shard {shard} leaves its core with a write in flight"
        );
        self.measured.insert(shard);
        Some(*log)
    }

    /// Schedules a shard's log to be polled in the next event loop iteration, as the log's waker
    /// does.
    pub fn mark_ready(&self, shard: u32) {
        self.ready.insert(shard);
    }

    /// Runs `work` on a shard's log and marks the log ready for polling, because the work may
    /// produce an event without calling the waker.
    fn with_log(&mut self, shard: u32, work: impl FnOnce(&mut MeteredShardLog<W, M>)) {
        let Some(Some(log)) = self.slots.get_mut(shard as usize) else {
            return broken!("the engine names shard {shard}, whose log is not on its core");
        };
        work(log);
        log.wal.take_writes(&mut self.log_writes);
        let writes = self.log_writes.drain(..);
        self.writes.extend(writes.map(|write| (shard, write)));
        self.ready.insert(shard);
    }

    pub(crate) fn carry_out(&mut self, engine: &mut Engine, now: Now) -> bool {
        let effects = engine.effects();
        if effects.writes.is_empty()
            && effects.reads.is_empty()
            && effects.checkpoints.is_empty()
            && effects.drop_segments.is_empty()
            && effects.drop_files.is_empty()
            && effects.offloadable.is_empty()
            && effects.work.is_empty()
        {
            return false;
        }
        let (writes, reads) = (take(&mut effects.writes), take(&mut effects.reads));
        let checkpoints = take(&mut effects.checkpoints);
        let drop_segments = take(&mut effects.drop_segments);
        let (drop_files, work) = (take(&mut effects.drop_files), take(&mut effects.work));
        let offloadable = take(&mut effects.offloadable);
        for (shard, block) in writes {
            self.with_log(shard, |log| log.write(block, engine, now));
        }
        for (shard, seq) in reads {
            self.with_log(shard, |log| log.read(seq, engine, now));
        }
        for (shard, seq, data) in checkpoints {
            self.with_log(shard, |log| log.put_checkpoint(seq, data, engine, now));
        }
        for (shard, segments) in drop_segments {
            self.with_log(shard, |log| log.drop_segments(segments));
        }
        for (shard, files) in drop_files {
            self.with_log(shard, |log| log.wal.drop_files(files));
        }
        for (shard, files) in offloadable {
            self.with_log(shard, |log| log.wal.offloadable(files));
        }
        for (shard, work) in work {
            self.with_log(shard, |log| log.begin(work));
        }
        true
    }

    pub(crate) fn poll(&mut self, engine: &mut Engine, now: Now) -> bool {
        let mut any = false;
        self.ready.drain(|shard| {
            // A waker may be called after its log has left the core.
            let Some(Some(log)) = self.slots.get_mut(shard as usize) else {
                return;
            };
            any |= log.poll(&mut self.events, engine, now);
            log.wal.take_writes(&mut self.log_writes);
            let writes = self.log_writes.drain(..);
            self.writes.extend(writes.map(|write| (shard, write)));
            self.measured.insert(shard);
        });
        any
    }

    /// Moves the log file writes that the core submits itself, without a disk thread, into
    /// `writes`, each with its shard.
    pub fn take_writes(&mut self, writes: &mut Vec<(u32, BlockFileWriteRequest)>) {
        writes.append(&mut self.writes);
    }

    /// Reports the result of a write from [`ShardLogMap::take_writes`]: whether the whole block is synced,
    /// or the kernel's error.
    pub fn wrote(&mut self, shard: u32, seq: u64, result: std::io::Result<bool>) {
        self.with_log(shard, |log| match result {
            Ok(whole) => log.wal.wrote(seq, whole),
            Err(error) => log.wal.write_failed(seq, &error),
        });
    }

    /// Visits the [`LogIoMeter`] (IO statistics) of each log that may have changed since the last
    /// call. The meter is `None` for a shard that has left the core.
    pub fn changed_meters(&self, mut visit: impl FnMut(u32, Option<&M>)) {
        self.measured.drain(|shard| {
            let log = self.slots.get(shard as usize).and_then(Option::as_ref);
            visit(shard, log.map(|log| &log.meter));
        });
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.slots.iter().flatten().all(|log| log.is_idle())
    }

    pub(crate) fn close(&mut self) {
        self.slots.iter_mut().flatten().for_each(|log| log.close());
    }
}
