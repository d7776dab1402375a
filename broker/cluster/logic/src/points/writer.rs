//! Stores a broker's local copy of the cluster metadata as the next restore point.

use std::cell::RefCell;
use std::rc::Rc;

use vela_object_store::{Clock, ObjectStoreError, RestorePointId};

use super::parts::MetadataKeyRanges;
use super::point::{is_possible, unknown_point};
use super::{COUNTER, ClusterRestorePoint, RestorePointIdSequence, newest_after};
use crate::host::ClusterNodeEnvironment;
use crate::join::etcd_error;
use crate::node::{ClusterNode, ClusterNodeExitReason, RETRY_MS, record_retry_outcome};
use crate::store::{CoordinationStore, MetadataTxnCheck};
use crate::tasks::LocalSemaphore;

/// A starting broker first looks for a restore point among this many recent restore point numbers,
/// before it lists all restore points.
const RECENT: u64 = 16;

/// A restore point that this node has stored.
pub(super) struct WrittenRestorePoint {
    pub(super) id: RestorePointId,
    pub(super) point: ClusterRestorePoint,
    ranges: MetadataKeyRanges,
    /// Whether the previous restore point has the same cluster state as this one.
    is_repeat: bool,
}

#[derive(Default)]
pub(super) struct RestorePointWriter {
    /// The last two restore points that this node stored, oldest first.
    last_two: RefCell<[Option<Rc<WrittenRestorePoint>>; 2]>,
    turn: LocalSemaphore,
}

impl RestorePointWriter {
    /// Returns the last two restore points that this node stored, oldest first. Nothing is deleted
    /// until both exist.
    pub(super) fn last_two(&self) -> Option<[Rc<WrittenRestorePoint>; 2]> {
        let [before, last] = self.last_two.borrow().clone();
        Some([before?, last?])
    }

    /// Forgets the stored restore points, so that two new points are stored that share no metadata
    /// parts with earlier points.
    pub(super) fn forget(&self) {
        self.last_two.take();
    }
}

/// Stores a restore point, unless the last two points already have the current state. Two points
/// are stored so that either may be lost.
pub(crate) async fn store<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), ObjectStoreError> {
    while !node.points.writer.turn.run(1, attempt(node)).await? {
        node.sleep(RETRY_MS).await;
    }
    Ok(())
}

/// Makes one attempt to store a restore point. Returns false if no restore point can be stored yet,
/// for example because the broker's local copy of the cluster metadata is outdated.
async fn attempt<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<bool, ObjectStoreError> {
    let (writer, (counter, revision)) = (&node.points.writer, node.replica.borrow().counter);
    if !is_possible(&node.replica.borrow()) {
        return Ok(false);
    }
    // Only consecutive restore points share stored ranges of metadata keys, so a range that one
    // restore point omits is never used by a later one.
    let [_, last] = writer.last_two.borrow().clone();
    let last = last.filter(|it| counter == it.id.into());
    let id = counter.next().at(node.clock().wall_ms());
    let mut point = ClusterRestorePoint::of(&node.replica.borrow())?;
    let known = last.as_ref().map(|it| &it.ranges);
    let (ranges, new) = MetadataKeyRanges::of(&node.replica.borrow(), id.into(), known);
    point.parts = ranges.parts();
    let same = last.filter(|it| it.point.has_state_of(&point));
    if same.as_ref().is_some_and(|it| it.is_repeat) {
        return Ok(true);
    }

    // Check for a newer restore point before incrementing the restore point counter. Otherwise the
    // counter of a rolled-back metadata store would catch up and hide the rollback.
    if let Some(newer) = newer_point(node, counter).await? {
        if RestorePointIdSequence::read(&node.etcd).await? < newer.into() {
            node.end(ClusterNodeExitReason::Fenced(unknown_point(newer)));
        }
        return Ok(false);
    }
    let (check, raise) = (
        MetadataTxnCheck::Revision(COUNTER.into(), revision),
        counter.next().put(),
    );
    let outcome = node.etcd.commit(&[check], &[raise]).await;
    if outcome.map_err(etcd_error)?.is_none() {
        return Ok(false);
    }
    let put = (node.writes)
        .run(async move |files| point.put(files.bucket(), id, new).await.map(|()| point));
    let written = WrittenRestorePoint {
        id,
        point: put.await?,
        ranges,
        is_repeat: same.is_some(),
    };
    let [_, last] = writer.last_two.take();
    writer.last_two.replace([last, Some(Rc::new(written))]);
    node.changed.notify();
    Ok(true)
}

async fn newer_point<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    than: RestorePointIdSequence,
) -> Result<Option<RestorePointId>, ObjectStoreError> {
    let list = (node.writes).run(async move |files| newest_after(files.bucket(), than).await);
    list.await
}

/// Waits until the bucket has a restore point onto which this broker's journal can be replayed, and
/// stores one if needed. A cluster that is being upgraded gets its first restore point from the
/// leader.
pub(crate) async fn store_first<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let ensure = async || {
        let (counter, _) = node.replica.borrow().counter;
        for number in [counter.number.saturating_sub(RECENT), 0] {
            let since = RestorePointIdSequence { number, ..counter };
            if since < counter && newer_point(node, since).await?.is_some() {
                return Ok(true);
            }
        }
        node.points.writer.turn.run(1, attempt(node)).await
    };
    let mut failure = None;
    while is_possible(&node.replica.borrow()) {
        match ensure().await {
            // A damaged shard record must not block the other shards. The leader reports the
            // damage.
            Ok(true) | Err(ObjectStoreError::Refused(_)) => return,
            Ok(false) => {}
            Err(error) => {
                record_retry_outcome(
                    &mut failure,
                    "find or store a restore point",
                    Some(error.to_string()),
                );
                // Test the bucket with a write: if the write stalls, the broker gives up its lease,
                // and other brokers get its shards.
                node.journal.probe(node.now());
            }
        }
        node.sleep(RETRY_MS).await;
    }
}

/// Stores a final restore point that does not need this broker's journal, unless another broker
/// remains to store that point.
pub(crate) async fn store_last<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), ObjectStoreError> {
    let me = node.me.get();
    node.until(|replica| !replica.brokers.contains_key(&me))
        .await;
    let is_last = node
        .replica
        .borrow()
        .brokers_accepting_shards()
        .next()
        .is_none();
    match is_last && is_possible(&node.replica.borrow()) {
        true => store(node).await,
        false => Ok(()),
    }
}
