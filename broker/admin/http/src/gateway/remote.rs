//! Connects the internal Pulsar client of a WebSocket or REST request to the other brokers of a
//! cluster.

use super::OPEN_TIMEOUT;
use super::intake::{EntryFlowController, FlowControlledStream};
use crate::cluster::peers::PeerBrokerClient;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::Instant;
use vela_client::{OtherBrokers, StreamFuture};
use vela_control::forward::owner;
use vela_engine::name::TopicName;

/// Finds the brokers that own topics, and opens tunneled binary protocol connections to them on
/// behalf of one HTTP client.
pub(super) struct TopicOwnerConnector {
    peers: Arc<PeerBrokerClient>,
    client: SocketAddr,
    /// Passes entries to the internal Pulsar client one at a time. The connections to all brokers
    /// share it.
    gate: Arc<EntryFlowController>,
}

impl TopicOwnerConnector {
    pub(super) fn new(
        peers: Arc<PeerBrokerClient>,
        client: SocketAddr,
        gate: Arc<EntryFlowController>,
    ) -> Self {
        Self {
            peers,
            client,
            gate,
        }
    }
}

impl OtherBrokers for TopicOwnerConnector {
    /// Returns the other broker that owns `topic`, or `None` to use the local broker. A topic
    /// without an owner is tried locally, where it is rejected, and the client retries.
    fn broker_of(&self, topic: &str) -> Option<String> {
        let map = self.peers.cluster.current_map();
        let shard = TopicName::parse(topic)
            .ok()?
            .shard(u32::try_from(map.shards.len()).ok()?);
        let other = owner(&map, shard).filter(|owner| owner.id != map.me)?;
        Some(other.name.clone())
    }

    fn open<'a>(&'a self, broker: &'a str) -> StreamFuture<'a> {
        Box::pin(async move {
            let map = self.peers.cluster.current_map();
            let peer = map.brokers.iter().rfind(|each| each.name == broker);
            let peer = peer.ok_or_else(|| io::Error::other("it has left the cluster"))?;
            let opened = self
                .peers
                .tunnel(peer.id, self.client, Instant::now() + OPEN_TIMEOUT)
                .await;
            let (stream, permit) = opened.map_err(|error| io::Error::other(error.to_string()))?;
            let (reader, writer) = tokio::io::split(stream);
            let intake = FlowControlledStream::of_tunnel(reader, Arc::clone(&self.gate), permit);
            Ok((Box::new(intake) as _, Box::new(writer) as _))
        })
    }
}
