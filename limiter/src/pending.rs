//! One flag that says: there is something for you.
//!
//! However many senders put however much into a queue, its one receiver is woken at most once until it
//! has begun to look. The rule has two halves, and both are needed:
//!
//! * a sender first queues, then calls [`Pending::raise`], and wakes the receiver only if that says so;
//! * the receiver calls [`Pending::begin`] *before* it drains. What is queued after that raises the flag
//!   anew; what was queued before it is seen by this drain.
//!
//! A receiver that looks again before it sleeps need not be woken while it works: it calls [`Pending::begin_awake`] instead, and
//! [`Pending::rest`] before it sleeps.

#[cfg(loom)]
use loom::sync::atomic::{AtomicU8, Ordering};
#[cfg(not(loom))]
use std::sync::atomic::{AtomicU8, Ordering};

/// Something was queued since the receiver last began.
const RAISED: u8 = 1;
/// The receiver looks at the flag before it sleeps.
const AWAKE: u8 = 2;

/// The flag between many senders and one receiver.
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
    /// A flag that is down.
    #[must_use]
    pub fn new() -> Self {
        Self {
            state: AtomicU8::new(0),
        }
    }

    /// Called by a sender after it has queued something. True: this call turned the flag from down to up while the
    /// receiver may sleep, so this sender has to wake it.
    #[must_use]
    pub fn raise(&self) -> bool {
        // Release: whoever takes the flag down afterwards sees what was queued before it.
        self.state.fetch_or(RAISED, Ordering::AcqRel) == 0
    }

    /// Called by the receiver before it drains. True: the flag was up.
    pub fn begin(&self) -> bool {
        // A read-modify-write, not a store: it must read the last raise to see what that sender queued.
        self.state.swap(0, Ordering::AcqRel) & RAISED != 0
    }

    /// Like [`begin`](Self::begin), for a receiver that calls [`rest`](Self::rest) before it sleeps: nobody wakes it until then.
    pub fn begin_awake(&self) -> bool {
        self.state.swap(AWAKE, Ordering::AcqRel) & RAISED != 0
    }

    /// Called by an awake receiver that has nothing left to do. True: the next sender wakes it. False: there is something already.
    #[must_use]
    pub fn rest(&self) -> bool {
        self.state
            .compare_exchange(AWAKE, 0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// Whether the flag is up: a cheap look for a receiver that polls anyway.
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

    /// In every interleaving the receiver gets everything, though it sleeps whenever its queue is empty and
    /// nobody wakes it but the sender whose `raise` said so. A lost wake is a deadlock, which loom reports.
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

    /// No wake is lost for a receiver that looks at the flag before it sleeps, and sleeps only if it may.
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
