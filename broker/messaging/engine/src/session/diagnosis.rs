//! What holds a connection, and since when.
//!
//! A limiter holds and releases a connection many times a second, so its state at one instant says little. Holds of
//! one kind with short gaps between them count as one episode. A connection that was never held has no history.

use vela_limiter::Reason;

use super::Holds;
use crate::admin::diagnosis::{Cause, Usage, Wait};
use crate::context::Context;
use crate::time::Now;

/// A gap of this length ends an episode, milliseconds.
const GAP_MS: u64 = 1000;

/// Whether a kind of hold applies to a session.
type Applies = fn(&Holds) -> bool;

/// The kinds of holds. [`Reason::PendingBytes`] has three sources, each with a remedy of its own.
static KINDS: [(Cause, Applies); 10] = [
    (Cause::Memory, |h| h.memory),
    (Cause::PendingRequests, |h| {
        h.is_held(Reason::PendingRequests)
    }),
    (Cause::FairShare, |h| h.over_share.is_on() || h.window),
    (Cause::PublishBuffer, |h| h.pending_bytes.is_on()),
    (Cause::LogBuffer, Holds::is_held_by_shard),
    (Cause::TopicRate(None), |h| h.is_held(Reason::TopicRate)),
    (Cause::GroupRate(None), |h| {
        h.is_held(Reason::ResourceGroupRate)
    }),
    (Cause::BrokerRate, |h| h.is_held(Reason::BrokerRate)),
    (Cause::OutboundFull, |h| h.is_held(Reason::OutboundFull)),
    (Cause::OutboundCooldown, |h| {
        h.is_held(Reason::OutboundCooldown)
    }),
];

/// Holds of one kind in quick succession. Times are monotonic milliseconds.
#[derive(Debug, Clone, Copy)]
struct Episode {
    began_ms: u64,
    /// When `held` last changed.
    changed_ms: u64,
    held: bool,
}

impl Episode {
    fn lasts(&self, now: Now) -> bool {
        self.held || now.ms < self.changed_ms + GAP_MS
    }
}

/// The last episode of each kind.
#[derive(Debug, Default)]
pub(super) struct History {
    episodes: [Option<Episode>; KINDS.len()],
    /// One of the episodes is in a hold now.
    held: bool,
}

impl Holds {
    fn is_held(&self, reason: Reason) -> bool {
        self.throttle.is_held(reason)
    }

    fn is_held_by_shard(&self) -> bool {
        let own = u32::from(self.over_share.is_on()) + u32::from(self.pending_bytes.is_on());
        self.throttle.holds(Reason::PendingBytes) > own
    }

    /// To be called when a hold has begun.
    #[cold]
    pub(super) fn record(&mut self, now: Now) {
        let mut history = self.history.take().unwrap_or_default();
        history.held = false;
        for (last, (_, applies)) in history.episodes.iter_mut().zip(&KINDS) {
            let held = applies(self);
            history.held |= held;
            if held != last.is_some_and(|last| last.held) {
                let running = last.filter(|last| last.lasts(now));
                *last = Some(Episode {
                    began_ms: running.map_or(now.ms, |last| last.began_ms),
                    changed_ms: now.ms,
                    held,
                });
            }
        }
        self.history = Some(history);
    }

    /// To be called when a hold may have ended.
    #[inline]
    pub(super) fn record_releases(&mut self, now: Now) {
        if self.history.as_ref().is_some_and(|history| history.held) {
            self.record(now);
        }
    }

    /// The current episodes. `output`: the pending bytes of output.
    pub(super) fn waits(&mut self, cx: &Context, output: usize, now: Now) -> Vec<Wait> {
        // A hold that the session inherited at the handshake has not been recorded yet.
        if !self.throttle.may_read() {
            self.record(now);
        }
        self.record_releases(now);
        let episodes = self.history.iter().flat_map(|history| &history.episodes);
        let waits = episodes.zip(&KINDS).filter_map(|(episode, (cause, _))| {
            let episode = episode.filter(|episode| episode.lasts(now))?;
            Some(Wait {
                since_ms: now.wall_ms_of(episode.began_ms),
                usage: self.usage(cx, cause, output),
                ..Wait::since(cause.clone(), now.wall_ms_of(episode.changed_ms), now)
            })
        });
        waits.collect()
    }

    /// The limit that a cause refers to, if sessions enforce it.
    fn usage(&self, cx: &Context, cause: &Cause, output: usize) -> Option<Usage> {
        let requests = cx.settings.max_pending_publish_requests_per_connection;
        Some(match cause {
            Cause::PendingRequests => Usage::messages(self.pending_sends.into(), requests.into()),
            Cause::FairShare if self.window => Usage::bytes(cx.pending_bytes, cx.window.size()),
            Cause::FairShare if cx.several_publish() => {
                Usage::bytes(self.unanswered, cx.publish_share())
            }
            Cause::PublishBuffer => Usage::bytes(cx.pending_bytes, cx.pending_bytes_limit),
            Cause::OutboundFull => Usage::bytes(output as u64, super::outbound::limit(cx) as u64),
            _ => return None,
        })
    }
}
