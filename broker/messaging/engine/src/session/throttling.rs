//! Connection throttling: the reasons (holds) for which a session's frames wait, and their release.
//!
//! Each reason is a counter ([`Throttle`]), so a late release of an old hold never clears a newer
//! hold. Memory pressure is handled elsewhere: the runtime, which owns the sockets and receive
//! buffers, stops *reading*, and frames that were already read are still handled.

use std::collections::VecDeque;

use vela_codec::{Frame, hot};
use vela_limiter::{Latch, Reason, Throttle};
use vela_proto::base_command::Type;

use super::diagnosis::ThrottleHistory;
use super::lookup::MAX_LOOKUPS;
use super::outbound::OutboundBackpressureState;
use super::{ConnectionStage, PerCoreSessions, Session};
use crate::base::time::Now;
use crate::context::settings::PublishThrottleMode;
use crate::context::{ConnId, EngineContext};
use crate::contract::InboundStatus;
use crate::contract::SocketReadMode;
use crate::message::{ClientSessionRef, SendReceiptContext};
use vela_base::invariant::subtract;

/// The throttling state of one session, and the counters that drive it.
#[derive(Default, Debug)]
pub(super) struct SessionThrottleState {
    pub(super) throttle: Throttle,
    pending_requests: Latch,
    pub(super) pending_bytes: Latch,
    pub(super) over_share: Latch,
    /// Number of unanswered SENDs.
    pub(super) pending_sends: u32,
    /// Unanswered SENDs to non-persistent topics.
    pending_non_persistent: u32,
    /// Bytes of the unanswered SENDs.
    pub(super) unanswered: u64,
    /// The second in which the session last published.
    published: u32,
    pub(super) outbound: OutboundBackpressureState,
    pub(super) inbound: InboundStatus,
    /// Whether the runtime has paused reading because the core's adaptive limit on unanswered SEND
    /// bytes is reached.
    pub(super) window: bool,
    /// The throttling history for diagnosis; `None` if the session was never throttled.
    pub(super) history: Option<Box<ThrottleHistory>>,
    /// Whether the connection's deferred frame is waiting for the next event loop iteration.
    pub(super) turn: bool,
    /// Number of frames handled since the last check of whether the session must yield to other
    /// sessions.
    pub(super) frames: u8,
    /// Whether the runtime is reading the socket. If not, the runtime must be notified when
    /// throttling ends.
    pub(super) reading: bool,
}

impl SessionThrottleState {
    pub(super) fn new() -> Self {
        SessionThrottleState {
            reading: true,
            ..SessionThrottleState::default()
        }
    }

    /// Counts a SEND as unanswered, and throttles the session if that reaches a limit.
    #[inline]
    pub(super) fn send_begun(&mut self, cx: &mut EngineContext, bytes: u32, now: Now) {
        self.pending_sends += 1;
        cx.pending_bytes += u64::from(bytes);
        self.unanswered += u64::from(bytes);
        cx.window.note_publisher(&mut self.published, now);
        if self.unanswered > cx.publish_share() {
            let (latch, counts) = (&mut self.over_share, &mut cx.counters.holds);
            let _ = latch.set(&mut self.throttle, Reason::PendingBytes, true, counts);
            self.record(now);
        }
        let limit = cx.settings.max_pending_publish_requests_per_connection;
        if limit > 0 && self.pending_sends >= limit {
            let (latch, counts) = (&mut self.pending_requests, &mut cx.counters.holds);
            let _ = latch.set(&mut self.throttle, Reason::PendingRequests, true, counts);
            self.record(now);
        }
    }

    /// Counts a SEND to a non-persistent topic. Returns `false` if too many are unanswered, in
    /// which case the SEND is dropped.
    pub(super) fn admit_non_persistent(&mut self, cx: &EngineContext) -> bool {
        let limit = cx
            .settings
            .max_concurrent_non_persistent_message_per_connection;
        let admitted = self.pending_non_persistent <= limit;
        self.pending_non_persistent += u32::from(admitted);
        admitted
    }

