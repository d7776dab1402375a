//! Raises the format of a cluster, once all its brokers have the new one.
//!
//! A broker of format 1 checks the cluster's record only before it registers. So the same transaction gives `starts` a
//! suffix. Such a broker takes a value that is no number for a key that does not exist, and its registration fails.

use std::rc::Rc;

use prost::Message;

use crate::etcd::{Check, Etcd, EtcdError, Op};
use crate::format::{CLUSTER, CLUSTER_FORMAT, ClusterRecord, STARTS, parse_starts, starts_value};
use crate::node::{Host, Node};
use crate::replica::Replica;
use crate::rounds;

/// The leader waits for so many leases, so that an earlier version that is only restarting can come back.
const PATIENCE_LEASES: u64 = 2;

/// Journals count and not leases: a broker whose lease has ended may go on deleting until it is taken over.
fn is_due<H: Host>(node: &Node<H>, replica: &Replica) -> bool {
    let mut journals = replica.journals.values();
    (1..CLUSTER_FORMAT).contains(&replica.cluster.0.format)
        && replica.leader() == Some(node.me.get())
        && journals.all(|(it, _)| it.format >= CLUSTER_FORMAT)
}

async fn raise<H: Host>(node: &Node<H>) -> Result<Option<u64>, EtcdError> {
    let (found, _) = node.etcd.read(STARTS).await?;
    let (checks, ops) = {
        let replica = node.replica.borrow();
        // The replica then knows every broker that has registered.
        let starts = found.first().filter(|it| {
            it.value.as_deref().and_then(parse_starts) == Some(replica.starts)
                && is_due(node, &replica)
        });
        let Some(starts) = starts else {
            return Ok(None);
        };
        let record = ClusterRecord {
            format: CLUSTER_FORMAT,
            ..replica.cluster.0.clone()
        };
        let checks = [
            Check::Revision(CLUSTER.into(), replica.cluster.1),
            Check::Revision(STARTS.into(), starts.revision),
        ];
        let ops = [
            Op::Put(CLUSTER.into(), record.encode_to_vec().into(), None),
            Op::Put(STARTS.into(), starts_value(replica.starts, true), None),
        ];
        (checks, ops)
    };
    node.etcd.commit(&checks, &ops).await
}

/// Returns when the cluster has this build's format, and etcd has manifests of this broker whose files are kept.
pub(crate) async fn run<H: Host>(node: Rc<Node<H>>) {
    let patience = PATIENCE_LEASES * node.config.lease_ms;
    while !node.replica.borrow().has_points() {
        node.until(|it| it.has_points() || is_due(&node, it)).await;
        if !node.until_within(patience, |it| !is_due(&node, it)).await {
            let seen = node.replica.borrow().revision;
            node.settle(seen, &raise(&node).await).await;
        }
    }
    let me = node.me.get();
    if (node.replica.borrow().journals.get(&me)).is_some_and(|(it, _)| !it.keeps_files) {
        tracing::info!(
            "the cluster was upgraded to format {CLUSTER_FORMAT}, so earlier versions can no longer join it"
        );
        rounds::published(&node, 0).await;
    }
}
