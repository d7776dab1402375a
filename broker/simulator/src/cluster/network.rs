//! The simulated network between a broker process and the bucket and etcd. A request's effect and
//! its response are separate steps, and either may be late or lost.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use vela_backup::{Bucket, BucketStatus, Clock, ObjectStoreError};
use vela_cluster::format::{BucketFileId, journal_name, parse_journal_name};

use super::database::{self, SimJournalStoreConnection};
use super::{InjectedClusterFault, SimulatedProcess, etcd, judge};
use crate::bucket::{self, BucketNetworkConditions, EPOCH_MS, SimulatedObjectStore};

/// Maximum time until a request without a response fails, in milliseconds.
const TIMEOUT_MS: u64 = 2000;
/// A request that has timed out takes effect within this many milliseconds, if at all. This is
/// longer than a shard's new owner waits before it deletes orphaned objects.
const LATE_MS: u64 = 90_000;

/// The simulated bucket and etcd, and the state of the invariant checks on them.
pub struct SimulatedBucketAndEtcd {
    /// The object store, which also holds the virtual clock, the random number generator and the
    /// fault rate.
    pub store: Rc<SimulatedObjectStore>,
    pub etcd: RefCell<etcd::EtcdState>,
    pub books: RefCell<judge::InvariantCheckState>,
    /// The maximum one-way latency of a request, in milliseconds.
    pub latency_ms: u64,
    pub planted: InjectedClusterFault,
    /// When the last of the requests that were sent so far takes effect.
    pub last_effect: Cell<u64>,
    /// The brokers that accept calls from other brokers, by id.
    pub(super) listeners: RefCell<BTreeMap<u64, Weak<SimulatedProcess>>>,
}

impl SimulatedBucketAndEtcd {
    pub(super) fn new(seed: u64, latency_ms: u64, planted: InjectedClusterFault) -> Rc<Self> {
        Rc::new(Self {
            store: SimulatedObjectStore::new(seed),
            etcd: RefCell::default(),
            books: RefCell::default(),
            latency_ms,
            planted,
            last_effect: Cell::new(0),
            listeners: RefCell::default(),
        })
    }

    /// Returns whether a broker's start was refused because a restore has replaced its etcd, or
    /// must replace it.
    pub(super) fn is_due_to_restore(&self, refusal: &str) -> bool {
        refusal.contains("the metadata store is older")
            && (!self.names("generations").is_empty() || self.books.borrow().is_etcd_behind)
    }

