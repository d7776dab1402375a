//! What the core's loop works with: an engine and its storage.

use std::collections::BTreeMap;
pub(super) use vela_engine::contract::{Buffers, CoreEngine, NetworkEffects, Output};
pub(super) use vela_engine::{ConnId, CoreId, EngineStats, Now, Parcel, ReadRule};
use vela_http::{TurnSample, WriteSample};
pub(super) use vela_log::wal::FileWrite;

/// What `/metrics` shows of one core's engine.
#[derive(Debug, Clone, Default)]
pub(super) struct CoreMetrics {
    /// The engine's gauges and counters.
    pub(super) stats: EngineStats,
    /// Duration and size of the core's turns.
    pub(super) turn_sample: TurnSample,
    /// The write metrics of each shard.
    pub(super) writes: BTreeMap<u32, WriteSample>,
}

/// One core's storage. It never blocks the core: other threads do the work, and wake the core when it is done.
pub(super) trait Storage<E>: 'static {
    /// Starts the work that the engine asks of logs and metadata. True if there was any.
    fn carry_out(&mut self, engine: &mut E, now: Now) -> bool;
    /// Hands results to the engine. True if there were any.
    fn poll(&mut self, engine: &mut E, now: Now) -> bool;
    /// Moves the writes that the core performs itself into `writes`, each with its shard.
    fn take_writes(&mut self, _writes: &mut Vec<(u32, FileWrite)>) {}
    /// The result of one of those writes: whether the whole block is written, or the kernel's error.
    fn wrote(&mut self, _shard: u32, _seq: u64, _result: std::io::Result<bool>) {}
    /// Brings the write metrics of the shards up to date, and fits the engine's writes to them. Returns the microseconds of
    /// the slowest write to a local disk that has ended since the last call.
    fn review_writes(
        &mut self,
        _engine: &mut E,
        _metrics: &mut CoreMetrics,
        _now_us: u64,
    ) -> Option<u64> {
        None
    }
    /// Whether nothing is in flight.
    fn is_idle(&self) -> bool;
    /// Closes the logs. Later effects of the engine are discarded.
    fn close(&mut self);
}
