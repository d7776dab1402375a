//! Cluster support in the HTTP server: inter-broker calls and cluster-only routes.
//!
//! Any broker can handle any request. Data that only a shard's owner has is fetched from that
//! owner, so clients are never redirected.

pub(crate) mod call_back;
pub(crate) mod calls;

pub(crate) mod group_rates;
pub(crate) mod handshake;
pub(crate) mod peers;
pub(crate) mod placement;
pub(crate) mod settings;
mod tunnel;

use crate::ApiState;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use vela_cluster::ClusterNodeStatus;
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};

/// Time that a health check, metrics scrape or diagnosis waits for the status of this broker's
/// cluster node (the component that manages its membership and shards).
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The HTTP server's view of the cluster.
#[derive(Clone)]
pub struct HttpServerClusterView {
    /// The live brokers and the owner of each shard.
    pub map: watch::Receiver<Arc<ClusterTopologySnapshot>>,
    /// Handle to this broker's cluster node, the component that manages the broker's etcd lease,
    /// its write-ahead log in the object store, and its shards.
    pub node: vela_cluster::ClusterNodeHandle,
    /// A random secret that all brokers share and use to authenticate each other.
    pub secret: Arc<[u8]>,
}

impl HttpServerClusterView {
    /// Returns the current cluster map: the live brokers and the owner of each shard.
    pub(crate) fn current_map(&self) -> Arc<ClusterTopologySnapshot> {
        Arc::clone(&self.map.borrow())
    }

    /// Returns the status of this broker's cluster node (the component that manages its membership
    /// and shards), or the reason why the status is unavailable.
    pub(crate) async fn status(&self) -> Result<ClusterNodeStatus, String> {
        let status = tokio::time::timeout(STATUS_TIMEOUT, self.node.status()).await;
        status.unwrap_or_else(|_| Err("its cluster thread does not respond".to_owned()))
    }

    /// Returns whether this broker is the leader, that is, the oldest live broker.
    pub(crate) fn is_leader(&self) -> bool {
        let map = self.current_map();
        map.brokers.first().is_some_and(|first| first.id == map.me)
    }

    /// Returns a future that completes when the set of brokers differs from the set at the time of
    /// this call.
    pub(crate) fn members_changed(&self) -> impl Future<Output = ()> {
        let ids =
            |map: &ClusterTopologySnapshot| Vec::from_iter(map.brokers.iter().map(|each| each.id));
        let before = ids(&self.current_map());
        self.until(move |map| ids(map) != before)
    }

    /// Waits until `broker` is no longer a cluster member.
    async fn left(&self, broker: BrokerId) {
        self.until(|map| map.peer(broker).is_none()).await;
    }

    pub(crate) async fn until(&self, holds: impl Fn(&ClusterTopologySnapshot) -> bool) {
        let mut map = self.map.clone();
        if map.wait_for(|map| holds(map)).await.is_err() {
            // This broker's cluster membership task has stopped, and the process is about to exit.
            std::future::pending().await
        }
    }
}

/// Brings this broker's local copy of the cluster metadata up to date. Returns whether retrying a
/// rejected request may now give a different result.
///
/// Returns false on a single broker, and when the metadata store is unavailable. Reads and
/// diagnoses must then keep working from the local copy.
pub(crate) async fn sync_metadata(api: &ApiState) -> bool {
    match &api.peers {
        Some(peers) => peers.cluster.node.sync_metadata().await,
        None => false,
    }
}

/// Returns the local broker's name from the cluster map.
pub(crate) fn own_name(map: &ClusterTopologySnapshot) -> &str {
    map.peer(map.me).map_or("", |me| &me.name)
}
