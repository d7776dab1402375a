//! An atomic flag that coalesces the wakeups of a queue's single receiver.
//!
//! However many items any number of senders queue, the receiver is woken at most once until it
//! starts draining. Both sides must follow the protocol:
//!
//! * A sender first queues its item, then calls [`Pending::raise`], and wakes the receiver only if
//!   that returns `true`.
//! * The receiver calls [`Pending::begin`] *before* it drains. Items queued earlier are seen by
//!   this drain, and items queued later raise the flag again.
//!
//! A receiver that checks the flag again before sleeping needs no wakeups while it works. It calls
//! [`Pending::begin_awake`] instead, and [`Pending::rest`] before it sleeps.

#[cfg(loom)]
use loom::sync::atomic::{AtomicU8, Ordering};
#[cfg(not(loom))]
use std::sync::atomic::{AtomicU8, Ordering};

/// Set if an item was queued since the queue's receiver last started draining it.
const RAISED: u8 = 1;
/// Set while the receiver is awake and will check the flag before it sleeps.
const AWAKE: u8 = 2;

/// A wakeup flag between many senders and one receiver.
#[derive(Debug)]
pub struct Pending {
    state: AtomicU8,
}

impl Default for Pending {
    fn default() -> Self {
        Self::new()
    }
}

impl Pending {
    /// Creates a flag that is not raised.
    #[must_use]
    pub fn new() -> Self {
        Self {
            state: AtomicU8::new(0),
        }
    }

    /// Raises the wakeup flag. A sender calls this after queuing an item. Returns `true` if the
    /// flag was clear and the receiver may be asleep, so that this sender must wake it.
    #[must_use]
    pub fn raise(&self) -> bool {
        // Release ordering: the receiver that later clears the flag sees everything queued before
        // this call.
        self.state.fetch_or(RAISED, Ordering::AcqRel) == 0
    }

    /// Clears the wakeup flag. The receiver calls this before draining its queue. Returns `true` if
    /// the flag was raised.
    pub fn begin(&self) -> bool {
        // Use a swap instead of a store, which synchronizes with the last `raise` and makes that
        // sender's items visible.
        self.state.swap(0, Ordering::AcqRel) & RAISED != 0
    }

    /// Clears the flag like [`begin`](Self::begin), and also suppresses wakeups until the receiver
    /// calls [`rest`](Self::rest) before it sleeps.
    pub fn begin_awake(&self) -> bool {
        self.state.swap(AWAKE, Ordering::AcqRel) & RAISED != 0
    }

    /// Re-enables wakeups before an awake receiver sleeps. Returns `true` if it may sleep, or
    /// `false` if items were queued in the meantime.
    #[must_use]
    pub fn rest(&self) -> bool {
        self.state
            .compare_exchange(AWAKE, 0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// Returns whether the flag is raised, without clearing it. This is a cheap check for a
    /// receiver that polls anyway.
    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.state.load(Ordering::Acquire) & RAISED != 0
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_sender_after_a_drain_wakes() {
        let pending = Pending::new();
        assert!(pending.raise());
        assert!(!pending.raise());
        assert!(pending.is_raised());
        assert!(pending.begin());
        assert!(!pending.begin());
        assert!(pending.raise());
    }

    #[test]
    fn who_is_awake_is_not_woken_and_does_not_sleep_over_it() {
        let pending = Pending::new();
        assert!(!pending.begin_awake());
        assert!(!pending.raise());
        assert!(!pending.rest());
        assert!(pending.begin_awake());
        assert!(pending.rest());
        assert!(pending.raise());
        assert!(pending.begin_awake());
    }
}

/// Run with `RUSTFLAGS="--cfg loom" cargo test -p vela-limiter --release pending`.
#[cfg(all(test, loom))]
mod loom_tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use loom::sync::{Arc, Mutex, Notify};
    use std::collections::VecDeque;

    struct Shared {
        queue: Mutex<VecDeque<u32>>,
        pending: Pending,
        wake: Notify,
    }

    /// In every interleaving the receiver gets all items, although it sleeps whenever its queue is
    /// empty and is woken only when `raise` returns `true`. A lost wakeup is a deadlock, which loom
    /// reports.
    #[test]
    fn nothing_is_left_behind_by_a_sleeping_receiver() {
        loom::model(|| {
            let shared = Arc::new(Shared {
                queue: Mutex::new(VecDeque::new()),
                pending: Pending::new(),
                wake: Notify::new(),
            });
            let senders: Vec<_> = (0..2)
                .map(|sender| {
                    let shared = Arc::clone(&shared);
                    loom::thread::spawn(move || {
                        shared.queue.lock().unwrap().push_back(sender);
                        if shared.pending.raise() {
                            shared.wake.notify();
                        }
                    })
                })
                .collect();
            let mut received = 0;
            while received < 2 {
                shared.wake.wait();
                shared.pending.begin();
                while let Some(_message) = {
                    let next = shared.queue.lock().unwrap().pop_front();
                    next
                } {
                    received += 1;
                }
            }
            for sender in senders {
                sender.join().unwrap();
            }
        });
    }

    /// No wakeup is lost for a receiver that uses `begin_awake` and sleeps only if `rest` returns
    /// `true`.
    #[test]
    fn nothing_is_left_behind_by_one_that_is_awake() {
        loom::model(|| {
            let shared = Arc::new(Shared {
                queue: Mutex::new(VecDeque::new()),
                pending: Pending::new(),
                wake: Notify::new(),
            });
            let sending = Arc::clone(&shared);
            let sender = loom::thread::spawn(move || {
                for message in 0..2 {
                    sending.queue.lock().unwrap().push_back(message);
                    if sending.pending.raise() {
                        sending.wake.notify();
                    }
                }
            });
            let mut received = 0;
            loop {
                shared.pending.begin_awake();
                while let Some(_message) = {
                    let next = shared.queue.lock().unwrap().pop_front();
                    next
                } {
                    received += 1;
                }
                if received == 2 {
                    break;
                }
                if shared.pending.rest() {
                    shared.wake.wait();
                }
            }
            sender.join().unwrap();
        });
    }
}
