//! Computes the sizes and log blocks of entry ranges from a topic's in-memory entry index alone.

use std::cmp::Ordering;
use std::ops::Range;

use super::{LedgerInfo, Position, TopicLedgerList};

impl LedgerInfo {
    /// Returns the id of the entry that follows the ledger's extent (consecutive entries in one log
    /// block) number `index`.
    pub(crate) fn end_of_extent(&self, index: usize) -> i64 {
        let next = self.extents.get(index + 1);
        next.map_or(self.entries, |next| i64::from(next.first))
    }

    /// Estimates the size of a range of entries in bytes. All entries of an extent (consecutive
    /// entries in one log block) are assumed to be equally large, and so are all entries in sorted
    /// tables.
    fn sum(&self, entries: Range<i64>) -> u64 {
        let (first, end) = (self.trimmed.entries, self.sorted.entries);
        let sorted_before = |entry: i64| {
            let bytes = u128::from(self.sorted.bytes - self.trimmed.bytes);
            let before = u128::from(entry.clamp(first, end).abs_diff(first));
            (bytes * before / u128::from(end.abs_diff(first).max(1))) as u64
        };
        let mut sum = sorted_before(entries.end) - sorted_before(entries.start);
        let mut index = self.extents.up_to(entries.start).saturating_sub(1);
        while let Some(extent) = self.extents.get(index)
            && i64::from(extent.first) < entries.end
        {
            let (first, end) = (i64::from(extent.first), self.end_of_extent(index));
            let all = end.abs_diff(first).max(1);
            let bytes = self.extent_bytes(index);
            let before = |entry: i64| bytes * entry.clamp(first, end).abs_diff(first) / all;
            sum += match entries.start <= first && end <= entries.end {
                true => bytes,
                false => before(entries.end) - before(entries.start),
            };
            index += 1;
        }
        sum
    }

    /// Returns the size in bytes of this ledger's entries after `from` up to and including `to`.
    /// Visits at most half of the ledger's in-memory entry index.
    fn bytes_between(&self, from: Position, to: Position) -> u64 {
        let (start, kept) = (self.trimmed.entries, self.kept_bytes());
        let after = |at: Position| match at.ledger.cmp(&self.id) {
            Ordering::Less => start,
            Ordering::Equal => at.entry.saturating_add(1).clamp(start, self.entries),
            Ordering::Greater => self.entries,
        };
        let (first, end) = (after(from), after(to));
        if first >= end {
            return 0;
        }
        if end - first == self.entries - start {
            return kept;
        }
        if self.extents.up_to(end) - self.extents.up_to(first) <= self.extents.len() / 2 {
            return self.sum(first..end).min(kept);
        }
        let outside = self.sum(start..first) + self.sum(end..self.entries);
        kept.saturating_sub(outside)
    }
}

impl TopicLedgerList {
    /// Returns the published size in bytes of the entries after `from` up to and including `to`.
    /// The result is exact, except at either end of the range: average sizes are used for the
    /// entries in the same log block, and for the same ledger's entries that are in sorted tables.
    pub fn bytes_between(&self, from: Position, to: Position) -> u64 {
        let ledgers = self.starting_at(from.ledger);
        let ledgers = ledgers.take_while(|ledger| ledger.id <= to.ledger);
        ledgers.map(|ledger| ledger.bytes_between(from, to)).sum()
    }

    /// Finds an entry in log block `seq` or earlier by binary search of the in-memory entry index.
    /// The result is the last such entry unless entries were copied to later blocks.
    pub fn written_through(&self, seq: u64) -> Option<Position> {
        self.unsorted().rev().find_map(|ledger| {
            let index = ledger.extents.written_through(seq)?;
            Some(Position::new(ledger.id, ledger.end_of_extent(index) - 1))
        })
    }
}
