//! What a core knows about the cluster that its broker is a part of: the live brokers, and the owner of each shard.
//!
//! The runtime hands every core each new [`ClusterMap`]. The embedded broker has none.

use crate::client::ShardId;
use crate::settings::ServiceAddress;

/// One run of a broker's process. A restart has a new id, and older brokers have lower ones.
pub type BrokerId = u64;

/// Ends the error of a request for a shard that is [stuck](crate::RoutingTable::is_stuck).
pub const STUCK: &str = "is not served until its lost or damaged data is back, or `vela repair` has run; see `vela why`, and try again";

/// A live broker of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// Its id.
    pub id: BrokerId,
    /// `advertisedAddress:webPort`.
    pub name: String,
    /// Where clients find it. It always has an advertised address.
    pub service: ServiceAddress,
    /// Its port for HTTP; 0 = it is off.
    pub web_port: u16,
    /// Its port for HTTPS; 0 = it is off.
    pub web_port_tls: u16,
    /// It gives its shards away in order to stop.
    pub leaving: bool,
    /// It seems to be dead, though its lease has not ended. No client is sent there.
    pub suspect: bool,
}

impl Peer {
    /// The host and port at which other brokers call it. With TLS, a firewall may block the plain port in its name.
    #[must_use]
    pub fn call_address(&self) -> String {
        match (self.name.rsplit_once(':'), self.web_port_tls) {
            (Some((host, _)), port @ 1..) => format!("{host}:{port}"),
            _ => self.name.clone(),
        }
    }
}

/// Who has a shard.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct Placement {
    /// `None`: the shard has no live owner, and a take-over is due.
    pub owner: Option<BrokerId>,
    /// The broker that the shard is moving to.
    pub next: Option<BrokerId>,
    /// Rises with each change of the owner.
    pub epoch: u64,
}

/// The cluster at one moment.
///
/// It may say that this broker owns a shard that is still being loaded, or one whose drain has just ended.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    /// This broker.
    pub me: BrokerId,
    /// The live brokers, oldest first. This broker is among them.
    pub brokers: Vec<Peer>,
    /// The placement of each shard, by its number.
    pub shards: Vec<Placement>,
    /// What the brokers may write.
    pub format: vela_log::Format,
}

impl ClusterMap {
    /// A broker, if it is live.
    pub fn peer(&self, id: BrokerId) -> Option<&Peer> {
        self.brokers.iter().find(|peer| peer.id == id)
    }

    /// The placement of a shard. One that does not exist has no owner.
    pub fn placement(&self, shard: ShardId) -> Placement {
        self.shards.get(shard as usize).copied().unwrap_or_default()
    }

    /// The broker to send a shard's clients to. `None` while the shard moves, or its owner is dead or suspect.
    pub fn serving(&self, shard: ShardId) -> Option<&Peer> {
        let placement = self.placement(shard);
        let owner = placement.owner.filter(|_| placement.next.is_none())?;
        self.peer(owner)
            .filter(|peer| peer.id == self.me || !peer.suspect)
    }

    /// Whether this broker is the owner of a shard or its next one, so that requests for the shard wait here.
    pub fn is_mine(&self, shard: ShardId) -> bool {
        let placement = self.placement(shard);
        placement.owner == Some(self.me) || placement.next == Some(self.me)
    }
}
