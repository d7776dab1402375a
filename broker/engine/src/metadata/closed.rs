//! Topics that no client may open or create, because an admin call of several steps is working on them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Metadata;
use crate::name::TopicName;

/// Keys of admin calls that have begun and not ended: `intent/SCOPE`, a JSON document. The engine reads only its field
/// `closed`, a [`ClosedTopic`].
pub const INTENT: &str = vela_metadata::Table::Intent.all();

/// A topic that is being deleted, or its new partitions until they have their subscriptions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClosedTopic {
    /// The name, without a partition.
    pub topic: TopicName,
    /// The first closed partition; -1 closes the name itself too.
    pub from: i64,
}

impl ClosedTopic {
    pub(super) fn read(intent: &Bytes) -> Option<Self> {
        #[derive(Deserialize)]
        struct Intent {
            closed: Option<ClosedTopic>,
        }
        serde_json::from_slice::<Intent>(intent).ok()?.closed
    }
}

impl Metadata {
    /// Whether a request is a step of an intent that has ended, or that this core has not seen yet.
    pub(crate) fn fences(&self, intent: Option<&str>) -> bool {
        intent.is_some_and(|key| !self.intents.contains_key(key))
    }

    /// The first closed partition of the topic that a name belongs to.
    fn closed_from(&self, name: &TopicName) -> Option<i64> {
        let all = self.intents.values().flatten();
        let own = all.filter(|closed| closed.topic.as_str() == name.base());
        own.map(|closed| closed.from).min()
    }

    /// The refusal for a topic that is being deleted, if it is.
    pub(crate) fn being_deleted(&self, name: &TopicName) -> Option<String> {
        (self.closed_from(name)? < 0).then(|| format!("Topic {name} is being deleted: come again"))
    }

    /// Why a client cannot open or create a topic just now, if it cannot.
    pub(crate) fn closed(&self, name: &TopicName) -> Option<String> {
        let created = || format!("Topic {name} is being created: come again");
        (self.closed_from(name)? <= i64::from(name.partition()))
            .then(|| self.being_deleted(name).unwrap_or_else(created))
    }
}
