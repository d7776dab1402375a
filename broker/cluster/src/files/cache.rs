//! Ranged reads of files, through a read cache in memory.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use vela_log::sorted::FileId;
use vela_log::wal::WalError;
use vela_objects::cache::{Memory, Origin, ReadAhead, ReadCache};
use vela_objects::{Bucket, Error};

use super::{Files, PART_BYTES, log_error};
use crate::format::{File, SegmentRef};
use crate::tasks::Limit;

/// Bytes of a file that are fetched and cached together.
pub(super) const CHUNK_BYTES: u64 = 512 << 10;
/// Chunks that one thread fetches at once; further reads wait.
const FETCHES_MAX: usize = 32;
/// Chunks that a reader in order is read ahead, at most; and no more than a quarter of the cache.
const AHEAD_MAX: usize = 24;

/// A shard, one of its files, and the number of a chunk in it.
type Chunk = (u32, File, u64);

pub(super) struct Cache {
    chunks: Rc<ReadCache<Chunk, Memory<Chunk>>>,
    /// Chunks that may be fetched before anybody asks for them.
    ahead_max: usize,
    fetches: Limit,
}

impl Cache {
    pub(super) fn new(bytes_max: usize) -> Self {
        let ahead_max = AHEAD_MAX.min(bytes_max / 4 / CHUNK_BYTES as usize);
        let ahead = ReadAhead::new(bytes_max as u64).within(CHUNK_BYTES);
        Self {
            chunks: ReadCache::new(Memory::new(bytes_max), ahead, ahead_max),
            ahead_max,
            fetches: Limit::default(),
        }
    }

    /// Notes a read up to chunk `last`. Returns the number of chunks that are worth fetching, with its own.
    fn note(&self, (shard, file, first): Chunk, last: u64, has_following: bool) -> usize {
        let id = match file {
            File::Segment(first, _) => FileId::segment(first),
            File::Table(id) => id,
            File::Checkpoint(..) => return 0,
        };
        let starts = first * CHUNK_BYTES..last * CHUNK_BYTES;
        let ahead = self.chunks.note(shard, id.0, None, starts);
        match last - first + ahead.div_ceil(CHUNK_BYTES) {
            // Most segments are too short to show that their reader goes on.
            _ if first == 0 && has_following => self.ahead_max,
            0 => 0,
            further => self.ahead_max.min(1 + further as usize),
        }
    }
}

impl<B: Bucket + 'static> Origin<Chunk> for Files<B> {
    async fn fetch_chunk(&self, (shard, file, number): Chunk) -> Result<Bytes, Error> {
        let offset = number * CHUNK_BYTES;
        let (name, start) = (file.name(shard, offset / PART_BYTES), offset % PART_BYTES);
        let get = self.get_range(&name, start..start + CHUNK_BYTES);
        self.cache.fetches.run(FETCHES_MAX, get).await
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.tasks.spawn(task);
    }
}

impl<B: Bucket + 'static> Files<B> {
    async fn chunk(self: &Rc<Self>, chunk: Chunk) -> Result<Bytes, WalError> {
        match self.cache.chunks.medium().get(&chunk) {
            Some(bytes) => Ok(bytes),
            None => self.cache.chunks.load(self, chunk).await.map_err(log_error),
        }
    }

    /// `len` bytes at `offset` of a file that has `size` bytes; fewer at its end. If the file is being read in order,
    /// its next chunks are fetched too, and then those of the `following` segments.
    pub(super) async fn read(
        self: &Rc<Self>,
        (shard, file, size): (u32, File, u64),
        (offset, len): (u64, usize),
        following: &[SegmentRef],
    ) -> Result<Bytes, WalError> {
        let end = size.min(offset + len as u64);
        if offset >= end {
            return Ok(Bytes::new());
        }
        let (first, last) = (offset / CHUNK_BYTES, (end - 1) / CHUNK_BYTES);
        let wanted = (self.cache).note((shard, file, first), last, !following.is_empty());
        let chunks = |file, from, size: u64| {
            (from..size.div_ceil(CHUNK_BYTES)).map(move |n| (shard, file, n))
        };
        let following = (following.iter()).flat_map(|it| chunks((*it).into(), 0, it.bytes));
        let wanted = chunks(file, first, size).chain(following).take(wanted);
        self.cache.chunks.read_ahead(self, wanted);
        let mut content = Vec::new();
        for number in first..=last {
            let chunk = self.chunk((shard, file, number)).await?;
            let within =
                |at: u64| (at.saturating_sub(number * CHUNK_BYTES) as usize).min(chunk.len());
            // A copy, so that what the engine keeps does not keep whole chunks.
            content.reserve_exact((end - offset) as usize - content.len());
            content.extend_from_slice(&chunk.slice(within(offset)..within(end)));
            if (chunk.len() as u64) < CHUNK_BYTES {
                break;
            }
        }
        Ok(content.into())
    }
}
