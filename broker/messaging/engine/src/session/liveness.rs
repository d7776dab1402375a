//! Client liveness: the keep-alive, and probes. A topic probes the connection that holds a producer
//! or consumer name when another client requests that name.
//!
//! Silence closes a connection only if the broker could have received a frame. While the broker
//! itself has paused reading a socket, it cannot see a PONG, so the silence is *excused*. The
//! runtime detects a client that disconnects meanwhile, by polling each connection that it does not
//! read. Two kinds of throttling are the client's fault, and excuse less:
//!
//! * Unread output (`Reason::OutboundFull`) excuses nothing, but any byte that the socket accepts
//!   is a sign of life.
//! * A rate limiter charges everything that was read, and a cap on the debt would give tokens away,
//!   so a debt may last years. The excuse ends after [`RATE_EXCUSES`] intervals without a frame.
//!
//! The keep-alive is Pulsar's
//! (<https://pulsar.apache.org/docs/developing-binary-protocol/#keep-alive>). Pulsar's keep-alive
//! never closes a connection whose reading is paused, but `connectionLivenessCheckTimeoutMillis`
//! closes it regardless.

use vela_codec::encode;

use super::{ConnectionStage, Session, SessionConnection};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::contract::SocketReadMode;
use crate::message::{CpuCoreMessage, LivenessProbeRequester, ShardMessage};
use vela_base::sparse::LazyBoxedCollection;

/// Number of keep-alive intervals without a frame after which a rate-limited connection is subject
/// to the keep-alive timeout again. By default that is five minutes, ten times the clients' default
/// send timeout, so a live client that is dropped rarely has messages to resend.
const RATE_EXCUSES: u64 = 10;
/// The keep-alive interval that is assumed when keep-alive is off, in milliseconds, to compute how
/// long a rate-limited connection may stay silent ([`RATE_EXCUSES`]).
const NO_INTERVAL_MS: u64 = 30_000;
/// Maximum interval, in milliseconds, at which the runtime reports that a connection is not being
/// read. A client may be unable to answer a liveness probe that starts this soon after such a
/// report.
const EXCUSES_MS: u64 = 500;

/// The keep-alive and liveness probe state of one connection. Times are monotonic milliseconds.
#[derive(Debug)]
pub(super) struct ConnectionKeepAliveState {
    next_keep_alive: u64,
    /// Whether a keep-alive PING is unanswered although the broker was reading the socket.
    pinged: bool,
    probes: LazyBoxedCollection<Vec<LivenessProbe>>,
    /// The last time that the client showed a sign of life, such as a frame.
    last_alive: u64,
    /// The last time that the keep-alive timeout was waived because the broker was not reading the
    /// socket.
    excused: Option<u64>,
}

/// A request to check that the peer is alive.
#[derive(Debug)]
struct LivenessProbe {
    asker: LivenessProbeRequester,
    started: u64,
    deadline: u64,
}

impl LivenessProbe {
    fn answer(&self, cx: &mut EngineContext, alive: bool) {
        match self.asker {
            LivenessProbeRequester::Topic(probe, from) => {
                cx.post_to_shard(from, ShardMessage::Probed { probe, alive })
            }
            LivenessProbeRequester::OutputPool(core, outlet) => {
                cx.post(core, CpuCoreMessage::PeerAnswered(outlet))
            }
        }
    }
}

/// The keep-alive interval in milliseconds; `None` if the keep-alive is off.
pub(super) fn interval_ms(cx: &EngineContext) -> Option<u64> {
    Some(u64::from(cx.settings.keep_alive_interval_seconds) * 1000).filter(|ms| *ms > 0)
}

/// Starts a liveness probe of a session, or answers it at once. Returns its deadline if a timer is
/// needed. A probe is answered by the client's next sign of life, the end of the session, or after
/// `connectionLivenessCheckTimeoutMillis`.
pub(super) fn probe(
    session: Option<&mut Session>,
    cx: &mut EngineContext,
    asker: LivenessProbeRequester,
    now: Now,
) -> Option<u64> {
    let timeout = u64::from(cx.settings.connection_liveness_check_timeout_millis);
    let deadline = now.ms + timeout;
    let probe = LivenessProbe {
        asker,
        started: now.ms,
        deadline,
    };
    let Some(Session { conn, liveness, .. }) = session else {
        probe.answer(cx, false);
        return None;
    };
    if conn.stage == ConnectionStage::Closing {
        // The connection is already closing, so the liveness probe is answered when the session
        // ends.
        liveness.probes.change(|probes| probes.push(probe));
        return None;
    }
    if conn.stage != ConnectionStage::Connected || conn.peer.version < 1 || timeout == 0 {
        probe.answer(cx, true);
        return None;
    }
    liveness.probes.change(|probes| probes.push(probe));
    conn.out.encode(encode::ping);
    conn.mark_output_pending(cx);
    Some(deadline)
}

