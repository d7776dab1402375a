//! The sort job, which builds a sorted table from extents: the items of the in-memory entry index,
//! each a topic's consecutive entries in one log block.
//!
//! The job reads the blocks in order. A long, dense extent stays in its segment and only gets an
//! index row. The entries of all other extents are collected in memory and written in topic and
//! position order.

mod blocks;
#[cfg(test)]
mod tests;

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use rustc_hash::{FxBuildHasher, FxHashMap};

use self::blocks::LogSortJobBlockReader;
use super::index::ROW_LEN;
use super::records::{StoredEntry, claim, entry_at, frames};
use super::schedule::{SCHEDULED_MAX, UnsortedDelayedRows, due_time};
use super::{
    NewSortedTableParams, ShardFileId, ShardFileSystem, SortedIndexRow, SortedTable,
    SortedTableJobReport, SortedTableWriter, SortedTablesChange, sort_work,
};
use crate::block::{BlockHeader, HEADER_LEN, PAGE};
use crate::idle::TopicIds;
use crate::ledgers::ENTRY_OVERHEAD;
use crate::stored::{SegmentBlockLayout, SegmentBlockRange};
use crate::wal::{WalError, WalSegment};
use crate::{EntryRangeInBlock, Position, TopicId};

/// A job that builds a sorted table stops after reading this multiple of its buffer size from the
/// log.
const READ_FACTOR: u64 = 8;
/// While building a sorted table, every `SAMPLE_STEP`th copied entry is checked for a delivery
/// time, to detect topics with delayed messages. The value is prime, so that few periodic patterns
/// escape the sampling.
const SAMPLE_STEP: i64 = 13;

/// A log segment, with the information needed to locate its blocks.
#[derive(Clone, Debug)]
pub struct WalSegmentBlockIndex {
    /// The segment's id, block range and size.
    pub segment: WalSegment,
    /// The random number (nonce) that the headers of the segment's blocks carry.
    pub nonce: u64,
    /// The log epoch that the headers of the segment's blocks carry.
    pub epoch: u64,
    /// The page number at which each block starts, as far as known. The first block is on page 1.
    pub pages: Vec<u32>,
    /// Whether the blocks are packed: contiguous from the file's first byte, without padding. Such
    /// a file has never been recycled.
    pub is_packed: bool,
}

impl WalSegmentBlockIndex {
    /// Creates the map of a segment whose blocks are contiguous and unpadded.
    pub fn packed(segment: WalSegment) -> Self {
        Self {
            segment,
            nonce: 0,
            epoch: 0,
            pages: Vec::new(),
            is_packed: true,
        }
    }

    /// Returns the file offset of block `seq`, if it is known.
    pub(crate) fn offset_of(&self, seq: u64) -> Option<u64> {
        let page = self.pages.get((seq - self.segment.first_seq) as usize)?;
        Some(u64::from(*page) * PAGE as u64)
    }

    /// Returns the location of the block that has `header` and begins at `offset`.
    fn place(&self, header: &BlockHeader, offset: u64) -> BlockOffsetInFile {
        let len = match self.is_packed {
            true => HEADER_LEN + header.payload_len as usize,
            false => header.padded_len(),
        };
        BlockOffsetInFile {
            segment: self.segment.id,
            seq: header.seq,
            offset,
            end: offset + len as u64,
        }
    }

    fn span(&self) -> SegmentBlockRange {
        let WalSegment {
            id,
            first_seq,
            last_seq,
            bytes,
            ..
        } = self.segment;
        let packed = SegmentBlockRange {
            id,
            ..SegmentBlockRange::packed(first_seq, last_seq, bytes)
        };
        let framing = SegmentBlockLayout::Padded {
            epoch: self.epoch,
            nonce: self.nonce,
            is_offloaded: false,
        };
        match self.is_packed {
            true => packed,
            false => SegmentBlockRange {
                bytes: bytes + PAGE as u64,
                framing,
                ..packed
            },
        }
    }
}

/// The location at which a block was found, so that the search for a later block need not start at
/// the beginning of the segment.
#[derive(Copy, Clone, Debug, Default)]
pub struct BlockOffsetInFile {
    segment: u64,
    seq: u64,
    offset: u64,
    /// The offset of the following block.
    end: u64,
}

/// An extent (a topic's consecutive entries in one log block) that a sort job will move from the
/// in-memory entry index into a sorted table.
#[derive(Copy, Clone, Debug)]
pub struct UnsortedEntryRange {
    /// The id of the topic whose entries are to be sorted.
    pub topic: TopicId,
    /// The id of the ledger whose entries are to be sorted.
    pub ledger: i64,
    /// The location and size in the log of the consecutive entries to sort.
    pub extent: EntryRangeInBlock,
    /// Number of consecutive entries to sort.
    pub count: u32,
    /// Total size of all earlier entries in the ledger, in bytes.
    pub before: u64,
    /// The oldest log block that holds these or any later entries of the topic. This is the block
    /// of these entries, unless an older Vela version has copied entries to later blocks in order
    /// to delete a log segment.
    pub turn: u64,
}

