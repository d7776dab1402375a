//! etcd in virtual time: revisions, transactions, leases, and watches that lag, break, or find their history compacted.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use prost::Message;
use vela_cluster::CoordinationStore;
use vela_cluster::store::{
    CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck, MetadataTxnOp,
    SERIAL_TRANSACTION_OPS_MAX, TRANSACTION_OPS_MAX,
};

use super::postgres::SimulatedPostgresState;
use super::{InjectedClusterFault, SimulatedBucketAndEtcd, SimulatedServerConnection};

/// A key's value and its etcd metadata.
#[derive(Clone, Debug)]
pub struct EtcdValue {
    pub bytes: Bytes,
    /// The revisions at which the key was created and last changed.
    pub created: u64,
    pub changed: u64,
    /// The number of times the key was set.
    pub version: u64,
    pub lease: Option<LeaseId>,
}

#[derive(Default)]
pub struct EtcdState {
    pub keys: BTreeMap<String, EtcdValue>,
    pub revision: u64,
    /// The changes of each revision that is not compacted.
    pub history: BTreeMap<u64, Vec<KeyValueEntry>>,
    /// The revision up to which the history is compacted.
    compacted: u64,
    /// The duration and expiry time of each lease, in milliseconds.
    pub(super) leases: BTreeMap<LeaseId, (u64, u64)>,
    /// The id of the most recently granted lease.
    pub granted: LeaseId,
    /// The store is unavailable until this time.
    pub away_until: u64,
    /// Until this time, a quarter of the reads are refused, as by an unreliable login service.
    pub refuses_until: u64,
    /// Whether the storage quota is exhausted, so that all puts are rejected.
    pub is_full: bool,
    /// Whether watches report only the last state of each changed key, as with PostgreSQL.
    pub(super) merges: bool,
    /// Set if the store behaves as PostgreSQL does.
    pub postgres: Option<SimulatedPostgresState>,
    watchers: Vec<Waker>,
    /// The number of times this etcd was replaced by another. A replacement breaks all watches.
    pub(super) replacements: u64,
}

impl EtcdState {
    /// Decodes the protobuf record stored under a key.
    pub fn record<M: Message + Default>(&self, key: &str) -> Option<M> {
        Some(M::decode(self.keys.get(key)?.bytes.clone()).unwrap())
    }

    pub(super) fn holds(&self, check: &MetadataTxnCheck) -> bool {
        match check {
            MetadataTxnCheck::Revision(key, revision) => {
                self.keys.get(key).map_or(0, |it| it.changed) == *revision
            }
            MetadataTxnCheck::Exists(key) => self.keys.contains_key(key),
        }
    }

    pub(super) fn read(&self, prefix: &str) -> (Vec<KeyValueEntry>, u64) {
        let entry = |(key, value): (&String, &EtcdValue)| KeyValueEntry {
            key: key.clone(),
            value: Some(value.bytes.clone()),
            revision: value.changed,
        };
        let found = self.keys.iter().filter(|(key, _)| key.starts_with(prefix));
        (found.map(entry).collect(), self.revision)
    }

    /// Applies `ops` as one revision. Returns the store's revision and the changed entries.
    pub(super) fn apply(&mut self, ops: Vec<MetadataTxnOp>) -> (u64, Vec<KeyValueEntry>) {
        let (revision, mut entries) = (self.revision + 1, Vec::new());
        let before = Vec::from_iter(ops.iter().map(
            |(MetadataTxnOp::Put(key, ..) | MetadataTxnOp::Delete(key))| {
                (key.clone(), self.keys.get(key).cloned())
            },
        ));
        for op in ops {
            let (key, value) = match op {
                MetadataTxnOp::Delete(key) if self.keys.remove(&key).is_none() => continue,
                MetadataTxnOp::Delete(key) => (key, None),
                MetadataTxnOp::Put(key, bytes, lease) => {
                    let value = EtcdValue {
                        bytes: bytes.clone(),
                        created: self.keys.get(&key).map_or(revision, |it| it.created),
                        changed: revision,
                        version: self.keys.get(&key).map_or(0, |it| it.version) + 1,
                        lease,
                    };
                    self.keys.insert(key.clone(), value);
                    (key, Some(bytes))
                }
            };
            entries.push(KeyValueEntry {
                key,
                value,
                revision,
            });
        }
        if !entries.is_empty() {
            if let Some(postgres) = &mut self.postgres {
                postgres.note_change(before);
            }
            self.revision = revision;
            self.history.insert(revision, entries.clone());
            self.stir();
        }
        (self.revision, entries)
    }

    /// Replaces this etcd with `other` at the same address. New leases get ids that were not used
    /// before.
    pub(super) fn replace(&mut self, other: Self) {
        self.stir();
        *self = Self {
            granted: self.granted,
            merges: self.merges,
            postgres: self.postgres.take().map(SimulatedPostgresState::successor),
            replacements: self.replacements + 1,
            ..other
        };
    }

