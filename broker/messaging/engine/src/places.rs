//! Where the sessions are that have left the core which accepted them. Every core has its own copy.

use rustc_hash::FxHashMap;

use crate::message::{CoreId, Message, SessionRef};

enum Place {
    Core(CoreId),
    /// The session is between two cores, and this core keeps its messages to it. They are bounded like any messages to
    /// a session: receipts by its unanswered SENDs, deliveries by the windows of its consumers.
    Moving(Vec<Message>),
}

/// Where a message to a session goes.
pub(crate) enum Destination<'a> {
    Core(CoreId),
    /// To the end of the messages that are kept until the session has arrived.
    Kept(&'a mut Vec<Message>),
}

/// A session has an entry from its first move until it has ended and all its SENDs are answered.
#[derive(Default)]
pub(crate) struct Places(FxHashMap<SessionRef, Place>);

impl Places {
    #[inline]
    pub(crate) fn destination(&mut self, session: SessionRef) -> Destination<'_> {
        match self.0.get_mut(&session) {
            None => Destination::Core(session.core),
            Some(Place::Core(core)) => Destination::Core(*core),
            Some(Place::Moving(kept)) => Destination::Kept(kept),
        }
    }

    /// Keeps the messages to a session from now on. False if they are kept already.
    pub(crate) fn pause(&mut self, session: SessionRef) -> bool {
        let before = self.0.insert(session, Place::Moving(Vec::new()));
        !matches!(before, Some(Place::Moving(_)))
    }

    /// The session is on `core` now. Returns the messages that were kept; `None` if it was not moving.
    pub(crate) fn resume(&mut self, session: SessionRef, core: CoreId) -> Option<Vec<Message>> {
        match self.0.insert(session, Place::Core(core))? {
            Place::Moving(kept) => Some(kept),
            Place::Core(_) => None,
        }
    }

    pub(crate) fn forget(&mut self, session: SessionRef) {
        self.0.remove(&session);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
