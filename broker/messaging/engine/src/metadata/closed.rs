//! Topics that no client may open or create, because an admin call of several steps is working on them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Metadata;
use crate::name::TopicName;

/// A topic that is being deleted, or its new partitions until they have their subscriptions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClosedTopic {
    /// The name, without a partition.
    pub topic: TopicName,
    /// The first closed partition; -1 closes the name itself too.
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

/// What a core keeps of an intent.
#[derive(Clone, Debug)]
pub(super) struct KnownIntent {
    id: String,
    closed: Option<ClosedTopic>,
}

impl KnownIntent {
    pub(super) fn read(key: &str, value: &Bytes) -> Self {
        Self {
            id: intent_id(key, value),
            closed: ClosedTopic::read(value),
        }
    }
}

/// How a fenced request names its intent. All calls on a topic have the same key.
pub fn intent_id(key: &str, value: &[u8]) -> String {
    format!("{key}{:08x}", crc32c::crc32c(value))
}

impl Metadata {
    /// Whether a request is a step of an intent that has ended, or that this core has not seen yet.
    pub(crate) fn fences(&self, intent: Option<&str>) -> bool {
        intent.is_some_and(|id| self.intents.values().all(|it| it.id != id))
    }

    /// The first closed partition of the topic that a name belongs to.
    fn closed_from(&self, name: &TopicName) -> Option<i64> {
        let all = self.intents.values().flat_map(|it| &it.closed);
        let own = all.filter(|closed| closed.topic.as_str() == name.base());
        own.map(|closed| closed.from).min()
    }

    /// The refusal for a topic that is being deleted, if it is.
    pub(crate) fn being_deleted(&self, name: &TopicName) -> Option<String> {
        (self.closed_from(name)? < 0).then(|| format!("Topic {name} is being deleted; try again"))
    }

    /// The topics that are getting more partitions.
    pub(crate) fn growing(&self) -> Vec<TopicName> {
        let all = self.intents.values().flat_map(|it| &it.closed);
        all.filter(|it| it.from >= 0)
            .map(|it| it.topic.clone())
            .collect()
    }

    /// Why a client cannot open or create a topic just now, if it cannot.
    pub(crate) fn closed(&self, name: &TopicName) -> Option<String> {
        let created = || format!("Topic {name} is being created; try again");
        (self.closed_from(name)? <= i64::from(name.partition()))
            .then(|| self.being_deleted(name).unwrap_or_else(created))
    }
}
