//! Handles *trickling* frames, which arrive a few bytes at a time. Each read costs the core an
//! event loop iteration, so thousands of peers that send occasional bytes could keep it busy. The
//! socket's low-water mark is therefore raised ([`raw::set_low_water`]) until the rest of the
//! frame, or enough to justify a read, has arrived. This adds no latency, because an incomplete
//! frame cannot be used anyway. The socket is still read periodically, so that the frame's progress
//! is seen.

use super::conn::{Conn, NextSocketReadTrigger, SocketReadResult};
use super::contract::{ConnId, Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use super::raw;
use std::collections::VecDeque;

/// A read of fewer than this many bytes in the middle of a frame counts as tiny.
const TINY: usize = 512;
/// Number of consecutive tiny reads after which a frame counts as trickling, that is, arriving a
/// few bytes at a time.
const SOME: u8 = 2;
/// The maximum low-water mark (`SO_RCVLOWAT`) set on a socket, in bytes, which is far below the
/// size of any receive buffer.
const ENOUGH: u16 = 4096;
/// Interval for checking the progress of a frame that arrives a few bytes at a time, in
/// milliseconds. A short `frameTimeout` reduces the interval.
const CHECK_MS: u64 = 1000;
/// Maximum number of connections per event loop iteration whose progress is checked because their
/// frame arrives a few bytes at a time.
const CHECKS_PER_TURN: usize = 64;

/// Tracks whether a connection's incomplete frame is arriving only a few bytes at a time.
#[derive(Debug)]
pub(super) struct SlowFrameArrivalDetector {
    /// The number of consecutive reads in the middle of a frame that returned fewer than `TINY`
    /// bytes.
    tiny: u8,
    /// The socket's current low-water mark (`SO_RCVLOWAT`), in bytes.
    low_water: u16,
    /// Whether a periodic check of the progress of the connection's partly received frame is
    /// scheduled.
    pub(super) listed: bool,
}

impl Default for SlowFrameArrivalDetector {
    fn default() -> Self {
        Self {
            tiny: 0,
            low_water: 1,
            listed: false,
        }
    }
}

/// The connections whose frames arrive a few bytes at a time, ordered by the time of their next
/// check.
#[derive(Debug)]
pub(super) struct SlowSenderCheckQueue {
    every_ms: u64,
    due: VecDeque<(u64, usize, ConnId)>,
}

impl SlowSenderCheckQueue {
    pub(super) fn new(frame_timeout_ms: u64) -> Self {
        Self {
            every_ms: CHECK_MS.min(frame_timeout_ms / 4).max(1),
            due: VecDeque::new(),
        }
    }

    /// Returns the time in milliseconds at which the next check is due.
    pub(super) fn next(&self) -> Option<u64> {
        self.due.front().map(|(at, _, _)| *at)
    }
}

impl Conn {
    /// Returns whether the socket's low-water mark is raised because its frame arrives a few bytes
    /// at a time.
    pub(super) fn trickles(&self) -> bool {
        self.trickle.low_water > 1
    }

    /// Updates the socket's low-water mark after a read.
    fn settle_low_water(&mut self, read: SocketReadResult) {
        // Some of the frame's missing bytes may already have arrived in an incomplete TLS record,
        // so prefer the record's missing bytes.
        let missing = || {
            self.tls
                .as_ref()
                .and_then(|tls| tls.missing())
                .or(self.decoder.missing())
        };
        let missing = match read {
            SocketReadResult::Short(n) if n < TINY => missing(),
            // An empty read leaves `SO_RCVLOWAT` unchanged, unless fewer bytes of the frame are
            // missing than that threshold.
            SocketReadResult::Empty
                if !self.trickles() || missing() >= Some(self.trickle.low_water.into()) =>
            {
                return;
            }
            _ => None,
        };
        self.trickle.tiny = match missing {
            Some(_) => self.trickle.tiny.saturating_add(1).min(SOME),
            None => 0,
        };
        let wanted = match missing {
            Some(missing) if self.trickle.tiny >= SOME => {
                u16::try_from(missing).unwrap_or(ENOUGH).clamp(1, ENOUGH)
            }
            _ => 1,
        };
        if wanted != self.trickle.low_water && raw::set_low_water(&self.stream, wanted.into()) {
            self.trickle.low_water = wanted;
        }
    }
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Records a read whose frames were passed to the engine. Returns true if the incomplete frame
    /// is arriving a few bytes at a time, so that the core must wait for socket readiness.
    pub(super) fn note_trickle(&mut self, key: usize, read: SocketReadResult, now: Now) -> bool {
        let Some(conn) = self.conns.get_mut(key) else {
            return false;
        };
        let before = conn.trickles();
        conn.settle_low_water(read);
        if conn.trickles() && !before {
            self.memory.note_trickle();
        }
        let Some(id) = conn.id.filter(|_| conn.trickles()) else {
            return false;
        };
        if !std::mem::replace(&mut conn.trickle.listed, true) {
            let at = now.ms + self.trickle_checks.every_ms;
            self.trickle_checks.due.push_back((at, key, id));
        }
        true
    }

    /// Reads the connections that are due for a progress check, because their raised `SO_RCVLOWAT`
    /// hides the arrival of a few bytes.
    pub(super) fn check_trickles(&mut self, now: Now) {
        for _ in 0..CHECKS_PER_TURN {
            let Some((at, key, id)) = self.trickle_checks.due.pop_front() else {
                return;
            };
            if at > now.ms {
                self.trickle_checks.due.push_front((at, key, id));
                return;
            }
            let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.id == Some(id)) else {
                continue;
            };
            conn.trickle.listed = false;
            if conn.trickles() && conn.reading == NextSocketReadTrigger::Armed {
                self.read_now(key, now);
            }
            if let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.id == Some(id))
                && conn.trickles()
                && !std::mem::replace(&mut conn.trickle.listed, true)
            {
                let at = now.ms + self.trickle_checks.every_ms;
                self.trickle_checks.due.push_back((at, key, id));
            }
        }
    }

    /// Reads the bytes that are too few to make the socket readable (`SO_RCVLOWAT`), up to the
    /// connection's limit per read.
    fn read_now(&mut self, key: usize, now: Now) {
        let fair = self.engine.serves_in_small_parts();
        let Some(part) = self.conns.get(key).map(|conn| conn.portion.bytes(fair)) else {
            return;
        };
        let mut total = 0;
        while total < part
            && let Some(source) = self.read_destination(key, now)
            && let Some(read) = self.read_and_feed(key, source.at_most(part), now)
        {
            self.note_trickle(key, read, now);
            total += read.bytes();
            if !matches!(read, SocketReadResult::Full(_)) {
                return;
            }
        }
        if let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.has_decrypted()) {
            conn.reading = NextSocketReadTrigger::Due;
            self.queues.due.push(key);
        }
    }
}
