//! Updates the cluster's record once all brokers are ready, to raise the storage format or to stop
//! using the separate journal bucket.
//!
//! A broker checks the cluster's record only before it registers. The same transaction therefore
//! appends a format suffix to the value of `starts`. An earlier version treats such a value as a
//! missing key, so its registration fails.
//!
//! The leader raises a format below [`Format::OLDEST_KEPT`], and `vela upgrade` any other. Both go
//! to the newest format, in two steps. The first step locks out earlier versions. The second step
//! allows brokers to write the new format, once the restore points have it. Otherwise a restore
//! could replay journals of the new format onto a restore point of the old format.

use std::rc::Rc;

use prost::Message;
use vela_base::format::{Feature, Format};
use vela_object_store::ObjectStoreError;

use crate::format::{
    CLUSTER, ClusterRecord, JournalRecord, STARTS, parse_starts, starts_value, upgrade_suffix,
};
use crate::handle::ClusterNodeReplySender;
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, RETRY_MS, record_retry_outcome};
use crate::points::{self, ClusterRestorePoint, RestorePointIdSequence, newest_after};
use crate::replica::MetadataMirror;
use crate::rounds;
use crate::store::{CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp};
use crate::tasks::with_timeout_ms;

/// Number of lease periods that the leader waits before an automatic upgrade, so that a restarting
/// broker of an earlier version can rejoin.
const PATIENCE_LEASES: u64 = 2;
/// Timeout for responding to `vela upgrade`, in milliseconds.
const REQUEST_MS: u64 = 20_000;
const HALF_DONE: &str = "earlier versions can no longer join, and the leader completes the upgrade when it can store restore points";

/// Returns the updated cluster record that this broker should store now, if any.
///
/// The decision is based on journal records rather than leases, because a broker whose lease has
/// expired may keep deleting files until it is taken over.
fn due<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    replica: &MetadataMirror,
) -> Option<ClusterRecord> {
    let (old, mut journals) = (&replica.cluster.0, replica.journals.values());
    if old.format == 0 || replica.leader() != Some(node.me.get()) {
        return None;
    }
    let is_outdated = old.format() < Format::OLDEST_KEPT;
    let raised = is_outdated.then(|| raised(replica)).flatten();
    let mut new = raised.unwrap_or_else(|| old.clone());
    if journals.all(|(it, _)| it.in_storage) {
        new.journal_url.clear();
    }
    (new != *old).then_some(new)
}

/// Stores the cluster record that `wanted` returns, provided that the local copy of the metadata
/// knows all registered brokers. Then waits until that copy reflects the outcome.
async fn change<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    wanted: impl Fn(&MetadataMirror) -> Option<ClusterRecord>,
) {
    let seen = node.replica.borrow().revision;
    node.wait_after_commit(seen, &store(node, wanted).await)
        .await;
}

async fn store<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    wanted: impl Fn(&MetadataMirror) -> Option<ClusterRecord>,
) -> Result<Option<u64>, CoordinationStoreError> {
    let (found, _) = node.etcd.read(STARTS).await?;
    let (checks, ops) = {
        let replica = node.replica.borrow();
        // If the local copy of the metadata has the current value of the broker id counter
        // `starts`, it knows every broker that has registered.
        let starts = found
            .first()
            .filter(|it| it.value.as_deref().and_then(parse_starts) == Some(replica.starts));
        let Some((starts, record)) = starts.zip(wanted(&replica)) else {
            return Ok(None);
        };
        let suffix = &upgrade_suffix(record.format);
        let checks = [
            MetadataTxnCheck::Revision(CLUSTER.into(), replica.cluster.1),
            MetadataTxnCheck::Revision(STARTS.into(), starts.revision),
        ];
        let ops = [
            MetadataTxnOp::Put(CLUSTER.into(), record.encode_to_vec().into(), None),
            MetadataTxnOp::Put(STARTS.into(), starts_value(replica.starts, suffix), None),
        ];
        (checks, ops)
    };
    node.etcd.commit(&checks, &ops).await
}

/// Runs the task that applies automatic changes to the cluster's record whenever they are due.
pub(crate) async fn run<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let patience = PATIENCE_LEASES * node.config.lease_ms;
    loop {
        node.until(|it| due(&node, it).is_some()).await;
        let wanted = due(&node, &node.replica.borrow());
        if !node
            .until_within(patience, |it| due(&node, it) != wanted)
            .await
        {
            change(&node, |it| due(&node, it)).await;
        }
    }
}

/// Returns the reason why the cluster cannot be upgraded to the newest format, if any.
pub(crate) fn obstacle(replica: &MetadataMirror) -> Option<String> {
    if replica.cluster.0.format() >= Format::NEWEST {
        return None;
    }
    let journals = replica.journals.iter();
    let earlier = journals.filter(|(_, (it, _))| Format::of_cluster(it.format) < Format::NEWEST);
    let brokers = earlier.map(|(id, (JournalRecord { name, restored, .. }, _))| {
        match (restored, replica.brokers.contains_key(id)) {
            (true, _) => format!("the journal of {name} waits for `vela repair`"),
            (_, true) => format!("{name} runs an earlier version"),
            (_, false) => format!("{name} ran an earlier version, and is not taken over yet"),
        }
    });
    // A running repair command blocks the upgrade, because its version is unknown.
    let repair = (replica.repair.iter()).map(|_| "`vela repair` is running".to_owned());
    Some(Vec::from_iter(brokers.chain(repair)).join("; ")).filter(|it| !it.is_empty())
}

