//! The read cache for offloaded files and for a cluster's files.
//!
//! The cache holds chunks, which are byte ranges of objects. Readers of the same chunk share one
//! request to the object store, and sequential readers get read-ahead. A random read fetches only
//! the checksummed 64 KiB frames that it needs. A single broker caches chunks on its disk; a
//! cluster broker has no disk, and caches them in [`InMemoryObjectChunkCache`].

mod ahead;
mod memory;
mod slots;

use std::cell::{RefCell, RefMut};
use std::hash::Hash;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, WeakShared};
use rustc_hash::FxHashMap;

pub use self::ahead::ReadAheadTracker;
pub use self::memory::InMemoryObjectChunkCache;
pub use self::slots::CacheFileSlotMap;
use crate::ObjectStoreError;

/// To save requests to the object store, up to this many bytes may be fetched for each byte that
/// readers need.
const FETCHED_PER_WANTED: u64 = 3;
/// A read of fewer bytes than this counts as this size, to account for the fixed cost of a request
/// to the object store.
const REQUEST_BYTES: u64 = 32 << 10;
/// Maximum number of object chunks for which the cache counts the bytes requested so far. A full
/// map is cleared, after which reads of those chunks again fetch only the 64 KiB frames that they
/// need.
const DEMANDS_MAX: usize = 1024;

type ObjectChunkFetchFuture = LocalBoxFuture<'static, Result<Bytes, ObjectStoreError>>;

/// The storage in which a read cache keeps its chunks, such as memory or a disk file.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait ObjectChunkCacheStorage<K>: 'static {
    /// Returns whether the object byte range (chunk) with this key is cached.
    fn contains(&self, key: &K) -> bool;

    /// Caches an object byte range (chunk) if possible, evicting older ones.
    async fn keep(&self, key: K, bytes: Bytes);
}

/// The source from which a read cache fetches chunks, which are byte ranges of objects.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait ObjectChunkSource<K>: 'static {
    /// Reads a chunk from the bucket, and verifies it.
    async fn fetch_chunk(&self, key: K) -> Result<Bytes, ObjectStoreError>;

    /// Spawns a task on the current thread.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
}

/// A cache of object chunks that deduplicates concurrent fetches and reads ahead for sequential
/// readers.
pub struct ObjectChunkCache<K, M> {
    medium: M,
    ahead: RefCell<ReadAheadTracker>,
    /// The object chunks that are being fetched from the object store or written to the cache. The
    /// callers limit how many of these a read can wait for.
    loads: RefCell<FxHashMap<K, WeakShared<ObjectChunkFetchFuture>>>,
    loads_max: usize,
    /// For each chunk that has been fetched only in part, the total bytes requested from it so far.
    demands: RefCell<FxHashMap<K, u64>>,
}

/// Guard that removes a chunk from the in-flight loads when dropped.
struct ObjectChunkLoadGuard<K: Eq + Hash, M>(Rc<ObjectChunkCache<K, M>>, K);

impl<K: Eq + Hash, M> Drop for ObjectChunkLoadGuard<K, M> {
    fn drop(&mut self) {
        self.0.loads.borrow_mut().remove(&self.1);
    }
}

impl<K: Copy + Eq + Hash + 'static, M: ObjectChunkCacheStorage<K>> ObjectChunkCache<K, M> {
    /// Creates a cache. Read-ahead pauses while `loads_max` chunks are being loaded.
    pub fn new(medium: M, ahead: ReadAheadTracker, loads_max: usize) -> Rc<Self> {
        Rc::new(Self {
            medium,
            ahead: RefCell::new(ahead),
            loads: RefCell::default(),
            loads_max,
            demands: RefCell::default(),
        })
    }

    /// Returns the storage that holds the cached chunks.
    pub fn medium(&self) -> &M {
        &self.medium
    }

    /// Returns whether a chunk is currently being loaded.
    pub fn is_loading(&self, key: &K) -> bool {
        self.loads.borrow().contains_key(key)
    }

    /// Returns the tracker of sequential readers.
    pub fn streams(&self) -> RefMut<'_, ReadAheadTracker> {
        self.ahead.borrow_mut()
    }

    /// Chooses whether to fetch a whole object `chunk` of `len` bytes, or only its checksummed 64
    /// KiB `frames` that hold the `wanted` bytes of a read. Whichever is already cached or loading
    /// is preferred. Otherwise the whole chunk is fetched once a third of it has been requested.
    pub fn choose(&self, (chunk, len): (K, u64), (frames, wanted): (K, u64)) -> K {
        let is_at_hand = |key: &K| self.medium.contains(key) || self.is_loading(key);
        if let Some(key) = [chunk, frames].into_iter().find(is_at_hand) {
            return key;
        }
        let mut demands = self.demands.borrow_mut();
        let demand = demands.remove(&chunk).unwrap_or(0) + wanted.max(REQUEST_BYTES);
        if demand * FETCHED_PER_WANTED >= len && self.loads.borrow().len() < self.loads_max {
            return chunk;
        }
        if demands.len() >= DEMANDS_MAX {
            demands.clear();
        }
        demands.insert(chunk, demand);
        frames
    }

    /// Starts loading the uncached chunks among `keys`, in order, until the limit of concurrent
    /// loads is reached.
    pub fn read_ahead(
        self: &Rc<Self>,
        origin: &Rc<impl ObjectChunkSource<K>>,
        keys: impl Iterator<Item = K>,
    ) {
        let keys = keys.take_while(|_| self.loads.borrow().len() < self.loads_max);
        (keys.filter(|key| !self.medium.contains(key))).for_each(|key| self.begin(origin, key));
    }

    /// Starts loading a chunk in the background, even if no reader waits for it. After an error,
    /// the next reader that needs the chunk loads it again.
    pub fn begin(self: &Rc<Self>, origin: &Rc<impl ObjectChunkSource<K>>, key: K) {
        if !self.is_loading(&key) {
            origin.spawn(Box::pin(self.load(origin, key).map(drop)));
        }
    }

    /// Fetches and caches a chunk, or joins a load of that chunk that is already in flight.
    pub fn load(
        self: &Rc<Self>,
        origin: &Rc<impl ObjectChunkSource<K>>,
        key: K,
    ) -> Shared<ObjectChunkFetchFuture> {
        self.join(&key).unwrap_or_else(|| {
            let fetch = ObjectChunkLoadGuard(Rc::clone(self), key).run(Rc::clone(origin));
            let load = fetch.boxed_local().shared();
            (self.loads.borrow_mut()).extend(load.downgrade().map(|weak| (key, weak)));
            load
        })
    }

    fn join(&self, key: &K) -> Option<Shared<ObjectChunkFetchFuture>> {
        self.loads.borrow().get(key)?.upgrade()
    }
}

