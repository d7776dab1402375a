//! Locates the log blocks that a sort job needs in their segments, and extracts the entries for the
//! new sorted table from them.

use bytes::Bytes;

use super::{
    BlockOffsetInFile, EntrySortBuffer, LogSortJob, UnsortedEntryRange, WalSegmentBlockIndex,
    segment_of,
};
use crate::block::{BlockHeader, FRAME_LEN, HEADER_LEN, PAGE, padded, u32_at};
use crate::record::entry_data;
use crate::sorted::disk::ReadAheadBuffer;
use crate::sorted::writer::publish_time;
use crate::sorted::{LONG_BYTES, ShardFileId, ShardFileSystem, SortedIndexRow, entries_of};
use crate::stored::{LiveWalSegmentReader, ScannedWalBlocks};
use crate::wal::WalError;
use crate::{EntryRangeInBlock, Position};

/// Read-ahead size in bytes when blocks are small.
const AHEAD_BYTES: usize = 256 << 10;
/// Maximum number of failed disk reads that a job building a sorted table treats as damaged data.
/// More than that indicates a failed disk rather than bad sectors.
const UNREADABLE_MAX: usize = 16;
/// Number of entries that are checked for a delivery time at the start of a long extent (a topic's
/// consecutive entries in one log block).
const SAMPLES: usize = 4;

/// Locates and reads log blocks for a sort job, mostly in ascending order.
pub(super) struct LogSortJobBlockReader<'a, D> {
    disk: &'a D,
    segments: &'a [WalSegmentBlockIndex],
    dense: &'a [u64],
    pub(super) window: ReadAheadBuffer,
    /// The location of the most recently found block.
    pub(super) last: BlockOffsetInFile,
    /// Number of further failed disk reads that may be treated as damaged data instead of failing
    /// the job.
    may_give_up: usize,
    /// Number of bytes to read together with the next block header.
    ahead: usize,
    long_request: usize,
    /// The result of the most recent damage-tolerant scan of a log segment, which is needed when a
    /// block header is damaged.
    scanned: Option<ScannedWalBlocks>,
    gives_up: bool,
}

impl<'a, D: ShardFileSystem> LogSortJobBlockReader<'a, D> {
    pub(super) fn new(
        disk: &'a D,
        segments: &'a [WalSegmentBlockIndex],
        job: &'a LogSortJob,
    ) -> Self {
        Self {
            disk,
            segments,
            dense: &job.dense,
            window: ReadAheadBuffer::default(),
            last: job.resume,
            may_give_up: usize::from(job.gives_up) * UNREADABLE_MAX,
            ahead: PAGE,
            long_request: job.long_request(),
            scanned: None,
            gives_up: job.gives_up,
        }
    }

    async fn get(&mut self, at: (ShardFileId, u64), len: usize) -> Result<Bytes, WalError> {
        let mut read = self.window.get(self.disk, at, len, self.ahead).await;
        if self.may_give_up > 0 && matches!(read, Err(WalError::Unavailable(_))) {
            // Retry without read-ahead, because the bad sector may be outside the requested range.
            read = self.window.get(self.disk, at, len, 0).await;
            if let Err(WalError::Unavailable(_)) = read {
                self.may_give_up -= 1;
                return Ok(vec![0; len].into());
            }
        }
        match read {
            // The segment file is missing, so treat it as empty.
            Err(WalError::Corrupt { .. }) => Ok(Bytes::new()),
            read => read,
        }
    }

