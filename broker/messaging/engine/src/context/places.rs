//! Tracks the current core of each session that has moved away from the core that accepted it.
//! Every core has its own copy.

use rustc_hash::FxHashMap;

use crate::message::{ClientSessionRef, CoreId, EngineMessage};

enum SessionCoreLocation {
    Core(CoreId),
    /// The session is moving between cores, and this core buffers its messages to the session. The
    /// buffer is bounded: receipts by the limit on unanswered SENDs, and deliveries by the limit on
    /// each consumer's unsent output.
    Moving(Vec<EngineMessage>),
}

/// Where a message to a session goes.
pub(crate) enum SessionMessageDestination<'a> {
    Core(CoreId),
    /// The buffer that holds the session's messages until the session has arrived on its new core.
    Kept(&'a mut Vec<EngineMessage>),
}

/// The locations of moved sessions. A session has an entry from its first move until it has ended
/// and all its SENDs are answered.
#[derive(Default)]
pub(crate) struct SessionCoreLocationMap(FxHashMap<ClientSessionRef, SessionCoreLocation>);

impl SessionCoreLocationMap {
    #[inline]
    pub(crate) fn destination(
        &mut self,
        session: ClientSessionRef,
    ) -> SessionMessageDestination<'_> {
        match self.0.get_mut(&session) {
            None => SessionMessageDestination::Core(session.core),
            Some(SessionCoreLocation::Core(core)) => SessionMessageDestination::Core(*core),
            Some(SessionCoreLocation::Moving(kept)) => SessionMessageDestination::Kept(kept),
        }
    }

    /// Starts buffering the messages to a session. Returns `false` if they are already being
    /// buffered.
    pub(crate) fn pause(&mut self, session: ClientSessionRef) -> bool {
        let before = self
            .0
            .insert(session, SessionCoreLocation::Moving(Vec::new()));
        !matches!(before, Some(SessionCoreLocation::Moving(_)))
    }

    /// Records that the session is now on `core`. Returns the buffered messages, or `None` if the
    /// session was not moving.
    pub(crate) fn resume(
        &mut self,
        session: ClientSessionRef,
        core: CoreId,
    ) -> Option<Vec<EngineMessage>> {
        match self.0.insert(session, SessionCoreLocation::Core(core))? {
            SessionCoreLocation::Moving(kept) => Some(kept),
            SessionCoreLocation::Core(_) => None,
        }
    }

    pub(crate) fn forget(&mut self, session: ClientSessionRef) {
        self.0.remove(&session);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
