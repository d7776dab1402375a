//! Backpressure for output that a peer does not read. It stops only that session's requests.
//!
//! Output is always bounded at [`HIGH`]. With `pulsarChannelPauseReceivingRequestsIfUnwritable` (PIP-434) a session
//! stops earlier, at `pulsarChannelWriteBufferHighWaterMark`, as soon as the socket takes no more. Once the peer has
//! caught up to the low mark, its requests are rate limited for a while (the cooldown), so that many peers that recover
//! together do not all send requests at once.

use vela_limiter::{Latch, Reason};
use vela_proto::base_command::Type;

use super::throttling::SessionThrottleState;
use crate::base::time::Now;
use crate::context::EngineContext;

/// Pending output at which a session stops reading, in bytes. Far above one batch of responses, so that only a peer
/// that does not read reaches it.
const HIGH: usize = 8 << 20;
/// Pending output, in bytes, at which a session that was throttled for unread output resumes
/// reading.
const LOW: usize = 1 << 20;

/// Returns the pending output, in bytes, at which a session with an unwritable socket is throttled.
pub(super) fn limit(cx: &EngineContext) -> usize {
    match cx.settings.pause_receiving_if_unwritable {
        true => HIGH.min(cx.settings.write_buffer_high_water_mark as usize),
        false => HIGH,
    }
}

#[derive(Default, Debug)]
pub(super) struct OutboundBackpressureState {
    full: Latch,
    /// Whether the socket was unwritable at the last write attempt.
    pub(super) blocked: bool,
    /// When the socket became unwritable, in wrapping monotonic milliseconds.
    blocked_at: u32,
    cooldown: Option<Box<RequestCooldownState>>,
}

impl OutboundBackpressureState {
    pub(super) fn block(&mut self, now: Now) {
        if !std::mem::replace(&mut self.blocked, true) {
            self.blocked_at = now.ms as u32;
        }
    }

    /// Returns how long the socket has been unwritable, in milliseconds.
    pub(super) fn blocked_for(&self, now: Now) -> u32 {
        // The difference can be negative if the session moved here from a core whose clock reading
        // was slightly later.
        let since = (now.ms as u32).wrapping_sub(self.blocked_at).cast_signed();
        if self.blocked {
            since.max(0).cast_unsigned()
        } else {
            0
        }
    }
}

/// The PIP-434 cooldown, which rate-limits a client's requests after it resumes reading. Times are
/// monotonic milliseconds.
#[derive(Debug, Default)]
struct RequestCooldownState {
    until: u64,
    /// The end of the current rate limit period of the request cooldown (PIP-434).
    period_end: u64,
    /// Number of requests in the current rate limit period of the request cooldown (PIP-434).
    requests: u32,
    pause: Latch,
}

impl SessionThrottleState {
    /// Returns whether the session is throttled because its client does not read the output.
    pub(super) fn is_choked(&self) -> bool {
        self.throttle.is_held(Reason::OutboundFull)
    }

    /// Throttles or resumes the session according to its `pending` bytes of output.
    pub(super) fn check_output(&mut self, cx: &mut EngineContext, pending: usize, now: Now) {
        let (settings, counts) = (&cx.settings, &mut cx.counters.holds);
        let (throttle, outbound) = (&mut self.throttle, &mut self.outbound);
        let early = settings.pause_receiving_if_unwritable;
        let high = settings.write_buffer_high_water_mark as usize;
        if pending > HIGH || (early && outbound.blocked && pending > high) {
            let _ = outbound
                .full
                .set(throttle, Reason::OutboundFull, true, counts);
            self.reading = false;
            return self.record(now);
        }
        let low = || match early {
            true => LOW
                .min(high)
                .min(settings.write_buffer_low_water_mark as usize),
            false => LOW,
        };
        if outbound.full.is_on() && pending <= low() {
            if early && settings.pause_receiving_cooldown_ms > 0 {
                let until = now.ms + u64::from(settings.pause_receiving_cooldown_ms);
                outbound.cooldown.get_or_insert_default().until = until;
            }
            let _ = outbound
                .full
                .set(throttle, Reason::OutboundFull, false, counts);
        }
    }

    /// Throttles the session if its output exceeds [`HIGH`]. Called after writing a response that
    /// was produced asynchronously.
    pub(super) fn check_answers(&mut self, cx: &mut EngineContext, pending: usize, now: Now) {
        if pending > HIGH {
            self.check_output(cx, pending, now);
        }
    }

    /// Counts a request against the rate limit of the PIP-434 cooldown; PING and PONG do not count.
    /// If the session must pause now, returns the end of the pause.
    #[inline]
    pub(super) fn count_request(
        &mut self,
        cx: &mut EngineContext,
        kind: Option<Type>,
        now: Now,
    ) -> Option<u64> {
        let cooldown = self.outbound.cooldown.as_mut()?;
        if matches!(kind, Some(Type::Ping | Type::Pong)) || cooldown.pause.is_on() {
            return None;
        }
        if now.ms >= cooldown.until {
            self.outbound.cooldown = None;
            return None;
        }
        if now.ms >= cooldown.period_end {
            cooldown.period_end =
                now.ms + u64::from(cx.settings.pause_receiving_cooldown_period_ms.max(1));
            cooldown.requests = 0;
        }
        cooldown.requests += 1;
        if cooldown.requests < cx.settings.pause_receiving_cooldown_permits {
            return None;
        }
        let (latch, counts) = (&mut cooldown.pause, &mut cx.counters.holds);
        let _ = latch.set(&mut self.throttle, Reason::OutboundCooldown, true, counts);
        let until = cooldown.period_end;
        self.reading = false;
        self.record(now);
        Some(until)
    }

    /// Ends a pause imposed by the PIP-434 cooldown once its rate limit period is over. Returns
    /// `true` if a pause was ended.
    pub(super) fn end_pause(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        let Some(cooldown) = &mut self.outbound.cooldown else {
            return false;
        };
        if !cooldown.pause.is_on() || now.ms < cooldown.period_end {
            return false;
        }
        let (latch, counts) = (&mut cooldown.pause, &mut cx.counters.holds);
        let _ = latch.set(&mut self.throttle, Reason::OutboundCooldown, false, counts);
        true
    }
}
