//! The memory for reads that are under way, which the shards of a core get in turn.

use std::collections::VecDeque;

use vela_log::ShardLog;

use crate::context::Context;
use crate::message::ShardId;

/// Each pool over all cores, in 32nds of the working size.
const PARTS: u64 = 1;
/// A shard's only read of up to so many bytes needs no room, so that the reads of another shard cannot stop it by hanging.
const ALONE: usize = 2 << 20;
/// The same once a pool holds [`OVERDRAFT`] times its size.
const SMALL: usize = 256 << 10;
const OVERDRAFT: usize = 3;

#[derive(Default)]
struct Pool {
    used: usize,
    /// The shards whose next read found no room, each once.
    waiting: VecDeque<ShardId>,
}

/// One pool for blocks and one for sorted entries, so that recent entries never wait for a bucket.
#[derive(Default)]
pub(super) struct ReadPools {
    size: usize,
    pools: [Pool; 2],
}

impl ReadPools {
    pub(super) fn resize(&mut self, cx: &Context) {
        self.size = cx.pool_size(PARTS).max(1) as usize;
    }

    /// Takes back the memory of a shard's finished reads, and gives it all that is free if it is next.
    pub(super) fn lend(&mut self, shard: ShardId, log: &mut ShardLog) {
        for (pool, room) in self.pools.iter_mut().zip(log.read_rooms()) {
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

    /// Counts the reads that the shard has begun since [`Self::lend`].
    pub(super) fn settle(&mut self, shard: ShardId, log: &mut ShardLog) {
        for (pool, room) in self.pools.iter_mut().zip(log.read_rooms()) {
            let (begun, wants_more) = room.end_offer();
            pool.used += begun;
            if wants_more && !pool.waiting.contains(&shard) {
                pool.waiting.push_back(shard);
            }
        }
    }

    /// A shard that waits, and for which there is room.
    #[inline]
    pub(super) fn next(&self) -> Option<ShardId> {
        let next = |it: &Pool| it.waiting.front().copied().filter(|_| it.used < self.size);
        self.pools.iter().find_map(next)
    }

    /// A shard leaves the core, with no read under way.
    pub(super) fn forget(&mut self, shard: ShardId) {
        for pool in &mut self.pools {
            pool.waiting.retain(|it| *it != shard);
        }
    }
}
