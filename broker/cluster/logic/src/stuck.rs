//! Shards that are *stuck*: damage keeps them from being loaded or taken over, until an object is back or a repair has run.
//!
//! Clients wait for a shard that is merely away. So that they do not wait for these, the broker that has met the damage
//! names them in `stuck/B`, with its lease. The key only decides how soon a request fails.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use prost::Message;

use crate::BrokerId;
use crate::format::{Manifest, key};
use crate::host::Host;
use crate::node::Node;
use crate::replica::Replica;
use crate::store::{CoordinationStore, Op};

/// The prefix of the keys.
pub(crate) const STUCK: &str = "stuck/";

/// Shards, each with the epoch in which it is stuck.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct StuckRecord {
    #[prost(btree_map = "uint32, uint64", tag = 1)]
    epochs: BTreeMap<u32, u64>,
}

/// What this broker has found.
#[derive(Default)]
pub(crate) struct Stuck {
    /// Its own shards that it cannot load.
    loads: RefCell<BTreeMap<u32, Manifest>>,
    /// The dead brokers that it cannot take over.
    journals: RefCell<BTreeSet<BrokerId>>,
}

impl Stuck {
    /// Those of its own that have no topic of a namespace. Nothing is known of a shard whose journal has a gap.
    pub(crate) fn without(&self, namespace: &str) -> Vec<u32> {
        let lacks = |it: &&Manifest| {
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

    fn record(&self, replica: &Replica) -> StuckRecord {
        let (loads, journals) = (self.loads.borrow(), self.journals.borrow());
        let of_dead = replica
            .records()
            .filter(|(it, _)| journals.contains(&it.owner));
        let manifests = of_dead.map(|(it, _)| &it.manifest).chain(loads.values());
        StuckRecord {
            epochs: manifests.map(|it| (it.shard, it.epoch)).collect(),
        }
    }
}

/// Notes whether a shard of this broker is stuck. It must not be served before that is withdrawn.
pub(crate) fn note_load<H: Host>(node: &Node<H>, manifest: &Manifest, is_stuck: bool) {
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

/// Notes whether the shards of a dead broker are stuck.
pub(crate) fn note_take_over<H: Host>(node: &Node<H>, dead: BrokerId, is_stuck: bool) {
    let has_changed = match is_stuck {
        true => node.stuck.journals.borrow_mut().insert(dead),
        false => node.stuck.journals.borrow_mut().remove(&dead),
    };
    if has_changed {
        node.changed.notify();
    }
}

/// Keeps this broker's key current.
pub(crate) async fn report<H: Host>(node: Rc<Node<H>>) {
    let (me, none) = (node.me.get(), StuckRecord::default());
    loop {
        node.until(|replica| {
            *replica.stuck.get(&me).unwrap_or(&none) != node.stuck.record(replica)
        })
        .await;
        let (seen, record) = {
            let replica = node.replica.borrow();
            (replica.revision, node.stuck.record(&replica))
        };
        let put = Op::Put(
            key(STUCK, me),
            record.encode_to_vec().into(),
            Some(node.lease.id.get()),
        );
        node.settle(seen, &node.etcd.commit(&[], &[put]).await)
            .await;
    }
}

/// Tells the host what the keys of all brokers say.
pub(crate) async fn follow<H: Host>(node: Rc<Node<H>>) {
    let all = |replica: &Replica| {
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
