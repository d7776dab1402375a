//! The search for a topic's unreadable entries. It goes in steps, so that no request is open for long.

use serde::{Deserialize, Serialize};
use vela_log::Position;
use vela_log::given_up::Run;

/// One step. It may be repeated.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct UnreadableSearch {
    /// It reads the entries after this position.
    pub after: Position,
    /// It reads none after this one.
    pub through: Position,
    /// It reads the compacted view, whose entries have positions of their own.
    pub in_view: bool,
    /// What it finds is given up.
    pub gives_up: bool,
}

/// What a step has found. If that was to be given up, it is committed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Unreadable {
    /// The entries that are damaged or missing, also those that were given up before.
    pub runs: Vec<Run>,
    /// The next step, if any. It is the same one while the disk or the bucket fails.
    pub next: Option<UnreadableSearch>,
    /// Why the search has ended early.
    pub obstacle: Option<String>,
}