/// Returns the cluster record after the first step of an upgrade, or `None` if that step is
/// blocked or already done.
fn raised(replica: &MetadataMirror) -> Option<ClusterRecord> {
    let old = &replica.cluster.0;
    let is_due = old.format > 0 && old.format() < Format::NEWEST && obstacle(replica).is_none();
    is_due.then(|| ClusterRecord {
        format: Format::NEWEST.in_cluster(),
        earlier_format: old.written_format().max(Format::OLDEST_KEPT).in_cluster(),
        ..old.clone()
    })
}

/// Handles `vela upgrade`: performs the first step, which locks out earlier versions, and waits for
/// the leader to complete the second.
pub(crate) async fn on_request<H: ClusterNodeEnvironment>(
    node: Rc<ClusterNode<H>>,
    reply: ClusterNodeReplySender<()>,
) {
    let is_raised = || node.replica.borrow().cluster.0.format() >= Format::NEWEST;
    let upgrade = async {
        while !is_raised() {
            obstacle(&node.replica.borrow()).map_or(Ok(()), Err)?;
            change(&node, raised).await;
        }
        node.until(|it| it.cluster.0.earlier_format == 0).await;
        Ok(())
    };
    let late = || match (is_raised(), node.etcd_error()) {
        (true, _) => HALF_DONE.to_owned(),
        (false, error) => format!(
            "the metadata store has not confirmed it ({}). It may still take effect",
            error.as_deref().unwrap_or("no answer")
        ),
    };
    let outcome = with_timeout_ms(node.clock(), REQUEST_MS, upgrade).await;
    // Sending the reply fails only if the requester is no longer waiting.
    drop(reply.send(outcome.unwrap_or_else(|| Err(late()))));
}

/// While this broker is the leader, performs the second step of an upgrade: stores restore points
/// of the new format, and then allows brokers to write that format.
pub(crate) async fn complete<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let mut failure = None;
    loop {
        node.until(|it| it.cluster.0.earlier_format > 0 && it.leader() == Some(node.me.get()))
            .await;
        let begun = node.replica.borrow().cluster.0.clone();
        // Store two restore points, because a restore falls back to the previous point if the
        // newest is lost.
        let stored = async {
            points::store(&node).await?;
            points::store(&node).await
        };
        let error = stored.await.err().map(|it| it.to_string());
        record_retry_outcome(
            &mut failure,
            "store a restore point of the new format",
            error,
        );
        let ended = ClusterRecord {
            earlier_format: 0,
            ..begun.clone()
        };
        match failure {
            Some(_) => node.sleep(4 * RETRY_MS).await,
            None => change(&node, |it| (it.cluster.0 == begun).then(|| ended.clone())).await,
        }
    }
}

/// Logs changes of the cluster's record. Once the storage format supports restore points, requests
/// an upload of log segments, so that the metadata store gets shard manifests whose files this
/// broker keeps.
pub(crate) async fn follow<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let me = node.me.get();
    loop {
        let old = node.replica.borrow().cluster.0.clone();
        let deletes =
            (node.replica.borrow().journals.get(&me)).is_some_and(|(it, _)| !it.keeps_files);
        if old.allows(Feature::RestorePoints) && deletes {
            rounds::request_upload_round(&node, 0);
        }
        node.until(|it| it.cluster.0 != old).await;
        let new = &node.replica.borrow().cluster.0;
        if new.format > old.format {
            tracing::info!(
                "the cluster was upgraded to format {}, so earlier versions can no longer join it",
                new.format()
            );
        }
        if new.journal_url != old.journal_url {
            tracing::info!(
                url = old.journal_url,
                "no broker uses the former journalUrl any more"
            );
        }
    }
}

/// Waits until it is safe to write the write-ahead journal to a low-latency store such as
/// PostgreSQL: earlier Vela versions, which would ignore that store, can neither join the cluster
/// nor restore its newest restore point.
pub(crate) async fn until_detours<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    node.until(|it| it.cluster.0.allows(Feature::Detours)).await;
    let has_point = async || {
        let (counter, _) = node.replica.borrow().counter;
        // The restore point before the latest may be the newest one in the bucket, because the
        // latest may still be uploading. So start the search there.
        let number = counter.number.saturating_sub(2);
        if let Some(id) =
            newest_after(&node.bucket, RestorePointIdSequence { number, ..counter }).await?
            && ClusterRestorePoint::load(&node.bucket, id)
                .await
                .is_ok_and(|it| it.cluster.allows(Feature::Detours))
        {
            return Ok(true);
        }
        Ok::<_, ObjectStoreError>(
            ClusterRestorePoint::store_now(&node.etcd, &node.bucket)
                .await?
                .is_some(),
        )
    };
    let mut failure = None;
    loop {
        match has_point().await {
            Ok(true) => return,
            outcome => record_retry_outcome(
                &mut failure,
                "store a restore point",
                outcome.err().map(|it| it.to_string()),
            ),
        }
        node.sleep(4 * RETRY_MS).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_waits_for_a_running_repair() {
        let mut replica = MetadataMirror::default();
        replica.cluster.0.format = Format::OLDEST_KEPT.in_cluster();
        assert!(raised(&replica).is_some());
        replica.repair = Some(Default::default());
        assert!(raised(&replica).is_none());
        assert_eq!(obstacle(&replica).unwrap(), "`vela repair` is running");
    }
}
