//! The eventfd through which other threads wake a sleeping core.

use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::task::Wake;

/// An eventfd that other threads signal to wake a sleeping core.
#[derive(Debug)]
pub(crate) struct WakeupEventFd(OwnedFd);

impl WakeupEventFd {
    pub(super) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(eventfd(0, flags)?))
    }

    /// Wakes the core. If the core is awake, its next sleep returns immediately.
    pub(super) fn ring(&self) {
        // The write fails only if the eventfd was signaled 2^64 times without a reset.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Resets the eventfd after it has woken the core.
    pub(super) fn reset(&self) {
        // The read fails only if the eventfd has already been reset.
        let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
    }
}

impl AsFd for WakeupEventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Wake for WakeupEventFd {
    fn wake(self: Arc<Self>) {
        self.ring();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.ring();
    }
}
