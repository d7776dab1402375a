//! Cluster metadata. Reads use the broker's local copy, and changes use compare-and-set in the
//! metadata store. A change is acknowledged only after all brokers have applied it and it is in
//! this broker's journal.

mod sync;
mod writer;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use vela_metadata::Table;

pub(crate) use self::sync::synchronize;
use self::writer::lagging;
pub(crate) use self::writer::write_changes;
use crate::format::{APPLIED, LOCK, META, key};
use crate::handle::{ClusterLockGuard, ClusterNodeReplySender};
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::replica::MetadataMirror;
use crate::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
};
use crate::tasks::{LocalTaskNotifier, with_timeout_ms};

/// Maximum size of a key and its value in bytes. etcd accepts requests of up to 1.5 MiB.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Maximum number of metadata keys in a cluster. Every broker keeps all keys in memory.
pub(crate) const KEYS_MAX: usize = 1_000_000;
/// Maximum total size of all metadata keys and values, in bytes.
pub(crate) const BYTES_MAX: u64 = 256 << 20;
/// Maximum number of in-flight changes per broker. Further changes are rejected.
const CHANGES_MAX: usize = 4096;
/// Milliseconds that a change waits for live brokers to report that they have applied it.
const SPREAD_MS: u64 = 15_000;
/// Timeouts in milliseconds for the local copy of the metadata to catch up after a conflict, and
/// for acquiring the cluster lock.
const CATCH_UP_MS: u64 = 2000;
const LOCK_MS: u64 = 20_000;

/// A request to read or change metadata. A key's version is the revision of its last change, or 0
/// if the key does not exist.
#[derive(Clone, Debug)]
pub enum MetadataRequest {
    /// Reads one key. The reply is [`MetadataReply::Found`] with at most one key.
    Get(String),
    /// Lists the keys that start with a prefix. The reply is [`MetadataReply::Found`].
    List(String),
    /// Waits until this broker has applied every change that is currently in the metadata store.
    /// The reply is an empty [`MetadataReply::Found`].
    Sync,
    /// Sets or deletes a key if it has the expected version. The reply is
    /// [`MetadataReply::Changed`].
    Change {
        /// The key to change.
        key: String,
        /// The new value, or `None` to delete the key.
        value: Option<Bytes>,
        /// The expected version, or `None` to accept any version.
        expected: Option<u64>,
    },
}

/// The successful result of a [`MetadataRequest`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataReply {
    /// The matching keys in sorted order, with their values and versions.
    Found(Vec<(String, Bytes, u64)>),
    /// The change succeeded, with this metadata store revision as its version.
    Changed(u64),
}

/// The reason why a metadata request failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataError {
    /// The key has this version instead of the expected version, or the key to delete does not
    /// exist.
    Conflict(u64),
    /// The key and value together exceed this number of bytes.
    TooLarge(usize),
    /// The cluster has reached its limit on the number or total size of metadata keys.
    Exhausted(String),
    /// Too many changes are in flight.
    Crowded,
    /// The change was rejected, or its outcome is unknown.
    Unavailable(String),
    /// The cluster node has stopped.
    Closed,
}

type MetadataRequestResult = Result<MetadataReply, MetadataError>;

/// The completion callback of a metadata request. If dropped without being called, it reports
/// `MetadataError::Closed`.
pub(crate) struct MetadataCallback(Option<Box<dyn FnOnce(MetadataRequestResult) + Send>>);

impl MetadataCallback {
    pub(crate) fn new(done: impl FnOnce(MetadataRequestResult) + Send + 'static) -> Self {
        Self(Some(Box::new(done)))
    }

    fn call(&mut self, outcome: MetadataRequestResult) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }
}

impl Drop for MetadataCallback {
    fn drop(&mut self) {
        self.call(Err(MetadataError::Closed));
    }
}

/// A token for pending metadata changes. The changes count as applied on this broker once all
/// clones of the token are dropped.
#[derive(Clone, Debug)]
pub struct PendingMetadataChangeGuard {
    _pending: Arc<oneshot::Sender<()>>,
}

