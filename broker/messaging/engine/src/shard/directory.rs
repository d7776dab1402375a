//! The loaded topics of a shard, looked up by handle ([`TopicKey`]), by name, or by their id in the
//! log.

use std::collections::BTreeMap;
use std::ops::{Bound, Index, IndexMut};
use std::sync::Arc;

use vela_log::{TopicId, TopicState};

use crate::base::client::ShardId;
use crate::base::keys::{KeyedSlab, TopicKey, TopicSlot};
use crate::name::TopicName;
use crate::topic::Topic;

pub(super) struct LoadedTopicMap {
    shard: ShardId,
    /// The loaded topics. They are boxed, or growing the table would copy megabytes in one event
    /// loop iteration, and never free that memory.
    topics: KeyedSlab<TopicSlot, Box<Topic>>,
    by_name: BTreeMap<Arc<str>, TopicKey>,
    /// The persistent topics.
    by_id: BTreeMap<TopicId, TopicKey>,
}

impl LoadedTopicMap {
    pub(super) fn new(shard: ShardId) -> Self {
        LoadedTopicMap {
            shard,
            topics: KeyedSlab::default(),
            by_name: BTreeMap::new(),
            by_id: BTreeMap::new(),
        }
    }

    pub(super) fn insert(&mut self, name: TopicName, state: TopicState) -> TopicKey {
        let shard = self.shard;
        let slot = self
            .topics
            .insert_with(|slot| Box::new(Topic::new(name, state, TopicKey { shard, slot })));
        let topic = &self.topics[slot];
        self.by_name.insert(topic.name.shared(), topic.key);
        if topic.is_persistent() {
            self.by_id.insert(topic.state.id, topic.key);
        }
        topic.key
    }

    pub(super) fn remove(&mut self, key: TopicKey) {
        if let Some(topic) = self.topics.remove(key.slot) {
            self.by_name.remove(topic.name.as_str());
            self.by_id.remove(&topic.state.id);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.topics.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the topic for `key`, or `None` if the topic has been removed.
    #[inline]
    pub(super) fn find_mut(&mut self, key: TopicKey) -> Option<&mut Topic> {
        self.topics.find_mut(key.slot).map(Box::as_mut)
    }

    pub(super) fn named(&self, name: &TopicName) -> Option<TopicKey> {
        self.by_name.get(name.as_str()).copied()
    }

    /// Returns the names and handles of the loaded topics in name order, starting at `from`.
    pub(super) fn names_from<'a>(
        &'a self,
        from: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, TopicKey)> + use<'a> {
        let names = self
            .by_name
            .range::<str, _>((Bound::Included(from), Bound::Unbounded));
        names.map(|(name, key)| (name, *key))
    }

    /// The persistent topics, by their ids.
    pub(super) fn logged(&self) -> &BTreeMap<TopicId, TopicKey> {
        &self.by_id
    }

    /// The first loaded topic at index `slot` or later in the shard's table of topics.
    pub(super) fn next_from_slot(&self, slot: usize) -> Option<TopicKey> {
        (slot..self.topics.slots()).find_map(|slot| Some(self.topics.at_slot(slot)?.key))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Topic> {
        self.topics.values().map(Box::as_ref)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        self.topics.values_mut().map(Box::as_mut)
    }

    pub(super) fn into_topics(self) -> impl Iterator<Item = Topic> {
        self.topics.into_values().map(|topic| *topic)
    }
}

impl Index<TopicKey> for LoadedTopicMap {
    type Output = Topic;

    #[inline]
    fn index(&self, key: TopicKey) -> &Topic {
        &self.topics[key.slot]
    }
}

impl IndexMut<TopicKey> for LoadedTopicMap {
    #[inline]
    fn index_mut(&mut self, key: TopicKey) -> &mut Topic {
        &mut self.topics[key.slot]
    }
}
