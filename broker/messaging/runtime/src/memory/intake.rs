//! The limiter, settings and counters of inbound memory, which all cores share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use vela_base::invariant::invariant;
use vela_codec::Sizes;
use vela_limiter::{Account, MemoryLimiter};
use vela_system::sockets::SocketBufferBudget;

/// The limiter, settings and counters for the memory of received frames, which all cores share.
#[derive(Debug)]
pub(crate) struct SharedInboundMemoryState {
    pub(crate) limiter: Arc<MemoryLimiter>,
    pub(crate) sockets: Arc<SocketBufferBudget>,
    /// The size parameters of each core's receive buffer.
    pub(crate) sizes: Sizes,
    /// Whether connections that exceed their fair share of memory are paused before other
    /// connections.
    pub(crate) fairness: bool,
    /// How long an unfinished frame may make no progress, in milliseconds.
    pub(crate) frame_timeout_ms: u64,
    /// The number of connections that retain inbound bytes, across all cores.
    pub(super) holders: AtomicUsize,
    /// The bytes of incomplete frames that are not admitted, across all cores, as of each core's last scan.
    pub(super) unadmitted: AtomicU64,
    /// The number of connections closed because a partly received frame made no progress for
    /// `frameTimeout`.
    pub(super) stood: AtomicU64,
    /// The number of connections closed because their frame arrived too slowly while other
    /// connections were waiting for the memory reserved for it.
    pub(super) evicted: AtomicU64,
    /// The number of frames that started to arrive only a few bytes at a time.
    pub(crate) trickles: AtomicU64,
    /// The number of frames that were processed despite their publish rate limit, because there was
    /// no memory to keep them waiting.
    pub(crate) debts: AtomicU64,
    /// The number of connections whose reads are currently paused for lack of memory.
    pub(super) held: AtomicUsize,
    /// How often a connection was paused for lack of memory, and how often such a pause ended,
    /// including by a close.
    pub(super) holds: AtomicU64,
    pub(super) releases: AtomicU64,
}

impl SharedInboundMemoryState {
    pub(crate) fn new(
        limiter: Arc<MemoryLimiter>,
        account: Account,
        sizes: Sizes,
        fairness: bool,
        frame_timeout_ms: u64,
    ) -> Self {
        Self {
            limiter,
            sockets: SocketBufferBudget::new(account),
            sizes,
            fairness,
            frame_timeout_ms,
            holders: AtomicUsize::new(0),
            unadmitted: AtomicU64::new(0),
            stood: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            trickles: AtomicU64::new(0),
            debts: AtomicU64::new(0),
            held: AtomicUsize::new(0),
            holds: AtomicU64::new(0),
            releases: AtomicU64::new(0),
        }
    }

    /// Returns whether reads must pause for the memory limiter, which throttles until half of its
    /// limit is free. Frames that are not admitted do not count, because no pause frees their bytes.
    #[inline]
    pub(super) fn is_throttled(&self) -> bool {
        self.limiter.is_throttled() && {
            let unadmitted = self.unadmitted.load(Ordering::Relaxed);
            let draining = self.limiter.retained().saturating_sub(unadmitted);
            draining > self.limiter.limit().unsigned_abs() / 2
        }
    }

    /// Returns two counts of closed connections: those whose partly received frame made no
    /// progress, and those whose frame arrived too slowly while other connections waited for its
    /// memory.
    pub(crate) fn closed(&self) -> (u64, u64) {
        (
            self.stood.load(Ordering::Relaxed),
            self.evicted.load(Ordering::Relaxed),
        )
    }

    /// Returns the number of connections whose reads are currently paused for lack of memory.
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed) as u64
    }

    /// Returns how often a connection was paused for lack of memory, and how often such a pause
    /// ended.
    pub(crate) fn holds(&self) -> (u64, u64) {
        (
            self.holds.load(Ordering::Relaxed),
            self.releases.load(Ordering::Relaxed),
        )
    }

    pub(super) fn note_debt(&self) {
        self.debts.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn hold(&self) {
        self.holds.fetch_add(1, Ordering::Relaxed);
        self.held.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn release(&self) {
        let before = self.held.fetch_sub(1, Ordering::Relaxed);
        invariant!(
            before > 0,
            "a connection is released that memory does not hold"
        );
        self.releases.fetch_add(1, Ordering::Relaxed);
    }

    /// Updates the count of connections that retain inbound bytes, when a connection starts or
    /// stops retaining any.
    pub(super) fn count_holder(&self, retains: bool) {
        if retains {
            self.holders.fetch_add(1, Ordering::Relaxed);
        } else {
            let before = self.holders.fetch_sub(1, Ordering::Relaxed);
            invariant!(before > 0, "a connection retains no more that never did");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vela_limiter::{BufferMemory, Mode};

    #[test]
    #[should_panic(expected = "a connection is released that memory does not hold")]
    fn a_connection_is_released_twice() {
        let memory = Arc::new(BufferMemory::new(0));
        let limiter = Arc::new(MemoryLimiter::new(Mode::Enabled, 1, memory));
        let sizes = Sizes {
            min: 64,
            initial: 64,
            max: 64,
        };
        let intake = SharedInboundMemoryState::new(limiter, Account::default(), sizes, true, 1);
        intake.hold();
        intake.release();
        intake.release();
    }
}
