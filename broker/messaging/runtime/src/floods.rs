//! Reads the connections that publish a lot, while the engine's publish window has room.
//!
//! A connection *floods* if it has much to send while the window is full. Its bytes then stay in its
//! socket until its turn. A large message from a connection that has been at rest would need many
//! turns, so such messages have a queue of their own.

use std::collections::VecDeque;

use super::conn::NextSocketReadTrigger;
use super::contract::{Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::core::PerCoreEventLoop;
use super::queues::STRETCH_US;
use super::reactor::SocketToken;

/// A connection has been at rest if it begins a frame this many milliseconds after the broker last
/// let it continue. A producer that only waited for the broker continues sooner.
const REST_MS: u64 = 100;
/// The turns that rested connections get for each turn of the others, while both kinds wait.
const RESTED_TURNS: u8 = 3;

/// What decides the queue in which a connection waits for the window.
#[derive(Debug, Default)]
pub(super) struct FloodHistory {
    /// The time from which the connection has rested, if the broker does not delay it again.
    rested_ms: u64,
    /// Whether the frame that is being read has followed a rest.
    has_rested: bool,
}

impl FloodHistory {
    #[inline]
    pub(super) fn note_turn(&mut self, now: Now) {
        self.rested_ms = now.ms + REST_MS;
    }

    #[inline]
    pub(super) fn begin_frame(&mut self, now: Now) {
        self.has_rested = now.ms >= self.rested_ms;
    }
}

/// The connections that wait for the window. Each of the two queues is served round-robin.
#[derive(Debug, Default)]
pub(super) struct FloodQueue {
    rested: VecDeque<SocketToken>,
    busy: VecDeque<SocketToken>,
    /// The turns of rested connections since the last turn of another.
    rested_turns: u8,
}

impl FloodQueue {
    fn len(&self) -> usize {
        self.rested.len() + self.busy.len()
    }

    fn pop(&mut self) -> Option<SocketToken> {
        if (self.rested_turns < RESTED_TURNS || self.busy.is_empty())
            && let Some(token) = self.rested.pop_front()
        {
            self.rested_turns = self.rested_turns.saturating_add(1);
            return Some(token);
        }
        self.rested_turns = 0;
        self.busy.pop_front()
    }
}

impl<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>> PerCoreEventLoop<E, S> {
    /// Returns the number of unread bytes from which a connection floods. Returns `None` if the
    /// window has room and no connection waits for it.
    #[inline]
    pub(super) fn flood_size(&self) -> Option<usize> {
        let window = self.engine.window()?;
        (window.is_full || self.queues.floods.len() > 0).then_some(window.burst)
    }

    /// Makes a flooding connection wait for the window. Returns whether it waits.
    #[inline]
    pub(super) fn queue_if_flooding(&mut self, key: usize, now: Now) -> bool {
        let (Some(least), Some(conn)) = (self.flood_size(), self.conns.get_mut(key)) else {
            return false;
        };
        let waits = (conn.decoder.announced() >= Some(least) || conn.unread() >= least)
            && (conn.id).is_some_and(|id| self.engine.await_window(id, true, now));
        if waits {
            conn.reading = NextSocketReadTrigger::Flooding;
            let token = conn.token;
            self.queue_flood(token, now);
        }
        waits
    }

    pub(super) fn queue_flood(&mut self, token: SocketToken, now: Now) {
        let conn_of = |token: &SocketToken| {
            (self.conns.get(token.key as usize)).filter(|conn| conn.token == *token)
        };
        let floods = &mut self.queues.floods;
        let queue = match conn_of(&token).is_some_and(|conn| conn.flood.has_rested) {
            true => &mut floods.rested,
            false => &mut floods.busy,
        };
        queue.push_back(token);
        // During an outage, clients keep reconnecting, and nothing else removes their entries.
        if queue.len() > 4 * self.conns.len() {
            queue.retain(|token| conn_of(token).is_some());
        }
        self.watch(token.key as usize, now);
    }

    #[inline]
    pub(super) fn may_read_floods(&self) -> bool {
        self.queues.floods.len() > 0 && !self.engine.window().is_some_and(|it| it.is_full)
    }

    /// Gives turns to the waiting connections until the window is full or the time is up.
    pub(super) fn read_floods(&mut self, now: Now) {
        let mut until_us = None;
        while self.may_read_floods()
            && let Some(token) = self.queues.floods.pop()
        {
            let until_us = *until_us.get_or_insert_with(|| self.clock.us() + STRETCH_US);
            self.read_flood(token, now);
            if self.clock.us() >= until_us {
                return;
            }
        }
    }

    fn read_flood(&mut self, token: SocketToken, now: Now) {
        let (key, frames) = (token.key as usize, self.read_counts.frames);
        let Some(conn) = self.conns.get_mut(key) else {
            return;
        };
        let Some(id) = conn.id.filter(|_| conn.token == token) else {
            return;
        };
        if conn.reading == NextSocketReadTrigger::Flooding {
            conn.reading = NextSocketReadTrigger::Held;
            self.engine.await_window(id, false, now);
            self.read_unbatched(key, self.engine.serves_in_small_parts(), now);
        }
        self.feed_resumed(key, now);
        if let Some(conn) = self.conns.get_mut(key) {
            conn.flood.note_turn(now);
            conn.flood.has_rested &= self.read_counts.frames == frames;
        }
    }
}
