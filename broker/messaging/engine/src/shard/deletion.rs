//! Topic deletion: first the topic's keys in the metadata store, then the topic itself.
//!
//! While the keys are being deleted, the topic still exists, but no client may join it and nothing
//! may change it. As in Pulsar, a client that tries is told to retry, and then gets a new topic, so
//! nothing confirmed to a new client is deleted. A shutdown in between leaves a topic without its
//! schemas and policies. The admin API's stored operation (intent) then completes the deletion, and
//! an inactive topic is evaluated again.

use vela_base::invariant::{broken, subtract};
use vela_log::LogRecord;
use vela_metadata::keys::{self, MetadataKeySet, Table};

use super::{Shard, ShardContext};
use crate::admin::{AdminResponder, AdminResponse};
use crate::base::keys::TopicKey;
use crate::context::{EngineContext, MetadataRequest, MetadataWriteRequester};
use crate::limits::RunningJobGuard;
use crate::name::TopicName;
use crate::topic::admin::metrics::take_traffic;
use crate::topic::compaction;
use crate::topic::lifetime::inactive;

/// Maximum number of metadata store keys that a topic deletion removes concurrently.
const KEYS_AT_ONCE: usize = 16;

/// A topic deletion that is waiting for the metadata store.
pub(super) struct PendingTopicDeletion {
    topic: TopicKey,
    /// The sets of metadata keys that remain to be deleted, in order.
    sets: std::vec::IntoIter<MetadataKeySet>,
    /// The metadata store keys that remain to be deleted from the key set being processed.
    keys: Vec<String>,
    /// Number of metadata requests in flight.
    requests: usize,
    /// The metadata store's error, if any request failed.
    error: Option<String>,
    /// The admin requests waiting for this deletion; empty if the topic is deleted for inactivity.
    /// The HTTP server bounds their number.
    responders: Vec<AdminResponder>,
    /// The key of the topic's schema, while the store is asked for it. If it exists, the topic stays.
    unless_exists: Option<String>,
    _job: RunningJobGuard,
}

impl PendingTopicDeletion {
    fn new(cx: &mut ShardContext<'_>, topic: TopicKey, sets: Vec<MetadataKeySet>) -> Self {
        Self {
            topic,
            sets: sets.into_iter(),
            keys: Vec::new(),
            requests: 0,
            error: None,
            responders: Vec::new(),
            unless_exists: None,
            _job: cx.common.limits.deletions.begin(),
        }
    }
}

/// Returns the metadata keys to delete with a topic. Partitions and scalable topic segments have
/// none, because they share the keys of their partitioned or scalable topic.
fn metadata_keys(cx: &EngineContext, name: &TopicName) -> Vec<MetadataKeySet> {
    if name.partition() >= 0 || cx.metadata.is_scalable(name) {
        return Vec::new();
    }
    let mut sets = keys::of_topic(name.base());
    sets.retain(|(MetadataKeySet::One(key) | MetadataKeySet::Below(key))| {
        match Table::of(key).map(|it| it.0) {
            // Skip these kinds of metadata keys: they would belong to a partitioned or scalable
            // topic that has taken the same name.
            Some(
                Table::Partitioned | Table::Scalable | Table::ScalableSubscription | Table::Drained,
            ) => false,
            Some(Table::TopicPolicies) => cx.metadata.topic_policy(name).is_some(),
            _ => true,
        }
    });
    sets
}

impl Shard {
    /// Closes the clients of a topic and deletes it.
    pub(super) fn delete_topic(
        &mut self,
        cx: &mut ShardContext<'_>,
        topic: TopicKey,
        responder: Option<AdminResponder>,
    ) {
        if let Some(deletion) = self
            .deletions
            .values_mut()
            .find(|deletion| deletion.topic == topic)
        {
            return deletion.responders.extend(responder);
        }
        let (keys, responders) = (
            metadata_keys(cx.engine, &self.topics[topic].name),
            Vec::from_iter(responder),
        );
        if keys.is_empty() {
            return self.finish_deletion(cx, topic, responders);
        }
        self.with_topic(cx, topic, |topic, cx| {
            topic.deleting = true;
            topic.close_clients(cx, false);
        });
        let (id, mut deletion) = (
            cx.engine.next_id(),
            PendingTopicDeletion::new(cx, topic, keys),
        );
        deletion.responders = responders;
        self.delete_keys(cx, id, deletion);
    }

    /// Deletes an inactive topic that has no policies, unless it has a schema. No metadata key is
    /// deleted, so whatever an admin stores meanwhile remains.
    pub(super) fn delete_without_schema(&mut self, cx: &mut ShardContext<'_>, topic: TopicKey) {
        if !self.topics[topic].is_persistent() {
            return self.finish_deletion(cx, topic, Vec::new());
        }
        let key = Table::Schema.key(self.topics[topic].name.path());
        self.topics[topic].deleting = true;
        let (id, mut deletion) = (
            cx.engine.next_id(),
            PendingTopicDeletion::new(cx, topic, Vec::new()),
        );
        cx.engine
            .effects
            .metadata_lists
            .push((topic.shard, id, key.clone()));
        deletion.unless_exists = Some(key);
        self.deletions.insert(id, deletion);
    }

