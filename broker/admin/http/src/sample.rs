//! The runtime's state snapshots, used for metrics, health checks and the web UI's overview.

use crate::{DiskCapacitySample, EventLoopHistograms, LogWriteHistograms};
use vela_engine::EngineStats;
use vela_log_io::meta::LocalMetadataStatus;
use vela_security::tls::TlsConnectionStats;
use vela_security::unauthenticated::UnauthenticatedConnStats;

/// The metrics of one core (engine thread).
#[derive(Debug, Clone, Default)]
pub struct CpuCoreMetricsSample {
    /// Number of event loop iterations (turns) since startup.
    pub turns: u64,
    /// Number of times that the core (engine thread) completed no event loop iteration for a
    /// second.
    pub stalls: u64,
    /// Whether the engine thread's event loop is currently making no progress.
    pub stalled: bool,
    /// Histograms of the duration and size of the engine thread's event loop iterations.
    pub turn_sample: EventLoopHistograms,
    /// Log write statistics for each shard that the engine thread serves.
    pub writes: Vec<(u32, LogWriteHistograms)>,
    /// Number of batches of messages from other cores (engine threads) that are queued for this
    /// core.
    pub mailbox_depth: u64,
    /// Number of open connections.
    pub connections: u64,
    /// The gauges and counters of the core's engine.
    pub engine: EngineStats,
}

/// The metrics of buffer memory and of the memory limiter.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemoryMetricsSample {
    /// Bytes of receive buffers that are kept alive by inbound frames.
    pub retained: u64,
    /// Whether reading from all connections is paused because inbound frames keep too many bytes of
    /// receive buffers alive.
    pub throttled: bool,
    /// Whether reading is paused for connections that exceed their fair share of memory.
    pub crowded: bool,
    /// Whether the memory limiter's `auto` mode is currently enforcing a limit.
    pub active: bool,
    /// The limit on the bytes of receive buffers that inbound frames keep alive. 0 means unlimited.
    pub limit: u64,
    /// The memory budget for all buffers, in bytes. 0 means unknown.
    pub budget: u64,
    /// Bytes of buffer memory in use, by the kind of component that holds them.
    pub holders: [(&'static str, u64); 5],
    /// Number of times that the memory limiter paused reading from connections, since startup.
    pub throttles: u64,
    /// Number of times that the memory limiter resumed reading from connections.
    pub clears: u64,
    /// Number of times that the memory limiter's `auto` mode started limiting.
    pub activations: u64,
    /// Number of times that the memory limiter's `auto` mode stopped limiting.
    pub stand_downs: u64,
    /// Number of connections that are currently paused because of memory.
    pub held_connections: u64,
    /// Number of times that a connection was paused because of memory, since startup.
    pub holds: u64,
    /// Number of times that a paused connection was resumed or closed.
    pub releases: u64,
    /// Number of connections closed because a partially received frame made no progress.
    pub frames_stood: u64,
    /// Number of times that a protocol frame was detected as arriving only a few bytes at a time.
    pub trickles: u64,
    /// Number of connections closed because they were sending a frame too slowly, while other
    /// connections waited for the memory reserved for that frame.
    pub frames_evicted: u64,
    /// Number of frames that bypassed their publish rate limit because memory was short.
    pub debts: u64,
}

/// A snapshot of the broker's state.
#[derive(Debug, Clone, Default)]
pub struct BrokerMetricsSnapshot {
    /// Whether the broker accepts connections.
    pub ready: bool,
    /// The Git commit of the build; empty if unknown.
    pub commit: &'static str,
    /// Metrics of buffer memory and the memory limiter.
    pub memory: MemoryMetricsSample,
    /// Counters of TLS handshakes and certificates.
    pub tls: TlsConnectionStats,
    /// Counters of binary protocol connections that have not authenticated.
    pub unauthenticated: UnauthenticatedConnStats,
    /// The status of the metadata store.
    pub metadata: LocalMetadataStatus,
    /// The capacity of the data directory's volume, if the volume reports it.
    pub disk: Option<DiskCapacitySample>,
    /// The status of backup and offloading, if the broker has an object store bucket.
    pub bucket: Option<vela_object_store::BucketStatus>,
    /// The reads, writes, jobs and threads that have made no progress for a minute.
    pub stalls: Vec<vela_system::stalls::DetectedStall>,
    /// The metrics of all cores (engine threads), indexed by core number.
    pub cores: Vec<CpuCoreMetricsSample>,
}
