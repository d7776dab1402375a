//! Ranged reads of files: a cache of chunks in memory, and reading ahead.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use vela_log::wal::WalError;
use vela_objects::Bucket;

use super::{Files, PART_BYTES, log_error};
use crate::format::{File, SegmentRef};
use crate::tasks::{Limit, Signal};

/// Bytes of a file that are fetched and cached together.
const CHUNK_BYTES: u64 = 512 << 10;
/// Chunks that one thread fetches at once; further reads wait.
const FETCHES_MAX: usize = 32;
/// Chunks that a reader in order is read ahead, at most; and no more than a quarter of the cache.
const AHEAD_MAX: usize = 24;
/// What a chunk costs beside its bytes.
const CHUNK_OVERHEAD: usize = 256;

/// A shard, one of its files, and the number of a chunk in it.
type Chunk = (u32, File, u64);

#[derive(Default)]
struct Chunks {
    /// With the time of the last use.
    cached: BTreeMap<Chunk, (u64, Bytes)>,
    by_use: BTreeMap<u64, Chunk>,
    fetching: BTreeSet<Chunk>,
    bytes: usize,
    clock: u64,
}

impl Chunks {
    fn knows(&self, chunk: &Chunk) -> bool {
        self.cached.contains_key(chunk) || self.fetching.contains(chunk)
    }

    fn get(&mut self, chunk: Chunk) -> Option<Bytes> {
        let (used, bytes) = self.cached.get_mut(&chunk)?;
        self.clock += 1;
        self.by_use.remove(&std::mem::replace(used, self.clock));
        self.by_use.insert(self.clock, chunk);
        Some(bytes.clone())
    }

    fn insert(&mut self, chunk: Chunk, bytes: Bytes, bytes_max: usize) {
        self.clock += 1;
        self.bytes += bytes.len() + CHUNK_OVERHEAD;
        self.by_use.insert(self.clock, chunk);
        self.cached.insert(chunk, (self.clock, bytes));
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.by_use.pop_first()
            && let Some((_, bytes)) = self.cached.remove(&oldest)
        {
            self.bytes -= bytes.len() + CHUNK_OVERHEAD;
        }
    }
}

pub(super) struct Cache {
    chunks: RefCell<Chunks>,
    bytes_max: usize,
    fetches: Limit,
    fetched: Signal,
}

impl Cache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            chunks: RefCell::default(),
            bytes_max,
            fetches: Limit::default(),
            fetched: Signal::default(),
        }
    }

    /// Chunks that may be fetched before anybody asks for them.
    fn ahead(&self) -> usize {
        AHEAD_MAX.min(self.bytes_max / 4 / CHUNK_BYTES as usize)
    }
}

/// Marks a chunk as being fetched, until it is dropped.
struct Fetch<B>(Rc<Files<B>>, Chunk);

impl<B> Drop for Fetch<B> {
    fn drop(&mut self) {
        self.0.cache.chunks.borrow_mut().fetching.remove(&self.1);
        self.0.cache.fetched.notify();
    }
}

impl<B: Bucket + 'static> Fetch<B> {
    fn begin(files: &Rc<Files<B>>, chunk: Chunk) -> Self {
        files.cache.chunks.borrow_mut().fetching.insert(chunk);
        Self(Rc::clone(files), chunk)
    }

    async fn finish(self) -> Result<Bytes, WalError> {
        let (files, (shard, file, number)) = (&self.0, self.1);
        let (part, start) = (
            number * CHUNK_BYTES / PART_BYTES,
            number * CHUNK_BYTES % PART_BYTES,
        );
        let (name, cache) = (file.name(shard, part), &files.cache);
        let get = files.get_range(&name, start..start + CHUNK_BYTES);
        let bytes = cache
            .fetches
            .run(FETCHES_MAX, get)
            .await
            .map_err(log_error)?;
        cache
            .chunks
            .borrow_mut()
            .insert(self.1, bytes.clone(), cache.bytes_max);
        Ok(bytes)
    }
}

impl<B: Bucket + 'static> Files<B> {
    async fn chunk(self: &Rc<Self>, chunk: Chunk) -> Result<Bytes, WalError> {
        let chunks = &self.cache.chunks;
        (self
            .cache
            .fetched
            .until(|| !chunks.borrow().fetching.contains(&chunk)))
        .await;
        let cached = chunks.borrow_mut().get(chunk);
        match cached {
            Some(bytes) => Ok(bytes),
            None => Fetch::begin(self, chunk).finish().await,
        }
    }

    fn read_ahead(self: &Rc<Self>, chunks: impl Iterator<Item = Chunk>) {
        let cache = &self.cache;
        for chunk in chunks.take(cache.ahead()) {
            let is_busy = cache
                .chunks
                .borrow()
                .fetching
                .len()
                .max(cache.fetches.running())
                >= cache.ahead();
            if is_busy {
                return;
            }
            if !cache.chunks.borrow().knows(&chunk) {
                let fetch = Fetch::begin(self, chunk);
                // Whoever needs the chunk fetches it again, and gets the error.
                self.tasks.spawn(async { drop(fetch.finish().await) });
            }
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
        let in_order = match first.checked_sub(1) {
            Some(before) => self.cache.chunks.borrow().knows(&(shard, file, before)),
            None => !following.is_empty(),
        };
        let chunks = |file, from, size: u64| {
            (from..size.div_ceil(CHUNK_BYTES)).map(move |n| (shard, file, n))
        };
        if in_order {
            let following = following
                .iter()
                .flat_map(|it| chunks((*it).into(), 0, it.bytes));
            self.read_ahead(chunks(file, first, size).chain(following));
        } else if last > first {
            self.read_ahead(chunks(file, first, end));
        }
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