impl<K: Copy + Eq + Hash + 'static, M: ObjectChunkCacheStorage<K>> ObjectChunkLoadGuard<K, M> {
    async fn run(self, origin: Rc<impl ObjectChunkSource<K>>) -> Result<Bytes, ObjectStoreError> {
        let bytes = origin.fetch_chunk(self.1).await?;
        // Cache the fetched bytes in the background, so that no reader waits for a disk write. The
        // completed fetch serves readers meanwhile.
        let (load, kept) = (self.0.join(&self.1), bytes.clone());
        let mut keep = Box::pin(async move {
            self.0.medium.keep(self.1, kept).await;
            drop((self, load));
        });
        if keep.as_mut().now_or_never().is_none() {
            origin.spawn(keep);
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABSENT: u8 = 9;

    #[derive(Default)]
    struct Counting {
        fetched: RefCell<Vec<u8>>,
        tasks: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
    }

    impl ObjectChunkSource<u8> for Counting {
        async fn fetch_chunk(&self, key: u8) -> Result<Bytes, ObjectStoreError> {
            self.fetched.borrow_mut().push(key);
            match key {
                ABSENT => Err(ObjectStoreError::Absent(key.to_string())),
                _ => Ok(vec![key; 10_000].into()),
            }
        }

        fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
            self.tasks.borrow_mut().push(task);
        }
    }

    struct HangingDisk;

    impl ObjectChunkCacheStorage<u8> for HangingDisk {
        fn contains(&self, _: &u8) -> bool {
            false
        }

        async fn keep(&self, _: u8, _: Bytes) {
            std::future::pending().await
        }
    }

    fn cache<M: ObjectChunkCacheStorage<u8>>(
        medium: M,
    ) -> (Rc<ObjectChunkCache<u8, M>>, Rc<Counting>) {
        (
            ObjectChunkCache::new(medium, ReadAheadTracker::new(0), 2),
            Rc::default(),
        )
    }

    #[test]
    fn reading_ahead_is_bounded_and_fetches_no_chunk_twice() {
        let (cache, origin) = cache(InMemoryObjectChunkCache::new(25_000));
        cache.read_ahead(&origin, 0..5);
        cache.load(&origin, 1).now_or_never().unwrap().unwrap();
        cache.read_ahead(&origin, 0..5);
        for task in origin.tasks.take() {
            task.now_or_never().unwrap();
        }
        assert_eq!(origin.fetched.take(), [1, 0, 2]);
        assert_eq!(
            [0, 1, 2].map(|it| cache.medium().has(&it)),
            [true, false, true]
        );
    }

    #[test]
    fn a_chunk_is_fetched_whole_once_a_third_of_it_was_wanted() {
        let (cache, origin) = cache(InMemoryObjectChunkCache::new(1 << 20));
        for frames in [1, 1, 1, 2, 3, 4, 5] {
            let key = cache.choose((0, 1 << 20), (frames, 100 << 10));
            if !cache.medium().has(&key) {
                cache.load(&origin, key).now_or_never().unwrap().unwrap();
            }
        }
        assert_eq!(origin.fetched.take(), [1, 2, 3, 0]);
    }

    #[test]
    fn a_load_that_fails_or_is_dropped_leaves_nothing_behind() {
        let (cache, origin) = cache(InMemoryObjectChunkCache::new(25_000));
        drop(cache.load(&origin, 1));
        cache
            .load(&origin, ABSENT)
            .now_or_never()
            .unwrap()
            .unwrap_err();
        assert!(!cache.is_loading(&1) && !cache.is_loading(&ABSENT));
        assert_eq!(Rc::strong_count(&origin), 1);
    }

    #[test]
    fn a_chunk_is_served_while_the_disk_has_yet_to_take_it() {
        let (cache, origin) = cache(HangingDisk);
        for _ in 0..2 {
            cache.load(&origin, 1).now_or_never().unwrap().unwrap();
        }
        assert_eq!(origin.fetched.take(), [1]);
    }
}
