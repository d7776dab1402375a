//! The consecutive entries returned by one disk read.

use std::ops::Range;

use bytes::Bytes;

use super::SortedIndexRow;
use crate::Position;

/// Entries of at least this average size in bytes are not copied out of a read buffer that they
/// nearly fill.
const SHARED_MIN: usize = 4 << 10;

/// Consecutive, verified entries of one ledger.
#[derive(Clone, Debug)]
pub struct ChecksumVerifiedEntries {
    /// The position of the first entry.
    pub start: Position,
    /// Total size in bytes of all earlier entries in the ledger. This field and `stored_ms` are
    /// known only for entries read from a sorted table.
    pub before: u64,
    /// Upper bound on the time at which the broker stored these entries, in milliseconds since the
    /// Unix epoch.
    pub stored_ms: u64,
    /// Buffers of whole entries, each with the total size of the entries that precede it.
    parts: Vec<(u32, Bytes)>,
    /// The memory in bytes that the buffers in `parts` retain.
    retained: usize,
    /// The cumulative size in bytes up to and including each entry.
    ends: Vec<u32>,
    /// The original size of the acknowledged entries that a table merge removed, minus the size of
    /// their placeholders, in bytes. It is treated as spread evenly over all entries.
    missing: u64,
}

impl ChecksumVerifiedEntries {
    /// Creates an empty container for the entries of a sorted table's index `row` from `start` on.
    /// `skipped` is the size in bytes of the row's entries before `start`.
    pub(crate) fn new(row: &SortedIndexRow, start: Position, skipped: usize) -> Self {
        Self {
            start,
            before: row.before + skipped as u64,
            stored_ms: row.stored_ms,
            parts: Vec::new(),
            retained: 0,
            ends: Vec::new(),
            missing: 0,
        }
    }

    /// Appends further entries. If `buffer` is given, the entries are slices of it and may share
    /// its memory.
    pub(crate) fn extend(&mut self, entries: &[&[u8]], buffer: Option<&Bytes>) {
        let (mut at, len) = (self.bytes() as u32, entries.iter().map(|it| it.len()).sum());
        let buffer =
            buffer.filter(|it| len > it.len() / 8 * 7 && len >= entries.len() * SHARED_MIN);
        if buffer.is_none() {
            self.parts.push((at, entries.concat().into()));
        }
        self.retained += buffer.map_or(len, Bytes::len);
        self.ends.reserve(entries.len());
        for entry in entries {
            self.parts
                .extend(buffer.map(|it| (at, it.slice_ref(entry))));
            at += entry.len() as u32;
            self.ends.push(at);
        }
    }

    /// Returns the total size of the entries, in bytes.
    fn bytes(&self) -> usize {
        self.ends.last().map_or(0, |end| *end as usize)
    }

    /// Sets the original total size of the entries, from before a table merge removed acknowledged
    /// ones.
    pub(super) fn set_published_bytes(&mut self, bytes: u64) {
        self.missing = bytes.saturating_sub(self.bytes() as u64);
    }

    /// Returns the position after the last entry.
    pub fn end(&self) -> Position {
        Position::new(self.start.ledger, self.start.entry + self.ends.len() as i64)
    }

    /// Returns the memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.retained
            + self.parts.len() * 2 * size_of::<(u32, Bytes)>()
            + self.ends.capacity() * size_of::<u32>()
    }

    #[inline]
    fn range(&self, at: Position) -> Option<Range<usize>> {
        let index = usize::try_from(at.entry - self.start.entry).ok()?;
        let end = self
            .ends
            .get(index)
            .filter(|_| at.ledger == self.start.ledger)?;
        let start = index.checked_sub(1).and_then(|index| self.ends.get(index));
        Some(start.map_or(0, |start| *start as usize)..*end as usize)
    }

    /// Returns the published bytes of the entry at `at`, if it is among these entries.
    #[inline]
    pub fn get(&self, at: Position) -> Option<Bytes> {
        let range = self.range(at)?;
        let begun = self
            .parts
            .partition_point(|it| it.0 as usize <= range.start);
        let (before, part) = self.parts.get(begun.checked_sub(1)?)?;
        Some(part.slice(range.start - *before as usize..range.end - *before as usize))
    }

    /// Returns the total size in bytes of all entries before `at` in its ledger.
    pub fn bytes_before(&self, at: Position) -> Option<u64> {
        self.range(at)?;
        Some(self.before + self.bytes_of((at.entry - self.start.entry) as usize))
    }

    /// Returns the published size in bytes of the first `count` entries.
    fn bytes_of(&self, count: usize) -> u64 {
        let end = count.checked_sub(1).and_then(|last| self.ends.get(last));
        end.map_or(0, |end| {
            u64::from(*end) + self.missing * count as u64 / self.ends.len() as u64
        })
    }

    /// Returns the position of the entry that contains byte offset `byte` of the ledger, if it is
    /// among these entries.
    pub fn with_byte(&self, byte: u64) -> Option<Position> {
        let byte = byte.checked_sub(self.before)?;
        let index = (0..self.ends.len()).find(|index| byte < self.bytes_of(index + 1))?;
        Some(Position::new(
            self.start.ledger,
            self.start.entry + index as i64,
        ))
    }
}
