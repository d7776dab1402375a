//! Schedules and paces a core's compactions: one pass runs at a time, with a bounded amount of work
//! per millisecond unless the core is otherwise idle.

use std::collections::VecDeque;

use crate::base::client::ShardId;
use crate::base::keys::TopicKey;
use crate::base::time::Now;

/// A core's compaction budget per millisecond, in bytes. Unused budget does not accumulate. An
/// entry that exceeds the budget causes a longer pause.
const BUDGET: i64 = 256 << 10;

#[derive(Default)]
pub(crate) struct CompactionScheduler {
    /// The topics with a pending compaction, without duplicates. The first topic's compaction is
    /// running.
    queue: VecDeque<TopicKey>,
    budget: i64,
    refilled_ms: u64,
    /// The time at which the running compaction resumes, unless it is waiting for the disk.
    resume_at: Option<u64>,
    awaits_write: bool,
    /// Whether compaction is stopped because the broker is shutting down and waits for all log
    /// writes to finish.
    stopped: bool,
}

impl CompactionScheduler {
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.resume_at
    }

    pub(crate) fn enqueue(&mut self, topic: TopicKey) {
        self.queue.push_back(topic);
    }

    /// Removes a topic from the compaction queue, and lets the next topic's compaction run.
    pub(crate) fn remove(&mut self, topic: TopicKey) {
        if let Some(index) = self.queue.iter().position(|queued| *queued == topic) {
            self.queue.remove(index);
        }
        self.pause();
    }

    /// Refills and returns the byte budget for the topic's compaction; `None` if the topic is not
    /// first in the compaction queue.
    pub(crate) fn budget_for(&mut self, topic: TopicKey, now: Now) -> Option<&mut i64> {
        if self.queue.front() != Some(&topic) || self.stopped {
            return None;
        }
        let earned = now
            .ms
            .saturating_sub(self.refilled_ms)
            .saturating_mul(BUDGET.unsigned_abs());
        self.budget = self.budget.saturating_add_unsigned(earned).min(BUDGET);
        self.refilled_ms = now.ms;
        Some(&mut self.budget)
    }

    /// Pauses the running compaction until budget is available again.
    pub(crate) fn pause(&mut self) {
        let debt = self.budget.min(0) / BUDGET;
        self.resume_at = Some(self.refilled_ms + 1 + debt.unsigned_abs());
    }

    /// Returns whether the running compaction waits only for its budget.
    pub(crate) fn is_paused(&self) -> bool {
        self.resume_at.is_some() && !self.queue.is_empty() && !self.stopped
    }

    /// Refills the budget early, and ends the pause.
    pub(crate) fn hasten(&mut self) {
        (self.budget, self.resume_at) = (BUDGET, Some(0));
    }

    /// Pauses the running compaction until a write to its topic's log completes.
    pub(crate) fn await_write(&mut self) {
        self.awaits_write = true;
    }

    /// Returns the topic to poll if its compaction's pause has ended.
    pub(crate) fn resume_due(&mut self, now: Now) -> Option<TopicKey> {
        self.resume_at.take_if(|at| *at <= now.ms)?;
        self.queue.front().copied()
    }

    /// Returns the topic whose compaction was waiting for a write of this shard. Called when the
    /// write succeeds or fails.
    #[inline]
    pub(crate) fn write_ended(&mut self, shard: ShardId) -> Option<TopicKey> {
        let topic = self.queue.front().filter(|topic| topic.shard == shard)?;
        std::mem::take(&mut self.awaits_write).then_some(*topic)
    }

    /// Stops all compaction. Unfinished compacted views are deleted at the next startup.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }
}
