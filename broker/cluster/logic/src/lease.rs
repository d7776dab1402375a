//! Registers a broker in the metadata store and renews its lease.
//!
//! The lease only determines when other brokers may take over. Safety comes from the fence, an end
//! marker that a takeover puts into the broker's write-ahead journal to block further writes. A
//! broker whose lease has expired therefore keeps serving while its journal accepts writes, and
//! registers again if no takeover has begun.

use std::cell::Cell;
use std::rc::Rc;

use prost::Message;
use vela_base::format::Format;
use vela_object_store::ObjectStoreError;

use crate::format::{
    APPLIED, BROKERS, BrokerRecord, CLUSTER, ClusterRecord, JOURNALS, JournalRecord, STARTS, key,
    parse_starts, starts_suffix, starts_value,
};
use crate::host::ClusterNodeEnvironment;
use crate::node::{
    ClusterNode, ClusterNodeConfig, ClusterNodeExitReason, RETRY_MS, record_retry_outcome,
};
use crate::replica::{MetadataMirror, record};
use crate::store::{
    self, CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp,
};
use crate::tasks::LocalSemaphore;
use crate::{BrokerId, metadata, rollback, upgrade};

/// Number of renewals per lease period.
const RENEWALS: u64 = 5;
/// Maximum number of in-flight renewals. Further renewals are skipped.
const RENEWALS_MAX: usize = 64;
/// The broker stops renewing its lease when its journal has made no progress for this many
/// milliseconds, because other brokers may still reach the bucket.
const STALL_MS: u64 = 5000;
/// After a bucket outage, the maximum time in milliseconds that other brokers are given to notice
/// that the bucket is available again.
pub(crate) const RECOVERY_MS: u64 = 20_000;

#[derive(Default)]
pub(crate) struct BrokerLeaseState {
    pub(crate) id: Cell<store::LeaseId>,
    /// The last time at which the lease was known to be valid.
    confirmed_ms: Cell<u64>,
    /// The time since which requests to the metadata store have had no successful response.
    unanswered_since_ms: Cell<Option<u64>>,
    renewals: LocalSemaphore,
    /// Held while the lease or the broker's keys are being recreated.
    repairs: LocalSemaphore,
    /// After its own connectivity problems, a broker takes over no other broker's shards until this
    /// time, because other brokers may have had the same problems.
    cautious_until_ms: Cell<u64>,
    pub(crate) leaving: Cell<bool>,
    /// Whether the broker has given up all shards and no longer needs its write-ahead journal.
    pub(crate) has_closed: Cell<bool>,
}

impl BrokerLeaseState {
    pub(crate) fn is_cautious(&self, now_ms: u64) -> bool {
        now_ms < self.cautious_until_ms.get()
    }

    fn be_cautious(&self, until_ms: u64) {
        self.cautious_until_ms.update(|it| it.max(until_ms));
    }

    pub(crate) fn record(&self, config: &ClusterNodeConfig) -> BrokerRecord {
        BrokerRecord {
            name: config.name.clone(),
            address: config.address.clone(),
            lease: self.id.get(),
            leaving: self.leaving.get(),
        }
    }
}

async fn grant<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), CoordinationStoreError> {
    let asked = node.now();
    node.lease
        .id
        .set(node.etcd.grant(node.config.lease_ms.div_ceil(1000)).await?);
    node.lease.confirmed_ms.set(asked);
    Ok(())
}

fn put_record<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, id: BrokerId) -> MetadataTxnOp {
    let record = node.lease.record(&node.config);
    MetadataTxnOp::Put(
        key(BROKERS, id),
        record.encode_to_vec().into(),
        Some(record.lease),
    )
}

/// Returns whether the cluster has stopped using the bucket that this broker is about to write its
/// journal to, so that no takeover would find the journal.
async fn is_bucket_given_up<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<bool, CoordinationStoreError> {
    let Some(url) = node.journal_url.get().filter(|it| !it.is_empty()) else {
        return Ok(false);
    };
    let (found, _) = node.etcd.read(CLUSTER).await?;
    let cluster = found.first().and_then(record::<ClusterRecord>);
    Ok(cluster.is_none_or(|it| it.journal_url != *url))
}

