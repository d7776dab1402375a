//! What the parts of a core hand over when they need other brokers.

use super::{ListScope, SessionRef, ShardId, ToShard};
use crate::admin::calls::Outcome;

/// A LOOKUP whose shard is moving, or has no owner that answers.
#[derive(Debug)]
pub struct OwnerLookup {
    /// The session that asked.
    pub session: SessionRef,
    /// The request to answer.
    pub request_id: u64,
    /// The topic's shard.
    pub shard: ShardId,
    /// The client's listener.
    pub listener: String,
}

/// A message to a core's part in the cluster.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum ForPeers {
    /// A lookup that has to wait.
    Lookup(OwnerLookup),
    /// A question about a topic whose shard this broker does not have.
    Shard(ToShard),
    /// The topics of a namespace in the whole cluster. Answered by [`ToSession::Topics`](super::ToSession::Topics) or
    /// [`ToSession::NoTopics`](super::ToSession::NoTopics).
    List {
        session: SessionRef,
        scope: ListScope,
    },
    /// The same for a new watcher, which is told the changes from that list on.
    Watch {
        session: SessionRef,
        namespace: String,
    },
    /// A call to other brokers has ended.
    CallDone { id: u64, outcome: Outcome },
}
