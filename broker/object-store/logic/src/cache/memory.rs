//! An in-memory LRU cache of chunks, which are byte ranges of objects in the object store.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::ObjectChunkCacheStorage;

/// Memory overhead per cached chunk, in bytes.
const OVERHEAD: usize = 256;

#[derive(Debug)]
struct ObjectChunkLru<K> {
    /// The cached chunks, each with the logical time of its last use.
    cached: BTreeMap<K, (u64, Bytes)>,
    by_use: BTreeMap<u64, K>,
    bytes: usize,
    clock: u64,
}

impl<K: Ord> ObjectChunkLru<K> {
    fn remove(&mut self, key: &K) {
        if let Some((used, bytes)) = self.cached.remove(key) {
            self.by_use.remove(&used);
            self.bytes -= bytes.len() + OVERHEAD;
        }
    }
}

/// An in-memory cache of chunks with least-recently-used eviction.
#[derive(Debug)]
pub struct InMemoryObjectChunkCache<K> {
    chunks: RefCell<ObjectChunkLru<K>>,
    bytes_max: usize,
}

impl<K: Clone + Ord> InMemoryObjectChunkCache<K> {
    /// Creates a cache with a capacity of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        let chunks = RefCell::new(ObjectChunkLru {
            cached: BTreeMap::new(),
            by_use: BTreeMap::new(),
            bytes: 0,
            clock: 0,
        });
        Self { chunks, bytes_max }
    }

    /// Returns whether a chunk is cached, without marking it as recently used.
    pub fn has(&self, key: &K) -> bool {
        self.chunks.borrow().cached.contains_key(key)
    }

    /// Returns a cached chunk and marks it as recently used.
    pub fn get(&self, key: &K) -> Option<Bytes> {
        let chunks = &mut *self.chunks.borrow_mut();
        let (used, bytes) = chunks.cached.get_mut(key)?;
        chunks.clock += 1;
        chunks.by_use.remove(&std::mem::replace(used, chunks.clock));
        chunks.by_use.insert(chunks.clock, key.clone());
        Some(bytes.clone())
    }

    /// Adds or replaces a chunk.
    pub fn insert(&self, key: K, bytes: Bytes) {
        let chunks = &mut *self.chunks.borrow_mut();
        chunks.remove(&key);
        chunks.clock += 1;
        chunks.bytes += bytes.len() + OVERHEAD;
        chunks.by_use.insert(chunks.clock, key.clone());
        chunks.cached.insert(key, (chunks.clock, bytes));
        while chunks.bytes > self.bytes_max
            && let Some((_, oldest)) = chunks.by_use.pop_first()
        {
            chunks.remove(&oldest);
        }
    }
}

impl<K: Clone + Ord + 'static> ObjectChunkCacheStorage<K> for InMemoryObjectChunkCache<K> {
    fn contains(&self, key: &K) -> bool {
        self.has(key)
    }

    async fn keep(&self, key: K, bytes: Bytes) {
        self.insert(key, bytes);
    }
}
