//! Notifies the broker's threads that the inbound memory limiter's state has changed. A
//! notification carries no data, and each thread reads the latest state when it runs. So
//! consecutive changes are coalesced, and a stale notification cannot restore an old state.

use crate::pending::Pending;
use crate::sync::Mutex;
use std::fmt;
use std::sync::{Arc, PoisonError, Weak};

struct LimiterListenerEntry {
    pending: Pending,
    wake: Box<dyn Fn() + Send + Sync>,
}

/// The registration of a broker thread for notifications of the inbound memory limiter's state
/// changes. Dropping it unregisters the thread.
pub struct Listener(Arc<LimiterListenerEntry>);

impl Listener {
    /// Clears the notification. The listening thread must call this *before* it reads the memory
    /// limiter's state. Returns `true` if that state has changed since the previous call.
    pub fn begin(&self) -> bool {
        self.0.pending.begin()
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listener").field(&self.0.pending).finish()
    }
}

/// The listeners for the memory limiter's state changes. The lock protects only the list, and is
/// taken to register a listener or to copy the list after a state change. It is never taken while
/// handling a message, or held while a listener is called.
pub(crate) struct LimiterListenerList {
    list: Mutex<Vec<Weak<LimiterListenerEntry>>>,
}

impl LimiterListenerList {
    pub(crate) fn new() -> Self {
        Self {
            list: Mutex::new(Vec::new()),
        }
    }

    /// Registers a listener and notifies it immediately. A thread that registers while the memory
    /// limiter's state changes is then either notified by that change, or reads the state after it.
    pub(crate) fn register(&self, wake: Box<dyn Fn() + Send + Sync>) -> Listener {
        let entry = Arc::new(LimiterListenerEntry {
            pending: Pending::new(),
            wake,
        });
        {
            let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
            list.retain(|known| known.strong_count() > 0);
            list.push(Arc::downgrade(&entry));
        }
        notify(&entry);
        Listener(entry)
    }

    /// Wakes every listener that has no notification pending.
    pub(crate) fn notify(&self) {
        let entries: Vec<_> = {
            let list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
            list.iter().filter_map(Weak::upgrade).collect()
        };
        for entry in entries {
            notify(&entry);
        }
    }
}

impl fmt::Debug for LimiterListenerList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listeners").finish_non_exhaustive()
    }
}

fn notify(entry: &LimiterListenerEntry) {
    if entry.pending.raise() {
        (entry.wake)();
    }
}
