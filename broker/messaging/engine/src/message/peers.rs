//! Messages to a core's cluster component, for work that involves other brokers.

use super::{ListScope, SessionRef, ShardId, ToShard};
use crate::admin::calls::Outcome;

/// A LOOKUP request that must wait because its shard is moving or has no reachable owner.
#[derive(Debug)]
pub struct OwnerLookup {
    /// The session that asked.
    pub session: SessionRef,
    /// The request to answer.
    pub request_id: u64,
    /// The topic's shard.
    pub shard: ShardId,
    /// The advertised listener name that the client requested.
    pub listener: String,
}

/// A message to the core's cluster component, which handles work that involves other brokers.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum ForPeers {
    /// A lookup that must wait for its shard to have an owner.
    Lookup(OwnerLookup),
    /// A question about a topic whose shard this broker does not have.
    Shard(ToShard),
    /// The topics of a namespace in the whole cluster. Answered by [`ToSession::Topics`](super::ToSession::Topics) or
    /// [`ToSession::NoTopics`](super::ToSession::NoTopics).
    List {
        session: SessionRef,
        scope: ListScope,
    },
    /// Like `List`, for a new topic list watcher, which then receives all changes after that list.
    Watch {
        session: SessionRef,
        namespace: String,
    },
    /// A call to other brokers has ended.
    CallDone { id: u64, outcome: Outcome },
}
