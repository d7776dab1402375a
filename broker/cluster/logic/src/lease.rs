//! Registering a broker, and keeping its lease.
//!
//! The lease only says when others may take over. What makes that safe is the fence, so a broker whose lease has ended
//! goes on for as long as its journal takes writes, and registers again if nobody has begun to take over.

use std::cell::Cell;
use std::rc::Rc;

use prost::Message;
use vela_base::format::{Feature, Format};
use vela_object_store::Error;

use crate::format::{
    APPLIED, BROKERS, BrokerRecord, CLUSTER, ClusterRecord, JOURNALS, JournalRecord, STARTS, key,
    parse_starts, starts_suffix, starts_value,
};
use crate::host::Host;
use crate::node::{Config, End, Node, RETRY_MS, note};
use crate::replica::{Replica, record};
use crate::store::{self, Check, CoordinationStore, Op, StoreError};
use crate::tasks::Limit;
use crate::{BrokerId, metadata, rollback};

/// Renewals in the time of a lease.
const RENEWALS: u64 = 5;
/// Renewals under way. Further ones are left out.
const RENEWALS_MAX: usize = 64;
/// A journal that has taken no write for so long costs the lease, milliseconds. Other brokers may reach the bucket.
const STALL_MS: u64 = 5000;
/// The most time that other brokers get to notice that the bucket is back, milliseconds.
pub(crate) const RECOVERY_MS: u64 = 20_000;

#[derive(Default)]
pub(crate) struct Lease {
    pub(crate) id: Cell<store::Lease>,
    /// When it was last known to run.
    confirmed_ms: Cell<u64>,
    /// Since when etcd has been asked, and has given no good answer.
    unanswered_since_ms: Cell<Option<u64>>,
    renewals: Limit,
    /// Held while the lease or the broker's keys are made anew.
    repairs: Limit,
    /// After trouble of its own a broker takes nothing over until then: the others may have had the same.
    cautious_until_ms: Cell<u64>,
    pub(crate) leaving: Cell<bool>,
    /// The broker has no shards and needs no journal any more.
    pub(crate) has_closed: Cell<bool>,
}

impl Lease {
    pub(crate) fn is_cautious(&self, now_ms: u64) -> bool {
        now_ms < self.cautious_until_ms.get()
    }

    fn be_cautious(&self, until_ms: u64) {
        self.cautious_until_ms.update(|it| it.max(until_ms));
    }

    pub(crate) fn record(&self, config: &Config) -> BrokerRecord {
        BrokerRecord {
            name: config.name.clone(),
            address: config.address.clone(),
            lease: self.id.get(),
            leaving: self.leaving.get(),
        }
    }
}

async fn grant<H: Host>(node: &Node<H>) -> Result<(), StoreError> {
    let asked = node.now();
    node.lease
        .id
        .set(node.etcd.grant(node.config.lease_ms.div_ceil(1000)).await?);
    node.lease.confirmed_ms.set(asked);
    Ok(())
}

fn put_record<H: Host>(node: &Node<H>, id: BrokerId) -> Op {
    let record = node.lease.record(&node.config);
    Op::Put(
        key(BROKERS, id),
        record.encode_to_vec().into(),
        Some(record.lease),
    )
}

/// Whether nobody would look for this broker's journal where it is about to write it.
async fn is_bucket_given_up<H: Host>(node: &Node<H>) -> Result<bool, StoreError> {
    let Some(url) = node.journal_url.get().filter(|it| !it.is_empty()) else {
        return Ok(false);
    };
    let (found, _) = node.etcd.read(CLUSTER).await?;
    let cluster = found.first().and_then(record::<ClusterRecord>);
    Ok(cluster.is_none_or(|it| it.journal_url != *url))
}

/// Takes the next broker id. `None`: another broker was first. An attempt whose outcome is unknown may leave a broker
/// without a process, which is then treated as a predecessor.
async fn take_id<H: Host>(
    node: &Node<H>,
    keeps_files: bool,
) -> Result<Option<BrokerId>, StoreError> {
    grant(node).await?;
    let (found, _) = node.etcd.read(STARTS).await?;
    let value = found.first().and_then(|it| it.value.as_deref());
    let last = value.and_then(parse_starts).zip(found.first());
    let (id, revision) = last.map_or((1, 0), |(last, it)| (last + 1, it.revision));
    let suffix = value.map(starts_suffix).unwrap_or_default();
    // Checked after reading `starts`: a leader that drops the journal bucket later changes that key, which fails this commit.
    if is_bucket_given_up(node).await? {
        let text = "the cluster has given up its journal bucket during this start";
        node.end(End::Fenced(text.into()));
        return Err(StoreError::Refused(text.into()));
    }
    let journal = JournalRecord {
        name: node.config.name.clone(),
        format: Format::NEWEST.in_cluster(),
        keeps_files,
        in_storage: node.journal_url.get().is_some_and(String::is_empty),
        detour_url: node.detour_url().unwrap_or_default(),
        ..JournalRecord::default()
    };
    let ops = [
        Op::Put(STARTS.into(), starts_value(id, &suffix), None),
        Op::Put(key(JOURNALS, id), journal.encode_to_vec().into(), None),
        put_record(node, id),
    ];
    let checks = [Check::Revision(STARTS.into(), revision)];
    Ok(node.etcd.commit(&checks, &ops).await?.map(|_| id))
}

