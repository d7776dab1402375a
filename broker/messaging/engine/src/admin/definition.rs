//! The metadata that defines a topic name as a partitioned topic or a scalable topic.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use vela_metadata::Table;

use crate::base::client::{ClientSessionRef, PendingTopicLookup};
use crate::name::TopicName;

/// The kind of topic to create under an unused name, with the metadata value to store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TopicCreationSpec {
    /// A partitioned topic, with its value for the metadata table [`Table::Partitioned`].
    Partitioned(String),
    /// A scalable topic, with its value for the metadata table [`Table::Scalable`].
    Scalable(String),
}

impl TopicCreationSpec {
    /// Returns the metadata key and value that define `name` as this kind of topic.
    pub fn entry(&self, name: &TopicName) -> (String, Bytes) {
        let (key, value) = match self {
            Self::Partitioned(value) => (Table::Partitioned.topic_key(name.base()), value),
            Self::Scalable(value) => (Table::Scalable.key(name.path()), value),
        };
        (key, value.clone().into())
    }
}

/// A pending client lookup that is auto-creating its missing topic by sending a [`TopicCreationSpec`].
#[derive(Debug)]
pub struct LookupAwaitingTopicCreation {
    pub(crate) session: ClientSessionRef,
    pub(crate) lookup: PendingTopicLookup,
    pub(crate) topic: TopicName,
    /// The number of partitions; `None` for a scalable topic.
    pub(crate) partitions: Option<u32>,
}
