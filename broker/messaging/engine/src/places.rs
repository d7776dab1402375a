//! Tracks the current core of each session that has moved away from the core that accepted it.
//! Every core has its own copy.

use rustc_hash::FxHashMap;

use crate::message::{CoreId, EngineMessage, SessionRef};

enum SessionLocation {
    Core(CoreId),
    /// The session is moving between cores, and this core buffers its messages to the session. The
    /// buffer is bounded: receipts by the limit on unanswered SENDs, and deliveries by the limit on
    /// each consumer's unsent output.
    Moving(Vec<EngineMessage>),
}

/// Where a message to a session goes.
pub(crate) enum SessionDestination<'a> {
    Core(CoreId),
    /// The buffer that holds the session's messages until the session has arrived on its new core.
    Kept(&'a mut Vec<EngineMessage>),
}

/// The locations of moved sessions. A session has an entry from its first move until it has ended
/// and all its SENDs are answered.
#[derive(Default)]
pub(crate) struct SessionLocationMap(FxHashMap<SessionRef, SessionLocation>);

impl SessionLocationMap {
    #[inline]
    pub(crate) fn destination(&mut self, session: SessionRef) -> SessionDestination<'_> {
        match self.0.get_mut(&session) {
            None => SessionDestination::Core(session.core),
            Some(SessionLocation::Core(core)) => SessionDestination::Core(*core),
            Some(SessionLocation::Moving(kept)) => SessionDestination::Kept(kept),
        }
    }

    /// Starts buffering the messages to a session. Returns `false` if they are already being
    /// buffered.
    pub(crate) fn pause(&mut self, session: SessionRef) -> bool {
        let before = self.0.insert(session, SessionLocation::Moving(Vec::new()));
        !matches!(before, Some(SessionLocation::Moving(_)))
    }

    /// Records that the session is now on `core`. Returns the buffered messages, or `None` if the
    /// session was not moving.
    pub(crate) fn resume(
        &mut self,
        session: SessionRef,
        core: CoreId,
    ) -> Option<Vec<EngineMessage>> {
        match self.0.insert(session, SessionLocation::Core(core))? {
            SessionLocation::Moving(kept) => Some(kept),
            SessionLocation::Core(_) => None,
        }
    }

    pub(crate) fn forget(&mut self, session: SessionRef) {
        self.0.remove(&session);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
