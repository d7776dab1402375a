//! The broker's side of `vela repair`: executing the requests of the repair command.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join_all, select};

use super::claim::{ASSISTED, REPAIR, RepairRequestToBrokers};
use crate::format::key;
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, RETRY_MS};
use crate::replica::MetadataMirror;
use crate::rounds;
use crate::shard::OwnedTopicShard;
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};

/// Executes each request of a repair command, and acknowledges it in the metadata store.
pub(crate) async fn assist<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    loop {
        node.until(|replica| replica.repair.is_some()).await;
        let (asked, lease) = (node.replica.borrow().repair.clone(), node.lease.id.get());
        let (request, revision) = asked.clone().unwrap_or_default();
        let work = async {
            carry_out(&node, &request).await;
            let is_current = [MetadataTxnCheck::Revision(REPAIR.into(), revision)];
            let answer = [MetadataTxnOp::Put(
                key(ASSISTED, node.me.get()),
                revision.to_string().into(),
                Some(lease),
            )];
            // `MonitoredMetadataStore` reports a failed request, so just retry.
            while node.etcd.commit(&is_current, &answer).await.is_err() {
                node.sleep(RETRY_MS).await;
            }
            std::future::pending::<()>().await;
        };
        // The broker's key that acknowledges the repair request is deleted with its lease, so start
        // over when the lease changes.
        let is_over =
            |replica: &MetadataMirror| replica.repair != asked || node.lease.id.get() != lease;
        select(pin!(node.until(is_over)), pin!(work)).await;
    }
}

async fn carry_out<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    request: &RepairRequestToBrokers,
) {
    let is_own = |replica: &MetadataMirror, shard| {
        let is_owner = replica
            .shard(shard)
            .is_some_and(|(it, _)| it.owner == node.me.get());
        is_owner || node.shards.borrow().contains_key(&shard)
    };
    if let Some(shard) = request.take {
        node.until(|replica| !is_own(replica, shard)).await;
    }
    if request
        .save
        .iter()
        .any(|it| is_own(&node.replica.borrow(), *it))
    {
        let loaded = request
            .save
            .iter()
            .filter_map(|it| node.shards.borrow().get(it).cloned());
        join_all(loaded.map(|shard| save(node, shard))).await;
        rounds::wait_for_published_round(node, 0).await;
    }
}

/// Requests checkpoints until the shard has stored a new checkpoint or is closed.
async fn save<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, shard: Rc<OwnedTopicShard>) {
    let before = shard.manifest().checkpoint;
    while shard.manifest().checkpoint == before && !shard.is_closed() {
        shard.ask_for_checkpoint();
        node.sleep(RETRY_MS).await;
    }
}
