//! Status and statistics of compaction.

use serde::{Deserialize, Serialize};

use crate::meter::Writes;

/// The status of the last compaction since the start of the broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionStatus {
    /// There was none.
    #[default]
    NotRun,
    /// The compaction runs, or waits for those of other topics.
    Running,
    /// The new view is committed.
    Succeeded,
    /// The compaction failed, and why.
    Failed(String),
}

/// The compacted view of a topic, and its compactions since the start of the broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CompactionStats {
    /// Entries of the view.
    pub entries: u64,
    /// The bytes of the view's entries.
    pub bytes: u64,
    /// Compactions that succeeded.
    pub succeeded: u64,
    /// Compactions that failed.
    pub failed: u64,
    /// Messages that all of them removed.
    pub removed: u64,
    /// Milliseconds that all of them took.
    pub duration_ms: u64,
    /// Messages that the last one removed.
    pub last_removed: u64,
    /// Milliseconds that the last one took.
    pub last_duration_ms: u64,
    /// Wall clock of the last success, milliseconds; 0: never.
    pub last_succeeded_ms: u64,
    /// Wall clock of the last failure, milliseconds; 0: never.
    pub last_failed_ms: u64,
    /// Bytes read per second, over the last whole window.
    pub read_throughput: f64,
    /// Bytes written per second, over the last whole window.
    pub write_throughput: f64,
    /// How long the entries written in the last whole window waited for the log.
    pub writes: Writes,
}
