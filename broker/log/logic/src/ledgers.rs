//! The index of a topic: its ledgers, and the locations of their entries in the log.

mod extents;
mod moving;
mod ranges;
mod sorting;
mod stored;

use std::collections::VecDeque;

pub use self::extents::Extents;
pub use self::sorting::Prefix;
pub(crate) use self::stored::put_ledger;
use super::record::ENTRY_HEAD;
use super::{Position, state::Damage};
use crate::block::FRAME_LEN;
use crate::sorted::LONG_BYTES;
use vela_base::invariant::{broken, invariant, subtract};

/// Kept ledgers for each doubling of the age at which the next is closed.
pub const AGE_STEP: usize = 32;
/// The same for its entries and bytes.
pub const SIZE_STEP: usize = 256;
/// Bytes that an entry takes in a block beside its own.
pub const ENTRY_OVERHEAD: u32 = (FRAME_LEN + ENTRY_HEAD) as u32;

/// Consecutive entries of one topic in one block, with the location of the first. The others are found by scanning from
/// there. An entry of [`LONG_BYTES`] has an extent of its own, so that it can be read without its block.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
// Extents are most of the index, and padding would add a fifth.
#[repr(C, packed(4))]
pub struct Extent {
    /// The block's number.
    pub seq: u64,
    /// The first entry of the extent.
    pub first: u32,
    /// Where in the block that entry's record begins, or one before it, in bytes.
    pub offset: u32,
    /// Bytes of its entries, each with [`ENTRY_OVERHEAD`]. An estimate if the extent is from a checkpoint of format 1.
    pub bytes: u32,
}

/// One ledger: a sequence of entries numbered from 0 without holes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LedgerInfo {
    /// The ledger's id; ids rise within a topic.
    pub id: i64,
    /// Entries in it, trimmed ones included.
    pub entries: i64,
    /// Bytes of those entries as published.
    pub bytes: u64,
    /// Wall clock when it was opened, milliseconds since 1970.
    pub opened_ms: u64,
    /// Wall clock when it was closed; 0 for the newest ledger.
    pub closed_ms: u64,
    /// The entries that no longer exist. Only a topic's oldest ledger can have any.
    pub trimmed: Prefix,
    /// The entries that are not in `extents`: the trimmed ones, and then those that are read from tables.
    pub sorted: Prefix,
    /// The first and the last sort that have put entries into tables.
    pub sorts: (u64, u64),
    /// The locations of the other entries, in entry order. That is also block order unless entries were moved.
    pub extents: Extents,
    /// Entries the topic ever had in ledgers before this one. Differences of ranks count entries over any distance.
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

/// When a ledger is closed and the next one opened (`managedLedgerMaxEntriesPerLedger`,
/// `managedLedgerMaxSizePerLedgerMbytes`, `managedLedgerMaxLedgerRolloverTimeMinutes`).
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct RollPolicy {
    /// Roll at so many entries.
    pub entries: u64,
    /// Roll at so many bytes.
    pub bytes: u64,
    /// Roll a ledger that has entries at this age, milliseconds.
    pub age_ms: u64,
}

impl RollPolicy {
    /// Whether the newest of so many `ledgers` has reached a limit; see [`Ledgers::should_roll`].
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

impl Default for RollPolicy {
    fn default() -> Self {
        Self {
            entries: 50_000,
            bytes: 2 << 30,
            age_ms: 4 * 3_600_000,
        }
    }
}

/// Where to search for an entry.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct Location {
    /// The block.
    pub seq: u64,
    /// Where the record of entry `first` begins in it, bytes.
    pub offset: u32,
    /// The first entry of this topic in the block.
    pub first: i64,
    /// The entries from `first` up to this one (not included) are in this block.
    pub end: i64,
}

/// What a trim removed.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct Trimmed {
    /// Ledgers removed.
    pub ledgers: u64,
    /// Entries removed.
    pub entries: u64,
    /// Bytes removed.
    pub bytes: u64,
}

/// The ledgers of one topic, oldest first. Only the last one may be empty: an empty ledger is forgotten when the next
/// opens.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Ledgers {
    ledgers: VecDeque<LedgerInfo>,
    entries: u64,
    bytes: u64,
}

