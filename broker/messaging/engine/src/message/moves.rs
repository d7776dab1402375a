//! The messages with which a session moves to another core.

use std::any::Any;

use super::{CoreId, SessionRef, ToSession};

/// An opaque value that travels with a moving session. Only its sender and its receiver know the
/// concrete type.
pub type Parcel = Box<dyn Any + Send>;

/// The protocol steps for moving a session to another core, in order.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum Move {
    /// From the old core to every core: buffer all further messages to the session.
    Pause { session: SessionRef, from: CoreId },
    /// The response to `Pause`. The sending core has handled all of the session's commands, and its
    /// earlier messages to the session precede this one.
    Paused(SessionRef),
    /// To the new core, after all cores have paused: the session itself.
    Arrive(Parcel),
    /// From the new core to every other core: send the session's messages to core `on` from now on.
    Arrived { session: SessionRef, on: CoreId },
    /// From the session's last core to every core: the session has ended, and all its SENDs are
    /// answered.
    Ended(SessionRef),
}

impl ToSession {
    /// The session that the message is for.
    pub(crate) fn session(&self) -> SessionRef {
        match self {
            ToSession::Receipts { client, .. }
            | ToSession::Deliver { client, .. }
            | ToSession::Acked { client, .. }
            | ToSession::Client { client, .. }
            | ToSession::Assigned { client, .. } => client.session,
            ToSession::SendRefused { send, .. }
            | ToSession::NoSuchProducer { send }
            | ToSession::SendIgnored { send } => send.client.session,
            ToSession::Reply { session, .. }
            | ToSession::Disconnect { session }
            | ToSession::OutputWanted { session, .. }
            | ToSession::Probe { session, .. }
            | ToSession::Hold { session, .. }
            | ToSession::Release { session, .. }
            | ToSession::Topics { session, .. }
            | ToSession::NoTopics { session, .. }
            | ToSession::Transaction { session, .. }
            | ToSession::SchemaAnswer { session, .. }
            | ToSession::Authenticated { session, .. } => *session,
            ToSession::TopicExists(found) => found.session,
            ToSession::TopicUnknown(asked) => asked.0.session,
            ToSession::Defined(answered) => answered.0.session,
        }
    }
}
