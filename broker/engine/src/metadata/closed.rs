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
    /// Why a topic cannot be opened or created just now, if it cannot.
    pub(crate) fn closed(&self, name: &TopicName) -> Option<String> {
        let covers = |closed: &&ClosedTopic| {
            closed.topic.as_str() == name.base() && i64::from(name.partition()) >= closed.from
        };
        Some(match self.closed.values().find(covers)?.from {
            ..0 => format!("Topic {name} is being deleted: come again"),
            _ => format!("Topic {name} is being created: come again"),
        })
    }
}