/// The cluster-wide metadata lock while this broker holds it. The lock is released only after all
/// changes that began under it have dropped their references.
struct AcquiredClusterLock {
    revision: u64,
    _in_use: oneshot::Sender<()>,
}

#[derive(Default)]
pub(crate) struct NodeMetadataState {
    /// The metadata revisions that were announced to the core threads and are not applied yet,
    /// oldest first. The rest of the broker bounds how far the core threads may lag.
    announced: RefCell<VecDeque<(u64, oneshot::Receiver<()>)>>,
    has_announced: LocalTaskNotifier,
    last_announced: Cell<u64>,
    /// The core threads have applied all metadata changes up to this metadata store revision.
    applied: Cell<u64>,
    changes: Cell<usize>,
    queue: writer::MetadataWriteQueue,
    syncs: sync::MetadataSyncQueue,
    /// The revision of this broker's registration that the last metadata change with an unknown
    /// outcome was conditional on. The registration is rewritten before the next change, so that
    /// the delayed change can no longer commit.
    doubted: Cell<u64>,
    /// Whether this broker is holding or acquiring the cluster lock.
    wants_lock: Cell<bool>,
    held: RefCell<Option<Rc<AcquiredClusterLock>>>,
}

/// Passes the metadata changes among `entries` to the journal and then to the rest of the broker.
/// `is_whole` means that the entries result from a full read of the metadata store.
pub(crate) fn announce<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    entries: &[KeyValueEntry],
    revision: u64,
    is_whole: bool,
) {
    let changes = entries
        .iter()
        .filter_map(|it| Some((it.key.strip_prefix(META)?, it)));
    if !is_whole && changes.clone().next().is_none() {
        return;
    }
    let keys = changes.clone().map(|(key, it)| (key, it.revision));
    node.journal.note_metadata(keys, is_whole, node.now());
    let (sender, receiver) = oneshot::channel();
    let applied = PendingMetadataChangeGuard {
        _pending: Arc::new(sender),
    };
    changes.for_each(|(key, it)| {
        node.host
            .metadata_changed(key, it.value.as_ref(), applied.clone())
    });
    node.metadata
        .announced
        .borrow_mut()
        .push_back((revision, receiver));
    node.metadata.last_announced.set(revision);
    node.metadata.has_announced.notify();
}

/// Publishes to the other brokers the revision up to which this broker has applied the metadata.
pub(crate) async fn report_applied<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    node.spawn(async |node| {
        let metadata = &node.metadata;
        loop {
            metadata
                .has_announced
                .until(|| !metadata.announced.borrow().is_empty())
                .await;
            let next = metadata.announced.borrow_mut().pop_front();
            if let Some((revision, applied)) = next {
                // No value is ever sent. The receiver completes when all `PendingMetadataChangeGuard` tokens are
                // dropped.
                let _ = applied.await;
                metadata.applied.set(revision);
                node.changed.notify();
            }
        }
    });
    let me = node.me.get();
    let is_behind = |replica: &MetadataMirror| {
        let is_registered = replica
            .brokers
            .get(&me)
            .is_some_and(|it| it.lease == node.lease.id.get());
        is_registered
            && replica.applied.get(&me).copied().unwrap_or(0) < node.metadata.applied.get()
    };
    loop {
        node.until(is_behind).await;
        let seen = node.replica.borrow().revision;
        let put = MetadataTxnOp::Put(
            key(APPLIED, me),
            node.metadata.applied.get().to_string().into(),
            Some(node.lease.id.get()),
        );
        node.wait_after_commit(seen, &node.etcd.commit(&[], &[put]).await)
            .await;
    }
}

