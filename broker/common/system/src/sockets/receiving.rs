//! Sizes the receive buffer of one socket, replacing the kernel's auto-tuning.
//!
//! A buffer must not shrink below the window that was advertised to the peer. The kernel would drop
//! packets, and the peer would retransmit them with growing backoff. So the window is lowered
//! first, and the buffer shrinks as the peer uses up the old window.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use super::{SocketBufferBudget, kernel};

/// The receive buffer size in bytes of a new socket while memory is plentiful. This is enough for a
/// low-latency link.
const USUAL: usize = 256 << 10;
/// A socket counts as busy, and gets a larger share of the memory for receive buffers, if it
/// receives a quarter of its buffer size within this time.
const BUSY_TIME: Duration = Duration::from_secs(2);
/// Idle time after which a socket's receive buffer is cut to its fair share of the memory budget if
/// other sockets need the memory. This is needed because an idle peer never uses up its TCP window.
const ABANDONED_TIME: Duration = Duration::from_secs(60);
/// The round-trip time from which a link counts as high-latency. Data on a faster link still waits
/// about this long for the next event loop iteration.
const LONG_LINK: Duration = Duration::from_millis(2);

/// A socket that receives this many bytes without a pause of [`PAUSE_TIME`] gets the usual buffer
/// size for [`WIDE_TIME`]. With its equal share among thousands of sockets, a large message would
/// need hundreds of round trips.
const BURST: u32 = 128 << 10;
const PAUSE_TIME: Duration = Duration::from_millis(200);
const WIDE_TIME: Duration = Duration::from_secs(1);

/// The sizing state of one socket's receive buffer. All sizes are in bytes.
pub(super) struct SocketReceiveBufferSizer {
    /// The desired buffer size, and the actual size that is charged to the budget.
    target: u32,
    size: u32,
    /// While the buffer is shrinking, an upper bound on the advertised window that the peer may
    /// still use.
    offered: u32,
    is_busy: bool,
    /// The bytes read since the time `since`.
    received: u32,
    since: Instant,
    /// The bytes read before that time, since the last pause.
    burst: u32,
    wide_until: Instant,
}

