//! The unclaimed messages that a shard's topics have recently deleted, kept for `vela why`. A
//! topic's own counters end when it is unloaded or deleted.

use std::collections::VecDeque;

use crate::base::discards::Discard;
use crate::base::time::Now;
use crate::name::TopicName;

/// Maximum number of pairs of a topic and a reason that a shard remembers. Beyond that, the pair
/// with the oldest deletion is forgotten.
const DISCARDS_MAX: usize = 128;
/// How long a deletion is reported, in milliseconds.
const RECENT_MS: u64 = 86_400_000;

/// The deletions in one topic for one reason.
pub(crate) struct TopicDiscards {
    pub(crate) topic: TopicName,
    pub(crate) reason: Discard,
    pub(crate) entries: u64,
    /// The time of the last deletion, in monotonic milliseconds.
    last_ms: u64,
}

#[derive(Default)]
pub(crate) struct RecentDiscards(VecDeque<TopicDiscards>);

impl RecentDiscards {
    pub(crate) fn add(&mut self, topic: &TopicName, reason: Discard, entries: u64, now: Now) {
        self.0.retain(|it| now.ms < it.last_ms + RECENT_MS);
        let same = |it: &TopicDiscards| it.reason == reason && it.topic == *topic;
        let earlier = self
            .0
            .iter()
            .position(same)
            .and_then(|at| self.0.remove(at));
        if self.0.len() == DISCARDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(TopicDiscards {
            topic: topic.clone(),
            reason,
            entries: entries + earlier.map_or(0, |it| it.entries),
            last_ms: now.ms,
        });
    }

    pub(crate) fn iter(&self, now: Now) -> impl Iterator<Item = &TopicDiscards> {
        self.0
            .iter()
            .filter(move |it| now.ms < it.last_ms + RECENT_MS)
    }
}