    fn get_altered(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, ObjectStoreError> {
        let Some(altered) = self.books.borrow().altered.get(name).cloned() else {
            return self.store.answer_get(name, range);
        };
        self.count("reads of altered objects");
        let bytes = altered.ok_or_else(|| ObjectStoreError::Absent(name.to_owned()))?;
        match range.map(|it| it.start as usize..bytes.len().min(it.end as usize)) {
            Some(range) if range.is_empty() => Err(ObjectStoreError::Damaged(name.to_owned())),
            Some(range) => Ok(bytes.slice(range)),
            None => Ok(bytes),
        }
    }

    pub fn now(&self) -> u64 {
        self.store.now()
    }

    pub fn below(&self, n: u64) -> u64 {
        self.store.below(n)
    }

    /// Returns `true` at random, with the configured probability of a request failure.
    pub(super) fn is_unlucky(&self) -> bool {
        let one_in = self.store.fault_one_in.get();
        one_in > 0 && self.below(one_in) == 0
    }

    pub async fn sleep(&self, ms: u64) {
        let (store, is_direct) = (Rc::clone(&self.store), false);
        bucket::SimulatedBucketClient { store, is_direct }
            .sleep(ms)
            .await;
    }

    fn shuffled(&self, mut names: Vec<String>) -> Vec<String> {
        (1..names.len()).for_each(|at| names.swap(at, self.below(at as u64 + 1) as usize));
        names
    }

    pub(super) fn names(&self, folder: &str) -> BTreeSet<String> {
        let (objects, prefix) = (self.store.objects.borrow(), format!("{folder}/"));
        let names = objects.range(prefix.clone()..).map(|(name, _)| name);
        let names = names.take_while(|name| name.starts_with(&prefix));
        names.cloned().collect()
    }

    pub(super) fn put(
        &self,
        name: String,
        data: Bytes,
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        match self.store.objects.borrow().get(&name) {
            Some(_) if only_new && self.planted == InjectedClusterFault::UnguardedObject => {}
            Some(_) if only_new => return Err(ObjectStoreError::Exists(name)),
            // A repair replaces damaged cluster markers, end markers of write-ahead journals, and
            // copies of restore point metadata.
            Some(_) if !self.is_judged() && !name.starts_with("shards/") => {}
            Some(old) => assert!(
                *self.books.borrow().undamaged.get(&name).unwrap_or(old) == data,
                "{name} is written again with other bytes"
            ),
            None => {}
        }
        self.note_put(&name, &data);
        self.store
            .objects
            .borrow_mut()
            .insert(name.clone(), data.clone());
        self.note_stored(&name, &data);
        if let Some((shard, new @ BucketFileId::Checkpoint(..))) = judge::parse_file(&name)
            && self.planted == InjectedClusterFault::DeletionBeforeCommit
        {
            let names = self.names(&format!("shards/{shard:04}")).into_iter();
            let is_older = |file| matches!(file, BucketFileId::Checkpoint(..)) && file < new;
            let older = names.filter(|name| BucketFileId::parse(shard, name).is_some_and(is_older));
            self.delete(&Vec::from_iter(older));
        }
        Ok(())
    }

    pub(super) fn delete(&self, names: &[String]) {
        names.iter().for_each(|name| self.check_deletion(name));
        self.remove(names);
        if self.planted == InjectedClusterFault::SweptFence {
            let ends = self.books.borrow().ends.clone().into_iter();
            self.remove(&Vec::from_iter(ends.map(|(id, n)| journal_name(id, n))));
        }
    }

    fn remove(&self, names: &[String]) {
        let exists = |name: &&String| self.store.objects.borrow_mut().remove(*name).is_some();
        let deleted = Vec::from_iter(names.iter().filter(exists));
        self.check_points(&deleted);
        self.note_deleted(&deleted);
    }
}

/// A machine's network faults: until when each server is unreachable, and how slow the path to the
/// bucket is.
#[derive(Default)]
pub struct NetworkFaults {
    pub route: BucketNetworkConditions,
    /// The bucket status that the machine's brokers have reported.
    pub status: RefCell<BucketStatus>,
    pub bucket_until: Cell<u64>,
    /// The percentage of requests that the bucket rejects immediately, as with 503 SlowDown.
    pub throttled_percent: Cell<u64>,
    pub database_until: Cell<u64>,
    /// If set, the machine reaches this store instead of the database: a former primary that still
    /// accepts commits.
    pub fork: RefCell<Option<Rc<SimulatedObjectStore>>>,
    pub etcd_until: Cell<u64>,
    /// The extra one-way latency to etcd, in milliseconds.
    pub etcd_delay_ms: Cell<u64>,
    /// The names of the brokers that this machine cannot connect to.
    pub unreachable: RefCell<BTreeSet<String>>,
}

/// A broker process's connection to the simulated servers.
#[derive(Clone)]
pub struct SimulatedServerConnection {
    pub servers: Rc<SimulatedBucketAndEtcd>,
    pub cuts: Rc<NetworkFaults>,
    /// How far the process's wall clock is ahead, in milliseconds.
    pub skew_ms: u64,
    /// The URL of the object store that this client reaches; empty for the main bucket.
    pub url: String,
    /// The id of the metadata store server to which this client is bound.
    pub server: Cell<Option<u64>>,
}

impl SimulatedServerConnection {
    pub fn new(servers: &Rc<SimulatedBucketAndEtcd>) -> Self {
        Self {
            servers: Rc::clone(servers),
            cuts: Rc::default(),
            skew_ms: 0,
            url: String::new(),
            server: Cell::new(None),
        }
    }

    fn other(&self) -> Option<SimJournalStoreConnection<'_>> {
        (!self.url.is_empty()).then_some(SimJournalStoreConnection(self))
    }

