//! A set of shard numbers that any thread may add to.

use std::sync::atomic::{AtomicU64, Ordering};

use vela_base::invariant::broken;

/// One bit for each shard. Checking an empty set costs one load for each 64 shards.
#[derive(Debug)]
pub struct ShardIdBitSet(Box<[AtomicU64]>);

impl ShardIdBitSet {
    /// An empty set for the shards `0..shards`.
    pub fn new(shards: u32) -> Self {
        let words = 0..shards.div_ceil(u64::BITS);
        Self(words.map(|_| AtomicU64::new(0)).collect())
    }

    /// Adds a shard. The thread that drains the set sees all memory writes that the caller made
    /// before this call.
    pub fn insert(&self, shard: u32) {
        match self.0.get((shard / u64::BITS) as usize) {
            Some(word) => drop(word.fetch_or(1 << (shard % u64::BITS), Ordering::Release)),
            None => broken!("there is no shard {shard}"),
        }
    }

    /// Removes each shard and passes it to `visit`, which may insert it again for the next call.
    pub fn drain(&self, mut visit: impl FnMut(u32)) {
        for (index, word) in (0..).zip(&self.0) {
            if word.load(Ordering::Relaxed) == 0 {
                continue;
            }
            let mut bits = word.swap(0, Ordering::Acquire);
            while bits != 0 {
                visit(index * u64::BITS + bits.trailing_zeros());
                bits &= bits - 1;
            }
        }
    }
}