    /// Removes a topic whose metadata keys are gone. If no request waits, it was inactive.
    fn finish_deletion(
        &mut self,
        cx: &mut ShardContext<'_>,
        topic: TopicKey,
        responders: Vec<AdminResponder>,
    ) {
        if responders.is_empty() {
            self.with_topic(cx, topic, inactive::report_deletion);
        }
        self.remove_topic(cx, topic, responders);
    }

    /// Continues [`Self::delete_without_schema`]. `has_schema` is `None` if the store has failed.
    fn schema_checked(
        &mut self,
        cx: &mut ShardContext<'_>,
        deletion: PendingTopicDeletion,
        has_schema: Option<bool>,
    ) {
        let (key, topic) = (deletion.topic, &mut self.topics[deletion.topic]);
        (topic.deleting, topic.unused_since) = (false, None);
        topic.residence.checked.is_wanted = has_schema == Some(true);
        if deletion.responders.is_empty() && has_schema == Some(false) {
            return self.finish_deletion(cx, key, Vec::new());
        }
        for responder in deletion.responders {
            self.delete_topic(cx, key, Some(responder));
        }
    }

    /// Issues the next metadata requests of a topic deletion, or removes the topic if no key is
    /// left.
    fn delete_keys(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        mut deletion: PendingTopicDeletion,
    ) {
        let (shard, effects) = (deletion.topic.shard, &mut cx.engine.effects);
        if deletion.keys.is_empty() {
            match deletion.sets.next() {
                None => return self.finish_deletion(cx, deletion.topic, deletion.responders),
                Some(MetadataKeySet::One(key)) => deletion.keys.push(key),
                Some(MetadataKeySet::Below(prefix)) => {
                    deletion.requests += 1;
                    effects.metadata_lists.push((shard, id, prefix));
                }
            }
        }
        let later = deletion.keys.len().saturating_sub(KEYS_AT_ONCE);
        for key in deletion.keys.drain(later..) {
            deletion.requests += 1;
            let token = MetadataWriteRequester::Deletion(shard, id);
            effects.metadata.push(MetadataRequest::deletion(token, key));
        }
        self.deletions.insert(id, deletion);
    }

    /// Handles the metadata store's list of keys to delete with a topic.
    pub(crate) fn metadata_listed(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        mut keys: Result<Vec<String>, String>,
    ) {
        if let Some(key) = self
            .deletions
            .get_mut(&id)
            .and_then(|it| it.unless_exists.take())
            && let Some(deletion) = self.deletions.remove(&id)
        {
            return self.schema_checked(cx, deletion, keys.ok().map(|it| it.contains(&key)));
        }
        if let (Some(deletion), Ok(keys)) = (self.deletions.get_mut(&id), &mut keys) {
            deletion.keys.append(keys);
        }
        self.metadata_deleted(cx, id, keys.err());
    }

    /// Handles the metadata store's answer to a request that deletes one of a topic's keys. A key
    /// that did not exist counts as deleted.
    pub(crate) fn metadata_deleted(
        &mut self,
        cx: &mut ShardContext<'_>,
        id: u64,
        error: Option<String>,
    ) {
        let Some(mut deletion) = self.deletions.remove(&id) else {
            return broken!("shard {} has no deletion {id}", self.commits.number);
        };
        deletion.error = error.or(deletion.error);
        subtract!(deletion.requests, 1, "requests of a deletion");
        if deletion.requests > 0 {
            self.deletions.insert(id, deletion);
            return;
        }
        let Some(text) = deletion.error.take() else {
            return self.delete_keys(cx, id, deletion);
        };
        // Keep the topic. If it is inactive, its deletion is retried after another inactivity
        // period.
        let topic = &mut self.topics[deletion.topic];
        (topic.deleting, topic.unused_since) = (false, None);
        tracing::warn!(topic = %topic.name, %text, "the metadata of a topic could not be deleted: the topic stays");
        for responder in deletion.responders {
            let text = format!(
                "the metadata of {} could not be deleted: {text}",
                topic.name
            );
            cx.engine.answer(responder, AdminResponse::Failed(text));
        }
    }

    /// Removes a topic from the log and from memory. The next client that uses the name gets a new
    /// topic.
    pub(super) fn remove_topic(
        &mut self,
        cx: &mut ShardContext<'_>,
        key: TopicKey,
        responders: Vec<AdminResponder>,
    ) {
        self.with_topic(cx, key, |topic, cx| {
            topic.state.delete(&mut cx.commits.checkpoint);
            topic.tear_down(cx);
            if topic.is_persistent() {
                cx.commits.append(&LogRecord::TopicDeleted {
                    topic: topic.state.id,
                });
                // Discard the compacted view only after the deletion record, so that a crash cannot
                // leave the topic without its view.
                compaction::discard_view(topic, cx);
            }
            for responder in responders {
                topic.answer_after_commit(cx, responder, AdminResponse::Done);
            }
        });
        let (topic, namespaces) = (&mut self.topics[key], &mut cx.common.namespaces);
        let traffic = take_traffic(topic, cx.now);
        namespaces.add_traffic(&topic.name, traffic);
        namespaces.topic_changed(cx.engine, &topic.name, false);
        self.unused.place(topic, None);
        self.topics.remove(key);
    }
}
