//! A simulated object store bucket in virtual time. A request's effect and its response are
//! separate steps, and either may be late or lost.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};

use bytes::Bytes;
use vela_backup::{Bucket, Clock, ObjectStoreError, WHOLE_MAX};

use crate::rng::Rng;

/// The wall clock at virtual time 0.
pub const EPOCH_MS: u64 = 1_800_000_000_000;
/// Timeout of a request that gets no response, in milliseconds.
const TIMEOUT_MS: u64 = 2000;
/// Timeout of a request on a dead connection, in milliseconds.
const SILENCE_MS: u64 = 10_000;
/// A request that has timed out takes effect within this many milliseconds, if at all.
pub const LATE_MS: u64 = 15_000;

enum SimObjectStoreEvent {
    Wake(Waker),
    Effect(Box<dyn FnOnce(&SimulatedObjectStore)>),
}

/// A simulated object store, with the virtual clock and the queue of scheduled events.
pub struct SimulatedObjectStore {
    pub objects: RefCell<BTreeMap<String, Bytes>>,
    /// Objects that arrived after their sender had timed out or had been replaced.
    pub strays: RefCell<BTreeSet<String>>,
    /// The number of objects stored or deleted so far.
    pub changes: Cell<u64>,
    /// One in this many requests is late, lost or corrupted; 0 disables faults.
    pub fault_one_in: Cell<u64>,
    /// The store is unavailable until this time: every request is lost.
    pub away_until: Cell<u64>,
    /// Until this time, half of the reads and of a backup's deletions get a spurious 404, as if one
    /// of two proxies were misconfigured.
    pub not_found_until: Cell<u64>,
    pub rng: RefCell<Rng>,
    /// The separate stores for a cluster's `journalUrl`, by URL. They use only `objects` and
    /// `away_until`, and have no clock of their own.
    pub others: RefCell<BTreeMap<String, Rc<SimulatedObjectStore>>>,
    /// The main store that lists this store in its `others`.
    storage: RefCell<Weak<SimulatedObjectStore>>,
    now: Cell<u64>,
    events: RefCell<BTreeMap<(u64, u64), SimObjectStoreEvent>>,
    serial: Cell<u64>,
}

impl SimulatedObjectStore {
    pub fn new(seed: u64) -> Rc<Self> {
        Rc::new(Self {
            objects: RefCell::default(),
            strays: RefCell::default(),
            changes: Cell::new(0),
            fault_one_in: Cell::new(0),
            away_until: Cell::new(0),
            not_found_until: Cell::new(0),
            rng: RefCell::new(Rng::new(seed)),
            others: RefCell::default(),
            storage: RefCell::default(),
            now: Cell::new(0),
            events: RefCell::default(),
            serial: Cell::new(0),
        })
    }

    /// Opens the simulated store at `url`. See [`Bucket::open`].
    pub fn open(self: &Rc<Self>, url: &str) -> Rc<Self> {
        let storage = self
            .storage
            .borrow()
            .upgrade()
            .unwrap_or_else(|| Rc::clone(self));
        if url.is_empty() {
            return storage;
        }
        let mut others = storage.others.borrow_mut();
        let other = others.entry(url.into()).or_insert_with(|| Self::new(0));
        other.storage.replace(Rc::downgrade(&storage));
        Rc::clone(other)
    }

    pub fn now(&self) -> u64 {
        self.now.get()
    }

    pub fn below(&self, n: u64) -> u64 {
        self.rng.borrow_mut().below(n)
    }

    /// Decides whether a request gets a spurious 404 from a proxy.
    pub fn is_misrouted(&self) -> bool {
        self.now() < self.not_found_until.get() && self.below(2) == 0
    }

    fn schedule(&self, at: u64, event: SimObjectStoreEvent) {
        self.serial.update(|serial| serial + 1);
        let key = (at, self.serial.get());
        self.events.borrow_mut().insert(key, event);
    }

    /// Schedules `effect` to run at virtual time `at`.
    pub fn at(&self, at: u64, effect: impl FnOnce() + 'static) {
        self.schedule(at, SimObjectStoreEvent::Effect(Box::new(|_| effect())));
    }

    /// Schedules a task to be woken at virtual time `at`.
    pub fn wake_at(&self, at: u64, waker: &Waker) {
        self.schedule(at, SimObjectStoreEvent::Wake(waker.clone()));
    }

