//! Ranged reads of files, through a read cache in memory.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_log::sorted::ShardFileId;
use vela_log::wal::WalError;
use vela_object_store::cache::{
    InMemoryObjectChunkCache, ObjectChunkCache, ObjectChunkSource, ReadAheadTracker,
};
use vela_object_store::object::FRAME_BYTES;
use vela_object_store::{Bucket, ObjectStoreError};

use super::{BucketFileService, PART_BYTES, log_error};
use crate::format::{BucketFileId, SegmentRef};
use crate::tasks::LocalSemaphore;

/// Bytes of a file that are fetched and cached together.
pub(super) const CHUNK_BYTES: u64 = 512 << 10;
/// Maximum number of file chunks that one thread fetches from the bucket concurrently. Further
/// reads wait.
const FETCHES_MAX: usize = 32;
/// Maximum number of file chunks to read ahead for a sequential reader. Read-ahead is also limited
/// to a quarter of the cache.
const AHEAD_MAX: usize = 24;

/// Whether a reader needs the entries of all topics in a file or of only one topic.
#[derive(Copy, Clone, Debug)]
pub(super) enum FileReadTopicScope {
    All,
    OneTopic,
}

/// A cacheable byte range of a file: a whole chunk of `CHUNK_BYTES`, or some of its separately
/// checksummed frames. The range may extend past the end of the file.
#[derive(Copy, Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
struct ShardFileChunk {
    shard: u32,
    file: BucketFileId,
    start: u64,
    len: u64,
}

impl ShardFileChunk {
    fn whole(shard: u32, file: BucketFileId, number: u64) -> Self {
        Self {
            shard,
            file,
            start: number * CHUNK_BYTES,
            len: CHUNK_BYTES,
        }
    }
}

/// Returns the id under which sequential reads of `file` are tracked for read-ahead.
fn stream_id(file: BucketFileId) -> Option<u64> {
    match file {
        BucketFileId::Segment(first, _) => Some(ShardFileId::segment(first).0),
        BucketFileId::Table(id) => Some(id.0),
        BucketFileId::Checkpoint(..) => None,
    }
}

pub(super) struct ShardFileCache {
    chunks: Rc<ObjectChunkCache<ShardFileChunk, InMemoryObjectChunkCache<ShardFileChunk>>>,
    /// Maximum number of file chunks to prefetch.
    ahead_max: usize,
    fetches: LocalSemaphore,
}

impl ShardFileCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        let ahead_max = AHEAD_MAX.min(bytes_max / 4 / CHUNK_BYTES as usize);
        let ahead = ReadAheadTracker::new(bytes_max as u64).within(CHUNK_BYTES);
        Self {
            chunks: ObjectChunkCache::new(
                InMemoryObjectChunkCache::new(bytes_max),
                ahead,
                ahead_max,
            ),
            ahead_max,
            fetches: LocalSemaphore::default(),
        }
    }

    /// Records a file read that ends in cache chunk `last`. Returns the number of chunks to
    /// prefetch, including the chunks of the read itself.
    fn note(
        &self,
        (shard, file, first): (u32, BucketFileId, u64),
        last: u64,
        has_following: bool,
    ) -> usize {
        let Some(id) = stream_id(file) else {
            return 0;
        };
        let starts = first * CHUNK_BYTES..last * CHUNK_BYTES;
        let ahead = self.chunks.streams().note(shard, id, None, starts);
        match last - first + ahead.div_ceil(CHUNK_BYTES) {
            // Most log segments are too short to detect sequential reading, so assume that a read
            // at the start of a segment is sequential.
            _ if first == 0 && has_following => self.ahead_max,
            0 => 0,
            further => self.ahead_max.min(1 + further as usize),
        }
    }

    /// Records a read of a single topic's entries for read-ahead. Otherwise like [`Self::note`].
    fn note_selective(
        &self,
        (shard, file, size): (u32, BucketFileId, u64),
        range: Range<u64>,
        next: Option<&SegmentRef>,
    ) -> usize {
        let Some(id) = stream_id(file) else {
            return 0;
        };
        let next = next.and_then(|it| stream_id((*it).into()));
        let ahead = (self.chunks.streams()).note_selective(shard, (id, size), next, range.clone());
        let chunks = (range.end + ahead).div_ceil(CHUNK_BYTES) - range.start / CHUNK_BYTES;
        match ahead {
            0 => 0,
            _ => self.ahead_max.min(chunks as usize),
        }
    }

    /// Decides whether to fetch the `whole` cache chunk of a file, or only its separately
    /// checksummed frames that overlap `range`. `size` is the file size in bytes.
    fn choose(&self, whole: ShardFileChunk, size: u64, range: Range<u64>) -> ShardFileChunk {
        let end = size.min(whole.start + whole.len);
        let (from, to) = (range.start.max(whole.start), range.end.min(end));
        let start = from / FRAME_BYTES * FRAME_BYTES;
        let len = to.next_multiple_of(FRAME_BYTES) - start;
        if len >= end - whole.start {
            return whole;
        }
        let frames = ShardFileChunk {
            start,
            len,
            ..whole
        };
        (self.chunks).choose((whole, end - whole.start), (frames, to - from))
    }
}

