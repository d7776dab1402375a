//! The `ShardFileSystem` implementation through which background sort jobs, table merges, index
//! queries and log block reads access one shard's files in the bucket.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::try_join_all;
use vela_base::invariant::invariant;
use vela_log::block::{Block, BlockHeader, HEADER_LEN};
use vela_log::sorted::{
    BackgroundIoResult, BackgroundIoTask, NewSortedTableParams, ShardFileId, ShardFileSystem,
    SortedTable, SortedTableJob, SortedTableJobLimits, WalSegmentBlockIndex,
};
use vela_log::stored::{LiveWalSegmentReader, SegmentBlockRange};
use vela_log::wal::WalError;
use vela_object_store::{Bucket, ObjectStoreError};

use super::cache::FileReadTopicScope;
use super::offsets::STRIDE;
use super::remains::{DamagedObjectReader, is_known};
use super::{BucketFileService, PART_BYTES, damage, log_error, packed_len, unpack};
use crate::format::{BucketFileId, SegmentRef};

/// Maximum number of bytes read at a time while searching a log segment for a block header.
const SEARCH_BYTES: usize = 64 << 10;

/// Gives background sort jobs, table merges, index queries and log block reads access to one
/// shard's files in the bucket.
pub struct BucketShardStorage<B> {
    files: Rc<BucketFileService<B>>,
    shard: u32,
    /// The shard's log segments, oldest first.
    segments: Arc<Vec<SegmentRef>>,
    /// The size in bytes of each readable file of the shard's sorted tables.
    sizes: Arc<BTreeMap<ShardFileId, u64>>,
    /// The files being written, each with the number of bytes already uploaded and the bytes still
    /// buffered.
    writing: RefCell<BTreeMap<ShardFileId, (u64, Vec<u8>)>>,
    limits: SortedTableJobLimits,
    interest: FileReadTopicScope,
    /// Microseconds by which the background sort or merge job is ahead of its I/O rate limit.
    ahead_us: Cell<u64>,
    /// Set when the shard has left this broker, which makes a running sort or merge job useless.
    pub(crate) abandoned: Arc<AtomicBool>,
    /// The state for salvaging damaged objects, or `None` if damage makes a read fail.
    remains: Option<DamagedObjectReader>,
}

