//! Resumes the consumers that wait for memory to buffer their deliveries, and reclaims memory from
//! subscriptions.

use super::PerCoreShardRegistry;
use crate::base::time::Now;
use crate::context::{EngineContext, POLL_WORK};
use crate::message::{ConnectionOutputMemoryRef, LivenessProbeRequester, SessionMessage};
use crate::subscription::{delayed, memory};
use vela_log::block::BufferPool;

/// Maximum number of consumers waiting for output buffer memory that are resumed each time a core
/// polls its topics.
const RESUMED_PER_ROUND: usize = 32;
/// Maximum number of subscriptions per event loop iteration that are made to free the memory in
/// which they track delayed entries.
const RECLAIMED_PER_TURN: usize = 8;
/// The time after which an idle buffer of the log is freed, in milliseconds.
const UNUSED_BUFFER_MS: u64 = 10_000;

impl PerCoreShardRegistry {
    /// Adapts buffer pools and limits to the memory that is currently available.
    pub(crate) fn follow_account(&mut self, engine: &EngineContext, now: Now) {
        if now.ms >= self.buffers_checked_ms + UNUSED_BUFFER_MS {
            self.buffers_checked_ms = now.ms;
            self.buffers.iter().for_each(BufferPool::free_unused);
        }
        self.reads.resize(engine);
        self.common.limits.is_memory_pressed = memory::is_pressed(&engine.account);
        self.reclaims = !self.common.limits.dispensable.is_empty();
    }

    /// While memory is short, schedules the next few subscriptions to release the memory of their
    /// delayed entries.
    pub(super) fn reclaim(&mut self, engine: &EngineContext) {
        let limits = &mut self.common.limits;
        self.reclaims = !limits.dispensable.is_empty() && delayed::is_short(&engine.account);
        if self.reclaims {
            let next = std::iter::from_fn(|| limits.dispensable.pop_first());
            (limits.released).extend(next.take(RECLAIMED_PER_TURN).map(|(topic, _)| topic));
        }
    }

    pub(super) fn resume_consumers(&mut self, engine: &mut EngineContext, now: Now) {
        for _ in 0..RESUMED_PER_ROUND {
            let Some(who) = engine.output.next_woken() else {
                return;
            };
            // The consumer's shard may have left this core in the meantime.
            if let Some((shard, mut cx)) = self.enter(engine, who.0.shard, now) {
                shard.with_topic(&mut cx, who.0, |topic, cx| topic.resume_consumer(cx, who));
            }
            // Leave half of this event loop iteration's dispatch budget for topics that were not
            // waiting for memory.
            if engine.work >= POLL_WORK / 2 {
                return;
            }
        }
    }
}

/// Runs the periodic review of the output memory pool, which reclaims memory from slow connections
/// and checks with a PING that their clients are alive.
pub(super) fn review_output(engine: &mut EngineContext, now: Now) {
    if engine.output.next_deadline().is_some_and(|at| at <= now.ms) {
        let shortage = engine.output.review(now.ms);
        for session in shortage.holders {
            engine.post_to_session(session, SessionMessage::OutputWanted { session });
        }
        for (session, outlet) in shortage.to_probe {
            let asker =
                LivenessProbeRequester::OutputPool(engine.core, ConnectionOutputMemoryRef(outlet));
            engine.post_to_session(session, SessionMessage::Probe { session, asker });
        }
    }
}
