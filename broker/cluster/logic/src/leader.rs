//! The tasks of the leader, which is the oldest live broker: assigning shards to brokers, and
//! taking over from dead brokers.
//!
//! Every change is a compare-and-set, so a broker that wrongly considers itself the leader does no
//! harm.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use prost::Message;
use vela_object_store::Clock;

use crate::balance::{ShardPlacementInfo, plan};
use crate::format::{JournalRecord, SHARDS, ShardRecord, key};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, RETRY_MS};
use crate::replica::{MetadataMirror, RecordWithRevision};
use crate::store::{
    CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp, TRANSACTION_OPS_MAX,
};
use crate::{BrokerId, take_over};

/// Interval between load balancing passes while the membership is unchanged, in milliseconds.
const BALANCE_MS: u64 = 60_000;
/// Interval for rechecking a broker that has not been reached yet, in milliseconds.
const REACH_MS: u64 = 100;
/// Number of lease periods after which one more broker, besides the leader, attempts to take over a
/// dead broker's shards. Applies if the dead broker's write-ahead journal is outside the storage
/// bucket, where the leader may be unable to read it.
const STAND_IN_LEASES: u64 = 2;
/// Maximum number of shard records per metadata store transaction. A shard's manifest has at most a
/// few KiB, and etcd accepts requests of 1.5 MiB.
const RECORDS_MAX: usize = TRANSACTION_OPS_MAX / 2;

/// Returns the shards as input for load balancing. The shards of a dead broker are omitted until
/// they are taken over.
pub(crate) fn items(
    replica: &MetadataMirror,
    is_movable: impl Fn(&ShardRecord) -> bool,
) -> Vec<ShardPlacementInfo> {
    let item = |(record, _): &RecordWithRevision<ShardRecord>| {
        let (shard, is_free) = (record.manifest.shard, record.owner == 0);
        let is_leaving = replica
            .brokers
            .get(&record.owner)
            .map(|owner| owner.leaving);
        let at = match is_leaving {
            _ if replica.is_under_repair(shard) => return None,
            _ if is_free => None,
            Some(is_leaving) => replica
                .move_target(record)
                .or((!is_leaving).then_some(record.owner)),
            None => return None,
        };
        let rate = replica.rates.get(shard as usize).copied().unwrap_or(0);
        Some(ShardPlacementInfo {
            shard,
            at,
            rate,
            is_movable: is_movable(record),
        })
    };
    replica.records().filter_map(item).collect()
}

/// Replaces shard records in the metadata store by compare-and-set on their revisions. Returns the
/// outcome of the last transaction.
pub(crate) async fn commit_records(
    etcd: &impl CoordinationStore,
    records: &[RecordWithRevision<ShardRecord>],
) -> Result<Option<u64>, CoordinationStoreError> {
    let mut outcome = Some(0);
    for part in records.chunks(RECORDS_MAX) {
        let change = |(record, revision): &RecordWithRevision<ShardRecord>| {
            let key = key(SHARDS, record.manifest.shard);
            (
                MetadataTxnCheck::Revision(key.clone(), *revision),
                MetadataTxnOp::Put(key, record.encode_to_vec().into(), None),
            )
        };
        let (checks, ops): (Vec<_>, Vec<_>) = part.iter().map(change).unzip();
        outcome = etcd.commit(&checks, &ops).await?;
        if outcome.is_none() {
            break;
        }
    }
    Ok(outcome)
}

/// Returns the brokers that may receive shards: the brokers that clients can probably reach, or all
/// brokers if none qualifies. After a restart, DNS may return a broker's old address for a while.
pub(crate) fn candidates<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    replica: &MetadataMirror,
) -> Vec<BrokerId> {
    let is_reached = |id: &BrokerId| {
        let has_shard = || replica.records().any(|(record, _)| record.owner == *id);
        *id == node.me.get() || node.host.has_reached(*id) || has_shard()
    };
    let (reached, others): (Vec<_>, _) = replica.brokers_accepting_shards().partition(is_reached);
    if reached.is_empty() { others } else { reached }
}

/// Returns the updated shard records that assign unowned shards and start moves.
fn changes(
    replica: &MetadataMirror,
    takers: &[BrokerId],
    balances: bool,
    wall_ms: u64,
) -> Vec<RecordWithRevision<ShardRecord>> {
    let items = items(replica, |record| {
        balances && record.pinned_until_ms <= wall_ms
    });
    let change = |(shard, to): (u32, BrokerId)| {
        let (record, revision) = replica.shard(shard)?;
        let record = match record.owner == 0 {
            true => record.given_to(Some(to)),
            false => ShardRecord {
                next: to,
                ..record.clone()
            },
        };
        Some((record, *revision))
    };
    plan(takers.iter().copied(), items)
        .into_iter()
        .filter_map(change)
        .collect()
}

