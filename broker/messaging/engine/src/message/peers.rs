//! Messages to the part of a core's engine that deals with other brokers of the cluster.

use super::{ClientSessionRef, ShardId, ShardMessage, TopicListScope};
use crate::admin::calls::PeerBrokerQueryResult;

/// A LOOKUP request that must wait, because its shard is moving or has no reachable owner, or for
/// [`ShardMessage::Announce`].
#[derive(Debug)]
pub struct PendingOwnerLookup {
    /// The session that asked.
    pub session: ClientSessionRef,
    /// The request to answer.
    pub request_id: u64,
    /// The topic's shard.
    pub shard: ShardId,
    /// The advertised listener name that the client requested.
    pub listener: String,
    /// Whether another broker that has the topic must see the LOOKUP, because a pattern consumer
    /// has just discovered the topic.
    pub redirects: bool,
}

/// A message to the part of a core's engine that deals with other brokers of the cluster.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum CrossBrokerOperationMessage {
    /// A lookup that must wait for its shard to have an owner.
    Lookup(PendingOwnerLookup),
    /// A request about a topic whose shard this broker does not have.
    Shard(ShardMessage),
    /// The topics of a namespace in the whole cluster. Answered by [`SessionMessage::Topics`](super::SessionMessage::Topics) or
    /// [`SessionMessage::NoTopics`](super::SessionMessage::NoTopics).
    List {
        session: ClientSessionRef,
        scope: TopicListScope,
    },
    /// Like `List`, lists a namespace's topics in the whole cluster, but for a new topic list
    /// watcher, which then receives all changes after that list.
    Watch {
        session: ClientSessionRef,
        namespace: String,
    },
    /// A call to other brokers has ended.
    CallDone {
        id: u64,
        outcome: PeerBrokerQueryResult,
    },
}
