//! The interfaces between a core's event loop, its engine and its storage.

use std::collections::BTreeMap;
pub(super) use vela_engine::contract::{
    ConnectionOutput, EngineBufferUsage, InboundStatus, NetworkIoRequests, PerCoreBrokerEngine,
};
pub(super) use vela_engine::{
    ConnId, CoreId, EngineStats, Now, SessionHandoffPayload, SocketReadMode,
};
use vela_http::{EventLoopHistograms, LogWriteHistograms};
pub(super) use vela_log::wal::BlockFileWriteRequest;

/// The metrics of one core's engine, as exposed at `/metrics`.
#[derive(Debug, Clone, Default)]
pub(super) struct PerCoreMetrics {
    /// The engine's gauges and counters.
    pub(super) stats: EngineStats,
    /// The duration and size of the core's event loop iterations (turns).
    pub(super) turn_sample: EventLoopHistograms,
    /// The write metrics of each shard.
    pub(super) writes: BTreeMap<u32, LogWriteHistograms>,
}

/// One core's storage. It never blocks the core: other threads do the work, and wake the core when it is done.
pub(super) trait PerCoreStorageIo<E>: 'static {
    /// Starts the log and metadata operations that the engine has requested. Returns whether there
    /// were any.
    fn carry_out(&mut self, engine: &mut E, now: Now) -> bool;
    /// Passes completed storage results to the engine. Returns whether there were any.
    fn poll(&mut self, engine: &mut E, now: Now) -> bool;
    /// Moves the writes that the core submits to its own io_uring into `writes`, each with its
    /// shard number.
    fn take_writes(&mut self, _writes: &mut Vec<(u32, BlockFileWriteRequest)>) {}
    /// Reports the result of a log block write from `take_writes`: whether the whole block was
    /// written, or the kernel's error.
    fn wrote(&mut self, _shard: u32, _seq: u64, _result: std::io::Result<bool>) {}
    /// Updates the shards' write metrics, and adapts the engine's write limits to them.
    fn review_writes(&mut self, _engine: &mut E, _metrics: &mut PerCoreMetrics, _now_us: u64) {}
    /// Returns whether no storage operation is in flight.
    fn is_idle(&self) -> bool;
    /// Closes the logs. Storage IO that the engine requests afterwards is discarded.
    fn close(&mut self);
}