pub(crate) fn request<H: ClusterNodeEnvironment>(
    node: &Rc<ClusterNode<H>>,
    request: MetadataRequest,
    mut done: MetadataCallback,
) {
    let replica = node.replica.borrow();
    let row =
        |(key, (value, version)): (&String, &(Bytes, u64))| (key.clone(), value.clone(), *version);
    let found = match request {
        MetadataRequest::Get(key) => Vec::from_iter(replica.metadata.get_key_value(&key).map(row)),
        MetadataRequest::List(prefix) => {
            let from = replica.metadata.range(prefix.clone()..);
            from.take_while(|(key, _)| key.starts_with(&prefix))
                .map(row)
                .collect()
        }
        MetadataRequest::Sync => return node.metadata.syncs.push(done),
        MetadataRequest::Change { .. } if node.metadata.changes.get() >= CHANGES_MAX => {
            return done.call(Err(MetadataError::Crowded));
        }
        MetadataRequest::Change {
            key,
            value,
            expected,
        } => {
            if let Some(Err(error)) = value
                .as_ref()
                .map(|value| check_room(&replica, &key, value))
            {
                return done.call(Err(error));
            }
            node.metadata.changes.update(|changes| changes + 1);
            let held = node.metadata.held.borrow().clone();
            return node.spawn(async move |node| {
                done.call(change(&node, &key, value, expected, held).await);
                node.metadata.changes.update(|changes| changes - 1);
            });
        }
    };
    done.call(Ok(MetadataReply::Found(found)));
}

fn check_room(replica: &MetadataMirror, key: &str, value: &[u8]) -> Result<(), MetadataError> {
    let before = replica.metadata.get(key).map(|(value, _)| value.len());
    let is_full = replica.metadata_bytes >= BYTES_MAX
        || (before.is_none() && replica.metadata.len() >= KEYS_MAX);
    if key.len() + value.len() > ENTRY_BYTES_MAX {
        Err(MetadataError::TooLarge(ENTRY_BYTES_MAX))
    } else if is_full
        // Intent records, which track multi-step admin calls, are exempt from the size limits
        // because deletions need them. The admin API limits their number.
        && !Table::Intent.has(key)
        && before.is_none_or(|before| value.len() > before)
    {
        Err(MetadataError::Exhausted(format!(
            "the cluster has {} keys of metadata with {} bytes, and the limits are {KEYS_MAX} and {BYTES_MAX}: delete \
             schemas (with force=true), partitioned topics or policies of topics",
            replica.metadata.len(),
            replica.metadata_bytes
        )))
    } else {
        Ok(())
    }
}

async fn change<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    name: &str,
    value: Option<Bytes>,
    expected: Option<u64>,
    held: Option<Rc<AcquiredClusterLock>>,
) -> MetadataRequestResult {
    let (key, is_deletion) = (format!("{META}{name}"), value.is_none());
    let mut checks =
        Vec::from_iter(expected.map(|version| MetadataTxnCheck::Revision(key.clone(), version)));
    checks.extend(is_deletion.then(|| MetadataTxnCheck::Exists(key.clone())));
    let op = value.map_or(MetadataTxnOp::Delete(key.clone()), |value| {
        MetadataTxnOp::Put(key, value, None)
    });
    let Some(revision) = writer::commit(node, checks, op, held).await? else {
        // Wait for the local copy of the metadata, so that the caller sees the conflicting change
        // when it reads again.
        let version = |replica: &MetadataMirror| {
            replica
                .metadata
                .get(name)
                .map_or(0, |(_, version)| *version)
        };
        let conflicts = |it: &MetadataMirror| {
            expected.is_some_and(|e| e != version(it)) || (is_deletion && version(it) == 0)
        };
        return Err(match node.until_within(CATCH_UP_MS, conflicts).await {
            true => MetadataError::Conflict(version(&node.replica.borrow())),
            // The local copy of the metadata is lagging, or the lease was briefly lost. Reporting a
            // conflict would wrongly imply that the key is already deleted.
            false => lagging(),
        });
    };
    spread(node, revision).await
}

