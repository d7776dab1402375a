//! Topics that no client may open or create, because an admin call of several steps is working on them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::PerCoreMetadataCache;
use crate::name::TopicName;

/// A topic that clients may not open: a topic that is being deleted, or newly added partitions
/// until they have their subscriptions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClosedTopic {
    /// The topic's name, without a partition suffix.
    pub topic: TopicName,
    /// The index of the first partition that clients may not open; -1 also covers the topic's name
    /// without a partition suffix.
    pub from: i64,
}

impl ClosedTopic {
    fn read(intent: &Bytes) -> Option<Self> {
        #[derive(Deserialize)]
        struct Intent {
            closed: Option<ClosedTopic>,
        }
        serde_json::from_slice::<Intent>(intent).ok()?.closed
    }
}

/// A core's cached summary of a running multi-step admin operation (intent).
#[derive(Clone, Debug)]
pub(super) struct RunningAdminOperation {
    id: String,
    closed: Option<ClosedTopic>,
}

impl RunningAdminOperation {
    pub(super) fn read(key: &str, value: &Bytes) -> Self {
        Self {
            id: intent_id(key, value),
            closed: ClosedTopic::read(value),
        }
    }
}

/// Returns the id by which each step of a multi-step admin operation refers to the operation's
/// metadata record (intent). The id includes a checksum of the value, because all operations on a
/// topic share one key.
pub fn intent_id(key: &str, value: &[u8]) -> String {
    format!("{key}{:08x}", crc32c::crc32c(value))
}

impl PerCoreMetadataCache {
    /// Returns whether a request must be rejected because the multi-step admin operation (intent)
    /// that it is a step of has ended, or is not known to this core yet.
    pub(crate) fn fences(&self, intent: Option<&str>) -> bool {
        intent.is_some_and(|id| self.intents.values().all(|it| it.id != id))
    }

    /// Returns the first partition that a running admin operation keeps clients from opening, for
    /// the topic that `name` belongs to.
    fn closed_from(&self, name: &TopicName) -> Option<i64> {
        let all = self.intents.values().flat_map(|it| &it.closed);
        let own = all.filter(|closed| closed.topic.as_str() == name.base());
        own.map(|closed| closed.from).min()
    }

    /// Returns the error message for clients if the topic is being deleted.
    pub(crate) fn being_deleted(&self, name: &TopicName) -> Option<String> {
        (self.closed_from(name)? < 0).then(|| format!("Topic {name} is being deleted; try again"))
    }

    /// Returns the topics whose partition count is being increased.
    pub(crate) fn growing(&self) -> Vec<TopicName> {
        let all = self.intents.values().flat_map(|it| &it.closed);
        all.filter(|it| it.from >= 0)
            .map(|it| it.topic.clone())
            .collect()
    }

    /// Returns the error message for clients if the topic is being created or deleted, and so
    /// cannot be opened now.
    pub(crate) fn closed(&self, name: &TopicName) -> Option<String> {
        let created = || format!("Topic {name} is being created; try again");
        (self.closed_from(name)? <= i64::from(name.partition()))
            .then(|| self.being_deleted(name).unwrap_or_else(created))
    }
}