impl SocketReceiveBufferSizer {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            target: 0,
            size: 0,
            offered: 0,
            is_busy: false,
            received: 0,
            since: now,
            burst: 0,
            wide_until: now,
        }
    }

    pub(super) fn open(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        // An old kernel cannot exceed `net.core.rmem_max` once a size is set. So leave the buffer
        // to auto-tuning if its maximum size fits in the memory budget for receive buffers.
        if !budget.can_unlock && budget.receiving.get() + budget.receive_max <= budget.pool() / 3 {
            self.set_size(budget, budget.receive_max);
            self.target = self.size;
            return Ok(());
        }
        self.enlarge(budget, socket, USUAL.min(equal_share(budget)), 2)
    }

    /// Returns this socket's fair share of the memory budget for receive buffers, in bytes. A third
    /// of the budget is divided among all sockets, and another third among the busy sockets.
    fn share(&self, budget: &SocketBufferBudget) -> usize {
        equal_share(budget)
            + usize::from(self.is_busy) * (budget.pool() / 3 / budget.busy.load(Relaxed).max(1))
    }

    fn set_size(&mut self, budget: &SocketBufferBudget, size: usize) {
        let excess = |size: usize| size.saturating_sub(budget.receive_min);
        budget
            .receiving
            .replace(excess(self.size as usize), excess(size));
        self.size = size as u32;
    }

    fn set_busy(&mut self, budget: &SocketBufferBudget, is_busy: bool) {
        match (std::mem::replace(&mut self.is_busy, is_busy), is_busy) {
            (false, true) => _ = budget.busy.fetch_add(1, Relaxed),
            (true, false) => _ = budget.busy.fetch_sub(1, Relaxed),
            _ => {}
        }
    }

    /// Counts bytes that were read, and enlarges the buffer if a quarter of it has arrived within two round trips.
    pub(super) fn note_read(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
        bytes: u32,
    ) -> io::Result<()> {
        self.received += bytes;
        if self.received < self.target / 4 {
            return Ok(());
        }
        let (now, target) = (Instant::now(), self.target as usize);
        let took = now - std::mem::replace(&mut self.since, now);
        let received = std::mem::take(&mut self.received);
        self.offered = self.offered.saturating_sub(received);
        self.set_busy(budget, took < BUSY_TIME);
        let before = if took < PAUSE_TIME { self.burst } else { 0 };
        self.burst = before.saturating_add(received);
        if before < BURST && self.burst >= BURST && budget.receiving.get() < budget.pool() / 4 * 3 {
            self.wide_until = now + WIDE_TIME;
            return self.widen(budget, socket);
        }
        if self.size > self.target {
            return self.follow_window(budget, socket);
        }
        if !self.is_busy || target >= budget.receive_max {
            return Ok(());
        }
        let round_trip = kernel::path(socket)?.round_trip;
        let wanted = match took < 2 * round_trip.max(LONG_LINK) {
            true if round_trip >= LONG_LINK => 4 * target,
            true => equal_share(budget).min(4 * target),
            false => 0,
        };
        let (wanted, share) = (wanted.max(USUAL), self.share(budget));
        if share < wanted.min(budget.receive_max) {
            budget.is_short.store(true, Relaxed);
        }
        let quarters = if round_trip >= LONG_LINK { 4 } else { 2 };
        self.enlarge(budget, socket, wanted.min(share), quarters)
    }

    /// Returns whether much data has just been read, so that the queued data will soon be read too.
    pub(super) fn is_flowing(&self, now: Instant) -> bool {
        self.burst >= BURST && now < self.since + WIDE_TIME
    }

    /// Gives the buffer its usual size, however many sockets are busy.
    fn widen(&mut self, budget: &SocketBufferBudget, socket: BorrowedFd<'_>) -> io::Result<()> {
        let usual = self.size.min(USUAL as u32);
        if self.target < usual {
            self.target = usual;
            kernel::limit_window(socket, usual as usize)?;
        }
        self.enlarge(budget, socket, USUAL, 3)
    }

    /// Grows the receive buffer towards `wanted`, within so many `quarters` of the memory budget for
    /// receive buffers. Low-latency links get two, or three for a burst. The rest is
    /// reserved for high-latency links, whose throughput depends on the buffer size.
    fn enlarge(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
        wanted: usize,
        quarters: usize,
    ) -> io::Result<()> {
        let (wanted, before) = (wanted.min(budget.receive_max), self.size as usize);
        let free = (budget.pool() / 4 * quarters).saturating_sub(budget.receiving.get());
        let size = wanted.min(before.max(budget.receive_min) + free / 2);
        if size.max(before) < wanted {
            budget.is_short.store(true, Relaxed);
        }
        if size <= before || size < budget.receive_max.min(before + before / 4) {
            return Ok(());
        }
        if before < budget.settable_max {
            kernel::set_receive_buffer(socket, size)?;
        }
        if size > budget.settable_max && budget.can_unlock {
            kernel::enlarge_receive_buffer(socket, size)?;
        }
        let mut granted = kernel::receive_buffer(socket)?;
        kernel::limit_window(socket, granted)?;
        // Raising `SO_RCVLOWAT` grows a receive buffer to only half of the kernel's maximum, so let
        // auto-tuning grow it further.
        if size == budget.receive_max && granted < size && budget.can_unlock {
            kernel::unlock_both(socket)?;
            granted = size;
        }
        self.set_size(budget, granted);
        self.target = self.size;
        Ok(())
    }

    /// Shrinks the receive buffer towards its target size, as far as the queued data and the
    /// advertised TCP window allow.
    fn follow_window(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let (target, queued) = (self.target as usize, kernel::received_memory(socket)?);
        // Set the window limit again, because the kernel may have raised it since the last call.
        kernel::limit_window(socket, target / 2)?;
        let window = kernel::path(socket)?
            .receive_window
            .unwrap_or(self.offered as usize);
        // Packets use up to twice their payload size in buffer memory.
        let needed = queued + target.max(2 * window);
        if needed < self.size as usize && needed <= budget.settable_max {
            kernel::set_receive_buffer(socket, needed)?;
            self.set_size(budget, needed);
        }
        if self.size <= self.target + self.target / 4 {
            self.target = self.size;
            kernel::limit_window(socket, self.size as usize)?;
        }
        Ok(())
    }

    /// Starts shrinking a receive buffer that is well above its fair share, unless most of the
    /// memory budget for receive buffers is free.
    pub(super) fn rebalance(
        &mut self,
        budget: &SocketBufferBudget,
        socket: BorrowedFd<'_>,
        now: Instant,
    ) -> io::Result<()> {
        if now >= self.since + BUSY_TIME {
            self.set_busy(budget, false);
        }
        let (share, pool, charged) = (self.share(budget), budget.pool(), budget.receiving.get());
        if charged > pool / 3 && self.target as usize > share + share / 2 && now >= self.wide_until
        {
            let in_queue = kernel::received_memory(socket)?;
            self.offered = self
                .offered
                .max((in_queue + kernel::path(socket)?.receive_window_bound) as u32);
            (self.target, self.received) = (share.min(USUAL) as u32, 0);
            self.follow_window(budget, socket)?;
        }
        let is_abandoned = now >= self.since + ABANDONED_TIME && charged > pool / 3;
        // The memory budget for receive buffers has shrunk so far that the advertised TCP windows
        // could exceed the process's memory limit.
        let is_dangerous = charged.saturating_sub(pool) as u64 > budget.account.headroom() / 2;
        if self.size > self.target
            && (is_abandoned || is_dangerous)
            && kernel::received_memory(socket)? == 0
        {
            kernel::set_receive_buffer(socket, self.target as usize)?;
            self.set_size(budget, self.target as usize);
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn target(&self) -> u32 {
        self.target
    }

    pub(super) fn release(&mut self, budget: &SocketBufferBudget) {
        self.set_busy(budget, false);
        self.set_size(budget, 0);
    }
}

fn equal_share(budget: &SocketBufferBudget) -> usize {
    budget.receive_min + budget.pool() / 3 / budget.count.load(Relaxed).max(1)
}
