//! Tracks the current core of each session that has moved away from the core that accepted it.
//! Every core has its own copy.

use rustc_hash::FxHashMap;

use crate::message::{CoreId, Message, SessionRef};

enum Place {
    Core(CoreId),
    /// The session is moving between cores, and this core buffers its messages to the session. The
    /// usual bounds apply: receipts are limited by the unanswered SENDs, and deliveries by the
    /// consumers' delivery windows.
    Moving(Vec<Message>),
}

/// Where a message to a session goes.
pub(crate) enum Destination<'a> {
    Core(CoreId),
    /// The buffer that holds the session's messages until the session has arrived on its new core.
    Kept(&'a mut Vec<Message>),
}

/// The locations of moved sessions. A session has an entry from its first move until it has ended
/// and all its SENDs are answered.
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

    /// Starts buffering the messages to a session. Returns `false` if they are already being
    /// buffered.
    pub(crate) fn pause(&mut self, session: SessionRef) -> bool {
        let before = self.0.insert(session, Place::Moving(Vec::new()));
        !matches!(before, Some(Place::Moving(_)))
    }

    /// Records that the session is now on `core`. Returns the buffered messages, or `None` if the
    /// session was not moving.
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
