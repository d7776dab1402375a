//! Registering a broker, and keeping its lease.
//!
//! The lease only says when others may take over. What makes that safe is the fence, so a broker whose lease has ended
//! goes on for as long as its journal takes writes, and registers again if nobody has begun to take over.

use std::cell::Cell;
use std::rc::Rc;

use prost::Message;

use crate::etcd::{self, Check, Etcd, EtcdError, Op};
use crate::format::{APPLIED, BROKERS, BrokerRecord, JOURNALS, JournalRecord, STARTS, key};
use crate::node::{Config, End, Host, Node, RETRY_MS, note};
use crate::replica::{Replica, number};
use crate::{BrokerId, metadata};

/// Renewals in the time of a lease.
const RENEWALS: u64 = 5;
/// A journal that has taken no write for so long costs the lease, milliseconds. Other brokers may reach the bucket.
const STALL_MS: u64 = 5000;

#[derive(Default)]
pub(crate) struct Lease {
    pub(crate) id: Cell<etcd::Lease>,
    /// When it was last known to run.
    confirmed_ms: Cell<u64>,
    /// After trouble of its own a broker takes nothing over until then: the others may have had the same.
    pub(crate) cautious_until_ms: Cell<u64>,
    pub(crate) leaving: Cell<bool>,
    /// The broker has no shards and needs no journal any more.
    pub(crate) has_closed: Cell<bool>,
}

impl Lease {
    pub(crate) fn record(&self, config: &Config) -> BrokerRecord {
        BrokerRecord {
            name: config.name.clone(),
            address: config.address.clone(),
            lease: self.id.get(),
            leaving: self.leaving.get(),
        }
    }
}

async fn grant<H: Host>(node: &Node<H>) -> Result<(), EtcdError> {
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

/// Takes the next broker id. An attempt whose outcome is unknown may leave a broker without a process, which is then
/// treated as a predecessor.
pub(crate) async fn register<H: Host>(node: &Node<H>) -> Result<(), String> {
    let attempt = async || {
        grant(node).await?;
        let (found, _) = node.etcd.read(STARTS).await?;
        let last = found
            .first()
            .and_then(|it| Some((number(it.value.as_ref()?)?, it.revision)));
        let (id, revision) = last.map_or((1, 0), |(last, revision)| (last + 1, revision));
        let journal = JournalRecord {
            name: node.config.name.clone(),
            ..JournalRecord::default()
        };
        let ops = [
            Op::Put(STARTS.into(), id.to_string().into(), None),
            Op::Put(key(JOURNALS, id), journal.encode_to_vec().into(), None),
            put_record(node, id),
        ];
        let outcome = node
            .etcd
            .commit(&[Check::Revision(STARTS.into(), revision)], &ops)
            .await?;
        Ok(outcome.map(|_| id))
    };
    loop {
        let began = node.now();
        match attempt().await {
            Ok(Some(id)) => {
                node.me.set(id);
                return Ok(());
            }
            Ok(None) => {}
            // After a slow attempt etcd may only have refused the lease, which has ended.
            Err(error @ EtcdError::Refused(_)) if node.now() - began < node.config.lease_ms => {
                return Err(error.to_string());
            }
            Err(error) => {
                note(
                    &mut node.status.borrow_mut().etcd_error,
                    "reach etcd",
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
    let mut error = None;
    loop {
        node.until(|replica| !leases(replica).is_empty()).await;
        let found = leases(&node.replica.borrow());
        for lease in found {
            let outcome = node.etcd.revoke(lease).await;
            note(
                &mut error,
                "end the lease of an earlier broker with this name",
                outcome.err().map(|it| it.to_string()),
            );
        }
        node.sleep(RETRY_MS).await;
    }
}

/// Makes etcd's record of this broker as it should be. That fails once a take-over has begun.
pub(crate) async fn publish<H: Host>(node: &Node<H>) -> Result<(), EtcdError> {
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

async fn renew<H: Host>(node: &Node<H>) -> Result<bool, EtcdError> {
    let asked = node.now();
    let was_running = node.etcd.renew(node.lease.id.get()).await?;
    match was_running {
        true => node.lease.confirmed_ms.set(asked),
        false => {
            tracing::warn!(
                "the lease has ended; the broker registers again unless it is being taken over"
            );
            // A watch does not notice that etcd has lost its data: it waits for revisions that do not come.
            let (journal, _) = node.etcd.read(&key(JOURNALS, node.me.get())).await?;
            if journal.is_empty() && !node.lease.has_closed.get() {
                node.end(End::Fenced("etcd no longer knows it".into()));
                return Ok(false);
            }
            grant(node).await?;
        }
    }
    publish(node).await?;
    metadata::unlock(node).await?;
    Ok(was_running)
}

/// Renews the lease while the broker works.
pub(crate) async fn keep<H: Host>(node: Rc<Node<H>>) {
    let (lease, lease_ms) = (&node.lease, node.config.lease_ms);
    let mut pause = lease_ms / RENEWALS;
    loop {
        node.sleep(pause).await;
        if lease.has_closed.get() {
            return;
        }
        let is_stalled = node.journal.stalled_ms(node.now()) > STALL_MS.max(lease_ms);
        let mut is_well = !is_stalled && node.host.is_healthy();
        if is_well {
            let outcome = renew(&node).await;
            is_well = outcome == Ok(true);
            note(
                &mut node.status.borrow_mut().etcd_error,
                "reach etcd",
                outcome.err().map(|it| it.to_string()),
            );
        }
        pause = lease_ms / RENEWALS;
        if !is_well {
            lease.cautious_until_ms.set(node.now() + lease_ms);
            pause = pause.min(RETRY_MS);
        }
        if node.now() > lease.confirmed_ms.get() + lease_ms {
            // A broker that has nothing to write would never meet the fence.
            node.journal.probe(node.now());
        }
    }
}
