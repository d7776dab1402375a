//! Updates the cluster's record once all brokers are ready, to raise the storage format or to stop
//! using the separate journal bucket.
//!
//! A broker checks the cluster's record only before it registers. The same transaction therefore
//! appends a format suffix to the value of `starts`. An earlier version treats such a value as a
//! missing key, so its registration fails.
//!
//! `vela upgrade` goes to the newest format in two steps. The first step locks out earlier
//! versions. The second step allows brokers to write the new format, once the restore points have
//! it. Otherwise a restore could replay journals of the new format onto a restore point of the old
//! format.
//!
//! A cluster below [`Format::OLDEST_KEPT`] takes the first step before this version writes to it.
//! Its journals have that format without waiting for the second step, so a cluster that is restored
//! from an earlier point is raised again.

use std::rc::Rc;

use prost::Message;
use vela_base::format::Format;
use vela_object_store::ObjectStoreError;

use crate::format::{
    CLUSTER, ClusterRecord, JournalRecord, STARTS, parse_starts, starts_value, upgrade_suffix,
};
use crate::handle::ClusterNodeReplySender;
use crate::host::ClusterNodeEnvironment;
use crate::join::etcd_error;
use crate::node::{ClusterNode, RETRY_MS, record_retry_outcome};
use crate::points::{self, ClusterRestorePoint, RestorePointIdSequence, newest_after};
use crate::replica::MetadataMirror;
use crate::store::{CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp};
use crate::tasks::with_timeout_ms;

/// Number of lease periods that the leader waits before it gives up the separate journal bucket, so
/// that a restarting broker that uses it can rejoin.
const PATIENCE_LEASES: u64 = 2;
/// Timeout for responding to `vela upgrade`, in milliseconds.
const REQUEST_MS: u64 = 20_000;
const HALF_DONE: &str = "earlier versions can no longer join, and the leader completes the upgrade when it can store restore points";

/// Returns the updated cluster record that this broker should store now, if any.
fn due<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    replica: &MetadataMirror,
) -> Option<ClusterRecord> {
    let (old, mut journals) = (&replica.cluster.0, replica.journals.values());
    if old.format == 0 || replica.leader() != Some(node.me.get()) {
        return None;
    }
    let mut new = old.clone();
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
        replacement(&replica, starts.revision, &record)
    };
    node.etcd.commit(&checks, &ops).await
}

/// Returns the transaction that replaces the cluster's record, unless that record has changed or a
/// broker has registered since revision `starts` of the broker id counter.
fn replacement(
    replica: &MetadataMirror,
    starts: u64,
    record: &ClusterRecord,
) -> ([MetadataTxnCheck; 2], [MetadataTxnOp; 2]) {
    let suffix = &upgrade_suffix(record.format);
    let checks = [
        MetadataTxnCheck::Revision(CLUSTER.into(), replica.cluster.1),
        MetadataTxnCheck::Revision(STARTS.into(), starts),
    ];
    let ops = [
        MetadataTxnOp::Put(CLUSTER.into(), record.encode_to_vec().into(), None),
        MetadataTxnOp::Put(STARTS.into(), starts_value(replica.starts, suffix), None),
    ];
    (checks, ops)
}

/// Performs the first step of an upgrade if `cluster` has a format that this version does not
/// write. Returns whether it had such a format.
///
/// # Errors
/// Returns `Refused` while a broker runs that cannot read the new format, or the error of a failed
/// request.
pub(crate) async fn raise_outdated(
    etcd: &impl CoordinationStore,
    cluster: &ClusterRecord,
) -> Result<bool, ObjectStoreError> {
    if cluster.format() >= Format::OLDEST_KEPT {
        return Ok(false);
    }
    loop {
        // Read the counter first, so that a broker that the copy lacks fails the transaction.
        let (starts, _) = etcd.read(STARTS).await.map_err(etcd_error)?;
        let replica = points::read_replica(etcd).await?;
        let Some(record) = continued(&replica).map_err(ObjectStoreError::Refused)? else {
            return Ok(true);
        };
        let starts = starts.first().map_or(0, |it| it.revision);
        let (checks, ops) = replacement(&replica, starts, &record);
        let outcome = etcd.commit(&checks, &ops).await;
        if outcome.map_err(etcd_error)?.is_some() {
            let (from, to) = (replica.cluster.0.format(), record.format());
            tracing::info!("the cluster was upgraded to format {to} from format {from}");
            return Ok(true);
        }
    }
}