    /// Wakes all watches, so that they check their connections.
    pub fn stir(&mut self) {
        self.watchers.drain(..).for_each(Waker::wake);
    }

    /// Simulates a change to a key under another prefix, followed by a compaction of the history up
    /// to that revision.
    pub fn compact(&mut self) {
        self.revision += 1;
        self.compacted = self.revision;
        self.history.clear();
    }
}

impl SimulatedBucketAndEtcd {
    /// Makes changes as one revision, and returns the revision of the store.
    fn change(&self, ops: Vec<MetadataTxnOp>) -> u64 {
        ops.iter().for_each(|op| self.check_change(op));
        let (revision, entries) = self.etcd.borrow_mut().apply(ops);
        self.note_changes(&entries);
        revision
    }

    fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: Vec<MetadataTxnOp>,
    ) -> Result<Option<u64>, CoordinationStoreError> {
        let etcd = self.etcd.borrow();
        if etcd.is_full && ops.iter().any(|op| matches!(op, MetadataTxnOp::Put(..))) {
            return Err(CoordinationStoreError::Refused(
                "database space exceeded".into(),
            ));
        }
        let is_ignored = |check: &MetadataTxnCheck| {
            let is_of_shard =
                matches!(check, MetadataTxnCheck::Revision(key, _) if key.starts_with("shards/"));
            is_of_shard && self.planted == InjectedClusterFault::UnguardedRecord
        };
        if !checks.iter().all(|it| etcd.holds(it) || is_ignored(it)) {
            return Ok(None);
        }
        let has_ended = |op: &MetadataTxnOp| matches!(op, MetadataTxnOp::Put(.., Some(id)) if !etcd.leases.contains_key(id));
        if ops.iter().any(has_ended) {
            return Err(CoordinationStoreError::Refused(
                "requested lease not found".into(),
            ));
        }
        drop(etcd);
        Ok(Some(self.change(ops)))
    }

    /// Ends a lease, and deletes its keys.
    pub fn end_lease(&self, lease: LeaseId) {
        let mut etcd = self.etcd.borrow_mut();
        etcd.leases.remove(&lease);
        let keys = etcd.keys.iter().filter(|(_, it)| it.lease == Some(lease));
        let ops = keys
            .map(|(key, _)| MetadataTxnOp::Delete(key.clone()))
            .collect();
        drop(etcd);
        self.change(ops);
    }

    /// Renews a lease for its full duration, starting at `from`. Returns `false` if the lease has
    /// expired.
    fn prolong(self: &Rc<Self>, lease: LeaseId, from: u64) -> bool {
        let mut etcd = self.etcd.borrow_mut();
        let Some((duration, end)) = etcd.leases.get_mut(&lease) else {
            return false;
        };
        *end = (*end).max(from + *duration);
        let (weak, end) = (Rc::downgrade(self), *end);
        self.store.at(end, move || {
            let Some(servers) = weak.upgrade() else {
                return;
            };
            if servers.etcd.borrow().leases.get(&lease).map(|it| it.1) == Some(end) {
                servers.end_lease(lease);
            }
        });
        true
    }

    /// Makes etcd unavailable for `ms`. With `keeps_leases`, simulates a leader election, after
    /// which all leases restart with their full duration.
    pub fn take_etcd_away(self: &Rc<Self>, ms: u64, keeps_leases: bool) {
        let mut etcd = self.etcd.borrow_mut();
        etcd.away_until = etcd.away_until.max(self.now() + ms);
        etcd.stir();
        let (leases, until) = (Vec::from_iter(etcd.leases.keys().copied()), etcd.away_until);
        drop(etcd);
        for lease in leases.into_iter().filter(|_| keeps_leases) {
            self.prolong(lease, until);
        }
    }
}

/// Asserts the limits that etcd imposes on every transaction: no duplicate keys, and a maximum
/// number of operations.
pub(super) fn check_transaction(
    checks: &[MetadataTxnCheck],
    ops: &[MetadataTxnOp],
    ops_max: usize,
) {
    let keys = ops
        .iter()
        .map(|(MetadataTxnOp::Put(key, ..) | MetadataTxnOp::Delete(key))| key);
    assert_eq!(keys.collect::<BTreeSet<_>>().len(), ops.len(), "{ops:?}");
    assert!(checks.len().max(ops.len()) <= ops_max);
}

fn merged(mut entries: Vec<KeyValueEntry>) -> Vec<KeyValueEntry> {
    let last = BTreeMap::from_iter(entries.iter().map(|it| (it.key.clone(), it.revision)));
    entries.retain(|it| last[&it.key] == it.revision);
    entries.sort_by_key(|it| (it.revision, it.key.clone()));
    entries
}

pub(super) fn no_answer() -> CoordinationStoreError {
    CoordinationStoreError::Unavailable("no answer".into())
}

