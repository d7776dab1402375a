//! Commits the metadata changes of clients and admin calls. Only one metadata store transaction is
//! in flight at a time, and waiting changes are batched into the next. Metadata changes therefore
//! occupy only one slot in the store's queue, next to leases, takeovers and shard moves.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use futures_channel::oneshot;
use prost::Message;

use super::{AcquiredClusterLock, CATCH_UP_MS, ENTRY_BYTES_MAX, MetadataError};
use crate::BrokerId;
use crate::format::{BROKERS, LOCK, META, key};
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::replica::MetadataMirror;
use crate::store::{CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp};
use crate::tasks::LocalTaskNotifier;

/// When a metadata store transaction fails, the changes that have been queued for this many
/// milliseconds also fail, without being sent.
const PATIENCE_MS: u64 = 4000;
/// Maximum time in milliseconds that metadata changes are delayed while one dead broker's shards
/// are taken over.
const YIELD_MS: u64 = 1000;

/// The revision at which a change was committed, or `None` if one of its checks failed.
type MetadataCommitResult = Result<Option<u64>, MetadataError>;

struct QueuedMetadataChange {
    checks: Vec<MetadataTxnCheck>,
    op: MetadataTxnOp,
    held: Option<Rc<AcquiredClusterLock>>,
    queued_ms: u64,
    reply: oneshot::Sender<MetadataCommitResult>,
}

impl QueuedMetadataChange {
    fn key(&self) -> &str {
        let (MetadataTxnOp::Put(key, ..) | MetadataTxnOp::Delete(key)) = &self.op;
        key
    }

    fn bytes(&self) -> usize {
        let value = if let MetadataTxnOp::Put(_, value, _) = &self.op {
            value.len()
        } else {
            0
        };
        value + (1 + self.checks.len()) * self.key().len()
    }

    fn is_deletion(&self) -> bool {
        matches!(self.op, MetadataTxnOp::Delete(_))
    }

    /// Returns whether two changes may share a metadata store transaction.
    fn may_join(&self, other: &QueuedMetadataChange, separates_deletions: bool) -> bool {
        let kind = |it: &QueuedMetadataChange| {
            (
                it.held.as_ref().map(|it| it.revision),
                separates_deletions && it.is_deletion(),
            )
        };
        self.key() != other.key() && kind(self) == kind(other)
    }

    /// Returns whether the local copy of the metadata already has a later version of the key than
    /// the change expects.
    fn is_outdated(&self, replica: &MetadataMirror) -> bool {
        let version = self
            .key()
            .strip_prefix(META)
            .and_then(|it| replica.metadata.get(it))
            .map_or(0, |it| it.1);
        self.checks
            .iter()
            .any(|it| matches!(it, MetadataTxnCheck::Revision(_, expected) if *expected < version))
    }

    fn answer(self, outcome: MetadataCommitResult) {
        // The receiving task exits only with the node, so a send error can be ignored.
        drop(self.reply.send(outcome));
    }
}

/// The metadata changes that wait to be committed. The node limits their number.
#[derive(Default)]
pub(super) struct MetadataWriteQueue {
    changes: RefCell<VecDeque<QueuedMetadataChange>>,
    has_work: LocalTaskNotifier,
    /// Whether the last transaction that set a key has failed. Deletions are then batched
    /// separately, because a full etcd rejects any transaction that sets a key.
    may_be_full: Cell<bool>,
}

impl MetadataWriteQueue {
    /// Takes the oldest changes that fit into a metadata store transaction of `ops_max` operations.
    fn take_batch(&self, ops_max: usize) -> Vec<QueuedMetadataChange> {
        // Maximum number of changes per metadata store transaction. Each change has up to two
        // checks, and the transaction adds a few more.
        let changes_max = ops_max / 2 - 4;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut changes = self.changes.borrow_mut();
        while batch.len() < changes_max
            && let Some(next) = changes.pop_front_if(|next| {
                batch.iter().all(|it| {
                    next.may_join(it, self.may_be_full.get())
                        && bytes + next.bytes() <= ENTRY_BYTES_MAX
                })
            })
        {
            bytes += next.bytes();
            batch.push(next);
        }
        batch
    }
}

