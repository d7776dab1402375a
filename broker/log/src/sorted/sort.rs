//! Makes a table from extents of the log.
//!
//! The job goes through the blocks in their order. An extent that is long and dense stays in its segment and only gets
//! a row. The entries of all others are gathered in memory, and written in the order of topic and position.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::disk::Window;
use super::index::ROW_LEN;
use super::records::{StoredEntry, claim, entry_at, frames};
use super::writer::publish_time;
use super::{Change, Disk, FileId, LONG_BYTES, Output, Report, Row, TableWriter};
use crate::block::{BlockHeader, FRAME_LEN, HEADER_LEN, PAGE, u32_at};
use crate::ledgers::ENTRY_OVERHEAD;
use crate::record::{entry_data, entry_head};
use crate::stored::{Framing, LiveSegment, Scanned, Span};
use crate::wal::{Segment, WalError};
use crate::{Extent, Position, TopicId};

/// Bytes that are read at once where blocks are small.
const AHEAD_BYTES: usize = 256 << 10;
/// A job ends when it has read this many times the bytes that it may gather.
const READ_FACTOR: u64 = 8;
/// Ranges that a job may give up. With more, the disk has failed and not a sector.
const UNREADABLE_MAX: usize = 16;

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
}

impl Gathered {
    /// Bytes of the table, if it has a row for each of so many extents.
    fn table_bytes(&self, extents: usize) -> u64 {
        (self.data.len() + self.copied.len() * ENTRY_OVERHEAD as usize + extents * ROW_LEN) as u64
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
            }
        }
    }
}

impl SortJob {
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
        let mut writer = TableWriter::new(disk, output);
        self.write(&order, gathered, segments, &mut writer, &mut report)
            .await?;
        let (table, written) = writer.finish((self.sort, self.sort), 0).await?;
        let topics = order.chunk_by(|(_, a), (_, b)| a.topic == b.topic);
        let lasts = topics.filter_map(|extents| extents.last());
        report.written_bytes = written;
        report.changes.push(Change {
            removed: Vec::new(),
            added: table.map(Arc::new),
            sorted: lasts
                .map(|(_, last)| (last.topic, last.row().end().before()))
                .collect(),
        });
        Ok(report)
    }

    async fn write(
        &self,
        extents: &[(u32, &PlannedExtent)],
        mut gathered: Gathered,
        segments: &[SegmentMap],
        writer: &mut TableWriter<'_, impl Disk>,
        report: &mut Report,
    ) -> Result<(), WalError> {
        gathered.copied.sort_unstable();
        gathered.copied.dedup_by_key(|it| (it.extent, it.entry));
        gathered.kept.sort_unstable_by_key(|(index, _)| *index);
        let mut kept = gathered.kept.into_iter().peekable();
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
                if !report.damaged.contains(&file) {
                    report.damaged.push(file);
                }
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

fn segment_of(segments: &[SegmentMap], seq: u64) -> Option<&SegmentMap> {
    let index = segments.partition_point(|map| map.segment.last_seq < seq);
    segments
        .get(index)
        .filter(|map| map.segment.first_seq <= seq)
}

/// Finds and reads blocks, mostly in rising order.
struct Blocks<'a, D> {
    disk: &'a D,
    segments: &'a [SegmentMap],
    dense: &'a [u64],
    window: Window,
    /// The last block that was found.
    last: BlockPlace,
    /// How many more unreadable ranges count as damage.
    may_give_up: usize,
    /// Bytes to read with the next header.
    ahead: usize,
    /// The last blocks that took a scan, because a header is damaged.
    scanned: Option<Scanned>,
    gives_up: bool,
}

impl<'a, D: Disk> Blocks<'a, D> {
    fn new(disk: &'a D, segments: &'a [SegmentMap], job: &'a SortJob) -> Self {
        Self {
            disk,
            segments,
            dense: &job.dense,
            window: Window::default(),
            last: job.resume,
            may_give_up: usize::from(job.gives_up) * UNREADABLE_MAX,
            ahead: PAGE,
            scanned: None,
            gives_up: job.gives_up,
        }
    }

    async fn get(&mut self, at: (FileId, u64), len: usize) -> Result<Bytes, WalError> {
        let mut read = self.window.get(self.disk, at, len, self.ahead).await;
        if self.may_give_up > 0 && matches!(read, Err(WalError::Unavailable(_))) {
            // The bad sector may be in what was read ahead.
            read = self.window.get(self.disk, at, len, 0).await;
            if let Err(WalError::Unavailable(_)) = read {
                self.may_give_up -= 1;
                return Ok(vec![0; len].into());
            }
        }
        match read {
            // The segment is missing.
            Err(WalError::Corrupt { .. }) => Ok(Bytes::new()),
            read => read,
        }
    }

    /// [`Self::find`] beyond a damaged header. If the block is not intact, this notes what is left of it.
    async fn search(
        &mut self,
        seq: u64,
        gathered: &mut Gathered,
    ) -> Result<Option<(FileId, u64, BlockHeader)>, WalError> {
        let span = segment_of(self.segments, seq)
            .ok_or(WalError::Trimmed)?
            .span();
        if !self.has_scanned(seq) {
            let segment =
                LiveSegment::new(self.disk, span, self.segments.iter().map(SegmentMap::span));
            self.scanned = match segment.scan(seq).next().await {
                Err(WalError::Unavailable(_)) if self.gives_up => None,
                scanned => scanned?,
            };
        }
        let Some(scanned) = &self.scanned else {
            return Ok(None);
        };
        let (segment, offset) = (span.id, scanned.offset);
        if let Ok(block) = &scanned.block {
            self.last = BlockPlace {
                segment,
                seq,
                offset,
            };
            return Ok(Some((span.file(), offset, *block.header())));
        }
        let (start, end, salt) = match scanned.pieces.first().zip(scanned.pieces.last()) {
            Some((first, last)) if *scanned.seqs.end() == seq => (
                first.offset,
                last.offset + (FRAME_LEN + last.body.len()) as u32,
                scanned.salt,
            ),
            _ => (0, 0, seq as u32),
        };
        gathered.note_damage(seq, offset, start..end, salt);
        Ok(None)
    }