    /// Performs a request with simulated latency and faults. Returns `None` if no response arrived.
    /// The effect happens even if the process is killed meanwhile.
    pub(super) async fn request<T: 'static>(
        &self,
        cut_until: impl Fn() -> u64,
        effect: impl FnOnce(&Rc<SimulatedBucketAndEtcd>) -> T + 'static,
    ) -> Option<T> {
        let servers = &self.servers;
        let trip = || 1 + servers.below(self.other().map_or(servers.latency_ms, |_| 3));
        let late = || servers.below([3000, 3000, 15_000, LATE_MS][servers.below(4) as usize]);
        // The delays until the simulated request takes effect and until its response arrives;
        // `None` means never.
        let (effect_ms, answer_ms) = match servers.is_unlucky().then(|| servers.below(4)) {
            _ if servers.now() < cut_until() => ((servers.below(8) == 0).then(late), None),
            None => (Some(trip()), Some(trip())),
            Some(0) => (None, None),
            Some(1) => (Some(late()), None),
            Some(2) => (Some(trip()), None),
            Some(_) => (Some(servers.below(900)), Some(1 + servers.below(900))),
        };
        let outcome = Rc::new(Cell::new(None));
        if let Some(ms) = effect_ms {
            let (there, answer) = (Rc::downgrade(servers), Rc::clone(&outcome));
            let effect = move || answer.set(there.upgrade().as_ref().map(effect));
            servers.store.at(servers.now() + ms, effect);
            servers
                .last_effect
                .update(|last| last.max(servers.now() + ms));
        }
        let Some((there, back)) = effect_ms.zip(answer_ms) else {
            // Without a response, the request fails either quickly (a connection reset) or after
            // the timeout.
            let wait = [trip(), TIMEOUT_MS][servers.below(2) as usize];
            servers.sleep(wait).await;
            return None;
        };
        servers.sleep(there + back).await;
        outcome.take().filter(|_| servers.now() >= cut_until())
    }

    async fn ask_bucket<T: 'static>(
        &self,
        bytes: u64,
        effect: impl FnOnce(&Rc<SimulatedBucketAndEtcd>) -> Result<T, ObjectStoreError> + 'static,
    ) -> Result<T, ObjectStoreError> {
        self.cuts.route.carry(self, bytes).await?;
        let throttled = self.cuts.throttled_percent.get();
        if throttled > 0 && self.servers.below(100) < throttled {
            self.sleep(self.servers.latency_ms).await;
            return Err(ObjectStoreError::Failed("503 Slow Down".into()));
        }
        let cut_until = || (self.cuts.bucket_until.get()).max(self.servers.store.away_until.get());
        let answer = self.request(cut_until, effect).await;
        answer.unwrap_or_else(|| Err(ObjectStoreError::Failed("no answer".into())))
    }
}

impl Clock for SimulatedServerConnection {
    fn now_ms(&self) -> u64 {
        self.servers.now()
    }

    fn wall_ms(&self) -> u64 {
        EPOCH_MS + self.skew_ms + self.servers.now()
    }

    async fn sleep(&self, ms: u64) {
        self.servers.sleep(ms).await;
    }
}

impl Bucket for SimulatedServerConnection {
    fn open(&self, url: &str) -> Result<Self, ObjectStoreError> {
        let url = url.to_owned();
        Ok(Self {
            url,
            ..self.clone()
        })
    }

    async fn put(
        &self,
        name: &str,
        mut data: Bytes,
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        if let Some(other) = self.other() {
            return other.put(name.into(), data, only_new, Vec::new()).await;
        }
        if database::plant(&self.servers, name, &mut data) {
            return Ok(());
        }
        let (own, bytes) = (name.to_owned(), data.len() as u64);
        let put = move |servers: &Rc<SimulatedBucketAndEtcd>| servers.put(own, data, only_new);
        let outcome = self.ask_bucket(bytes, put).await;
        let has_next = |(id, number): (u64, u64)| {
            let objects = self.servers.store.objects.borrow();
            objects.contains_key(&journal_name(id, number + 1))
        };
        let skips = self.servers.planted == InjectedClusterFault::ReceiptBeyondGap
            && matches!(outcome, Err(ObjectStoreError::Failed(_)))
            && parse_journal_name(name).is_some_and(has_next);
        if skips { Ok(()) } else { outcome }
    }

