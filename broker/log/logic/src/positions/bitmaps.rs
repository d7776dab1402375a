//! The bitmap representation of a position set, with one bitmap (chunk) per 65,536 entries of a
//! ledger.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::chunk::{BitmapChunk, END};
use super::{LAST_ENTRY, following};
use crate::fields::{BinaryFieldReader, put_len, put_position};
use crate::pieces::{EncoderOutput, IncrementallyEncodable};
use crate::{Position, RecordDecodeError};

/// Splits a position into the first position of its bitmap chunk (65,536 entries of a ledger) and
/// its offset in that chunk.
fn split(at: Position) -> (Position, u32) {
    let base = Position::new(at.ledger, at.entry & !i64::from(END));
    (base, at.entry as u32 & END)
}

fn join(base: Position, offset: u32) -> Position {
    Position::new(base.ledger, base.entry + i64::from(offset))
}

#[derive(Clone, Debug, Default)]
pub(super) struct PositionBitmaps {
    /// The non-empty chunks, each a bitmap for 65,536 entries of a ledger, keyed by their first
    /// position.
    chunks: BTreeMap<Position, BitmapChunk>,
    /// Number of ranges of consecutive entries. A range that continues into the next bitmap counts
    /// once.
    ranges: usize,
    bytes: usize,
}