/// Registers under the next broker id. Returns `None` if another broker took that id first. An
/// attempt with an unknown outcome may leave a registration without a process, which is then
/// treated as an earlier instance of this broker.
async fn take_id<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<Option<BrokerId>, CoordinationStoreError> {
    grant(node).await?;
    let (found, _) = node.etcd.read(STARTS).await?;
    let value = found.first().and_then(|it| it.value.as_deref());
    let last = value.and_then(parse_starts).zip(found.first());
    let (id, revision) = last.map_or((1, 0), |(last, it)| (last + 1, it.revision));
    let suffix = value.map(starts_suffix).unwrap_or_default();
    // Checked after reading the broker id counter: if the leader retires the `journalUrl` bucket
    // later, it changes that key, which fails this registration.
    if is_bucket_given_up(node).await? {
        let text = "the cluster has given up its journal bucket during this start";
        node.end(ClusterNodeExitReason::Fenced(text.into()));
        return Err(CoordinationStoreError::Refused(text.into()));
    }
    let journal = JournalRecord {
        name: node.config.name.clone(),
        format: Format::NEWEST.number(),
        keeps_files: true,
        in_storage: node.journal_url.get().is_some_and(String::is_empty),
        detour_url: node.detour_url().unwrap_or_default(),
        ..JournalRecord::default()
    };
    let ops = [
        MetadataTxnOp::Put(STARTS.into(), starts_value(id, &suffix), None),
        MetadataTxnOp::Put(key(JOURNALS, id), journal.encode_to_vec().into(), None),
        put_record(node, id),
    ];
    let checks = [MetadataTxnCheck::Revision(STARTS.into(), revision)];
    Ok(node.etcd.commit(&checks, &ops).await?.map(|_| id))
}

/// Registers the broker, retrying until it has an id.
pub(crate) async fn register<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), String> {
    let attempt = async |was_away: bool| {
        let cluster = Box::pin(rollback::connect(node)).await?;
        node.etcd.guard().generation.set(cluster.generation);
        // After an outage, repeat the startup check of the metadata store, which may have been
        // restored from a backup in the meantime.
        if was_away {
            let own_url = node.journal_url.get().unwrap_or(&cluster.journal_url);
            rollback::check_start(&node.etcd, &node.bucket, &cluster, own_url).await?;
        }
        Box::pin(upgrade::raise_outdated(&node.etcd, &cluster)).await?;
        let began = node.now();
        let outcome = take_id(node).await;
        outcome.map_err(|error| match error {
            // After a slow attempt, etcd may have rejected the request only because the lease had
            // expired, so that case is retried.
            CoordinationStoreError::Refused(_) if node.now() - began < node.config.lease_ms => {
                ObjectStoreError::Refused(error.to_string())
            }
            _ => ObjectStoreError::Local(error.to_string()),
        })
    };
    let mut was_away = false;
    loop {
        match attempt(was_away).await {
            Ok(Some(id)) => {
                node.me.set(id);
                return Ok(());
            }
            Ok(None) => {}
            Err(ObjectStoreError::Refused(text)) => return Err(text),
            Err(error) => {
                was_away = true;
                record_retry_outcome(
                    &mut node.status.borrow_mut().etcd_error,
                    "reach the metadata store",
                    Some(error.to_string()),
                );
                node.sleep(RETRY_MS).await;
            }
        }
    }
}

/// Revokes the leases of earlier processes with this broker's name, so that their takeover need not
/// wait for the expiry. A process that is still running may register again before its takeover
/// begins, so this task runs for the broker's whole lifetime.
pub(crate) async fn end_predecessors<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let leases = |replica: &MetadataMirror| {
        let earlier = replica.brokers.range(..node.me.get());
        let namesakes = earlier.filter(|(_, it)| it.name == node.config.name);
        Vec::from_iter(namesakes.map(|(_, it)| it.lease))
    };
    loop {
        node.until(|replica| !leases(replica).is_empty()).await;
        let found = leases(&node.replica.borrow());
        for lease in found {
            // `MonitoredMetadataStore` reports a failed request, and the next iteration retries.
            drop(node.etcd.revoke(lease).await);
        }
        node.sleep(RETRY_MS).await;
    }
}

/// Updates this broker's record in the metadata store if the record is outdated. The update is
/// rejected once a takeover has begun.
pub(crate) async fn publish<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), CoordinationStoreError> {
    let me = node.me.get();
    let journal = {
        let replica = node.replica.borrow();
        let is_due = replica.brokers.get(&me) != Some(&node.lease.record(&node.config));
        replica
            .journals
            .get(&me)
            .filter(|(it, _)| is_due && !it.taken)
            .map(|(_, revision)| *revision)
    };
    let Some(revision) = journal else {
        return Ok(());
    };
    // Delete the key with the metadata revision that this broker has applied, so that the key is
    // written again under the new lease.
    let ops = [
        put_record(node, me),
        MetadataTxnOp::Delete(key(APPLIED, me)),
    ];
    let is_same_lease =
        (node.replica.borrow().brokers.get(&me)).is_some_and(|it| it.lease == node.lease.id.get());
    let ops = ops
        .get(..if is_same_lease { 1 } else { 2 })
        .unwrap_or_default();
    node.etcd
        .commit(
            &[MetadataTxnCheck::Revision(key(JOURNALS, me), revision)],
            ops,
        )
        .await
        .map(drop)
}

/// Returns whether the metadata store still has this broker's journal record, and stops the node if
/// not. A watch cannot detect that the store has lost its data: it would wait forever for
/// revisions.
async fn is_member<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<bool, CoordinationStoreError> {
    let own = key(JOURNALS, node.me.get());
    let (found, _) = node.etcd.read(&own).await?;
    let is_known = found.iter().any(|entry| entry.key == own);
    if !is_known && !node.lease.has_closed.get() {
        node.end(ClusterNodeExitReason::Fenced(
            "the metadata store no longer knows it".into(),
        ));
    }
    Ok(is_known)
}

