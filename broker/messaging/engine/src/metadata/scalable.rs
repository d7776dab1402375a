//! The stored metadata of scalable topics: their segment layouts, their subscriptions, and the
//! segments that each subscription has fully consumed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use vela_metadata::Table;

use super::{PerCoreMetadataCache, set};
use crate::layout::scalable::{ScalableTopic, TopicSegment};
use crate::name::{TopicDomain, TopicName};

/// Maximum number of subscriptions of a scalable topic. Each subscription has a cursor on every
/// segment.
pub const MAX_SUBSCRIPTIONS: usize = 1000;
/// Maximum length of a scalable topic's subscription name in bytes, because the name is part of
/// metadata keys.
pub const MAX_SUBSCRIPTION_NAME: usize = 2048;

/// Returns the metadata key of a scalable topic's layout. `topic` may also be one of its segments.
pub fn record_key(topic: &TopicName) -> String {
    Table::Scalable.key(topic.path())
}

/// Returns the metadata key of a scalable topic's subscription. An empty name yields the prefix of
/// all the topic's subscription keys.
pub fn subscription_key(topic: &TopicName, subscription: &str) -> String {
    Table::ScalableSubscription.key(format_args!("{}/{subscription}", topic.path()))
}

/// Returns the metadata key that marks a segment as drained (fully consumed) by a subscription. An
/// empty name yields the prefix of all such keys of the segment.
pub fn drained_key(topic: &TopicName, segment: u64, subscription: &str) -> String {
    Table::Drained.key(format_args!("{}/{segment}/{subscription}", topic.path()))
}

/// Returns the error message if a topic that has `count` subscriptions cannot add a subscription
/// with this name.
pub fn subscription_refusal(topic: &TopicName, count: usize, name: &str) -> Option<String> {
    let (topic, length) = (topic.scalable(), name.len());
    if length > MAX_SUBSCRIPTION_NAME {
        return Some(format!(
            "The name of a subscription of {topic} may have at most {MAX_SUBSCRIPTION_NAME} bytes, this one has {length}"
        ));
    }
    if crate::message::is_reserved_subscription(name) || name == crate::compaction::SUBSCRIPTION {
        return Some(format!(
            "'{name}' cannot be a subscription name: it is blank or reserved"
        ));
    }
    (count >= MAX_SUBSCRIPTIONS)
        .then(|| format!("Topic {topic} has {count} subscriptions, which is the limit"))
}

/// A durable subscription of a scalable topic, for which each segment creates its own cursor. The
/// field names are persisted.
#[derive(Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub struct ScalableSubscriptionRecord {
    /// The subscription's cursors start at the earliest message in the scalable topic's segments
    /// with at least this id, and at the latest message in older segments.
    pub since: u64,
    /// Whether the subscription was created for queue consumers (V5 API). Used only in statistics.
    pub queue: bool,
    /// The initial properties of the subscription's cursors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub properties: Vec<(String, String)>,
}

impl ScalableSubscriptionRecord {
    /// Serializes the subscription as JSON for the metadata store.
    pub fn write(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// The cached metadata keys of one scalable topic. The keys may be created and deleted in any
/// order.
#[derive(Clone, Debug, Default)]
pub(super) struct ScalableTopicMetadata {
    record: Option<Arc<ScalableTopic>>,
    subscriptions: BTreeMap<String, ScalableSubscriptionRecord>,
    /// The ids of the scalable topic's segments that each subscription has fully consumed, by
    /// subscription name.
    drained: BTreeMap<String, BTreeSet<u64>>,
}

/// A borrowed view of an existing scalable topic's layout and subscriptions.
#[derive(Copy, Clone)]
pub(crate) struct ScalableTopicView<'a> {
    pub(crate) record: &'a Arc<ScalableTopic>,
    keys: &'a ScalableTopicMetadata,
}

impl<'a> ScalableTopicView<'a> {
    pub(crate) fn subscriptions(self) -> &'a BTreeMap<String, ScalableSubscriptionRecord> {
        &self.keys.subscriptions
    }

    pub(crate) fn is_drained(self, subscription: &str, segment: u64) -> bool {
        let drained = self.keys.drained.get(subscription);
        drained.is_some_and(|ids| ids.contains(&segment))
    }
}