impl UnsortedEntryRange {
    /// Returns a sorted table index row that covers all of these consecutive entries, without a
    /// file location.
    fn row(&self) -> SortedIndexRow {
        let overhead = self.count.saturating_mul(ENTRY_OVERHEAD);
        SortedIndexRow {
            topic: self.topic,
            ledger: self.ledger,
            first: self.extent.first,
            count: self.count,
            bytes: self.extent.bytes.saturating_sub(overhead),
            before: self.before,
            ..SortedIndexRow::default()
        }
    }
}

/// A job that writes the oldest of the given extents (a topic's consecutive entries in one log
/// block) into a new sorted table, as many as fit in its memory and on disk.
#[derive(Debug)]
pub struct LogSortJob {
    /// The sequence number of this sort job within its shard.
    pub sort: u64,
    /// For some topics, the oldest extents (consecutive entries in one log block) that are not yet
    /// in a sorted table, ordered by topic and position. All are in committed blocks.
    pub extents: Vec<UnsortedEntryRange>,
    /// The range of log blocks that contain the entries to sort.
    pub blocks: RangeInclusive<u64>,
    /// Ascending pairs of log block number and wall-clock time: all blocks up to that number were
    /// stored by that time. The last pair covers all entries that go into the table.
    pub stored: Vec<(u64, u64)>,
    /// Size in bytes of the buffer in which the job collects entries from the log. The entries of
    /// the last log block may exceed it.
    pub gather_bytes: usize,
    /// The ids of the log segments that cannot be copied for lack of disk space, in ascending
    /// order. The new table points to their entries in place.
    pub dense: Vec<u64>,
    /// The location of the log block at which the previous sort job ended.
    pub resume: BlockOffsetInFile,
    /// Whether the job treats a few failed disk reads as damaged data instead of failing. Set after
    /// reads have failed for a long time.
    pub gives_up: bool,
    /// The topics whose delayed entries the new sorted table indexes by delivery time. The job adds
    /// topics in which it finds delayed entries. With `None`, no such index is written.
    pub scheduled: Option<TopicIds>,
}

/// The location of a copied entry in [`EntrySortBuffer::data`].
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct EntryLocationInSortBuffer {
    /// The position in [`LogSortJob::extents`] of the consecutive entries that this entry belongs
    /// to.
    extent: u32,
    entry: u32,
    offset: u32,
    len: u32,
}

/// The entries and index rows that a sort job has collected from the blocks.
#[derive(Debug, Default)]
struct EntrySortBuffer {
    data: Vec<u8>,
    copied: Vec<EntryLocationInSortBuffer>,
    /// The index rows for entries that stay in their log segments, each with the position of those
    /// entries in [`LogSortJob::extents`].
    kept: Vec<(u32, SortedIndexRow)>,
    /// For each damaged log block whose entries could not all be copied, the file location of its
    /// records, as a table index row with no other fields set.
    damaged: FxHashMap<u64, SortedIndexRow>,
    /// The topics whose delayed entries the new sorted table indexes by delivery time; see
    /// [`LogSortJob::scheduled`].
    scheduled: Option<TopicIds>,
}

impl EntrySortBuffer {
    /// Estimates the size of the new sorted table in bytes, assuming that its index has `extents`
    /// rows.
    fn table_bytes(&self, extents: usize) -> u64 {
        let entries = self.data.len() + self.copied.len() * ENTRY_OVERHEAD as usize;
        let copies = 1 + usize::from(self.scheduled.as_ref().is_some_and(|it| !it.is_empty()));
        (copies * entries + extents * ROW_LEN) as u64
    }

    fn is_scheduled(&self, topic: TopicId) -> bool {
        self.scheduled.as_ref().is_some_and(|it| it.contains(topic))
    }

    /// Adds `topic` to those whose delayed entries are indexed, if the sampled entry `data` has a
    /// delivery time.
    fn sample(&mut self, topic: TopicId, data: &[u8]) {
        if let Some(topics) = &mut self.scheduled
            && !topics.contains(topic)
            && due_time(data).is_some()
            && topics.len() < SCHEDULED_MAX
        {
            topics.insert(topic);
        }
    }

