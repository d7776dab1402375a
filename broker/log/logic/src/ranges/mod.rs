//! Range reads: reads only one topic's records from log blocks that have left the cache and are not
//! yet indexed by a sorted table.
//!
//! The in-memory entry index records only the offset of a topic's first entry in a block. The
//! *outline* of a block adds the byte ranges of the other entries. Outlines exist only in memory,
//! and if a range read fails for any reason the whole block is read instead. This module therefore
//! never needs to diagnose damage.

mod outlines;
mod read;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use vela_base::invariant::{broken, subtract};

use self::outlines::TopicByteRangeCache;
use self::read::BlockByteRange;
pub use self::read::BlockRangeReadRequest;
use crate::ledgers::ENTRY_OVERHEAD;
use crate::sorted::{ChecksumVerifiedEntries, EntryCache, SortedIndexRow};
use crate::{Position, TopicId, TopicLedgerList};

/// A queued or in-flight read of one topic's byte ranges from log blocks.
#[derive(Debug)]
struct PendingByteRangeRead {
    end: Position,
    bytes: usize,
    /// The first log block to read, and the id of the entry after the topic's first consecutive
    /// entries (extent) in it.
    first: (u64, i64),
}

/// A shard's state for reads that fetch only one topic's byte ranges from log blocks.
#[derive(Debug)]
pub(crate) struct ByteRangeReadTracker {
    pub(crate) outlines: TopicByteRangeCache,
    pub(crate) entries: EntryCache,
    /// The queued and in-flight reads, keyed by [`BlockRangeReadRequest::from`].
    asked: BTreeMap<(TopicId, Position), PendingByteRangeRead>,
    /// The byte range reads that have been granted memory and are ready for the IO layer to
    /// execute.
    admitted: VecDeque<BlockRangeReadRequest>,
    under_way: usize,
    asked_bytes: usize,
}

impl ByteRangeReadTracker {
    pub(crate) fn new(next_seq: u64, outline_bytes: usize) -> Self {
        Self {
            outlines: TopicByteRangeCache::new(next_seq, outline_bytes),
            entries: EntryCache::default(),
            asked: BTreeMap::new(),
            admitted: VecDeque::new(),
            under_way: 0,
            asked_bytes: 0,
        }
    }

    /// Returns the number of queued or in-flight reads that fetch one topic's byte ranges from log
    /// blocks.
    pub(crate) fn asked(&self) -> usize {
        self.asked.len()
    }

    /// Returns the number of bytes that are requested, or cached but not yet fully consumed.
    pub(crate) fn awaited_bytes(&self) -> usize {
        self.asked_bytes + self.entries.unread_bytes()
    }

    pub(crate) fn under_way(&self) -> usize {
        self.under_way
    }

    /// Returns the end of the cached or requested range of consecutive entries that contains `at`.
    pub(crate) fn end_of(&self, topic: TopicId, at: Position) -> Option<Position> {
        let mut asked = self.asked.range((topic, Position::EARLIEST)..=(topic, at));
        let asked = asked
            .next_back()
            .map(|(_, it)| it.end)
            .filter(|end| at < *end);
        asked.or_else(|| {
            self.entries
                .around(topic, at)
                .map(ChecksumVerifiedEntries::end)
        })
    }

    /// Plans a read of the extent (consecutive entries in one log block) that contains `at`, and of
    /// further extents up to `ahead` bytes. The read stops before any block for which
    /// `is_for_ranges` is false. The caller must then [admit](Self::admit) it.
    pub(crate) fn plan(
        &mut self,
        ledgers: &TopicLedgerList,
        (topic, at): (TopicId, Position),
        ahead: usize,
        is_for_ranges: impl Fn(u64) -> bool,
    ) -> Option<BlockRangeReadRequest> {
        let (place, ledger) = (ledgers.locate(at)?, ledgers.starting_at(at.ledger).next()?);
        let entries = SortedIndexRow {
            topic,
            ledger: at.ledger,
            first: place.first as u32,
            ..SortedIndexRow::default()
        };
        let mut read = BlockRangeReadRequest {
            entries,
            parts: Vec::new(),
        };
        let mut index = ledger.extents.up_to(at.entry).checked_sub(1)?;
        while let Some(extent) = ledger.extents.get(index).filter(|it| is_for_ranges(it.seq))
            && (read.parts.is_empty() || read.bytes() + extent.bytes as usize <= ahead)
            && !self.asked.contains_key(&(topic, read.entries.end()))
        {
            let count = ledger.end_of_extent(index) as u32 - extent.first;
            index += 1;
            let (seq, next) = (extent.seq, ledger.extents.get(index));
            let Some((salt, ranges)) = self.outlines.take_ranges(topic, (extent, count), next)
            else {
                break;
            };
            read.parts.extend(
                ranges
                    .into_iter()
                    .map(|range| BlockByteRange { seq, salt, range }),
            );
            read.entries.count += count;
            read.entries.bytes += extent.bytes.saturating_sub(count * ENTRY_OVERHEAD);
        }
        let (end, first) = (read.entries.end(), (read.parts.first()?.seq, place.end));
        let bytes = read.bytes();
        self.asked_bytes += bytes;
        self.asked
            .insert(read.from(), PendingByteRangeRead { end, bytes, first });
        Some(read)
    }

    pub(crate) fn admit(&mut self, read: BlockRangeReadRequest) {
        self.under_way += 1;
        self.admitted.push_back(read);
    }

    #[inline]
    pub(crate) fn next_admitted(&mut self) -> Option<BlockRangeReadRequest> {
        self.admitted.pop_front()
    }

    /// Caches the entries of a completed read, and returns the read's
    /// [size](BlockRangeReadRequest::bytes). If not even the entries in its first log block were read, the
    /// next request reads that whole block.
    pub(crate) fn ended(
        &mut self,
        from: (TopicId, Position),
        entries: Option<ChecksumVerifiedEntries>,
    ) -> usize {
        let Some(PendingByteRangeRead {
            first: (seq, end),
            bytes,
            ..
        }) = self.asked.remove(&from)
        else {
            broken!("{from:?} was read, and was not requested");
            return 0;
        };
        subtract!(self.under_way, 1, "reads of ranges");
        match entries.filter(|it| it.end().entry >= end) {
            Some(entries) => self.entries.insert(from.0, entries),
            None => self.outlines.give_up(seq),
        }
        subtract!(self.asked_bytes, bytes, "bytes of requested ranges");
        bytes
    }
}
