//! Tracks the entries of a topic that are no longer in the in-memory entry index: those moved to
//! sorted tables on disk, and those trimmed within a ledger.
//!
//! Both sets are prefixes of the topic, and neither splits the topic's consecutive entries in one
//! log block.

use super::{ENTRY_OVERHEAD, LedgerInfo, Position, TopicLedgerList};
use crate::sorted::{EntryLookupTarget, UnsortedEntryRange};
use crate::{LedgerTrimStats, TopicId};

/// The size of a ledger's prefix, meaning its first entries.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct LedgerPrefixSize {
    /// Number of entries in the prefix.
    pub entries: i64,
    /// Total size of the prefix's entries as published, in bytes.
    pub bytes: u64,
}

impl LedgerInfo {
    /// Returns the total size in bytes of the ledger's untrimmed entries.
    pub fn kept_bytes(&self) -> u64 {
        self.bytes - self.trimmed.bytes
    }

    /// Returns whether some of the ledger's entries are read from sorted tables.
    pub fn has_sorted(&self) -> bool {
        self.trimmed.entries < self.sorted.entries
    }

    /// Returns the published size in bytes of the ledger's extent (consecutive entries in one log
    /// block) number `index`.
    pub(super) fn extent_bytes(&self, index: usize) -> u64 {
        let overhead = |first: u32| {
            self.end_of_extent(index).abs_diff(first.into()) * u64::from(ENTRY_OVERHEAD)
        };
        let extent = self.extents.get(index);
        extent.map_or(0, |it| {
            u64::from(it.bytes).saturating_sub(overhead(it.first))
        })
    }

    /// Returns the number of the ledger's extents (consecutive entries in one log block) that end
    /// at or before `through`.
    fn extents_through(&self, through: Position) -> usize {
        match through >= self.last() {
            true => self.extents.len(),
            false if through.ledger < self.id => 0,
            false => self.extents.up_to(through.entry + 1).saturating_sub(1),
        }
    }

    /// Removes the first `count` items from the ledger's in-memory entry index, and counts their
    /// entries as being in sorted tables.
    fn drop_extents(&mut self, count: usize) {
        let bytes: u64 = (0..count).map(|index| self.extent_bytes(index)).sum();
        let rest = self.extents.get(count);
        self.sorted = LedgerPrefixSize {
            entries: rest.map_or(self.entries, |extent| extent.first.into()),
            // Cap at the ledger's size, because the sizes in an entry index from storage format 1
            // are estimates.
            bytes: rest.map_or(self.bytes, |_| self.bytes.min(self.sorted.bytes + bytes)),
        };
        let extents = self.extents.to_mut();
        extents.drain(..count);
        if extents.capacity() > 2 * extents.len() {
            extents.shrink_to(extents.len() + extents.len() / 2);
        }
    }
}

impl TopicLedgerList {
    /// Returns the index of the first ledger with entries that are not yet in a sorted table, or of
    /// the newest ledger if there is none.
    fn first_unsorted(&self) -> usize {
        let closed = self.ledgers.len().saturating_sub(1);
        let sorted = |ledger: &LedgerInfo| ledger.extents.is_empty() && ledger.entries > 0;
        self.ledgers.partition_point(sorted).min(closed)
    }

    /// Iterates over the ledgers that may have entries not yet in a sorted table, oldest first.
    pub fn unsorted(&self) -> impl DoubleEndedIterator<Item = &LedgerInfo> {
        self.ledgers.range(self.first_unsorted()..)
    }

    /// The number of items (extents) in the topic's in-memory entry index.
    pub fn extents(&self) -> usize {
        self.unsorted().map(|ledger| ledger.extents.len()).sum()
    }

    /// Returns the ledger of the entry at `at` if that entry is in a sorted table, and `None`
    /// otherwise.
    #[inline]
    pub fn sorted_ledger(&self, at: Position) -> Option<&LedgerInfo> {
        let ledger = self.find(at.ledger)?;
        (ledger.trimmed.entries..ledger.sorted.entries)
            .contains(&at.entry)
            .then_some(ledger)
    }

