//! What a replicator knows of the topic on its target.

use serde::{Deserialize, Serialize};
use vela_log::Position;

use crate::admin::replication::Greeting;

/// Entries that the target has confirmed, and does not have any more.
#[derive(Copy, Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) after: Position,
    pub(crate) through: Position,
    /// When it was found, on the wall clock.
    pub(crate) since_ms: u64,
}

/// The names of the fields are stored.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Target {
    /// Whether it takes acknowledgments by their origins; `None` until it has said so.
    pub(crate) takes_acks: Option<bool>,
    created_ms: Option<u64>,
    /// It has confirmed this message, and perhaps later ones.
    confirmed: Option<Position>,
    pub(crate) gap: Option<Gap>,
    /// Since its last loss it has confirmed the entries after the first position, at least up to the second. Filling the gap leaves them out.
    pub(crate) intact: Option<(Position, Position)>,
    /// It may have lost its own messages, whose copies here end at this position; and since when that is known.
    pub(crate) unreturned: Option<(Position, u64)>,
    /// `confirmed` when the pump's reader began. Later receipts may overtake the report of a greeting.
    #[serde(skip)]
    confirmed_before: Option<Position>,
    /// An early and the last of the messages in flight.
    #[serde(skip)]
    in_flight: [Option<Position>; 2],
    /// Since when `confirmed` is ahead of the log, in monotonic milliseconds.
    #[serde(skip)]
    pub(crate) unstored_since: Option<u64>,
}

impl Target {
    pub(crate) fn reader_begins(&mut self) {
        (self.confirmed_before, self.in_flight) = (self.confirmed, [None; 2]);
    }

    pub(super) fn sent_message(&mut self, at: Position) {
        self.in_flight = [self.in_flight[0].or(Some(at)), Some(at)];
    }

    /// The target has confirmed all that was sent up to a position.
    pub(crate) fn confirm(&mut self, through: Position, now_ms: u64) {
        let confirmed = self
            .in_flight
            .iter_mut()
            .filter_map(|it| it.take_if(|at| *at <= through))
            .max();
        if confirmed > self.confirmed && self.created_ms.is_some() {
            // The first one is due at once: without it, a crash would hide that a rebuilt target has lost anything.
            self.unstored_since
                .get_or_insert(self.confirmed.map_or(0, |_| now_ms));
            self.confirmed = confirmed;
        }
    }

    /// Whether the greeting is of another topic than the last one.
    pub(crate) fn is_replaced(&self, greeting: Greeting) -> bool {
        self.created_ms
            .is_some_and(|it| Some(it) != greeting.created_ms)
    }

    /// Compares what the target has with what it has confirmed. True if it may lack what it was told of subscriptions.
    pub(crate) fn greet(&mut self, greeting: Greeting, wall_ms: u64) -> bool {
        let is_vela = greeting.created_ms.is_some();
        let lost = self
            .confirmed_before
            .take()
            .filter(|it| is_vela && Some(*it) > greeting.last);
        if let Some(through) = lost {
            let after = greeting.last.unwrap_or(Position::EARLIEST);
            let (after, through) = self.gap.map_or((after, through), |it| {
                (it.after.min(after), it.through.max(through))
            });
            (self.gap, self.confirmed) = (
                Some(Gap {
                    after,
                    through,
                    since_ms: wall_ms,
                }),
                greeting.last,
            );
        }
        let is_another = self.is_replaced(greeting);
        self.created_ms = greeting.created_ms;
        let has_changed = self.takes_acks.replace(is_vela) == Some(!is_vela);
        lost.is_some() || is_another || has_changed
    }
}