async fn renew<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), CoordinationStoreError> {
    let (lease, asked, id) = (&node.lease, node.now(), node.lease.id.get());
    let was_running = node.etcd.renew(id).await?;
    match was_running {
        true => lease.confirmed_ms.update(|it| it.max(asked)),
        false => lease.be_cautious(node.now() + node.config.lease_ms),
    }
    if lease.repairs.running() > 0 || lease.id.get() != id {
        return Ok(());
    }
    let repair = async {
        if !was_running {
            if !is_member(node).await? {
                return Ok(());
            }
            grant(node).await?;
            tracing::warn!(
                "the lease has ended; the broker registers again unless it is being taken over"
            );
        }
        publish(node).await?;
        metadata::unlock(node).await
    };
    // `MonitoredMetadataStore` reports a failed request, and the next renewal retries.
    let outcome = lease.repairs.run(1, repair).await;
    if outcome.is_err() || !was_running {
        lease.be_cautious(node.now() + node.config.lease_ms);
    }
    Ok(())
}

/// Renews the lease, or only checks that the metadata store responds if `renews` is false.
async fn ask<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>, renews: bool) {
    let (lease, asked) = (&node.lease, node.now());
    lease.unanswered_since_ms.update(|it| it.or(Some(asked)));
    let request = async {
        match renews {
            true => renew(&node).await,
            false => match is_member(&node).await {
                // Verifying a new PostgreSQL server of the metadata store needs the bucket. No
                // lease has the id 0, so this renewal only checks that the metadata store responds.
                Err(CoordinationStoreError::ServerChanged) => node.etcd.renew(0).await.map(drop),
                outcome => outcome.map(drop),
            },
        }
    };
    match lease.renewals.run(RENEWALS_MAX, request).await {
        Ok(()) => {
            lease.unanswered_since_ms.set(None);
            report(&node, None);
        }
        // Ignore the error, because a later renewal has succeeded.
        Err(_) if lease.confirmed_ms.get() > asked => {}
        Err(error) => {
            lease.be_cautious(node.now() + node.config.lease_ms);
            report(&node, Some(error.to_string()));
        }
    }
}

fn report<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, error: Option<String>) {
    let slot = &mut node.status.borrow_mut().etcd_error;
    if slot.is_some() && error.is_none() {
        node.etcd.end_outage();
    }
    record_retry_outcome(slot, "reach the metadata store", error);
}

/// Renews the lease while the broker is healthy. A renewal does not wait for the previous one, so
/// renewals arrive at a steady rate regardless of latency.
pub(crate) async fn keep<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (lease, lease_ms) = (&node.lease, node.config.lease_ms);
    let (stall_ms, mut obstacle, mut isolated_ms) = (STALL_MS.max(lease_ms), None, 0);
    while !lease.has_closed.get() {
        let (now, stalled) = (node.now(), node.journal.stalled_ms(node.now()));
        let unanswered = lease
            .unanswered_since_ms
            .get()
            .map_or(0, |since| now - since);
        node.etcd.advance(now);
        let found = match stalled > stall_ms {
            true => Some("the journal makes no progress"),
            false => (!node.host.is_healthy()).then_some("a core is stalled"),
        };
        record_retry_outcome(&mut obstacle, "keep the lease", found.map(str::to_owned));
        if found.is_some() || unanswered > lease_ms / 2 {
            lease.be_cautious(now + lease_ms.max(stalled.min(RECOVERY_MS)));
        }
        if unanswered > lease_ms && node.status.borrow().etcd_error.is_none() {
            report(&node, Some(format!("no answer within {lease_ms} ms")));
        }
        if lease.renewals.running() < RENEWALS_MAX {
            node.spawn(|node| ask(node, found.is_none()));
        }
        if now > lease.confirmed_ms.get() + lease_ms {
            // An idle broker would never notice that its shards were taken over, so make an empty
            // write to its write-ahead journal, which fails after a takeover.
            node.journal.probe(now);
        }
        let pause = match lease.is_cautious(now) {
            true => RETRY_MS.min(lease_ms / RENEWALS),
            false => lease_ms / RENEWALS,
        };
        // A broker that reaches neither the bucket nor the metadata store would never detect a
        // takeover, and would keep its clients away from the new owner. Sum the sleep times, so
        // that time during which the process was suspended does not count.
        isolated_ms = if stalled.min(unanswered) > stall_ms {
            isolated_ms + pause
        } else {
            0
        };
        if isolated_ms > STALL_MS {
            return node.end(ClusterNodeExitReason::Fenced(
                "its lease has expired, and it can reach neither the metadata store nor the bucket"
                    .into(),
            ));
        }
        node.sleep(pause).await;
    }
}
