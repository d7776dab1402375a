//! A broker among others: calls between brokers, and the routes that only a cluster has.
//!
//! Any broker answers any request. What only the owner of a shard knows is asked of it, and nobody is redirected.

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
use vela_cluster::Status;
use vela_engine::cluster::{BrokerId, ClusterMap};

/// How long a health check, a scrape or a diagnosis waits for the node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// What the HTTP server knows of its cluster.
#[derive(Clone)]
pub struct Cluster {
    /// The live brokers, and the owners of the shards.
    pub map: watch::Receiver<Arc<ClusterMap>>,
    /// This broker's node.
    pub node: vela_cluster::Handle,
    /// Random bytes that all brokers share, and by which they know each other.
    pub secret: Arc<[u8]>,
}

impl Cluster {
    /// The current map.
    pub(crate) fn now(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map.borrow())
    }

    /// The condition of this broker's node, or why it is not known.
    pub(crate) async fn status(&self) -> Result<Status, String> {
        let status = tokio::time::timeout(STATUS_TIMEOUT, self.node.status()).await;
        status.unwrap_or_else(|_| Err("its cluster thread does not respond".to_owned()))
    }

    /// Whether this broker is the oldest.
    pub(crate) fn is_leader(&self) -> bool {
        let map = self.now();
        map.brokers.first().is_some_and(|first| first.id == map.me)
    }

    /// Completes when the members are others than at the time of this call.
    pub(crate) fn members_changed(&self) -> impl Future<Output = ()> {
        let ids = |map: &ClusterMap| Vec::from_iter(map.brokers.iter().map(|each| each.id));
        let before = ids(&self.now());
        self.until(move |map| ids(map) != before)
    }

    /// Returns when a broker is no longer a member.
    async fn left(&self, broker: BrokerId) {
        self.until(|map| map.peer(broker).is_none()).await;
    }

    pub(crate) async fn until(&self, holds: impl Fn(&ClusterMap) -> bool) {
        let mut map = self.map.clone();
        if map.wait_for(|map| holds(map)).await.is_err() {
            // The node has ended, and the process will.
            std::future::pending().await
        }
    }
}

/// Brings the broker's copy of the metadata up to date. Returns whether a refused request may now have another outcome.
///
/// False for a single broker, and if the store is unavailable: reads and diagnoses must then keep working from the copy.
pub(crate) async fn sync_metadata(api: &ApiState) -> bool {
    match &api.peers {
        Some(peers) => peers.cluster.node.sync_metadata().await,
        None => false,
    }
}

/// The name of the broker that has this map.
pub(crate) fn own_name(map: &ClusterMap) -> &str {
    map.peer(map.me).map_or("", |me| &me.name)
}
