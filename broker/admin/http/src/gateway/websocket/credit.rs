//! Flow control for WebSocket consumers: how many more messages may be delivered to a socket.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;
use vela_client::MessageId;

pub(super) enum ConsumerFlowControlMode {
    /// Push mode: each message counts toward the limit on unacknowledged deliveries until it is
    /// acknowledged, negatively acknowledged or timed out.
    Push(UnackedMessageWindow),
    /// Pull mode: messages are delivered only against `permit` commands.
    Pull { permits: u64 },
    /// Reader: each text message from the client confirms one delivery. The gateway sends the
    /// actual acknowledgments.
    Reader { unanswered: u64, most: u64 },
}

/// A consumer's unacknowledged messages. They are tracked by id rather than counted, because a
/// message may be delivered twice and acknowledged once, or be acknowledged after its timeout.
pub(super) struct UnackedMessageWindow {
    /// The message ids with the time of their last delivery, oldest first.
    unanswered: VecDeque<(UnackedMessageKey, Instant)>,
    most: usize,
    ack_timeout: Option<Duration>,
}

/// A message's ledger id, entry id and batch index. Ledger ids are unique across topics.
type UnackedMessageKey = (u64, u64, i32);

fn key_of(id: MessageId) -> UnackedMessageKey {
    (id.ledger, id.entry, id.batch_index)
}

impl UnackedMessageWindow {
    /// Creates a tracker that allows `most` unacknowledged messages. An `ack_timeout` of zero
    /// disables the timeout.
    pub(super) fn new(most: u32, ack_timeout: Option<Duration>) -> Self {
        Self {
            unanswered: VecDeque::new(),
            most: most as usize,
            ack_timeout: ack_timeout.filter(|time| !time.is_zero()),
        }
    }

    fn remove(&mut self, id: MessageId) {
        let key = key_of(id);
        if let Some(index) = self.unanswered.iter().position(|(each, _)| *each == key) {
            self.unanswered.remove(index);
        }
    }

    fn next_timeout(&self) -> Option<Instant> {
        self.unanswered.front()?.1.checked_add(self.ack_timeout?)
    }
}

impl ConsumerFlowControlMode {
    /// Returns whether another message may be delivered. First removes the deliveries that have
    /// timed out.
    pub(super) fn is_left(&mut self, now: Instant) -> bool {
        match self {
            Self::Push(window) => {
                while window.next_timeout().is_some_and(|due| due <= now) {
                    window.unanswered.pop_front();
                }
                window.unanswered.len() < window.most
            }
            Self::Pull { permits } => *permits > 0,
            Self::Reader { unanswered, most } => unanswered < most,
        }
    }

    /// Returns the time at which the next acknowledgment timeout will allow another delivery, if
    /// any.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        match self {
            Self::Push(window) => window.next_timeout(),
            Self::Pull { .. } | Self::Reader { .. } => None,
        }
    }

    /// Counts one delivery against the flow control limit. Non-persistent messages are never
    /// redelivered, so none replaces an earlier delivery.
    pub(super) fn charge(&mut self, id: MessageId, is_persistent: bool, now: Instant) {
        match self {
            Self::Push(window) => {
                if is_persistent {
                    window.remove(id);
                }
                window.unanswered.push_back((key_of(id), now));
            }
            Self::Pull { permits } => *permits = permits.saturating_sub(1),
            Self::Reader { unanswered, .. } => *unanswered += 1,
        }
    }

    /// Stops counting a message against the flow control limit, after an ack or a negative ack.
    pub(super) fn settle(&mut self, id: MessageId) {
        if let Self::Push(window) = self {
            window.remove(id);
        }
    }

    /// Allows `count` more deliveries, for a consumer's permits or a reader's confirmations.
    pub(super) fn grant(&mut self, count: u64) {
        match self {
            Self::Push(_) => {}
            Self::Pull { permits } => *permits = permits.saturating_add(count),
            Self::Reader { unanswered, .. } => *unanswered = unanswered.saturating_sub(count),
        }
    }

    /// Returns the heap memory in use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Push(window) => {
                window.unanswered.capacity() * size_of::<(UnackedMessageKey, Instant)>()
            }
            Self::Pull { .. } | Self::Reader { .. } => 0,
        }
    }
}
