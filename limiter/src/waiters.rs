//! The queue of connections that are paused by a publish rate limit. Each pause has one token
//! ([`HoldTicket`]), which the queue returns once when the connection starts waiting and again when
//! it may resume. A connection that is already waiting gets no second token, so several frames over
//! the limit cause only one pause.

use crate::bucket::{Pace, PublishRate};
use crate::shared::SharedRate;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A token that pairs one pause of a connection by a rate limit with the end of that pause. It
/// cannot be cloned, and exists at most twice: as the instruction to pause and as the instruction
/// to resume.
#[derive(Debug, PartialEq, Eq, Hash)]
#[must_use = "a hold without its release never ends"]
pub struct HoldTicket(u64);

impl HoldTicket {
    /// Returns the number that identifies this pause of a connection, which is the same when the
    /// connection is paused and when it is resumed. It is unique within its queue of waiting
    /// connections.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.0
    }
}

/// A FIFO queue of the connections that a publish rate limit has paused. Each connection occurs at
/// most once.
#[derive(Debug)]
pub struct Waiters<C> {
    /// Each waiting connection with the number that identifies its pause ([`HoldTicket`]), keyed by
    /// queue position.
    by_ticket: BTreeMap<u64, (C, u64)>,
    /// The queue position of each paused connection. It equals the number that identifies its pause
    /// ([`HoldTicket`]), unless the connection was moved to the end of the queue.
    by_connection: BTreeMap<C, u64>,
    next: u64,
}

impl<C> Default for Waiters<C> {
    fn default() -> Self {
        Self {
            by_ticket: BTreeMap::new(),
            by_connection: BTreeMap::new(),
            next: 0,
        }
    }
}

impl<C: Copy + Ord> Waiters<C> {
    /// Creates an empty queue.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends `connection` to the queue of rate-limited connections, and returns a token that
    /// obliges the caller to pause it. Returns `None` if the connection is already waiting.
    pub fn hold(&mut self, connection: C) -> Option<HoldTicket> {
        if self.is_waiting(connection) {
            return None;
        }
        let number = self.next;
        self.next += 1;
        self.by_ticket.insert(number, (connection, number));
        self.by_connection.insert(connection, number);
        Some(HoldTicket(number))
    }

    /// Removes the first rate-limited connection from the queue, and returns it with a token that
    /// obliges the caller to end this pause of the connection.
    pub fn release(&mut self) -> Option<(C, HoldTicket)> {
        let (_, (connection, number)) = self.by_ticket.pop_first()?;
        self.by_connection.remove(&connection);
        Some((connection, HoldTicket(number)))
    }

    /// Removes a connection that was closed, or whose last producer under this rate limit was
    /// closed. If it was paused, returns the token with which the caller ends that pause.
    pub fn remove(&mut self, connection: C) -> Option<HoldTicket> {
        let position = self.by_connection.remove(&connection)?;
        let (_, number) = self.by_ticket.remove(&position)?;
        Some(HoldTicket(number))
    }

    /// Moves `connection` to the end of the queue, if it is waiting. The number that identifies its
    /// pause stays the same.
    fn move_to_end(&mut self, connection: C) {
        if let Some(HoldTicket(number)) = self.remove(connection) {
            self.by_ticket.insert(self.next, (connection, number));
            self.by_connection.insert(connection, self.next);
            self.next += 1;
        }
    }

    /// Returns whether `connection` is paused by this rate limit.
    #[must_use]
    pub fn is_waiting(&self, connection: C) -> bool {
        self.by_connection.contains_key(&connection)
    }

    /// Returns the number of connections paused by this rate limit.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_ticket.len()
    }

    /// Returns whether no connection is paused by this rate limit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_ticket.is_empty()
    }
}

/// A publish rate limit and the connections of one broker thread that it has paused. For the
/// broker-wide rate, each thread has its own limiter over the same [`SharedRate`].
#[derive(Debug)]
pub struct RateLimiter<P, C> {
    pace: P,
    waiters: Waiters<C>,
    /// Number of connections resumed since this rate limit last paused a connection.
    released: usize,
    /// The connection that used up the rate limit's tokens after several connections were resumed
    /// together. It is moved to the end of the queue, so that it is not always first.
    spender: Option<C>,
}

impl<P: Pace, C: Copy + Ord> RateLimiter<P, C> {
    /// Creates a limiter for the rate `pace`, with no waiting connections.
    #[must_use]
    pub fn new(pace: P) -> Self {
        Self {
            pace,
            waiters: Waiters::new(),
            released: 0,
            spender: None,
        }
    }

    /// Counts a publish of `connection` in full against the rate limit. The publish always
    /// proceeds. If a [`HoldTicket`] is returned, the caller must pause the connection, and call
    /// [`release`](Self::release) after [`wait`](Self::wait) nanoseconds.
    pub fn charge(
        &mut self,
        now: u64,
        connection: C,
        messages: u64,
        bytes: u64,
    ) -> Option<HoldTicket> {
        if !self.pace.consume(now, messages, bytes) {
            return None;
        }
        let ticket = self.waiters.hold(connection)?;
        if std::mem::take(&mut self.released) > 1 {
            self.spender = Some(connection);
        }
        Some(ticket)
    }

    /// Returns the next paused connection that may resume, if the rate limit has enough tokens. The
    /// caller resumes it, processes its queued frames (which may consume tokens again), and then
    /// calls this method again. This shares the rate fairly.
    ///
    /// A caller may also resume several connections before any of them publishes. The first then
    /// uses up the tokens and is paused first, and the others get only one publish each. That first
    /// connection is moved to the end of the queue, so that it is not always first.
    pub fn release(&mut self, now: u64) -> Option<(C, HoldTicket)> {
        if self.waiters.is_empty() || self.pace.wait(now) > 0 {
            return None;
        }
        if let Some(spender) = self.spender.take() {
            self.waiters.move_to_end(spender);
        }
        self.released = self.released.saturating_add(1);
        self.waiters.release()
    }

    /// Returns the nanoseconds until [`release`](Self::release) can return a connection, or `None`
    /// if no connection is waiting.
    #[must_use]
    pub fn wait(&self, now: u64) -> Option<u64> {
        (!self.waiters.is_empty()).then(|| self.pace.wait(now))
    }

    /// Removes a connection that was closed, or whose last producer under this rate limit was
    /// closed. If it was paused, returns the token with which the caller ends that pause.
    pub fn remove(&mut self, connection: C) -> Option<HoldTicket> {
        self.waiters.remove(connection)
    }

    /// Returns the underlying rate limit.
    #[must_use]
    pub fn pace(&self) -> &P {
        &self.pace
    }

    /// Returns the queue of connections that this rate limit has paused.
    #[must_use]
    pub fn waiters(&self) -> &Waiters<C> {
        &self.waiters
    }
}

impl<C: Copy + Ord> RateLimiter<PublishRate, C> {
    /// Changes the limits per second; 0 means no limit. The caller must then call
    /// [`release`](Self::release) until it returns `None`, and reset its timer from
    /// [`wait`](Self::wait).
    pub fn set(&mut self, now: u64, messages: u64, bytes: u64) {
        self.pace.set(now, messages, bytes);
    }
}

impl<C: Copy + Ord> RateLimiter<Arc<SharedRate>, C> {
    /// Returns the publish rate limit that all broker threads share. After it is changed, every
    /// thread must call [`release`](Self::release) until it returns `None`.
    #[must_use]
    pub fn shared(&self) -> &Arc<SharedRate> {
        &self.pace
    }
}

#[cfg(all(test, not(loom)))]
#[path = "waiters_tests.rs"]
mod tests;
