//! The share of each turn for consumers that are catching up.
//!
//! A backlog is there all at once, so its delivery would fill every turn, and receipts would wait for those turns.

use std::collections::{BTreeSet, VecDeque};

use crate::keys::TopicKey;

/// Old entries that a shard delivers in one turn, beside a first [`STRIDE`] of each dispatch pass.
const TURN_ENTRIES: usize = 512;
/// Entries that are charged at once.
pub(crate) const STRIDE: usize = 16;
/// An entry is old if it is sorted, or this many blocks have been committed after its own.
pub(crate) const RECENT_BLOCKS: u64 = 32;
/// Topics that resume in each turn.
const RESUMED: usize = 2;
/// While this many topics wait for their turn, no further entries are read: they would evict those that wait.
const WAITING_MAX: usize = 8;

/// What is left of this turn's share, and the topics that wait for a later one, each once.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    used: usize,
    waiting: VecDeque<TopicKey>,
    is_waiting: BTreeSet<TopicKey>,
}

impl CatchUp {
    /// Whether a topic may deliver a further [`STRIDE`] of old entries. If not, it resumes in a later turn.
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

    /// Whether sorted entries should be read now.
    #[inline]
    pub(crate) fn wants_reads(&self) -> bool {
        self.waiting.len() < WAITING_MAX
    }

    /// Begins a new share, and returns the topics that resume in it. To be called with the timers, which run once a turn.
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

    /// At once, if a topic waits.
    #[inline]
    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(0)
    }
}
