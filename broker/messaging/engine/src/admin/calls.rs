//! Queries from a core (an event loop thread) to other brokers of the cluster. The HTTP thread
//! fetches the queries from the core and sends them.

use crate::name::TopicName;
use crate::watch::TopicSetDigest;

/// How long a client's request waits for a shard that is moving or has no owner, in milliseconds. Clients give up after
/// 30 s.
pub const WAIT_MS: u64 = 20_000;

/// A query to other brokers, with an id that correlates its result with it.
#[derive(Debug)]
pub struct PeerBrokerRequest {
    /// The correlation id, which is returned in [`AdminRequest::CallDone`](super::AdminRequest::CallDone).
    pub id: u64,
    /// The query to send to the other brokers.
    pub question: PeerBrokerQuery,
}

/// A query that only other brokers can answer.
#[derive(Debug)]
pub enum PeerBrokerQuery {
    /// Asks the owner of the topic's shard whether the topic exists. The result is
    /// [`PeerBrokerQueryResult::Exists`].
    Exists(TopicName),
    /// Lists the topics of a namespace across all shards of the cluster. The result is
    /// [`PeerBrokerQueryResult::Topics`].
    Topics(String),
    /// Sends [`AdminRequest::Tallies`](super::AdminRequest::Tallies) to all other brokers and sums their
    /// topic counts. The result is [`PeerBrokerQueryResult::Tallies`].
    Tallies(Vec<String>),
    /// Sends an idempotent request to a topic on another broker. The result is [`PeerBrokerQueryResult::Answer`].
    Topic(TopicName, super::TopicRequest),
}

/// The result of a query to other brokers ([`PeerBrokerQuery`]).
#[derive(Debug)]
pub enum PeerBrokerQueryResult {
    /// Whether the topic exists.
    Exists(bool),
    /// Full topic names, sorted and without duplicates.
    Topics(Vec<String>),
    /// The topic count of each namespace, in query order.
    Tallies(Vec<TopicSetDigest>),
    /// The topic's response to the forwarded request.
    Answer(Box<super::AdminResponse>),
    /// The query failed or its result is incomplete. Holds the error message.
    Failed(String),
}

impl PeerBrokerQueryResult {
    pub(crate) fn exists(self) -> Result<bool, String> {
        match self {
            PeerBrokerQueryResult::Exists(exists) => Ok(exists),
            other => Err(other.failure()),
        }
    }

    pub(crate) fn topics(self) -> Result<Vec<String>, String> {
        match self {
            PeerBrokerQueryResult::Topics(names) => Ok(names),
            other => Err(other.failure()),
        }
    }

    pub(crate) fn tallies(self) -> Result<Vec<TopicSetDigest>, String> {
        match self {
            PeerBrokerQueryResult::Tallies(tallies) => Ok(tallies),
            other => Err(other.failure()),
        }
    }

    /// Converts the result into an admin response. A failed call becomes a retryable error.
    pub(crate) fn answer(self) -> super::AdminResponse {
        match self {
            PeerBrokerQueryResult::Answer(answer) => *answer,
            other => super::AdminResponse::Crowded(other.failure()),
        }
    }

    fn failure(self) -> String {
        let PeerBrokerQueryResult::Failed(text) = self else {
            vela_base::broken!("{self:?} does not answer its question");
            return "The request was not handled; the broker's own log names the cause".into();
        };
        text
    }
}
