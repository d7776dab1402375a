//! Identifiers of cores, sessions, producers and consumers.

pub use vela_config::SubType;

/// A core's number, from 0.
pub type CoreId = u16;

/// A shard's number, from 0.
pub type ShardId = u32;

/// A shard, and the core that owned it when a client was opened. All commands of that client take this route, so they
/// stay in order.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct Route {
    /// The core.
    pub core: CoreId,
    /// The shard.
    pub shard: ShardId,
}

impl Route {
    /// Stands for the shard of a client that waits until its shard has arrived at the broker.
    pub(crate) const WAITING: ShardId = ShardId::MAX;

    /// The route of such a client, whose session is on `core`.
    pub(crate) fn waiting(core: CoreId) -> Route {
        let shard = Self::WAITING;
        Route { core, shard }
    }
}

/// One session, on any core. It stays the same when the session moves to another core.
#[derive(
    Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct SessionRef {
    /// The core that accepted the session.
    pub core: CoreId,
    /// The slot that the session got there.
    pub slot: u32,
    /// Distinguishes the sessions that have used the slot.
    pub generation: u32,
}

/// One producer or consumer of a session.
///
/// The incarnation is the session's own running number, so an id that was closed and reopened is another client.
#[derive(Copy, Clone, Debug)]
pub struct ClientRef {
    /// The client's session.
    pub session: SessionRef,
    /// The session's running number.
    pub incarnation: u32,
    /// The producer or consumer id that the client chose.
    pub id: u64,
}

/// What identifies a [`ClientRef`]: nothing in it is chosen by the peer.
pub type ClientKey = (SessionRef, u32);

impl ClientRef {
    /// The client's identity.
    #[inline]
    pub fn key(&self) -> ClientKey {
        (self.session, self.incarnation)
    }
}

/// How a producer shares its topic (PIP-68).
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum AccessMode {
    /// With others.
    Shared,
    /// Alone, or not at all.
    Exclusive,
    /// Alone; it waits until it can.
    WaitForExclusive,
    /// Alone; existing producers are fenced.
    ExclusiveWithFencing,
}

/// A client's request whose answer depends on whether a topic exists.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum Lookup {
    /// PARTITIONED_METADATA, by its request id.
    Partitions(u64),
    /// SCALABLE_TOPIC_LOOKUP, by its session id.
    Layout(u64),
}