pub(super) async fn commit<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    checks: Vec<MetadataTxnCheck>,
    op: MetadataTxnOp,
    held: Option<Rc<AcquiredClusterLock>>,
) -> MetadataCommitResult {
    let (reply, outcome) = oneshot::channel();
    let queue = &node.metadata.queue;
    queue.changes.borrow_mut().push_back(QueuedMetadataChange {
        checks,
        op,
        held,
        queued_ms: node.now(),
        reply,
    });
    queue.has_work.notify();
    outcome.await.unwrap_or(Err(MetadataError::Closed))
}

pub(crate) async fn write_changes<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (queue, mut yielded_to) = (&node.metadata.queue, BTreeSet::new());
    loop {
        queue
            .has_work
            .until(|| !queue.changes.borrow().is_empty())
            .await;
        yield_to_takeovers(&node, &mut yielded_to).await;
        let batch = queue.take_batch(node.etcd.transaction_ops_max());
        let sets_a_key = !batch.iter().all(QueuedMetadataChange::is_deletion);
        let outcome = write_batch(&node, batch).await;
        if sets_a_key {
            queue.may_be_full.set(outcome.is_err());
        }
        if let Err(error) = outcome {
            let mut changes = queue.changes.borrow_mut();
            while let Some(overdue) =
                changes.pop_front_if(|it| it.queued_ms + PATIENCE_MS <= node.now())
            {
                overdue.answer(Err(error.clone()));
            }
        }
    }
}

/// Waits until the shards of dead brokers have new owners, so that the takeover's commits do not
/// queue behind the metadata changes of all brokers. A takeover can get stuck, so changes wait only
/// once per dead broker, which `yielded_to` records.
async fn yield_to_takeovers<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    yielded_to: &mut BTreeSet<BrokerId>,
) {
    let is_live =
        |replica: &MetadataMirror, id| replica.brokers.contains_key(&id) && !node.suspects.has(id);
    let dead = {
        let replica = node.replica.borrow();
        BTreeSet::from_iter(
            replica
                .journals
                .keys()
                .copied()
                .filter(|id| !is_live(&replica, *id)),
        )
    };
    if !dead.is_subset(yielded_to) {
        let has_owners =
            |replica: &MetadataMirror| replica.records().all(|(it, _)| is_live(replica, it.owner));
        node.until_within(YIELD_MS, has_owners).await;
    }
    *yielded_to = dead;
}

/// Commits a batch of changes. On a conflict, the batch is split in half until the conflicting
/// changes are isolated.
async fn write_batch<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    batch: Vec<QueuedMetadataChange>,
) -> Result<(), MetadataError> {
    let mut parts = vec![batch];
    while let Some(mut part) = parts.pop() {
        let checks = Vec::from_iter(part.iter().flat_map(|it| it.checks.clone()));
        let ops = Vec::from_iter(part.iter().map(|it| it.op.clone()));
        match commit_as_member(
            node,
            &checks,
            &ops,
            part.first().and_then(|it| it.held.as_deref()),
        )
        .await
        {
            Ok(None) if part.len() > 1 => {
                part.extract_if(.., |it| it.is_outdated(&node.replica.borrow()))
                    .for_each(|it| it.answer(Ok(None)));
                parts.extend(
                    [part.split_off(part.len() / 2), part]
                        .into_iter()
                        .filter(|it| !it.is_empty()),
                );
            }
            Ok(revision) => part.into_iter().for_each(|it| it.answer(Ok(revision))),
            Err(error) => {
                parts
                    .into_iter()
                    .flatten()
                    .chain(part)
                    .for_each(|it| it.answer(Err(error.clone())));
                return Err(error);
            }
        }
    }
    Ok(())
}

fn unavailable(error: CoordinationStoreError) -> MetadataError {
    MetadataError::Unavailable(error.to_string())
}

fn lost_lease() -> MetadataError {
    MetadataError::Unavailable("this broker has lost its lease in the metadata store".into())
}

pub(super) fn lagging() -> MetadataError {
    MetadataError::Unavailable(
        "this broker lags behind the metadata store, and the change was not made; try again".into(),
    )
}

