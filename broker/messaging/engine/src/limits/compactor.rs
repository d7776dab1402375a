//! The order and pace of a core's compactions: one pass at a time, and a bounded part of it in each millisecond.

use std::collections::VecDeque;

use crate::client::ShardId;
use crate::keys::TopicKey;
use crate::time::Now;

/// Compaction work of a core in a millisecond, in bytes. It is not saved up. An entry that costs more is paid for by a
/// longer pause.
const BUDGET: i64 = 256 << 10;

#[derive(Default)]
pub(crate) struct Compactor {
    /// The topics that have a compaction job, each once. The first one runs.
    queue: VecDeque<TopicKey>,
    budget: i64,
    refilled_ms: u64,
    /// When the first topic continues, unless it waits for the disk.
    resume_at: Option<u64>,
    awaits_write: bool,
    /// The broker is stopping, and waits for the logs to become quiet.
    stopped: bool,
}

impl Compactor {
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.resume_at
    }

    pub(crate) fn enqueue(&mut self, topic: TopicKey) {
        self.queue.push_back(topic);
    }

    /// Takes a topic out of the queue, and lets the next one run.
    pub(crate) fn remove(&mut self, topic: TopicKey) {
        if let Some(index) = self.queue.iter().position(|queued| *queued == topic) {
            self.queue.remove(index);
        }
        self.pause();
    }

    /// The bytes that a topic may compact now; `None` if it is not its turn.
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

    /// Continues when there is budget again.
    pub(crate) fn pause(&mut self) {
        let debt = self.budget.min(0) / BUDGET;
        self.resume_at = Some(self.refilled_ms + 1 + debt.unsigned_abs());
    }

    /// Continues when a write of the running topic's log has ended.
    pub(crate) fn await_write(&mut self) {
        self.awaits_write = true;
    }

    /// The topic to poll because its pause is over.
    pub(crate) fn resume_due(&mut self, now: Now) -> Option<TopicKey> {
        self.resume_at.take_if(|at| *at <= now.ms)?;
        self.queue.front().copied()
    }

    /// The topic to poll because a write of this shard has ended, well or not.
    #[inline]
    pub(crate) fn write_ended(&mut self, shard: ShardId) -> Option<TopicKey> {
        let topic = self.queue.front().filter(|topic| topic.shard == shard)?;
        std::mem::take(&mut self.awaits_write).then_some(*topic)
    }

    /// Compacts no further. The next start deletes unfinished views.
    pub(crate) fn stop(&mut self) {
        self.stopped = true;
    }
}
