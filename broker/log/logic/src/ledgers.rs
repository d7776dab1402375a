//! The in-memory entry index of a topic: its ledgers, and the locations of their entries in the
//! log.

mod extents;
mod moving;
mod ranges;
mod sorting;
mod stored;

use std::collections::VecDeque;

pub use self::extents::EntryRangesInBlocks;
pub use self::sorting::LedgerPrefixSize;
pub(crate) use self::stored::put_ledger;
use super::record::ENTRY_HEAD;
use super::{Position, state::LogInconsistencyError};
use crate::block::FRAME_LEN;
use crate::sorted::LONG_BYTES;
use vela_base::invariant::{broken, invariant, subtract};

/// The ledger rollover age doubles for every `AGE_STEP` ledgers that a topic retains.
pub const AGE_STEP: usize = 32;
/// The ledger rollover limits on entries and bytes double for every `SIZE_STEP` ledgers that a
/// topic retains.
pub const SIZE_STEP: usize = 256;
/// Overhead of an entry's record in a block, in bytes.
pub const ENTRY_OVERHEAD: u32 = (FRAME_LEN + ENTRY_HEAD) as u32;

/// An item of a topic's in-memory index: consecutive entries of the topic in one block, with the
/// location of the first. The others are found by scanning from there. An entry of at least
/// [`LONG_BYTES`] gets its own extent, so that it can be read without the rest of its block.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
// `repr(packed)` because these structs make up most of the in-memory entry index, and padding would
// add 20%.
#[repr(C, packed(4))]
pub struct EntryRangeInBlock {
    /// The block's number.
    pub seq: u64,
    /// The id of the first of these consecutive entries.
    pub first: u32,
    /// Byte offset in the block of the first entry's record, or of an earlier record.
    pub offset: u32,
    /// Total size of these entries in bytes, each including [`ENTRY_OVERHEAD`]. An estimate if it
    /// was read from a checkpoint of storage format 1.
    pub bytes: u32,
}

/// One ledger: a sequence of entries numbered from 0 without holes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LedgerInfo {
    /// The ledger's id; ids rise within a topic.
    pub id: i64,
    /// Number of entries in the ledger, including trimmed entries.
    pub entries: i64,
    /// Total size of the entries as published, in bytes.
    pub bytes: u64,
    /// The time at which the ledger was opened, in milliseconds since the Unix epoch.
    pub opened_ms: u64,
    /// The time at which the ledger was closed, in milliseconds since the Unix epoch, or 0 for the
    /// newest ledger.
    pub closed_ms: u64,
    /// The leading entries that have been trimmed. Only a topic's oldest ledger can have any.
    pub trimmed: LedgerPrefixSize,
    /// The ledger's leading entries that the in-memory entry index no longer lists: the trimmed
    /// entries, followed by those that are read from sorted tables on disk.
    pub sorted: LedgerPrefixSize,
    /// The sequence numbers of the first and last background sort jobs that moved entries of this
    /// ledger from the in-memory index into sorted tables.
    pub sorts: (u64, u64),
    /// The log locations of the entries that are not yet in a sorted table, in entry order. This is
    /// also block order unless entries were copied to later blocks.
    pub extents: EntryRangesInBlocks,
    /// Number of entries that the topic ever had in earlier ledgers. It allows counting the entries
    /// between any two positions by subtraction.
    base: u64,
}

impl LedgerInfo {
    /// The position of the first entry that is not trimmed.
    pub const fn first(&self) -> Position {
        Position::new(self.id, self.trimmed.entries)
    }

    /// The position of the last entry; `id:-1` while there is none.
    pub const fn last(&self) -> Position {
        Position::new(self.id, self.entries - 1)
    }
}

