//! Limits the memory used by a shard's in-flight reads.

use std::collections::VecDeque;

use crate::{Position, TopicLedgerList};

/// The assumed size of a disk read's result until the shard's first such read has completed, in
/// bytes.
const FIRST_GUESS: usize = 1 << 20;

/// Estimates the size of an entry in bytes, from the average of the entries stored next to it.
pub fn probable_len(ledgers: &TopicLedgerList, at: Position) -> usize {
    let Some(ledger) = ledgers.starting_at(at.ledger).next() else {
        return 0;
    };
    let in_block = ledgers.locate(at).and_then(|place| {
        let extent = ledger
            .extents
            .get(ledger.extents.up_to(at.entry).checked_sub(1)?)?;
        Some((u64::from(extent.bytes), place.end - place.first))
    });
    let (bytes, entries) = in_block.unwrap_or((ledger.bytes, ledger.entries));
    (bytes / entries.max(1).unsigned_abs()) as usize
}

/// Admits one kind of disk read against a memory budget, based on each read's expected size. The
/// last admitted read may exceed the budget. There is no limit until the first call of
/// [`Self::offer`].
#[derive(Debug)]
pub struct ReadMemoryBudget {
    offered: usize,
    alone: usize,
    begun: usize,
    finished: usize,
    wants_more: bool,
    /// The expected size of each in-flight read, in ascending order.
    under_way: VecDeque<usize>,
    /// A decaying maximum of recent read result sizes. It is needed because the entry index does
    /// not know how much other data a log block or a range of a sorted table contains.
    recent: usize,
}

impl Default for ReadMemoryBudget {
    fn default() -> Self {
        Self {
            offered: usize::MAX,
            alone: 0,
            begun: 0,
            finished: 0,
            wants_more: false,
            under_way: VecDeque::new(),
            recent: FIRST_GUESS,
        }
    }
}

impl ReadMemoryBudget {
    /// Sets the budget for new reads to `bytes`. If no read is in flight, one read of up to `alone`
    /// bytes may start regardless.
    #[inline]
    pub fn offer(&mut self, bytes: usize, alone: usize) {
        self.alone = alone;
        (self.offered, self.begun, self.wants_more) = (bytes, 0, false);
    }

    /// Withdraws the current memory budget for new reads. Returns the bytes of the reads started
    /// under it, and whether a read had to wait.
    #[inline]
    pub fn end_offer(&mut self) -> (usize, bool) {
        self.offered = 0;
        (self.begun, self.wants_more)
    }

    /// Returns the expected bytes of the reads that have completed since the last call.
    #[inline]
    pub fn take_finished(&mut self) -> usize {
        std::mem::take(&mut self.finished)
    }

    /// Tries to admit a read of at least `bytes` bytes that holds `copies` copies of its data.
    /// Returns whether it may start.
    pub(crate) fn begin(&mut self, bytes: usize, copies: usize) -> bool {
        self.begin_known(bytes.max(self.recent) * copies)
    }

    /// Tries to admit a read that needs at most `bytes` of memory. Returns whether it may start.
    pub(super) fn begin_known(&mut self, bytes: usize) -> bool {
        self.wants_more =
            self.begun >= self.offered && (bytes > self.alone || !self.under_way.is_empty());
        if !self.wants_more {
            self.begun += bytes;
            let at = self.under_way.partition_point(|it| *it < bytes);
            self.under_way.insert(at, bytes);
        }
        !self.wants_more
    }

    /// Records that a read completed with `bytes` bytes. It is matched to the smallest in-flight
    /// reservation that was large enough.
    pub(crate) fn end(&mut self, bytes: usize) {
        self.end_known(bytes);
        self.recent = bytes.max(self.recent / 2);
    }

    pub(super) fn end_known(&mut self, bytes: usize) {
        let at = self.under_way.partition_point(|it| *it < bytes);
        let expected = self
            .under_way
            .remove(at)
            .or_else(|| self.under_way.pop_back());
        self.finished += expected.unwrap_or(0);
    }
}
