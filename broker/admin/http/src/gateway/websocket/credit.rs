//! How many more deliveries a socket may be sent.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;
use vela_client::MessageId;

pub(super) enum Credit {
    /// A consumer: each message takes a place until it is answered or has timed out.
    Push(Window),
    /// Only `permit` allows deliveries.
    Pull { permits: u64 },
    /// Each text message answers one delivery. The gateway acknowledges.
    Reader { unanswered: u64, most: u64 },
}

/// The messages that a consumer has not answered. They are kept by id and not counted, because a message may be delivered
/// twice and answered once, or be answered after its timeout.
pub(super) struct Window {
    /// With the time of the last delivery, oldest first.
    unanswered: VecDeque<(Key, Instant)>,
    most: usize,
    ack_timeout: Option<Duration>,
}

/// Ledger, entry and batch index. No two topics have the same ledger.
type Key = (u64, u64, i32);

fn key_of(id: MessageId) -> Key {
    (id.ledger, id.entry, id.batch_index)
}

impl Window {
    /// An `ack_timeout` of zero is none.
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

impl Credit {
    /// Whether a delivery may be sent. Those that have timed out end here.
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

    /// When credit returns without a word from the client.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        match self {
            Self::Push(window) => window.next_timeout(),
            Self::Pull { .. } | Self::Reader { .. } => None,
        }
    }

    /// Takes the credit of a delivery. Messages that are not persistent all have one id, and never come again.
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

    /// Follows a consumer's acknowledgment, positive or negative.
    pub(super) fn settle(&mut self, id: MessageId) {
        if let Self::Push(window) = self {
            window.remove(id);
        }
    }

    /// Follows permits, or the answers of a reader.
    pub(super) fn grant(&mut self, count: u64) {
        match self {
            Self::Push(_) => {}
            Self::Pull { permits } => *permits = permits.saturating_add(count),
            Self::Reader { unanswered, .. } => *unanswered = unanswered.saturating_sub(count),
        }
    }

    /// Bytes on the heap.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Push(window) => window.unanswered.capacity() * size_of::<(Key, Instant)>(),
            Self::Pull { .. } | Self::Reader { .. } => 0,
        }
    }
}