/// The limits at which a ledger is rolled over (`managedLedgerMaxEntriesPerLedger`,
/// `managedLedgerMaxSizePerLedgerMbytes`, `managedLedgerMaxLedgerRolloverTimeMinutes`).
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct LedgerRolloverPolicy {
    /// Roll over at this number of entries.
    pub entries: u64,
    /// Roll over at this size, in bytes.
    pub bytes: u64,
    /// Roll over a non-empty ledger at this age, in milliseconds.
    pub age_ms: u64,
}

impl LedgerRolloverPolicy {
    /// Returns whether the newest ledger of a topic with `ledgers` ledgers has reached a rollover
    /// limit; see [`TopicLedgerList::should_roll`].
    #[inline(always)]
    pub fn is_reached(&self, ledgers: usize, entries: u64, bytes: u64, age_ms: u64) -> bool {
        let reaches = |value: u64, limit: u64, step: usize| {
            value >= limit && value >> (ledgers / step).min(63) >= limit
        };
        reaches(entries, self.entries, SIZE_STEP)
            || reaches(bytes, self.bytes, SIZE_STEP)
            || reaches(age_ms, self.age_ms, AGE_STEP)
            || entries >= u64::from(u32::MAX)
    }
}

impl Default for LedgerRolloverPolicy {
    fn default() -> Self {
        Self {
            entries: 50_000,
            bytes: 2 << 30,
            age_ms: 4 * 3_600_000,
        }
    }
}

/// The block and offset from which to scan for an entry in the log.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct EntryLocationInWal {
    /// The number of the block that holds the entry.
    pub seq: u64,
    /// Byte offset in the block at which the record of entry `first` begins.
    pub offset: u32,
    /// The id of the first of the topic's consecutive entries in the block.
    pub first: i64,
    /// Exclusive end of the entry ids, starting at `first`, that are in this block.
    pub end: i64,
}

/// The amounts removed by trimming a topic.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct LedgerTrimStats {
    /// Number of ledgers removed.
    pub ledgers: u64,
    /// Number of entries removed.
    pub entries: u64,
    /// Number of bytes removed.
    pub bytes: u64,
}

/// The ledgers of one topic, oldest first. Only the last ledger may be empty, because an empty
/// ledger is removed when the next one opens.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TopicLedgerList {
    ledgers: VecDeque<LedgerInfo>,
    entries: u64,
    bytes: u64,
}

impl TopicLedgerList {
    /// Creates an empty list of ledgers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens a new ledger. The previous ledger is closed, and removed if it is empty.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::LedgerOrder`] and changes nothing if `id` is not higher than all earlier
    /// ledger ids.
    pub fn open(&mut self, id: i64, opened_ms: u64) -> Result<(), LogInconsistencyError> {
        let mut base = 0;
        if let Some(last) = self.ledgers.back_mut() {
            if id <= last.id {
                return Err(LogInconsistencyError::LedgerOrder {
                    ledger: id,
                    last: last.id,
                });
            }
            base = last.base.saturating_add(last.entries.unsigned_abs());
            last.closed_ms = opened_ms;
            if last.entries == 0 {
                self.ledgers.pop_back();
            }
        } else if id < 0 {
            return Err(LogInconsistencyError::LedgerOrder {
                ledger: id,
                last: -1,
            });
        }
        // Reserve exactly: a `VecDeque` would start with capacity for four ledgers, but most topics
        // have only one.
        if self.ledgers.len() == self.ledgers.capacity() {
            self.ledgers.reserve_exact(1 + self.ledgers.len() / 4);
        }
        self.ledgers.push_back(LedgerInfo {
            id,
            entries: 0,
            bytes: 0,
            opened_ms,
            closed_ms: 0,
            trimmed: LedgerPrefixSize::default(),
            sorted: LedgerPrefixSize::default(),
            sorts: (0, 0),
            extents: EntryRangesInBlocks::default(),
            base,
        });
        Ok(())
    }

    /// Returns the newest ledger, to which the next entry is appended.
    #[inline]
    pub fn current(&self) -> Option<&LedgerInfo> {
        self.ledgers.back()
    }

