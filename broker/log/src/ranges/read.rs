//! One read of a topic's records in the log.

use std::ops::{Range, RangeInclusive};

use crate::block::PAGE;
use crate::sorted::{Disk, Entries, FileId, RANGES_MAX, Row, SegmentMap, entries_of, segment_of};
use crate::wal::WalError;
use crate::{Position, TopicId};

/// Ranges with fewer bytes between them take one request.
const GAP_MAX: usize = 2 * PAGE;

/// Whole records of one block, and perhaps the beginning of another.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) seq: u64,
    pub(super) salt: u32,
    pub(super) range: Range<u32>,
}

/// Reads consecutive entries of one ledger from committed blocks.
#[derive(Clone, Debug)]
pub struct RangeRead {
    /// The entries and their bytes, without a location.
    pub(super) entries: Row,
    pub(super) parts: Vec<Part>,
}

impl RangeRead {
    /// The topic and its first entry.
    pub(crate) fn from(&self) -> (TopicId, Position) {
        (self.entries.topic, self.entries.start())
    }

    pub(crate) fn blocks(&self) -> RangeInclusive<u64> {
        let seq = |part: Option<&Part>| part.map_or(0, |it| it.seq);
        seq(self.parts.first())..=seq(self.parts.last())
    }

    /// Bytes that it takes from the disk, at most.
    pub(crate) fn bytes(&self) -> usize {
        self.parts.iter().map(|it| it.range.len() + GAP_MAX).sum()
    }

    /// The entries up to the first that is damaged or cannot be found.
    pub(crate) async fn run(
        &self,
        disk: &impl Disk,
        segments: &[SegmentMap],
    ) -> Result<Entries, WalError> {
        let place = |part: &Part| {
            let map = segment_of(segments, part.seq)?;
            let offset = map.offset_of(part.seq)? + u64::from(part.range.start);
            Some(Row {
                file: FileId::segment(map.segment.id),
                offset: offset.try_into().ok()?,
                len: part.range.end - part.range.start,
                salt: part.salt,
                ..self.entries
            })
        };
        let rows: Vec<Row> = self.parts.iter().map_while(place).collect();
        let (mut runs, start) = (rows.chunk_by(are_near), self.entries.start());
        let ranges: Vec<_> = runs.clone().filter_map(range_of).collect();
        let mut data = Vec::with_capacity(self.entries.bytes as usize);
        let mut ends = Vec::with_capacity(self.entries.count as usize);
        for ranges in ranges.chunks(RANGES_MAX) {
            for (bytes, (_, offset, _)) in disk.read_all(ranges).await?.iter().zip(ranges) {
                for row in runs.next().unwrap_or_default() {
                    let at = (u64::from(row.offset) - offset) as usize;
                    let records = bytes.as_ref().get(at..at + row.len as usize);
                    for entry in entries_of(row, records.unwrap_or_default()) {
                        if entry.at.entry == start.entry + ends.len() as i64 {
                            data.extend_from_slice(entry.data);
                            ends.push(data.len() as u32);
                        }
                    }
                }
            }
        }
        Ok(Entries::unsorted(start, data, ends))
    }
}

fn are_near(a: &Row, b: &Row) -> bool {
    a.file == b.file
        && b.offset
            .checked_sub(a.offset)
            .is_some_and(|it| it < a.len + GAP_MAX as u32)
}

fn range_of(run: &[Row]) -> Option<(FileId, u64, usize)> {
    let (first, last) = run.first().zip(run.last())?;
    Some((
        first.file,
        first.offset.into(),
        (last.offset - first.offset + last.len) as usize,
    ))
}
