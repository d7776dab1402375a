//! The table of a core's sessions, and the socket events that the runtime reports to them.

use std::net::SocketAddr;

use vela_codec::{Frame, hot};
use vela_limiter::Owner;
use vela_proto::ServerError;

use super::liveness::{self, ConnectionKeepAliveState};
use super::memory::ConnectionMemoryCharge;
use super::moves::SessionHandoffTracker;
use super::timers::SessionTimers;
use super::turns::{self, SessionWorkQueues};
use super::{ConnectionStage, Session, SessionConnection};
use crate::admin::ClientConnectionInfo;
use crate::admin::diagnosis::{ThrottledConnection, ThrottledConnectionPage};
use crate::base::keys::{KeyedSlab, SessionKey, SlabKey};
use crate::base::time::Now;
use crate::context::{ConnId, EngineContext};
use crate::contract::InboundStatus;
use crate::contract::SocketReadMode;
use crate::message::{ClientSessionRef, ProducerOrConsumerRef, ShardAndCoreId};
use crate::wire::output::OutboundFrameQueue;
use vela_base::invariant::broken;

/// Number of slots of the session table that are scanned for one page of the diagnosis of throttled
/// connections.
const SLOTS_PER_PAGE: usize = 1000;

/// The sessions of one core.
#[derive(Default)]
pub(crate) struct PerCoreSessions {
    pub(super) sessions: KeyedSlab<SessionKey, Box<Session>>,
    /// The generation of the newest session: a counter that tells apart sessions that use the same
    /// slot.
    generation: u32,
    /// The sessions' timers for keep-alive, liveness probes, cooldown pauses, topic list watchers
    /// and authentication. An obsolete timer fires without effect.
    pub(super) timers: SessionTimers,
    pub(super) turns: SessionWorkQueues,
    pub(super) moves: SessionHandoffTracker,
}

impl PerCoreSessions {
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Checks that every timer belongs to a live session.
    pub(crate) fn audit(&self) -> Result<(), String> {
        self.timers.audit(|conn_id| {
            self.sessions
                .find(conn_id.key())
                .is_some_and(|session| session.conn.id == conn_id)
        })
    }

    /// Returns the session of a connection, or `None` if the connection has ended.
    #[inline]
    pub(super) fn get(&mut self, conn_id: ConnId) -> Option<&mut Session> {
        let session = self.sessions.find_mut(conn_id.key())?;
        (session.conn.id.generation == conn_id.generation).then_some(session)
    }

    /// Returns a session by reference, or `None` if it has ended or is not on this core.
    #[inline]
    pub(super) fn find(&mut self, session: ClientSessionRef) -> Option<&mut Session> {
        let conn_id = self.moves.conn_of(session).unwrap_or(session.into());
        let found = self.sessions.find_mut(conn_id.key())?;
        (found.conn.me == session).then_some(found)
    }

    /// Like `find`, but also returns an ended session whose producers and consumers are still being
    /// closed.
    pub(super) fn find_or_ending(&mut self, session: ClientSessionRef) -> Option<&mut Session> {
        match self.find(session).is_some() {
            true => self.find(session),
            false => self.turns.ending.find(session),
        }
    }

    /// Adds the session that `build` makes for a new connection of this core.
    pub(super) fn insert(&mut self, build: impl FnOnce(ConnId) -> Box<Session>) -> ConnId {
        self.generation = self.generation.wrapping_add(1);
        let key = self.sessions.insert_with(|key| {
            build(ConnId {
                slot: key.slot() as u32,
                generation: self.generation,
            })
        });
        self.sessions[key].conn.id
    }

    /// Sends a waiting producer's or consumer's further commands to `route`, because its shard has
    /// now arrived at this broker.
    pub(crate) fn reroute(&mut self, client: ProducerOrConsumerRef, route: ShardAndCoreId) {
        let Some(session) = self.find_or_ending(client.session) else {
            return;
        };
        for clients in [&mut session.producers, &mut session.consumers] {
            if let Some(known) = clients.get_mut(&client.id)
                && known.incarnation == client.incarnation
            {
                known.route = route;
            }
        }
    }

