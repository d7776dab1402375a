//! Makes a table from extents of the log.
//!
//! The job goes through the blocks in their order. An extent that is long and dense stays in its segment and only gets
//! a row. The entries of all others are gathered in memory, and written in the order of topic and position.

mod blocks;

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use rustc_hash::{FxBuildHasher, FxHashMap};

use self::blocks::Blocks;
use super::index::ROW_LEN;
use super::records::{StoredEntry, claim, entry_at, frames};
use super::schedule::{SCHEDULED_MAX, Unsorted, due_time};
use super::{Change, Disk, FileId, Output, Report, Row, Table, TableWriter};
use crate::block::PAGE;
use crate::idle::TopicIds;
use crate::ledgers::ENTRY_OVERHEAD;
use crate::stored::{Framing, Span};
use crate::wal::{Segment, WalError};
use crate::{Extent, Position, TopicId};

/// A job ends when it has read this many times the bytes that it may gather.
const READ_FACTOR: u64 = 8;
/// Of so many copied entries, one is looked at for a delivery time. A prime, so that few patterns escape it.
const SAMPLE_STEP: i64 = 13;

/// A segment, and what it takes to find its blocks.
#[derive(Clone, Debug)]
pub struct SegmentMap {
    /// The segment.
    pub segment: Segment,
    /// The nonce of its blocks.
    pub nonce: u64,
    /// The epoch of its blocks.
    pub epoch: u64,
    /// The page numbers of its blocks, as far as they are known. The first block is on page 1.
    pub pages: Vec<u32>,
    /// Its blocks follow each other from its first byte on, without padding. It was never recycled.
    pub is_packed: bool,
}

impl SegmentMap {
    /// The map of a segment whose blocks are packed.
    pub fn packed(segment: Segment) -> Self {
        Self {
            segment,
            nonce: 0,
            epoch: 0,
            pages: Vec::new(),
            is_packed: true,
        }
    }

    /// The offset of one of its blocks, if that is known.
    pub(crate) fn offset_of(&self, seq: u64) -> Option<u64> {
        let page = self.pages.get((seq - self.segment.first_seq) as usize)?;
        Some(u64::from(*page) * PAGE as u64)
    }

    fn span(&self) -> Span {
        let Segment {
            id,
            first_seq,
            last_seq,
            bytes,
            ..
        } = self.segment;
        let packed = Span {
            id,
            ..Span::packed(first_seq, last_seq, bytes)
        };
        let framing = Framing::Padded {
            epoch: self.epoch,
            nonce: self.nonce,
            is_offloaded: false,
        };
        match self.is_packed {
            true => packed,
            false => Span {
                bytes: bytes + PAGE as u64,
                framing,
                ..packed
            },
        }
    }
}

/// Where a block was found, so that the search for a later one need not begin with its segment.
#[derive(Copy, Clone, Debug, Default)]
pub struct BlockPlace {
    segment: u64,
    seq: u64,
    offset: u64,
}

/// An extent that is to be sorted.
#[derive(Copy, Clone, Debug)]
pub struct PlannedExtent {
    /// The topic.
    pub topic: TopicId,
    /// The ledger.
    pub ledger: i64,
    /// The extent.
    pub extent: Extent,
    /// The number of its entries.
    pub count: u32,
    /// Bytes of all earlier entries of the ledger.
    pub before: u64,
    /// The oldest block of this and all later extents of the topic. That is the extent's own block, unless a version
    /// that cleaned segments has moved the entries.
    pub turn: u64,
}

impl PlannedExtent {
    /// The row for all of the extent, without a location.
    fn row(&self) -> Row {
        let overhead = self.count.saturating_mul(ENTRY_OVERHEAD);
        Row {
            topic: self.topic,
            ledger: self.ledger,
            first: self.extent.first,
            count: self.count,
            bytes: self.extent.bytes.saturating_sub(overhead),
            before: self.before,
            ..Row::default()
        }
    }
}

