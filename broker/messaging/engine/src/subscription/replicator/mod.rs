//! What a subscription has in addition if it is the replicator of its topic to another cluster.

pub(crate) mod dispatch;
pub(crate) mod target;

use std::collections::VecDeque;
use std::sync::Arc;

use vela_log::summary::backlog_size;
use vela_log::{AckState, Position, TopicState};

use super::Subscription;
use crate::admin::replication::{OutboundStats, ReplicatorState};
use crate::meter::Meter;
use crate::time::Now;

/// Bytes of the text in a report that are kept. The rest is cut off.
const REPORT_TEXT_MAX: usize = 512;
/// Publish times that are kept of the entries in flight. Further entries count as old as the last of them.
const SPANS_MAX: usize = 16;
/// The least difference between two of those times, milliseconds.
const SPAN_MS: u64 = 500;

/// Entries that were delivered to the pump one after the other.
struct Span {
    /// The publish time of the first.
    published_ms: u64,
    last: Position,
}

/// What follows the read position.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Ahead {
    /// Entries may, but they have not been read.
    Unknown,
    Nothing,
    /// An entry that is to be sent, with its publish time.
    Entry(Position, u64),
}

pub(crate) struct Replicator {
    pub(crate) cluster: Arc<str>,
    /// Whether the topic's list names the cluster. If not, nothing is sent, and the replicator is about to be deleted.
    pub(crate) is_listed: bool,
    pub(crate) has_timer: bool,
    pub(crate) target: target::Target,
    /// It was just created, and the pump has not reported on it.
    is_new: bool,
    /// The pump's last report, and since when on the wall clock the replicator is connected or waits.
    state: Option<(ReplicatorState, u64)>,
    ahead: Ahead,
    in_flight: VecDeque<Span>,
    messages: Meter,
    bytes: Meter,
}

impl Replicator {
    /// The replicator of a stored cursor.
    pub(crate) fn loaded(cluster: &str) -> Box<Self> {
        Box::new(Replicator {
            cluster: cluster.into(),
            is_listed: false,
            has_timer: false,
            target: target::Target::default(),
            is_new: false,
            state: None,
            ahead: Ahead::Unknown,
            in_flight: VecDeque::new(),
            messages: Meter::default(),
            bytes: Meter::default(),
        })
    }

    /// The replicator for a cluster that a list has begun to name.
    pub(crate) fn created(cluster: &str) -> Box<Self> {
        let mut this = Self::loaded(cluster);
        (this.is_listed, this.is_new) = (true, true);
        this
    }

    /// The pump's last report, and since when on the wall clock the replicator is connected or waits.
    pub(crate) fn state(&self) -> Option<&(ReplicatorState, u64)> {
        self.state.as_ref()
    }

    /// Has it connect as a new one does.
    pub(crate) fn renew(&mut self) {
        self.is_new = true;
    }

    /// Takes a report of the pump.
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

    /// Forgets a wait for an entry that was skipped or has expired. True if there was one.
    pub(crate) fn end_needless_wait(&mut self, acks: &AckState) -> bool {
        let ended = self.state.take_if(|(state, _)| match state {
            ReplicatorState::Waiting { entry, .. } => entry.is_some_and(|at| acks.is_acked(at)),
            ReplicatorState::Connected { .. } => false,
        });
        ended.is_some()
    }

    /// See [`OutboundStats::connected`].
    pub(crate) fn is_connected(&self) -> bool {
        match self.state() {
            Some((state, _)) => matches!(state, ReplicatorState::Connected { .. }),
            None => !self.has_work(),
        }
    }

    /// Whether the target's backlog quota refuses it. The pump's text begins with the name of the target's error.
    pub(crate) fn waits_for_quota(&self) -> bool {
        matches!(self.state(), Some((ReplicatorState::Waiting { text, .. }, _))
            if text.starts_with("ProducerBlockedQuotaExceeded"))
    }

    /// Whether the pump has something to do. A new replicator connects without an entry, so that the target gets the
    /// topic and a wrong setup shows at once. One that waits goes on trying, or its report would stay for good.
    pub(crate) fn has_work(&self) -> bool {
        self.is_new
            || matches!(self.ahead, Ahead::Entry(..))
            || matches!(self.state, Some((ReplicatorState::Waiting { .. }, _)))
    }

    /// Whether it has yet to read if it has work.
    pub(crate) fn is_searching(&self) -> bool {
        self.is_listed && self.ahead == Ahead::Unknown
    }

    /// Counts what is delivered to the pump.
    pub(crate) fn count(&mut self, messages: u32, bytes: usize, now: Now) {
        self.messages.add(messages.into(), now.ms);
        self.bytes.add(bytes as u64, now.ms);
    }

    /// Reading restarts at the cursor.
    pub(super) fn rewind(&mut self) {
        (self.ahead, self.in_flight) = (Ahead::Unknown, VecDeque::new());
    }

    fn note_in_flight(&mut self, last: Position, published_ms: u64) {
        let is_full = self.in_flight.len() >= SPANS_MAX;
        match self.in_flight.back_mut() {
            Some(span) if is_full || published_ms.saturating_sub(span.published_ms) < SPAN_MS => {
                span.last = last
            }
            _ => self.in_flight.push_back(Span { published_ms, last }),
        }
    }

    /// The publish time of the first entry that the target has not confirmed, if that is known.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        match (self.in_flight.front(), self.ahead) {
            (Some(span), _) => Some(span.published_ms),
            (None, Ahead::Entry(_, published_ms)) => Some(published_ms),
            (None, Ahead::Unknown | Ahead::Nothing) => None,
        }
    }
}

/// The target and the statistics of a subscription that is a replicator.
pub(crate) fn stats(
    sub: &mut Subscription,
    state: &TopicState,
    confirmed: Position,
    now: Now,
) -> Option<(String, OutboundStats)> {
    let mut replicator = sub.replicator.take()?;
    let (report, since_ms) = replicator.state.clone().unzip();
    let stats = OutboundStats {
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