/// Returns when the broker has an id.
pub(crate) async fn register<H: Host>(node: &Node<H>) -> Result<(), String> {
    let attempt = async |was_away: bool| {
        let cluster = Box::pin(rollback::connect(node)).await?;
        node.etcd.guard().generation.set(cluster.generation);
        // It may have been restored since the start has checked it.
        if was_away {
            let own_url = node.journal_url.get().unwrap_or(&cluster.journal_url);
            rollback::check_start(&node.etcd, &node.bucket, &cluster, own_url).await?;
        }
        let began = node.now();
        let outcome = take_id(node, cluster.allows(Feature::RestorePoints)).await;
        outcome.map_err(|error| match error {
            // After a slow attempt etcd may only have refused the lease, which has ended.
            StoreError::Refused(_) if node.now() - began < node.config.lease_ms => {
                Error::Refused(error.to_string())
            }
            _ => Error::Local(error.to_string()),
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
            Err(Error::Refused(text)) => return Err(text),
            Err(error) => {
                was_away = true;
                note(
                    &mut node.status.borrow_mut().etcd_error,
                    "reach the metadata store",
                    Some(error.to_string()),
                );
                node.sleep(RETRY_MS).await;
            }
        }
    }
}

/// Ends the leases of earlier processes with this broker's name, so that nobody waits for them to run out. One that is
/// still running may register again before its take-over begins, so this goes on for as long as the broker runs.
pub(crate) async fn end_predecessors<H: Host>(node: Rc<Node<H>>) {
    let leases = |replica: &Replica| {
        let earlier = replica.brokers.range(..node.me.get());
        let namesakes = earlier.filter(|(_, it)| it.name == node.config.name);
        Vec::from_iter(namesakes.map(|(_, it)| it.lease))
    };
    loop {
        node.until(|replica| !leases(replica).is_empty()).await;
        let found = leases(&node.replica.borrow());
        for lease in found {
            // The monitor reports a failure, and the next pass tries again.
            drop(node.etcd.revoke(lease).await);
        }
        node.sleep(RETRY_MS).await;
    }
}

/// Makes etcd's record of this broker as it should be. That fails once a take-over has begun.
pub(crate) async fn publish<H: Host>(node: &Node<H>) -> Result<(), StoreError> {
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
    // The report is made anew, under this lease.
    let ops = [put_record(node, me), Op::Delete(key(APPLIED, me))];
    let is_same_lease =
        (node.replica.borrow().brokers.get(&me)).is_some_and(|it| it.lease == node.lease.id.get());
    let ops = ops
        .get(..if is_same_lease { 1 } else { 2 })
        .unwrap_or_default();
    node.etcd
        .commit(&[Check::Revision(key(JOURNALS, me), revision)], ops)
        .await
        .map(drop)
}

/// Whether etcd has this broker's journal. If not, the node ends: a watch does not notice that etcd has lost its data,
/// but waits for revisions that do not come.
async fn is_member<H: Host>(node: &Node<H>) -> Result<bool, StoreError> {
    let own = key(JOURNALS, node.me.get());
    let (found, _) = node.etcd.read(&own).await?;
    let is_known = found.iter().any(|entry| entry.key == own);
    if !is_known && !node.lease.has_closed.get() {
        node.end(End::Fenced("the metadata store no longer knows it".into()));
    }
    Ok(is_known)
}

async fn renew<H: Host>(node: &Node<H>) -> Result<(), StoreError> {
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
    // The monitor reports a failure, and the next renewal tries again.
    let outcome = lease.repairs.run(1, repair).await;
    if outcome.is_err() || !was_running {
        lease.be_cautious(node.now() + node.config.lease_ms);
    }
    Ok(())
}

/// Renews the lease, or only finds out whether etcd answers.
async fn ask<H: Host>(node: Rc<Node<H>>, renews: bool) {
    let (lease, asked) = (&node.lease, node.now());
    lease.unanswered_since_ms.update(|it| it.or(Some(asked)));
    let request = async {
        match renews {
            true => renew(&node).await,
            false => match is_member(&node).await {
                // Verifying a new server needs the bucket. No lease has the id 0, so this only shows that the store answers.
                Err(StoreError::ServerChanged) => node.etcd.renew(0).await.map(drop),
                outcome => outcome.map(drop),
            },
        }
    };
    match lease.renewals.run(RENEWALS_MAX, request).await {
        Ok(()) => {
            lease.unanswered_since_ms.set(None);
            report(&node, None);
        }
        // A later renewal has got through.
        Err(_) if lease.confirmed_ms.get() > asked => {}
        Err(error) => {
            lease.be_cautious(node.now() + node.config.lease_ms);
            report(&node, Some(error.to_string()));
        }
    }
}

fn report<H: Host>(node: &Node<H>, error: Option<String>) {
    let slot = &mut node.status.borrow_mut().etcd_error;
    if slot.is_some() && error.is_none() {
        node.etcd.end_outage();
    }
    note(slot, "reach the metadata store", error);
}

/// Renews the lease while the broker works. No renewal waits for the one before, so they reach etcd at the same pace
/// however long the way is.
pub(crate) async fn keep<H: Host>(node: Rc<Node<H>>) {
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
        note(&mut obstacle, "keep the lease", found.map(str::to_owned));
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
            // A broker that has nothing to write would never meet the fence.
            node.journal.probe(now);
        }
        let pause = match lease.is_cautious(now) {
            true => RETRY_MS.min(lease_ms / RENEWALS),
            false => lease_ms / RENEWALS,
        };
        // Without both stores it would never hear of a take-over, and would keep its clients from the new owner. Pauses
        // are summed, so that the time in which the process has stood still does not count.
        isolated_ms = if stalled.min(unanswered) > stall_ms {
            isolated_ms + pause
        } else {
            0
        };
        if isolated_ms > STALL_MS {
            return node.end(End::Fenced(
                "its lease has expired, and it can reach neither the metadata store nor the bucket"
                    .into(),
            ));
        }
        node.sleep(pause).await;
    }
}
