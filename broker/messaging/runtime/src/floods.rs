//! Reads the connections that publish a lot, while the engine's publish window has room.
//!
//! A connection *floods* if it has much to send while the window is full. Its bytes then stay in its
//! socket until its turn, which is good for one portion of small frames or for one large frame. A
//! burst that follows a rest needs no turn.

use std::collections::VecDeque;

use super::conn::NextSocketReadTrigger;
use super::contract::{Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use super::queues::STRETCH_US;
use super::reactor::SocketToken;

/// A connection has rested if it begins a frame this many milliseconds after the broker last let it
/// continue. A producer that only waited for the broker continues sooner.
const REST_MS: u64 = 100;
/// The time in milliseconds for which rested frames count against what the engine lets pass. It
/// sees them only once they are complete, and some never are.
const PASSING_PERIOD_MS: u64 = 500;
/// The time in milliseconds for which a frame that has got its turn counts against the window while
/// it arrives. A slower frame must not keep the other connections waiting.
const GRANT_MS: u64 = 20;
/// After a rest, a connection's large frames pass the window until they add up to this many bytes.
const BURST_BYTES: usize = 1 << 20;
/// Smaller frames take turns, because thousands of connections may send them after a rest.
const LARGE_BYTES: usize = 32 << 10;
/// The bytes that are read to learn the size of a frame that may be large. More would give that
/// frame memory long before its turn.
const PROBE_BYTES: usize = 1 << 10;

/// One connection's relation to the window.
#[derive(Debug, Default)]
pub(super) struct FloodHistory {
    /// The time from which the connection has rested.
    rested_ms: u64,
    /// The bytes that have met a full window since the last rest.
    burst: usize,
    /// Whether the current frame is read to its end, whatever the window's state.
    is_passing: bool,
    expects_large: bool,
}

impl FloodHistory {
    fn note_bytes(&mut self, bytes: usize, now: Now) {
        self.burst = self.burst.saturating_add(bytes);
        self.note_resumed(now);
    }

    /// Records that the broker lets the connection continue.
    #[inline]
    pub(super) fn note_resumed(&mut self, now: Now) {
        self.rested_ms = now.ms + REST_MS;
    }

    /// Records that the connection is between two frames.
    #[inline]
    pub(super) fn note_pause(&mut self, now: Now) {
        if now.ms >= self.rested_ms {
            self.burst = 0;
        }
    }

    #[inline]
    pub(super) fn end_frame(&mut self, now: Now) {
        self.expects_large = std::mem::take(&mut self.is_passing);
        if self.expects_large {
            self.note_resumed(now);
        }
    }

    pub(super) fn let_pass(&mut self) {
        self.is_passing = true;
    }
}

/// A large frame that has got its turn, and is still arriving.
#[derive(Debug)]
struct Grant {
    token: SocketToken,
    bytes: usize,
    until_ms: u64,
}

/// The connections that wait for the window, and the frames that the engine has not seen yet.
#[derive(Debug, Default)]
pub(super) struct FloodQueue {
    waiting: VecDeque<SocketToken>,
    /// The oldest grant is first.
    grants: Vec<Grant>,
    granted: usize,
    /// The bytes of rested frames that have passed in the numbered period.
    passed: usize,
    period: u64,
}

impl FloodQueue {
    fn try_pass(&mut self, bytes: usize, most: usize, now: Now) -> bool {
        let period = now.ms / PASSING_PERIOD_MS;
        if std::mem::replace(&mut self.period, period) != period {
            self.passed = 0;
        }
        // Each frame leaves room for smaller ones.
        let fits = self.passed == 0 || self.passed + 2 * bytes <= most;
        self.passed += if fits { bytes } else { 0 };
        fits
    }

    /// Returns the time in milliseconds at which a grant ends that connections may be waiting for.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let first = self.grants.first().filter(|_| !self.waiting.is_empty());
        first.map(|grant| grant.until_ms)
    }
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Returns the number of unread bytes from which a connection floods. Returns `None` if the
    /// window has room and no connection waits for it.
    #[inline]
    pub(super) fn flood_size(&self) -> Option<usize> {
        let window = self.engine.window()?;
        (window.room == 0 || !self.queues.floods.waiting.is_empty()).then_some(window.burst)
    }

    /// Makes a flooding connection wait for the window. Returns whether it waits.
    #[inline]
    pub(super) fn queue_if_flooding(&mut self, key: usize, now: Now) -> bool {
        (self.flood_size()).is_some_and(|least| self.queue_if_larger(key, least, now))
    }

    fn queue_if_larger(&mut self, key: usize, least: usize, now: Now) -> bool {
        let passing = self.engine.window().map_or(0, |it| it.passing);
        let Some(conn) = self.conns.get_mut(key) else {
            return false;
        };
        if conn.flood.is_passing {
            return false;
        }
        let announced = conn.decoder.announced().filter(|it| *it >= least);
        let bytes = announced.unwrap_or_else(|| conn.unread());
        if bytes < least {
            return false;
        }
        let flood = &mut conn.flood;
        if passing > 0 && flood.burst < BURST_BYTES {
            if conn.decoder.is_between_frames() && (flood.burst == 0 || flood.expects_large) {
                flood.note_bytes(PROBE_BYTES, now);
                flood.expects_large = true;
                return false;
            }
            if announced >= Some(LARGE_BYTES) && self.queues.floods.try_pass(bytes, passing, now) {
                flood.note_bytes(bytes, now);
                flood.let_pass();
                return false;
            }
        }
        self.await_turn(key, now)
    }

    /// Returns the most bytes that may be read from a connection before it is judged again.
    #[inline]
    pub(super) fn probe_limit(&self, key: usize) -> usize {
        let is_probed = (self.conns.get(key))
            .is_some_and(|it| it.flood.expects_large && it.decoder.is_between_frames());
        match is_probed && self.flood_size().is_some() {
            true => PROBE_BYTES,
            false => usize::MAX,
        }
    }

    /// Returns false for a connection without producers, which never waits.
    fn await_turn(&mut self, key: usize, now: Now) -> bool {
        let Some(conn) = self.conns.get_mut(key) else {
            return false;
        };
        let waits = (conn.id).is_some_and(|id| self.engine.await_window(id, true, now));
        if waits {
            conn.reading = NextSocketReadTrigger::Flooding;
            let token = conn.token;
            self.leave_express_lane(key, now);
            self.queue_flood(token, now);
        }
        waits
    }

    pub(super) fn queue_flood(&mut self, token: SocketToken, now: Now) {
        let waiting = &mut self.queues.floods.waiting;
        waiting.push_back(token);
        // During an outage, clients keep reconnecting, and nothing else removes their entries.
        if waiting.len() > 4 * self.conns.len() {
            let token_at = |key| self.conns.get(key as usize).map(|conn| conn.token);
            waiting.retain(|token| token_at(token.key) == Some(*token));
        }
        self.watch(token.key as usize, now);
    }

    #[inline]
    pub(super) fn may_read_floods(&self) -> bool {
        let floods = &self.queues.floods;
        !floods.waiting.is_empty()
            && (self.engine.window()).is_none_or(|it| it.room > floods.granted)
    }

    /// Gives turns to the waiting connections until the window is full or the time is up.
    pub(super) fn read_floods(&mut self, now: Now) {
        if self.queues.floods.waiting.is_empty() {
            return;
        }
        self.end_grants(now);
        let until_us = self.clock.us() + STRETCH_US;
        while self.may_read_floods()
            && let Some(token) = self.queues.floods.waiting.pop_front()
        {
            self.give_turn(token, now);
            if self.clock.us() >= until_us {
                return;
            }
        }
    }

    fn end_grants(&mut self, now: Now) {
        let floods = &mut self.queues.floods;
        floods.grants.retain(|grant| {
            let conn = self.conns.get(grant.token.key as usize);
            now.ms < grant.until_ms
                && conn.is_some_and(|it| it.token == grant.token && it.flood.is_passing)
        });
        floods.granted = floods.grants.iter().map(|grant| grant.bytes).sum();
    }

    fn give_turn(&mut self, token: SocketToken, now: Now) {
        let (key, frames) = (token.key as usize, self.read_counts.frames);
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let Some(id) = conn.id.filter(|_| conn.token == token) else {
            return;
        };
        conn.flood.note_bytes(BURST_BYTES, now);
        conn.flood.expects_large = false;
        if conn.reading == NextSocketReadTrigger::Flooding {
            conn.reading = NextSocketReadTrigger::Held;
            self.engine.await_window(id, false, now);
            self.read_unbatched(key, self.engine.serves_in_small_parts(), now);
        }
        self.feed_resumed(key, now);
        if self.read_counts.frames == frames
            && let Some(conn) = self.conns.get_mut(key)
            && let Some(bytes) = conn.decoder.announced()
        {
            conn.flood.let_pass();
            // Thousands of silent frames can wait for memory, and must not take a grant each.
            if !conn.inbound.may_be_silent() {
                let (floods, until_ms) = (&mut self.queues.floods, now.ms + GRANT_MS);
                floods.granted += bytes;
                floods.grants.push(Grant {
                    token,
                    bytes,
                    until_ms,
                });
            }
        }
    }
}

#[cfg(test)]
impl FloodHistory {
    /// Returns the history of a connection that never counts as rested.
    pub(super) fn restless() -> Self {
        Self {
            rested_ms: u64::MAX,
            burst: BURST_BYTES,
            ..Self::default()
        }
    }
}
