//! The memory budget for storage reads in flight, which the shards of a core receive in FIFO order.

use std::collections::VecDeque;

use vela_log::ShardLog;

use crate::context::EngineContext;
use crate::message::ShardId;

/// The size of each memory pool for storage reads, summed over all cores, in 32nds of the memory
/// that the broker aims to stay within.
const PARTS: u64 = 1;
/// If a shard has just one storage read in flight, that read is exempt from the read memory limit
/// up to this many bytes, so that another shard's hanging reads cannot block it.
const ALONE: usize = 2 << 20;
/// The lower limit, in bytes, that replaces `ALONE` (the exemption for a shard's single storage
/// read) once a read memory pool's usage reaches [`OVERDRAFT`] times its size.
const SMALL: usize = 256 << 10;
const OVERDRAFT: usize = 3;

#[derive(Default)]
struct ReadMemoryPool {
    used: usize,
    /// The shards whose next read is waiting for memory, without duplicates.
    waiting: VecDeque<ShardId>,
}

/// Separate memory budgets for reads of recent entries from log blocks and of older entries from
/// sorted tables, so that recent entries never wait for object storage.
#[derive(Default)]
pub(super) struct ReadMemoryPools {
    size: usize,
    pools: [ReadMemoryPool; 2],
}

impl ReadMemoryPools {
    pub(super) fn resize(&mut self, cx: &EngineContext) {
        self.size = cx.pool_size(PARTS).max(1) as usize;
    }

    /// Reclaims the memory of a shard's finished reads, and offers the shard all free memory if it
    /// is next in the queue.
    pub(super) fn lend(&mut self, shard: ShardId, log: &mut ShardLog) {
        for (pool, room) in self.pools.iter_mut().zip(log.read_budgets()) {
            pool.used -= room.take_finished();
            let free = self.size.saturating_sub(pool.used);
            let is_next = pool.waiting.is_empty()
                || (pool.waiting.pop_front_if(|it| *it == shard && free > 0)).is_some();
            let alone = if pool.used < OVERDRAFT * self.size {
                ALONE
            } else {
                SMALL
            };
            room.offer(if is_next { free } else { 0 }, alone);
        }
    }

    /// Charges the read memory pools for the storage reads that the shard has begun since
    /// [`Self::lend`] offered it memory.
    pub(super) fn settle(&mut self, shard: ShardId, log: &mut ShardLog) {
        for (pool, room) in self.pools.iter_mut().zip(log.read_budgets()) {
            let (begun, wants_more) = room.end_offer();
            pool.used += begun;
            if wants_more && !pool.waiting.contains(&shard) {
                pool.waiting.push_back(shard);
            }
        }
    }

    /// Returns a waiting shard for which read memory is now available.
    #[inline]
    pub(super) fn next(&self) -> Option<ShardId> {
        let next =
            |it: &ReadMemoryPool| it.waiting.front().copied().filter(|_| it.used < self.size);
        self.pools.iter().find_map(next)
    }

    /// Removes a shard that is leaving the core from the queues for read memory. The shard must
    /// have no reads in flight.
    pub(super) fn forget(&mut self, shard: ShardId) {
        for pool in &mut self.pools {
            pool.waiting.retain(|it| *it != shard);
        }
    }
}
