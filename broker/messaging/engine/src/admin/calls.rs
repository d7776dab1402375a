//! Queries from a core to other brokers of the cluster. The HTTP thread fetches these calls from
//! the core and executes them.

use crate::name::TopicName;
use crate::watch::Tally;

/// How long a client's request waits for a shard that is moving or has no owner, in milliseconds. Clients give up after
/// 30 s.
pub const WAIT_MS: u64 = 20_000;

/// A query to other brokers, with an id that correlates the result.
#[derive(Debug)]
pub struct Call {
    /// The correlation id, which is returned in [`Request::CallDone`](super::Request::CallDone).
    pub id: u64,
    /// The query to send to the other brokers.
    pub question: Question,
}

/// A query that only other brokers can answer.
#[derive(Debug)]
pub enum Question {
    /// Asks the owner of the topic's shard whether the topic exists. The result is
    /// [`Outcome::Exists`].
    Exists(TopicName),
    /// Lists the topics of a namespace across all shards of the cluster. The result is
    /// [`Outcome::Topics`].
    Topics(String),
    /// Sends [`Request::Tallies`](super::Request::Tallies) to all other brokers and sums their
    /// topic counts. The result is [`Outcome::Tallies`].
    Tallies(Vec<String>),
    /// Sends an idempotent request to a topic on another broker. The result is [`Outcome::Answer`].
    Topic(TopicName, super::TopicRequest),
}

/// The result of a query to other brokers ([`Question`]).
#[derive(Debug)]
pub enum Outcome {
    /// Whether the topic exists.
    Exists(bool),
    /// Full topic names, sorted and without duplicates.
    Topics(Vec<String>),
    /// The topic count of each namespace, in query order.
    Tallies(Vec<Tally>),
    /// The topic's response to the forwarded request.
    Answer(Box<super::Answer>),
    /// The query failed or its result is incomplete. Holds the error message.
    Failed(String),
}

impl Outcome {
    pub(crate) fn exists(self) -> Result<bool, String> {
        match self {
            Outcome::Exists(exists) => Ok(exists),
            other => Err(other.failure()),
        }
    }

    pub(crate) fn topics(self) -> Result<Vec<String>, String> {
        match self {
            Outcome::Topics(names) => Ok(names),
            other => Err(other.failure()),
        }
    }

    pub(crate) fn tallies(self) -> Result<Vec<Tally>, String> {
        match self {
            Outcome::Tallies(tallies) => Ok(tallies),
            other => Err(other.failure()),
        }
    }

    /// Converts the result into an admin response. A failed call becomes a retryable error.
    pub(crate) fn answer(self) -> super::Answer {
        match self {
            Outcome::Answer(answer) => *answer,
            other => super::Answer::Crowded(other.failure()),
        }
    }

    fn failure(self) -> String {
        let Outcome::Failed(text) = self else {
            vela_base::broken!("{self:?} does not answer its question");
            return "The request was not handled; the broker's own log names the cause".into();
        };
        text
    }
}