    /// Pauses the session until the topic's core has charged the publish to its rate limiters, or
    /// has processed a part of a large ACK.
    pub(super) fn await_charge(&mut self, cx: &mut EngineContext) {
        self.throttle
            .hold(Reason::PublishCharge, &mut cx.counters.holds);
    }

    /// Counts SENDs as answered. Returns `true` if that ended a reason for throttling.
    pub(super) fn sends_answered(
        &mut self,
        cx: &mut EngineContext,
        answered: CompletedSendTotals,
    ) -> bool {
        let CompletedSendTotals {
            sends,
            non_persistent,
            bytes,
        } = answered;
        subtract!(self.pending_sends, sends, "unanswered SENDs");
        subtract!(
            self.pending_non_persistent,
            non_persistent,
            "unanswered non-persistent SENDs"
        );
        subtract!(self.unanswered, bytes, "unanswered bytes of a connection");
        let share = self.release_share(cx);
        self.release_requests(cx) || share
    }

    /// Stops throttling a connection for exceeding its fair share of the core's unanswered SEND
    /// bytes, once it drops to three quarters of that share. Returns `true` if nothing else
    /// throttles it for unanswered bytes.
    fn release_share(&mut self, cx: &mut EngineContext) -> bool {
        if !self.over_share.is_on() || self.unanswered > cx.publish_share() / 4 * 3 {
            return false;
        }
        let (latch, counts) = (&mut self.over_share, &mut cx.counters.holds);
        let released = latch.set(&mut self.throttle, Reason::PendingBytes, false, counts);
        released.reason_free
    }

    /// Ends throttling for too many unanswered SENDs once they drop to half of the limit, or the
    /// limit is removed. Returns `true` if that cleared the reason.
    fn release_requests(&mut self, cx: &mut EngineContext) -> bool {
        let limit = cx.settings.max_pending_publish_requests_per_connection;
        if !self.pending_requests.is_on() || (limit > 0 && self.pending_sends > limit / 2) {
            return false;
        }
        let (latch, counts) = (&mut self.pending_requests, &mut cx.counters.holds);
        let released = latch.set(&mut self.throttle, Reason::PendingRequests, false, counts);
        released.reason_free
    }

    /// Registers a session that has moved to this core with the core's counters, and applies the
    /// current limits.
    pub(super) fn enter_core(&mut self, cx: &mut EngineContext, now: Now) {
        self.throttle.count_in(&mut cx.counters.holds);
        cx.pending_bytes += self.unanswered;
        (self.published, self.window) = (0, false);
        self.follow_pending_bytes(cx, cx.bytes_held);
        self.release_requests(cx);
        self.record(now);
        self.reading = false;
    }

    /// Throttles or resumes this session according to the core-wide limit on pending publish bytes.
    pub(super) fn follow_pending_bytes(&mut self, cx: &mut EngineContext, held: bool) {
        let (latch, counts) = (&mut self.pending_bytes, &mut cx.counters.holds);
        let _ = latch.set(&mut self.throttle, Reason::PendingBytes, held, counts);
        self.reading &= !held;
    }
}

/// The totals of a batch of answered SENDs.
#[derive(Copy, Clone, Default, Debug)]
pub(super) struct CompletedSendTotals {
    sends: u32,
    /// The answered SENDs that went to non-persistent topics.
    non_persistent: u32,
    pub(super) bytes: u64,
}

impl CompletedSendTotals {
    #[inline]
    pub(super) fn all<'a>(sends: impl IntoIterator<Item = &'a SendReceiptContext>) -> Self {
        let mut sum = Self::default();
        for send in sends {
            sum.sends += 1;
            sum.non_persistent += u32::from(send.non_persistent);
            sum.bytes += u64::from(send.bytes);
        }
        sum
    }
}

