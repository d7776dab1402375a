//! A compressed set of positions.
//!
//! A *range* is a maximal sequence of consecutive entries in one ledger. A set with few ranges is
//! stored as a plain list, which is the cheapest to update. A set with more ranges is stored as a
//! map of Roaring bitmaps.

mod bitmaps;
mod chunk;

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use self::bitmaps::PositionBitmaps;
use crate::fields::{BinaryFieldReader, put_len};
use crate::pieces::EncoderOutput;
use crate::{Position, RecordDecodeError};

/// A position set switches from a list to bitmaps when it has more than this many ranges of
/// consecutive entries.
const BITMAPS_ABOVE: usize = 128;
/// A position set switches from bitmaps back to a list when it has fewer than this many ranges of
/// consecutive entries.
const LIST_BELOW: usize = 32;
/// The highest possible entry id in a ledger.
const LAST_ENTRY: i64 = u32::MAX as i64;

/// The position after `at` in its ledger.
pub(crate) const fn following(at: Position) -> Position {
    Position::new(at.ledger, at.entry.saturating_add(1))
}

/// An inclusive range of entry ids in one ledger, as stored in the list representation.
#[derive(Copy, Clone, Debug)]
struct EntryIdRange {
    ledger: i64,
    first: u32,
    last: u32,
}

impl EntryIdRange {
    /// Returns the range from `first` to entry id `last`, or `None` if it is empty or has invalid
    /// entry ids.
    #[inline]
    fn new(first: Position, last: i64) -> Option<Self> {
        let range = Self {
            ledger: first.ledger,
            first: first.entry.try_into().ok()?,
            last: last.try_into().ok()?,
        };
        (range.first <= range.last).then_some(range)
    }

    fn first(&self) -> Position {
        Position::new(self.ledger, self.first.into())
    }

    fn last(&self) -> Position {
        Position::new(self.ledger, self.last.into())
    }

    fn len(&self) -> u64 {
        u64::from(self.last - self.first) + 1
    }
}

/// A compressed set of entry positions. It takes about 4 bytes per range, or one bit per entry of a
/// ledger if that is less.
///
/// Clones share the bitmaps, and a later change copies only the affected bitmap.
#[derive(Clone, Debug, Default)]
pub struct PositionSet {
    /// The ranges in ascending order. Empty while the set uses bitmaps.
    list: VecDeque<EntryIdRange>,
    bitmaps: Option<Arc<PositionBitmaps>>,
    len: u64,
}

impl PositionSet {
    /// The empty set.
    pub const fn new() -> Self {
        Self {
            list: VecDeque::new(),
            bitmaps: None,
            len: 0,
        }
    }

    /// Whether the set has no entry.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of entries in the set.
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Returns the number of ranges of consecutive entries, in constant time.
    pub fn range_count(&self) -> usize {
        let bitmaps = self.bitmaps.as_deref();
        bitmaps.map_or(self.list.len(), PositionBitmaps::range_count)
    }

    /// Returns the approximate heap usage in bytes, in constant time.
    #[inline]
    pub fn bytes(&self) -> usize {
        let list = self.list.capacity() * size_of::<EntryIdRange>();
        self.bitmaps.as_deref().map_or(list, PositionBitmaps::bytes)
    }

    /// Returns whether the set contains position `at`.
    #[inline]
    pub fn contains(&self, at: Position) -> bool {
        !self.is_empty()
            && match &self.bitmaps {
                Some(bitmaps) => bitmaps.contains(at),
                None => self.listed(at).is_some_and(|range| range.first() <= at),
            }
    }

    /// Returns the lowest position in the set.
    #[inline]
    pub fn first(&self) -> Option<Position> {
        match &self.bitmaps {
            Some(bitmaps) => bitmaps.first(),
            None => self.list.front().map(EntryIdRange::first),
        }
    }

    /// Returns the highest position in the set.
    pub fn last(&self) -> Option<Position> {
        let listed = self.list.back().map(EntryIdRange::last);
        self.bitmaps
            .as_deref()
            .map_or(listed, PositionBitmaps::last)
    }

