//! Tracks how much of the broker's memory budget for buffers goes to each use, such as inbound
//! frames or the read cache.

use crate::sync::{AtomicI64, AtomicU64, Ordering};

/// A use of the broker's buffer memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// The capacity of the receive buffers that inbound frames keep alive. Updated through
    /// [`MemoryLimiter`](crate::MemoryLimiter).
    Inbound,
    /// Blocks of entries and other records that are being written to the broker's log on disk.
    Log,
    /// Memory kept only for speed: already written blocks of the broker's log that are cached for
    /// reads, and empty blocks kept for reuse. It is evicted under memory pressure. A slice of a
    /// receive buffer counts as `Inbound` instead, so that it is not counted twice.
    Cache,
    /// Bytes queued for sockets, if they are separate copies and not slices of other buffers.
    Outbound,
    /// The buffers that TLS connections keep between reads and writes: incomplete records, unread
    /// plaintext and unsent records.
    Tls,
}

impl Holder {
    /// All uses of buffer memory, in the order of their declaration.
    pub const ALL: [Self; 5] = [
        Self::Inbound,
        Self::Log,
        Self::Cache,
        Self::Outbound,
        Self::Tls,
    ];

    /// Returns the name of this use of buffer memory in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Inbound => "inbound",
            Self::Log => "log",
            Self::Cache => "cache",
            Self::Outbound => "outbound",
            Self::Tls => "tls",
        }
    }
}

/// A byte counter on its own cache line, which avoids false sharing between cores.
#[derive(Debug)]
#[repr(align(128))]
struct PaddedByteCounter(AtomicI64);

impl PaddedByteCounter {
    fn new() -> Self {
        Self(AtomicI64::new(0))
    }

    /// Returns the count, clamped to 0. An allocation and its release on another thread may be
    /// observed in either order.
    fn get(&self) -> u64 {
        u64::try_from(self.0.load(Ordering::Relaxed)).unwrap_or(0)
    }
}

/// Lock-free counters of the broker's buffer memory for each use ([`Holder`]), and their shared
/// budget (`--buffer-memory`).
#[derive(Debug)]
pub struct BufferMemory {
    inbound: PaddedByteCounter,
    log: PaddedByteCounter,
    cache: PaddedByteCounter,
    outbound: PaddedByteCounter,
    tls: PaddedByteCounter,
    budget: AtomicU64,
}

impl BufferMemory {
    /// Creates counters at zero with a budget of `budget` bytes. With 0 the budget is unknown, and
    /// memory pressure is never reported.
    #[must_use]
    pub fn new(budget: u64) -> Self {
        Self {
            inbound: PaddedByteCounter::new(),
            log: PaddedByteCounter::new(),
            cache: PaddedByteCounter::new(),
            outbound: PaddedByteCounter::new(),
            tls: PaddedByteCounter::new(),
            budget: AtomicU64::new(budget),
        }
    }

    /// Records that `bytes` bytes of buffer memory were allocated for the use `holder`.
    pub fn allocated(&self, holder: Holder, bytes: usize) {
        self.counter(holder)
            .0
            .fetch_add(signed(bytes), Ordering::AcqRel);
    }

    /// Records that `bytes` bytes of buffer memory for the use `holder` were freed.
    pub fn released(&self, holder: Holder, bytes: usize) {
        self.counter(holder)
            .0
            .fetch_sub(signed(bytes), Ordering::AcqRel);
    }

    /// Returns the bytes of buffer memory currently allocated for the use `holder`.
    #[must_use]
    pub fn held_by(&self, holder: Holder) -> u64 {
        self.counter(holder).get()
    }

    /// Returns the total bytes of buffer memory currently in use.
    #[must_use]
    pub fn in_use(&self) -> u64 {
        // The capacity of receive buffers, from their allocation until their last slice is dropped.
        let inbound = self.inbound.get();
        // Log blocks, from their first byte until they are on disk and no longer being read.
        let log = self.log.get();
        // Written log blocks that are cached for reads, and empty blocks kept for reuse.
        let cache = self.cache.get();
        // Copies queued for sockets. Slices of log blocks or receive buffers are already counted
        // above.
        let outbound = self.outbound.get();
        inbound
            .saturating_add(log)
            .saturating_add(cache)
            .saturating_add(outbound)
            .saturating_add(self.tls.get())
    }