impl ConnectionKeepAliveState {
    /// Creates the liveness state of a newly accepted connection.
    pub(super) fn new(cx: &EngineContext, now: Now) -> Self {
        Self {
            next_keep_alive: now.ms + interval_ms(cx).unwrap_or(0),
            pinged: false,
            probes: LazyBoxedCollection::default(),
            last_alive: now.ms,
            excused: None,
        }
    }

    /// Records a sign of life.
    #[inline]
    pub(super) fn note_alive(&mut self, cx: &mut EngineContext, now: Now) {
        self.last_alive = now.ms;
        self.pinged = false;
        if !self.probes.is_empty() {
            self.answer_probes(cx);
        }
    }

    #[cold]
    fn answer_probes(&mut self, cx: &mut EngineContext) {
        for probe in self.probes.take() {
            probe.answer(cx, true);
        }
    }

    /// Exempts a silent client from the keep-alive timeout while its socket is not fully read. The
    /// exemption for rate limiting (`SocketReadMode::Ahead`) is time-limited.
    pub(super) fn excuse(&mut self, cx: &EngineContext, rule: SocketReadMode, now: Now) {
        let limit = RATE_EXCUSES.saturating_mul(interval_ms(cx).unwrap_or(NO_INTERVAL_MS));
        if rule != SocketReadMode::Ahead || now.ms.saturating_sub(self.last_alive) <= limit {
            self.pinged = false;
            self.excused = Some(now.ms);
        }
    }

    /// Handles the liveness probes whose deadline has passed. A topic's probe closes the
    /// connection, unless the broker recently stopped reading the socket or still does not read it
    /// (`unread`). In that case the client counts as alive, and the next conflicting client probes
    /// again.
    pub(super) fn expire_probes(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        unread: bool,
        now: Now,
    ) {
        if conn.stage == ConnectionStage::Closing {
            // The pending liveness probes are answered when the session ends.
            return;
        }
        let excused_until = self.excused.map(|at| at.saturating_add(EXCUSES_MS));
        let is_due = |probe: &LivenessProbe| probe.deadline <= now.ms;
        let fails =
            |probe: &LivenessProbe| is_due(probe) && !unread && excused_until < Some(probe.started);
        if self
            .probes
            .iter()
            .any(|it| fails(it) && matches!(it.asker, LivenessProbeRequester::Topic(..)))
        {
            return conn.close(cx);
        }
        self.probes.change(|probes| {
            for probe in probes.extract_if(.., |probe| is_due(probe) && !fails(probe)) {
                probe.answer(cx, true);
            }
        });
    }

    pub(super) fn is_keep_alive_due(&self, cx: &EngineContext, now: Now) -> bool {
        interval_ms(cx).is_some() && self.next_keep_alive <= now.ms
    }

    /// Sends a keep-alive PING, or closes a connection that has not answered the previous PING.
    /// Returns the time of the next keep-alive.
    pub(super) fn keep_alive(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        unread: bool,
        now: Now,
    ) -> Option<u64> {
        if conn.stage != ConnectionStage::Connected || (self.pinged && !unread) {
            if conn.stage == ConnectionStage::Connected {
                tracing::info!(peer = %conn.peer.address, "the client has not answered the keep-alive: the connection is closed");
            }
            conn.close(cx);
            return None;
        }
        if conn.peer.version >= 1 {
            self.pinged = true;
            conn.out.encode(encode::ping);
            conn.mark_output_pending(cx);
        }
        self.next_keep_alive = now.ms + interval_ms(cx)?;
        Some(self.next_keep_alive)
    }

    /// Answers all pending liveness probes with "dead", because the connection is closed.
    pub(super) fn fail_probes(&mut self, cx: &mut EngineContext) {
        for probe in self.probes.take() {
            probe.answer(cx, false);
        }
    }
}