    /// The position the next entry gets in the newest ledger.
    pub fn next_position(&self) -> Option<Position> {
        self.ledgers
            .back()
            .map(|ledger| Position::new(ledger.id, ledger.entries))
    }

    /// Records an entry of `len` bytes whose record begins at `offset` in block `seq`. Returns true
    /// if the in-memory entry index needed a new item (extent) for it.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::EntryOrder`] and changes nothing if `at` is not the next entry
    /// of the newest ledger.
    #[inline(always)]
    pub fn push(
        &mut self,
        at: Position,
        len: u32,
        seq: u64,
        offset: u32,
    ) -> Result<bool, LogInconsistencyError> {
        let Some(ledger) = self.ledgers.back_mut() else {
            return Err(LogInconsistencyError::EntryOrder {
                entry: at,
                expected: None,
            });
        };
        let expected = Position::new(ledger.id, ledger.entries);
        let damage = || LogInconsistencyError::EntryOrder {
            entry: at,
            expected: Some(expected),
        };
        let (true, Ok(first)) = (at == expected, u32::try_from(at.entry)) else {
            return Err(damage());
        };
        let bytes = len.saturating_add(ENTRY_OVERHEAD);
        let last = ledger.extents.last();
        let is_long =
            |last: &EntryRangeInBlock| last.bytes >= LONG_BYTES && last.first + 1 == first;
        let joins =
            last.is_some_and(|last| last.seq == seq && bytes < LONG_BYTES && !is_long(last));
        let last = last.map(|extent| extent.seq);
        if joins && let Some(extent) = ledger.extents.last_mut() {
            extent.bytes = extent.bytes.saturating_add(bytes);
        } else {
            // Reject a new entry in an older log block, whose segment may already be due for
            // deletion.
            if !invariant!(
                last <= Some(seq),
                "entry {at} stands in block {seq}, the one before it in {last:?}"
            ) {
                return Err(damage());
            }
            ledger.extents.push(EntryRangeInBlock {
                seq,
                first,
                offset,
                bytes,
            });
        }
        ledger.entries += 1;
        ledger.bytes += u64::from(len);
        self.entries += 1;
        self.bytes += u64::from(len);
        Ok(!joins)
    }

    /// The last existing entry; `None` without entries.
    pub fn last(&self) -> Option<Position> {
        self.ledgers
            .iter()
            .rev()
            .find(|ledger| ledger.entries > 0)
            .map(LedgerInfo::last)
    }

    /// The first existing entry; `None` without entries.
    pub fn first(&self) -> Option<Position> {
        self.ledgers
            .front()
            .filter(|ledger| ledger.entries > 0)
            .map(LedgerInfo::first)
    }

    /// Returns the mark-delete position of a cursor that has acknowledged all entries: the last
    /// position of the newest ledger, `ledger:-1` if that ledger is empty, or
    /// [`Position::EARLIEST`] if there are no ledgers.
    pub fn end(&self) -> Position {
        self.ledgers
            .back()
            .map_or(Position::EARLIEST, LedgerInfo::last)
    }

    /// The first existing entry after `after`, across ledger ends and gaps.
    #[inline]
    pub fn next(&self, after: Position) -> Option<Position> {
        // Fast path: most readers are in the newest ledger.
        if let Some(last) = self.ledgers.back()
            && after.ledger >= last.id
        {
            if after.ledger > last.id {
                return None;
            }
            let entry = after.entry.saturating_add(1).max(last.trimmed.entries);
            return (entry < last.entries).then_some(Position::new(last.id, entry));
        }
        let at = self
            .ledgers
            .partition_point(|ledger| ledger.id < after.ledger);
        let ledger = self.ledgers.get(at)?;
        if ledger.id == after.ledger {
            let entry = after.entry.saturating_add(1).max(ledger.trimmed.entries);
            if entry < ledger.entries {
                return Some(Position::new(ledger.id, entry));
            }
            let following = self.ledgers.get(at + 1)?;
            return (following.entries > 0).then_some(Position::new(following.id, 0));
        }
        (ledger.entries > 0).then_some(ledger.first())
    }

