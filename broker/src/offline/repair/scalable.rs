//! Rebuilds the metadata keys of scalable topics from their segments, as found in the shards' logs.

use std::collections::BTreeMap;

use vela_engine::metadata::scalable::{
    ScalableSubscriptionRecord, record_key, subscription_key, subscription_refusal,
};
use vela_engine::name::TopicName;
use vela_engine::scalable::{ScalableTopic, TopicSegmentRecoveryCandidate};
use vela_log::TopicState;
use vela_log_io::meta::LocalMetadataSnapshot;
use vela_metadata::Table;

use super::metadata::add;

/// The stored ordinary topics and scalable topic segments that share one `tenant/namespace/topic`
/// path.
#[derive(Debug)]
struct SameNameTopicsAndSegments {
    /// The name of an arbitrary stored topic or segment with this `tenant/namespace/topic` path.
    name: TopicName,
    found: Vec<TopicSegmentRecoveryCandidate>,
    /// The cursors found in the stored topics and segments with this topic path, by name, with
    /// their properties.
    cursors: BTreeMap<String, Vec<(String, String)>>,
}

/// What a repair does with the scalable topic metadata record of one `tenant/namespace/topic` path.
enum SegmentLayoutRepairAction {
    /// The path has only ordinary topics and no scalable topic record, so there is nothing to do.
    Ordinary,
    /// Keep the scalable topic's metadata record, which lists every stored segment that was found.
    Keep,
    Rebuild(Box<ScalableTopic>),
    /// Delete the scalable topic's metadata record: the scalable topic was deleted, and an ordinary
    /// topic has taken its name.
    Delete,
}

impl SameNameTopicsAndSegments {
    fn verdict(
        &self,
        contents: Option<&LocalMetadataSnapshot>,
        now_ms: u64,
    ) -> SegmentLayoutRepairAction {
        let stored = contents.and_then(|it| it.entries.get(&record_key(&self.name)));
        let record = stored.and_then(|it| ScalableTopic::read(&it.value).ok());
        if (record.as_ref()).is_some_and(|it| self.unlisted(it).next().is_none()) {
            SegmentLayoutRepairAction::Keep
        } else if self.found.iter().any(|it| it.name.segment().is_some()) {
            let record = ScalableTopic::recover(&self.found, record.as_ref(), now_ms);
            SegmentLayoutRepairAction::Rebuild(Box::new(record))
        } else {
            stored.map_or(SegmentLayoutRepairAction::Ordinary, |_| {
                SegmentLayoutRepairAction::Delete
            })
        }
    }

    fn unlisted(&self, record: &ScalableTopic) -> impl Iterator<Item = &TopicName> {
        let names = self.found.iter().map(|it| &it.name);
        names.filter(|name| record.segment_of(name).is_none())
    }

    /// Registers a subscription for each cursor found. A segment without a cursor for the
    /// subscription will deliver all its messages, so that none is skipped.
    fn register(&self, contents: &mut LocalMetadataSnapshot) {
        for (subscription, properties) in &self.cursors {
            // Skip the broker's internal cursors, which belong to a single segment rather than to
            // the whole scalable topic.
            if subscription_refusal(&self.name, 0, subscription).is_none() {
                let registration = ScalableSubscriptionRecord {
                    since: 0,
                    queue: false,
                    properties: properties.clone(),
                };
                let key = subscription_key(&self.name, subscription);
                add(contents, key, registration.write());
            }
        }
    }
}

/// The stored topics and segments that may belong to scalable topics, by `tenant/namespace/topic`
/// path.
#[derive(Debug, Default)]
pub(super) struct TopicsAndSegmentsByName(BTreeMap<String, SameNameTopicsAndSegments>);

impl TopicsAndSegmentsByName {
    /// Records a topic or segment found in a shard's log. Migration to a scalable topic terminates
    /// an ordinary topic, so an unterminated ordinary topic matters only if its path has a scalable
    /// topic's metadata record (`has_record`).
    pub(super) fn learn(&mut self, name: &TopicName, topic: &TopicState, has_record: bool) {
        let is_terminated = topic.terminated.is_some();
        if name.segment().is_none() && !is_terminated && !has_record {
            return;
        }
        let logs = self
            .0
            .entry(name.path().to_owned())
            .or_insert(SameNameTopicsAndSegments {
                name: name.clone(),
                found: Vec::new(),
                cursors: BTreeMap::new(),
            });
        logs.found.push(TopicSegmentRecoveryCandidate {
            name: name.clone(),
            is_terminated,
            entries: topic.ledgers.entries(),
        });
        let cursors = topic.cursors.values();
        (logs.cursors).extend(cursors.map(|it| (it.name.clone(), it.properties.clone())));
    }

    /// Returns one report line for each change that [`Self::complete`] would make.
    pub(super) fn report(&self, contents: Option<&LocalMetadataSnapshot>) -> Vec<String> {
        let mut lines = Vec::new();
        for logs in self.0.values() {
            let topic = logs.name.scalable();
            match logs.verdict(contents, 0) {
                SegmentLayoutRepairAction::Ordinary | SegmentLayoutRepairAction::Keep => {}
                SegmentLayoutRepairAction::Rebuild(record) => {
                    lines.push(format!(
                        "change: the layout and the subscriptions of {topic} are rebuilt from its segments"
                    ));
                    let left_out = |name| format!("lost: {name} does not fit into the layout of {topic}, and is not served");
                    lines.extend(logs.unlisted(&record).map(left_out));
                }
                SegmentLayoutRepairAction::Delete => lines.push(format!(
                    "change: {topic} is deleted, because it has no segments and an ordinary topic has its name"
                )),
            }
        }
        lines
    }

    /// Updates the scalable topic keys of a lost or outdated metadata store to match the logs.
    pub(super) fn complete(&self, contents: &mut LocalMetadataSnapshot, now_ms: u64) {
        // Remove all metadata keys that mark a segment as fully consumed ("drained"), because a
        // cursor may have been moved back since. Sealed segments recreate these keys.
        contents.entries.retain(|key, _| !Table::Drained.has(key));
        for logs in self.0.values() {
            let key = record_key(&logs.name);
            match logs.verdict(Some(contents), now_ms) {
                SegmentLayoutRepairAction::Ordinary => {}
                SegmentLayoutRepairAction::Keep => logs.register(contents),
                SegmentLayoutRepairAction::Rebuild(record) => {
                    contents.entries.remove(&key);
                    add(contents, key, record.write());
                    logs.register(contents);
                }
                SegmentLayoutRepairAction::Delete => {
                    let subscriptions = subscription_key(&logs.name, "");
                    (contents.entries)
                        .retain(|it, _| *it != key && !it.starts_with(&subscriptions));
                }
            }
        }
    }
}
