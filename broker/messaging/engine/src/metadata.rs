//! This core's in-memory copy of the metadata that requests need: namespaces, partitioned topics,
//! and policies.

mod closed;
mod erasures;
pub mod footprint;
pub mod global;
pub mod grace;
pub mod migration;
mod partitions;
mod policies;
mod quota;
pub mod replication;
pub mod scalable;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::Value;
use vela_metadata::Table;

use self::closed::RunningAdminOperation;
pub use self::closed::{ClosedTopic, intent_id};
pub use self::partitions::may_be_partitioned;
pub use self::partitions::{PartitionNameCheckResult, PartitionedTopic};
pub use self::policies::{NamespacePolicy, TopicPolicy, UnackedMessageLimits};
pub use self::quota::{BacklogQuotaLimit, BacklogQuotaLimits};
pub use vela_metadata::cluster_list;
pub use vela_metadata::policy::{DispatchRate, MessageAndByteRate, Retention, SubscribeRate};

use super::name::TopicName;
use crate::access::authorization::RolePermissions;

/// Returns the metadata key of a topic's own policies.
pub fn topic_policies_key(name: &TopicName) -> String {
    Table::TopicPolicies.topic_key(name.base())
}

/// The rates that the namespaces of a resource group share, per second.
#[derive(Copy, Clone, Debug, Default)]
pub struct ResourceGroupRateLimits {
    /// The publish rate.
    pub publish: MessageAndByteRate,
    /// The dispatch rate.
    pub dispatch: MessageAndByteRate,
}

impl ResourceGroupRateLimits {
    fn read(value: &Bytes) -> ResourceGroupRateLimits {
        let group = document(value);
        ResourceGroupRateLimits {
            publish: MessageAndByteRate::of_members(
                &group,
                ["publishRateInMsgs", "publishRateInBytes"],
            ),
            dispatch: MessageAndByteRate::of_members(
                &group,
                ["dispatchRateInMsgs", "dispatchRateInBytes"],
            ),
        }
    }
}

/// A core's in-memory copy of the metadata that requests need, such as namespaces and policies,
/// kept up to date by change notifications.
#[derive(Default, Clone, Debug)]
pub struct PerCoreMetadataCache {
    pub(crate) schema_erasures: erasures::SchemaDeletionCounters,
    namespaces: BTreeMap<String, NamespacePolicy>,
    /// The rate limits of resource groups, by resource group name.
    groups: BTreeMap<String, ResourceGroupRateLimits>,
    /// The partition counts of partitioned topics, keyed by their names in [`Table::Partitioned`].
    partitioned: BTreeMap<String, u32>,
    /// Topic-level policies, keyed by the topic's name in [`Table::TopicPolicies`].
    topics: BTreeMap<String, TopicPolicy>,
    /// The metadata of scalable topics, keyed by `tenant/namespace/topic`.
    scalable: BTreeMap<String, scalable::ScalableTopicMetadata>,
    /// The running multi-step admin operations by metadata key, each with the topic that clients
    /// may not open meanwhile.
    intents: BTreeMap<String, RunningAdminOperation>,
    /// The metadata records of consumer group members ([`Table::Member`]) by key, buffered until
    /// the core first learns the cluster's brokers and shard owners.
    pub(crate) members: BTreeMap<String, Bytes>,
    /// Whether the grace period (`policyGraceMinutes`) in which stored policies are suspended is
    /// still running.
    in_grace: bool,
    /// The permissions of roles.
    pub permissions: RolePermissions,
}

/// Sets `key` in a map, or removes it if `value` is `None`.
fn set<T>(table: &mut BTreeMap<String, T>, key: &str, value: Option<T>) {
    match value {
        Some(value) => table.insert(key.to_owned(), value),
        None => table.remove(key),
    };
}

