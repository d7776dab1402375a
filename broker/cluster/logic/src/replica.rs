//! A broker's local, in-memory copy (replica) of all its cluster's keys in the metadata store, kept
//! current by a watch. The copy may lag, so every change based on it is a compare-and-set.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;

use crate::format::{
    self, BrokerLoadRecord, BrokerRecord, ClusterRecord, JournalRecord, ShardRecord,
};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, ClusterNodeExitReason, RETRY_MS};
use crate::points::{COUNTER, RestorePointIdSequence};
use crate::store::{CoordinationStore, CoordinationStoreError, KeyValueEntry};
use crate::stuck::{DamagedShardsRecord, STUCK};
use crate::{
    BrokerId, ClusterMember, ClusterMembershipView, ShardOwnershipState, metadata, repair,
};

/// A record, and the revision of its last change.
pub(crate) type RecordWithRevision<T> = (T, u64);

#[derive(Default)]
pub(crate) struct MetadataMirror {
    /// The metadata store revision up to which this local copy has all changes, or 0 before the
    /// first read.
    pub(crate) revision: u64,
    pub(crate) cluster: RecordWithRevision<ClusterRecord>,
    pub(crate) counter: RecordWithRevision<RestorePointIdSequence>,
    /// The highest broker id that has been assigned.
    pub(crate) starts: BrokerId,
    pub(crate) brokers: BTreeMap<BrokerId, BrokerRecord>,
    /// The revision of each record in `brokers`.
    pub(crate) registrations: BTreeMap<BrokerId, u64>,
    pub(crate) journals: BTreeMap<BrokerId, RecordWithRevision<JournalRecord>>,
    /// The shard records, indexed by shard number. An undecodable record is `None`, and no broker
    /// touches that shard.
    pub(crate) shards: Vec<Option<RecordWithRevision<ShardRecord>>>,
    /// The metadata revision that each live broker has applied.
    pub(crate) applied: BTreeMap<BrokerId, u64>,
    /// Each shard's write rate in bytes per second. A shard keeps its rate when it moves.
    pub(crate) rates: Vec<u64>,
    /// The current request of a running `vela repair`.
    pub(crate) repair: Option<RecordWithRevision<repair::RepairRequestToBrokers>>,
    pub(crate) stuck: BTreeMap<BrokerId, DamagedShardsRecord>,
    pub(crate) lock: Option<RecordWithRevision<BrokerId>>,
    pub(crate) metadata: BTreeMap<String, RecordWithRevision<Bytes>>,
    pub(crate) metadata_bytes: u64,
    /// The URL of the `journalUrl` store that a broker of the cluster has initialized.
    pub(crate) journal_store: Option<Bytes>,
}

