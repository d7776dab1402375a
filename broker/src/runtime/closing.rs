//! Ending connections: those that the core drops a few at a time, and those that linger.

use super::conn::{Read, Reading, State};
use super::contract::{CoreEngine, Now, Storage};
use super::core::Core;
use super::reactor::Token;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, Shutdown};
use std::collections::VecDeque;

/// Microseconds for which one turn drops doomed connections. The others keep their order for the next turns.
const DOOMED_PER_TURN_US: u64 = 100;
/// Reads of one turn that throw away what a closed connection's peer still sends.
const DISCARDS: usize = 16;

impl<E: CoreEngine, S: Storage<E>> Core<E, S> {
    /// Of connections that are not read now, dooms those whose peer is gone: no read finds the end of the stream. One whose peer has
    /// ended only its side is left alone until it is found so a second time, for the hold may be over in a moment. What
    /// they sent and nobody has processed is dropped, as it is behind a read that does find the end: nothing of it was acknowledged.
    pub(super) fn find_leavers(&mut self, keys: &[usize]) {
        let held = keys
            .iter()
            .filter_map(|key| Some((*key, self.conns.get(*key)?.socket())));
        let (keys, mut ends): (Vec<usize>, Vec<PollFd<'_>>) = held
            .map(|(key, socket)| (key, PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)))
            .unzip();
        if keys.is_empty() {
            return;
        }
        // An error leaves them to the next look.
        let _ = poll(&mut ends, Some(&Timespec::default()));
        let found: Vec<PollFlags> = ends.iter().map(PollFd::revents).collect();
        for (key, end) in keys.into_iter().zip(found) {
            let Some(conn) = self.conns.get_mut(key) else {
                continue;
            };
            let again = std::mem::replace(&mut conn.inbound.left, !end.is_empty());
            if end.intersects(PollFlags::HUP | PollFlags::ERR) || again && !end.is_empty() {
                self.doom(key);
            }
        }
    }

    /// Has a connection dropped in one of the next turns. Freeing a large frame and closing a socket with unread bytes
    /// are dear, and hundreds can end at once.
    pub(super) fn doom(&mut self, key: usize) {
        if let Some(conn) = self.conns.get_mut(key)
            && !std::mem::replace(&mut conn.inbound.doomed, true)
        {
            self.doomed.push_back(conn.token);
        }
    }

    /// Drops a few of those, one at least.
    pub(super) fn drop_doomed(&mut self, now: Now) {
        if self.doomed.is_empty() {
            return;
        }
        let until_us = self.clock.us() + DOOMED_PER_TURN_US;
        while let Some(token) = self.doomed.pop_front() {
            let key = token.key as usize;
            if self.conns.get(key).is_some_and(|conn| conn.token == token) {
                self.drop_conn(key, now);
            }
            if self.clock.us() >= until_us {
                return;
            }
        }
    }

    /// Ends our side of a connection that the engine has let go of, and gives its peer until `until_ms` to end the other.
    pub(super) fn linger(&mut self, key: usize, until_ms: u64) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        if conn.state != State::Open {
            return;
        }
        conn.drop_inbound();
        if let Some(mut tls) = conn.tls.take() {
            // A peer that has left or does not read goes without close_notify.
            let _ = tls.close(&*conn.stream);
        }
        if !conn.shutdown(Shutdown::Write) {
            return self.forget(key);
        }
        conn.state = State::Lingering;
        self.lingering.push_back((until_ms, conn.token));
        if std::mem::replace(&mut conn.reading, Reading::Armed) != Reading::Armed {
            self.reactor.arm_read(conn.token, conn.socket());
        }
    }

    /// Reads what a peer still sends after we have closed, and throws it away.
    pub(super) fn discard(&mut self, key: usize) {
        let Some(conn) = self.conns.get(key) else {
            return;
        };
        for _ in 0..DISCARDS {
            let read =
                rustix::net::recv(&conn.stream, self.cumulation.space(), RecvFlags::DONTWAIT);
            match Read::of(read.map(|(_, n)| n), usize::MAX) {
                Read::Short(_) | Read::Full(_) => {}
                Read::Empty => break,
                Read::End => return self.forget(key),
            }
        }
        self.reactor.arm_read(conn.token, conn.socket());
    }

    /// Ends the connections whose peers had long enough to close their side.
    pub(super) fn end_lingering(&mut self, now: Now) {
        while let Some((until, token)) = self.lingering.front().copied()
            && until <= now.ms
        {
            self.lingering.pop_front();
            let key = token.key as usize;
            if self.conns.get(key).is_some_and(|conn| conn.token == token) {
                self.forget(key);
            }
        }
    }
}

/// Closed connections by the time at which they end.
pub(super) type Lingering = VecDeque<(u64, Token)>;