    /// Records the location of a damaged block's records. `records` is relative to the block's file
    /// `offset`.
    fn note_damage(&mut self, seq: u64, offset: u64, records: Range<u32>, salt: u32) {
        let (offset, len) = (offset as u32 + records.start, records.end - records.start);
        self.damaged.insert(
            seq,
            SortedIndexRow {
                offset,
                len,
                salt,
                ..SortedIndexRow::default()
            },
        );
    }

    /// Copies the intact entries of the given extents (a topic's consecutive entries in one log
    /// block) from the `records` of their block.
    fn copy(&mut self, to_copy: &[(u32, &UnsortedEntryRange)], records: &[u8], salt: u32) {
        // For each topic, the index in `to_copy` of the item in which its next entry is expected.
        let mut next = FxHashMap::with_capacity_and_hasher(to_copy.len(), FxBuildHasher);
        next.extend(
            to_copy
                .iter()
                .enumerate()
                .rev()
                .map(|(index, (_, it))| (it.topic, index)),
        );
        for frame in frames(records) {
            let Some((topic, at)) = claim(frame) else {
                continue;
            };
            let Some(expected) = next.get_mut(&topic) else {
                continue;
            };
            let holds = |index: &usize| {
                to_copy
                    .get(*index)
                    .is_some_and(|(_, it)| it.row().holds(topic, at))
            };
            let search = || {
                let begun = |(_, it): &(u32, &UnsortedEntryRange)| {
                    (it.topic, it.row().start()) <= (topic, at)
                };
                to_copy.partition_point(begun).checked_sub(1).filter(holds)
            };
            if let Some(index) = Some(*expected).filter(holds).or_else(search)
                && let Some(&(extent, _)) = to_copy.get(index)
                && let Some((entry, _)) = entry_at(frame, salt)
            {
                *expected = index;
                self.copied.push(EntryLocationInSortBuffer {
                    extent,
                    entry: at.entry as u32,
                    offset: self.data.len() as u32,
                    len: entry.data.len() as u32,
                });
                self.data.extend_from_slice(entry.data);
                if at.entry % SAMPLE_STEP == 0 {
                    self.sample(topic, entry.data);
                }
            }
        }
    }
}

impl LogSortJob {
    /// Returns the size in bytes of each disk read or write when the job is
    /// [urgent](ShardFileSystem::is_hurried).
    fn long_request(&self) -> usize {
        self.gather_bytes / 8
    }

    pub(super) async fn run(
        &self,
        disk: &impl ShardFileSystem,
        output: NewSortedTableParams,
        segments: &[WalSegmentBlockIndex],
    ) -> Result<SortedTableJobReport, WalError> {
        let mut order: Vec<(u32, &UnsortedEntryRange)> = (0..).zip(&self.extents).collect();
        order.sort_unstable_by_key(|(index, planned)| (planned.turn, *index));
        let mut blocks = LogSortJobBlockReader::new(disk, segments, self);
        let (mut gathered, mut taken) = (EntrySortBuffer::default(), 0);
        let (mut read_max, write_max) = (u64::MAX, disk.room_for_sort().await);
        let planned = self.extents.iter().map(|it| it.extent.bytes as usize);
        let room = planned.sum::<usize>().min(self.gather_bytes + (1 << 20));
        gathered.data.reserve_exact(room);
        gathered.scheduled.clone_from(&self.scheduled);
        for group in
            order.chunk_by(|(_, a), (_, b)| (a.turn, a.extent.seq) == (b.turn, b.extent.seq))
        {
            if gathered.data.len() >= self.gather_bytes
                || blocks.window.read_bytes >= read_max
                || gathered.table_bytes(taken) > write_max
            {
                break;
            }
            blocks.gather(group, &mut gathered).await?;
            taken += group.len();
            // Set the job's limit on bytes read only after the first log block, so that the search
            // for that block does not count.
            read_max =
                read_max.min(blocks.window.read_bytes + READ_FACTOR * self.gather_bytes as u64);
        }
        let mut report = SortedTableJobReport {
            read_bytes: blocks.window.read_bytes,
            resume: blocks.last,
            rest: order.get(taken).map(|(_, planned)| planned.turn),
            ..SortedTableJobReport::default()
        };
        order.truncate(taken);
        let rows = order.iter().map(|(_, planned)| planned.row());
        report.work = (rows.map(|it| sort_work(it.count.into(), it.bytes.into()))).sum();
        order.sort_unstable_by_key(|(index, _)| *index);
        let scheduled = gathered.scheduled.take().unwrap_or_default();
        let mut writer = SortedTableWriter::with_schedule(disk, output, scheduled);
        if disk.is_hurried() {
            writer.write_at_least(self.long_request());
        }
        self.write(&order, &mut gathered, segments, &mut writer, &mut report)
            .await?;
        let table = Box::pin(self.finish(writer, gathered, &mut report)).await?;
        let topics = order.chunk_by(|(_, a), (_, b)| a.topic == b.topic);
        let lasts = topics.filter_map(|extents| extents.last());
        report.written_bytes = table
            .iter()
            .flat_map(SortedTable::written)
            .map(|it| it.1)
            .sum();
        report.changes.push(SortedTablesChange {
            removed: Vec::new(),
            added: table.map(Arc::new),
            sorted: lasts
                .map(|(_, last)| (last.topic, last.row().end().before()))
                .collect(),
        });
        Ok(report)
    }

