//! The memory that a shard's reads take while they are under way.

use std::collections::VecDeque;

use crate::{Ledgers, Position};

/// What a read is expected to bring before any has ended, in bytes.
const FIRST_GUESS: usize = 1 << 20;

/// About how long an entry is, by those that are stored next to it.
pub fn probable_len(ledgers: &Ledgers, at: Position) -> usize {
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

/// Admits one kind of reads by their expected bytes. The last one may exceed what was offered. Until the first offer
/// there is no bound.
#[derive(Debug)]
pub struct ReadRoom {
    offered: usize,
    alone: usize,
    begun: usize,
    finished: usize,
    wants_more: bool,
    /// What each read under way was expected to take, the largest last.
    under_way: VecDeque<usize>,
    /// The largest of the last results. The index does not know how much else a block or a piece has.
    recent: usize,
}

impl Default for ReadRoom {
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

impl ReadRoom {
    /// Lets reads of so many bytes begin, or one of up to `alone` bytes if none is under way.
    #[inline]
    pub fn offer(&mut self, bytes: usize, alone: usize) {
        self.alone = alone;
        (self.offered, self.begun, self.wants_more) = (bytes, 0, false);
    }

    /// The bytes of the reads that have begun on the last offer, and whether one had to wait.
    #[inline]
    pub fn end_offer(&mut self) -> (usize, bool) {
        self.offered = 0;
        (self.begun, self.wants_more)
    }

    /// The bytes of the reads that have ended since the last call.
    #[inline]
    pub fn take_finished(&mut self) -> usize {
        std::mem::take(&mut self.finished)
    }

    /// Whether a read of at least `bytes` may begin, which holds so many `copies` of them.
    pub(crate) fn begin(&mut self, bytes: usize, copies: usize) -> bool {
        self.begin_known(bytes.max(self.recent) * copies)
    }

    /// Whether a read may begin that takes at most `bytes`.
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

    /// A read has brought so many bytes. It counts as the smallest one that had room for them.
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