impl<B: Bucket + 'static> ObjectChunkSource<ShardFileChunk> for BucketFileService<B> {
    async fn fetch_chunk(&self, chunk: ShardFileChunk) -> Result<Bytes, ObjectStoreError> {
        let name = chunk.file.name(chunk.shard, chunk.start / PART_BYTES);
        let start = chunk.start % PART_BYTES;
        let get = self.get_range(&name, start..start + chunk.len);
        self.cache.fetches.run(FETCHES_MAX, get).await
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }
}

impl<B: Bucket + 'static> BucketFileService<B> {
    async fn chunk(self: &Rc<Self>, chunk: ShardFileChunk) -> Result<Bytes, WalError> {
        match self.cache.chunks.medium().get(&chunk) {
            Some(bytes) => Ok(bytes),
            None => self.cache.chunks.load(self, chunk).await.map_err(log_error),
        }
    }

    /// Reads `len` bytes at `offset` from a file of `size` bytes, or fewer at the end of the file.
    /// For sequential reads, also prefetches the rest of the file and then the `following` log
    /// segments.
    pub(super) async fn read(
        self: &Rc<Self>,
        (shard, file, size): (u32, BucketFileId, u64),
        (offset, len): (u64, usize),
        following: &[SegmentRef],
        interest: FileReadTopicScope,
    ) -> Result<Bytes, WalError> {
        let end = size.min(offset + len as u64);
        if offset >= end {
            return Ok(Bytes::new());
        }
        let (first, last) = (offset / CHUNK_BYTES, (end - 1) / CHUNK_BYTES);
        let wanted = match interest {
            FileReadTopicScope::All => {
                (self.cache).note((shard, file, first), last, !following.is_empty())
            }
            FileReadTopicScope::OneTopic => {
                (self.cache).note_selective((shard, file, size), offset..end, following.first())
            }
        };
        let chunks = |file, from, size: u64| {
            (from..size.div_ceil(CHUNK_BYTES)).map(move |n| ShardFileChunk::whole(shard, file, n))
        };
        let following = (following.iter()).flat_map(|it| chunks((*it).into(), 0, it.bytes));
        let wanted = chunks(file, first, size).chain(following).take(wanted);
        self.cache.chunks.read_ahead(self, wanted);
        let get = async |whole: ShardFileChunk| {
            let chunk = match interest {
                FileReadTopicScope::All => whole,
                FileReadTopicScope::OneTopic => self.cache.choose(whole, size, offset..end),
            };
            self.chunk(chunk).await.map(|bytes| (chunk, bytes))
        };
        // Even a short read may span two cached file chunks.
        let mut parts = stream::iter(chunks(file, first, end)).map(get).buffered(2);
        let mut content = Vec::new();
        while let Some((chunk, bytes)) = parts.try_next().await? {
            let within = |at: u64| (at.saturating_sub(chunk.start) as usize).min(bytes.len());
            // Copy the bytes, so that data retained by the engine does not keep whole cached file
            // chunks in memory.
            content.reserve_exact((end - offset) as usize - content.len());
            content.extend_from_slice(&bytes.slice(within(offset)..within(end)));
            if (bytes.len() as u64) < chunk.len {
                break;
            }
        }
        Ok(content.into())
    }
}
