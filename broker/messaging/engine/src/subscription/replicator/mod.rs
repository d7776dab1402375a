//! The additional state of a subscription that replicates its topic to another cluster.

pub(crate) mod dispatch;
pub(crate) mod target;

use std::collections::VecDeque;
use std::sync::Arc;

use vela_log::summary::backlog_size;
use vela_log::{CursorAckState, Position, TopicState};

use super::Subscription;
use crate::admin::replication::{OutboundReplicationStats, ReplicatorState};
use crate::base::meter::EventRateMeter;
use crate::base::time::Now;

/// Maximum length in bytes of the text in a replicator's status report. Longer text is truncated.
const REPORT_TEXT_MAX: usize = 512;
/// Maximum number of publish times that a replicator tracks for its in-flight entries, to compute
/// the replication delay. Further entries are treated as having the last tracked time.
const SPANS_MAX: usize = 16;
/// Minimum difference between two publish times that a replicator tracks for its in-flight entries,
/// in milliseconds.
const SPAN_MS: u64 = 500;

/// Consecutive entries that were handed to the replication sender, and that the target cluster has
/// not confirmed yet.
struct InFlightEntryRange {
    /// The publish time of the first entry.
    published_ms: u64,
    last: Position,
}

/// The replicator's knowledge of the entries after its read position.
#[derive(Copy, Clone, PartialEq, Eq)]
enum ReplicatorReadAheadState {
    /// There may be further entries, but they have not been read yet.
    Unknown,
    Nothing,
    /// An entry that is to be sent, with its publish time.
    Entry(Position, u64),
}

pub(crate) struct Replicator {
    pub(crate) cluster: Arc<str>,
    /// Whether the cluster is in the topic's list of replication clusters. If not, nothing is sent
    /// and the replicator is about to be deleted.
    pub(crate) is_listed: bool,
    pub(crate) has_timer: bool,
    pub(crate) target: target::ReplicationTargetState,
    /// Whether the replicator was just created and the replication sender has not reported its
    /// status yet.
    is_new: bool,
    /// The last status reported by the replication sender, and the wall-clock time since which it
    /// has been connected or waiting.
    state: Option<(ReplicatorState, u64)>,
    ahead: ReplicatorReadAheadState,
    in_flight: VecDeque<InFlightEntryRange>,
    messages: EventRateMeter,
    bytes: EventRateMeter,
}

impl Replicator {
    /// Creates the replicator for a cursor that was loaded from storage.
    pub(crate) fn loaded(cluster: &str) -> Box<Self> {
        Box::new(Replicator {
            cluster: cluster.into(),
            is_listed: false,
            has_timer: false,
            target: target::ReplicationTargetState::default(),
            is_new: false,
            state: None,
            ahead: ReplicatorReadAheadState::Unknown,
            in_flight: VecDeque::new(),
            messages: EventRateMeter::default(),
            bytes: EventRateMeter::default(),
        })
    }

    /// Creates the replicator for a cluster that was just added to the topic's replication
    /// clusters.
    pub(crate) fn created(cluster: &str) -> Box<Self> {
        let mut this = Self::loaded(cluster);
        (this.is_listed, this.is_new) = (true, true);
        this
    }

    /// Returns the last status reported by the replication sender, and the wall-clock time since
    /// which it has been connected or waiting.
    pub(crate) fn state(&self) -> Option<&(ReplicatorState, u64)> {
        self.state.as_ref()
    }

    /// Makes the replicator connect to its target even without a backlog, like a new replicator.
    pub(crate) fn renew(&mut self) {
        self.is_new = true;
    }

    /// Records a status report from the replication sender.
    pub(crate) fn report(&mut self, mut state: ReplicatorState, wall_ms: u64) {
        let (ReplicatorState::Connected { address: text } | ReplicatorState::Waiting { text, .. }) =
            &mut state;
        text.truncate(text.floor_char_boundary(REPORT_TEXT_MAX));
        text.shrink_to_fit();
        let since_ms = match (&self.state, &state) {
            (
                Some((ReplicatorState::Waiting { .. }, since_ms)),
                ReplicatorState::Waiting { .. },
            ) => *since_ms,
            (Some((before, since_ms)), _) if *before == state => *since_ms,
            _ => wall_ms,
        };
        (self.state, self.is_new) = (Some((state, since_ms)), false);
    }

