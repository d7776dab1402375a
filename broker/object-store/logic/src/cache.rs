//! The read cache of offloaded files and of a cluster's files.
//!
//! Readers of one chunk share one request, and readers in order are read ahead. A scattered read fetches only its own
//! frames. A single broker keeps the chunks on its disk; a broker of a cluster has none, and keeps them in [`Memory`].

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

pub use self::ahead::ReadAhead;
pub use self::memory::Memory;
pub use self::slots::Slots;
use crate::Error;

/// Bytes that are worth fetching for each byte that is wanted, to save requests.
const FETCHED_PER_WANTED: u64 = 3;
/// A request for fewer bytes counts as one for so many.
const REQUEST_BYTES: u64 = 32 << 10;
/// Chunks whose demand is remembered. A full map is cleared, and their next reads fetch frames again.
const DEMANDS_MAX: usize = 1024;

type Fetch = LocalBoxFuture<'static, Result<Bytes, Error>>;

/// Where a cache keeps its chunks.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Medium<K>: 'static {
    /// Whether it has a chunk.
    fn contains(&self, key: &K) -> bool;

    /// Keeps a chunk if it can, in the place of older ones.
    async fn keep(&self, key: K, bytes: Bytes);
}

/// Where a cache gets its chunks.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Origin<K>: 'static {
    /// Reads a chunk from the bucket, and verifies it.
    async fn fetch_chunk(&self, key: K) -> Result<Bytes, Error>;

    /// Has a task run on this thread.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
}

/// See the module.
pub struct ReadCache<K, M> {
    medium: M,
    ahead: RefCell<ReadAhead>,
    /// The chunks on their way into the medium. Callers bound those that a read waits for.
    loads: RefCell<FxHashMap<K, WeakShared<Fetch>>>,
    loads_max: usize,
    /// The bytes that were wanted of chunks which are fetched only in part.
    demands: RefCell<FxHashMap<K, u64>>,
}

/// Ends a load when it is dropped.
struct Loading<K: Eq + Hash, M>(Rc<ReadCache<K, M>>, K);

impl<K: Eq + Hash, M> Drop for Loading<K, M> {
    fn drop(&mut self) {
        self.0.loads.borrow_mut().remove(&self.1);
    }
}

impl<K: Copy + Eq + Hash + 'static, M: Medium<K>> ReadCache<K, M> {
    /// Nothing is read ahead while `loads_max` chunks are being loaded.
    pub fn new(medium: M, ahead: ReadAhead, loads_max: usize) -> Rc<Self> {
        Rc::new(Self {
            medium,
            ahead: RefCell::new(ahead),
            loads: RefCell::default(),
            loads_max,
            demands: RefCell::default(),
        })
    }

    /// The chunks that it has.
    pub fn medium(&self) -> &M {
        &self.medium
    }

    /// Whether a chunk is on its way.
    pub fn is_loading(&self, key: &K) -> bool {
        self.loads.borrow().contains_key(key)
    }

    /// The readers in order.
    pub fn streams(&self) -> RefMut<'_, ReadAhead> {
        self.ahead.borrow_mut()
    }

    /// Chooses between a `chunk` of `len` bytes, and its `frames` that have the `wanted` bytes of a read. What is cached or
    /// on its way comes first. Otherwise the chunk is fetched once a third of it was wanted.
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

    /// Begins to load the first of these chunks that it lacks.
    pub fn read_ahead(self: &Rc<Self>, origin: &Rc<impl Origin<K>>, keys: impl Iterator<Item = K>) {
        let keys = keys.take_while(|_| self.loads.borrow().len() < self.loads_max);
        (keys.filter(|key| !self.medium.contains(key))).for_each(|key| self.begin(origin, key));
    }

    /// Has a chunk loaded whether anybody waits for it or not. Whoever needs it after an error loads it again.
    pub fn begin(self: &Rc<Self>, origin: &Rc<impl Origin<K>>, key: K) {
        if !self.is_loading(&key) {
            origin.spawn(Box::pin(self.load(origin, key).map(drop)));
        }
    }

    /// Fetches and keeps a chunk, or joins the load that does.
    pub fn load(self: &Rc<Self>, origin: &Rc<impl Origin<K>>, key: K) -> Shared<Fetch> {
        self.join(&key).unwrap_or_else(|| {
            let fetch = Loading(Rc::clone(self), key).run(Rc::clone(origin));
            let load = fetch.boxed_local().shared();
            (self.loads.borrow_mut()).extend(load.downgrade().map(|weak| (key, weak)));
            load
        })
    }

    fn join(&self, key: &K) -> Option<Shared<Fetch>> {
        self.loads.borrow().get(key)?.upgrade()
    }
}

impl<K: Copy + Eq + Hash + 'static, M: Medium<K>> Loading<K, M> {
    async fn run(self, origin: Rc<impl Origin<K>>) -> Result<Bytes, Error> {
        let bytes = origin.fetch_chunk(self.1).await?;
        // No reader waits for a disk to take the chunk: the finished load answers meanwhile.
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

    impl Origin<u8> for Counting {
        async fn fetch_chunk(&self, key: u8) -> Result<Bytes, Error> {
            self.fetched.borrow_mut().push(key);
            match key {
                ABSENT => Err(Error::Absent(key.to_string())),
                _ => Ok(vec![key; 10_000].into()),
            }
        }

        fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
            self.tasks.borrow_mut().push(task);
        }
    }

    struct HangingDisk;

    impl Medium<u8> for HangingDisk {
        fn contains(&self, _: &u8) -> bool {
            false
        }

        async fn keep(&self, _: u8, _: Bytes) {
            std::future::pending().await
        }
    }

    fn cache<M: Medium<u8>>(medium: M) -> (Rc<ReadCache<u8, M>>, Rc<Counting>) {
        (ReadCache::new(medium, ReadAhead::new(0), 2), Rc::default())
    }

    #[test]
    fn reading_ahead_is_bounded_and_fetches_no_chunk_twice() {
        let (cache, origin) = cache(Memory::new(25_000));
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
        let (cache, origin) = cache(Memory::new(1 << 20));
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
        let (cache, origin) = cache(Memory::new(25_000));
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
