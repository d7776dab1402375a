//! Tracks *stuck* shards, which cannot be loaded or taken over because of damage, until a missing
//! object reappears or a repair has run.
//!
//! Client requests normally wait for a temporarily unavailable shard. So that requests do not wait
//! for stuck shards, the broker that found the damage lists the shards in the leased key `stuck/B`.
//! The key only affects how soon a request fails.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use prost::Message;

use crate::BrokerId;
use crate::format::{ShardStorageManifest, key};
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::replica::MetadataMirror;
use crate::store::{CoordinationStore, MetadataTxnOp};

/// The prefix of the keys in which brokers list the shards that they cannot serve because of
/// damage.
pub(crate) const STUCK: &str = "stuck/";

/// The shards that a broker cannot serve because of damage, each with the affected epoch.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct DamagedShardsRecord {
    #[prost(btree_map = "uint32, uint64", tag = 1)]
    epochs: BTreeMap<u32, u64>,
}

/// The damaged shards and journals that this broker has found.
#[derive(Default)]
pub(crate) struct DamagedShardTracker {
    /// This broker's own shards that cannot be loaded.
    loads: RefCell<BTreeMap<u32, ShardStorageManifest>>,
    /// The dead brokers whose shards this broker cannot take over, because their write-ahead
    /// journals are damaged.
    journals: RefCell<BTreeSet<BrokerId>>,
}

impl DamagedShardTracker {
    /// Returns this broker's unloadable shards that definitely have no topic in `namespace`. Shards
    /// whose journal has a gap are never included, because their topics are unknown.
    pub(crate) fn without(&self, namespace: &str) -> Vec<u32> {
        let lacks = |it: &&ShardStorageManifest| {
            it.namespaces
                .as_ref()
                .is_some_and(|all| all.lacks(namespace, it.last))
        };
        self.loads
            .borrow()
            .values()
            .filter(lacks)
            .map(|it| it.shard)
            .collect()
    }

    fn record(&self, replica: &MetadataMirror) -> DamagedShardsRecord {
        let (loads, journals) = (self.loads.borrow(), self.journals.borrow());
        let of_dead = replica
            .records()
            .filter(|(it, _)| journals.contains(&it.owner));
        let manifests = of_dead.map(|(it, _)| &it.manifest).chain(loads.values());
        DamagedShardsRecord {
            epochs: manifests.map(|it| (it.shard, it.epoch)).collect(),
        }
    }
}

/// Records whether damage prevents a shard of this broker from loading. The flag must be cleared
/// before the shard is served.
pub(crate) fn note_load<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    manifest: &ShardStorageManifest,
    is_stuck: bool,
) {
    let was_stuck = match is_stuck {
        true => node
            .stuck
            .loads
            .borrow_mut()
            .insert(manifest.shard, manifest.clone()),
        false => node.stuck.loads.borrow_mut().remove(&manifest.shard),
    };
    if was_stuck.is_some() != is_stuck {
        node.changed.notify();
    }
}

/// Records whether damage prevents the takeover of a dead broker's shards.
pub(crate) fn note_take_over<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    dead: BrokerId,
    is_stuck: bool,
) {
    let has_changed = match is_stuck {
        true => node.stuck.journals.borrow_mut().insert(dead),
        false => node.stuck.journals.borrow_mut().remove(&dead),
    };
    if has_changed {
        node.changed.notify();
    }
}

/// Keeps this broker's list of damaged, unservable shards in the metadata store up to date.
pub(crate) async fn report<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (me, none) = (node.me.get(), DamagedShardsRecord::default());
    loop {
        node.until(|replica| {
            *replica.stuck.get(&me).unwrap_or(&none) != node.stuck.record(replica)
        })
        .await;
        let (seen, record) = {
            let replica = node.replica.borrow();
            (replica.revision, node.stuck.record(&replica))
        };
        let put = MetadataTxnOp::Put(
            key(STUCK, me),
            record.encode_to_vec().into(),
            Some(node.lease.id.get()),
        );
        node.wait_after_commit(seen, &node.etcd.commit(&[], &[put]).await)
            .await;
    }
}

/// Notifies the rest of the broker whenever the set of damaged, unservable shards reported by all
/// brokers changes.
pub(crate) async fn follow<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let all = |replica: &MetadataMirror| {
        let named = replica.stuck.values().flat_map(|it| &it.epochs);
        let current = named.filter(|(shard, epoch)| {
            replica
                .shard(**shard)
                .is_some_and(|(it, _)| it.manifest.epoch == **epoch)
        });
        Vec::from_iter(current.map(|(shard, _)| *shard))
    };
    let mut known = Vec::new();
    loop {
        node.until(|replica| all(replica) != known).await;
        known = all(&node.replica.borrow());
        node.host.stuck_changed(&known);
    }
}
