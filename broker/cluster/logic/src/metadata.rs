//! Metadata in etcd: read from the replica, changed by compare-and-set, and in force everywhere before it is answered.
//! By then it is in this broker's journal too.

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
use crate::handle::{Lock, Reply};
use crate::host::Host;
use crate::node::Node;
use crate::replica::Replica;
use crate::store::{Check, CoordinationStore, Entry, Op, StoreError};
use crate::tasks::{Signal, within};

/// Bytes of a key and its value. etcd takes requests of 1.5 MiB.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Keys of metadata in a cluster. Every broker has them all in memory.
pub(crate) const KEYS_MAX: usize = 1_000_000;
/// Bytes of those keys and their values.
pub(crate) const BYTES_MAX: u64 = 256 << 20;
/// Changes that one broker has under way; further ones are refused.
const CHANGES_MAX: usize = 1024;
/// How long a change waits for brokers that renew their lease and do not report, milliseconds.
const SPREAD_MS: u64 = 15_000;
/// How long the replica is waited for after a conflict, and the lock, milliseconds.
const CATCH_UP_MS: u64 = 2000;
const LOCK_MS: u64 = 20_000;
/// How long a report of the applied revision waits to share a transaction with queued changes, milliseconds.
const SHARE_MS: u64 = 100;

/// A request about metadata. A version is the revision of a key's last change; 0 stands for a key that does not exist.
#[derive(Clone, Debug)]
pub enum MetadataRequest {
    /// Answered by [`MetadataReply::Found`], with one key at most.
    Get(String),
    /// The keys that begin with a prefix. Answered by [`MetadataReply::Found`].
    List(String),
    /// Waits until this broker has applied every change that the store has now. Answered by [`MetadataReply::Found`], without keys.
    Sync,
    /// Sets or deletes a key, if it has the expected version. Answered by [`MetadataReply::Changed`].
    Change {
        /// The key.
        key: String,
        /// `None` deletes it.
        value: Option<Bytes>,
        /// `None`: any.
        expected: Option<u64>,
    },
}

/// See [`MetadataRequest`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataReply {
    /// Keys in order, with their values and versions.
    Found(Vec<(String, Bytes, u64)>),
    /// The version of the change.
    Changed(u64),
}

/// Why a request about metadata has failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataError {
    /// The key has this version and not the expected one, or is to be deleted and does not exist.
    Conflict(u64),
    /// Key and value have more than so many bytes.
    TooLarge(usize),
    /// The cluster has as many keys or bytes as it may have.
    Exhausted(String),
    /// Too many changes are under way.
    Crowded,
    /// The change was refused, or its outcome is unknown.
    Unavailable(String),
    /// The node has ended.
    Closed,
}

type Outcome = Result<MetadataReply, MetadataError>;

/// Whom to tell the outcome of a request. If it is dropped, it reports that the node has ended.
pub(crate) struct Done(Option<Box<dyn FnOnce(Outcome) + Send>>);

impl Done {
    pub(crate) fn new(done: impl FnOnce(Outcome) + Send + 'static) -> Self {
        Self(Some(Box::new(done)))
    }

    fn call(&mut self, outcome: Outcome) {
        if let Some(done) = self.0.take() {
            done(outcome);
        }
    }
}

impl Drop for Done {
    fn drop(&mut self) {
        self.call(Err(MetadataError::Closed));
    }
}

/// Changes are in force on a broker when all clones of this are dropped.
#[derive(Clone, Debug)]
pub struct Applied {
    _pending: Arc<oneshot::Sender<()>>,
}

/// The lock as this broker has taken it. It is released when the changes that have begun under it have dropped this too.
struct Held {
    revision: u64,
    _in_use: oneshot::Sender<()>,
}

