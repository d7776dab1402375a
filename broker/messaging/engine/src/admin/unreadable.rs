//! The search for a topic's unreadable entries. The search runs in steps, so that no single request
//! takes long.

use serde::{Deserialize, Serialize};
use vela_log::Position;
use vela_log::given_up::SkippedEntryRange;

/// One step of the search for unreadable entries. A step is safe to retry.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct UnreadableEntryScanRequest {
    /// The exclusive start position of the search.
    pub after: Position,
    /// The inclusive end position of the search.
    pub through: Position,
    /// Whether to search the topic's compacted view (the last message of each key), whose entries
    /// have their own positions.
    pub in_view: bool,
    /// Whether to mark the unreadable entries as lost, so that subscriptions skip them.
    pub gives_up: bool,
}

/// The result of one step of the search for unreadable entries. If the step marked entries as lost,
/// that change is already committed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UnreadableEntryScanResult {
    /// The ranges of damaged or missing entries, including entries that were marked as lost
    /// earlier.
    pub runs: Vec<SkippedEntryRange>,
    /// The next search step, if any. The same step is returned while the disk or the object store
    /// keeps failing.
    pub next: Option<UnreadableEntryScanRequest>,
    /// The reason why the search for unreadable entries has ended early, if it has.
    pub obstacle: Option<String>,
}
