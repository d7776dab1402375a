//! Errors by what their caller has to do.

use vela_engine::admin::Answer;
use vela_engine::name::{Domain, TopicName};
use vela_limiter::OutOfMemory;

/// The outcome of a call.
pub type Result<T, E = ControlError> = std::result::Result<T, E>;

/// Why a call is refused. The same call would be refused again.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum Refusal {
    /// The request is malformed.
    Invalid,
    /// It names what its tenant may not use.
    Forbidden,
    /// Its subject does not exist.
    Missing,
    /// Its subject, or the broker, does not support it.
    NotAllowed,
    /// Its subject exists already, or is of another kind.
    Conflict,
    /// Something else has to be done first.
    Precondition,
    /// It is beyond a limit of size.
    TooLarge,
    /// Its values do not fit its subject.
    Unprocessable,
}

/// What a caller can do about an error.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum ErrorKind {
    /// Nothing. This ends an intent.
    Refused(Refusal),
    /// Try again.
    Unavailable,
    /// The request may have been carried out, or may still be.
    OutcomeUnknown,
    /// No broker can load a shard. Waiting does not help.
    Stuck,
    /// A shard is damaged, or another broker has reported a failure.
    Failed,
    /// Another broker is of a version without the call.
    Unsupported,
    /// Another broker does not understand the request, or this one its answer.
    Incompatible,
    /// A store has failed, or has given what cannot be used.
    Internal,
}

/// Why a call has not succeeded.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct ControlError {
    kind: ErrorKind,
    text: String,
}

impl ErrorKind {
    /// An error of this kind, with a sentence for people.
    pub fn with(self, text: &str) -> ControlError {
        ControlError {
            kind: self,
            text: text.to_owned(),
        }
    }
}

impl Refusal {
    /// Such a refusal, with a sentence for people.
    pub fn with(self, text: &str) -> ControlError {
        ErrorKind::Refused(self).with(text)
    }
}

impl ControlError {
    /// What can be done about it.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether a further attempt would end the same way.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, ErrorKind::Refused(_))
    }
}

impl From<OutOfMemory> for ControlError {
    fn from(cause: OutOfMemory) -> Self {
        unavailable(&cause.to_string())
    }
}

/// For work of the broker itself, which a refusal makes unnecessary.
pub(crate) fn unless_refused(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if error.is_refusal() => {
            tracing::debug!(%error, "a change is no longer needed");
            Ok(())
        }
        outcome => outcome,
    }
}

pub(crate) fn invalid(text: &str) -> ControlError {
    Refusal::Invalid.with(text)
}

pub(crate) fn not_found(text: &str) -> ControlError {
    Refusal::Missing.with(text)
}

pub(crate) fn not_allowed(text: &str) -> ControlError {
    Refusal::NotAllowed.with(text)
}

pub(crate) fn conflict(text: &str) -> ControlError {
    Refusal::Conflict.with(text)
}

pub(crate) fn precondition(text: &str) -> ControlError {
    Refusal::Precondition.with(text)
}

pub(crate) fn unavailable(text: &str) -> ControlError {
    ErrorKind::Unavailable.with(text)
}

pub(crate) fn internal(text: &str) -> ControlError {
    ErrorKind::Internal.with(text)
}

pub(crate) fn exists() -> ControlError {
    conflict("This topic already exists")
}

/// For a conditional write that lost against another one.
pub fn concurrent_modification() -> ControlError {
    conflict("Concurrent modification")
}

/// For a request that needs the topics of all shards while one is moving.
pub fn shards_moving() -> ControlError {
    unavailable("Shards are being moved between cores; try again")
}

/// For an answer that does not fit its request.
pub fn unexpected(answer: &Answer) -> ControlError {
    internal(&format!("unexpected answer {answer:?}"))
}

/// For a topic that does not exist.
pub fn missing(topic: &str) -> ControlError {
    not_found(&format!("Topic {topic} not found"))
}

/// Converts a core's negative answer about a topic to an error.
pub fn of_answer(name: &TopicName, subscription: &str, answer: Answer) -> ControlError {
    match answer {
        Answer::NoTopic => missing(name.as_str()),
        Answer::NoSubscription => not_found(&format!(
            "Subscription {subscription} not found for topic {name}"
        )),
        Answer::Failed(text) => internal(&text),
        Answer::NotAllowed(text) => not_allowed(&text),
        Answer::TooLarge(text) => Refusal::TooLarge.with(&text),
        Answer::Crowded(text) => unavailable(&text),
        Answer::Conflict(text) => conflict(&text),
        Answer::Busy { subscription } => conflict(&format!(
            "The cursor of subscription {subscription} of topic {name} is being moved; try again"
        )),
        // Two spaces, as Pulsar has it.
        Answer::NothingToExpire { subscription } => conflict(&format!(
            "Expire message by timestamp not issued on topic {name} for subscription {subscription} due to ongoing \
             message expiration not finished or subscription almost catch  up. If it's performed on a partitioned \
             topic operation might succeeded on other partitions, please check stats of individual partition."
        )),
        Answer::Clients {
            producers,
            consumers,
        } => {
            let all = producers + consumers;
            precondition(&match name.domain() {
                Domain::Persistent => format!(
                    "Topic has {all} clients connected Including {consumers} consumers, {producers} producers, and 0 replicators."
                ),
                Domain::NonPersistent => format!("Topic has {all} connected producers/consumers"),
            })
        }
        other => unexpected(&other),
    }
}