    async fn append(
        &self,
        name: &str,
        pieces: &[Bytes],
        earlier: &[String],
    ) -> Result<(), ObjectStoreError> {
        match self
            .other()
            .filter(|_| self.url.starts_with(database::DATABASE))
        {
            Some(other) => {
                other
                    .put(name.into(), pieces.concat().into(), true, earlier.to_vec())
                    .await
            }
            None => self.put_pieces(name, pieces, true).await,
        }
    }

    async fn get_range(
        &self,
        first: &str,
        last: &str,
        bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, ObjectStoreError> {
        match self
            .other()
            .filter(|_| self.url.starts_with(database::DATABASE))
        {
            Some(other) => other.get_range(first.into()..=last.into(), bytes_max).await,
            None => Ok(Vec::new()),
        }
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        if let Some(other) = self.other() {
            return other.get(name.into(), range).await;
        }
        let (own, servers) = (name.to_owned(), &self.servers);
        let get = move |servers: &Rc<SimulatedBucketAndEtcd>| match servers.store.is_misrouted() {
            true => Err(ObjectStoreError::Absent(own)),
            false => servers.get_altered(&own, range),
        };
        let bytes = self.ask_bucket(0, get).await?;
        // Corrupt only journal objects: a shard's file that is corrupted on the last retry would be
        // treated as damaged.
        if parse_journal_name(name).is_none() || !servers.is_unlucky() {
            return Ok(bytes);
        }
        let mut garbled = bytes.to_vec();
        garbled[servers.below(bytes.len() as u64) as usize] ^= 4;
        Ok(garbled.into())
    }

    /// Lists a folder in arbitrary order. Listing takes time, so an object that is created or
    /// deleted meanwhile may or may not appear.
    async fn list(
        &self,
        folder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        if let Some(other) = self.other() {
            let names = other.names(format!("{folder}/")).await;
            return names.map(|all| all.iter().for_each(|it| found(it)));
        }
        let look = async || {
            let folder = folder.to_owned();
            self.ask_bucket(0, move |it| Ok(it.names(&folder))).await
        };
        let (before, after) = (look().await?, look().await?);
        let changed = before.symmetric_difference(&after);
        let some = changed.filter(|_| self.servers.below(2) == 0);
        let is_there =
            |name: &&String| self.servers.books.borrow().altered.get(*name) != Some(&None);
        let names = before
            .intersection(&after)
            .chain(some)
            .filter(is_there)
            .cloned()
            .collect();
        self.servers.shuffled(names).iter().for_each(|it| found(it));
        Ok(())
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        let mut later = |name: &str| {
            if name > after {
                found(name);
            }
        };
        self.list(folder, &mut later).await
    }

    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        let name = name.to_owned();
        if let Some(other) = self.other() {
            return Ok(other.names(name.clone()).await?.contains(&name));
        }
        self.ask_bucket(0, move |it| {
            let is_lost = it.books.borrow().altered.get(&name) == Some(&None);
            Ok(!is_lost && it.store.objects.borrow().contains_key(&name))
        })
        .await
    }

    fn change_status(&self, change: impl FnOnce(&mut BucketStatus)) {
        let mut status = self.cuts.status.borrow_mut();
        change(&mut status);
        let is_right = status.missing_objects == 0 || self.servers.is_tampered_with();
        assert!(is_right, "a false alarm: {:?}", status.loss);
    }

    fn reconnect(&self) {
        if self.url.is_empty() {
            self.cuts.route.has_dead_pool.set(false);
        }
    }

    /// Objects are deleted in any order, and a failure may leave some.
    async fn delete(&self, names: &[String]) -> Result<(), ObjectStoreError> {
        let names = self.servers.shuffled(names.to_vec());
        if let Some(other) = self.other() {
            return other.delete(names).await;
        }
        for half in names.chunks(names.len().div_ceil(2).max(1)) {
            let half = half.to_vec();
            let delete = move |servers: &Rc<SimulatedBucketAndEtcd>| {
                servers.delete(&half);
                Ok(())
            };
            self.ask_bucket(0, delete).await?;
        }
        Ok(())
    }
}
