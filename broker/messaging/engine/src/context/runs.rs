//! Pools that recycle the vectors used to batch publishes, receipts, deliveries and acks (runs), to
//! avoid allocations.

use crate::message::{AckedId, DispatchedEntry, PublishReceipt, PublishRequest};

/// Maximum bytes of idle vectors that a core keeps in each pool.
const POOL_BYTES: usize = 256 * 1024;

/// One vector pool for each kind of batch. A vector sent to another core is recycled into that
/// core's pool.
#[derive(Default)]
pub(crate) struct ReusableVecPools {
    pub(crate) publishes: ReusableVecPool<PublishRequest>,
    pub(crate) receipts: ReusableVecPool<PublishReceipt>,
    pub(crate) deliveries: ReusableVecPool<DispatchedEntry>,
    pub(crate) acks: ReusableVecPool<AckedId>,
}

/// A pool of empty vectors. The most recently returned vector is reused first, because it is still
/// in the CPU cache.
pub(crate) struct ReusableVecPool<T> {
    idle: Vec<Vec<T>>,
    bytes: usize,
}

impl<T> Default for ReusableVecPool<T> {
    fn default() -> Self {
        Self {
            idle: Vec::new(),
            bytes: 0,
        }
    }
}

impl<T> ReusableVecPool<T> {
    /// Collects `items` into a vector, reusing a pooled vector if one is available.
    pub(crate) fn run(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut run = self.take();
        run.extend(items);
        run
    }

    /// Returns an empty vector. A new one has room for only one item, because many runs have no
    /// more.
    pub(crate) fn take(&mut self) -> Vec<T> {
        let Some(run) = self.idle.pop() else {
            return Vec::with_capacity(1);
        };
        self.bytes -= run.capacity() * size_of::<T>();
        run
    }

    /// Clears a vector, and keeps it for reuse if the pool has capacity.
    pub(crate) fn recycle(&mut self, mut run: Vec<T>) {
        let bytes = run.capacity() * size_of::<T>();
        if bytes > 0 && self.bytes + bytes <= POOL_BYTES {
            run.clear();
            self.bytes += bytes;
            self.idle.push(run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_used_again_up_to_the_bound() {
        let mut pool = ReusableVecPool::default();
        for _ in 0..3 {
            pool.recycle(vec![0_u8; POOL_BYTES / 2]);
        }
        let runs = [1, 2, 3].map(|item| pool.run([item]));
        assert_eq!(runs, [[1], [2], [3]]);
        let reused = runs.map(|run| run.capacity() == POOL_BYTES / 2);
        assert_eq!(reused, [true, true, false]);
    }
}