/// Returns the cluster record with the format in which the cluster is continued, or `None` if it
/// has that format. Fails while a broker runs that cannot read it.
fn continued(replica: &MetadataMirror) -> Result<Option<ClusterRecord>, String> {
    let old = &replica.cluster.0;
    let (from, to) = (old.format(), old.format().continued());
    if from == to {
        return Ok(None);
    }
    let earlier = replica.journals.iter().filter(|(id, (it, _))| {
        replica.brokers.contains_key(id) && Format::of_cluster(it.format) < to
    });
    let names = Vec::from_iter(earlier.map(|(_, (it, _))| it.name.as_str())).join(", ");
    if !names.is_empty() {
        return Err(format!(
            "the cluster has format {from}, which this version raises to {to}, and these brokers cannot read that: {names}. \
             Upgrade all brokers to 0.4.0 and run its `vela upgrade` first, or stop them all and wait until their leases have expired"
        ));
    }
    Ok(Some(ClusterRecord {
        format: to.number(),
        earlier_format: match old.earlier_format {
            0 => old.format,
            earlier => earlier,
        },
        ..old.clone()
    }))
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
        format: Format::NEWEST.number(),
        earlier_format: old.written_format().number(),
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
        let is_due = |it: &MetadataMirror| {
            let leads = it.leader() == Some(node.me.get());
            it.cluster.0.earlier_format > 0 && leads && points::is_possible(it)
        };
        node.until(is_due).await;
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

/// Logs changes of the cluster's record.
pub(crate) async fn follow<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    loop {
        let old = node.replica.borrow().cluster.0.clone();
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
/// PostgreSQL: earlier Vela versions, which would ignore that store, cannot restore the cluster's
/// newest restore point.
pub(crate) async fn until_detours<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let has_point = async || {
        let (counter, _) = node.replica.borrow().counter;
        // The restore point before the latest may be the newest one in the bucket, because the
        // latest may still be uploading. So start the search there.
        let number = counter.number.saturating_sub(2);
        if let Some(id) =
            newest_after(&node.bucket, RestorePointIdSequence { number, ..counter }).await?
            && ClusterRestorePoint::load(&node.bucket, id)
                .await
                .is_ok_and(|it| it.cluster.format() >= Format::OLDEST_KEPT)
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
        replica.cluster.0.format = Format::OLDEST_KEPT.number();
        assert!(raised(&replica).is_some());
        replica.repair = Some(Default::default());
        assert!(raised(&replica).is_none());
        assert_eq!(obstacle(&replica).unwrap(), "`vela repair` is running");
    }

    /// Returns a cluster of the `stored` format with one live broker, which reads up to `known`.
    fn beside(stored: u32, known: u32) -> MetadataMirror {
        let mut replica = MetadataMirror::default();
        replica.cluster.0.format = stored;
        let journal = JournalRecord {
            name: "old:6650".into(),
            format: known,
            ..JournalRecord::default()
        };
        replica.journals.insert(1, (journal, 1));
        replica.brokers.insert(1, Default::default());
        replica
    }

    #[test]
    fn an_outdated_format_is_raised_beside_brokers_that_read_the_result() {
        for stored in [7, 10] {
            let record = continued(&beside(stored, 11)).unwrap().unwrap();
            assert_eq!((record.format, record.earlier_format), (11, stored));
            assert_eq!(record.written_format(), Format::OLDEST_KEPT);
        }
        assert_eq!(continued(&beside(11, 11)), Ok(None));
    }

    #[test]
    fn a_broker_that_cannot_read_the_raised_format_must_be_stopped() {
        for (stored, known, raised) in [(1, 0, 12), (2, 11, 12), (7, 7, 11), (7, 10, 11)] {
            let mut replica = beside(stored, known);
            let refusal = continued(&replica).unwrap_err();
            assert!(refusal.contains("old:6650") && refusal.contains("`vela upgrade`"));
            replica.brokers.clear();
            assert_eq!(continued(&replica).unwrap().unwrap().format, raised);
        }
    }
}
