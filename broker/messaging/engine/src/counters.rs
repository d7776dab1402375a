//! What a core's engine counts.

use vela_limiter::HoldCounts;

use crate::discards::Discards;
use crate::lapses::Lapses;

/// Counters since the start; the runtime turns them into metrics.
#[derive(Default, Clone, Debug)]
pub struct Counters {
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
    /// Markers and entries with unreadable metadata, once for each subscription that skipped them.
    pub entries_hidden: u64,
    /// Bytes that sorts, merges and counts have read.
    pub cleaning_read_bytes: u64,
    /// Bytes that they have written.
    pub cleaning_moved_bytes: u64,
    /// Times that one of them has failed.
    pub merge_errors: u64,
    /// Searches and reads of sorted entries.
    pub cold_reads: u64,
    /// Idle topics that were loaded.
    pub topic_loads: u64,
    /// Snapshots for replicated subscriptions that were completed in time.
    pub snapshots: u64,
    /// What they have taken together, milliseconds.
    pub snapshot_ms: u64,
    /// Those that were not.
    pub snapshots_timed_out: u64,
    /// Acknowledged ids.
    pub acks: u64,
    /// SENDs refused.
    pub publish_errors: u64,
    /// Producers refused because their shard stores nothing.
    pub producers_refused: u64,
    /// Times a log stopped writing.
    pub log_write_errors: u64,
    /// Reads of a log that failed and are tried again.
    pub log_read_errors: u64,
    /// Blocks that were found damaged when they were read.
    pub damaged_blocks: u64,
    /// Times a topic's rate held a connection.
    pub topic_rate_holds: u64,
    /// Connections accepted.
    pub connections_created: u64,
    /// Connections that completed the handshake.
    pub connections_established: u64,
    /// Connections that ended before that.
    pub connections_failed: u64,
    /// Connections closed.
    pub connections_closed: u64,
    /// Connections that have moved here from another core.
    pub connections_moved: u64,
    /// Connections closed because of what they sent.
    pub protocol_errors: u64,
    /// Commands refused and clients closed for lack of a permission.
    pub unauthorized: u64,
    /// Confirmed messages that were discarded.
    pub discards: Discards,
    /// Guarantees that were given up at a bound.
    pub lapses: Lapses,
    /// Holds of this core's connections, and their ends.
    pub holds: HoldCounts,
}