/// Sorts the oldest of some extents: as many as its memory and the disk hold.
#[derive(Debug)]
pub struct SortJob {
    /// The number of this sort.
    pub sort: u64,
    /// The first unsorted extents of some topics, in the order of topic and position. All are in committed blocks.
    pub extents: Vec<PlannedExtent>,
    /// The first and the last of these blocks.
    pub blocks: RangeInclusive<u64>,
    /// Blocks and wall clock times, both rising: all blocks up to each were stored by then. The last covers all extents.
    pub stored: Vec<(u64, u64)>,
    /// Bytes of entries that it gathers; the last block may add to them.
    pub gather_bytes: usize,
    /// The ids of segments that there is no room to copy, in rising order. All their extents stay where they are.
    pub dense: Vec<u64>,
    /// Where the last sort has ended.
    pub resume: BlockPlace,
    /// Reads have failed for so long that a few unreadable ranges count as damage.
    pub gives_up: bool,
    /// The topics of the schedule, to which the job adds those that it sees delays in. `None`: it writes no schedule.
    pub scheduled: Option<TopicIds>,
}

/// An entry in [`Gathered::data`].
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Copied {
    /// The index of its extent in the job.
    extent: u32,
    entry: u32,
    offset: u32,
    len: u32,
}

/// What was found in the blocks.
#[derive(Debug, Default)]
struct Gathered {
    data: Vec<u8>,
    copied: Vec<Copied>,
    /// The rows of the extents that stay in their segments, each with the index of the extent.
    kept: Vec<(u32, Row)>,
    /// By block, where the records are that could not all be copied: a row with only a location.
    damaged: FxHashMap<u64, Row>,
    /// See [`SortJob::scheduled`].
    scheduled: Option<TopicIds>,
}

impl Gathered {
    /// Bytes of the table, if it has a row for each of so many extents.
    fn table_bytes(&self, extents: usize) -> u64 {
        let entries = self.data.len() + self.copied.len() * ENTRY_OVERHEAD as usize;
        let copies = 1 + usize::from(self.scheduled.as_ref().is_some_and(|it| !it.is_empty()));
        (copies * entries + extents * ROW_LEN) as u64
    }

    fn is_scheduled(&self, topic: TopicId) -> bool {
        self.scheduled.as_ref().is_some_and(|it| it.contains(topic))
    }

    /// Adds a topic to the schedule if this entry of it is delayed.
    fn sample(&mut self, topic: TopicId, data: &[u8]) {
        if let Some(topics) = &mut self.scheduled
            && !topics.contains(topic)
            && due_time(data).is_some()
            && topics.len() < SCHEDULED_MAX
        {
            topics.insert(topic);
        }
    }

    /// Notes where the records of the block at `offset` are, counted from there.
    fn note_damage(&mut self, seq: u64, offset: u64, records: Range<u32>, salt: u32) {
        let (offset, len) = (offset as u32 + records.start, records.end - records.start);
        self.damaged.insert(
            seq,
            Row {
                offset,
                len,
                salt,
                ..Row::default()
            },
        );
    }

