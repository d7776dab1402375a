//! What a core of a cluster asks of other brokers. The HTTP thread fetches the calls, and makes them.

use crate::name::TopicName;
use crate::watch::Tally;

/// How long a client's request waits for a shard that is moving or has no owner, in milliseconds. Clients give up after
/// 30 s.
pub const WAIT_MS: u64 = 20_000;

/// A question, and the number that its outcome must carry.
#[derive(Debug)]
pub struct Call {
    /// Comes back in [`Request::CallDone`](super::Request::CallDone).
    pub id: u64,
    /// The question.
    pub question: Question,
}

/// What only other brokers can tell.
#[derive(Debug)]
pub enum Question {
    /// Whether the owner of a topic's shard has the topic: [`Outcome::Exists`].
    Exists(TopicName),
    /// The topics of a namespace in every shard of the cluster: [`Outcome::Topics`].
    Topics(String),
    /// What all other brokers answer to [`Request::Tallies`](super::Request::Tallies), added up:
    /// [`Outcome::Tallies`].
    Tallies(Vec<String>),
    /// What a topic answers to a request that may be repeated: [`Outcome::Answer`].
    Topic(TopicName, super::TopicRequest),
}

/// The answer to a [`Question`].
#[derive(Debug)]
pub enum Outcome {
    /// Whether the topic exists.
    Exists(bool),
    /// Full names, sorted, each once.
    Topics(Vec<String>),
    /// One for each namespace, in the order of the question.
    Tallies(Vec<Tally>),
    /// A topic's answer.
    Answer(Box<super::Answer>),
    /// There is no whole answer, and why.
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

    /// A request without an answer may be made again.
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
