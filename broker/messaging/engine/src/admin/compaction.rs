//! Status and statistics of compaction.

use serde::{Deserialize, Serialize};

use crate::base::meter::EntryWriteStats;

/// The status of the last compaction since the start of the broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionStatus {
    /// No compaction has run since the broker started.
    #[default]
    NotRun,
    /// The compaction is running, or is queued behind compactions of other topics.
    Running,
    /// The compaction has succeeded, and its result (the compacted view) is committed to the log.
    Succeeded,
    /// The compaction failed. Holds the error message.
    Failed(String),
}

/// Statistics of a topic's compacted view (the last message of each key), and of its compactions
/// since the broker started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactionStats {
    /// Number of entries in the compacted view.
    pub entries: u64,
    /// Total size of the entries in the compacted view, in bytes.
    pub bytes: u64,
    /// Compactions that succeeded.
    pub succeeded: u64,
    /// Compactions that failed.
    pub failed: u64,
    /// Total number of messages removed by all compactions.
    pub removed: u64,
    /// Total duration of all compactions, in milliseconds.
    pub duration_ms: u64,
    /// Number of messages removed by the last compaction.
    pub last_removed: u64,
    /// Duration of the last compaction, in milliseconds.
    pub last_duration_ms: u64,
    /// Time of the last successful compaction, in milliseconds since the Unix epoch; 0 if never.
    pub last_succeeded_ms: u64,
    /// Time of the last failed compaction, in milliseconds since the Unix epoch; 0 if never.
    pub last_failed_ms: u64,
    /// Bytes that compaction read per second, over the last complete one-minute window.
    pub read_throughput: f64,
    /// Bytes that compaction wrote per second, over the last complete one-minute window.
    pub write_throughput: f64,
    /// Write latencies of the compacted entries written in the last complete statistics window.
    pub writes: EntryWriteStats,
}
