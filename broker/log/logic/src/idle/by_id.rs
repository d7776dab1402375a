//! A copy-on-write tree of idle topic records, keyed by topic id.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::IdleTopic;
use crate::TopicId;

/// The topic ids within one leaf of the tree differ only in their lowest `LEAF_BITS` bits, and
/// those within one branch in their lowest `BRANCH_BITS`.
const LEAF_BITS: u32 = 5;
const BRANCH_BITS: u32 = 12;

type IdleTopicLeafNode = Arc<Vec<IdleTopic>>;
type IdleTopicBranchNode = Arc<BTreeMap<u32, IdleTopicLeafNode>>;

/// A copy-on-write snapshot of the idle topic records. Checkpoints and background jobs read it
/// while the shard keeps changing.
#[derive(Clone, Debug, Default)]
pub struct IdleTopicsSnapshot(BTreeMap<u32, IdleTopicBranchNode>);

impl IdleTopicsSnapshot {
    /// The topic with this id.
    pub fn get(&self, id: TopicId) -> Option<&IdleTopic> {
        let leaf = self.0.get(&(id >> BRANCH_BITS))?.get(&(id >> LEAF_BITS))?;
        leaf.get(leaf.binary_search_by_key(&id, IdleTopic::id).ok()?)
    }

    pub(super) fn from(&self, id: TopicId) -> impl Iterator<Item = &IdleTopic> {
        let branches = self.0.range(id >> BRANCH_BITS..);
        let leaves = branches.flat_map(move |(_, branch)| branch.range(id >> LEAF_BITS..));
        let topics = leaves.flat_map(|(_, leaf)| leaf.iter());
        topics.skip_while(move |topic| topic.id() < id)
    }

    pub(super) fn insert(&mut self, topic: IdleTopic) -> Option<IdleTopic> {
        let id = topic.id();
        let branch = Arc::make_mut(self.0.entry(id >> BRANCH_BITS).or_default());
        let leaf = Arc::make_mut(branch.entry(id >> LEAF_BITS).or_default());
        let at = leaf.partition_point(|it| it.id() < id);
        if let Some(old) = leaf.get_mut(at).filter(|it| it.id() == id) {
            return Some(std::mem::replace(old, topic));
        }
        // Grow the tree's leaf in steps of 8 topics. A cloned leaf has no spare capacity, and
        // doubling it could exceed the maximum leaf size.
        leaf.reserve_exact((leaf.len() + 1).next_multiple_of(8) - leaf.len());
        leaf.insert(at, topic);
        None
    }

    pub(super) fn remove(&mut self, id: TopicId) -> Option<IdleTopic> {
        self.get(id)?;
        let branch = Arc::make_mut(self.0.get_mut(&(id >> BRANCH_BITS))?);
        let leaf = Arc::make_mut(branch.get_mut(&(id >> LEAF_BITS))?);
        let topic = leaf.remove(leaf.binary_search_by_key(&id, IdleTopic::id).ok()?);
        leaf.shrink_to(4 * leaf.len());
        if leaf.is_empty() {
            branch.remove(&(id >> LEAF_BITS));
        }
        if branch.is_empty() {
            self.0.remove(&(id >> BRANCH_BITS));
        }
        Some(topic)
    }
}
