//! A core's work queues of connections that are waiting to be read, flushed or closed.

use super::contract::ConnId;
use super::floods::FloodQueue;
use super::reactor::SocketToken;
use std::collections::VecDeque;

/// Maximum time in microseconds that one event loop iteration spends on one kind of work:
/// cross-core messages, reading, resuming connections, or sending. The remaining work stays queued
/// in order.
pub(super) const STRETCH_US: u64 = 1500;

/// A core's work queues. An entry is skipped if its connection has since been closed or changed
/// state. Each queue is bounded by the number of connections.
#[derive(Debug, Default)]
pub(super) struct ConnWorkQueues {
    /// The connections to read in the next loop iteration.
    pub(super) due: Vec<usize>,
    /// Whether the last loop iteration had no time for all of `due`.
    pub(super) is_behind: bool,
    /// The microseconds that the last loop iteration spent on other work than `due_bulk`.
    pub(super) other_us: u64,
    /// Readable connections that have not authenticated. Only a few are read per loop iteration.
    pub(super) due_unauthenticated: VecDeque<SocketToken>,
    /// Readable connections in the middle of a large frame. Only a few are read per loop iteration.
    pub(super) due_bulk: VecDeque<SocketToken>,
    pub(super) floods: FloodQueue,
    /// The connections to read at the next tick of the periodic timer that batches small reads.
    pub(super) ticked: Vec<usize>,
    /// The connections to read once the core has delivered the messages that are waiting for
    /// another core's full mailbox.
    pub(super) mail_blocked: Vec<usize>,
    /// The connections whose frames the engine accepts again.
    pub(super) resumed: VecDeque<SocketToken>,
    /// The connections whose output is to be sent in the next loop iteration.
    pub(super) unflushed: Vec<ConnId>,
    /// The connections to drop, a few at a time, because the peer has disconnected or a frame has
    /// stalled.
    pub(super) closing: VecDeque<SocketToken>,
    /// The connections that the broker has closed, each with the time in milliseconds at which it
    /// is dropped.
    pub(super) lingering: VecDeque<(u64, SocketToken)>,
}

impl ConnWorkQueues {
    /// Returns whether slow work is queued (reading large frames or dropping connections) that may
    /// use up its whole time budget.
    pub(super) fn has_long_steps(&self) -> bool {
        !self.due_bulk.is_empty() || !self.closing.is_empty()
    }

    /// Returns whether the next loop iteration has work even without a new event.
    pub(super) fn has_work(&self) -> bool {
        self.has_long_steps()
            || !self.due.is_empty()
            || !self.due_unauthenticated.is_empty()
            || !self.resumed.is_empty()
            || !self.unflushed.is_empty()
    }
}