    /// An object, or a range of it. As in S3, a range may end after the object, and must begin within it.
    pub fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        let object = self.objects.borrow().get(name).cloned();
        let object = object.ok_or_else(|| ObjectStoreError::Absent(name.into()))?;
        let Some(range) = range else {
            return Ok(object);
        };
        let (start, len) = (range.start as usize, object.len());
        assert!(start < len, "{range:?} is beyond the {len} bytes of {name}");
        Ok(object.slice(start..len.min(range.end as usize)))
    }

    /// Reads an object for a request, with the size limit of the real client.
    pub(crate) fn answer_get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, ObjectStoreError> {
        let is_whole = range.is_none();
        let bytes = self.get(name, range)?;
        match is_whole && bytes.len() as u64 > WHOLE_MAX {
            true => Err(ObjectStoreError::Damaged(name.into())),
            false => Ok(bytes),
        }
    }

    /// Runs the next event scheduled up to `until`. If there is none, advances the time to `until`
    /// and returns `false`.
    pub fn step(&self, until: u64) -> bool {
        let mut events = self.events.borrow_mut();
        let next = events.first_entry().filter(|it| it.key().0 <= until);
        let Some(((at, _), event)) = next.map(|it| it.remove_entry()) else {
            self.now.set(until);
            return false;
        };
        drop(events);
        self.now.set(at);
        match event {
            SimObjectStoreEvent::Wake(waker) => waker.wake(),
            SimObjectStoreEvent::Effect(effect) => effect(self),
        }
        true
    }

    fn put(
        &self,
        name: String,
        data: Bytes,
        only_new: bool,
        sent: u64,
    ) -> Result<(), ObjectStoreError> {
        let mut objects = self.objects.borrow_mut();
        match objects.get(&name) {
            Some(_) if only_new => return Err(ObjectStoreError::Exists(name)),
            Some(old) => assert!(
                *old == data || vela_backup::object::decode(&name, 0, old).is_err(),
                "{name} is written again with other bytes"
            ),
            None => {}
        }
        let generation = |name: &str| name.split(['/', '-']).nth(1).map(str::to_owned);
        let last = objects.keys().rfind(|it| it.starts_with("writers/"));
        if self.now() >= sent + TIMEOUT_MS || last.and_then(|it| generation(it)) > generation(&name)
        {
            self.strays.borrow_mut().insert(name.clone());
        }
        objects.insert(name, data);
        self.changes.update(|changes| changes + 1);
        Ok(())
    }
}

/// The simulated network conditions between one machine and the bucket.
#[derive(Default)]
pub struct BucketNetworkConditions {
    /// The extra latency of each request, in milliseconds.
    pub delay_ms: Cell<u64>,
    /// The bandwidth that all uploads share; 0 means unlimited.
    pub bytes_per_second: Cell<u64>,
    /// Whether the pooled connections are dead while new connections work.
    pub has_dead_pool: Cell<bool>,
    /// Whether uploads get no response while other requests do.
    pub loses_uploads: Cell<bool>,
    /// The number of uploads that have started.
    pub uploads: Cell<u64>,
    /// The time at which the simulated network link will have sent all queued bytes.
    free_ms: Cell<u64>,
}

impl BucketNetworkConditions {
    pub fn heal(&self) {
        self.delay_ms.set(0);
        self.bytes_per_second.set(0);
        self.has_dead_pool.set(false);
        self.loses_uploads.set(false);
    }

    /// Simulates the transfer of a request with a body of `bytes` bytes to the bucket.
    pub async fn carry(&self, clock: &impl Clock, mut bytes: u64) -> Result<(), ObjectStoreError> {
        self.uploads.update(|count| count + u64::from(bytes > 0));
        if self.has_dead_pool.get() || (bytes > 0 && self.loses_uploads.get()) {
            clock.sleep(SILENCE_MS).await;
            self.has_dead_pool.set(false);
            return Err(ObjectStoreError::Failed("no answer".into()));
        }
        while let (1.., rate @ 1..) = (bytes, self.bytes_per_second.get()) {
            let (step, now) = (bytes.min(rate), clock.now_ms());
            self.free_ms
                .update(|free| free.max(now) + 1000 * step / rate);
            clock.sleep(self.free_ms.get() - now).await;
            bytes -= step;
        }
        clock.sleep(self.delay_ms.get()).await;
        Ok(())
    }
}