    pub(crate) fn accept(
        &mut self,
        cx: &mut EngineContext,
        peer: SocketAddr,
        local: SocketAddr,
        now: Now,
    ) -> ConnId {
        cx.counters.connections_created += 1;
        let conn_id = self.insert(|ConnId { slot, generation }| {
            let me = ClientSessionRef {
                core: cx.core,
                slot,
                generation,
            };
            let conn = SessionConnection::new(me, peer, local);
            Box::new(Session::new(conn, ConnectionKeepAliveState::new(cx, now)))
        });
        let session = &mut self.sessions[conn_id.key()];
        match ConnectionMemoryCharge::reserve(cx, Owner::BROKER) {
            Ok(charge) => session.charge = charge,
            Err(cause) => {
                session.refuse_connection(cx, ServerError::ServiceNotReady, &cause.to_string())
            }
        }
        if let Some(interval) = liveness::interval_ms(cx) {
            self.timers.set(now.ms + interval, conn_id);
        }
        conn_id
    }

    #[inline]
    pub(crate) fn output(&mut self, conn_id: ConnId) -> Option<&mut OutboundFrameQueue> {
        self.get(conn_id).map(|session| &mut session.conn.out)
    }

    /// Handles one frame of a connection, or defers it to the next event loop iteration if the work
    /// budget is used up.
    pub(crate) fn frame(
        &mut self,
        cx: &mut EngineContext,
        conn_id: ConnId,
        frame: Frame,
        now: Now,
    ) {
        let Some(session) = self.get(conn_id) else {
            return;
        };
        session.liveness.note_alive(cx, now);
        let command = frame.command();
        let kind = hot::command_type(command).ok();
        let cost = kind.map_or(0, turns::cost);
        let waits = match cost {
            0 => turns::must_yield(session, command.len()),
            _ => cx.turn_units == 0,
        };
        if waits && session.conn.stage == ConnectionStage::Connected {
            session.conn.held_frame = Some(Box::new(frame));
            session.holds.turn = true;
            session.holds.reading = false;
            let target = session.conn.me;
            return match cost {
                0 => self.turns.paused.push_back(target),
                _ => self.turns.commands.push_back(target),
            };
        }
        session.handle(cx, kind, frame, now);
        session.holds.check_output(cx, session.conn.out.len(), now);
        session.holds.reading = session.wants_frames(cx.settings.publish_pacing)
            && session.read_rule() == SocketReadMode::Read;
        if let Some(pause_end) = session.holds.count_request(cx, kind, now) {
            self.timers.set(pause_end, conn_id);
        }
        self.check_pending_bytes(cx, now);
    }

    /// Handles output having been written to a connection's socket.
    pub(crate) fn sent(&mut self, cx: &mut EngineContext, conn_id: ConnId, now: Now) {
        if let Some(due) = self.get(conn_id).and_then(|session| session.sent(cx, now)) {
            self.timers.set(due, conn_id);
        }
    }

    /// Handles a connection's socket becoming unwritable.
    pub(crate) fn blocked(&mut self, cx: &mut EngineContext, conn_id: ConnId, now: Now) {
        if let Some(Session { conn, holds, .. }) = self.get(conn_id) {
            holds.outbound.block(now);
            conn.out.copy_borrowed_payloads();
            holds.check_output(cx, conn.out.len(), now);
        }
    }

    /// Handles a closed socket by ending its session. The runtime may report the same close more
    /// than once.
    pub(crate) fn closed(&mut self, cx: &mut EngineContext, conn_id: ConnId) {
        let open = self.get(conn_id).map(|_| conn_id.key());
        if let Some(session) = open.and_then(|key| self.sessions.remove(key)) {
            self.timers.end(conn_id);
            cx.counters.connections_closed += 1;
            let (ended, unanswered) = (session.conn.me, session.holds.unanswered);
            self.turns.ending.begin(cx, session);
            self.moves.end(cx, ended, unanswered);
        }
    }

