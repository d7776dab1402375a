//! The topics that an event loop iteration had no time to poll. Namespaces are served round-robin,
//! so that no topic waits for all topics of another tenant.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};
use std::hash::BuildHasher;

use rustc_hash::FxBuildHasher;

/// A queue of topics that are overdue for polling, served round-robin by namespace. Namespaces with
/// the same hash share one queue.
pub(super) struct OverdueTopicPollQueue<T> {
    queues: BTreeMap<u64, VecDeque<T>>,
    turns: VecDeque<u64>,
}

impl<T> OverdueTopicPollQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
            turns: VecDeque::new(),
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(super) fn push(&mut self, namespace: &str, topic: T) {
        let hash = FxBuildHasher.hash_one(namespace);
        let queue = self.queues.entry(hash).or_default();
        self.turns.extend(queue.is_empty().then_some(hash));
        queue.push_back(topic);
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let hash = self.turns.pop_front()?;
        let Entry::Occupied(mut queue) = self.queues.entry(hash) else {
            return None;
        };
        let topic = queue.get_mut().pop_front();
        match queue.get().is_empty() {
            true => drop(queue.remove()),
            false => self.turns.push_back(hash),
        }
        topic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_waits_for_one_topic_of_each_other_namespace() {
        let mut overdue = OverdueTopicPollQueue::new();
        (1..=4).for_each(|topic| overdue.push("large/a", topic));
        (8..=9).for_each(|topic| overdue.push("small/a", topic));
        let order = Vec::from_iter(std::iter::from_fn(|| overdue.pop()));
        assert_eq!(order, [1, 8, 2, 9, 3, 4]);
        assert!(overdue.is_empty() && overdue.queues.is_empty());
    }
}
