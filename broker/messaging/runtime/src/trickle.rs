//! Frames that arrive a few bytes at a time. Each read costs the core a turn, so thousands of peers that send a byte
//! now and then could keep it busy. Therefore the kernel is asked to wait ([`raw::set_low_water`]) until the rest of
//! such a frame has arrived, or enough to be worth a turn. An honest peer loses nothing, because its frame cannot be
//! used earlier. The socket is still read periodically, so that the frame's progress is seen.

use super::conn::{Conn, Read, Reading};
use super::contract::{ConnId, CoreEngine, Now, Storage};
use super::core::Core;
use super::raw;
use std::collections::VecDeque;

/// Reads below this many bytes in the middle of a frame are tiny.
const TINY: usize = 512;
/// Tiny reads in a row after which a frame trickles.
const SOME: u8 = 2;
/// Bytes that are worth a turn, at most: far below every receive buffer.
const ENOUGH: u16 = 4096;
/// How often a trickling frame is checked, in milliseconds; more often where `frameTimeout` is short.
const CHECK_MS: u64 = 1000;
/// The most trickling frames that one turn checks.
const CHECKS_PER_TURN: usize = 64;

/// The trickle state of one connection.
#[derive(Debug)]
pub(super) struct Trickle {
    /// Tiny reads in a row.
    tiny: u8,
    /// Bytes for which the kernel waits.
    low_water: u16,
    /// A check of the connection is scheduled.
    pub(super) listed: bool,
}

impl Default for Trickle {
    fn default() -> Self {
        Self {
            tiny: 0,
            low_water: 1,
            listed: false,
        }
    }
}

/// Connections whose frames trickle, by the time of the next check.
#[derive(Debug)]
pub(super) struct TrickleChecks {
    every_ms: u64,
    due: VecDeque<(u64, usize, ConnId)>,
}

impl TrickleChecks {
    pub(super) fn new(frame_timeout_ms: u64) -> Self {
        Self {
            every_ms: CHECK_MS.min(frame_timeout_ms / 4).max(1),
            due: VecDeque::new(),
        }
    }

    /// When the next check is due, in milliseconds.
    pub(super) fn next(&self) -> Option<u64> {
        self.due.front().map(|(at, _, _)| *at)
    }
}

impl Conn {
    /// Whether the kernel waits for more than a byte of this connection.
    pub(super) fn trickles(&self) -> bool {
        self.trickle.low_water > 1
    }

    /// Sets after a read how many bytes the kernel waits for.
    fn settle_low_water(&mut self, read: Read) {
        // A part of what the frame misses may be here already, in an incomplete TLS record.
        let missing = || {
            self.tls
                .as_ref()
                .and_then(|tls| tls.missing())
                .or(self.decoder.missing())
        };
        let missing = match read {
            Read::Short(n) if n < TINY => missing(),
            // A read that finds nothing says nothing, unless the one before it brought what the kernel waits for.
            Read::Empty if !self.trickles() || missing() >= Some(self.trickle.low_water.into()) => {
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

impl<E: CoreEngine, S: Storage<E>> Core<E, S> {
    /// Records a read whose frames were handed over. True if the frame trickles, so the core must wait for readiness.
    pub(super) fn note_trickle(&mut self, key: usize, read: Read, now: Now) -> bool {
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

    /// Reads the trickling connections whose check is due.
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
            if conn.trickles() && conn.reading == Reading::Armed {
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

    /// Reads the bytes below the low-water mark, one portion at most.
    fn read_now(&mut self, key: usize, now: Now) {
        let fair = self.engine.serves_in_small_parts();
        let Some(part) = self.conns.get(key).map(|conn| conn.portion.bytes(fair)) else {
            return;
        };
        let mut total = 0;
        while total < part
            && let Some(source) = self.source(key, now)
            && let Some(read) = self.take_in(key, source.at_most(part), now)
        {
            self.note_trickle(key, read, now);
            total += read.bytes();
            if !matches!(read, Read::Full(_)) {
                return;
            }
        }
        if let Some(conn) = self.conns.get_mut(key).filter(|conn| conn.has_decrypted()) {
            conn.reading = Reading::Due;
            self.queues.due.push(key);
        }
    }
}