impl Ledgers {
    /// A topic without ledgers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens a ledger; the one before is closed, and forgotten if it is empty.
    ///
    /// # Errors
    /// [`Damage::LedgerOrder`] if `id` is not above every id before it; nothing changes then.
    pub fn open(&mut self, id: i64, opened_ms: u64) -> Result<(), Damage> {
        let mut base = 0;
        if let Some(last) = self.ledgers.back_mut() {
            if id <= last.id {
                return Err(Damage::LedgerOrder {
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
            return Err(Damage::LedgerOrder {
                ledger: id,
                last: -1,
            });
        }
        // A queue would otherwise begin with room for four, and most topics have one ledger.
        if self.ledgers.len() == self.ledgers.capacity() {
            self.ledgers.reserve_exact(1 + self.ledgers.len() / 4);
        }
        self.ledgers.push_back(LedgerInfo {
            id,
            entries: 0,
            bytes: 0,
            opened_ms,
            closed_ms: 0,
            trimmed: Prefix::default(),
            sorted: Prefix::default(),
            sorts: (0, 0),
            extents: Extents::default(),
            base,
        });
        Ok(())
    }

    /// The newest ledger, which takes the next entry.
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

    /// Notes an entry of `len` bytes whose record begins at `offset` in block `seq`. True if that took a new extent.
    ///
    /// # Errors
    /// [`Damage::EntryOrder`] if it is not the next entry of the newest ledger; nothing changes then.
    #[inline(always)]
    pub fn push(&mut self, at: Position, len: u32, seq: u64, offset: u32) -> Result<bool, Damage> {
        let Some(ledger) = self.ledgers.back_mut() else {
            return Err(Damage::EntryOrder {
                entry: at,
                expected: None,
            });
        };
        let expected = Position::new(ledger.id, ledger.entries);
        let damage = || Damage::EntryOrder {
            entry: at,
            expected: Some(expected),
        };
        let (true, Ok(first)) = (at == expected, u32::try_from(at.entry)) else {
            return Err(damage());
        };
        let bytes = len.saturating_add(ENTRY_OVERHEAD);
        let last = ledger.extents.last();
        let is_long = |last: &Extent| last.bytes >= LONG_BYTES && last.first + 1 == first;
        let joins =
            last.is_some_and(|last| last.seq == seq && bytes < LONG_BYTES && !is_long(last));
        let last = last.map(|extent| extent.seq);
        if joins && let Some(extent) = ledger.extents.last_mut() {
            extent.bytes = extent.bytes.saturating_add(bytes);
        } else {
            // A new entry in an old block could be in a segment that was found to be dead.
            if !invariant!(
                last <= Some(seq),
                "entry {at} stands in block {seq}, the one before it in {last:?}"
            ) {
                return Err(damage());
            }
            ledger.extents.push(Extent {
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

    /// The mark-delete position of a cursor that has acknowledged everything there is: the last position of the newest
    /// ledger, `ledger:-1` if that is empty, [`Position::EARLIEST`] without ledgers.
    pub fn end(&self) -> Position {
        self.ledgers
            .back()
            .map_or(Position::EARLIEST, LedgerInfo::last)
    }

    /// The first existing entry after `after`, across ledger ends and gaps.
    #[inline]
    pub fn next(&self, after: Position) -> Option<Position> {
        // Most readers are in the newest ledger.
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

    /// Whether there is such an entry.
    #[inline]
    pub fn contains(&self, at: Position) -> bool {
        self.find(at.ledger)
            .is_some_and(|ledger| ledger.trimmed.entries <= at.entry && at.entry < ledger.entries)
    }

    /// Entries after `from` up to and including `to`; 0 if `to` is not after `from`.
    pub fn entries_between(&self, from: Position, to: Position) -> u64 {
        self.rank(to).saturating_sub(self.rank(from))
    }

    /// Entries after `at`.
    pub fn entries_after(&self, at: Position) -> u64 {
        self.entries_between(at, Position::LATEST)
    }

    /// Entries in all ledgers.
    pub fn entries(&self) -> u64 {
        self.entries
    }

    /// Whether there is an entry, or was one in a ledger that is trimmed.
    pub fn ever_had_entries(&self) -> bool {
        self.entries > 0 || self.base() > 0
    }

    /// The position before the entries that are left, if any were trimmed.
    pub fn trimmed_through(&self) -> Option<Position> {
        let oldest = self
            .ledgers
            .front()
            .filter(|it| it.base > 0 || it.trimmed.entries > 0)?;
        Some(oldest.first().before())
    }

    /// Bytes of the entries in all ledgers, as published.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The location of an entry in the log; `None` if it does not exist, or is sorted.
    #[inline]
    pub fn locate(&self, at: Position) -> Option<Location> {
        let ledger = self.find(at.ledger)?;
        if at.entry < ledger.sorted.entries || at.entry >= ledger.entries {
            return None;
        }
        // Tail readers want the last extent.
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
        Some(Location {
            seq: extent.seq,
            offset: extent.offset,
            first: i64::from(extent.first),
            end,
        })
    }

    /// Whether the newest ledger is due to be closed. An empty one never is.
    ///
    /// The limits double for every [`AGE_STEP`] or [`SIZE_STEP`] ledgers that the topic keeps, so their number grows only
    /// with the logarithm of what is kept.
    #[inline]
    pub fn should_roll(&self, policy: &RollPolicy, now_ms: u64) -> bool {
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
    pub fn trim(&mut self, through_ledger: i64) -> Trimmed {
        let mut trimmed = Trimmed::default();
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

    /// The last ledger that could be trimmed if everything up to `slowest` is acknowledged ([`Position::LATEST`] if no
    /// cursor holds anything back).
    pub fn trimmable(&self, slowest: Position) -> Option<i64> {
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

    /// The ledgers from the one with this id on.
    pub fn starting_at(&self, id: i64) -> impl Iterator<Item = &LedgerInfo> {
        self.ledgers
            .range(self.ledgers.partition_point(|ledger| ledger.id < id)..)
    }

    /// The ledgers, oldest first.
    pub fn ledgers(&self) -> impl ExactSizeIterator<Item = &LedgerInfo> {
        self.ledgers.iter()
    }

    /// [`Self::ledgers`], for a checkpoint to share their extents.
    pub(super) fn ledgers_mut(&mut self) -> impl Iterator<Item = &mut LedgerInfo> {
        self.ledgers.iter_mut()
    }

    /// Entries that the topic had in trimmed ledgers.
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

    /// Entries the topic ever had up to and including `at`.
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
