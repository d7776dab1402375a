//! Tracks whether the disk is full, for the purposes of retention.
//!
//! A shard's log notices a full disk only when it needs a new segment file, and the space may be
//! occupied by a shard that is no longer written to. So retention treats the disk as full if any
//! shard is short of space.

/// The interval of retention checks while the disk is full, and the time after which a reader that
/// does not advance counts as stopped, in milliseconds.
pub(crate) const PATIENCE_MS: u64 = 5000;
/// How long, after the disk was full, acknowledged entries keep being removed from their ledgers,
/// in milliseconds. Without this, the first freed file would end the shortage and stop the removal.
const PURGE_MS: u64 = 600_000;

/// Tracks how long the disk has been full. Times are monotonic milliseconds.
#[derive(Debug, Default)]
pub(crate) struct FullDiskTracker {
    since: Option<u64>,
    purges_until: u64,
}

impl FullDiskTracker {
    /// Records whether the disk is full now. Returns `true` if it has just become full.
    pub(crate) fn note(&mut self, is_full: bool, now_ms: u64) -> bool {
        let before = self.since;
        self.since = is_full.then(|| before.unwrap_or(now_ms));
        if self.since.is_some_and(|at| at + PATIENCE_MS <= now_ms) {
            self.purges_until = now_ms + PURGE_MS;
        }
        is_full && before.is_none()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.since.is_some()
    }

    /// Whether the disk has recently been full for a while.
    pub(crate) fn was_full(&self, now_ms: u64) -> bool {
        now_ms < self.purges_until
    }
}
