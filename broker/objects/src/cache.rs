//! The read cache of offloaded files and of a cluster's files.
//!
//! Readers of one chunk share one request, and readers in order are read ahead. A single broker keeps the chunks on its
//! disk; a broker of a cluster has none, and keeps them in [`Memory`].

mod ahead;
mod memory;
mod slots;

use std::cell::RefCell;
use std::hash::Hash;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, WeakShared};
use rustc_hash::FxHashMap;

pub use self::ahead::ReadAhead;
pub use self::memory::Memory;
pub use self::slots::Slots;
use crate::Error;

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

    /// See [`ReadAhead::note`].
    pub fn note(&self, shard: u32, file: u64, next_file: Option<u64>, range: Range<u64>) -> u64 {
        self.ahead.borrow_mut().note(shard, file, next_file, range)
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