    /// Returns the lowest position in the set that is at or after `from`, in any ledger.
    #[inline]
    pub fn next_present(&self, from: Position) -> Option<Position> {
        match &self.bitmaps {
            _ if self.is_empty() => None,
            Some(bitmaps) => bitmaps.next_present(from),
            None => self.listed(from).map(|range| range.first().max(from)),
        }
    }

    /// Returns the lowest position at or after `from`, in the same ledger, that is not in the set.
    #[inline]
    pub fn next_absent(&self, from: Position) -> Position {
        let range = self.contains(from).then(|| self.range_from(from));
        range.flatten().map_or(from, |(_, last)| following(last))
    }

    /// Returns the first and last position of the set's first range, ignoring all entries before
    /// `from`.
    pub fn range_from(&self, from: Position) -> Option<(Position, Position)> {
        match &self.bitmaps {
            Some(bitmaps) => bitmaps.range_from(from),
            None => self
                .listed(from)
                .map(|it| (it.first().max(from), it.last())),
        }
    }

    /// Returns the maximal range of consecutive entries that contains `at`.
    pub fn range_of(&self, at: Position) -> Option<RangeInclusive<Position>> {
        if !self.contains(at) {
            return None;
        }
        match &self.bitmaps {
            Some(bitmaps) => Some(bitmaps.start_of(at)..=bitmaps.range_from(at)?.1),
            None => self.listed(at).map(|range| range.first()..=range.last()),
        }
    }

    /// Returns the number of entries within `range`, which may span ledgers. Takes one step per
    /// bitmap in the range.
    pub fn count(&self, range: RangeInclusive<Position>) -> u64 {
        if self.is_empty() || range.is_empty() {
            return 0;
        }
        let (from, to) = range.into_inner();
        if let Some(bitmaps) = &self.bitmaps {
            return bitmaps.count(from, to);
        }
        let ranges = self.list.range(self.index(from)..);
        ranges
            .take_while(|range| range.first() <= to)
            .map(|it| it.last().min(to).entry.abs_diff(it.first().max(from).entry) + 1)
            .sum()
    }