impl PerCoreMetadataCache {
    /// Applies a changed metadata key, ignoring unrelated keys and invalid values. `cluster` is
    /// this cluster's name. Returns `true` if policies may have changed.
    pub fn apply(&mut self, key: &str, value: Option<&Bytes>, cluster: &str) -> bool {
        self.permissions.apply(key, value.map(Bytes::as_ref));
        if let Some(namespace) = Table::Namespace.name(key) {
            let policy = value.and_then(|it| NamespacePolicy::read(namespace, it, cluster));
            set(&mut self.namespaces, namespace, policy);
        } else if let Some(group) = Table::ResourceGroup.name(key) {
            set(
                &mut self.groups,
                group,
                value.map(ResourceGroupRateLimits::read),
            );
        } else if let Some(topic) = Table::TopicPolicies.name(key) {
            set(&mut self.topics, topic, value.map(TopicPolicy::read));
        } else if key == Table::Grace.all() {
            self.in_grace = value.is_some_and(|state| state == grace::GRACE_RUNNING);
        } else if let Some(topic) = Table::Partitioned.name(key) {
            let found = value.and_then(PartitionedTopic::read);
            set(&mut self.partitioned, topic, found.map(|found| found.count));
            return false;
        } else {
            if Table::Member.has(key) {
                set(&mut self.members, key, value.cloned());
            } else if Table::Intent.has(key) {
                set(
                    &mut self.intents,
                    key,
                    value.map(|it| RunningAdminOperation::read(key, it)),
                );
            } else if let Some((path, item)) = scalable::parse_key(key) {
                self.apply_scalable(path, item, value);
            }
            return false;
        }
        true
    }

    /// Does `tenant/namespace` exist?
    pub fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains_key(namespace)
    }

    /// The policies of `tenant/namespace`.
    pub fn namespace(&self, namespace: &str) -> Option<&NamespacePolicy> {
        self.namespaces.get(namespace)
    }

    /// Returns the namespaces that have a topic limit. `default` is the limit for namespaces
    /// without their own policy.
    pub(crate) fn limited(&self, default: u32) -> BTreeSet<String> {
        let all = self.namespaces.iter();
        let limited = all.filter(|(_, policy)| policy.set.max_topics.unwrap_or(default) > 0);
        limited.map(|(name, _)| name.clone()).collect()
    }

    /// A topic's own policies.
    pub fn topic_policy(&self, name: &TopicName) -> Option<&TopicPolicy> {
        if self.topics.is_empty() {
            return None;
        }
        self.topics.get(&strip_scheme(name.base()))
    }

    /// Returns whether the topic with this full name may have policies that differ from its
    /// namespace's. This is true for every segment of a scalable topic.
    pub(crate) fn has_policy_of(&self, name: &str) -> bool {
        let has = |name| self.topics.contains_key(&strip_scheme(name));
        // A local name that consists only of a suffix such as `-partition-0` is not a partition.
        let base = || Some(crate::name::base_of(name)).filter(|base| !base.ends_with('/'));
        let base = || base().unwrap_or(name);
        let is_migrated = || {
            base()
                .strip_prefix("persistent://")
                .is_some_and(|it| self.scalable.contains_key(it))
        };
        name.starts_with(crate::name::SEGMENT_SCHEME)
            || (!self.scalable.is_empty() && is_migrated())
            || (!self.topics.is_empty() && has(base()))
    }

    /// The rates of a resource group.
    pub fn resource_group(&self, name: &str) -> Option<ResourceGroupRateLimits> {
        self.groups.get(name).copied()
    }

    /// The number of partitions of a partitioned topic, by its base name.
    pub fn partitions(&self, base: &str) -> Option<u32> {
        self.partitioned.get(&strip_scheme(base)).copied()
    }

    /// Returns the metadata key and value that make `name` a topic of `count` partitions.
    pub fn partitioned_entry(name: &TopicName, count: u32) -> (String, Bytes) {
        (
            Table::Partitioned.topic_key(name.base()),
            Bytes::from(count.to_string()),
        )
    }
}

fn flag(policies: &Value, name: &str) -> Option<bool> {
    policies.get(name).and_then(Value::as_bool)
}

fn document(value: &Bytes) -> Value {
    serde_json::from_slice(value).unwrap_or_default()
}

/// Returns the full name of the partitioned topic that a metadata key belongs to.
pub(super) fn partitioned_topic(key: &str) -> Option<String> {
    Table::Partitioned.topic(key)
}

fn strip_scheme(full: &str) -> String {
    full.replacen("://", "/", 1)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_that_is_being_deleted_is_gone() {
        let mut metadata = PerCoreMetadataCache::default();
        metadata.apply("namespace/a/b", Some(&Bytes::from_static(b"{}")), "c");
        assert!(metadata.has_namespace("a/b"));
        let deleted = Bytes::from_static(b"{\"deleted\":true}");
        metadata.apply("namespace/a/b", Some(&deleted), "c");
        assert!(!metadata.has_namespace("a/b"));
    }
}
