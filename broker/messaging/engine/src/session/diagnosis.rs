//! Tracks why a connection is throttled, and since when, for diagnosis.
//!
//! A rate limiter throttles and resumes a connection many times a second, so its state at one
//! instant says little. Throttling for one reason with only short gaps counts as one episode. A
//! connection that was never throttled has no history.

use vela_limiter::Reason;

use super::SessionThrottleState;
use crate::admin::diagnosis::{LimitUsage, WaitDiagnosis, WaitReason};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::contract::InboundStatus;

/// Diagnosis treats repeated throttling for one cause as a single period, which ends once the
/// connection has been unthrottled for this many milliseconds.
const GAP_MS: u64 = 1000;

/// A predicate that tells whether a session is throttled for a particular cause.
type ThrottlePredicate = fn(&SessionThrottleState) -> bool;

/// The causes of throttling, each with its predicate. [`Reason::PendingBytes`] is split into three
/// causes, because each has a different remedy.
static KINDS: [(WaitReason, ThrottlePredicate); 12] = [
    (WaitReason::Memory, |h| {
        h.inbound == InboundStatus::Throttled
    }),
    (WaitReason::FrameMemory, |h| {
        h.inbound == InboundStatus::Waiting
    }),
    (WaitReason::SlowFrame, |h| {
        h.inbound == InboundStatus::Blocking
    }),
    (WaitReason::PendingRequests, |h| {
        h.is_held(Reason::PendingRequests)
    }),
    (WaitReason::FairShare, |h| h.over_share.is_on() || h.window),
    (WaitReason::PublishBuffer, |h| h.pending_bytes.is_on()),
    (
        WaitReason::LogBuffer,
        SessionThrottleState::is_held_by_shard,
    ),
    (WaitReason::TopicRate(None), |h| {
        h.is_held(Reason::TopicRate)
    }),
    (WaitReason::GroupRate(None), |h| {
        h.is_held(Reason::ResourceGroupRate)
    }),
    (WaitReason::BrokerRate, |h| h.is_held(Reason::BrokerRate)),
    (WaitReason::OutboundFull, |h| {
        h.is_held(Reason::OutboundFull)
    }),
    (WaitReason::OutboundCooldown, |h| {
        h.is_held(Reason::OutboundCooldown)
    }),
];

/// A period in which a connection was throttled for one cause with only short gaps. Times are
/// monotonic milliseconds.
#[derive(Debug, Clone, Copy)]
struct ThrottlePeriod {
    began_ms: u64,
    /// When throttling for this cause last started or stopped (`held` changed), in monotonic
    /// milliseconds.
    changed_ms: u64,
    held: bool,
}

impl ThrottlePeriod {
    fn lasts(&self, now: Now) -> bool {
        self.held || now.ms < self.changed_ms + GAP_MS
    }
}

/// A connection's most recent period of throttling (episode) for each cause.
#[derive(Debug, Default)]
pub(super) struct ThrottleHistory {
    episodes: [Option<ThrottlePeriod>; KINDS.len()],
    /// Whether the connection is currently throttled for any cause.
    held: bool,
}

impl SessionThrottleState {
    fn is_held(&self, reason: Reason) -> bool {
        self.throttle.is_held(reason)
    }

    fn is_held_by_shard(&self) -> bool {
        let own = u32::from(self.over_share.is_on()) + u32::from(self.pending_bytes.is_on());
        self.throttle.holds(Reason::PendingBytes) > own
    }

    /// Updates the throttling history. Must be called whenever throttling starts.
    #[cold]
    pub(super) fn record(&mut self, now: Now) {
        let mut history = self.history.take().unwrap_or_default();
        history.held = false;
        for (last, (_, applies)) in history.episodes.iter_mut().zip(&KINDS) {
            let held = applies(self);
            history.held |= held;
            if held != last.is_some_and(|last| last.held) {
                let running = last.filter(|last| last.lasts(now));
                *last = Some(ThrottlePeriod {
                    began_ms: running.map_or(now.ms, |last| last.began_ms),
                    changed_ms: now.ms,
                    held,
                });
            }
        }
        self.history = Some(history);
    }

    /// Updates the throttling history. Must be called whenever throttling may have ended.
    #[inline]
    pub(super) fn record_releases(&mut self, now: Now) {
        if self.history.as_ref().is_some_and(|history| history.held) {
            self.record(now);
        }
    }

    /// Returns the causes for which the connection is or was just throttled, as diagnosis results.
    /// `output` is the number of pending output bytes.
    pub(super) fn waits(
        &mut self,
        cx: &EngineContext,
        output: usize,
        now: Now,
    ) -> Vec<WaitDiagnosis> {
        // Core-wide throttling that began to apply to the session at its handshake has not been
        // recorded yet.
        if !self.throttle.may_read() {
            self.record(now);
        }
        self.record_releases(now);
        let episodes = self.history.iter().flat_map(|history| &history.episodes);
        let waits = episodes.zip(&KINDS).filter_map(|(episode, (cause, _))| {
            let episode = episode.filter(|episode| episode.lasts(now))?;
            Some(WaitDiagnosis {
                since_ms: now.wall_ms_of(episode.began_ms),
                usage: self.usage(cx, cause, output),
                ..WaitDiagnosis::since(cause.clone(), now.wall_ms_of(episode.changed_ms), now)
            })
        });
        waits.collect()
    }

    /// Returns the limit behind a cause of throttling and its current usage, if sessions enforce
    /// that limit.
    fn usage(&self, cx: &EngineContext, cause: &WaitReason, output: usize) -> Option<LimitUsage> {
        let requests = cx.settings.max_pending_publish_requests_per_connection;
        Some(match cause {
            WaitReason::PendingRequests => {
                LimitUsage::messages(self.pending_sends.into(), requests.into())
            }
            WaitReason::FairShare if self.window => {
                LimitUsage::bytes(cx.pending_bytes, cx.window.size())
            }
            WaitReason::FairShare if cx.has_competing_publishers() => {
                LimitUsage::bytes(self.unanswered, cx.publish_share())
            }
            WaitReason::PublishBuffer => {
                LimitUsage::bytes(cx.pending_bytes, cx.pending_bytes_limit)
            }
            WaitReason::OutboundFull => {
                LimitUsage::bytes(output as u64, super::outbound::limit(cx) as u64)
            }
            _ => return None,
        })
    }
}
