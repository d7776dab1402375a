//! The policies of namespaces and topics, read through the table in [`vela_metadata::policy`].

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::Value;
use vela_config::Strategy;
use vela_metadata::JsonDocument;
use vela_metadata::cluster_list::ReplicationClusterList;
use vela_metadata::policy::{
    AppliedPolicies, DispatchRate, EnforcedPolicyValues, MessageAndByteRate, PolicyHierarchyLevel,
};
use vela_metadata::policy::{Retention, namespace, topic};

use super::migration::{self, ClusterMigrationState};
use super::replication::ReplicationClusters;
use super::{PerCoreMetadataCache, global, grace};
use crate::name::TopicName;
use crate::schema::SchemaId;

/// The parts of a namespace's stored policies that the engine uses.
#[derive(Clone, Debug)]
pub struct NamespacePolicy {
    /// The policies that the namespace sets.
    pub set: EnforcedPolicyValues,
    /// The names of the policies that are suspended until the grace period after an upgrade
    /// (`policyGraceMinutes`) ends.
    pub(super) suspended: Vec<String>,
    /// The resource group that the namespace belongs to.
    pub resource_group: Option<String>,
    /// The clusters that the namespace's topics are replicated to.
    pub replication: ReplicationClusters,
    /// The state of migrating the namespace's clients to another cluster.
    pub migration: Option<ClusterMigrationState>,
}

/// The parts of a topic's stored policies that the engine uses.
#[derive(Clone, Debug)]
pub struct TopicPolicy {
    /// The policies that the topic sets, locally or globally.
    pub set: EnforcedPolicyValues,
    /// Dispatch rates of single subscriptions, by name.
    pub subscription_rates: BTreeMap<String, DispatchRate>,
    /// The clusters that the topic is replicated to.
    pub replication: ReplicationClusters,
}

/// A subscription's limits on unacknowledged messages. 0 means no limit, and `None` means the
/// broker's setting.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct UnackedMessageLimits {
    /// The limit for each consumer.
    pub consumer: Option<u32>,
    /// The limit for the whole subscription.
    pub subscription: Option<u32>,
}

impl NamespacePolicy {
    /// Parses a namespace's policies; an invalid document yields no policies. Returns `None` if the
    /// namespace is being deleted, because it then no longer exists for clients.
    pub(super) fn read(name: &str, value: &Bytes, cluster: &str) -> Option<Self> {
        let document = serde_json::from_slice::<JsonDocument>(value).ok();
        let replication =
            ReplicationClusters::read(document.as_ref(), ReplicationClusterList::of_namespace);
        let document = document.unwrap_or_default();
        if document.get("deleted") == Some(&Value::Bool(true)) {
            return None;
        }
        for (place, value) in namespace::dormant(&document, cluster) {
            tracing::warn!(
                namespace = name, policy = place.name, value = %format_args!("{:.256}", value.to_string()),
                "a stored policy was never enforced because of its spelling: set it again to apply it"
            );
        }
        let group = document.get("resource_group_name").and_then(Value::as_str);
        Some(Self {
            set: EnforcedPolicyValues::read(PolicyHierarchyLevel::Namespace, &document, cluster),
            suspended: grace::read(&document),
            resource_group: group.map(str::to_owned),
            replication,
            migration: ClusterMigrationState::read(document.get(migration::FIELD)),
        })
    }
}

impl TopicPolicy {
    /// Parses a topic's policies; an invalid document yields no policies.
    pub(super) fn read(value: &Bytes) -> Self {
        let own = serde_json::from_slice(value).map(topic::effective_policies);
        let replication =
            ReplicationClusters::read(own.as_ref().ok(), ReplicationClusterList::of_topic);
        let own = own.unwrap_or_default();
        Self {
            set: EnforcedPolicyValues::read(PolicyHierarchyLevel::Topic, &own, ""),
            subscription_rates: topic::subscription_rates(&own),
            replication,
        }
    }
}

impl PerCoreMetadataCache {
    /// Returns the effective policies of a topic, with `broker` as the broker-level defaults.
    pub fn policies(&self, topic: &TopicName, broker: &AppliedPolicies) -> AppliedPolicies {
        let namespace = self.namespace(topic.namespace());
        let namespace = namespace.map(|it| self.without_suspended(it));
        let mut applied = broker.with(
            namespace.as_deref(),
            self.topic_policy(topic).map(|it| &it.set),
        );
        // Never delete the data of a topic that stores a package's file. The other policies that
        // remove entries act through subscriptions, and a package topic has none.
        if topic.is_package() {
            applied.retention = Retention::new(-1, -1);
            applied.inactive.delete = false;
            applied.compaction_threshold = 0;
        }
        applied
    }

    /// Returns the effective policies for a schema id (`tenant/namespace/topic`), which are the
    /// policies of the persistent topic with that name.
    pub(crate) fn schema_policies(
        &self,
        id: &SchemaId,
        broker: &AppliedPolicies,
    ) -> AppliedPolicies {
        // Allow any schema on `__change_events`, because each Pulsar release writes its events with
        // a different schema.
        if global::is_events_path(id.as_str()) {
            return AppliedPolicies {
                schema_strategy: Strategy::AlwaysCompatible,
                schema_updates: true,
                ..*broker
            };
        }
        let namespace = id.as_str().rsplit_once('/');
        let namespace = namespace.and_then(|(namespace, _)| self.namespace(namespace));
        let topics = Some(&self.topics).filter(|all| !all.is_empty());
        let own = topics.and_then(|all| all.get(&format!("persistent/{}", id.as_str())));
        broker.with(namespace.map(|it| &it.set), own.map(|it| &it.set))
    }

    /// Whether the policies of a topic or of its namespace pass a test.
    pub(crate) fn has_policy(
        &self,
        topic: &TopicName,
        test: impl Fn(&EnforcedPolicyValues) -> bool,
    ) -> bool {
        let namespace = self.namespace(topic.namespace());
        namespace.is_some_and(|it| test(&self.without_suspended(it)))
            || self.topic_policy(topic).is_some_and(|it| test(&it.set))
    }

    /// Whether the policies of any namespace or topic pass a test.
    pub(crate) fn any_policy(&self, test: impl Fn(&EnforcedPolicyValues) -> bool) -> bool {
        self.namespaces.values().any(|it| test(&it.set))
            || self.topics.values().any(|it| test(&it.set))
    }

    /// Whether any namespace or topic has a publish rate or a resource group.
    pub(crate) fn has_rates(&self) -> bool {
        let mut namespaces = self.namespaces.values();
        namespaces.any(|it| it.resource_group.is_some())
            || self.any_policy(|it| {
                it.publish_rate.unwrap_or_default() != MessageAndByteRate::default()
            })
    }
}
