//! Planned shard moves: of one shard on an admin request, and of all shards when the broker stops.

use vela_object_store::{Clock, ObjectStoreError};

use crate::balance::BrokerLoadMap;
use crate::format::{JOURNALS, ShardRecord, key};
use crate::host::ClusterNodeEnvironment;
use crate::leader::{candidates, commit_records, items};
use crate::node::{ClusterNode, RETRY_MS};
use crate::replica::MetadataMirror;
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};
use crate::tasks::with_timeout_ms;
use crate::{BrokerId, journal, lease, points};

/// Timeout for a requested shard move, in milliseconds.
const MOVE_MS: u64 = 9000;
/// How long a stopping broker tries to hand over its shards, in milliseconds.
const LEAVE_MS: u64 = 20_000;
const SLOW: &str = "the metadata store or the bucket is slow";

/// Returns the target broker for a shard move: `to` if given, or else the least loaded other
/// broker.
fn choose<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    replica: &MetadataMirror,
    shard: u32,
    to: Option<BrokerId>,
) -> Result<BrokerId, String> {
    let (record, _) = replica
        .shard(shard)
        .ok_or_else(|| format!("the cluster has no shard {shard}"))?;
    let scales = BrokerLoadMap::new(
        candidates(node, replica).into_iter(),
        &items(replica, |_| false),
    );
    match to {
        _ if replica.is_under_repair(shard) => Err(format!("shard {shard} is being repaired")),
        Some(to) if replica.takes_shards(to) => Ok(to),
        Some(_) => Err("that broker is not running, or is stopping".into()),
        None => (scales.lightest(Some(record.owner)).map(|(id, _)| id))
            .ok_or("the cluster has no other broker that can be reached".into()),
    }
}

pub(crate) async fn on_request<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    shard: u32,
    to: Option<BrokerId>,
) -> Result<(), String> {
    let to = choose(node, &node.replica.borrow(), shard, to)?;
    let pinned_until_ms = node.clock().wall_ms().saturating_add(node.config.pin_ms);
    let steps = async {
        loop {
            let (seen, (record, revision)) = {
                let replica = node.replica.borrow();
                choose(node, &replica, shard, Some(to))?;
                (
                    replica.revision,
                    replica.shard(shard).cloned().unwrap_or_default(),
                )
            };
            if record.owner == to && node.replica.borrow().move_target(&record).is_none() {
                return Ok(());
            }
            // Let a move in progress finish first, because its clients have already been
            // redirected.
            if node.replica.borrow().move_target(&record).is_some() {
                node.until(|replica| replica.revision > seen).await;
                continue;
            }
            let record = ShardRecord {
                next: to,
                pinned_until_ms,
                ..record
            };
            node.wait_after_commit(
                seen,
                &commit_records(&node.etcd, &[(record, revision)]).await,
            )
            .await;
        }
    };
    with_timeout_ms(node.clock(), MOVE_MS, steps)
        .await
        .unwrap_or_else(|| {
            Err(format!(
                "shard {shard} has not moved within {} s, and may still do so; see `vela why`",
                MOVE_MS / 1000
            ))
        })
}

/// Asks the leader to move all shards off this broker, and then removes the broker's registration
/// and journal.
pub(crate) async fn leave<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) -> Result<(), String> {
    let me = node.me.get();
    node.lease.leaving.set(true);
    node.changed.notify();
    let hand_over = async {
        let is_known =
            |replica: &MetadataMirror| replica.brokers.get(&me).is_some_and(|it| it.leaving);
        while lease::publish(node).await.is_err() || !node.until_within(RETRY_MS, is_known).await {
            node.sleep(RETRY_MS).await;
        }
        let has_none =
            |replica: &MetadataMirror| replica.records().all(|(record, _)| record.owner != me);
        node.until(|replica| has_none(replica) && node.shards.borrow().is_empty())
            .await;
    };
    if with_timeout_ms(node.clock(), LEAVE_MS, hand_over)
        .await
        .is_none()
    {
        let cause = node
            .etcd_error()
            .or(node.status.borrow().journal_error.clone());
        let cause = cause.unwrap_or_else(|| "the bucket or the leader is slow".into());
        return Err(format!(
            "not all shards were handed over within {} s: {cause}",
            LEAVE_MS / 1000
        ));
    }
    // If a leader assigns a shard to this broker from now on, the shard is passed on unchanged, or
    // becomes unassigned once this broker's `JournalRecord` is deleted.
    node.lease.has_closed.set(true);
    let remove = async {
        journal::close(node)
            .await
            .map_err(|error| error.to_string())?;
        delete_journal_record(node).await?;
        node.etcd
            .revoke(node.lease.id.get())
            .await
            .map_err(|error| error.to_string())?;
        Ok::<_, String>(())
    };
    let outcome = with_timeout_ms(node.clock(), LEAVE_MS / 4, remove).await;
    if let Err(error) = outcome.unwrap_or_else(|| Err(SLOW.into())) {
        tracing::warn!("another broker will remove this one's journal: {error}");
        return Ok(());
    }
    let stored = with_timeout_ms(node.clock(), LEAVE_MS / 4, points::store_last(node)).await;
    let is_slow = || Err(ObjectStoreError::Local(SLOW.into()));
    if let Err(error) = stored.unwrap_or_else(is_slow) {
        tracing::warn!("no last restore point is stored, so a restore needs the journals: {error}");
    }
    Ok(())
}

/// Deletes this broker's journal record, unless another broker has taken over the
/// journal. Retries on conflicts, because the last upload of log segments may still be updating the
/// record.
async fn delete_journal_record<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), String> {
    let me = node.me.get();
    loop {
        let seen = node.replica.borrow().revision;
        let stored = node.replica.borrow().journals.get(&me).cloned();
        let Some((_, revision)) = stored.filter(|(journal, _)| !journal.taken) else {
            return Ok(());
        };
        let check = MetadataTxnCheck::Revision(key(JOURNALS, me), revision);
        let delete = MetadataTxnOp::Delete(key(JOURNALS, me));
        match node.etcd.commit(&[check], &[delete]).await {
            Ok(Some(_)) => return Ok(()),
            outcome @ Ok(None) => node.wait_after_commit(seen, &outcome).await,
            Err(error) => return Err(error.to_string()),
        }
    }
}
