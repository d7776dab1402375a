//! Decides when the connections that publish a lot are read, by the engine's publish window.
//!
//! A connection *floods* if it has much to send while the window is full. Its bytes then stay in its
//! socket until its turn, which is good for one portion of small frames or for one large frame. A
//! burst that follows a rest needs no turn.

use std::collections::VecDeque;

use slab::Slab;
use vela_engine::contract::InFlightPublishStats;

use super::conn::Conn;
use super::contract::Now;
use super::reactor::SocketToken;

/// The state of the engine's publish window, if it has one.
type Window = Option<InFlightPublishStats>;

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
pub(super) const PROBE_BYTES: usize = 1 << 10;

/// One connection's relation to the window.
#[derive(Debug, Default)]
pub(super) struct FloodHistory {
    /// The time from which the connection has rested.
    rested_ms: u64,
    /// The bytes that have met a full window since the last rest.
    burst: usize,
    /// Whether the current frame is read to its end, whatever the window's state.
    is_passing: bool,
    /// Whether the next read takes only [`PROBE_BYTES`] while the window is full.
    pub(super) expects_large: bool,
}

impl FloodHistory {
    fn note_bytes(&mut self, bytes: usize, now: Now) {
        self.burst = self.burst.saturating_add(bytes);
        self.note_resumed(now);
    }

    pub(super) fn begin_turn(&mut self, now: Now) {
        self.note_bytes(BURST_BYTES, now);
        self.expects_large = false;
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

    /// Returns the number of unread bytes from which a connection floods. Returns `None` if the
    /// window has room and no connection waits for it.
    #[inline]
    pub(super) fn flood_size(&self, window: Window) -> Option<usize> {
        let window = window?;
        (window.room == 0 || !self.waiting.is_empty()).then_some(window.burst)
    }

    /// Returns whether a connection must not be read before its turn.
    pub(super) fn needs_turn(&mut self, conn: &mut Conn, window: Window, now: Now) -> bool {
        let (Some(least), false) = (self.flood_size(window), conn.flood.is_passing) else {
            return false;
        };
        let announced = conn.decoder.announced().filter(|it| *it >= least);
        let bytes = announced.unwrap_or_else(|| conn.unread());
        if bytes < least {
            return false;
        }
        let (flood, passing) = (&mut conn.flood, window.map_or(0, |it| it.passing));
        if passing > 0 && flood.burst < BURST_BYTES {
            if conn.decoder.is_between_frames() && (flood.burst == 0 || flood.expects_large) {
                flood.note_bytes(PROBE_BYTES, now);
                flood.expects_large = true;
                return false;
            }
            if announced >= Some(LARGE_BYTES) && self.try_pass(bytes, passing, now) {
                flood.note_bytes(bytes, now);
                flood.let_pass();
                return false;
            }
        }
        true
    }

    pub(super) fn push(&mut self, token: SocketToken, conns: &Slab<Conn>) {
        self.waiting.push_back(token);
        // During an outage, clients keep reconnecting, and nothing else removes their entries.
        if self.waiting.len() > 4 * conns.len() {
            self.waiting.retain(|it| find(conns, *it).is_some());
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    #[inline]
    pub(super) fn has_turn(&self, window: Window) -> bool {
        !self.is_empty() && window.is_none_or(|it| it.room > self.granted)
    }

    pub(super) fn next_turn(&mut self, window: Window) -> Option<SocketToken> {
        self.has_turn(window).then(|| self.waiting.pop_front())?
    }

    /// Lets the incomplete frame of a connection that has had its turn be read to its end.
    pub(super) fn grant(&mut self, conn: &mut Conn, now: Now) {
        let Some(bytes) = conn.decoder.announced() else {
            return;
        };
        conn.flood.let_pass();
        // Thousands of silent frames can wait for memory, and must not take a grant each.
        if !conn.inbound.may_be_silent() {
            self.granted += bytes;
            self.grants.push(Grant {
                token: conn.token,
                bytes,
                until_ms: now.ms + GRANT_MS,
            });
        }
    }

    /// Ends the grants of frames that are complete or late.
    pub(super) fn end_grants(&mut self, conns: &Slab<Conn>, now: Now) {
        let is_arriving = |token| find(conns, token).is_some_and(|it| it.flood.is_passing);
        (self.grants).retain(|grant| now.ms < grant.until_ms && is_arriving(grant.token));
        self.granted = self.grants.iter().map(|grant| grant.bytes).sum();
    }
}

fn find(conns: &Slab<Conn>, token: SocketToken) -> Option<&Conn> {
    conns.get(token.key as usize).filter(|it| it.token == token)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passing_frames_leave_room_for_smaller_ones_until_the_next_period() {
        const MIB: usize = 1 << 20;
        let mut queue = FloodQueue::default();
        let mut passes = |bytes, ms| {
            let now = Now {
                ms,
                ..Now::default()
            };
            queue.try_pass(bytes, 16 * MIB, now)
        };
        assert_eq!([0; 3].map(|ms| passes(5 * MIB, ms)), [true, true, false]);
        assert_eq!((0..20).filter(|_| passes(MIB, 0)).count(), 5);
        assert!(passes(200_000, PASSING_PERIOD_MS - 1));
        assert!(passes(20 * MIB, PASSING_PERIOD_MS));
    }
}
