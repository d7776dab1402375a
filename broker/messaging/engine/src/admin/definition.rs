//! What makes a name that of a partitioned or of a scalable topic.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use vela_metadata::Table;

use crate::client::{Lookup, SessionRef};
use crate::name::TopicName;

/// The kind that a free name is to get, with the value to store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Definition {
    /// A value of [`Table::Partitioned`].
    Partitioned(String),
    /// A value of [`Table::Scalable`].
    Scalable(String),
}

impl Definition {
    /// The key and the value that give `name` this kind.
    pub fn entry(&self, name: &TopicName) -> (String, Bytes) {
        let (key, value) = match self {
            Self::Partitioned(value) => (Table::Partitioned.topic_key(name.base()), value),
            Self::Scalable(value) => (Table::Scalable.key(name.path()), value),
        };
        (key, value.clone().into())
    }
}

/// A lookup that has sent a [`Definition`] for its missing topic.
#[derive(Debug)]
pub struct DefiningLookup {
    pub(crate) session: SessionRef,
    pub(crate) lookup: Lookup,
    pub(crate) topic: TopicName,
    /// `None` for a scalable topic.
    pub(crate) partitions: Option<u32>,
}
