//! A byte limit from which many callers reserve and release memory, in FIFO order.
//!
//! Without waiters, a reservation is one compare-and-swap and a release is one subtraction. A
//! caller whose request does not fit is queued. Later callers cannot overtake it, and every release
//! grants requests from the front of the queue. A [`Waker`] can wake a task or unpark a thread, so
//! tasks and threads share one queue.
//!
//! A request that exceeds the whole limit is granted once nothing else is reserved, so it is
//! delayed but never stuck.

use crate::sync::{AtomicU64, Mutex, Ordering};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll, Waker};

/// The bit of the atomic state that is set while any caller waits for memory. The higher bits hold
/// the bytes in use.
const WAITING: u64 = 1;
const SHIFT: u32 = 1;
/// The cap on a single reservation. It exceeds any real memory size and keeps the sum of
/// reservations from overflowing.
const LARGEST: u64 = 1 << 46;

/// The error for a reservation that does not fit, or that would overtake a waiting caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full {
    /// Bytes in use.
    pub used: u64,
    /// The limit in bytes.
    pub limit: u64,
    /// Bytes requested.
    pub wanted: u64,
}

struct ReservationWaiter {
    ticket: u64,
    bytes: u64,
    waker: Waker,
}

#[derive(Default)]
struct ReservationWaitQueue {
    next_ticket: u64,
    /// The callers that wait for memory, in arrival order, and so in ascending order of their ids.
    waiting: VecDeque<ReservationWaiter>,
    /// The ids of waiting callers that have been granted memory but whose futures have not been
    /// polled since.
    granted: BTreeSet<u64>,
}

struct MemoryLimitState {
    limit: u64,
    state: AtomicU64,
    peak: AtomicU64,
    queue: Mutex<ReservationWaitQueue>,
}

/// A byte limit with FIFO reservations. Clones share the same limit.
#[derive(Clone)]
pub struct MemoryLimit(Arc<MemoryLimitState>);

impl MemoryLimit {
    /// Creates a limit of `limit` bytes; 0 means no limit.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        let limit = if limit == 0 { u64::MAX } else { limit };
        Self(Arc::new(MemoryLimitState {
            limit,
            state: AtomicU64::new(0),
            peak: AtomicU64::new(0),
            queue: Mutex::new(ReservationWaitQueue::default()),
        }))
    }

    /// Returns the limit in bytes, or `u64::MAX` if there is none.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    /// Returns the bytes currently reserved.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.0.state.load(Ordering::Acquire) >> SHIFT
    }

    /// Returns the highest number of bytes ever reserved at once.
    #[must_use]
    pub fn peak(&self) -> u64 {
        self.0.peak.load(Ordering::Relaxed)
    }

    /// Returns the number of waiting callers.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Reserves `bytes` without waiting.
    ///
    /// # Errors
    /// [`Full`] if the bytes do not fit, or another caller is already waiting.
    pub fn try_reserve(&self, bytes: u64) -> Result<Reservation, Full> {
        let bytes = bytes.min(LARGEST);
        let mut state = self.0.state.load(Ordering::Relaxed);
        loop {
            let used = state >> SHIFT;
            if state & WAITING != 0 || !self.0.fits(used, bytes) {
                return Err(Full {
                    used,
                    limit: self.0.limit,
                    wanted: bytes,
                });
            }
            match self.0.state.compare_exchange_weak(
                state,
                state + (bytes << SHIFT),
                Ordering::AcqRel,
                Ordering::Relaxed,
            ) {
                Ok(_) => {
                    self.0.saw(used + bytes);
                    return Ok(self.reservation(bytes));
                }
                Err(now) => state = now,
            }
        }
    }

    /// Returns a future that reserves `bytes` once they fit. Futures are served in the order of
    /// their first polls. Dropping the future before it is ready removes it from the queue and
    /// releases anything just granted to it.
    pub fn reserve(&self, bytes: u64) -> Reserve {
        Reserve {
            limit: self.clone(),
            bytes: bytes.min(LARGEST),
            place: ReserveFutureState::New,
        }
    }

    /// Reserves `bytes` even beyond the limit, for callers that must neither wait nor fail.
    pub fn force_reserve(&self, bytes: u64) -> Reservation {
        let bytes = bytes.min(LARGEST);
        let before = self.0.state.fetch_add(bytes << SHIFT, Ordering::AcqRel);
        self.0.saw((before >> SHIFT) + bytes);
        self.reservation(bytes)
    }

    fn reservation(&self, bytes: u64) -> Reservation {
        Reservation {
            limit: self.clone(),
            bytes,
        }
    }
}

impl fmt::Debug for MemoryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryLimit")
            .field("limit", &self.limit())
            .field("used", &self.used())
            .field("peak", &self.peak())
            .finish_non_exhaustive()
    }
}