    /// Writes the index of delayed entries, and completes the sorted table.
    async fn finish(
        &self,
        writer: SortedTableWriter<'_, impl ShardFileSystem>,
        gathered: EntrySortBuffer,
        report: &mut SortedTableJobReport,
    ) -> Result<Option<SortedTable>, WalError> {
        let Some(mut schedule) = writer.end_pieces((self.sort, self.sort), 0).await? else {
            return Ok(None);
        };
        (schedule.gather_bytes, schedule.gives_up) = (self.gather_bytes, self.gives_up);
        if !schedule.topics().is_empty() {
            let entries = gathered.copied.into_iter().filter_map(|it| {
                let planned = self.extents.get(it.extent as usize)?;
                let at = Position::new(planned.ledger, it.entry.into());
                let entry = (planned.topic, at, it.offset..it.offset + it.len);
                schedule.topics().contains(planned.topic).then_some(entry)
            });
            let unsorted = UnsortedDelayedRows::of(gathered.data, entries);
            schedule.add_tree(unsorted).await?;
            for (_, row) in &gathered.kept {
                schedule.add_piece(row, |_, _| true, report).await?;
            }
        }
        schedule.finish().await.map(Some)
    }

    async fn write(
        &self,
        extents: &[(u32, &UnsortedEntryRange)],
        gathered: &mut EntrySortBuffer,
        segments: &[WalSegmentBlockIndex],
        writer: &mut SortedTableWriter<'_, impl ShardFileSystem>,
        report: &mut SortedTableJobReport,
    ) -> Result<(), WalError> {
        gathered.copied.sort_unstable();
        gathered.copied.dedup_by_key(|it| (it.extent, it.entry));
        gathered.kept.sort_unstable_by_key(|(index, _)| *index);
        let mut kept = gathered.kept.iter().copied().peekable();
        let mut copied = gathered.copied.as_slice();
        for &(index, planned) in extents {
            let stored_ms = self.stored_ms(planned.extent.seq);
            if let Some((_, row)) = kept.next_if(|(of, _)| *of == index) {
                writer.keep(SortedIndexRow { stored_ms, ..row }, 0).await?;
                continue;
            }
            let count = copied.iter().take_while(|it| it.extent == index).count();
            let own = copied.split_off(..count).unwrap_or_default();
            if count != planned.count as usize {
                // Some entries are damaged. Point the table's index row into the log segment, which
                // keeps the segment from being deleted, so that reads can recover the intact
                // entries.
                let place = gathered.damaged.get(&{ planned.extent.seq });
                let SortedIndexRow {
                    offset, len, salt, ..
                } = place.copied().unwrap_or_default();
                let map = segment_of(segments, planned.extent.seq);
                let file = ShardFileId::segment(map.map_or(0, |map| map.segment.id));
                report.note_damage(file);
                writer.unschedule(planned.topic);
                let lost = SortedIndexRow {
                    stored_ms,
                    file,
                    offset,
                    len,
                    salt,
                    ..planned.row()
                };
                writer.keep(lost, 0).await?;
                continue;
            }
            let mut before = planned.before;
            for entry in own {
                let data = entry.offset as usize..(entry.offset + entry.len) as usize;
                let stored = StoredEntry {
                    topic: planned.topic,
                    at: Position::new(planned.ledger, entry.entry.into()),
                    data: gathered.data.get(data).unwrap_or_default(),
                };
                writer.copy(&stored, before, stored_ms).await?;
                before += u64::from(entry.len);
            }
        }
        Ok(())
    }

    fn stored_ms(&self, seq: u64) -> u64 {
        let sample = self.stored.partition_point(|(last, _)| *last < seq);
        self.stored.get(sample).map_or(u64::MAX, |(_, ms)| *ms)
    }
}

pub(crate) fn segment_of(
    segments: &[WalSegmentBlockIndex],
    seq: u64,
) -> Option<&WalSegmentBlockIndex> {
    let index = segments.partition_point(|map| map.segment.last_seq < seq);
    segments
        .get(index)
        .filter(|map| map.segment.first_seq <= seq)
}
