//! Limits the length of one socket's kernel send queue by admitting writes.
//!
//! Socket options alone cannot bound that queue, because the kernel fills its last packet with up
//! to 64 KiB regardless of the options. The writer therefore limits itself, and the options only
//! determine when it is woken. Bytes that cannot be transmitted yet get little more than a quarter
//! of the memory budget for all send queues, so that peers that do not read leave the rest to peers
//! on high-latency links.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;

use super::{SocketBufferBudget, kernel};

/// The condition on which the socket's current options make it poll as writable.
#[derive(Clone, Copy, Default)]
enum SocketWakeupCondition {
    #[default]
    Nothing,
    Transmission,
    Acknowledgment,
}

#[derive(Default)]
pub(super) struct SocketSendQueue {
    /// The bytes that the kernel's send queue may hold beyond the minimum that every socket gets,
    /// as of the last check of its length. They count against the memory budget for all send
    /// queues.
    charge: usize,
    /// The length of the kernel's send queue when the last write was rejected, or 0 if the last
    /// write was admitted.
    refused_at: usize,
    awaited: SocketWakeupCondition,
}

impl SocketSendQueue {
    /// Returns the number of bytes that may be written to the socket now, or `WouldBlock`. The
    /// result includes `credit`, the bytes that were allowed earlier but not written yet.
    pub(super) fn admit(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
        wanted: usize,
        credit: usize,
    ) -> io::Result<usize> {
        let wanted = wanted.max(budget.send_min());
        let queued = kernel::unacknowledged(socket)?;
        // Allow some bytes even if the kernel's send queue is over its limit, so that it shrinks
        // gradually. Otherwise a slow peer would look like a stalled peer.
        let drained = self.refused_at.saturating_sub(queued);
        let limit = self.limit(budget, socket, queued + wanted)?;
        let room = limit
            .saturating_sub(queued)
            .max(drained / 4)
            .max(credit)
            .min(wanted);
        self.set_charge(budget, queued + room);
        // The kernel's send queue is unchanged since the last rejected write, so keep the socket's
        // wakeup options. Restoring them would cause a spurious wakeup.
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
            // The kernel's send queue has shrunk in the meantime, so no writable event will follow.
            // Admit a small write now.
            self.restore_options(budget, socket)?;
            return Ok(budget.send_min() / 4);
        }
        self.refused_at = queued;
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Returns the maximum allowed length of the send queue, given that `wanted` bytes would be
    /// enough.
    fn limit(
        &self,
        budget: &SocketBufferBudget,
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
                self.awaited = SocketWakeupCondition::Acknowledgment;
                kernel::set_send_buffer(socket, queued)
            }
            unsent => {
                self.awaited = SocketWakeupCondition::Transmission;
                kernel::set_unsent_mark(socket, unsent)
            }
        }
    }

    fn restore_options(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        match std::mem::take(&mut self.awaited) {
            SocketWakeupCondition::Nothing => Ok(()),
            SocketWakeupCondition::Transmission => kernel::set_unsent_mark(socket, 0),
            SocketWakeupCondition::Acknowledgment => {
                kernel::set_send_buffer(socket, budget.pool())?;
                match budget.can_unlock {
                    true => kernel::lock_only_receiving(socket),
                    false => Ok(()),
                }
            }
        }
    }

    fn set_charge(&mut self, budget: &SocketBufferBudget, bytes: usize) {
        let excess = bytes.saturating_sub(budget.send_min());
        budget
            .sending
            .replace(std::mem::replace(&mut self.charge, excess), excess);
    }

    /// Returns to the shared send memory budget the bytes that the peer's TCP stack has
    /// acknowledged since the last write.
    pub(super) fn recount(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        if self.charge > 0 {
            self.set_charge(budget, kernel::unacknowledged(socket)?);
        }
        Ok(())
    }

    pub(super) fn release(&mut self, budget: &SocketBufferBudget) {
        self.set_charge(budget, 0);
    }
}