impl MemoryLimitState {
    fn lock(&self) -> impl std::ops::DerefMut<Target = ReservationWaitQueue> + '_ {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fits(&self, used: u64, bytes: u64) -> bool {
        used == 0 || used.saturating_add(bytes) <= self.limit
    }

    fn saw(&self, used: u64) {
        // Check with a plain load first, since the peak rarely changes.
        if used > self.peak.load(Ordering::Relaxed) {
            self.peak.fetch_max(used, Ordering::Relaxed);
        }
    }

    fn release(&self, bytes: u64) {
        let before = self.state.fetch_sub(bytes << SHIFT, Ordering::AcqRel);
        if before & WAITING != 0 {
            let wakers = self.grant(&mut self.lock());
            wake(wakers);
        }
    }

    /// Grants the requests at the front of the queue that fit, and clears `WAITING` once the queue
    /// is empty. The caller holds the lock, and must release it before calling the returned wakers,
    /// which can run arbitrary code.
    fn grant(&self, queue: &mut ReservationWaitQueue) -> Vec<Waker> {
        let mut wakers = Vec::new();
        while let Some(first) = queue.waiting.front() {
            let bytes = first.bytes;
            let mut state = self.state.load(Ordering::Acquire);
            let granted = loop {
                let used = state >> SHIFT;
                if !self.fits(used, bytes) {
                    break false;
                }
                match self.state.compare_exchange_weak(
                    state,
                    state + (bytes << SHIFT),
                    Ordering::AcqRel,
                    Ordering::Acquire,
                ) {
                    Ok(_) => {
                        self.saw(used + bytes);
                        break true;
                    }
                    Err(now) => state = now,
                }
            };
            if !granted {
                return wakers;
            }
            if let Some(first) = queue.waiting.pop_front() {
                queue.granted.insert(first.ticket);
                wakers.push(first.waker);
            }
        }
        self.state.fetch_and(!WAITING, Ordering::AcqRel);
        wakers
    }
}

fn wake(wakers: Vec<Waker>) {
    for waker in wakers {
        waker.wake();
    }
}

/// Reserved bytes. Dropping the reservation releases them exactly once and wakes the next waiter.
#[must_use = "dropping a reservation gives it back"]
pub struct Reservation {
    limit: MemoryLimit,
    bytes: u64,
}

impl Reservation {
    /// Returns the number of bytes reserved.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.limit.0.release(self.bytes);
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reservation").field(&self.bytes).finish()
    }
}

enum ReserveFutureState {
    New,
    Queued(u64),
    Done,
}

/// The future returned by [`MemoryLimit::reserve`], which holds a place in the queue.
#[must_use = "futures do nothing unless polled"]
pub struct Reserve {
    limit: MemoryLimit,
    bytes: u64,
    place: ReserveFutureState,
}

impl Future for Reserve {
    type Output = Reservation;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Reservation> {
        let this = &mut *self;
        let inner = &*this.limit.0;
        match this.place {
            ReserveFutureState::New => {
                if let Ok(reservation) = this.limit.try_reserve(this.bytes) {
                    this.place = ReserveFutureState::Done;
                    return Poll::Ready(reservation);
                }
                let (ticket, wakers, granted) = {
                    let mut queue = inner.lock();
                    let ticket = queue.next_ticket;
                    queue.next_ticket += 1;
                    queue.waiting.push_back(ReservationWaiter {
                        ticket,
                        bytes: this.bytes,
                        waker: context.waker().clone(),
                    });
                    // Set `WAITING` first, then try to grant again. That attempt sees any earlier
                    // release, and any later release sees the flag and grants by itself.
                    inner.state.fetch_or(WAITING, Ordering::AcqRel);
                    let wakers = inner.grant(&mut queue);
                    let granted = queue.granted.remove(&ticket);
                    (ticket, wakers, granted)
                };
                this.place = if granted {
                    ReserveFutureState::Done
                } else {
                    ReserveFutureState::Queued(ticket)
                };
                wake(wakers);
                if granted {
                    return Poll::Ready(this.limit.reservation(this.bytes));
                }
                Poll::Pending
            }
            ReserveFutureState::Queued(ticket) => {
                let mut queue = inner.lock();
                if queue.granted.remove(&ticket) {
                    drop(queue);
                    this.place = ReserveFutureState::Done;
                    return Poll::Ready(this.limit.reservation(this.bytes));
                }
                if let Ok(at) = queue.waiting.binary_search_by_key(&ticket, |w| w.ticket)
                    && let Some(waiter) = queue.waiting.get_mut(at)
                {
                    waiter.waker.clone_from(context.waker());
                }
                Poll::Pending
            }
            // Polled after it was ready, which the contract of futures forbids.
            ReserveFutureState::Done => Poll::Pending,
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        let ReserveFutureState::Queued(ticket) = self.place else {
            return;
        };
        let inner = &*self.limit.0;
        let mut queue = inner.lock();
        if queue.granted.remove(&ticket) {
            drop(queue);
            inner.release(self.bytes);
            return;
        }
        if let Ok(at) = queue.waiting.binary_search_by_key(&ticket, |w| w.ticket) {
            let _gone = queue.waiting.remove(at);
        }
        // The waiters behind the removed request may fit now.
        let wakers = inner.grant(&mut queue);
        drop(queue);
        wake(wakers);
    }
}

impl fmt::Debug for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reserve")
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "reservation_tests.rs"]
mod tests;
