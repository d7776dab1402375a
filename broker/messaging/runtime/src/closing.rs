//! Closes connections: drops queued connections a few at a time, and handles lingering connections
//! until the peer closes.

use super::conn::{ConnectionPhase, NextSocketReadTrigger, SocketReadResult};
use super::contract::{Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, Shutdown};

/// Maximum time in microseconds that one event loop iteration (turn) spends dropping connections.
/// The rest stay queued.
const CLOSING_PER_TURN_US: u64 = 100;
/// Maximum number of reads per event loop iteration for discarding data that the peer of a closed
/// connection still sends.
const DISCARDS: usize = 16;

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Closes the connections whose reads are paused and whose peer has disconnected, because no
    /// read will detect their end of stream. A half-closed connection is closed only on the second
    /// check, because its pause may end soon. Unprocessed input is dropped, as after a normal end
    /// of stream, since none of it was confirmed to the peer.
    pub(super) fn find_closed_peers(&mut self, keys: &[usize]) {
        let held = keys
            .iter()
            .filter_map(|key| Some((*key, self.conns.get(*key)?.socket())));
        let (keys, mut ends): (Vec<usize>, Vec<PollFd<'_>>) = held
            .map(|(key, socket)| (key, PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)))
            .unzip();
        if keys.is_empty() {
            return;
        }
        // Ignore a `poll` error. The next check will find the disconnected peers.
        let _ = poll(&mut ends, Some(&Timespec::default()));
        let found: Vec<PollFlags> = ends.iter().map(PollFd::revents).collect();
        for (key, end) in keys.into_iter().zip(found) {
            let Some(conn) = self.conns.get_mut(key) else {
                continue;
            };
            // Spare a connection that is only waiting to be read after other high-volume
            // publishers, so that its last ACKs are still read.
            let has_left = !end.is_empty() && !conn.awaits_turn();
            let again = std::mem::replace(&mut conn.inbound.left, has_left);
            if end.intersects(PollFlags::HUP | PollFlags::ERR) || again && has_left {
                self.close_later(key);
            }
        }
    }

    /// Queues a connection to be dropped in a later event loop iteration. Freeing a large frame and
    /// closing a socket with unread bytes are expensive, and hundreds of connections can close at
    /// once.
    pub(super) fn close_later(&mut self, key: usize) {
        if let Some(conn) = self.conns.get_mut(key)
            && !std::mem::replace(&mut conn.inbound.closing, true)
        {
            self.queues.closing.push_back(conn.token);
        }
    }

    /// Drops queued connections until this iteration's time budget is used, but at least one.
    pub(super) fn drop_closing(&mut self, now: Now) {
        if self.queues.closing.is_empty() {
            return;
        }
        let until_us = self.clock.us() + CLOSING_PER_TURN_US;
        while let Some(token) = self.queues.closing.pop_front() {
            let key = token.key as usize;
            if self.conns.get(key).is_some_and(|conn| conn.token == token) {
                self.drop_conn(key, now);
            }
            if self.clock.us() >= until_us {
                return;
            }
        }
    }

    /// Shuts down the write side of a connection that the engine has closed. The peer has until
    /// `until_ms` to close its side.
    pub(super) fn linger(&mut self, key: usize, until_ms: u64) {
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        if conn.state != ConnectionPhase::Open {
            return;
        }
        conn.drop_inbound();
        if let Some(mut tls) = conn.tls.take() {
            // A peer that has disconnected or does not read gets no close_notify.
            let _ = tls.close(&*conn.stream);
        }
        if !conn.shutdown(Shutdown::Write) {
            return self.remove_conn(key);
        }
        conn.state = ConnectionPhase::Lingering;
        self.queues.lingering.push_back((until_ms, conn.token));
        if std::mem::replace(&mut conn.reading, NextSocketReadTrigger::Armed)
            != NextSocketReadTrigger::Armed
        {
            self.reactor.arm_read(conn.token, conn.socket());
        }
    }

    /// Reads and discards the data that a peer sends after the broker has closed its side.
    pub(super) fn discard(&mut self, key: usize) {
        let Some(conn) = self.conns.get(key) else {
            return;
        };
        for _ in 0..DISCARDS {
            let read =
                rustix::net::recv(&conn.stream, self.cumulation.space(), RecvFlags::DONTWAIT);
            match SocketReadResult::of(read.map(|(_, n)| n), usize::MAX) {
                SocketReadResult::Short(_) | SocketReadResult::Full(_) => {}
                SocketReadResult::Empty => break,
                SocketReadResult::End => return self.remove_conn(key),
            }
        }
        self.reactor.arm_read(conn.token, conn.socket());
    }

    /// Drops the connections that the broker has closed and whose peer has not closed its side in
    /// time.
    pub(super) fn end_lingering(&mut self, now: Now) {
        while let Some((until, token)) = self.queues.lingering.front().copied()
            && until <= now.ms
        {
            self.queues.lingering.pop_front();
            let key = token.key as usize;
            if self.conns.get(key).is_some_and(|conn| conn.token == token) {
                self.remove_conn(key);
            }
        }
    }
}
