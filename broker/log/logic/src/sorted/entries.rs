//! The entries that one read has brought.

use std::ops::Range;

use bytes::Bytes;

use super::Row;
use crate::Position;

/// Entries of this average size are not copied out of a buffer that they nearly fill, bytes.
const SHARED_MIN: usize = 4 << 10;

/// Consecutive, verified entries of one ledger.
#[derive(Clone, Debug)]
pub struct Entries {
    /// The position of the first.
    pub start: Position,
    /// Bytes of all earlier entries of the ledger. This and the time are known only of sorted entries.
    pub before: u64,
    /// The broker had stored all of them by this time, milliseconds since 1970.
    pub stored_ms: u64,
    /// Whole entries, each part with the bytes of those before it.
    parts: Vec<(u32, Bytes)>,
    /// The memory that the parts keep alive.
    retained: usize,
    /// The bytes of each entry and all before it.
    ends: Vec<u32>,
    /// Bytes that removed entries had beyond theirs here. They count as spread evenly over all entries.
    missing: u64,
}

impl Entries {
    /// None yet of a piece from `start` on, with so many bytes of the piece before them.
    pub(crate) fn new(row: &Row, start: Position, skipped: usize) -> Self {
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

    /// Adds the next entries, which are in `buffer` if there is one.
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

    /// The bytes of all entries.
    fn bytes(&self) -> usize {
        self.ends.last().map_or(0, |end| *end as usize)
    }

    /// They had so many bytes before some were removed.
    pub(super) fn set_published_bytes(&mut self, bytes: u64) {
        self.missing = bytes.saturating_sub(self.bytes() as u64);
    }

    /// The position after the last one.
    pub fn end(&self) -> Position {
        Position::new(self.start.ledger, self.start.entry + self.ends.len() as i64)
    }

    /// Bytes of memory.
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

    /// One of the entries, as published.
    #[inline]
    pub fn get(&self, at: Position) -> Option<Bytes> {
        let range = self.range(at)?;
        let begun = self
            .parts
            .partition_point(|it| it.0 as usize <= range.start);
        let (before, part) = self.parts.get(begun.checked_sub(1)?)?;
        Some(part.slice(range.start - *before as usize..range.end - *before as usize))
    }

    /// Bytes of all entries of the ledger before this one.
    pub fn bytes_before(&self, at: Position) -> Option<u64> {
        self.range(at)?;
        Some(self.before + self.bytes_of((at.entry - self.start.entry) as usize))
    }

    /// Bytes of the first `count` entries as published.
    fn bytes_of(&self, count: usize) -> u64 {
        let end = count.checked_sub(1).and_then(|last| self.ends.get(last));
        end.map_or(0, |end| {
            u64::from(*end) + self.missing * count as u64 / self.ends.len() as u64
        })
    }

    /// The entry that has this byte of the ledger, if it is one of these.
    pub fn with_byte(&self, byte: u64) -> Option<Position> {
        let byte = byte.checked_sub(self.before)?;
        let index = (0..self.ends.len()).find(|index| byte < self.bytes_of(index + 1))?;
        Some(Position::new(
            self.start.ledger,
            self.start.entry + index as i64,
        ))
    }
}