/// Whether a PONG may be among the frames that wait for a rate limit. A PONG overtakes SENDs, but nothing else.
pub(crate) fn may_hide_life(frames: &VecDeque<Frame>) -> bool {
    let is_send = |frame: &Frame| hot::command_type(frame.command()) == Ok(Type::Send);
    !frames.iter().all(is_send)
}

impl Session {
    /// Whether the next frames wait for the response to a request.
    #[inline]
    pub(super) fn awaits_answer(&self) -> bool {
        self.topic_lists.holds_frames()
            || self.awaits_schema
            || self.lookups.len() >= MAX_LOOKUPS
            || self.transactions.as_ref().is_some_and(|it| it.is_full())
    }

    /// Does the session take the next frame?
    #[inline]
    pub(super) fn wants_frames(&self, pacing: PublishThrottleMode) -> bool {
        self.conn.stage.takes_frames()
            && self.conn.held_frame.is_none()
            && !self.awaits_answer()
            && (pacing == PublishThrottleMode::Read || self.holds.throttle.may_deliver())
    }

    /// Returns the index of a queued frame that may be handled although the session is throttled.
    /// While only a rate limit throttles it, PING, PONG, FLOW, ACK, CLOSE_CONSUMER and AUTH_RESPONSE
    /// overtake earlier SENDs. They overtake nothing else, so that dependent commands keep their order.
    fn passing(&self, frames: &VecDeque<Frame>) -> Option<usize> {
        if self.conn.stage != ConnectionStage::Connected
            || self.conn.held_frame.is_some()
            || self.awaits_answer()
            || !self.holds.throttle.only_rate()
        {
            return None;
        }
        let kind = |frame: &Frame| hot::command_type(frame.command());
        let at = frames
            .iter()
            .position(|frame| kind(frame) != Ok(Type::Send))?;
        let free = matches!(
            kind(frames.get(at)?),
            Ok(Type::Ping
                | Type::Pong
                | Type::Flow
                | Type::Ack
                | Type::CloseConsumer
                | Type::AuthResponse)
        );
        free.then_some(at)
    }

    /// Whether the socket may be read.
    #[inline]
    pub(super) fn read_rule(&self) -> SocketReadMode {
        if !self.conn.stage.takes_frames() || self.conn.held_frame.is_some() || self.awaits_answer()
        {
            SocketReadMode::Stop
        } else if self.holds.throttle.may_read() {
            SocketReadMode::Read
        } else if self.holds.throttle.only_rate() {
            SocketReadMode::Ahead
        } else {
            SocketReadMode::Stop
        }
    }

    /// Returns whether the broker has stopped reading the socket for its own reasons, rather than
    /// because the client does not read.
    pub(super) fn is_unread(&self) -> bool {
        self.read_rule() == SocketReadMode::Stop && !self.holds.is_choked()
    }

    /// Resumes the session if possible: handles its deferred frame, and notifies the runtime when
    /// the session accepts input again.
    pub(super) fn resume_if_unblocked(&mut self, cx: &mut EngineContext, now: Now) {
        self.holds.record_releases(now);
        if self.conn.stage != ConnectionStage::Closing
            && !self.holds.turn
            // A rate limit does not delay the connection's deferred frame, or all later frames
            // would wait in memory behind it.
            && self.holds.throttle.may_serve_control()
            && !self.awaits_answer()
            && let Some(frame) = self.conn.held_frame.take()
        {
            let kind = hot::command_type(frame.command()).ok();
            self.handle(cx, kind, *frame, now);
        }
        if self.conn.rechecks.has_withheld() {
            super::rechecks::answer_due(self, cx, now);
        }
        self.holds.check_answers(cx, self.conn.out.len(), now);
        let rule = self.read_rule();
        let wants = self.wants_frames(cx.settings.publish_pacing) && rule == SocketReadMode::Read;
        // If a rate limit is the only remaining reason for throttling, the runtime must start
        // reading ahead, to find commands such as ACK and FLOW among the SENDs.
        if wants && !self.holds.reading || rule == SocketReadMode::Ahead {
            cx.effects.resumed.push(self.conn.id);
        }
        self.holds.reading = wants;
    }

