//! Decides which replicators a topic should have.
//!
//! Deleting a replicator discards its backlog, so that requires a readable policy document that
//! explicitly says so. Missing or unreadable policies neither start nor delete a replicator.

use serde_json::{Map, Value};

use super::PerCoreMetadataCache;
use super::cluster_list::ReplicationClusterList;
use super::global::EVENTS;
use crate::name::{TopicName, base_of};
use crate::watch::is_system_topic;

/// The replication clusters configured in the policies of a namespace or a topic.
#[derive(Clone, Debug, Default)]
pub enum ReplicationClusters {
    /// The policies do not list any replication clusters.
    #[default]
    Absent,
    /// The policy document is missing or cannot be parsed.
    Unknown,
    /// The configured list of replication clusters.
    Listed(Box<ReplicationClusterList>),
}

impl ReplicationClusters {
    /// Extracts the replication clusters from a policy document. `policies` is `None` if the
    /// document is invalid.
    pub(super) fn read(
        policies: Option<&Map<String, Value>>,
        list: impl Fn(&Map<String, Value>) -> Option<ReplicationClusterList>,
    ) -> Self {
        let Some(policies) = policies else {
            return Self::Unknown;
        };
        list(policies).map_or(Self::Absent, |list| Self::Listed(Box::new(list)))
    }

    /// Returns the clusters to which the local cluster, named `own`, replicates.
    pub(crate) fn targets<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a str> {
        let list = match self {
            Self::Listed(list) => Some(list),
            Self::Absent | Self::Unknown => None,
        };
        list.into_iter().flat_map(move |list| list.targets(own))
    }

    /// Returns whether an existing replicator to `cluster` is kept. Replicators are also kept if
    /// the broker was started with a different `clusterName`.
    pub(crate) fn keeps(&self, cluster: &str) -> bool {
        match self {
            Self::Absent => false,
            Self::Unknown => true,
            Self::Listed(list) => list.confirms(cluster),
        }
    }
}

/// Returns the topic's own replication clusters, or else its namespace's. Segments of scalable
/// topics are not replicated, and `__change_events` ([`EVENTS`]) is the only replicated system
/// topic.
pub(crate) fn of_topic<'a>(
    metadata: &'a PerCoreMetadataCache,
    topic: &TopicName,
) -> &'a ReplicationClusters {
    if is_system_topic(topic.local()) && base_of(topic.local()) != EVENTS {
        return &ReplicationClusters::Absent;
    }
    if topic.segment().is_some() {
        return &ReplicationClusters::Absent;
    }
    let Some(namespace) = metadata.namespace(topic.namespace()) else {
        return &ReplicationClusters::Unknown;
    };
    match metadata.topic_policy(topic).map(|own| &own.replication) {
        None | Some(ReplicationClusters::Absent) => &namespace.replication,
        Some(own) => own,
    }
}