    /// The last entry of a ledger; `None` if there is no such ledger.
    pub fn last_of(&self, ledger: i64) -> Option<Position> {
        self.find(ledger).map(LedgerInfo::last)
    }

    /// The mark-delete position that makes `before` the next entry: `ledger:entry-1`, `ledger:-1` for entry 0.
    pub fn prev(&self, before: Position) -> Position {
        before.before()
    }

    /// Returns whether an entry exists at position `at`.
    #[inline]
    pub fn contains(&self, at: Position) -> bool {
        self.find(at.ledger)
            .is_some_and(|ledger| ledger.trimmed.entries <= at.entry && at.entry < ledger.entries)
    }

    /// Returns the number of entries after `from` up to and including `to`, or 0 if `to` is not
    /// after `from`.
    pub fn entries_between(&self, from: Position, to: Position) -> u64 {
        self.rank(to).saturating_sub(self.rank(from))
    }

    /// Returns the number of entries after `at`.
    pub fn entries_after(&self, at: Position) -> u64 {
        self.entries_between(at, Position::LATEST)
    }

    /// Returns the number of untrimmed entries in all ledgers.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Returns whether the topic has ever had an entry, including entries in trimmed ledgers.
    pub fn ever_had_entries(&self) -> bool {
        self.entries > 0 || self.base() > 0
    }

    /// Returns the position just before the first remaining entry, or `None` if nothing was
    /// trimmed.
    pub fn trimmed_through(&self) -> Option<Position> {
        let oldest = self
            .ledgers
            .front()
            .filter(|it| it.base > 0 || it.trimmed.entries > 0)?;
        Some(oldest.first().before())
    }

    /// Returns the total size of the untrimmed entries as published, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the location of an entry in the log, or `None` if the entry does not exist or has
    /// been moved to a sorted table.
    #[inline]
    pub fn locate(&self, at: Position) -> Option<EntryLocationInWal> {
        let ledger = self.find(at.ledger)?;
        if at.entry < ledger.sorted.entries || at.entry >= ledger.entries {
            return None;
        }
        // Fast path: tailing readers need the last item of the ledger's entry index.
        let next = match ledger.extents.last() {
            Some(extent) if i64::from(extent.first) <= at.entry => ledger.extents.len(),
            _ => ledger.extents.up_to(at.entry),
        };
        let Some(extent) = next.checked_sub(1).and_then(|n| ledger.extents.get(n)) else {
            broken!("entry {at} has no place in the log");
            return None;
        };
        let end = ledger
            .extents
            .get(next)
            .map_or(ledger.entries, |next| i64::from(next.first));
        Some(EntryLocationInWal {
            seq: extent.seq,
            offset: extent.offset,
            first: i64::from(extent.first),
            end,
        })
    }

    /// Returns whether the newest ledger is due for rollover. An empty ledger never is.
    ///
    /// The limits double for every [`AGE_STEP`] or [`SIZE_STEP`] ledgers that the topic retains, so
    /// the number of ledgers grows only logarithmically with the retained data.
    #[inline]
    pub fn should_roll(&self, policy: &LedgerRolloverPolicy, now_ms: u64) -> bool {
        let Some(ledger) = self.ledgers.back().filter(|ledger| ledger.entries > 0) else {
            return false;
        };
        let age_ms = now_ms.saturating_sub(ledger.opened_ms);
        policy.is_reached(
            self.ledgers.len(),
            ledger.entries as u64,
            ledger.bytes,
            age_ms,
        )
    }

