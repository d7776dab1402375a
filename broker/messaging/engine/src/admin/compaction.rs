//! Status and statistics of compaction.

use serde::{Deserialize, Serialize};

use crate::meter::EntryWriteStats;

/// The status of the last compaction since the start of the broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionStatus {
    /// No compaction has run since the broker started.
    #[default]
    NotRun,
    /// The compaction is running, or is queued behind compactions of other topics.
    Running,
    /// The new compacted view is committed.
    Succeeded,
    /// The compaction failed. Holds the error message.
    Failed(String),
}

/// The compacted view of a topic, and its compactions since the start of the broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactionStats {
    /// Number of entries in the compacted view.
    pub entries: u64,
    /// The bytes of the view's entries.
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
    /// Wall clock of the last success, milliseconds; 0: never.
    pub last_succeeded_ms: u64,
    /// Wall clock of the last failure, milliseconds; 0: never.
    pub last_failed_ms: u64,
    /// Bytes read per second, over the last whole window.
    pub read_throughput: f64,
    /// Bytes written per second, over the last whole window.
    pub write_throughput: f64,
    /// Write latencies of the compacted entries written in the last complete statistics window.
    pub writes: EntryWriteStats,
}