    fn has_scanned(&self, seq: u64) -> bool {
        self.scanned
            .as_ref()
            .is_some_and(|it| it.seqs.contains(&seq))
    }

    /// The location and the header of a block; `None` if the header is damaged. Goes from header to header, and page by
    /// page over damage.
    async fn find(&mut self, seq: u64) -> Result<Option<(FileId, u64, BlockHeader)>, WalError> {
        let map = segment_of(self.segments, seq).ok_or(WalError::Trimmed)?;
        let (id, file) = (map.segment.id, FileId::segment(map.segment.id));
        let known = map.pages.get((seq - map.segment.first_seq) as usize);
        let mut offset = match (known, self.last) {
            (Some(page), _) => u64::from(*page) * PAGE as u64,
            (None, last) if last.segment == id && last.seq <= seq => last.offset,
            (None, _) if map.is_packed => 0,
            (None, _) => PAGE as u64,
        };
        loop {
            let raw = self.get((file, offset), HEADER_LEN).await?;
            let ours = |header: &BlockHeader| {
                (map.is_packed || (header.epoch, header.nonce) == (map.epoch, map.nonce))
                    && header.seq >= map.segment.first_seq
            };
            let Some(header) = BlockHeader::decode(&raw).ok().filter(ours) else {
                if raw.len() < HEADER_LEN || known.is_some() || map.is_packed {
                    return Ok(None);
                }
                (offset, self.ahead) = (offset + PAGE as u64, AHEAD_BYTES);
                continue;
            };
            let is_small = header.padded_len() < LONG_BYTES as usize;
            self.ahead = if is_small { AHEAD_BYTES } else { PAGE };
            self.last = BlockPlace {
                segment: id,
                seq: header.seq,
                offset,
            };
            if header.seq >= seq {
                return Ok((header.seq == seq).then_some((file, offset, header)));
            }
            offset += match map.is_packed {
                true => (HEADER_LEN + header.payload_len as usize) as u64,
                false => header.padded_len() as u64,
            };
        }
    }

    /// Takes extents of one block, which are in the order of topic and position. Damaged entries are left out.
    async fn gather(
        &mut self,
        group: &[(u32, &PlannedExtent)],
        gathered: &mut Gathered,
    ) -> Result<(), WalError> {
        let seq = group.first().map_or(0, |(_, planned)| planned.extent.seq);
        let mut found = None;
        if !self.has_scanned(seq) {
            found = self.find(seq).await?;
        }
        if found.is_none() {
            found = Box::pin(self.search(seq, gathered)).await?;
        }
        let Some((file, offset, header)) = found else {
            return Ok(());
        };
        let is_dense = file
            .as_segment()
            .is_some_and(|id| self.dense.binary_search(&id).is_ok());
        if is_dense {
            // One read for the times of all extents.
            self.get((file, offset), header.padded_len()).await?;
        }
        let mut to_copy = Vec::with_capacity(group.len());
        for &(index, planned) in group {
            match self
                .in_place(planned, (file, offset), &header, is_dense)
                .await?
            {
                Some(row) => gathered.kept.push((index, row)),
                None => to_copy.push((index, planned)),
            }
        }
        let Some(start) = to_copy.iter().map(|(_, it)| it.extent.offset).min() else {
            return Ok(());
        };
        let len = (HEADER_LEN + header.payload_len as usize).saturating_sub(start as usize);
        let records = self.get((file, offset + u64::from(start)), len).await?;
        let wanted: usize = to_copy.iter().map(|(_, it)| it.count as usize).sum();
        let before = gathered.copied.len();
        gathered.copy(&to_copy, &records, header.salt);
        if gathered.copied.len() != before + wanted {
            let records = HEADER_LEN as u32..HEADER_LEN as u32 + header.payload_len;
            gathered.note_damage(seq, offset, records, header.salt);
        }
        Ok(())
    }

    /// The row of an extent that can stay where it is: one long entry, or long and most of the rest of its block, or any
    /// of a dense segment. Only the beginning of its first record is read, for the time.
    async fn in_place(
        &mut self,
        planned: &PlannedExtent,
        (file, block): (FileId, u64),
        header: &BlockHeader,
        is_dense: bool,
    ) -> Result<Option<Row>, WalError> {
        let Extent { offset, bytes, .. } = planned.extent;
        let rest = (HEADER_LEN as u32 + header.payload_len).saturating_sub(offset);
        if !is_dense && (bytes < LONG_BYTES || (planned.count > 1 && bytes < rest / 2)) {
            return Ok(None);
        }
        let (row, offset) = (planned.row(), block + u64::from(offset));
        let head = self.get((file, offset), PAGE.min(rest as usize)).await?;
        let record_len = u32_at(&head, 0).saturating_add(FRAME_LEN as u32);
        let body = head.get(FRAME_LEN..head.len().min(record_len as usize));
        let body = body.unwrap_or_default();
        let begin = entry_data(body, &entry_head(row.topic, row.ledger, row.first.into()));
        let published_ms = begin.and_then(|at| body.get(at..)).map_or(0, publish_time);
        Ok((published_ms > 0 && record_len <= rest).then_some(Row {
            published_ms,
            file,
            offset: offset as u32,
            len: if row.count == 1 { record_len } else { rest },
            salt: header.salt,
            ..row
        }))
    }
}
