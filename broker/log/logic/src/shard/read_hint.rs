//! The per-reader state that makes sequential reads of the log cheap.

use super::super::Position;
use super::super::record::TopicId;

/// The location at which a reader's last read ended, which makes sequential reads cheap. Each
/// reader keeps one, starting from [`Default`].
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct SequentialReadHint {
    pub(super) topic: TopicId,
    pub(super) ledger: i64,
    pub(super) seq: u64,
    /// Offset in the block of the record after the last one read.
    pub(super) offset: u32,
    /// The id of the entry after the last one read.
    pub(super) entry: i64,
    /// Exclusive end of the entry ids that are in the same block.
    pub(super) end: i64,
}

impl SequentialReadHint {
    /// Returns the block of the last entry read. Returns `None` if nothing was read yet, or if the
    /// entry did not come from a cached block.
    #[inline]
    pub fn block(&self) -> Option<u64> {
        (self.seq > 0).then_some(self.seq)
    }

    /// Returns the hint for a reader that has just read the entry at `at` from somewhere other than
    /// a cached block.
    #[inline]
    pub(super) fn after(topic: TopicId, at: Position) -> Self {
        Self {
            topic,
            ledger: at.ledger,
            entry: at.entry + 1,
            ..Self::default()
        }
    }

    /// Returns whether reading `at` next would be sequential, allowing up to `skipped_max` skipped
    /// entries.
    #[inline]
    pub(super) fn leads_to(&self, topic: TopicId, at: Position, skipped_max: i64) -> bool {
        let is_near = (self.entry..=self.entry + skipped_max).contains(&at.entry);
        let is_next = (self.ledger == at.ledger && is_near) || at.entry == 0;
        self.topic == topic && self.entry > 0 && is_next
    }
}
