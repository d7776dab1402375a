//! The progress of a scalable topic's subscriptions through its segments, as recorded in the
//! metadata store.

use crate::ApiState;
use crate::response::ApiError;
use std::collections::{BTreeMap, BTreeSet};
use vela_engine::metadata::scalable::{ScalableSubscriptionRecord, subscription_key};
use vela_engine::name::TopicName;
use vela_engine::scalable::{ScalableTopic, TopicSegment};
use vela_metadata::Table;

/// A scalable topic's durable subscriptions by name. Each has a flag for whether it was created for
/// queue consumers, and the ids of the segments that it has fully consumed (drained).
pub(crate) struct ScalableSubscriptionProgress(BTreeMap<String, (bool, BTreeSet<u64>)>);

impl ScalableSubscriptionProgress {
    pub(crate) async fn load(api: &ApiState, topic: &TopicName) -> Result<Self, ApiError> {
        let (prefix, mut all) = (subscription_key(topic, ""), BTreeMap::new());
        for (key, stored) in api.store.list(prefix.clone()).await? {
            let registration = serde_json::from_slice::<ScalableSubscriptionRecord>(&stored.value);
            let known = (registration.is_ok_and(|it| it.queue), BTreeSet::new());
            all.extend(
                key.strip_prefix(&prefix)
                    .map(|name| (name.to_owned(), known)),
            );
        }
        for key in api.store.names(&Table::Drained.below(topic.path())).await? {
            if let Some((id, name)) = key.split_once('/')
                && let Some((_, drained)) = all.get_mut(name)
            {
                drained.extend(id.parse::<u64>());
            }
        }
        Ok(Self(all))
    }

    pub(crate) fn subscriptions(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns whether a subscription was created for queue consumers, or `None` if there is no
    /// such durable subscription.
    pub(crate) fn is_queue(&self, name: &str) -> Option<bool> {
        self.0.get(name).map(|it| it.0)
    }

    fn is_drained(&self, name: &str, id: u64) -> bool {
        self.0.get(name).is_some_and(|it| it.1.contains(&id))
    }

    /// Returns the segments that a subscription's stream consumers can currently read, ordered by
    /// id.
    pub(crate) fn readable<'a>(
        &self,
        record: &'a ScalableTopic,
        name: &str,
    ) -> Vec<&'a TopicSegment> {
        record.readable(|id| self.is_drained(name, id))
    }

    /// Returns the ids of the segments that a subscription's stream consumers cannot read until
    /// they have fully consumed an ancestor segment.
    pub(crate) fn waiting(&self, record: &ScalableTopic, name: &str) -> BTreeSet<u64> {
        let mut unread = BTreeSet::from_iter(self.readable(record, name).iter().map(|it| it.id));
        let waiting = record.segments().iter().filter(|segment| {
            segment.parents.iter().any(|id| unread.contains(id)) && unread.insert(segment.id)
        });
        waiting.map(|it| it.id).collect()
    }

    /// Returns the approximate memory size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let each = self.0.iter().map(|(name, it)| {
            name.len() + 2 * (size_of_val(name) + size_of_val(it) + it.1.len() * size_of::<u64>())
        });
        each.sum()
    }
}