impl SimulatedServerConnection {
    fn etcd_cut_until(&self) -> u64 {
        (self.cuts.etcd_until.get()).max(self.servers.etcd.borrow().away_until)
    }

    async fn ask_etcd<T: 'static>(
        &self,
        effect: impl FnOnce(&Rc<SimulatedBucketAndEtcd>) -> T + 'static,
    ) -> Result<T, CoordinationStoreError> {
        self.servers.sleep(self.cuts.etcd_delay_ms.get()).await;
        let answer = self.request(|| self.etcd_cut_until(), effect).await;
        self.servers.sleep(self.cuts.etcd_delay_ms.get()).await;
        answer.ok_or_else(no_answer)
    }

    /// Sends a request that succeeds only on the metadata store server to which this client is
    /// bound.
    async fn ask_bound<T: 'static>(
        &self,
        is_write: bool,
        effect: impl FnOnce(&Rc<SimulatedBucketAndEtcd>) -> T + 'static,
    ) -> Result<T, CoordinationStoreError> {
        let bound = self.server.get();
        if is_write {
            self.servers.await_commit().await?;
        }
        let effect = move |it: &Rc<SimulatedBucketAndEtcd>| {
            (bound.is_none() || bound == it.server_id()).then(|| effect(it))
        };
        self.ask_etcd(effect)
            .await?
            .ok_or(CoordinationStoreError::ServerChanged)
    }
}

impl CoordinationStore for SimulatedServerConnection {
    fn transaction_ops_max(&self) -> usize {
        match self.servers.etcd.borrow().postgres {
            Some(_) => SERIAL_TRANSACTION_OPS_MAX,
            None => TRANSACTION_OPS_MAX,
        }
    }

    async fn bind(&self) -> Result<Option<u64>, CoordinationStoreError> {
        if self.servers.server_id().is_some() {
            self.server.set(self.ask_etcd(|it| it.server_id()).await?);
        }
        Ok(self.server.get())
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let refuses = self.servers.now() < self.servers.etcd.borrow().refuses_until;
        if refuses && self.servers.below(4) == 0 {
            return Err(CoordinationStoreError::Refused("login failed".into()));
        }
        let prefix = prefix.to_owned();
        self.ask_bound(false, move |it| it.etcd.borrow().read(&prefix))
            .await
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        check_transaction(checks, ops, self.transaction_ops_max());
        let (checks, ops) = (checks.to_vec(), ops.to_vec());
        self.ask_bound(true, move |it| it.commit(&checks, ops))
            .await?
    }

    async fn watch(
        &self,
        mut from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        let servers = &self.servers;
        let replacements = || servers.etcd.borrow().replacements;
        let before = replacements();
        let is_cut = || servers.now() < self.etcd_cut_until() || replacements() != before;
        match self
            .ask_bound(false, move |it| it.etcd.borrow().compacted)
            .await
        {
            Ok(compacted) if from <= compacted => return CoordinationStoreError::Compacted,
            Ok(_) => {}
            Err(error) => return error,
        }
        loop {
            let has_news = poll_fn(|cx| {
                if is_cut() || servers.etcd.borrow().revision >= from {
                    return Poll::Ready(());
                }
                servers.etcd.borrow_mut().watchers.push(cx.waker().clone());
                Poll::Pending
            });
            has_news.await;
            servers.await_poll().await;
            let (changes, upto) = {
                let etcd = servers.etcd.borrow();
                // The compaction's own revision has no change under this prefix, so only earlier
                // revisions are lost.
                if from < etcd.compacted {
                    return CoordinationStoreError::Compacted;
                }
                let changes = etcd.history.range(from..).map(|(_, it)| it.clone());
                (Vec::from_iter(changes), etcd.revision)
            };
            let lag = [servers.latency_ms, 8000][usize::from(servers.is_unlucky())];
            servers.sleep(1 + servers.below(lag)).await;
            if is_cut() || servers.is_unlucky() {
                return no_answer();
            }
            let changes = match servers.etcd.borrow().merges && !changes.is_empty() {
                true => vec![merged(changes.concat())],
                false => changes,
            };
            for revisions in changes.chunks(1 + servers.below(3) as usize) {
                apply(revisions.concat());
                servers.sleep(servers.below(2)).await;
            }
            from = upto + 1;
        }
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        let grant = move |servers: &Rc<SimulatedBucketAndEtcd>| {
            let mut etcd = servers.etcd.borrow_mut();
            etcd.granted += 1;
            let lease = etcd.granted;
            etcd.leases.insert(lease, (seconds * 1000, 0));
            drop(etcd);
            servers.prolong(lease, servers.now());
            lease
        };
        self.ask_etcd(grant).await
    }

    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        self.ask_etcd(move |it| it.prolong(lease, it.now())).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        self.ask_etcd(move |it| it.end_lease(lease)).await
    }
}