#[derive(Default)]
pub(crate) struct Metadata {
    /// Revisions that the cores were told of, oldest first. The host bounds how far they may lag.
    announced: RefCell<VecDeque<(u64, oneshot::Receiver<()>)>>,
    has_announced: Signal,
    last_announced: Cell<u64>,
    /// The cores go by all metadata up to this revision.
    applied: Cell<u64>,
    changes: Cell<usize>,
    queue: writer::Queue,
    syncs: sync::Queue,
    /// A change that depends on this revision of the broker's record has had an unknown outcome.
    doubted: Cell<u64>,
    /// The lock is in use here, or is being taken.
    wants_lock: Cell<bool>,
    held: RefCell<Option<Rc<Held>>>,
}

/// Tells the journal and then the host of the changes of metadata among `entries`.
/// `is_whole`: they end a read of everything.
pub(crate) fn announce<H: Host>(node: &Node<H>, entries: &[Entry], revision: u64, is_whole: bool) {
    let changes = entries
        .iter()
        .filter_map(|it| Some((it.key.strip_prefix(META)?, it)));
    if !is_whole && changes.clone().next().is_none() {
        return;
    }
    let keys = changes.clone().map(|(key, it)| (key, it.revision));
    node.journal.note_metadata(keys, is_whole, node.now());
    let (sender, receiver) = oneshot::channel();
    let applied = Applied {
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

/// Tells the other brokers up to which revision this one goes by the metadata.
pub(crate) async fn report_applied<H: Host>(node: Rc<Node<H>>) {
    node.spawn(async |node| {
        let metadata = &node.metadata;
        loop {
            metadata
                .has_announced
                .until(|| !metadata.announced.borrow().is_empty())
                .await;
            let next = metadata.announced.borrow_mut().pop_front();
            if let Some((revision, applied)) = next {
                // Nothing is ever sent.
                let _ = applied.await;
                metadata.applied.set(revision);
                node.changed.notify();
            }
        }
    });
    loop {
        node.until(|replica| is_report_due(&node, replica)).await;
        // PostgreSQL commits one transaction at a time, so separate reports would take half of its capacity during a wave of changes.
        let applied = node.metadata.applied.get();
        let is_reported = |replica: &Replica| reported(&node, replica) >= applied;
        if !node.metadata.queue.is_empty() && node.until_within(SHARE_MS, is_reported).await {
            continue;
        }
        if let Some(report) = applied_report(&node) {
            let seen = node.replica.borrow().revision;
            node.settle(seen, &node.etcd.commit(&[], &[report]).await)
                .await;
        }
    }
}

/// Returns the applied revision of this broker that the other brokers can see.
fn reported<H: Host>(node: &Node<H>, replica: &Replica) -> u64 {
    replica.applied.get(&node.me.get()).copied().unwrap_or(0)
}

fn is_report_due<H: Host>(node: &Node<H>, replica: &Replica) -> bool {
    let record = replica.brokers.get(&node.me.get());
    record.is_some_and(|it| it.lease == node.lease.id.get())
        && reported(node, replica) < node.metadata.applied.get()
}

/// Returns the change that reports this broker's applied revision, or `None` if the store has that revision.
fn applied_report<H: Host>(node: &Node<H>) -> Option<Op> {
    is_report_due(node, &node.replica.borrow()).then(|| {
        Op::Put(
            key(APPLIED, node.me.get()),
            node.metadata.applied.get().to_string().into(),
            Some(node.lease.id.get()),
        )
    })
}

pub(crate) fn request<H: Host>(node: &Rc<Node<H>>, request: MetadataRequest, mut done: Done) {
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

fn check_room(replica: &Replica, key: &str, value: &[u8]) -> Result<(), MetadataError> {
    let before = replica.metadata.get(key).map(|(value, _)| value.len());
    let is_full = replica.metadata_bytes >= BYTES_MAX
        || (before.is_none() && replica.metadata.len() >= KEYS_MAX);
    if key.len() + value.len() > ENTRY_BYTES_MAX {
        Err(MetadataError::TooLarge(ENTRY_BYTES_MAX))
    } else if is_full
        // A deletion needs an intent, and the admin API bounds their number.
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

async fn change<H: Host>(
    node: &Node<H>,
    name: &str,
    value: Option<Bytes>,
    expected: Option<u64>,
    held: Option<Rc<Held>>,
) -> Outcome {
    let (key, is_deletion) = (format!("{META}{name}"), value.is_none());
    let mut checks = Vec::from_iter(expected.map(|version| Check::Revision(key.clone(), version)));
    checks.extend(is_deletion.then(|| Check::Exists(key.clone())));
    let op = value.map_or(Op::Delete(key.clone()), |value| Op::Put(key, value, None));
    let Some(revision) = writer::commit(node, checks, op, held).await? else {
        // The caller reads again, and is to find what it has conflicted with.
        let version = |replica: &Replica| {
            replica
                .metadata
                .get(name)
                .map_or(0, |(_, version)| *version)
        };
        let conflicts = |it: &Replica| {
            expected.is_some_and(|e| e != version(it)) || (is_deletion && version(it) == 0)
        };
        return Err(match node.until_within(CATCH_UP_MS, conflicts).await {
            true => MetadataError::Conflict(version(&node.replica.borrow())),
            // The replica lags, or the lease was gone for a moment. A conflict would say that a deletion is done.
            false => lagging(),
        });
    };
    spread(node, revision).await
}

/// Waits until a change is in the journal, and in force on all brokers.
async fn spread<H: Host>(node: &Node<H>, revision: u64) -> Outcome {
    let me = node.me.get();
    let is_everywhere = |replica: &Replica| {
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
    let cause = match within(node.clock(), SPREAD_MS.max(2 * node.config.lease_ms), steps).await {
        Some(()) => return Ok(MetadataReply::Changed(revision)),
        None if is_everywhere(&node.replica.borrow()) => "the bucket does not have it yet",
        None => "not all brokers have applied it",
    };
    Err(MetadataError::Unavailable(format!(
        "the change is stored, but {cause}"
    )))
}

/// Takes the cluster's lock, and holds it until the one who asked drops it. It ends with the lease, too.
pub(crate) async fn lock<H: Host>(node: Rc<Node<H>>, reply: Reply<Lock>) {
    let (me, wants) = (node.me.get(), &node.metadata.wants_lock);
    // The last holder here may not have let go yet.
    node.until(|_| !wants.replace(true)).await;
    let take = async {
        loop {
            node.until(|replica| replica.lock.is_none_or(|(holder, _)| holder == me))
                .await;
            let (seen, held) = (node.replica.borrow().revision, node.replica.borrow().lock);
            let check = Check::Revision(LOCK.into(), held.map_or(0, |(_, revision)| revision));
            let put = Op::Put(
                LOCK.into(),
                me.to_string().into(),
                Some(node.lease.id.get()),
            );
            let outcome = node.etcd.commit(&[check], &[put]).await;
            // The replica then also has all that the last holder has changed.
            node.settle(seen, &outcome).await;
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
    let outcome = within(node.clock(), LOCK_MS, take)
        .await
        .unwrap_or_else(busy);
    let ((_held, released), (_in_use, unused)) = (oneshot::channel(), oneshot::channel());
    let held = (outcome.as_ref().ok()).map(|&revision| Rc::new(Held { revision, _in_use }));
    node.metadata.held.replace(held);
    // Either way the sender is dropped, at once or by the holder.
    drop(reply.send(outcome.map(|_| Lock { _held })));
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

/// Releases the lock if etcd says that this broker has it, and nobody here wants it.
pub(crate) async fn unlock<H: Host>(node: &Node<H>) -> Result<(), StoreError> {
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
            &[Check::Revision(LOCK.into(), revision)],
            &[Op::Delete(LOCK.into())],
        )
        .await
        .map(drop)
}