/// Returns the revision of this broker's registration, waiting until the local copy of the metadata
/// has a revision of it later than `outdated`.
async fn registration<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    outdated: u64,
) -> Result<u64, MetadataError> {
    let own = |replica: &MetadataMirror| replica.registrations.get(&node.me.get()).copied();
    match node
        .until_within(CATCH_UP_MS, |it| own(it).is_none_or(|it| it > outdated))
        .await
    {
        true => own(&node.replica.borrow()).ok_or_else(lost_lease),
        false => Err(lagging()),
    }
}

/// Commits `ops` only if this broker is still a member and still holds the lock `held`. Returns
/// `None` if one of `checks` fails.
///
/// A change without a response may reach etcd much later and recreate a key that was deleted in the
/// meantime. Each change is therefore conditional on the revision of the broker's record, which is
/// increased before the next change after such a failure.
async fn commit_as_member<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    checks: &[MetadataTxnCheck],
    ops: &[MetadataTxnOp],
    held: Option<&AcquiredClusterLock>,
) -> Result<Option<u64>, MetadataError> {
    let (own_key, doubted) = (key(BROKERS, node.me.get()), &node.metadata.doubted);
    // A broker that was taken over must not delete the schema of a topic that another broker now
    // serves.
    let mut is_live = vec![MetadataTxnCheck::Exists(own_key.clone())];
    // The cluster lock expires with the lease. Neither a change under a new lease nor a delayed
    // request may modify data that the next lock holder has read.
    is_live.extend(held.map(|it| MetadataTxnCheck::Revision(LOCK.into(), it.revision)));
    let mut revision = 0;
    loop {
        revision = registration(node, revision).await?;
        let is_current = [
            &is_live[..],
            &[MetadataTxnCheck::Revision(own_key.clone(), revision)],
        ]
        .concat();
        if revision <= doubted.get() {
            let record = node
                .replica
                .borrow()
                .brokers
                .get(&node.me.get())
                .cloned()
                .ok_or_else(lost_lease)?;
            let same = MetadataTxnOp::Put(
                own_key.clone(),
                record.encode_to_vec().into(),
                Some(record.lease),
            );
            match node.etcd.commit(&is_current, &[same]).await {
                Ok(Some(_)) => continue,
                // A full etcd accepts only deletions, which must still be possible.
                Ok(None) | Err(CoordinationStoreError::Refused(_)) => {}
                Err(error) => return Err(unavailable(error)),
            }
        }
        let outcome = node.etcd.commit(&[&is_current, checks].concat(), ops).await;
        let outcome = outcome.inspect_err(|_| doubted.update(|it| it.max(revision)));
        if let Some(changed) = outcome.map_err(unavailable)? {
            return Ok(Some(changed));
        }
        if node
            .etcd
            .commit(&is_current, &[])
            .await
            .map_err(unavailable)?
            .is_some()
        {
            return Ok(None);
        }
        node.etcd
            .commit(&is_live, &[])
            .await
            .map_err(unavailable)?
            .ok_or_else(lost_lease)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::SERIAL_TRANSACTION_OPS_MAX;

    /// Returns the sizes of the batches for 600 changes that alternately set and delete a key.
    fn batch_sizes(may_be_full: bool, keys: usize) -> Vec<usize> {
        let queue = MetadataWriteQueue::default();
        queue.may_be_full.set(may_be_full);
        for number in 0..600 {
            let key = (number % keys).to_string();
            queue.changes.borrow_mut().push_back(QueuedMetadataChange {
                checks: Vec::new(),
                op: match number % 2 {
                    0 => MetadataTxnOp::Put(key, "value".into(), None),
                    _ => MetadataTxnOp::Delete(key),
                },
                held: None,
                queued_ms: 0,
                reply: oneshot::channel().0,
            });
        }
        std::iter::repeat_with(|| queue.take_batch(SERIAL_TRANSACTION_OPS_MAX).len())
            .take_while(|len| *len > 0)
            .collect()
    }

    #[test]
    fn deletions_share_a_transaction_with_other_changes_unless_the_store_may_be_full() {
        assert_eq!(batch_sizes(false, 600), [252, 252, 96]);
        assert_eq!(batch_sizes(true, 600), [1; 600]);
    }

    #[test]
    fn a_transaction_changes_each_key_once() {
        assert_eq!(batch_sizes(false, 200), [200; 3]);
    }
}
