//! The delayed entries of a subscription that are not due yet.

use serde::{Deserialize, Serialize};
use vela_log::Position;

/// A histogram of the delivery times of unacknowledged delayed entries, and the entries that are
/// due next.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DelayedEntrySummary {
    /// For each time bound in the request, the number of delayed entries due between the previous
    /// bound (inclusive) and this bound. A final element counts all later entries.
    pub counts: Vec<u64>,
    /// The earliest delayed entries that were found, in order of delivery time.
    pub next: Vec<UpcomingDelayedEntry>,
    /// False if the backlog was too large to count. The counts may then include acknowledged
    /// entries, and may miss entries that are not in the on-disk delivery time index yet.
    pub exact: bool,
}

/// A delayed entry that is not due yet.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct UpcomingDelayedEntry {
    /// The entry's delivery time, in milliseconds since the Unix epoch.
    pub deliver_at_ms: u64,
    /// The entry's position.
    pub position: Position,
}