impl<B: Bucket + 'static> BucketShardStorage<B> {
    /// Creates the file accessor for a shard, given its log segments and the file sizes of its
    /// sorted tables.
    pub fn new(
        files: Rc<BucketFileService<B>>,
        shard: u32,
        segments: Arc<Vec<SegmentRef>>,
        sizes: Arc<BTreeMap<ShardFileId, u64>>,
    ) -> Self {
        Self {
            files,
            shard,
            segments,
            sizes,
            writing: RefCell::default(),
            limits: SortedTableJobLimits::default(),
            interest: FileReadTopicScope::All,
            ahead_us: Cell::new(0),
            abandoned: Arc::default(),
            remains: None,
        }
    }

    /// Makes reads return the salvageable bytes of damaged log segments and data files of sorted
    /// tables. Index files must still be intact, because a page from another shard's index file
    /// would pass its own checksum.
    pub(crate) fn salvaging(mut self) -> Self {
        self.remains = Some(DamagedObjectReader::default());
        self
    }

    /// Returns a scanner that searches one of the shard's log segments for intact records.
    pub(super) fn segment(&self, segment: &SegmentRef) -> LiveWalSegmentReader<'_, Self> {
        let span = |it: &SegmentRef| SegmentBlockRange::packed(it.first, it.last, it.bytes);
        let index = self.segments.partition_point(|it| it.first < segment.first);
        let around = self.segments.iter().skip(index.saturating_sub(1)).take(3);
        LiveWalSegmentReader::new(self, span(segment), around.map(span))
    }

    /// Returns a sorted table's files other than log segments, each with its size.
    pub fn sizes_of(table: &SortedTable) -> impl Iterator<Item = (ShardFileId, u64)> {
        table.sizes()
    }

    /// Reads a committed log block from the shard's log segments.
    ///
    /// # Errors
    /// Returns `Trimmed` if no segment contains the block, `Corrupt` if the block is damaged, or
    /// the error of a bucket request.
    pub async fn block(&self, seq: u64) -> Result<Block, WalError> {
        let index = self.segments.partition_point(|it| it.last < seq);
        let segment = self.segments.get(index).filter(|it| it.first <= seq);
        let segment = segment.ok_or(WalError::Trimmed)?;
        let found = self.intact_block(segment, seq).await;
        let (Err(WalError::Corrupt { .. }), Some(remains)) = (&found, &self.remains) else {
            return found;
        };
        let name = BucketFileId::from(*segment).name(self.shard, 0);
        if segment.bytes <= PART_BYTES && remains.is_absent(&name) {
            return Err(log_error(ObjectStoreError::Absent(name)));
        }
        let scanned = Box::pin(self.segment(segment).scan(seq).next()).await?;
        let scanned = scanned.filter(|it| *it.seqs.end() == seq);
        let block = scanned.and_then(|it| {
            it.block
                .ok()
                .or_else(|| Block::salvaged(self.shard, seq, &it.pieces))
        });
        block.map_or(found, Ok)
    }

    async fn intact_block(&self, segment: &SegmentRef, seq: u64) -> Result<Block, WalError> {
        let (file, offsets) = (ShardFileId::segment(segment.first), &self.files.offsets);
        let stride_bytes = segment.bytes / (segment.last - segment.first + 1) * STRIDE;
        let search_bytes = (stride_bytes as usize).clamp(HEADER_LEN, SEARCH_BYTES);
        let (mut offset, mut window) = (offsets.before(self.shard, segment, seq), Bytes::new());
        loop {
            if window.len() < HEADER_LEN {
                window = self.read(file, offset, search_bytes).await?;
            }
            let broken = |error: &dyn ToString| self.damage(file, offset, &error.to_string());
            let header = BlockHeader::decode(&window).map_err(|error| broken(&error))?;
            let len = packed_len(&header);
            if header.shard != self.shard || header.seq > seq {
                return Err(broken(&"another block is in its place"));
            }
            offsets.note(self.shard, segment, header.seq, offset);
            if header.seq == seq {
                let block = self.read(file, offset, len).await?;
                return unpack(&block).map_err(|error| broken(&error));
            }
            (offset, window) = (offset + len as u64, window.slice(len.min(window.len())..));
        }
    }

    /// Runs a background job or read. A failed job deletes the files that it has written.
    pub(crate) async fn run(
        mut self,
        work: BackgroundIoTask,
        output: NewSortedTableParams,
    ) -> BackgroundIoResult {
        match &work {
            BackgroundIoTask::Job(_, limits) => self.limits = limits.clone(),
            BackgroundIoTask::Read(_) | BackgroundIoTask::Ranges(_) => {
                self.interest = FileReadTopicScope::OneTopic
            }
            BackgroundIoTask::Load(_) => {}
        }
        let maps: Vec<_> = match work {
            BackgroundIoTask::Job(SortedTableJob::Sort(_), _) => (self.segments.iter())
                .map(|it| WalSegmentBlockIndex::packed(it.segment()))
                .collect(),
            BackgroundIoTask::Job(..)
            | BackgroundIoTask::Read(_)
            | BackgroundIoTask::Ranges(_)
            | BackgroundIoTask::Load(_) => Vec::new(),
        };
        let done = work.run(&self, &self.files.pages, output, &maps).await;
        if matches!(
            done,
            BackgroundIoResult::Sorted(Err(_)) | BackgroundIoResult::Merged(Err(_))
        ) {
            let begun = self.writing.take().into_iter();
            let begun: Vec<_> = begun
                .filter(|(file, _)| {
                    invariant!(
                        !self.sizes.contains_key(file),
                        "a job has written {file} of a live table"
                    )
                })
                .map(|(file, (bytes, _))| (BucketFileId::Table(file), bytes + 1))
                .collect();
            self.files.delete(self.shard, &begun).await;
        }
        done
    }

    async fn keep_rate(&self, bytes: usize) {
        let rate = self.limits.rate.load(Ordering::Relaxed);
        let ahead = self.ahead_us.get() + (bytes as u64 * 1_000_000).checked_div(rate).unwrap_or(0);
        self.ahead_us.set(ahead % 1000);
        if ahead >= 1000 {
            self.files.bucket.0.sleep(ahead / 1000).await;
        }
    }

    /// Uploads the next part of a file if at least `least` bytes are buffered. Returns whether a
    /// part was uploaded.
    async fn put_part(&self, file: ShardFileId, least: usize) -> Result<bool, WalError> {
        let part = self
            .writing
            .borrow_mut()
            .get_mut(&file)
            .and_then(|(uploaded, rest)| {
                let len = Some(rest.len().min(PART_BYTES as usize)).filter(|len| *len >= least)?;
                let (number, later) = (*uploaded / PART_BYTES, rest.split_off(len));
                *uploaded += len as u64;
                Some((number, std::mem::replace(rest, later)))
            });
        let Some((number, content)) = part else {
            return Ok(false);
        };
        let name = BucketFileId::Table(file).name(self.shard, number);
        let (files, bytes) = (&self.files, content.len() as u64);
        let put = files.put_part(&name, [content.into()]);
        (files.uploads.run(&files.bucket.0, bytes, put).await).map_err(log_error)?;
        Ok(true)
    }
}

