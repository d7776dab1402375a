//! Limits the work spent on catch-up reads in each event loop iteration (turn).
//!
//! A backlog is available all at once, so delivering it would fill every iteration and delay
//! producer receipts.

use std::collections::{BTreeSet, VecDeque};

use crate::base::keys::TopicKey;

/// Maximum number of backlog entries that a shard delivers per event loop iteration, not counting
/// the first [`STRIDE`] entries of each dispatch pass.
const TURN_ENTRIES: usize = 512;
/// Number of backlog entries charged at a time to the catch-up read budget of an event loop
/// iteration.
pub(crate) const STRIDE: usize = 16;
/// Reading an entry counts as a catch-up read once this many log blocks were committed after the
/// entry's block, or once the entry was moved into a sorted table on disk.
pub(crate) const RECENT_BLOCKS: u64 = 32;
/// Number of waiting topics that resume dispatch in each event loop iteration.
const RESUMED: usize = 2;
/// While this many topics wait for catch-up read budget, no further entries are read from disk,
/// because they would push the waiting topics' entries out of the read cache.
const WAITING_MAX: usize = 8;

/// The catch-up read budget of the current event loop iteration, and the queue of topics waiting
/// for a later iteration.
#[derive(Debug, Default)]
pub(crate) struct CatchUpReadBudget {
    used: usize,
    waiting: VecDeque<TopicKey>,
    is_waiting: BTreeSet<TopicKey>,
}

impl CatchUpReadBudget {
    /// Returns whether the topic may deliver another [`STRIDE`] backlog entries. If not, the topic
    /// is queued for a later event loop iteration.
    pub(crate) fn admits(&mut self, topic: TopicKey) -> bool {
        if self.used < TURN_ENTRIES {
            self.used += STRIDE;
            return true;
        }
        if self.is_waiting.insert(topic) {
            self.waiting.push_back(topic);
        }
        false
    }

    pub(crate) fn holds(&self, topic: TopicKey) -> bool {
        self.is_waiting.contains(&topic)
    }

    /// Returns whether more backlog entries should be read from disk now.
    #[inline]
    pub(crate) fn wants_reads(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    /// Resets the catch-up budget, and returns the topics that may resume dispatch. Called with the
    /// timers, once per event loop iteration.
    pub(crate) fn begin_turn(&mut self) -> Vec<TopicKey> {
        self.used = 0;
        let resumed: Vec<_> = self
            .waiting
            .drain(..RESUMED.min(self.waiting.len()))
            .collect();
        for topic in &resumed {
            self.is_waiting.remove(topic);
        }
        resumed
    }

    /// Returns an immediate wakeup time if any topic is waiting for catch-up budget.
    #[inline]
    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(0)
    }
}