    #[inline]
    pub(super) fn sends_answered(
        &mut self,
        cx: &mut EngineContext,
        answered: CompletedSendTotals,
        now: Now,
    ) {
        if self.holds.sends_answered(cx, answered) {
            self.resume_if_unblocked(cx, now);
        }
        if self.conn.stage == ConnectionStage::Draining && self.holds.pending_sends == 0 {
            self.conn.close(cx);
        }
    }
}

impl PerCoreSessions {
    #[inline]
    pub(crate) fn wants_frames(&mut self, cx: &EngineContext, conn_id: ConnId) -> bool {
        self.get(conn_id)
            .is_some_and(|session| session.wants_frames(cx.settings.publish_pacing))
    }

    pub(crate) fn passing(&mut self, conn_id: ConnId, frames: &VecDeque<Frame>) -> Option<usize> {
        self.get(conn_id)?.passing(frames)
    }

    #[inline]
    pub(crate) fn read_rule(&mut self, conn_id: ConnId) -> SocketReadMode {
        self.get(conn_id)
            .map_or(SocketReadMode::Stop, |session| session.read_rule())
    }

    /// Applies a request from a topic or shard to throttle a session if `hold` is true, or else to
    /// undo one such request.
    pub(super) fn throttle(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        reason: Reason,
        hold: bool,
        now: Now,
    ) {
        let Some(session) = self.find(target) else {
            return;
        };
        if hold {
            session.holds.throttle.hold(reason, &mut cx.counters.holds);
            session.holds.record(now);
            session.holds.reading = false;
        } else {
            let _ = session
                .holds
                .throttle
                .release(reason, &mut cx.counters.holds);
            if session.conn.long_ack.is_some() && !std::mem::replace(&mut session.holds.turn, true)
            {
                return self.turns.commands.push_back(target);
            }
            session.resume_if_unblocked(cx, now);
        }
    }

    /// Checks the core's bytes of unanswered SENDs. Above the core's limit, all its connections are
    /// throttled. They resume at half of the limit, or when the limit is raised or removed.
    #[inline]
    pub(crate) fn check_pending_bytes(&mut self, cx: &mut EngineContext, now: Now) {
        let limit = cx.pending_bytes_limit;
        if cx.bytes_held && (limit == 0 || cx.pending_bytes <= limit / 2) {
            self.release_bytes(cx, now);
        } else if !cx.bytes_held && limit > 0 && cx.pending_bytes > limit {
            self.hold_bytes(cx, true, now);
        }
    }

    /// Checks each connection's number of unanswered SENDs against a changed limit.
    pub(crate) fn check_pending_requests(&mut self, cx: &mut EngineContext, now: Now) {
        for session in self.sessions.values_mut() {
            if session.holds.release_requests(cx) {
                session.resume_if_unblocked(cx, now);
            }
        }
    }

    #[cold]
    fn release_bytes(&mut self, cx: &mut EngineContext, now: Now) {
        self.hold_bytes(cx, false, now);
        for session in self.sessions.values_mut() {
            session.resume_if_unblocked(cx, now);
        }
    }

    #[cold]
    fn hold_bytes(&mut self, cx: &mut EngineContext, held: bool, now: Now) {
        cx.bytes_held = held;
        for session in self.sessions.values_mut() {
            // A handshake is never throttled. The session inherits the core's throttling once it is
            // connected.
            if !matches!(
                session.conn.stage,
                ConnectionStage::Start | ConnectionStage::Authenticating
            ) {
                session.holds.follow_pending_bytes(cx, held);
                session.holds.record(now);
            }
        }
    }
}