    /// Clears the replicator's error status if the entry that caused it has since been skipped or
    /// has expired. Returns `true` if the status was cleared.
    pub(crate) fn end_needless_wait(&mut self, acks: &CursorAckState) -> bool {
        let ended = self.state.take_if(|(state, _)| match state {
            ReplicatorState::Waiting { entry, .. } => entry.is_some_and(|at| acks.is_acked(at)),
            ReplicatorState::Connected { .. } => false,
        });
        ended.is_some()
    }

    /// Returns whether the replicator counts as connected in statistics. See
    /// [`OutboundReplicationStats::connected`].
    pub(crate) fn is_connected(&self) -> bool {
        match self.state() {
            Some((state, _)) => matches!(state, ReplicatorState::Connected { .. }),
            None => !self.has_work(),
        }
    }

    /// Returns whether the target's backlog quota is blocking replication.
    pub(crate) fn waits_for_quota(&self) -> bool {
        matches!(self.state(), Some((ReplicatorState::Waiting { is_over_quota, .. }, _)) if *is_over_quota)
    }

    /// Returns whether the replication sender has work to do. A new replicator connects even
    /// without entries, so that the topic is created on the target and misconfiguration shows
    /// immediately. A waiting replicator keeps retrying, or its error status would never clear.
    pub(crate) fn has_work(&self) -> bool {
        self.is_new
            || matches!(self.ahead, ReplicatorReadAheadState::Entry(..))
            || matches!(self.state, Some((ReplicatorState::Waiting { .. }, _)))
    }

    /// Returns whether the replicator must still read the log to find out if it has entries to
    /// send.
    pub(crate) fn is_searching(&self) -> bool {
        self.is_listed && self.ahead == ReplicatorReadAheadState::Unknown
    }

    /// Counts messages and bytes handed to the replication sender.
    pub(crate) fn count(&mut self, messages: u32, bytes: usize, now: Now) {
        self.messages.add(messages.into(), now.ms);
        self.bytes.add(bytes as u64, now.ms);
    }

    /// Resets the state so that reading restarts at the cursor.
    pub(super) fn rewind(&mut self) {
        (self.ahead, self.in_flight) = (ReplicatorReadAheadState::Unknown, VecDeque::new());
    }

    fn note_in_flight(&mut self, last: Position, published_ms: u64) {
        let is_full = self.in_flight.len() >= SPANS_MAX;
        match self.in_flight.back_mut() {
            Some(span) if is_full || published_ms.saturating_sub(span.published_ms) < SPAN_MS => {
                span.last = last
            }
            _ => self
                .in_flight
                .push_back(InFlightEntryRange { published_ms, last }),
        }
    }

    /// The publish time of the first entry that the target has not confirmed, if that is known.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        match (self.in_flight.front(), self.ahead) {
            (Some(span), _) => Some(span.published_ms),
            (None, ReplicatorReadAheadState::Entry(_, published_ms)) => Some(published_ms),
            (None, ReplicatorReadAheadState::Unknown | ReplicatorReadAheadState::Nothing) => None,
        }
    }
}

/// Returns the target cluster and the replication statistics, if the subscription is a replicator.
pub(crate) fn stats(
    sub: &mut Subscription,
    state: &TopicState,
    confirmed: Position,
    now: Now,
) -> Option<(String, OutboundReplicationStats)> {
    let mut replicator = sub.replicator.take()?;
    let (report, since_ms) = replicator.state.clone().unzip();
    let stats = OutboundReplicationStats {
        connected: replicator.is_connected(),
        state: report,
        since_ms: since_ms.unwrap_or(0),
        backlog: sub.acks(state).backlog(&state.ledgers, confirmed),
        backlog_size: backlog_size(sub.acks(state), &state.ledgers, confirmed),
        delay_ms: (replicator.oldest_ms()).map_or(0, |at| now.wall_ms.saturating_sub(at)),
        rate_out: replicator.messages.rate(now.ms),
        throughput_out: replicator.bytes.rate(now.ms),
        messages_out: replicator.messages.total(),
        bytes_out: replicator.bytes.total(),
        expire_rate: sub.expired.rate(now.ms),
        expired: sub.expired.total(),
        drop_rate: sub.dropped.rate(now.ms),
        throttled: sub.throttle_stats().held,
        unreadable: sub.unreadable,
    };
    Some((sub.replicator.insert(replicator).cluster.to_string(), stats))
}
