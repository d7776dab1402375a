//! Moves a session to another core. The client and its topics are unaffected, because the session
//! keeps its [`ClientSessionRef`].
//!
//! Messages are ordered only between a pair of cores, so no message to or from the session may be
//! in transit when it moves. The old core removes the session from its table, and asks every core
//! to pause. Once all cores have responded, they have handled the session's commands, and the old
//! core has received their messages. The old core then sends the session and those messages to the
//! new core, which tells the other cores to resume. [`SessionHandoffStep`] lists the steps.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use vela_base::invariant::{broken, invariant, subtract};

use super::{ConnectionStage, PerCoreSessions, Session, revocation};
use crate::admin::ClientConnectionInfo;
use crate::base::time::Now;
use crate::context::{ConnId, EngineContext};
use crate::message::{
    ClientSessionRef, CoreId, CpuCoreMessage, EngineMessage, SessionHandoffPayload,
    SessionHandoffStep, SessionMessage, ShardAndCoreId,
};

/// A session in transit between two cores.
struct SessionInTransit {
    session: Box<Session>,
    socket: SessionHandoffPayload,
    to: CoreId,
    /// Number of cores that have not yet confirmed that they have paused their messages to the
    /// session.
    awaited: CoreId,
    /// The deadlines of the session's timers, in monotonic milliseconds.
    timers: Vec<u64>,
    /// The messages that reached the old core after the session had been removed from that core's
    /// session table.
    missed: Vec<EngineMessage>,
}

/// A core's state about sessions that are moving or have moved. Each map has at most one entry per
/// session.
#[derive(Default)]
pub(super) struct SessionHandoffTracker {
    leaving: BTreeMap<ClientSessionRef, SessionInTransit>,
    /// The sessions that have moved here, and their connections on this core.
    arrived: FxHashMap<ClientSessionRef, ConnId>,
    /// Sessions that moved here and have ended, with the bytes of their unanswered SENDs. The
    /// responses must still come to this core, where those bytes are counted.
    ended: BTreeMap<ClientSessionRef, u64>,
    /// The client details of sessions that this core accepted and that have moved away. Statistics
    /// requests still ask this core for them.
    emigrants: BTreeMap<ClientSessionRef, ClientConnectionInfo>,
}

impl SessionHandoffTracker {
    /// The connection of a session that has moved here.
    pub(super) fn conn_of(&self, session: ClientSessionRef) -> Option<ConnId> {
        self.arrived.get(&session).copied()
    }

    pub(super) fn describe(&self, session: ClientSessionRef) -> Option<ClientConnectionInfo> {
        self.emigrants.get(&session).cloned()
    }

    /// Buffers a message if its session is leaving this core. Otherwise returns the message to be
    /// handled normally.
    #[inline]
    pub(super) fn intercept(&mut self, message: SessionMessage) -> Option<SessionMessage> {
        if !self.leaving.is_empty()
            && let Some(traveller) = self.leaving.get_mut(&message.session())
        {
            traveller.missed.push(message.into());
            return None;
        }
        Some(message)
    }

    /// Records that a session on this core has ended, with `unanswered` bytes of SENDs.
    pub(super) fn end(
        &mut self,
        cx: &mut EngineContext,
        session: ClientSessionRef,
        unanswered: u64,
    ) {
        if self.arrived.remove(&session).is_some() {
            self.ended.insert(session, unanswered);
            self.answered(cx, session, 0);
        }
    }

    /// Records that `bytes` of an ended session's SENDs were answered. After the last one, all
    /// cores are told to forget the session.
    pub(super) fn answered(
        &mut self,
        cx: &mut EngineContext,
        session: ClientSessionRef,
        bytes: u64,
    ) {
        // The session is not tracked here if it never moved between cores.
        let Some(unanswered) = self.ended.get_mut(&session) else {
            return;
        };
        subtract!(*unanswered, bytes, "unanswered bytes of an ended session");
        if *unanswered == 0 {
            self.ended.remove(&session);
            for core in 0..cx.cores {
                cx.post(
                    core,
                    CpuCoreMessage::Move(SessionHandoffStep::Ended(session)),
                );
            }
        }
    }
}

/// Returns whether a session can move to another core now. It cannot while this core has pending
/// state for it: a deferred frame, a lookup, a topic listing, a watch on a topic list or topic
/// layout, an error response held back until metadata is refreshed, or a producer or consumer
/// waiting for its shard.
pub(crate) fn is_possible(sessions: &mut PerCoreSessions, conn: ConnId) -> bool {
    sessions.get(conn).is_some_and(|session| {
        let mut clients = session.producers.values().chain(session.consumers.values());
        session.conn.stage == ConnectionStage::Connected
            && session.conn.held_frame.is_none()
            && session.lookups.is_empty()
            && !session.conn.rechecks.has_withheld()
            && session.conn.owner_lookups == 0
            && session.topic_lists.is_idle()
            && vela_base::sparse::ConstEmptyCollection::is_empty(&*session.layouts)
            && clients.all(|client| client.route.shard != ShardAndCoreId::WAITING)
    })
}