/// A process's client for the simulated bucket.
#[derive(Clone)]
pub struct SimulatedBucketClient {
    pub store: Rc<SimulatedObjectStore>,
    /// Whether requests take no time and never fail. Used by the invariant checks.
    pub is_direct: bool,
}

impl SimulatedBucketClient {
    /// Performs a request with simulated latency and faults. The effect happens even if the process
    /// is killed meanwhile.
    async fn request<T: 'static>(
        &self,
        effect: impl FnOnce(&SimulatedObjectStore) -> Result<T, ObjectStoreError> + 'static,
    ) -> Result<T, ObjectStoreError> {
        let store = &self.store;
        if self.is_direct {
            return effect(store);
        }
        let fault = match store.fault_one_in.get() {
            _ if store.now() < store.away_until.get() => Some(0),
            0 => None,
            one_in => (store.below(one_in) == 0).then(|| store.below(3)),
        };
        let delay = match fault {
            Some(1) => TIMEOUT_MS + store.below(LATE_MS - TIMEOUT_MS),
            _ => 1 + store.below(60),
        };
        let outcome = Rc::new(Cell::new(None));
        if fault != Some(0) {
            let answer = Rc::clone(&outcome);
            let effect = move |store: &SimulatedObjectStore| answer.set(Some(effect(store)));
            store.schedule(
                store.now() + delay,
                SimObjectStoreEvent::Effect(Box::new(effect)),
            );
        }
        let wait = fault.map_or(delay + 1 + store.below(60), |_| TIMEOUT_MS);
        self.sleep(wait).await;
        let answer = outcome.take().filter(|_| fault.is_none());
        answer.unwrap_or_else(|| Err(ObjectStoreError::Failed("no answer".into())))
    }
}

impl Clock for SimulatedBucketClient {
    fn now_ms(&self) -> u64 {
        self.store.now()
    }

    fn wall_ms(&self) -> u64 {
        EPOCH_MS + self.store.now()
    }

    async fn sleep(&self, ms: u64) {
        let (until, mut is_set) = (self.store.now() + ms, false);
        poll_fn(|cx| {
            if self.is_direct || self.store.now() >= until {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut is_set, true) {
                self.store
                    .schedule(until, SimObjectStoreEvent::Wake(cx.waker().clone()));
            }
            Poll::Pending
        })
        .await;
    }
}

impl Bucket for SimulatedBucketClient {
    fn open(&self, url: &str) -> Result<Self, ObjectStoreError> {
        let (store, is_direct) = (self.store.open(url), self.is_direct || !url.is_empty());
        Ok(Self { store, is_direct })
    }

    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), ObjectStoreError> {
        let (name, sent) = (name.to_owned(), self.store.now());
        self.request(move |store| store.put(name, data, only_new, sent))
            .await
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        let name = name.to_owned();
        let is_misrouted = !self.is_direct && self.store.is_misrouted();
        let get = move |store: &SimulatedObjectStore| match is_misrouted {
            true => Err(ObjectStoreError::Absent(name)),
            false => store.answer_get(&name, range),
        };
        let (bytes, one_in) = (self.request(get).await?, self.store.fault_one_in.get());
        if self.is_direct || one_in == 0 || self.store.below(4 * one_in) > 0 {
            return Ok(bytes);
        }
        let mut garbled = bytes.to_vec();
        garbled[self.store.below(bytes.len() as u64) as usize] ^= 4;
        Ok(garbled.into())
    }

    async fn list(
        &self,
        folder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        let prefix = format!("{folder}/");
        let list = move |store: &SimulatedObjectStore| {
            let objects = store.objects.borrow();
            let names = objects.keys().filter(|it| it.starts_with(&prefix));
            Ok(names.rev().cloned().collect::<Vec<_>>())
        };
        self.request(list).await?.iter().for_each(|it| found(it));
        Ok(())
    }

    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        let name = name.to_owned();
        self.request(move |store| Ok(store.objects.borrow().contains_key(&name)))
            .await
    }

    async fn delete(&self, names: &[String]) -> Result<(), ObjectStoreError> {
        let names = names.to_vec();
        let delete = move |store: &SimulatedObjectStore| {
            for name in names.into_iter().filter(|_| !store.is_misrouted()) {
                assert!(!name.starts_with("writers/"), "the fence {name} is deleted");
                store.objects.borrow_mut().remove(&name);
            }
            store.changes.update(|changes| changes + 1);
            Ok(())
        };
        self.request(delete).await
    }
}