    /// Like [`Self::find`], but scans past a damaged header. If the block is not intact, records
    /// the location of its remains in `gathered`.
    async fn search(
        &mut self,
        seq: u64,
        gathered: &mut EntrySortBuffer,
    ) -> Result<Option<(ShardFileId, u64, BlockHeader)>, WalError> {
        let map = segment_of(self.segments, seq).ok_or(WalError::Trimmed)?;
        let span = map.span();
        if !self.has_scanned(seq) {
            let segment = LiveWalSegmentReader::new(
                self.disk,
                span,
                self.segments.iter().map(WalSegmentBlockIndex::span),
            );
            self.scanned = match segment.scan(seq).next().await {
                Err(WalError::Unavailable(_)) if self.gives_up => None,
                scanned => scanned?,
            };
        }
        let Some(scanned) = &self.scanned else {
            return Ok(None);
        };
        let offset = scanned.offset;
        if let Ok(block) = &scanned.block {
            self.last = map.place(block.header(), offset);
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

    /// Returns the length of a large read of the `len` bytes at offset `at` in block `seq`, and of
    /// the following blocks. A block that the read covers only in part is read again. So the read
    /// ends behind a header if the blocks' offsets are known, and otherwise is large only if this
    /// block is small.
    fn long_read(&self, seq: u64, at: u64, len: usize) -> usize {
        let map = segment_of(self.segments, seq);
        let ends = (seq + 1..).map_while(|next| map?.offset_of(next)?.checked_sub(at));
        match ends.take_while(|it| *it <= self.long_request as u64).last() {
            Some(whole_blocks) => whole_blocks as usize + PAGE,
            None if len <= self.long_request / 8 => self.long_request,
            None => padded(len) + 2 * PAGE,
        }
    }

    fn has_scanned(&self, seq: u64) -> bool {
        self.scanned
            .as_ref()
            .is_some_and(|it| it.seqs.contains(&seq))
    }

    /// Returns the location and header of a block, or `None` if its header is damaged. Scans from
    /// header to header, and page by page past damage.
    async fn find(
        &mut self,
        seq: u64,
    ) -> Result<Option<(ShardFileId, u64, BlockHeader)>, WalError> {
        let map = segment_of(self.segments, seq).ok_or(WalError::Trimmed)?;
        let (id, file) = (map.segment.id, ShardFileId::segment(map.segment.id));
        let known = map.offset_of(seq);
        let mut offset = match (known, self.last) {
            (Some(offset), _) => offset,
            (None, last) if last.segment == id && last.seq == seq => last.offset,
            (None, last) if last.segment == id && last.seq < seq => last.end,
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
            self.last = map.place(&header, offset);
            if header.seq >= seq {
                return Ok((header.seq == seq).then_some((file, offset, header)));
            }
            offset = self.last.end;
        }
    }

    /// Collects the extents (a topic's consecutive entries) in `group`, which are in one log block
    /// and ordered by topic and position. Damaged entries are skipped.
    pub(super) async fn gather(
        &mut self,
        group: &[(u32, &UnsortedEntryRange)],
        gathered: &mut EntrySortBuffer,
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
            // Read the whole block once, rather than reading the timestamps of each topic's entries
            // separately.
            self.get((file, offset), header.padded_len()).await?;
        }
        let mut to_copy = Vec::with_capacity(group.len());
        for &(index, planned) in group {
            match self
                .in_place(planned, (file, offset), &header, is_dense, gathered)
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
        let at = offset + u64::from(start);
        // Large reads pay off only if most of what the job reads is needed.
        let is_useful = 2 * (gathered.data.len() + len) as u64 >= self.window.read_bytes;
        if is_useful && self.disk.is_hurried() && to_copy.len() == group.len() {
            self.ahead = self.ahead.max(self.long_read(seq, at, len));
        }
        let records = self.get((file, at), len).await?;
        let wanted: usize = to_copy.iter().map(|(_, it)| it.count as usize).sum();
        let before = gathered.copied.len();
        gathered.copy(&to_copy, &records, header.salt);
        if gathered.copied.len() != before + wanted {
            let records = HEADER_LEN as u32..HEADER_LEN as u32 + header.payload_len;
            gathered.note_damage(seq, offset, records, header.salt);
        }
        Ok(())
    }

    /// Returns a table index row for an extent (a topic's consecutive entries in one log block)
    /// that need not be copied out of its log segment: a single long entry, a long extent that
    /// fills most of the rest of its block, or any extent of a segment that there is no space to
    /// copy. Only its first page is read, for the timestamps. Returns `None` for short entries that
    /// must be read anyway to index them by delivery time, so that they are copied.
    async fn in_place(
        &mut self,
        planned: &UnsortedEntryRange,
        (file, block): (ShardFileId, u64),
        header: &BlockHeader,
        is_dense: bool,
        gathered: &mut EntrySortBuffer,
    ) -> Result<Option<SortedIndexRow>, WalError> {
        let EntryRangeInBlock { offset, bytes, .. } = planned.extent;
        let rest = (HEADER_LEN as u32 + header.payload_len).saturating_sub(offset);
        if !is_dense && (bytes < LONG_BYTES || (planned.count > 1 && bytes < rest / 2)) {
            return Ok(None);
        }
        let (row, offset) = (planned.row(), block + u64::from(offset));
        let head = self.get((file, offset), PAGE.min(rest as usize)).await?;
        let record_len = u32_at(&head, 0).saturating_add(FRAME_LEN as u32);
        let body = head.get(FRAME_LEN..head.len().min(record_len as usize));
        let body = body.unwrap_or_default();
        let begin = entry_data(body, row.topic, Position::new(row.ledger, row.first.into()));
        let first = begin.and_then(|at| body.get(at..)).unwrap_or_default();
        let salted = SortedIndexRow {
            salt: header.salt,
            ..row
        };
        gathered.sample(row.topic, first);
        for entry in entries_of(&salted, &head).take(SAMPLES).skip(1) {
            gathered.sample(row.topic, entry.data);
        }
        if !is_dense && row.count > 1 && gathered.is_scheduled(row.topic) {
            return Ok(None);
        }
        let published_ms = publish_time(first);
        Ok(
            (published_ms > 0 && record_len <= rest).then_some(SortedIndexRow {
                published_ms,
                file,
                offset: offset as u32,
                len: if row.count == 1 { record_len } else { rest },
                ..salted
            }),
        )
    }
}