    pub(crate) fn close_all(&mut self, cx: &mut EngineContext) {
        for session in self.sessions.values_mut() {
            match session.conn.stage {
                ConnectionStage::Connected if session.holds.pending_sends > 0 => {
                    session.conn.drain()
                }
                _ => session.conn.close(cx),
            }
        }
    }

    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        self.timers.first()
    }

    pub(crate) fn run_timers(&mut self, cx: &mut EngineContext, now: Now) {
        while let Some(conn_id) = self.timers.pop(now.ms) {
            let Some(session) = self.get(conn_id) else {
                broken!("{conn_id:?} has a timer and no session");
                continue;
            };
            for due in session.run_timers(cx, now).into_iter().flatten() {
                self.timers.set(due, conn_id);
            }
        }
    }

    pub(crate) fn publishing_tenant(&mut self, conn_id: ConnId) -> Owner {
        let producer = self
            .get(conn_id)
            .and_then(|it| it.producers.values().next());
        producer.map_or(Owner::BROKER, |it| it.charge.owner())
    }

    pub(crate) fn is_choked(&mut self, conn_id: ConnId) -> bool {
        self.get(conn_id)
            .is_some_and(|session| session.holds.is_choked())
    }

    /// Records that the socket is not being read far enough to see a PONG. Must be called every
    /// quarter of a second while that lasts. [`liveness`] defines how long this suspends the
    /// keep-alive timeout.
    pub(crate) fn excuse_silence(&mut self, cx: &EngineContext, conn_id: ConnId, now: Now) {
        if let Some(session) = self.get(conn_id)
            && !session.holds.is_choked()
        {
            session.liveness.excuse(cx, session.read_rule(), now);
        }
    }

    pub(crate) fn set_inbound_status(&mut self, conn_id: ConnId, status: InboundStatus, now: Now) {
        if let Some(session) = self.get(conn_id) {
            session.holds.inbound = status;
            session.holds.record(now);
        }
    }

    /// Starts or ends a connection's wait for room under the core's limit on unanswered SEND bytes.
    /// See [`PerCoreBrokerEngine::await_window`](crate::PerCoreBrokerEngine::await_window).
    pub(crate) fn await_window(&mut self, conn_id: ConnId, waits: bool, now: Now) -> bool {
        self.get(conn_id).is_some_and(|session| {
            let waits = waits && !session.producers.is_empty();
            if std::mem::replace(&mut session.holds.window, waits) != waits {
                session.holds.record(now);
            }
            waits
        })
    }

    /// Returns one page of throttled connections, starting at session slot `from`, and the
    /// page's sessions of `role`.
    pub(crate) fn throttled_connections(
        &mut self,
        cx: &EngineContext,
        from: usize,
        role: Option<&str>,
        now: Now,
    ) -> ThrottledConnectionPage {
        let next = Some(from + SLOTS_PER_PAGE).filter(|next| *next < self.sessions.slots());
        let mut own = Vec::new();
        let held = (from..from + SLOTS_PER_PAGE).filter_map(|slot| {
            let session = self.sessions.find_mut(SessionKey::new(slot as u32))?;
            if session
                .principal()
                .is_some_and(|it| Some(it.client()) == role)
            {
                own.push(session.conn.me);
            }
            let waits = session.holds.waits(cx, session.conn.out.len(), now);
            let waits = Some(waits).filter(|waits| !waits.is_empty())?;
            let connection = ThrottledConnection {
                peer: session.conn.peer.address,
                client_version: session.conn.peer.client_version.to_string(),
                waits,
            };
            Some((session.conn.me, connection))
        });
        let held = held.collect();
        ThrottledConnectionPage { held, own, next }
    }

    /// Returns the client address and version of sessions that this core has accepted; `None` for a
    /// session that has ended.
    pub(crate) fn describe(
        &mut self,
        sessions: &[ClientSessionRef],
    ) -> Vec<Option<ClientConnectionInfo>> {
        let describe = |session: &ClientSessionRef| match self.find(*session) {
            Some(found) => Some(found.conn.peer.describe()),
            None => self.moves.describe(*session),
        };
        sessions.iter().map(describe).collect()
    }
}