    /// Takes the intact entries of some extents out of the records of their block.
    fn copy(&mut self, to_copy: &[(u32, &PlannedExtent)], records: &[u8], salt: u32) {
        // By topic, the index of the extent that its next entry is expected in.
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
                let begun =
                    |(_, it): &(u32, &PlannedExtent)| (it.topic, it.row().start()) <= (topic, at);
                to_copy.partition_point(begun).checked_sub(1).filter(holds)
            };
            if let Some(index) = Some(*expected).filter(holds).or_else(search)
                && let Some(&(extent, _)) = to_copy.get(index)
                && let Some((entry, _)) = entry_at(frame, salt)
            {
                *expected = index;
                self.copied.push(Copied {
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

impl SortJob {
    /// Bytes of a request to a disk that [is hurried](Disk::is_hurried).
    fn long_request(&self) -> usize {
        self.gather_bytes / 8
    }

    pub(super) async fn run(
        &self,
        disk: &impl Disk,
        output: Output,
        segments: &[SegmentMap],
    ) -> Result<Report, WalError> {
        let mut order: Vec<(u32, &PlannedExtent)> = (0..).zip(&self.extents).collect();
        order.sort_unstable_by_key(|(index, planned)| (planned.turn, *index));
        let mut blocks = Blocks::new(disk, segments, self);
        let (mut gathered, mut taken) = (Gathered::default(), 0);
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
            // The search for the first block does not count.
            read_max =
                read_max.min(blocks.window.read_bytes + READ_FACTOR * self.gather_bytes as u64);
        }
        let mut report = Report {
            read_bytes: blocks.window.read_bytes,
            resume: blocks.last,
            rest: order.get(taken).map(|(_, planned)| planned.turn),
            ..Report::default()
        };
        order.truncate(taken);
        order.sort_unstable_by_key(|(index, _)| *index);
        let scheduled = gathered.scheduled.take().unwrap_or_default();
        let mut writer = TableWriter::with_schedule(disk, output, scheduled);
        if disk.is_hurried() {
            writer.write_at_least(self.long_request());
        }
        self.write(&order, &mut gathered, segments, &mut writer, &mut report)
            .await?;
        let table = Box::pin(self.finish(writer, gathered, &mut report)).await?;
        let topics = order.chunk_by(|(_, a), (_, b)| a.topic == b.topic);
        let lasts = topics.filter_map(|extents| extents.last());
        report.written_bytes = table.iter().flat_map(Table::written).map(|it| it.1).sum();
        report.changes.push(Change {
            removed: Vec::new(),
            added: table.map(Arc::new),
            sorted: lasts
                .map(|(_, last)| (last.topic, last.row().end().before()))
                .collect(),
        });
        Ok(report)
    }

    /// Writes the schedule, and ends the table.
    async fn finish(
        &self,
        writer: TableWriter<'_, impl Disk>,
        gathered: Gathered,
        report: &mut Report,
    ) -> Result<Option<Table>, WalError> {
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
            let unsorted = Unsorted::of(gathered.data, entries);
            schedule.add_tree(unsorted).await?;
            for (_, row) in &gathered.kept {
                schedule.add_piece(row, |_, _| true, report).await?;
            }
        }
        schedule.finish().await.map(Some)
    }

    async fn write(
        &self,
        extents: &[(u32, &PlannedExtent)],
        gathered: &mut Gathered,
        segments: &[SegmentMap],
        writer: &mut TableWriter<'_, impl Disk>,
        report: &mut Report,
    ) -> Result<(), WalError> {
        gathered.copied.sort_unstable();
        gathered.copied.dedup_by_key(|it| (it.extent, it.entry));
        gathered.kept.sort_unstable_by_key(|(index, _)| *index);
        let mut kept = gathered.kept.iter().copied().peekable();
        let mut copied = gathered.copied.as_slice();
        for &(index, planned) in extents {
            let stored_ms = self.stored_ms(planned.extent.seq);
            if let Some((_, row)) = kept.next_if(|(of, _)| *of == index) {
                writer.keep(Row { stored_ms, ..row }, 0).await?;
                continue;
            }
            let count = copied.iter().take_while(|it| it.extent == index).count();
            let own = copied.split_off(..count).unwrap_or_default();
            if count != planned.count as usize {
                // The row keeps the segment, in which reads find what is intact.
                let place = gathered.damaged.get(&{ planned.extent.seq });
                let Row {
                    offset, len, salt, ..
                } = place.copied().unwrap_or_default();
                let map = segment_of(segments, planned.extent.seq);
                let file = FileId::segment(map.map_or(0, |map| map.segment.id));
                report.note_damage(file);
                writer.unschedule(planned.topic);
                let lost = Row {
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

pub(crate) fn segment_of(segments: &[SegmentMap], seq: u64) -> Option<&SegmentMap> {
    let index = segments.partition_point(|map| map.segment.last_seq < seq);
    segments
        .get(index)
        .filter(|map| map.segment.first_seq <= seq)
}
