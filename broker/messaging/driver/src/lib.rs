//! The code between one core's engine and its storage. It turns the engine's effects (IO requests)
//! into calls on the shards' logs and the metadata store, and hands the results back to the engine.
//!
//! It has no IO, clock or thread, so the runtime and the simulator both run it.
//!
//! This crate is internal: any release may change its API.

mod logs;
pub mod metadata;
mod shard_io;
mod shard_set;
#[cfg(test)]
mod tests;
mod write_budget;
mod write_window;

use vela_engine::{CoreId, Engine, Now, ShardParts};
use vela_log::wal::Wal;

pub use self::logs::ShardLogMap;
use self::metadata::{MetadataTransport, PerCoreMetadataClient};
pub use self::shard_io::{LogIoMeter, LogWriteStats, MeteredShardLog};
pub use self::shard_set::ShardIdBitSet;
pub use self::write_budget::WalWriteIntervalController;
pub use self::write_window::DiskWriteWindowEstimator;

/// A shard that is being moved from one core to another.
pub struct CrossCoreShardTransfer<W, M = ()> {
    /// The shard's engine state, such as its topics.
    pub parts: ShardParts,
    /// The shard's log; `None` if the log could not be opened at startup.
    pub log: Option<MeteredShardLog<W, M>>,
}

/// One core's logs and its access to the metadata store.
pub struct StorageDriver<W, T, M = ()> {
    /// The logs of the core's shards.
    pub logs: ShardLogMap<W, M>,
    /// The core's client of the metadata store.
    pub metadata: PerCoreMetadataClient<T>,
    closed: bool,
}

impl<W: Wal, T: MetadataTransport, M: LogIoMeter> StorageDriver<W, T, M> {
    /// Creates a driver for `logs` that reaches the metadata store through `transport`.
    pub fn new(logs: ShardLogMap<W, M>, transport: T) -> Self {
        Self {
            logs,
            metadata: PerCoreMetadataClient::new(transport),
            closed: false,
        }
    }

    /// Sends admin responses and starts the storage work that the engine has requested. Returns
    /// `true` if there was storage work.
    pub fn carry_out(&mut self, engine: &mut Engine, now: Now) -> bool {
        let effects = engine.effects();
        for (responder, answer) in effects.admin.drain(..) {
            responder.answer(answer);
        }
        if self.closed {
            // Sessions that are disconnected after the logs were closed still make the engine
            // request storage IO (effects), which is discarded here.
            effects.writes.clear();
            effects.reads.clear();
            effects.checkpoints.clear();
            effects.drop_segments.clear();
            effects.drop_files.clear();
            effects.offloadable.clear();
            effects.work.clear();
            effects.metadata.clear();
            effects.metadata_reads.clear();
            effects.metadata_lists.clear();
            effects.metadata_sync = false;
            effects.released.clear();
            return false;
        }
        let worked = self.logs.carry_out(engine, now) | self.metadata.carry_out(engine, now);
        // Close a released shard's log only now, because the shard's last storage requests
        // (effects) need the log. Closing the log lets the cluster hand the shard over to another
        // broker.
        while let Some(shard) = engine.effects().released.pop() {
            self.logs
                .remove(shard)
                .iter_mut()
                .for_each(MeteredShardLog::close);
        }
        worked
    }

    /// Removes a shard that the engine has detached, and returns it with its destination core. Call
    /// this after [`StorageDriver::carry_out`], because the shard's last storage requests need its
    /// log.
    pub fn next_departure(
        &mut self,
        engine: &mut Engine,
    ) -> Option<(CoreId, CrossCoreShardTransfer<W, M>)> {
        let detached = &mut engine.effects().detached;
        if self.closed {
            // The broker is stopping and the logs of the detached shards are closed, so the shards
            // are dropped.
            detached.clear();
        }
        let (to, parts) = detached.pop()?;
        let log = self.logs.remove(parts.number());
        Some((to, CrossCoreShardTransfer { parts, log }))
    }

    /// Attaches a shard that has arrived from another core. The waker of the shard's log must
    /// already point to this core's set of logs to poll.
    pub fn attach(&mut self, shard: CrossCoreShardTransfer<W, M>, engine: &mut Engine, now: Now) {
        if let Some(log) = shard.log {
            self.logs.insert(log);
        }
        engine.attach(shard.parts, now);
    }

    /// Passes completed log and metadata results to the engine. Returns `true` if there were any.
    pub fn poll(&mut self, engine: &mut Engine, now: Now) -> bool {
        if self.closed {
            self.metadata.discard_changes();
            return false;
        }
        self.metadata.poll(engine, now) | self.logs.poll(engine, now)
    }

    /// Returns whether no write and no metadata request is in flight. Checkpoints are tracked by
    /// the engine.
    pub fn is_idle(&self) -> bool {
        self.metadata.is_idle() && self.logs.is_idle()
    }

    /// Whether [`StorageDriver::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Closes all logs. Storage IO that the engine requests afterwards is discarded.
    pub fn close(&mut self) {
        self.closed = true;
        self.logs.close();
    }
}