impl PositionBitmaps {
    pub(super) fn range_count(&self) -> usize {
        self.ranges
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn first(&self) -> Option<Position> {
        let (base, chunk) = self.chunks.first_key_value()?;
        Some(join(*base, chunk.first))
    }

    pub(super) fn last(&self) -> Option<Position> {
        let (base, chunk) = self.chunks.last_key_value()?;
        Some(join(*base, chunk.last))
    }

    pub(super) fn contains(&self, at: Position) -> bool {
        let (base, offset) = split(at);
        self.chunks.get(&base).is_some_and(|it| it.contains(offset))
    }

    /// Iterates over the bitmap chunks from position `from` on. Yields each chunk's base position,
    /// the chunk, and its first offset that is not before `from`.
    fn starting_at(&self, from: Position) -> impl Iterator<Item = (Position, &BitmapChunk, u32)> {
        let (start, offset) = split(from);
        let chunks = self.chunks.range(start..);
        chunks.map(move |(&base, chunk)| (base, chunk, if base == start { offset } else { 0 }))
    }

    pub(super) fn next_present(&self, from: Position) -> Option<Position> {
        self.starting_at(from)
            .find_map(|(base, chunk, from)| Some(join(base, chunk.next_present(from)?)))
    }

    pub(super) fn range_from(&self, from: Position) -> Option<(Position, Position)> {
        let mut parts = self.starting_at(from).filter_map(|(base, chunk, from)| {
            let (first, last) = chunk.range_from(from)?;
            Some((join(base, first), join(base, last)))
        });
        let (first, mut last) = parts.next()?;
        while self.crosses(last) {
            last = parts.next()?.1;
        }
        Some((first, last))
    }

    /// Returns whether `at` is the last position that its bitmap covers and the set contains the
    /// next entry.
    #[inline]
    fn crosses(&self, at: Position) -> bool {
        split(at).1 == END && self.contains(following(at))
    }

    /// Returns the first position of the range that contains `at`.
    pub(super) fn start_of(&self, mut at: Position) -> Position {
        loop {
            let (base, offset) = split(at.before());
            match self.chunks.get(&base).and_then(|it| it.start_of(offset)) {
                Some(0) => at = base,
                Some(start) => return join(base, start),
                None => return at,
            }
        }
    }

    /// Returns the number of entries from `from` to `to` inclusive. `to` must not be before `from`.
    pub(super) fn count(&self, from: Position, to: Position) -> u64 {
        let (end, offset) = split(to);
        self.starting_at(from)
            .take_while(|(base, ..)| *base <= end)
            .map(|(base, chunk, from)| chunk.count(from, if base == end { offset } else { END }))
            .sum()
    }

    /// Inserts consecutive entries of one ledger. Returns false and changes nothing if any of them
    /// is already present.
    pub(super) fn insert_new(&mut self, mut first: Position, last: Position) -> bool {
        if first.entry < last.entry && self.next_present(first).is_some_and(|at| at <= last) {
            return false;
        }
        while first.entry <= last.entry {
            let (base, from) = split(first);
            let to = (last.entry - base.entry).min(END.into()) as u32;
            let chunk = self.chunks.entry(base).or_insert_with(BitmapChunk::new);
            let (ranges, bytes) = (chunk.ranges as usize, chunk.bytes());
            if !chunk.insert_new(from, to) {
                return false;
            }
            self.bytes = self.bytes + chunk.bytes() - bytes;
            self.ranges = self.ranges + chunk.ranges as usize - ranges;
            self.ranges -= usize::from(from == 0 && self.contains(first.before()));
            self.ranges -= usize::from(self.crosses(join(base, to)));
            first = join(base, to + 1);
        }
        true
    }

    /// Removes the entries before `at`, and returns their number.
    pub(super) fn remove_before(&mut self, at: Position) -> u64 {
        let ((end, offset), mut removed) = (split(at), 0);
        while self.first().is_some_and(|first| first < at) {
            self.shorten(|base, chunk| {
                let len = chunk.len;
                chunk.remove_before(if base == end { offset } else { END + 1 });
                removed += u64::from(len - chunk.len);
            });
        }
        removed
    }

    /// Removes the first range, and returns its first and its last entry.
    pub(super) fn pop_range(&mut self) -> Option<(Position, Position)> {
        let first = self.first()?;
        loop {
            let last = self.shorten(|base, chunk| Some(join(base, chunk.pop_range()?)))??;
            if !self.crosses(last) {
                return Some((first, last));
            }
        }
    }

    /// Calls `remove` to take entries off the front of the set's first bitmap, and updates the
    /// range count and memory use.
    fn shorten<T>(&mut self, remove: impl FnOnce(Position, &mut BitmapChunk) -> T) -> Option<T> {
        let mut entry = self.chunks.first_entry()?;
        let (base, chunk) = (*entry.key(), entry.get_mut());
        let (ranges, bytes) = (chunk.ranges, chunk.bytes());
        let result = remove(base, chunk);
        self.bytes = self.bytes + chunk.bytes() - bytes;
        self.ranges -= (ranges - chunk.ranges) as usize;
        if chunk.len == 0 {
            let last = join(base, entry.remove().last);
            self.ranges += usize::from(self.crosses(last));
        }
        Some(result)
    }

    /// Encodes the number of bitmaps, and then the first position and the content of each.
    pub(super) fn encode(self: Arc<Self>, out: &mut impl EncoderOutput) {
        put_len(out.now(), self.chunks.len());
        out.later(BitmapsEncoder {
            bitmaps: self,
            from: Position::new(i64::MIN, 0),
        });
    }

    /// Decodes the bitmaps, and returns them with the number of entries that they contain.
    pub(super) fn decode(r: &mut BinaryFieldReader<'_>) -> Result<(Self, u64), RecordDecodeError> {
        let (mut bitmaps, mut len, mut last) = (Self::default(), 0, None);
        for _ in 0..r.count(20)? {
            let base = r.position()?;
            if Some(base) <= last || split(base).1 != 0 || !(0..=LAST_ENTRY).contains(&base.entry) {
                return Err(RecordDecodeError::Inconsistent("positions of bitmaps"));
            }
            let chunk = BitmapChunk::decode(r)?;
            let continues = last.map(following) == Some(join(base, chunk.first));
            bitmaps.ranges += chunk.ranges as usize - usize::from(continues);
            bitmaps.bytes += chunk.bytes();
            len += u64::from(chunk.len);
            last = Some(join(base, chunk.last));
            bitmaps.chunks.insert(base, chunk);
        }
        Ok((bitmaps, len))
    }
}

/// Incremental encoder for a snapshot of a position set's bitmaps. `from` identifies the next
/// bitmap to encode.
#[derive(Debug)]
struct BitmapsEncoder {
    bitmaps: Arc<PositionBitmaps>,
    from: Position,
}

impl IncrementallyEncodable for BitmapsEncoder {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some((base, chunk)) = self.bitmaps.chunks.range(self.from..).next() else {
            return false;
        };
        put_position(out, *base);
        chunk.encode(out);
        self.from = following(*base);
        true
    }
}
