//! The messages with which a session moves to another core.

use std::any::Any;

use super::{ClientSessionRef, CoreId, SessionMessage};

/// An opaque value that travels with a moving session. Only its sender and its receiver know the
/// concrete type.
pub type SessionHandoffPayload = Box<dyn Any + Send>;

/// The protocol steps for moving a session to another core, in order.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum SessionHandoffStep {
    /// From the session's old core to every core: buffer all further internal messages to the
    /// session while it moves.
    Pause {
        session: ClientSessionRef,
        from: CoreId,
    },
    /// The response to `Pause`. The sending core has handled all of the moving session's commands,
    /// and its earlier messages to the session precede this one.
    Paused(ClientSessionRef),
    /// To the session's new core, after all cores have paused their messages to the session: the
    /// session itself.
    Arrive(SessionHandoffPayload),
    /// From the new core to every other core: send the session's messages to core `on` from now on.
    Arrived {
        session: ClientSessionRef,
        on: CoreId,
    },
    /// From the session's last core to every core: the session has ended, and all its SENDs are
    /// answered.
    Ended(ClientSessionRef),
}

impl SessionMessage {
    /// The session that the message is for.
    pub(crate) fn session(&self) -> ClientSessionRef {
        match self {
            SessionMessage::Receipts { client, .. }
            | SessionMessage::Deliver { client, .. }
            | SessionMessage::Acked { client, .. }
            | SessionMessage::Client { client, .. }
            | SessionMessage::Assigned { client, .. } => client.session,
            SessionMessage::SendRefused { send, .. }
            | SessionMessage::NoSuchProducer { send }
            | SessionMessage::SendIgnored { send } => send.client.session,
            SessionMessage::Reply { session, .. }
            | SessionMessage::Disconnect { session }
            | SessionMessage::OutputWanted { session, .. }
            | SessionMessage::Probe { session, .. }
            | SessionMessage::Hold { session, .. }
            | SessionMessage::Release { session, .. }
            | SessionMessage::Topics { session, .. }
            | SessionMessage::NoTopics { session, .. }
            | SessionMessage::Transaction { session, .. }
            | SessionMessage::SchemaAnswer { session, .. }
            | SessionMessage::Authenticated { session, .. } => *session,
            SessionMessage::Announced(outcome) => outcome.0.session,
            SessionMessage::TopicExists(found) => found.session,
            SessionMessage::TopicUnknown(asked) => asked.0.session,
            SessionMessage::Defined(answered) => answered.0.session,
        }
    }
}