/// Waits until the metadata change at `revision` is in this broker's write-ahead journal and
/// applied on all brokers.
async fn spread<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    revision: u64,
) -> MetadataRequestResult {
    let me = node.me.get();
    let is_everywhere = |replica: &MetadataMirror| {
        let goes_by_it = |id: &u64| {
            *id == me
                || replica
                    .applied
                    .get(id)
                    .is_some_and(|applied| *applied >= revision)
        };
        node.metadata.applied.get() >= revision && replica.brokers.keys().all(goes_by_it)
    };
    let steps = async {
        node.until(|replica| replica.revision >= revision).await;
        node.journal.commit_metadata(revision).await;
        node.until(is_everywhere).await;
    };
    let cause =
        match with_timeout_ms(node.clock(), SPREAD_MS.max(2 * node.config.lease_ms), steps).await {
            Some(()) => return Ok(MetadataReply::Changed(revision)),
            None if is_everywhere(&node.replica.borrow()) => "the bucket does not have it yet",
            None => "not all brokers have applied it",
        };
    Err(MetadataError::Unavailable(format!(
        "the change is stored, but {cause}"
    )))
}

/// Acquires the cluster lock, and holds it until the requester drops the guard or the broker's
/// lease expires.
pub(crate) async fn lock<H: ClusterNodeEnvironment>(
    node: Rc<ClusterNode<H>>,
    reply: ClusterNodeReplySender<ClusterLockGuard>,
) {
    let (me, wants) = (node.me.get(), &node.metadata.wants_lock);
    // The previous holder on this broker may not have released the lock yet.
    node.until(|_| !wants.replace(true)).await;
    let take = async {
        loop {
            node.until(|replica| replica.lock.is_none_or(|(holder, _)| holder == me))
                .await;
            let (seen, held) = (node.replica.borrow().revision, node.replica.borrow().lock);
            let check =
                MetadataTxnCheck::Revision(LOCK.into(), held.map_or(0, |(_, revision)| revision));
            let put = MetadataTxnOp::Put(
                LOCK.into(),
                me.to_string().into(),
                Some(node.lease.id.get()),
            );
            let outcome = node.etcd.commit(&[check], &[put]).await;
            // Once the local copy of the metadata has the revision of the lock's acquisition, it
            // also has all changes of the previous lock holder.
            node.wait_after_commit(seen, &outcome).await;
            if let Some(revision) = outcome.map_err(|error| error.to_string())? {
                return Ok(revision);
            }
        }
    };
    let busy = || {
        Err(format!(
            "other brokers have been changing metadata for {} s; try again",
            LOCK_MS / 1000
        ))
    };
    let outcome = with_timeout_ms(node.clock(), LOCK_MS, take)
        .await
        .unwrap_or_else(busy);
    let ((_held, released), (_in_use, unused)) = (oneshot::channel(), oneshot::channel());
    let held =
        (outcome.as_ref().ok()).map(|&revision| Rc::new(AcquiredClusterLock { revision, _in_use }));
    node.metadata.held.replace(held);
    // `_held` is dropped in either case: immediately if the reply cannot be sent, or later by the
    // lock holder.
    drop(reply.send(outcome.map(|_| ClusterLockGuard { _held })));
    let _ = released.await;
    node.metadata.held.take();
    let _ = unused.await;
    wants.set(false);
    let unlocked = unlock(&node);
    if let Err(error) = unlocked.await {
        tracing::debug!(%error, "the lock is released with the next renewal of the lease");
    }
    node.changed.notify();
}

/// Releases the cluster lock if the metadata store lists this broker as its holder but no local
/// task needs it.
pub(crate) async fn unlock<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), CoordinationStoreError> {
    let held = node
        .replica
        .borrow()
        .lock
        .filter(|(holder, _)| *holder == node.me.get());
    let Some((_, revision)) = held.filter(|_| !node.metadata.wants_lock.get()) else {
        return Ok(());
    };
    node.etcd
        .commit(
            &[MetadataTxnCheck::Revision(LOCK.into(), revision)],
            &[MetadataTxnOp::Delete(LOCK.into())],
        )
        .await
        .map(drop)
}