    /// Returns the budget for buffer memory in bytes, or 0 if it is unknown.
    #[must_use]
    pub fn budget(&self) -> u64 {
        self.budget.load(Ordering::Relaxed)
    }

    /// Changes the budget for buffer memory. Use
    /// [`MemoryLimiter::set_budget`](crate::MemoryLimiter::set_budget) to also re-evaluate the
    /// throttling of connections immediately.
    pub fn set_budget(&self, bytes: u64) {
        self.budget.store(bytes, Ordering::Release);
    }

    /// Returns whether the budget is known and at least `percent` percent of it is in use.
    #[must_use]
    pub fn at_least(&self, percent: u8) -> bool {
        let budget = self.budget();
        budget > 0 && u128::from(self.in_use()) * 100 >= u128::from(budget) * u128::from(percent)
    }

    /// Returns the bytes in use beyond `percent` percent of the budget, or 0 if the budget is
    /// unknown.
    #[must_use]
    pub fn above(&self, percent: u8) -> u64 {
        match self.budget() {
            0 => 0,
            budget => {
                let mark = u128::from(budget) * u128::from(percent) / 100;
                self.in_use()
                    .saturating_sub(u64::try_from(mark).unwrap_or(u64::MAX))
            }
        }
    }

    /// Adds `bytes` to the memory retained by inbound frames, and returns the new total.
    pub(crate) fn inbound_allocated(&self, bytes: usize) -> i64 {
        let bytes = signed(bytes);
        self.inbound.0.fetch_add(bytes, Ordering::AcqRel) + bytes
    }

    /// Subtracts `bytes` from the memory retained by inbound frames, and returns the new total.
    pub(crate) fn inbound_released(&self, bytes: usize) -> i64 {
        let bytes = signed(bytes);
        self.inbound.0.fetch_sub(bytes, Ordering::AcqRel) - bytes
    }

    /// Returns the latest total of the memory retained by inbound frames. It uses a
    /// read-modify-write instead of a load, so that it is totally ordered with every allocation and
    /// release. Any later update then also sees the writes that preceded this call.
    pub(crate) fn inbound_latest(&self) -> i64 {
        self.inbound.0.fetch_add(0, Ordering::AcqRel)
    }

    fn counter(&self, holder: Holder) -> &PaddedByteCounter {
        match holder {
            Holder::Inbound => &self.inbound,
            Holder::Log => &self.log,
            Holder::Cache => &self.cache,
            Holder::Outbound => &self.outbound,
            Holder::Tls => &self.tls,
        }
    }
}

/// Converts a size to `i64`. No allocation exceeds `isize::MAX`, so the conversion never saturates.
fn signed(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn every_holder_is_one_term_of_the_sum() {
        let memory = BufferMemory::new(1_000);
        for (index, holder) in Holder::ALL.into_iter().enumerate() {
            memory.allocated(holder, 10_usize.pow(u32::try_from(index).unwrap_or(0)));
        }
        assert_eq!(memory.in_use(), 11_111);
        memory.released(Holder::Cache, 40);
        assert_eq!(memory.held_by(Holder::Cache), 60);
        assert_eq!(memory.in_use(), 11_071);
        assert_eq!(memory.held_by(Holder::Inbound), 1);
        assert_eq!(memory.held_by(Holder::Log), 10);
        assert_eq!(memory.held_by(Holder::Outbound), 1_000);
    }

    #[test]
    fn percentages_include_their_mark_and_need_a_budget() {
        let memory = BufferMemory::new(200);
        memory.allocated(Holder::Log, 169);
        assert!(!memory.at_least(85));
        memory.allocated(Holder::Outbound, 1);
        assert!(memory.at_least(85));
        assert_eq!((memory.above(85), memory.above(50)), (0, 70));
        memory.set_budget(0);
        assert!(!memory.at_least(0));
        assert_eq!(memory.above(0), 0);
        memory.set_budget(u64::MAX);
        assert!(!memory.at_least(1));
    }

    #[test]
    fn names_are_distinct() {
        let names: std::collections::BTreeSet<_> = Holder::ALL.map(Holder::name).into();
        assert_eq!(names.len(), Holder::ALL.len());
    }
}
