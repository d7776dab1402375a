//! Identifiers of cores, sessions, producers and consumers.

pub use vela_config::SubType;

/// The 0-based number of a core: a thread with its own engine and connections.
pub type CoreId = u16;

/// The 0-based number of a shard: a subset of the topics, with its own write-ahead log.
pub type ShardId = u32;

/// A shard, and the core that owned the shard when a producer or consumer was opened. All commands
/// of that client use this route, so they stay in order.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct ShardAndCoreId {
    /// The core that owned the shard when the producer or consumer was opened.
    pub core: CoreId,
    /// The shard that stores the topic.
    pub shard: ShardId,
}

/// The host of `host:port`.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

impl ShardAndCoreId {
    /// Placeholder shard id for a client that is waiting for its shard to arrive at this broker.
    pub(crate) const WAITING: ShardId = ShardId::MAX;

    /// Returns the placeholder route of a client that is waiting for its shard to arrive at this
    /// broker. `core` is the core of the client's session.
    pub(crate) fn waiting(core: CoreId) -> ShardAndCoreId {
        let shard = Self::WAITING;
        ShardAndCoreId { core, shard }
    }
}

/// Identifies a session (client connection) across all cores. The reference stays the same when the
/// session moves to another core.
#[derive(
    Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct ClientSessionRef {
    /// The core (event loop thread) that accepted the session's connection.
    pub core: CoreId,
    /// The session's index (slot) in the session table of the core that accepted it.
    pub slot: u32,
    /// Distinguishes this session from earlier sessions that used the same slot of the session
    /// table.
    pub generation: u32,
}

/// Identifies one producer or consumer of a session.
///
/// `incarnation` comes from a per-session counter, so a client id that is closed and reopened
/// counts as a different client.
#[derive(Copy, Clone, Debug)]
pub struct ProducerOrConsumerRef {
    /// The client's session.
    pub session: ClientSessionRef,
    /// A per-session sequence number that distinguishes clients which reuse the same `id`.
    pub incarnation: u32,
    /// The producer or consumer id that the client chose.
    pub id: u64,
}

/// The map key for a [`ProducerOrConsumerRef`]: its session and its per-session sequence number
/// (`incarnation`). No part of the key is chosen by the remote client.
pub type ProducerConsumerKey = (ClientSessionRef, u32);

impl ProducerOrConsumerRef {
    /// Returns the map key that identifies this producer or consumer.
    #[inline]
    pub fn key(&self) -> ProducerConsumerKey {
        (self.session, self.incarnation)
    }
}

/// How a producer shares its topic (PIP-68).
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum AccessMode {
    /// Other producers may publish to the topic too.
    Shared,
    /// Requires exclusive access, and fails if another producer is connected.
    Exclusive,
    /// Waits until exclusive access is available.
    WaitForExclusive,
    /// Takes exclusive access immediately, and fences the existing producers.
    ExclusiveWithFencing,
}

/// A client's request whose answer depends on whether a topic exists.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum PendingTopicLookup {
    /// PARTITIONED_METADATA, by its request id.
    Partitions(u64),
    /// A SCALABLE_TOPIC_LOOKUP command, identified by its `session_id` field.
    Layout(u64),
}
