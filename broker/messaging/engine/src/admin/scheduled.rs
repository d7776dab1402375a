//! The delayed entries of a subscription that are not due yet.

use serde::{Deserialize, Serialize};
use vela_log::Position;

/// How many unacknowledged entries fall due when, and the next ones.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Scheduled {
    /// For each bound of the request, the entries that are due before it and not before the previous one. One more count
    /// follows, of all later entries.
    pub counts: Vec<u64>,
    /// The earliest entries that were found, in the order of their times.
    pub next: Vec<ScheduledEntry>,
    /// False if the backlog was too large to count. The counts may then include acknowledged entries, and entries that
    /// are in no schedule yet may be missing.
    pub exact: bool,
}

/// An entry that waits for its time.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct ScheduledEntry {
    /// Its delivery time, in milliseconds since the Unix epoch.
    pub deliver_at_ms: u64,
    /// Its position.
    pub position: Position,
}
