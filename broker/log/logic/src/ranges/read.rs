//! A single read of one topic's records from byte ranges of log blocks.

use std::ops::{Range, RangeInclusive};

use crate::block::PAGE;
use crate::sorted::{
    ChecksumVerifiedEntries, RANGES_MAX, ShardFileId, ShardFileSystem, SortedIndexRow,
    WalSegmentBlockIndex, entries_of, segment_of,
};
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Byte ranges of a log file that are separated by fewer than this many bytes are fetched with one
/// disk read.
const GAP_MAX: usize = 2 * PAGE;

/// A byte range of one block that holds whole records, possibly followed by the start of another
/// record.
#[derive(Clone, Debug)]
pub(super) struct BlockByteRange {
    pub(super) seq: u64,
    pub(super) salt: u32,
    pub(super) range: Range<u32>,
}

/// Reads consecutive entries of one ledger from committed blocks.
#[derive(Clone, Debug)]
pub struct BlockRangeReadRequest {
    /// Describes the entries to read and their size. It reuses the type of a sorted table's index
    /// row, whose file location is unused here.
    pub(super) entries: SortedIndexRow,
    pub(super) parts: Vec<BlockByteRange>,
}

impl BlockRangeReadRequest {
    /// Returns the topic id and the position of the first requested entry.
    pub fn from(&self) -> (TopicId, Position) {
        (self.entries.topic, self.entries.start())
    }

    pub(crate) fn blocks(&self) -> RangeInclusive<u64> {
        let seq = |part: Option<&BlockByteRange>| part.map_or(0, |it| it.seq);
        seq(self.parts.first())..=seq(self.parts.last())
    }

    /// Returns an upper bound on the bytes that this read fetches from disk.
    pub(crate) fn bytes(&self) -> usize {
        self.parts.iter().map(|it| it.range.len() + GAP_MAX).sum()
    }

    /// Performs the read, and returns the entries up to the first one that is damaged or missing.
    pub(crate) async fn run(
        &self,
        disk: &impl ShardFileSystem,
        segments: &[WalSegmentBlockIndex],
    ) -> Result<ChecksumVerifiedEntries, WalError> {
        let place = |part: &BlockByteRange| {
            let map = segment_of(segments, part.seq)?;
            let offset = map.offset_of(part.seq)? + u64::from(part.range.start);
            Some(SortedIndexRow {
                file: ShardFileId::segment(map.segment.id),
                offset: offset.try_into().ok()?,
                len: part.range.end - part.range.start,
                salt: part.salt,
                ..self.entries
            })
        };
        let rows: Vec<SortedIndexRow> = self.parts.iter().map_while(place).collect();
        let (mut runs, start) = (rows.chunk_by(are_near), self.entries.start());
        let ranges: Vec<_> = runs.clone().filter_map(range_of).collect();
        let mut entries = ChecksumVerifiedEntries::new(&self.entries, start, 0);
        for ranges in ranges.chunks(RANGES_MAX) {
            for (buffer, (_, offset, _)) in disk.read_all(ranges).await?.iter().zip(ranges) {
                let of_row = |row: &SortedIndexRow| {
                    let at = (u64::from(row.offset) - offset) as usize;
                    entries_of(
                        row,
                        buffer.get(at..at + row.len as usize).unwrap_or_default(),
                    )
                };
                let stored = runs.next().into_iter().flatten().flat_map(of_row);
                let next = stored.zip(entries.end().entry..);
                let next = next.map_while(|(it, entry)| (it.at.entry == entry).then_some(it.data));
                entries.extend(&Vec::from_iter(next), Some(buffer));
            }
        }
        Ok(entries)
    }
}

fn are_near(a: &SortedIndexRow, b: &SortedIndexRow) -> bool {
    a.file == b.file
        && b.offset
            .checked_sub(a.offset)
            .is_some_and(|it| it < a.len + GAP_MAX as u32)
}

fn range_of(run: &[SortedIndexRow]) -> Option<(ShardFileId, u64, usize)> {
    let (first, last) = run.first().zip(run.last())?;
    Some((
        first.file,
        first.offset.into(),
        (last.offset - first.offset + last.len) as usize,
    ))
}
