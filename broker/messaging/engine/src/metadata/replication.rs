//! Which replicators a topic is to have.
//!
//! Deleting a replicator gives up its backlog, so that takes a readable document which says so. Whatever is missing or
//! in doubt starts no replicator and ends none.

use serde_json::{Map, Value};

use super::Metadata;
use super::cluster_list::ClusterList;
use super::global::EVENTS;
use crate::name::{TopicName, base_of};
use crate::watch::is_system_topic;

/// What the document of a namespace or a topic says about replication.
#[derive(Clone, Debug, Default)]
pub enum Replication {
    /// It has no list.
    #[default]
    Absent,
    /// It is missing or cannot be read.
    Unknown,
    /// Its list.
    Listed(Box<ClusterList>),
}

impl Replication {
    /// `policies` is `None` if the document is invalid.
    pub(super) fn read(
        policies: Option<&Map<String, Value>>,
        list: impl Fn(&Map<String, Value>) -> Option<ClusterList>,
    ) -> Self {
        let Some(policies) = policies else {
            return Self::Unknown;
        };
        list(policies).map_or(Self::Absent, |list| Self::Listed(Box::new(list)))
    }

    /// The clusters for which the cluster `own` creates replicators.
    pub(crate) fn targets<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a str> {
        let list = match self {
            Self::Listed(list) => Some(list),
            Self::Absent | Self::Unknown => None,
        };
        list.into_iter().flat_map(move |list| list.targets(own))
    }

    /// Whether an existing replicator stays. It does if the broker was started with another `clusterName`.
    pub(crate) fn keeps(&self, cluster: &str) -> bool {
        match self {
            Self::Absent => false,
            Self::Unknown => true,
            Self::Listed(list) => list.confirms(cluster),
        }
    }
}

/// The topic's own list, or else its namespace's. Segments are not replicated, and of the system
/// topics only [`EVENTS`] is.
pub(crate) fn of_topic<'a>(metadata: &'a Metadata, topic: &TopicName) -> &'a Replication {
    if is_system_topic(topic.local()) && base_of(topic.local()) != EVENTS {
        return &Replication::Absent;
    }
    if topic.segment().is_some() {
        return &Replication::Absent;
    }
    let Some(namespace) = metadata.namespace(topic.namespace()) else {
        return &Replication::Unknown;
    };
    match metadata.topic_policy(topic).map(|own| &own.replication) {
        None | Some(Replication::Absent) => &namespace.replication,
        Some(own) => own,
    }
}
