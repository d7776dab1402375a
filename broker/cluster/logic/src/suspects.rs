//! Revokes the lease of a broker whose port refuses connections, so that the takeover of its shards
//! need not wait for the lease to expire.
//!
//! A firewall can also refuse connections. A wrong suspicion is safe, because a takeover first
//! blocks the old broker's writes, and the rules in this module make it rare.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::BrokerId;
use crate::format::BrokerRecord;
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::replica::MetadataMirror;
use crate::store::CoordinationStore;

/// Minimum interval in milliseconds between lease revocations for the same broker name.
const PAUSE_MS: u64 = 60_000;

/// The brokers whose ports accepted a connection from this broker before, and now refuse
/// connections.
#[derive(Default)]
pub(crate) struct BrokerFailureDetector(RefCell<BTreeSet<BrokerId>>);

impl BrokerFailureDetector {
    pub(crate) fn has(&self, broker: BrokerId) -> bool {
        self.0.borrow().contains(&broker)
    }

    /// Returns the suspected brokers whose leases `me` should revoke. Only the oldest unsuspected
    /// broker revokes leases, and not if most brokers refuse its connections, because then it is
    /// probably partitioned itself.
    fn accused<'a>(&self, replica: &'a MetadataMirror, me: BrokerId) -> Vec<&'a BrokerRecord> {
        let suspects = self.0.borrow();
        let mut accused = Vec::from_iter(suspects.iter().filter_map(|id| replica.brokers.get(id)));
        let may_judge = 2 * accused.len() <= replica.brokers.len()
            && replica.brokers_accepting_shards().find(|id| !self.has(*id)) == Some(me);
        accused.retain(|it| may_judge && !it.leaving);
        accused
    }
}

pub(crate) fn note<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    broker: BrokerId,
    refuses: bool,
) {
    let mut suspects = node.suspects.0.borrow_mut();
    suspects.retain(|id| *id != broker && node.replica.borrow().journals.contains_key(id));
    suspects.extend(refuses.then_some(broker));
    node.changed.notify();
}

pub(crate) async fn end_leases<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let mut spared_until = BTreeMap::new();
    loop {
        let mut found = Vec::new();
        let find = |replica: &MetadataMirror| {
            spared_until.retain(|_, ms| node.now() < *ms);
            let accused = node.suspects.accused(replica, node.me.get()).into_iter();
            found = accused
                .filter(|it| !spared_until.contains_key(&it.name))
                .cloned()
                .collect();
            !found.is_empty() && !node.lease.is_cautious(node.now())
        };
        node.until(find).await;
        for broker in found {
            tracing::warn!(
                broker = broker.name,
                "another broker refuses connections, so its lease is revoked"
            );
            spared_until.insert(broker.name, node.now() + PAUSE_MS);
            // `MonitoredMetadataStore` reports a failed request, and the lease then expires normally.
            drop(node.etcd.revoke(broker.lease).await);
        }
    }
}