impl<B: Bucket + 'static> ShardFileSystem for BucketShardStorage<B> {
    fn shard(&self) -> u32 {
        self.shard
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        if self.abandoned.load(Ordering::Relaxed) {
            return Err(WalError::Closed);
        }
        self.keep_rate(len).await;
        let found = match file.as_segment() {
            Some(id) => {
                let index = self.segments.binary_search_by_key(&id, |it| it.first).ok();
                let from = index.and_then(|index| self.segments.get(index..)?.split_first());
                from.map(|(segment, following)| {
                    (BucketFileId::from(*segment), segment.bytes, following)
                })
            }
            None => (self.sizes.get(&file)).map(|size| (BucketFileId::Table(file), *size, &[][..])),
        };
        let (stored, size, following) =
            found.ok_or_else(|| self.damage(file, 0, "the file does not exist"))?;
        let (whole, range) = (
            (self.shard, stored, size),
            offset..size.min(offset + len as u64),
        );
        let read = self
            .files
            .read(whole, (offset, len), following, self.interest);
        let Some(remains) = self
            .remains
            .as_ref()
            .filter(|_| !file.is_index() && !range.is_empty())
        else {
            return read.await;
        };
        if !is_known(&self.files, self.shard, stored, &range) {
            match read.await {
                Ok(short) if offset + (short.len() as u64) < range.end => {}
                Err(WalError::Corrupt { .. }) => {}
                outcome => return outcome,
            }
        }
        Box::pin(remains.read(&self.files, whole, range)).await
    }

    async fn read_all(&self, ranges: &[(ShardFileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        let read = |&(file, offset, len): &(ShardFileId, u64, usize)| self.read(file, offset, len);
        try_join_all(ranges.iter().map(read)).await
    }

    async fn append(&self, file: ShardFileId, _: u64, data: &[u8]) -> Result<(), WalError> {
        self.writing
            .borrow_mut()
            .entry(file)
            .or_default()
            .1
            .extend_from_slice(data);
        while self.put_part(file, PART_BYTES as usize).await? {}
        Ok(())
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        self.put_part(file, 1).await.map(drop)
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        let is_it = |it: &&SegmentRef| Some(it.first) == file.as_segment();
        let stored = self
            .segments
            .iter()
            .find(is_it)
            .map_or(BucketFileId::Table(file), |it| BucketFileId::from(*it));
        damage(
            stored.name(self.shard, offset / PART_BYTES),
            offset % PART_BYTES,
            what,
        )
    }
}