/// The kind of data that a scalable topic's metadata key stores.
#[derive(Copy, Clone)]
pub(crate) enum ScalableTopicMetadataKeyKind<'a> {
    Record,
    Subscription(&'a str),
    Drained(u64, &'a str),
}

/// Parses a scalable topic's metadata key into the topic's path and the kind of key. Returns `None`
/// for other keys.
pub(crate) fn parse_key(key: &str) -> Option<(&str, ScalableTopicMetadataKeyKind<'_>)> {
    fn split(rest: &str) -> Option<(&str, &str)> {
        let (end, _) = rest.match_indices('/').nth(2)?;
        Some((rest.get(..end)?, rest.get(end + 1..)?))
    }
    if let Some(path) = Table::Scalable.name(key) {
        return Some((path, ScalableTopicMetadataKeyKind::Record));
    }
    if let Some(rest) = Table::ScalableSubscription.name(key) {
        return split(rest)
            .map(|(path, name)| (path, ScalableTopicMetadataKeyKind::Subscription(name)));
    }
    let (path, rest) = split(Table::Drained.name(key)?)?;
    let (id, name) = rest.split_once('/')?;
    Some((
        path,
        ScalableTopicMetadataKeyKind::Drained(id.parse().ok()?, name),
    ))
}

impl PerCoreMetadataCache {
    pub(super) fn apply_scalable(
        &mut self,
        path: &str,
        item: ScalableTopicMetadataKeyKind<'_>,
        value: Option<&Bytes>,
    ) {
        let keys = self.scalable.entry(path.to_owned()).or_default();
        match item {
            ScalableTopicMetadataKeyKind::Record => {
                let unreadable = |error: &String| {
                    tracing::error!(
                        path,
                        error,
                        "the record of a scalable topic is unreadable: the topic is not served"
                    );
                };
                let read = |value: &Bytes| ScalableTopic::read(value).inspect_err(unreadable).ok();
                keys.record = value.and_then(read).map(Arc::new);
            }
            ScalableTopicMetadataKeyKind::Subscription(name) => {
                // Treat an unreadable subscription record as starting from the earliest message, so
                // that no message is skipped.
                let from_the_start = |_| ScalableSubscriptionRecord {
                    since: 0,
                    queue: false,
                    properties: Vec::new(),
                };
                let read =
                    |value: &Bytes| serde_json::from_slice(value).unwrap_or_else(from_the_start);
                set(&mut keys.subscriptions, name, value.map(read));
            }
            ScalableTopicMetadataKeyKind::Drained(id, name) => {
                let mut ids = keys.drained.remove(name).unwrap_or_default();
                match value {
                    Some(_) => ids.insert(id),
                    None => ids.remove(&id),
                };
                set(&mut keys.drained, name, (!ids.is_empty()).then_some(ids));
            }
        }
        if keys.record.is_none() && keys.subscriptions.is_empty() && keys.drained.is_empty() {
            self.scalable.remove(path);
        }
    }

    /// The scalable topic with the path `tenant/namespace/topic`.
    pub(crate) fn scalable_at(&self, path: &str) -> Option<ScalableTopicView<'_>> {
        let keys = self.scalable.get(path)?;
        let record = keys.record.as_ref()?;
        Some(ScalableTopicView { record, keys })
    }

    /// Returns the scalable topic that has the same base name as `name`.
    #[inline]
    pub(crate) fn scalable(&self, name: &TopicName) -> Option<ScalableTopicView<'_>> {
        if self.scalable.is_empty() || name.domain() != TopicDomain::Persistent {
            return None;
        }
        self.scalable_at(name.path())
    }

    /// If the topic `name` stores a segment of a scalable topic, returns that scalable topic and
    /// the segment.
    #[inline]
    pub(crate) fn segment(
        &self,
        name: &TopicName,
    ) -> Option<(ScalableTopicView<'_>, &TopicSegment)> {
        let scalable = self.scalable(name)?;
        Some((scalable, scalable.record.segment_of(name)?))
    }

    /// If the topic is a segment of a scalable topic, returns its segment id, even if the segment
    /// has been removed from the layout.
    pub(crate) fn segment_id(&self, name: &TopicName) -> Option<u64> {
        (name.segment().map(|it| it.id)).or_else(|| Some(self.segment(name)?.1.id))
    }

    /// Returns whether a topic is a segment of a scalable topic, or has a scalable topic's name. In
    /// both cases it shares the scalable topic's metadata keys.
    pub(crate) fn is_scalable(&self, name: &TopicName) -> bool {
        name.segment().is_some() || self.scalable(name).is_some()
    }

    /// Returns the scalable topics of a namespace, each with its `tenant/namespace/topic` path and
    /// its stored metadata.
    pub(crate) fn scalable_topics(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (&str, &ScalableTopic)> {
        let prefix = format!("{namespace}/");
        let all = (self.scalable).range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        all.take_while(move |(path, _)| path.starts_with(&prefix))
            .filter_map(|(path, keys)| Some((path.as_str(), keys.record.as_deref()?)))
    }
}
