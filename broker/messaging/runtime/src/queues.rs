//! The queues of connections that wait for something to be done on their core.

use super::contract::ConnId;
use super::reactor::Token;
use std::collections::VecDeque;

/// Time that a turn spends at a stretch on mail, on reading connections, on resuming them, or on sending, in
/// microseconds. What is left keeps its place.
pub(super) const STRETCH_US: u64 = 1500;

/// A queue may name a connection that has been closed since, or whose state has changed: that entry is skipped. The
/// number of connections bounds every queue.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// To be read in the next turn.
    pub(super) due: Vec<usize>,
    /// Due connections that have not authenticated, which are read a few at a time.
    pub(super) due_unauthenticated: VecDeque<Token>,
    /// Due connections in the middle of a large frame, which are read a few at a time.
    pub(super) due_bulk: VecDeque<Token>,
    /// Connections that send much, which are read in turn while the engine's window has room.
    pub(super) floods: VecDeque<Token>,
    /// To be read at the tick.
    pub(super) ticked: Vec<usize>,
    /// To be read when the core's outbox is empty.
    pub(super) mail_blocked: Vec<usize>,
    /// The engine wants their frames again.
    pub(super) resumed: VecDeque<Token>,
    /// Output is to be sent in the next turn.
    pub(super) unflushed: Vec<ConnId>,
    /// To be dropped a few at a time: the peer has disconnected, or a frame has stalled.
    pub(super) closing: VecDeque<Token>,
    /// Closed by the broker, each with the time at which it is dropped, in milliseconds.
    pub(super) lingering: VecDeque<(u64, Token)>,
}

impl Queues {
    /// Whether work waits that may take up the time that a turn allows for it.
    pub(super) fn has_long_steps(&self) -> bool {
        !self.due_bulk.is_empty() || !self.closing.is_empty()
    }

    /// Whether the next turn has work without any further event.
    pub(super) fn has_work(&self) -> bool {
        self.has_long_steps()
            || !self.due.is_empty()
            || !self.due_unauthenticated.is_empty()
            || !self.resumed.is_empty()
            || !self.unflushed.is_empty()
    }
}