/// Starts a move: removes the session from this core, and asks all cores to pause their messages to
/// it.
pub(crate) fn begin(
    sessions: &mut PerCoreSessions,
    cx: &mut EngineContext,
    conn: ConnId,
    to: CoreId,
    socket: SessionHandoffPayload,
) {
    let open = sessions.get(conn).map(|_| conn.key());
    let Some(session) = open.and_then(|key| sessions.sessions.remove(key)) else {
        return broken!("{conn:?} is to move and has no session");
    };
    let (me, from, moves) = (session.conn.me, cx.core, &mut sessions.moves);
    moves.arrived.remove(&me);
    if me.core == from {
        moves.emigrants.insert(me, session.conn.peer.describe());
    }
    cx.release_pending_bytes(session.holds.unanswered);
    session.holds.throttle.count_out(&mut cx.counters.holds);
    let traveller = SessionInTransit {
        session,
        socket,
        to,
        awaited: cx.cores,
        timers: sessions.timers.end(conn),
        missed: Vec::new(),
    };
    moves.leaving.insert(me, traveller);
    for core in 0..cx.cores {
        cx.post(
            core,
            CpuCoreMessage::Move(SessionHandoffStep::Pause { session: me, from }),
        );
    }
}

/// Handles one step of moving a session to another core.
pub(crate) fn step(
    sessions: &mut PerCoreSessions,
    cx: &mut EngineContext,
    step: SessionHandoffStep,
    now: Now,
) {
    match step {
        SessionHandoffStep::Pause { session, from } => {
            invariant!(cx.places.pause(session), "{session:?} moves twice at once");
            cx.post(
                from,
                CpuCoreMessage::Move(SessionHandoffStep::Paused(session)),
            );
        }
        SessionHandoffStep::Paused(session) => {
            paused(&mut sessions.moves, cx, session);
            // The departed session's unanswered SEND bytes no longer count on this core, so
            // re-evaluate throttling now: no later receipt may arrive to resume the other
            // connections.
            sessions.check_pending_bytes(cx, now);
        }
        SessionHandoffStep::Arrive(parcel) => match parcel.downcast() {
            Ok(traveller) => arrive(sessions, cx, *traveller, now),
            Err(_) => broken!("something other than a session arrives"),
        },
        SessionHandoffStep::Arrived { session, on } => resume(cx, session, on),
        SessionHandoffStep::Ended(session) => {
            cx.places.forget(session);
            sessions.moves.emigrants.remove(&session);
        }
    }
}

/// Counts one core's confirmation that it has paused its messages to a moving session, and sends
/// the session to its new core after the last confirmation.
fn paused(moves: &mut SessionHandoffTracker, cx: &mut EngineContext, session: ClientSessionRef) {
    let Some(traveller) = moves.leaving.get_mut(&session) else {
        return broken!("a core has paused for {session:?}, which is not leaving");
    };
    traveller.awaited -= 1;
    if traveller.awaited == 0
        && let Some(traveller) = moves.leaving.remove(&session)
    {
        let to = traveller.to;
        cx.post(
            to,
            CpuCoreMessage::Move(SessionHandoffStep::Arrive(Box::new(traveller))),
        );
    }
}

fn resume(cx: &mut EngineContext, session: ClientSessionRef, on: CoreId) {
    match cx.places.resume(session, on) {
        Some(kept) => kept.into_iter().for_each(|message| cx.post(on, message)),
        None => broken!("{session:?} has arrived without having left"),
    }
}

fn arrive(
    sessions: &mut PerCoreSessions,
    cx: &mut EngineContext,
    traveller: SessionInTransit,
    now: Now,
) {
    let me = traveller.session.conn.me;
    let conn = sessions.insert(|conn| {
        let mut session = traveller.session;
        session.conn.id = conn;
        session
    });
    sessions.moves.arrived.insert(me, conn);
    for at in traveller.timers {
        sessions.timers.set(at, conn);
    }
    cx.counters.connections_moved += 1;
    cx.effects.arrived.push((conn, traveller.socket));
    cx.local.extend(traveller.missed);
    let on = cx.core;
    resume(cx, me, on);
    for core in (0..cx.cores).filter(|core| *core != on) {
        cx.post(
            core,
            CpuCoreMessage::Move(SessionHandoffStep::Arrived { session: me, on }),
        );
    }
    let session = &mut sessions.sessions[conn.key()];
    session.holds.enter_core(cx, now);
    // Permissions may have changed while no core had the session.
    if cx.settings.authorizer.is_some() {
        revocation::recheck(session, cx, now);
    }
    session.conn.dirty = false;
    session.conn.mark_output_pending(cx);
    session.resume_if_unblocked(cx, now);
    sessions.check_pending_bytes(cx, now);
}