    /// The first and the last entry of each range, in order.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Position, Position)> {
        let first = self.first().and_then(|first| self.range_from(first));
        let ranges = std::iter::successors(first, |(_, last)| self.range_from(following(*last)));
        KnownLengthIter(ranges, self.range_count())
    }

    /// Inserts a position. Returns false if it is already present or its entry id is invalid.
    #[inline]
    pub fn insert(&mut self, at: Position) -> bool {
        self.insert_new(at, at.entry)
    }

    /// Inserts the entries from `first` to entry id `last` of the same ledger, and returns how many
    /// were new. Invalid entry ids are skipped.
    pub fn insert_range(&mut self, first: Position, last: i64) -> u64 {
        let before = self.len;
        let last = Position::new(first.ledger, last.min(LAST_ENTRY));
        let mut from = self.next_absent(Position::new(first.ledger, first.entry.max(0)));
        while from <= last {
            let present = self.next_present(from);
            let to = present.map_or(last, |present| present.before().min(last));
            self.insert_new(from, to.entry);
            from = self.next_absent(following(to));
        }
        self.len - before
    }

    /// Like [`Self::insert_range`], but returns false and changes nothing unless all the entries are new.
    pub(crate) fn insert_new(&mut self, first: Position, last: i64) -> bool {
        let Some(new) = EntryIdRange::new(first, last) else {
            return false;
        };
        let added = match &mut self.bitmaps {
            Some(bitmaps) => Arc::make_mut(bitmaps).insert_new(first, new.last()),
            None => self.insert_listed(new),
        };
        if added {
            self.len += new.len();
            self.choose_form();
        }
        added
    }

    /// Removes the entries before `at`.
    pub fn remove_before(&mut self, at: Position) {
        if self.first().is_none_or(|first| first >= at) {
            return;
        }
        if let Some(bitmaps) = &mut self.bitmaps {
            self.len -= Arc::make_mut(bitmaps).remove_before(at);
            return self.choose_form();
        }
        while let Some(range) = self.list.pop_front_if(|range| range.last() < at) {
            self.len -= range.len();
        }
        if let Some(range) = self.list.front_mut().filter(|range| range.first() < at) {
            self.len -= at.entry.abs_diff(range.first.into());
            range.first = at.entry as u32;
        }
    }

    /// Removes the first range, and returns its last entry.
    pub(crate) fn pop_range(&mut self) -> Option<Position> {
        let (first, last) = match &mut self.bitmaps {
            Some(bitmaps) => Arc::make_mut(bitmaps).pop_range()?,
            None => self.list.pop_front().map(|it| (it.first(), it.last()))?,
        };
        self.len -= last.entry.abs_diff(first.entry) + 1;
        self.choose_form();
        Some(last)
    }

    /// Encodes the set as bitmaps.
    pub(crate) fn encode(&self, out: &mut impl EncoderOutput) {
        match &self.bitmaps {
            Some(bitmaps) => Arc::clone(bitmaps).encode(out),
            None if self.is_empty() => put_len(out.now(), 0),
            None => self.list_as_bitmaps().encode(out.now()),
        }
    }

    pub(crate) fn decode(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        let (bitmaps, len) = PositionBitmaps::decode(r)?;
        let mut set = Self {
            list: VecDeque::new(),
            bitmaps: (len > 0).then(|| Arc::new(bitmaps)),
            len,
        };
        set.choose_form();
        Ok(set)
    }

    /// Returns the index of the first range in the list that ends at or after `at`.
    #[inline]
    fn index(&self, at: Position) -> usize {
        // Fast path: most insertions and lookups are after the last range.
        match self.list.back() {
            Some(last) if last.last() >= at => self.list.partition_point(|it| it.last() < at),
            _ => self.list.len(),
        }
    }

    fn listed(&self, at: Position) -> Option<&EntryIdRange> {
        self.list.get(self.index(at))
    }

    fn insert_listed(&mut self, new: EntryIdRange) -> bool {
        let index = self.index(new.first());
        let next = self.list.get(index).copied();
        if next.is_some_and(|next| next.first() <= new.last()) {
            return false;
        }
        let next = next.filter(|next| next.first() == following(new.last()));
        let previous = self.list.get_mut(index.wrapping_sub(1));
        if let Some(previous) = previous.filter(|it| following(it.last()) == new.first()) {
            previous.last = next.unwrap_or(new).last;
            if next.is_some() {
                self.list.remove(index);
            }
        } else if let Some(next) = next.and(self.list.get_mut(index)) {
            next.first = new.first;
        } else {
            self.list.insert(index, new);
        }
        true
    }

    #[inline]
    fn choose_form(&mut self) {
        let changes = match &self.bitmaps {
            Some(bitmaps) => bitmaps.range_count() < LIST_BELOW,
            None => self.list.len() > BITMAPS_ABOVE,
        };
        if changes {
            self.change_form();
        }
    }

    #[cold]
    fn change_form(&mut self) {
        let listed = |(first, last): (Position, Position)| EntryIdRange::new(first, last.entry);
        (self.list, self.bitmaps) = match self.bitmaps {
            Some(_) => (self.ranges().filter_map(listed).collect(), None),
            None => (VecDeque::new(), Some(self.list_as_bitmaps())),
        };
    }

    fn list_as_bitmaps(&self) -> Arc<PositionBitmaps> {
        let mut bitmaps = PositionBitmaps::default();
        for range in &self.list {
            bitmaps.insert_new(range.first(), range.last());
        }
        Arc::new(bitmaps)
    }
}

impl PartialEq for PositionSet {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.ranges().eq(other.ranges())
    }
}

impl Eq for PositionSet {}

/// Wraps an iterator together with its remaining item count, to implement `ExactSizeIterator`.
pub(crate) struct KnownLengthIter<I>(pub(crate) I, pub(crate) usize);

impl<I: Iterator> Iterator for KnownLengthIter<I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.1 = self.1.saturating_sub(1);
        self.0.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.1, Some(self.1))
    }
}

impl<I: Iterator> ExactSizeIterator for KnownLengthIter<I> {}

#[cfg(test)]
mod tests;
