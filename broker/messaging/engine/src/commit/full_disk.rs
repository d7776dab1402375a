//! Whether the disk is full, as retention sees it.
//!
//! A log notices a full disk only when it needs a segment, and the room may be taken by a shard that is no longer written
//! to. So retention asks whether any shard is short of room.

/// How long readers have to catch up on a full disk, and the time between two retention checks there; milliseconds.
pub(crate) const PATIENCE_MS: u64 = 5000;
/// How long purges go on ignoring readers, milliseconds. The first file that they free ends the shortage.
const PURGE_MS: u64 = 600_000;

/// See the module. Times are monotonic milliseconds.
#[derive(Debug, Default)]
pub(crate) struct FullDisk {
    since: Option<u64>,
    overtakes_readers: bool,
    purges_until: u64,
}

impl FullDisk {
    /// Notes the present state. True if the disk has become full.
    pub(crate) fn note(&mut self, is_full: bool, now_ms: u64) -> bool {
        let before = self.since;
        self.since = is_full.then(|| before.unwrap_or(now_ms));
        self.overtakes_readers = self.since.is_some_and(|at| at + PATIENCE_MS <= now_ms);
        if self.overtakes_readers {
            self.purges_until = now_ms + PURGE_MS;
        }
        is_full && before.is_none()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.since.is_some()
    }

    /// Whether ledgers are deleted although readers have not read them.
    pub(crate) fn overtakes_readers(&self) -> bool {
        self.overtakes_readers
    }

    /// Whether acknowledged entries are purged although readers have not read them.
    pub(crate) fn purges_unread(&self, now_ms: u64) -> bool {
        now_ms < self.purges_until
    }
}