    /// Removes the closed ledgers up to `through_ledger`. The newest ledger always stays.
    pub fn trim(&mut self, through_ledger: i64) -> LedgerTrimStats {
        let mut trimmed = LedgerTrimStats::default();
        while self.ledgers.len() > 1 {
            let Some(gone) = self
                .ledgers
                .pop_front_if(|ledger| ledger.id <= through_ledger)
            else {
                break;
            };
            trimmed.ledgers += 1;
            trimmed.entries += gone.entries.abs_diff(gone.trimmed.entries);
            trimmed.bytes += gone.kept_bytes();
        }
        if self.ledgers.capacity() > 4 * self.ledgers.len() {
            self.ledgers.shrink_to(2 * self.ledgers.len());
        }
        subtract!(self.entries, trimmed.entries, "entries of a topic");
        subtract!(self.bytes, trimmed.bytes, "bytes of a topic");
        trimmed
    }

    /// Returns the id of the last ledger that can be trimmed if all entries up to `slowest` are
    /// acknowledged. Pass [`Position::LATEST`] if no cursor retains anything.
    pub fn last_trimmable_ledger(&self, slowest: Position) -> Option<i64> {
        let closed = self.ledgers.len().checked_sub(1)?;
        let done = self
            .ledgers
            .partition_point(|ledger| ledger.last() <= slowest)
            .min(closed);
        self.ledgers
            .get(done.checked_sub(1)?)
            .map(|ledger| ledger.id)
    }

    /// The block that holds the newest entry.
    pub(super) fn last_block(&self) -> Option<u64> {
        let ledgers = self.ledgers.iter().rev();
        ledgers
            .filter_map(|ledger| ledger.extents.last())
            .map(|extent| extent.seq)
            .next()
    }

    /// Iterates over the ledgers whose id is at least `id`.
    pub fn starting_at(&self, id: i64) -> impl Iterator<Item = &LedgerInfo> {
        self.ledgers
            .range(self.ledgers.partition_point(|ledger| ledger.id < id)..)
    }

    /// The ledgers, oldest first.
    pub fn ledgers(&self) -> impl ExactSizeIterator<Item = &LedgerInfo> {
        self.ledgers.iter()
    }

    /// Like [`Self::ledgers`], but mutable, so that a checkpoint can share each ledger's entry
    /// index instead of copying it.
    pub(super) fn ledgers_mut(&mut self) -> impl Iterator<Item = &mut LedgerInfo> {
        self.ledgers.iter_mut()
    }

    /// Returns the number of entries that the topic had in ledgers that are now deleted.
    pub(super) fn base(&self) -> u64 {
        self.ledgers.front().map_or(0, |ledger| ledger.base)
    }

    #[inline]
    fn find(&self, id: i64) -> Option<&LedgerInfo> {
        match self.ledgers.back() {
            Some(last) if last.id == id => Some(last),
            _ => self
                .ledgers
                .binary_search_by_key(&id, |ledger| ledger.id)
                .ok()
                .and_then(|at| self.ledgers.get(at)),
        }
    }

    /// Returns the number of entries that the topic ever had, up to and including `at`.
    fn rank(&self, at: Position) -> u64 {
        let ledger = match self.ledgers.back() {
            Some(last) if last.id <= at.ledger => last,
            _ => {
                let next = self
                    .ledgers
                    .partition_point(|ledger| ledger.id <= at.ledger);
                let Some(ledger) = next.checked_sub(1).and_then(|i| self.ledgers.get(i)) else {
                    // The position is before all remaining entries.
                    let first = |it: &LedgerInfo| it.base + it.trimmed.entries.unsigned_abs();
                    return self.ledgers.front().map_or(0, first);
                };
                ledger
            }
        };
        let within = if ledger.id < at.ledger {
            ledger.entries
        } else {
            at.entry
                .saturating_add(1)
                .clamp(ledger.trimmed.entries, ledger.entries)
        };
        ledger.base.saturating_add(within.unsigned_abs())
    }
}

#[cfg(test)]
mod tests;