/// Parses a value that holds one decimal number.
pub(crate) fn number(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Decodes the record in `entry`. Returns `None` if the key was deleted or its value cannot be
/// decoded.
pub(crate) fn record<M: Message + Default>(entry: &KeyValueEntry) -> Option<M> {
    let record = M::decode(entry.value.clone()?);
    let complain = |error: &_| tracing::error!(key = entry.key, %error, "a key of the cluster in the metadata store cannot be read");
    record.inspect_err(complain).ok()
}

/// Parses the last assigned broker id from the entry of the `starts` key.
pub(crate) fn starts_in(entry: &KeyValueEntry) -> BrokerId {
    let value = entry.value.as_deref();
    value.and_then(format::parse_starts).unwrap_or(0)
}

fn set<T>(map: &mut BTreeMap<BrokerId, T>, id: BrokerId, value: Option<T>) {
    match value {
        Some(value) => map.insert(id, value),
        None => map.remove(&id),
    };
}

impl MetadataMirror {
    pub(crate) fn new(shards: u32) -> Self {
        let mut unused = ShardRecord::default();
        let unused = |shard| {
            unused.manifest.shard = shard;
            Some((unused.clone(), 0))
        };
        Self {
            shards: (0..shards).map(unused).collect(),
            rates: vec![0; shards as usize],
            ..Self::default()
        }
    }

    pub(crate) fn apply(&mut self, entry: &KeyValueEntry) {
        let (key, revision) = (&entry.key, entry.revision);
        let (prefix, rest) = key.split_at(key.find('/').map_or(key.len(), |slash| slash + 1));
        let value = entry.value.as_deref().and_then(number);
        match (prefix, rest.parse::<u64>()) {
            (format::META, _) => {
                self.set_metadata(rest, entry.value.clone().map(|value| (value, revision)))
            }
            (format::CLUSTER, _) => self.cluster = (record(entry).unwrap_or_default(), revision),
            (COUNTER, _) => self.counter = (record(entry).unwrap_or_default(), revision),
            (format::STARTS, _) => self.starts = starts_in(entry),
            (repair::REPAIR, _) => self.repair = record(entry).map(|it| (it, revision)),
            (format::JOURNAL_STORE, _) => self.journal_store = entry.value.clone(),
            (format::LOCK, _) => self.lock = value.map(|holder| (holder, revision)),
            (format::BROKERS, Ok(id)) => {
                set(&mut self.brokers, id, record(entry));
                set(
                    &mut self.registrations,
                    id,
                    entry.value.as_ref().map(|_| revision),
                );
            }
            (format::JOURNALS, Ok(id)) => set(
                &mut self.journals,
                id,
                record(entry).map(|it| (it, revision)),
            ),
            (STUCK, Ok(id)) => set(&mut self.stuck, id, record(entry)),
            (format::APPLIED, Ok(id)) => set(&mut self.applied, id, value),
            (format::SHARDS, Ok(shard)) => {
                if let Some(slot) = self.shards.get_mut(shard as usize) {
                    *slot = record(entry).map(|it| (it, revision));
                }
            }
            (format::LOADS, Ok(_)) => {
                for (shard, rate) in record::<BrokerLoadRecord>(entry).unwrap_or_default().rates {
                    self.rates
                        .get_mut(shard as usize)
                        .into_iter()
                        .for_each(|it| *it = rate);
                }
            }
            _ => {}
        }
    }

    fn set_metadata(&mut self, key: &str, value: Option<RecordWithRevision<Bytes>>) {
        let size = |value: Option<&RecordWithRevision<Bytes>>| {
            value.map_or(0, |(value, _)| (key.len() + value.len()) as u64)
        };
        self.metadata_bytes =
            self.metadata_bytes + size(value.as_ref()) - size(self.metadata.get(key));
        match value {
            Some(value) => self.metadata.insert(key.to_owned(), value),
            None => self.metadata.remove(key),
        };
    }

    /// Clears all state except the `meta/` keys (policies, schemas and the like). Returns the
    /// entries to apply so that this local copy matches the full snapshot `entries`.
    fn reset(&mut self, mut entries: Vec<KeyValueEntry>, revision: u64) -> Vec<KeyValueEntry> {
        let keys: BTreeSet<_> = entries
            .iter()
            .filter_map(|it| it.key.strip_prefix(format::META))
            .collect();
        let gone = self
            .metadata
            .keys()
            .filter(|key| !keys.contains(key.as_str()));
        let deletion = |key| KeyValueEntry {
            key: format!("{}{key}", format::META),
            value: None,
            revision,
        };
        let deletions: Vec<_> = gone.map(deletion).collect();
        entries.retain(|entry| {
            let known = entry
                .key
                .strip_prefix(format::META)
                .and_then(|key| self.metadata.get(key));
            known.is_none_or(|(_, revision)| *revision != entry.revision)
        });
        *self = Self {
            metadata: std::mem::take(&mut self.metadata),
            metadata_bytes: self.metadata_bytes,
            ..Self::new(self.shards.len() as u32)
        };
        entries.extend(deletions);
        entries
    }

    pub(crate) fn shard(&self, number: u32) -> Option<&RecordWithRevision<ShardRecord>> {
        self.shards.get(number as usize)?.as_ref()
    }

    /// The records of all shards.
    pub(crate) fn records(&self) -> impl Iterator<Item = &RecordWithRevision<ShardRecord>> {
        self.shards.iter().flatten()
    }

    /// Returns whether a broker has a lease and has reported its applied metadata revision.
    fn is_ready(&self, id: BrokerId) -> bool {
        self.brokers.contains_key(&id) && self.applied.contains_key(&id)
    }

    /// Returns the leader, which is the oldest ready broker. It is safe for two brokers to consider
    /// themselves the leader.
    pub(crate) fn leader(&self) -> Option<BrokerId> {
        self.brokers.keys().copied().find(|id| self.is_ready(*id))
    }

    /// Whether a live broker has this name.
    pub(crate) fn has_broker(&self, name: &str) -> bool {
        self.brokers.values().any(|broker| broker.name == name)
    }

    pub(crate) fn takes_shards(&self, id: BrokerId) -> bool {
        self.is_ready(id) && self.brokers.get(&id).is_some_and(|broker| !broker.leaving)
    }

    /// Returns the brokers that accept shards: those that are ready and not leaving.
    pub(crate) fn brokers_accepting_shards(&self) -> impl Iterator<Item = BrokerId> {
        self.brokers
            .keys()
            .copied()
            .filter(|id| self.takes_shards(*id))
    }

    /// Returns whether a running repair has requested that no broker own the shard.
    pub(crate) fn is_under_repair(&self, shard: u32) -> bool {
        (self.repair.as_ref()).is_some_and(|(it, _)| it.take == Some(shard))
    }

    /// Returns the broker that a shard is moving to, unless that broker is dead or leaving.
    pub(crate) fn move_target(&self, record: &ShardRecord) -> Option<BrokerId> {
        let next = (!self.is_under_repair(record.manifest.shard)).then_some(record.next);
        next.filter(|next| *next != record.owner && self.takes_shards(*next))
    }

    fn view(&self, me: BrokerId, own: &BrokerRecord) -> ClusterMembershipView {
        let mut brokers: BTreeMap<_, _> = self
            .brokers
            .iter()
            .map(|(id, broker)| (*id, broker))
            .collect();
        brokers.entry(me).or_insert(own);
        let member = |(id, broker): (&BrokerId, &&BrokerRecord)| ClusterMember {
            id: *id,
            name: broker.name.clone(),
            address: broker.address.clone(),
            leaving: broker.leaving,
        };
        let placement = |(record, _): &RecordWithRevision<ShardRecord>| ShardOwnershipState {
            owner: Some(record.owner).filter(|owner| brokers.contains_key(owner)),
            next: self.move_target(record),
            epoch: record.manifest.epoch,
        };
        ClusterMembershipView {
            me,
            format: self.cluster.0.written_format(),
            members: brokers.iter().map(member).collect(),
            shards: (self
                .shards
                .iter()
                .map(|it| it.as_ref().map(placement).unwrap_or_default()))
            .collect(),
        }
    }
}

/// Returns whether a broken watch may resume at its last revision. If etcd was restored from a
/// backup in the meantime, resuming would skip changes. Reading the rollback-detection key `stamp`
/// fails in that case, unless a newly started broker has rewritten the key. To detect such a
/// broker, the broker id counter `starts` is checked too.
async fn can_resume<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<bool, CoordinationStoreError> {
    node.etcd.read(format::STAMP).await?;
    let (starts, _) = node.etcd.read(format::STARTS).await?;
    Ok(starts.first().map(starts_in) == Some(node.replica.borrow().starts))
}

/// Keeps the local copy of the cluster metadata current, and notifies the rest of the broker of
/// changes.
pub(crate) async fn follow<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (mut view, mut is_current) = (ClusterMembershipView::default(), false);
    let mut term = 0;
    loop {
        let attempt = async {
            // Reload everything after a database failover: the new PostgreSQL server may lack
            // changes of leased keys, which the rollback-detection key `stamp` does not cover.
            is_current &= std::mem::replace(&mut term, node.etcd.guard().term()) == term;
            if !is_current || !can_resume(&node).await? {
                let (entries, revision) = node.etcd.read("").await?;
                let entries = node.replica.borrow_mut().reset(entries, revision);
                apply(&node, &entries, revision, &mut view);
                is_current = true;
            }
            let from = node.replica.borrow().revision + 1;
            let mut changed = |entries: Vec<KeyValueEntry>| {
                if let Some(revision) = entries.last().map(|entry| entry.revision) {
                    apply(&node, &entries, revision, &mut view);
                }
            };
            Ok(node.etcd.watch(from, &mut changed).await)
        };
        let (Ok(error) | Err(error)) = attempt.await;
        is_current &= error != CoordinationStoreError::Compacted;
        node.sleep(RETRY_MS).await;
    }
}

fn apply<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    entries: &[KeyValueEntry],
    revision: u64,
    view: &mut ClusterMembershipView,
) {
    let (mut replica, me) = (node.replica.borrow_mut(), node.me.get());
    let is_whole = std::mem::replace(&mut replica.revision, revision) == 0;
    entries.iter().for_each(|entry| replica.apply(entry));
    let is_taken = replica
        .journals
        .get(&me)
        .is_none_or(|(journal, _)| journal.taken);
    let current = replica.view(me, &node.lease.record(&node.config));
    drop(replica);
    if is_taken && !node.lease.has_closed.get() {
        return node.end(ClusterNodeExitReason::Fenced(
            "its lease had ended, and another broker is taking over its shards".into(),
        ));
    }
    metadata::announce(node, entries, revision, is_whole);
    if current != *view {
        view.clone_from(&current);
        node.host.view_changed(current);
    }
    node.changed.notify();
}
