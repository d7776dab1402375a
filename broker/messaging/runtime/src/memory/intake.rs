//! The limiter, settings and counters of inbound memory, which all cores share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use vela_base::invariant::invariant;
use vela_codec::Sizes;
use vela_limiter::{Account, MemoryLimiter};
use vela_system::sockets::SocketBudget;

/// See the module.
#[derive(Debug)]
pub(crate) struct Intake {
    pub(crate) limiter: Arc<MemoryLimiter>,
    pub(crate) sockets: Arc<SocketBudget>,
    /// Sizes of the receive buffer.
    pub(crate) sizes: Sizes,
    /// Whether heavy connections stop before the others.
    pub(crate) fairness: bool,
    /// How long an unfinished frame may make no progress, in milliseconds.
    pub(crate) frame_timeout_ms: u64,
    /// Connections that retain inbound bytes, over all cores.
    pub(super) holders: AtomicUsize,
    /// Connections closed because a frame stalled.
    pub(super) stood: AtomicU64,
    /// Connections closed because others waited for the memory of a slow frame.
    pub(super) evicted: AtomicU64,
    /// Times a frame began to arrive a few bytes at a time.
    pub(crate) trickles: AtomicU64,
    /// Frames that did not wait for their publish rate, because memory was short.
    pub(crate) debts: AtomicU64,
    /// Connections that are not read because of memory.
    pub(super) held: AtomicUsize,
    /// Times a connection was held for lack of memory, and times such a hold ended, by a close or otherwise.
    pub(super) holds: AtomicU64,
    pub(super) releases: AtomicU64,
}

impl Intake {
    pub(crate) fn new(
        limiter: Arc<MemoryLimiter>,
        account: Account,
        sizes: Sizes,
        fairness: bool,
        frame_timeout_ms: u64,
    ) -> Self {
        Self {
            limiter,
            sockets: SocketBudget::new(account),
            sizes,
            fairness,
            frame_timeout_ms,
            holders: AtomicUsize::new(0),
            stood: AtomicU64::new(0),
            evicted: AtomicU64::new(0),
            trickles: AtomicU64::new(0),
            debts: AtomicU64::new(0),
            held: AtomicUsize::new(0),
            holds: AtomicU64::new(0),
            releases: AtomicU64::new(0),
        }
    }

    /// Connections closed because a frame stalled, and because others waited for its memory.
    pub(crate) fn closed(&self) -> (u64, u64) {
        (
            self.stood.load(Ordering::Relaxed),
            self.evicted.load(Ordering::Relaxed),
        )
    }

    /// Connections that are not read because of memory.
    pub(crate) fn held(&self) -> u64 {
        self.held.load(Ordering::Relaxed) as u64
    }

    /// Times a connection was held for lack of memory, and times such a hold ended.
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

    /// A connection begins or ceases to retain inbound bytes.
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
        let intake = Intake::new(limiter, Account::default(), sizes, true, 1);
        intake.hold();
        intake.release();
        intake.release();
    }
}
