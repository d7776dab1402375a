//! Moves connections between cores. The socket and its buffered input move together with the
//! engine's session.

use super::conn::{Conn, ConnectionPhase, NextSocketReadTrigger};
use super::contract::{
    ConnId, CoreId, Now, PerCoreBrokerEngine, PerCoreStorageIo, SessionHandoffPayload,
};
use super::core::PerCoreEventLoop;
use vela_base::invariant::broken;

/// How long a connection stays on a core after being moved there to relieve a saturated core, in
/// milliseconds. Otherwise its old core might look idle enough to take it back.
const RELIEF_MS: u64 = 10_000;

impl Conn {
    /// Returns whether the connection may move now. It may not while it waits for an event that
    /// only its current core would report.
    fn may_move(&self, now: Now) -> bool {
        self.state == ConnectionPhase::Open
            && self.stays_until_ms <= now.ms
            && self.unauthenticated.is_none()
            && !self.write_blocked
            && !self.resumed
            && !self.trickles()
            && self.inbound.may_move()
    }
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Moves a connection, whose traffic goes mostly to core `topics`, if another core suits it
    /// better. If it cannot move now, the engine reports it again later.
    pub(super) fn move_conn_if_better(&mut self, id: ConnId, topics: CoreId, now: Now) {
        let post = &self.post;
        self.placement
            .measure(self.clock.us(), |core| post.worked_us(core));
        let (Some(to), Some(key)) = (self.placement.choose(topics), self.key_of(id)) else {
            return;
        };
        let is_free = self.conns.get(key).is_some_and(|conn| conn.may_move(now));
        if !is_free || !self.is_running() || !self.engine.may_move(id) {
            return;
        }
        self.unlink_slot(key);
        let mut conn = self.conns.remove(key);
        conn.polled_elsewhere |= conn.reading == NextSocketReadTrigger::Armed;
        if to != topics {
            conn.stays_until_ms = now.ms + RELIEF_MS;
        }
        self.placement.moved(topics);
        self.post.connection_moved(self.number(), to);
        self.engine.depart(id, to, Box::new(conn));
    }

    /// Adopts a connection that has moved to this core.
    pub(super) fn adopt_moved_conn(&mut self, id: ConnId, socket: SessionHandoffPayload, now: Now) {
        let Ok(mut conn) = socket.downcast::<Conn>() else {
            self.engine.closed(id, now);
            return broken!("{id:?} arrives without its socket");
        };
        (conn.id, conn.reading) = (Some(id), NextSocketReadTrigger::Due);
        // The old core checked this connection for frames that stall or arrive slowly. This core
        // does not yet.
        conn.trickle.listed = false;
        conn.inbound.watched = false;
        let key = self.register_conn(id, |token| {
            conn.token = token;
            *conn
        });
        match self.is_running() {
            true => self.feed(key, now),
            false => self.close(id, now),
        }
    }
}
