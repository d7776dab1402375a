//! What the runtime reports about itself for metrics, health checks and the overview.

use crate::{DiskSample, TurnSample, WriteSample};
use vela_engine::EngineStats;
use vela_log_io::meta::MetaStatus;
use vela_security::tls::TlsCounts;
use vela_security::unauthenticated::UnauthenticatedCounts;

/// The metrics of one core.
#[derive(Debug, Clone, Default)]
pub struct CoreSample {
    /// Turns of the core's loop since the start.
    pub turns: u64,
    /// Times the core made no turn for a second.
    pub stalls: u64,
    /// Whether the core is stalled now.
    pub stalled: bool,
    /// Duration and size of its turns.
    pub turn_sample: TurnSample,
    /// The log writes of each of its shards.
    pub writes: Vec<(u32, WriteSample)>,
    /// Batches that wait in its mailbox.
    pub mailbox_depth: u64,
    /// Open connections.
    pub connections: u64,
    /// The gauges and counters of its engine.
    pub engine: EngineStats,
}

/// The metrics of buffer memory and its limiter.
#[derive(Debug, Clone, Copy, Default)]
pub struct MemorySample {
    /// Bytes that inbound frames keep alive.
    pub retained: u64,
    /// Whether no connection is read because of the retained bytes.
    pub throttled: bool,
    /// Whether connections over their fair share are not read.
    pub crowded: bool,
    /// Whether mode `auto` is limiting now.
    pub active: bool,
    /// The limit in bytes; 0: none.
    pub limit: u64,
    /// Bytes that all buffers may take; 0: unknown.
    pub budget: u64,
    /// Bytes in use by holder.
    pub holders: [(&'static str, u64); 5],
    /// Times reading was stopped, since the start.
    pub throttles: u64,
    /// Times reading was resumed.
    pub clears: u64,
    /// Times `auto` began to limit.
    pub activations: u64,
    /// Times `auto` stopped limiting.
    pub stand_downs: u64,
    /// Connections that are not read because of memory.
    pub held_connections: u64,
    /// Times a connection began to be held by memory, since the start.
    pub holds: u64,
    /// Times a connection was released, or closed while held.
    pub releases: u64,
    /// Connections closed because a frame made no progress.
    pub frames_stood: u64,
    /// Times a frame began to arrive a few bytes at a time.
    pub trickles: u64,
    /// Connections closed because others waited for the memory of their slow frame.
    pub frames_evicted: u64,
    /// Frames that did not wait for their publish rate.
    pub debts: u64,
}

/// The state of the broker at one moment.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Whether the broker accepts connections.
    pub ready: bool,
    /// The Git commit of the build; empty if unknown.
    pub commit: &'static str,
    /// Buffer memory and its limiter.
    pub memory: MemorySample,
    /// TLS handshakes and certificates.
    pub tls: TlsCounts,
    /// Connections of the binary protocol that have not authenticated.
    pub unauthenticated: UnauthenticatedCounts,
    /// The metadata store.
    pub metadata: MetaStatus,
    /// The volume of the data directory, if it reports its size.
    pub disk: Option<DiskSample>,
    /// The backup and offloading, if the broker has a bucket.
    pub bucket: Option<vela_object_store::Status>,
    /// The reads, writes, jobs and threads that have made no progress for a minute.
    pub stalls: Vec<vela_system::stalls::Stall>,
    /// All cores, by number.
    pub cores: Vec<CoreSample>,
}