/// Returns whether every shard is owned by a broker that will keep it.
fn is_settled(replica: &MetadataMirror) -> bool {
    (replica.records()).all(|(record, _)| {
        replica.takes_shards(record.owner) && replica.move_target(record).is_none()
    })
}

/// Runs the leader's assignment loop: assigns unowned shards immediately, and rebalances after a
/// membership change or once a minute.
pub(crate) async fn lead<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (mut balanced_among, mut due) = (Vec::new(), 0);
    loop {
        let (seen, takers, balances, records) = {
            let replica = node.replica.borrow();
            let takers = candidates(&node, &replica);
            let is_due = takers != balanced_among || node.now() >= due;
            let balances = node.config.balances && is_due && is_settled(&replica);
            let is_leader = replica.leader() == Some(node.me.get());
            let records =
                is_leader.then(|| changes(&replica, &takers, balances, node.clock().wall_ms()));
            (
                replica.revision,
                takers,
                balances,
                records.unwrap_or_default(),
            )
        };
        let has_all = takers.len() == node.replica.borrow().brokers_accepting_shards().count();
        let pause = if has_all { BALANCE_MS } else { REACH_MS };
        let outcome = commit_records(&node.etcd, &records).await;
        if balances && matches!(outcome, Ok(Some(_))) {
            (balanced_among, due) = (takers, node.now() + BALANCE_MS);
        }
        match records.is_empty() {
            true => drop(
                node.until_within(pause, |replica| replica.revision > seen)
                    .await,
            ),
            false => node.wait_after_commit(seen, &outcome).await,
        }
    }
}

/// Returns how many other brokers attempt the takeover of `journal` before this broker, or `None`
/// if this broker never attempts it.
///
/// The leader keeps its lease even without access to the `journalUrl` store, and may lack the
/// password for another broker's store. Brokers that are configured with the same stores as the
/// journal therefore act as fallbacks, oldest first.
fn turn(replica: &MetadataMirror, me: BrokerId, journal: &JournalRecord) -> Option<u64> {
    if replica.leader() == Some(me) {
        return Some(0);
    }
    let cluster = &replica.cluster.0;
    let stores = (journal.bucket_url(cluster), &journal.detour_url);
    let has_stores = |id: &BrokerId| {
        (replica.journals.get(id))
            .is_some_and(|(it, _)| (it.bucket_url(cluster), &it.detour_url) == stores)
    };
    let is_for_leader = journal.detour_url.is_empty()
        && (stores.0.is_empty() || replica.leader().is_some_and(|it| has_stores(&it)));
    let place = replica
        .brokers_accepting_shards()
        .filter(has_stores)
        .position(|it| it == me);
    place.filter(|_| !is_for_leader).map(|it| it as u64)
}

/// Takes over the shards of each broker whose lease has expired, by replaying its write-ahead
/// journal.
pub(crate) async fn take_over_all<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let running = Rc::new(RefCell::new(BTreeSet::new()));
    let interrupted = Rc::new(RefCell::new(BTreeMap::<
        BrokerId,
        take_over::BrokerTakeoverProgress,
    >::new()));
    let dead = |replica: &MetadataMirror| {
        let is_dead =
            |id: &BrokerId| !replica.brokers.contains_key(id) && !running.borrow().contains(id);
        let dead = replica.journals.iter().filter(|(id, _)| is_dead(id));
        Vec::from_iter(dead.filter_map(|(id, (it, _))| {
            Some((*id, it.name.clone(), turn(replica, node.me.get(), it)?))
        }))
    };
    loop {
        let has_work =
            |it: &MetadataMirror| !dead(it).is_empty() || !interrupted.borrow().is_empty();
        node.until(has_work).await;
        let found = dead(&node.replica.borrow());
        (interrupted.borrow_mut()).retain(|id, _| found.iter().any(|it| it.0 == *id));
        let is_cautious = node.lease.is_cautious(node.now());
        for (id, name, turn) in found {
            let has_successor = node.replica.borrow().has_broker(&name);
            if has_successor || !is_cautious {
                let (running, interrupted) = (Rc::clone(&running), Rc::clone(&interrupted));
                let earlier = interrupted.borrow_mut().remove(&id);
                running.borrow_mut().insert(id);
                node.spawn(async move |node| {
                    let is_due = |it: &MetadataMirror| {
                        turn == 0
                            || earlier.is_some()
                            || it.leader() == Some(node.me.get())
                            || !it.journals.contains_key(&id)
                    };
                    node.until_within(turn * STAND_IN_LEASES * node.config.lease_ms, is_due)
                        .await;
                    if let Some(progress) = take_over::attempt(&node, id, &name, earlier).await {
                        interrupted.borrow_mut().insert(id, progress);
                    }
                    running.borrow_mut().remove(&id);
                    node.changed.notify();
                });
            }
        }
        if is_cautious {
            node.sleep(RETRY_MS).await;
        }
    }
}
