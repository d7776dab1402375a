//! Control plane errors, classified by how the caller should react.

use vela_engine::admin::AdminResponse;
use vela_engine::name::{TopicDomain, TopicName};
use vela_limiter::OutOfMemory;

/// Error message for deleting a subscription that has connected consumers.
pub(crate) const CONNECTED: &str = "Subscription has active connected consumers";

/// The result of a control plane call.
pub type Result<T, E = ControlPlaneError> = std::result::Result<T, E>;

/// The reason why an admin call is rejected. Retrying the same call would fail again.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum AdminRejectionReason {
    /// The request is malformed.
    Invalid,
    /// The request names a resource, such as a cluster, that the tenant may not use.
    Forbidden,
    /// The target resource does not exist.
    Missing,
    /// The target resource or the broker does not support the operation.
    NotAllowed,
    /// The target resource already exists, or is of a different kind.
    Conflict,
    /// A precondition is not met: another operation has to be done first.
    Precondition,
    /// The request exceeds a size limit.
    TooLarge,
    /// The request's values are not valid for the target resource.
    Unprocessable,
}

/// The category of a control plane error, which determines how the caller should react.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum ControlPlaneErrorKind {
    /// The call was rejected, and retrying will not help. A multi-step admin operation is abandoned
    /// rather than resumed.
    Refused(AdminRejectionReason),
    /// A temporary failure. The caller should retry.
    Unavailable,
    /// The request may have been executed, or may still be executed later.
    OutcomeUnknown,
    /// No broker can load a shard (a subset of the topics) that the call needs. Waiting does not
    /// help.
    Stuck,
    /// A shard's stored data is damaged, or another broker has reported a failure.
    Failed,
    /// Another broker runs a version that does not support the call.
    Unsupported,
    /// Another broker cannot parse the request, or this broker cannot parse the response.
    Incompatible,
    /// A backing store, such as the metadata store, has failed or has returned unusable data.
    Internal,
}

/// The error of a failed control plane call: a category and a human-readable message.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct ControlPlaneError {
    kind: ControlPlaneErrorKind,
    text: String,
}

impl ControlPlaneErrorKind {
    /// Creates an error of this kind with a human-readable message.
    pub fn with(self, text: &str) -> ControlPlaneError {
        ControlPlaneError {
            kind: self,
            text: text.to_owned(),
        }
    }
}

impl AdminRejectionReason {
    /// Creates an error for this rejection reason with a human-readable message.
    pub fn with(self, text: &str) -> ControlPlaneError {
        ControlPlaneErrorKind::Refused(self).with(text)
    }
}

impl ControlPlaneError {
    /// Returns the error's category.
    pub fn kind(&self) -> ControlPlaneErrorKind {
        self.kind
    }

    /// Returns whether the call was rejected, so that a retry would fail the same way.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, ControlPlaneErrorKind::Refused(_))
    }
}

impl From<OutOfMemory> for ControlPlaneError {
    fn from(cause: OutOfMemory) -> Self {
        unavailable(&cause.to_string())
    }
}

/// Treats a rejection as success. Used for the broker's own background changes, where a rejection
/// means that the change is no longer needed.
pub(crate) fn ignore_rejection(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if error.is_refusal() => {
            tracing::debug!(%error, "a change is no longer needed");
            Ok(())
        }
        outcome => outcome,
    }
}

pub(crate) fn invalid(text: &str) -> ControlPlaneError {
    AdminRejectionReason::Invalid.with(text)
}

pub(crate) fn not_found(text: &str) -> ControlPlaneError {
    AdminRejectionReason::Missing.with(text)
}

pub(crate) fn not_allowed(text: &str) -> ControlPlaneError {
    AdminRejectionReason::NotAllowed.with(text)
}

pub(crate) fn conflict(text: &str) -> ControlPlaneError {
    AdminRejectionReason::Conflict.with(text)
}

pub(crate) fn precondition(text: &str) -> ControlPlaneError {
    AdminRejectionReason::Precondition.with(text)
}

pub(crate) fn unavailable(text: &str) -> ControlPlaneError {
    ControlPlaneErrorKind::Unavailable.with(text)
}

pub(crate) fn internal(text: &str) -> ControlPlaneError {
    ControlPlaneErrorKind::Internal.with(text)
}

pub(crate) fn exists() -> ControlPlaneError {
    conflict("This topic already exists")
}

/// Returns the error for a conditional write that lost a race with another write.
pub fn concurrent_modification() -> ControlPlaneError {
    conflict("Concurrent modification")
}

/// Returns the error for a request that needs all topics while a shard is moving between cores
/// (engine threads).
pub fn shards_moving() -> ControlPlaneError {
    unavailable("Shards are being moved between cores; try again")
}

/// Returns the error for a response that does not match its request.
pub fn unexpected(answer: &AdminResponse) -> ControlPlaneError {
    internal(&format!("unexpected answer {answer:?}"))
}

/// Returns the error for a topic that does not exist.
pub fn missing(topic: &str) -> ControlPlaneError {
    not_found(&format!("Topic {topic} not found"))
}

/// Converts an engine thread's error response about a topic to a [`ControlPlaneError`].
pub fn from_topic_answer(
    name: &TopicName,
    subscription: &str,
    answer: AdminResponse,
) -> ControlPlaneError {
    match answer {
        AdminResponse::NoTopic => missing(name.as_str()),
        AdminResponse::NoSubscription => not_found(&format!(
            "Subscription {subscription} not found for topic {name}"
        )),
        AdminResponse::Failed(text) => internal(&text),
        AdminResponse::NotAllowed(text) => not_allowed(&text),
        AdminResponse::TooLarge(text) => AdminRejectionReason::TooLarge.with(&text),
        AdminResponse::Crowded(text) => unavailable(&text),
        AdminResponse::Conflict(text) => conflict(&text),
        AdminResponse::Busy { subscription } => conflict(&format!(
            "The cursor of subscription {subscription} of topic {name} is being moved; try again"
        )),
        AdminResponse::Clients { .. } if !subscription.is_empty() => precondition(CONNECTED),
        AdminResponse::Clients {
            producers,
            consumers,
        } => {
            let all = producers + consumers;
            precondition(&match name.domain() {
                TopicDomain::Persistent => format!(
                    "Topic has {all} clients connected Including {consumers} consumers, {producers} producers, and 0 replicators."
                ),
                TopicDomain::NonPersistent => {
                    format!("Topic has {all} connected producers/consumers")
                }
            })
        }
        other => unexpected(&other),
    }
}
