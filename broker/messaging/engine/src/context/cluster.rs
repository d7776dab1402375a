//! A core's view of its broker's cluster: the live brokers, and the owner of each shard.
//!
//! The runtime passes each new [`ClusterTopologySnapshot`] to every core. A standalone (embedded)
//! broker has none.

use crate::base::client::ShardId;
use crate::context::settings::ServiceAddress;

/// Identifies one run of a broker process. A restarted broker gets a new id, and older brokers have
/// lower ids.
pub type BrokerId = u64;

/// The suffix of the error message for requests to a shard that is
/// [stuck](crate::ShardToCoreMap::is_stuck) on lost or damaged data.
pub const STUCK: &str = "is not served until its lost or damaged data is back, or `vela repair` has run; see `vela why`, and try again";

/// A live broker of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterBroker {
    /// The broker's id.
    pub id: BrokerId,
    /// The broker's name, in the form `advertisedAddress:webPort`.
    pub name: String,
    /// The address at which clients reach the broker. The advertised address is always set.
    pub service: ServiceAddress,
    /// The broker's HTTP port; 0 if disabled.
    pub web_port: u16,
    /// The broker's HTTPS port; 0 if disabled.
    pub web_port_tls: u16,
    /// Whether the broker is handing over its shards in order to shut down.
    pub leaving: bool,
    /// Whether the broker appears dead although its membership lease has not expired. No client is
    /// redirected to a suspect broker.
    pub suspect: bool,
}

impl ClusterBroker {
    /// Returns the `host:port` at which other brokers call this broker. The TLS port is preferred,
    /// because a firewall may block the plain port in `name`.
    #[must_use]
    pub fn call_address(&self) -> String {
        match (self.name.rsplit_once(':'), self.web_port_tls) {
            (Some((host, _)), port @ 1..) => format!("{host}:{port}"),
            _ => self.name.clone(),
        }
    }
}

/// The ownership of a shard in the cluster.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct ShardOwnerInfo {
    /// The broker that owns the shard; `None` if the shard has no live owner and another broker
    /// must take it over.
    pub owner: Option<BrokerId>,
    /// The broker that the shard is moving to.
    pub next: Option<BrokerId>,
    /// The ownership epoch, which increases with each change of owner.
    pub epoch: u64,
}

/// A snapshot of the cluster's brokers and shard ownership.
///
/// The snapshot may list this broker as the owner of a shard that is still being loaded, or that
/// has just finished its pending writes in order to move away.
#[derive(Clone, Debug, Default)]
pub struct ClusterTopologySnapshot {
    /// The id of this broker.
    pub me: BrokerId,
    /// The live brokers, oldest first. This broker is among them.
    pub brokers: Vec<ClusterBroker>,
    /// The owner of each shard, indexed by shard number.
    pub shards: Vec<ShardOwnerInfo>,
    /// The storage format version that the brokers may write.
    pub format: vela_log::Format,
}

impl ClusterTopologySnapshot {
    /// Returns the broker with this id, if it is live.
    pub fn peer(&self, id: BrokerId) -> Option<&ClusterBroker> {
        self.brokers.iter().find(|peer| peer.id == id)
    }

    /// Returns the ownership of a shard. An unknown shard has no owner.
    pub fn placement(&self, shard: ShardId) -> ShardOwnerInfo {
        self.shards.get(shard as usize).copied().unwrap_or_default()
    }

    /// Returns the broker to send a shard's clients to. `None` while the shard moves, or its owner
    /// is dead or appears dead.
    pub fn serving(&self, shard: ShardId) -> Option<&ClusterBroker> {
        let placement = self.placement(shard);
        let owner = placement.owner.filter(|_| placement.next.is_none())?;
        self.peer(owner)
            .filter(|peer| peer.id == self.me || !peer.suspect)
    }

    /// Whether this broker is a shard's owner or next owner, so that requests for the shard wait
    /// here.
    pub fn is_mine(&self, shard: ShardId) -> bool {
        let placement = self.placement(shard);
        placement.owner == Some(self.me) || placement.next == Some(self.me)
    }
}