    /// Returns the last entry that is in a sorted table.
    pub fn last_sorted(&self) -> Option<Position> {
        let ledgers = self.ledgers.iter().take(self.first_unsorted() + 1);
        let ledger = ledgers.rev().find(|ledger| ledger.has_sorted())?;
        Some(Position::new(ledger.id, ledger.sorted.entries - 1))
    }

    /// Returns the size in bytes of the entries in sorted tables, including their record overhead.
    pub fn sorted_bytes(&self) -> u64 {
        let in_log = self.unsorted().map(|ledger| {
            let entries = ledger.entries.abs_diff(ledger.sorted.entries);
            ledger.bytes - ledger.sorted.bytes + entries * u64::from(ENTRY_OVERHEAD)
        });
        self.bytes + self.entries * u64::from(ENTRY_OVERHEAD) - in_log.sum::<u64>()
    }

    /// Returns the sequence numbers of the first and last background jobs that moved entries of the
    /// topic into sorted tables.
    pub fn sorts(&self) -> Option<(u64, u64)> {
        self.sorts_between(Position::EARLIEST, Position::LATEST)
    }

    /// Returns the sequence numbers of the first and last background jobs that moved entries of the
    /// ledgers from `first` to `last` into sorted tables.
    fn sorts_between(&self, first: Position, last: Position) -> Option<(u64, u64)> {
        let last = last.min(self.last_sorted()?);
        let end = self.ledgers.partition_point(|it| it.id <= last.ledger);
        let last = self.ledgers.get(end.checked_sub(1)?)?;
        let first = self.starting_at(first.ledger).next()?;
        (first.id <= last.id).then_some((first.sorts.0, last.sorts.1))
    }

    /// Returns the last entry that is in a sorted table, among the ledgers whose entries were moved
    /// there only by background sort jobs before number `sort`.
    pub(crate) fn last_sorted_before(&self, sort: u64) -> Option<Position> {
        let end = self
            .ledgers
            .partition_point(|it| it.has_sorted() && it.sorts.1 < sort);
        let ledger = self.ledgers.get(end.checked_sub(1)?)?;
        Some(Position::new(ledger.id, ledger.sorted.entries - 1))
    }

    /// Returns the sequence numbers of the background jobs whose sorted tables may contain
    /// `target`, as a range, and the target's estimated relative position in that range, in units
    /// of 1/65,536.
    pub(crate) fn sorts_with(&self, target: EntryLookupTarget) -> Option<((u64, u64), u64)> {
        let share = |part: u64, all: u64| (u128::from(part) << 16) / (u128::from(all) + 1);
        let (sorts, share) = match target {
            EntryLookupTarget::Entry(at) => {
                let ledger = self.sorted_ledger(at)?;
                let (first, end) = (ledger.trimmed.entries, ledger.sorted.entries);
                (
                    ledger.sorts,
                    share(at.entry.abs_diff(first), end.abs_diff(first)),
                )
            }
            EntryLookupTarget::Byte(ledger, byte) => {
                let ledger = self.find(ledger).filter(|ledger| ledger.has_sorted())?;
                let (first, end) = (ledger.trimmed.bytes, ledger.sorted.bytes);
                (
                    ledger.sorts,
                    share(byte.clamp(first, end) - first, end - first),
                )
            }
            EntryLookupTarget::Published(_) | EntryLookupTarget::Stored(_) => {
                (self.sorts()?, 1 << 15)
            }
            EntryLookupTarget::Schedule(_, first, last) => (self.sorts_between(first, last)?, 0),
        };
        Some((sorts, share as u64))
    }

