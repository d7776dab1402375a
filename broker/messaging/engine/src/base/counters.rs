//! The counters of a core's engine.

use vela_limiter::HoldCounts;

use crate::base::discards::DiscardedMessageCounts;
use crate::base::lapses::DroppedGuaranteeStats;

/// The counters of one core's engine since the broker started. The runtime turns them into metrics.
#[derive(Default, Clone, Debug)]
pub struct EngineCounters {
    /// Messages published, as counted by the producers.
    pub messages_in: u64,
    /// Payload bytes published (checksum, metadata and payload).
    pub bytes_in: u64,
    /// Messages delivered.
    pub messages_out: u64,
    /// Bytes delivered.
    pub bytes_out: u64,
    /// Dropped messages of non-persistent topics: one for each subscription without a consumer to take it, and each
    /// that arrived while its connection had too many unanswered SENDs.
    pub messages_dropped: u64,
    /// Marker messages and entries with unreadable metadata, counted once for each subscription
    /// that skipped them.
    pub entries_hidden: u64,
    /// Bytes read by background storage jobs: sorting log entries into tables, merging tables, and
    /// recounting live data.
    pub cleaning_read_bytes: u64,
    /// Bytes written by the background jobs that sort log entries into tables and merge tables.
    pub cleaning_moved_bytes: u64,
    /// Number of failed background storage jobs: sorts of log entries into tables, table merges,
    /// and recounts of live data.
    pub merge_errors: u64,
    /// Number of searches and reads in the on-disk tables of older entries.
    pub cold_reads: u64,
    /// Number of times an unloaded (idle) topic was loaded.
    pub topic_loads: u64,
    /// Snapshots for replicated subscriptions that were completed in time.
    pub snapshots: u64,
    /// Total duration of the completed replicated subscription snapshots, in milliseconds.
    pub snapshot_ms: u64,
    /// Number of replicated subscription snapshots that timed out.
    pub snapshots_timed_out: u64,
    /// Number of acknowledged message ids.
    pub acks: u64,
    /// SENDs refused.
    pub publish_errors: u64,
    /// Number of producers rejected because their shard cannot store entries.
    pub producers_refused: u64,
    /// Number of times a shard's log stopped writing after an error.
    pub log_write_errors: u64,
    /// Number of write-ahead log reads that failed and are retried.
    pub log_read_errors: u64,
    /// Log blocks that were found damaged when they were read.
    pub damaged_blocks: u64,
    /// Number of times a topic's publish rate limit throttled a connection.
    pub topic_rate_holds: u64,
    /// Connections accepted.
    pub connections_created: u64,
    /// Connections that completed the handshake.
    pub connections_established: u64,
    /// Number of connections that closed before completing the handshake.
    pub connections_failed: u64,
    /// Connections closed.
    pub connections_closed: u64,
    /// Connections that have moved here from another core.
    pub connections_moved: u64,
    /// Number of connections closed for a protocol violation.
    pub protocol_errors: u64,
    /// Commands refused and clients closed for lack of a permission.
    pub unauthorized: u64,
    /// Counts, by reason, of messages that were discarded although their producer got a receipt.
    pub discards: DiscardedMessageCounts,
    /// Counts, by cause, of how often the broker gave up a guarantee, such as deduplication,
    /// because a resource limit was reached.
    pub lapses: DroppedGuaranteeStats,
    /// Counts of how often throttling of this core's connections started and ended.
    pub holds: HoldCounts,
}
