//! A replicator's knowledge of the topic on its target cluster.

use serde::{Deserialize, Serialize};
use vela_log::Position;

use crate::admin::replication::ReplicationTargetTopicState;

/// A range of entries that the target cluster had confirmed but has since lost.
#[derive(Copy, Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct TargetClusterLostEntryRange {
    pub(crate) after: Position,
    pub(crate) through: Position,
    /// The wall-clock time at which the target cluster's loss of these entries was detected.
    pub(crate) since_ms: u64,
}

/// The known state of the topic on the target cluster. The field names are part of the stored
/// format.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReplicationTargetState {
    /// Whether the target accepts acknowledgments addressed by the entries' origin cluster and
    /// position; `None` until the target has reported that.
    pub(crate) takes_acks: Option<bool>,
    created_ms: Option<u64>,
    /// The latest message known to be confirmed by the target, which may have confirmed later ones
    /// too.
    confirmed: Option<Position>,
    pub(crate) gap: Option<TargetClusterLostEntryRange>,
    /// The range (exclusive start, inclusive end) that the target has confirmed since it last lost
    /// data. These entries are skipped when the lost entries (`gap`) are resent.
    pub(crate) intact: Option<(Position, Position)>,
    /// Set if the target may have lost messages that were published there: the position of their
    /// last local copy, and the time at which this was detected.
    pub(crate) unreturned: Option<(Position, u64)>,
    /// The last message that the target cluster had confirmed when the replication sender started
    /// reading. Later receipts may arrive before the target's topic state from the handshake is
    /// reported.
    #[serde(skip)]
    confirmed_before: Option<Position>,
    /// The positions of one early in-flight message and of the last in-flight message.
    #[serde(skip)]
    in_flight: [Option<Position>; 2],
    /// The time since which the target cluster's confirmed position has been newer than its
    /// persisted copy, in monotonic milliseconds.
    #[serde(skip)]
    pub(crate) unstored_since: Option<u64>,
}

impl ReplicationTargetState {
    pub(crate) fn reader_begins(&mut self) {
        (self.confirmed_before, self.in_flight) = (self.confirmed, [None; 2]);
    }

    pub(super) fn sent_message(&mut self, at: Position) {
        self.in_flight = [self.in_flight[0].or(Some(at)), Some(at)];
    }

    /// Returns whether an entry was first sent before the target lost data. Such a marker is not
    /// sent again: a seek may have revoked its acknowledgments, and the current ones follow.
    pub(super) fn is_resent(&self, at: Position) -> bool {
        self.intact.is_some_and(|(after, _)| at <= after)
    }

    /// Records that the target has confirmed everything sent up to `through`.
    pub(crate) fn confirm(&mut self, through: Position, now_ms: u64) {
        let confirmed = self
            .in_flight
            .iter_mut()
            .filter_map(|it| it.take_if(|at| *at <= through))
            .max();
        if confirmed > self.confirmed && self.created_ms.is_some() {
            // Store the first confirmation immediately. Otherwise a crash would hide that a rebuilt
            // target has lost data.
            self.unstored_since
                .get_or_insert(self.confirmed.map_or(0, |_| now_ms));
            self.confirmed = confirmed;
        }
    }

    /// Returns whether the state that the target cluster sent in its handshake shows that its topic
    /// was recreated since the last handshake.
    pub(crate) fn is_replaced(&self, greeting: ReplicationTargetTopicState) -> bool {
        self.created_ms
            .is_some_and(|it| Some(it) != greeting.created_ms)
    }

    /// Compares the state in the target's handshake with what the target had confirmed. Returns
    /// `true` if the target may have lost replicated subscription state.
    pub(crate) fn greet(&mut self, greeting: ReplicationTargetTopicState, wall_ms: u64) -> bool {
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
                Some(TargetClusterLostEntryRange {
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
