//! Admits writes to the send queue of one socket.
//!
//! Socket options alone cannot bound that queue: the kernel fills its last packet with up to 64 KiB whatever they say. So
//! the writer stops by itself, and the options only decide when it is woken. Bytes that cannot be transmitted yet get
//! little room beyond a quarter of the pool, so peers that do not read leave the rest to those on long links.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;

use super::{SocketBudget, kernel};

/// The event for which the socket's options make a poll wait.
#[derive(Clone, Copy, Default)]
enum Awaited {
    #[default]
    Nothing,
    Transmission,
    Acknowledgment,
}

#[derive(Default)]
pub(super) struct SendQueue {
    /// Bytes beyond the minimum that the queue may hold, as of the last look at it.
    charge: usize,
    /// Its length when a write was last refused; 0 if the last was admitted.
    refused_at: usize,
    awaited: Awaited,
}

impl SendQueue {
    /// The bytes that may be written, or `WouldBlock`. They include the `credit` that was admitted earlier.
    pub(super) fn admit(
        &mut self,
        budget: &SocketBudget,
        socket: BorrowedFd<'_>,
        wanted: usize,
        credit: usize,
    ) -> io::Result<usize> {
        let wanted = wanted.max(budget.send_min());
        let queued = kernel::unacknowledged(socket)?;
        // A queue above its limit shrinks gradually. Otherwise a slow peer would look like one that has stopped.
        let drained = self.refused_at.saturating_sub(queued);
        let limit = self.limit(budget, socket, queued + wanted)?;
        let room = limit
            .saturating_sub(queued)
            .max(drained / 4)
            .max(credit)
            .min(wanted);
        self.set_charge(budget, queued + room);
        // Restoring the options would wake the writer for nothing.
        if room == 0 && self.refused_at == queued && !kernel::is_writable(socket)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.refused_at = 0;
        self.restore_options(budget, socket)?;
        if room > 0 {
            return Ok(room);
        }
        self.await_shorter_queue(socket, queued)?;
        if kernel::is_writable(socket)? {
            // The queue has become shorter meanwhile, so no event will come.
            self.restore_options(budget, socket)?;
            return Ok(budget.send_min() / 4);
        }
        self.refused_at = queued;
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// How long the queue may be, if `wanted` bytes would be enough.
    fn limit(
        &self,
        budget: &SocketBudget,
        socket: BorrowedFd<'_>,
        wanted: usize,
    ) -> io::Result<usize> {
        let (pool, least) = (budget.pool(), budget.send_min());
        let free_of = |size: usize| (size + self.charge).saturating_sub(budget.sending.get());
        let mut useful =
            least + (pool / 16 / budget.count.load(Relaxed).max(1)).max(free_of(pool / 4) / 4);
        if wanted > useful {
            useful += kernel::path(socket)?.send_window;
        }
        let affordable = least + free_of(pool) / 4;
        if useful.min(affordable) < wanted && free_of(pool / 8) == 0 {
            budget.is_short.store(true, Relaxed);
        }
        Ok(useful.min(affordable))
    }

    fn await_shorter_queue(&mut self, socket: BorrowedFd<'_>, queued: usize) -> io::Result<()> {
        match kernel::unsent(socket)? {
            0 => {
                self.awaited = Awaited::Acknowledgment;
                kernel::set_send_buffer(socket, queued)
            }
            unsent => {
                self.awaited = Awaited::Transmission;
                kernel::set_unsent_mark(socket, unsent)
            }
        }
    }

    fn restore_options(&mut self, budget: &SocketBudget, socket: BorrowedFd<'_>) -> io::Result<()> {
        match std::mem::take(&mut self.awaited) {
            Awaited::Nothing => Ok(()),
            Awaited::Transmission => kernel::set_unsent_mark(socket, 0),
            Awaited::Acknowledgment => {
                kernel::set_send_buffer(socket, budget.pool())?;
                match budget.can_unlock {
                    true => kernel::lock_only_receiving(socket),
                    false => Ok(()),
                }
            }
        }
    }

    fn set_charge(&mut self, budget: &SocketBudget, bytes: usize) {
        let excess = bytes.saturating_sub(budget.send_min());
        budget
            .sending
            .replace(std::mem::replace(&mut self.charge, excess), excess);
    }

    /// Ends the charge for bytes that have been acknowledged since the last write.
    pub(super) fn recount(
        &mut self,
        budget: &SocketBudget,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        if self.charge > 0 {
            self.set_charge(budget, kernel::unacknowledged(socket)?);
        }
        Ok(())
    }

    pub(super) fn release(&mut self, budget: &SocketBudget) {
        self.set_charge(budget, 0);
    }
}