    /// Appends the topic's oldest extents (consecutive entries in one log block) to the `plan` of a
    /// job that builds a sorted table: at most `most`, and up to the last extent in a block no
    /// later than `upto`. Returns the oldest block among the remaining extents.
    pub fn plan_sort(
        &self,
        topic: TopicId,
        upto: u64,
        most: usize,
        plan: &mut Vec<UnsortedEntryRange>,
    ) -> Option<u64> {
        let backwards = || self.unsorted().rev().flat_map(|it| it.extents.iter().rev());
        let all = self.extents();
        let later = backwards().map(|it| it.seq).take_while(|seq| *seq > upto);
        let (due, oldest) = later.fold((all, u64::MAX), |(due, min), seq| (due - 1, min.min(seq)));
        let count = most.min(due);
        let omitted = backwards().skip(all - due).take(due - count);
        let rest = (count < all).then(|| omitted.map(|it| it.seq).fold(oldest, u64::min));
        let start = plan.len();
        for ledger in self.unsorted() {
            let (mut before, left) = (ledger.sorted.bytes, start + count - plan.len());
            for (index, extent) in ledger.extents.iter().enumerate().take(left) {
                plan.push(UnsortedEntryRange {
                    topic,
                    ledger: ledger.id,
                    extent: *extent,
                    count: ledger.end_of_extent(index).abs_diff(extent.first.into()) as u32,
                    before,
                    turn: 0,
                });
                before += ledger.extent_bytes(index);
            }
        }
        let mut turn = rest.unwrap_or(u64::MAX);
        for planned in plan.iter_mut().skip(start).rev() {
            turn = turn.min(planned.extent.seq);
            planned.turn = turn;
        }
        rest
    }

    /// Records that background sort job `sort` has moved the entries up to `through` into a sorted
    /// table. `through` must end an extent (an item of the in-memory entry index). Returns the
    /// number of extents removed from memory.
    pub fn sort_through(&mut self, through: Position, sort: u64) -> usize {
        let mut dropped = 0;
        for ledger in self.ledgers.range_mut(self.first_unsorted()..) {
            let count = ledger.extents_through(through);
            if count == 0 {
                break;
            }
            let first = if ledger.has_sorted() {
                ledger.sorts.0
            } else {
                sort
            };
            ledger.sorts = (first, sort);
            ledger.drop_extents(count);
            dropped += count;
        }
        dropped
    }

    /// Whether [`Self::trim_entries`] would remove anything.
    pub fn can_trim_entries(&self, through: Position) -> bool {
        self.trimmable_extents(through) > 0
    }

    fn trimmable_extents(&self, through: Position) -> usize {
        self.ledgers.front().map_or(0, |ledger| {
            let but_last = ledger.extents.len().saturating_sub(1);
            ledger.extents_through(through).min(but_last)
        })
    }

    /// Trims the oldest ledger partially: removes its entries in sorted tables and the extents
    /// (consecutive entries in one log block) that end at or before `through`, but never its last
    /// extent.
    pub fn trim_entries(&mut self, through: Position) -> LedgerTrimStats {
        let count = self.trimmable_extents(through);
        let Some(ledger) = self.ledgers.front_mut().filter(|_| count > 0) else {
            return LedgerTrimStats::default();
        };
        ledger.drop_extents(count);
        let before = std::mem::replace(&mut ledger.trimmed, ledger.sorted);
        ledger.sorts = (0, 0);
        let trimmed = LedgerTrimStats {
            ledgers: 0,
            entries: ledger.trimmed.entries.abs_diff(before.entries),
            bytes: ledger.trimmed.bytes - before.bytes,
        };
        self.entries -= trimmed.entries;
        self.bytes -= trimmed.bytes;
        trimmed
    }

    /// Resets each ledger's record of which background jobs moved its entries into sorted tables to
    /// job 0, after `vela reshard` has combined all tables into one with that number.
    pub fn reset_sorts(&mut self) {
        self.ledgers.iter_mut().for_each(|it| it.sorts = (0, 0));
    }
}
