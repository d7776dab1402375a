//! The messages with which a session moves to another core.

use std::any::Any;

use super::{CoreId, SessionRef, ToSession};

/// Something that travels with a session, and that only its sender and its receiver understand.
pub type Parcel = Box<dyn Any + Send>;

/// The steps of a move, in their order.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum Move {
    /// From the old core to every core: keep your messages to the session.
    Pause { session: SessionRef, from: CoreId },
    /// The answer. The core has handled all commands of the session, and its messages to it precede this one.
    Paused(SessionRef),
    /// To the new core, when all have answered: the session itself.
    Arrive(Parcel),
    /// From the new core to every other one: send your messages here.
    Arrived { session: SessionRef, on: CoreId },
    /// From its last core to every core: the session has ended, and all its SENDs are answered.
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
