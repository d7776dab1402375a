//! This core's replica of the metadata that requests need: namespaces, partitioned topics, and policies.

mod auto_creation;
mod closed;
pub mod cluster_list;
mod consumption;
pub mod footprint;
pub mod global;
pub mod grace;
mod lifetime;
pub mod migration;
mod offload;
mod partitions;
mod quota;
pub mod replication;
mod retention;
pub mod scalable;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::Value;

pub use self::auto_creation::AutoCreation;
pub use self::closed::{ClosedTopic, INTENT};
use self::cluster_list::ClusterList;
pub use self::consumption::{ConsumerRates, DispatchRate, MaxUnacked, SubscribeRate};
pub use self::partitions::may_be_partitioned;
pub use self::partitions::{PartitionCheck, PartitionedTopic};
pub use self::quota::{Quota, Quotas};
use self::replication::Replication;
pub use self::retention::Retention;
pub use vela_config::{OffloadPolicy, SubTypes};

use super::authorization::Permissions;
use super::name::TopicName;
use super::schema::{SchemaId, SchemaRules, Strategy};

/// Keys of tenants: `tenant/NAME`, a JSON document.
pub const TENANT: &str = "tenant/";
/// Keys of namespaces: `namespace/TENANT/NAMESPACE`.
pub const NAMESPACE: &str = "namespace/";
/// Keys of partitioned topics: `partitioned/DOMAIN/TENANT/NAMESPACE/TOPIC`, the value is a [`PartitionedTopic`].
pub const PARTITIONED: &str = "partitioned/";

/// Keys of topics' own policies: `topic-policies/DOMAIN/TENANT/NAMESPACE/TOPIC`, a JSON document with Pulsar's names.
/// The partitions of a topic share those of its base name.
pub const TOPIC_POLICIES: &str = "topic-policies/";

/// Keys of the members of V5 groups in a cluster: `member/BROKER-CORE-NUMBER`. They last as long as their connections.
pub const MEMBER: &str = "member/";

/// The key of a topic's own policies.
pub fn topic_policies_key(name: &TopicName) -> String {
    format!("{TOPIC_POLICIES}{}", strip_scheme(name.base()))
}

/// The mode of inactive topics in which subscriptions without backlog do not keep a topic.
const CAUGHT_UP: &str = "delete_when_subscriptions_caught_up";

/// Keys of resource groups: `resource-group/NAME`, a JSON document.
pub const RESOURCE_GROUP: &str = "resource-group/";

/// Messages and bytes per second or per another period. As a limit, 0 means none in that dimension.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct Rate {
    /// Messages.
    pub messages: u64,
    /// Bytes.
    pub bytes: u64,
}

impl Rate {
    /// The saturating difference.
    pub(super) fn less(self, other: Rate) -> Rate {
        Rate {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// The rates that the namespaces of a resource group share, per second.
#[derive(Copy, Clone, Debug, Default)]
pub struct GroupRates {
    /// The publish rate.
    pub publish: Rate,
    /// The dispatch rate.
    pub dispatch: Rate,
}

impl GroupRates {
    fn read(value: &Bytes) -> GroupRates {
        let group = document(value);
        GroupRates {
            publish: read_rate(&group, "publishRateInMsgs", "publishRateInBytes"),
            dispatch: read_rate(&group, "dispatchRateInMsgs", "dispatchRateInBytes"),
        }
    }
}

/// The policy for deleting inactive topics.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct InactivePolicy {
    /// Whether inactive topics are deleted at all.
    pub delete: bool,
    /// Also delete topics whose subscriptions have no backlog, not only those without subscriptions.
    pub caught_up: bool,
    /// The time of inactivity, in milliseconds.
    pub after_ms: u64,
}

/// The policies of a namespace that the engine uses. `None` means the broker's default.
#[derive(Clone, Debug, Default)]
pub struct NamespacePolicy {
    /// Publish rate of each topic.
    pub publish_rate: Option<Rate>,
    /// The resource group that the namespace belongs to.
    pub resource_group: Option<String>,
    /// The namespace is being deleted.
    pub deleted: bool,
    /// Deduplication.
    pub deduplication: Option<bool>,
    /// Messages must be encrypted.
    pub encryption_required: bool,
    /// Producers of a topic; 0 = no limit.
    pub max_producers_per_topic: Option<u32>,
    /// Consumers of a topic; 0 = no limit.
    pub max_consumers_per_topic: Option<u32>,
    /// Consumers of a subscription; 0 = no limit.
    pub max_consumers_per_subscription: Option<u32>,
    /// Subscriptions of a topic; 0 = no limit.
    pub max_subscriptions_per_topic: Option<u32>,
    /// Longest delay of a message, milliseconds; 0 = no limit.
    pub max_delivery_delay_ms: Option<u64>,
    /// Delayed delivery is enabled.
    pub delayed_delivery: Option<bool>,
    /// The tick time of delayed delivery, in milliseconds.
    pub delayed_delivery_tick_ms: Option<u64>,
    /// Schema policies.
    pub schema: SchemaRules,
    /// Subscriptions are created on first use.
    pub auto_subscriptions: Option<bool>,
    /// Types that subscriptions may have; none = all.
    pub subscription_types: SubTypes,
    /// Topics; 0 = no limit.
    pub max_topics: Option<u32>,
    /// Uncompacted bytes at which a topic is compacted; 0 = never.
    pub compaction_threshold: Option<u64>,
    /// When ledgers are offloaded.
    pub offload: OffloadPolicy,
    /// Deletion of inactive topics.
    pub inactive: Option<InactivePolicy>,
    /// Retention of acknowledged messages.
    pub retention: Option<Retention>,
    /// The TTL of unacknowledged messages.
    pub ttl_seconds: Option<u32>,
    /// How long subscriptions stay without consumers.
    pub expiration_minutes: Option<u32>,
    /// Backlog quotas.
    pub quotas: Quotas,
    /// Limits of unacknowledged messages.
    pub max_unacked: MaxUnacked,
    /// Dispatch and subscribe rates, by cluster.
    pub consumer_rates: BTreeMap<String, ConsumerRates>,
    /// What the first use of a topic creates.
    pub auto_creation: Option<AutoCreation>,
    /// Names of the policies that wait for the end of the grace period.
    pub suspended: Vec<String>,
    /// The clusters that its topics are replicated to.
    pub replication: Replication,
    /// The move of its clients to another cluster.
    pub migration: Option<migration::Migration>,
}

/// The policies of a topic that the engine uses. `None` means the namespace's policy.
#[derive(Clone, Debug, Default)]
pub struct TopicPolicy {
    /// Deduplication.
    pub deduplication: Option<bool>,
    /// Producers; 0 = no limit.
    pub max_producers: Option<u32>,
    /// Consumers; 0 = no limit.
    pub max_consumers: Option<u32>,
    /// Consumers of a subscription; 0 = no limit.
    pub max_consumers_per_subscription: Option<u32>,
    /// Subscriptions; 0 = no limit.
    pub max_subscriptions: Option<u32>,
    /// Bytes of one entry; 0 = no limit but the broker's.
    pub max_message_size: Option<u32>,
    /// Retention of acknowledged messages.
    pub retention: Option<Retention>,
    /// Uncompacted bytes at which the topic is compacted; 0 = never.
    pub compaction_threshold: Option<u64>,
    /// When ledgers are offloaded.
    pub offload: OffloadPolicy,
    /// Deletion of the topic when it is inactive.
    pub inactive: Option<InactivePolicy>,
    /// Publish rate.
    pub publish_rate: Option<Rate>,
    /// Longest delay of a message, milliseconds; 0 = no limit.
    pub max_delivery_delay_ms: Option<u64>,
    /// Delayed delivery is enabled.
    pub delayed_delivery: Option<bool>,
    /// The tick time of delayed delivery, in milliseconds.
    pub delayed_delivery_tick_ms: Option<u64>,
    /// The schema compatibility strategy.
    pub schema_strategy: Option<Strategy>,
    /// Producers without a schema are refused if the topic has one.
    pub schema_enforced: Option<bool>,
    /// Subscriptions are created on first use.
    pub auto_subscriptions: Option<bool>,
    /// Types that subscriptions may have; none = the namespace's policy.
    pub subscription_types: SubTypes,
    /// The TTL of unacknowledged messages.
    pub ttl_seconds: Option<u32>,
    /// How long subscriptions stay without consumers.
    pub expiration_minutes: Option<u32>,
    /// Backlog quotas.
    pub quotas: Quotas,
    /// Limits of unacknowledged messages.
    pub max_unacked: MaxUnacked,
    /// Dispatch and subscribe rates.
    pub consumer_rates: ConsumerRates,
    /// Dispatch rates of single subscriptions, by name.
    pub subscription_rates: BTreeMap<String, DispatchRate>,
    /// The clusters that the topic is replicated to.
    pub replication: Replication,
}

/// A replica of the metadata store's small tables, kept up to date by change notifications.
#[derive(Default, Clone, Debug)]
pub struct Metadata {
    namespaces: BTreeMap<String, NamespacePolicy>,
    /// By name.
    groups: BTreeMap<String, GroupRates>,
    /// By the key without the prefix [`PARTITIONED`].
    partitioned: BTreeMap<String, u32>,
    /// By the key without the prefix [`TOPIC_POLICIES`].
    topics: BTreeMap<String, TopicPolicy>,
    /// By `tenant/namespace/topic`.
    scalable: BTreeMap<String, scalable::Keys>,
    /// By key, each with the topic that it closes.
    intents: BTreeMap<String, Option<ClosedTopic>>,
    /// The records of [`MEMBER`] by key, until the core has its first map of the cluster.
    pub(crate) members: BTreeMap<String, Bytes>,
    /// The grace period of policies is not over.
    in_grace: bool,
    /// The permissions of roles.
    pub permissions: Permissions,
}

/// Sets or removes an entry.
fn set<T>(table: &mut BTreeMap<String, T>, key: &str, value: Option<T>) {
    match value {
        Some(value) => table.insert(key.to_owned(), value),
        None => table.remove(key),
    };
}

impl Metadata {
    /// Applies one key of the metadata store, ignoring keys of other tables and invalid values. True if policies may
    /// have changed.
    pub fn apply(&mut self, key: &str, value: Option<&Bytes>) -> bool {
        self.permissions.apply(key, value.map(Bytes::as_ref));
        if let Some(namespace) = key.strip_prefix(NAMESPACE) {
            // For clients, a namespace that is being deleted no longer exists.
            let policy = value.map(NamespacePolicy::read);
            let policy = policy.filter(|policy| !policy.deleted);
            set(&mut self.namespaces, namespace, policy);
        } else if let Some(group) = key.strip_prefix(RESOURCE_GROUP) {
            set(&mut self.groups, group, value.map(GroupRates::read));
        } else if let Some(topic) = key.strip_prefix(TOPIC_POLICIES) {
            set(&mut self.topics, topic, value.map(TopicPolicy::read));
        } else if key == grace::GRACE {
            self.in_grace = value.is_some_and(|state| state == grace::GRACE_RUNNING);
        } else if let Some(topic) = key.strip_prefix(PARTITIONED) {
            let found = value.and_then(PartitionedTopic::read);
            set(&mut self.partitioned, topic, found.map(|found| found.count));
            return false;
        } else {
            if key.starts_with(MEMBER) {
                set(&mut self.members, key, value.cloned());
            } else if key.starts_with(INTENT) {
                set(&mut self.intents, key, value.map(ClosedTopic::read));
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

    /// The namespaces that have a limit of topics, if `default` is that of those without a policy.
    pub(crate) fn limited(&self, default: u32) -> BTreeSet<String> {
        let all = self.namespaces.iter();
        let limited = all.filter(|(_, policy)| policy.max_topics.unwrap_or(default) > 0);
        limited.map(|(name, _)| name.clone()).collect()
    }

    /// Whether the policies of any namespace, or of any topic, pass their test.
    fn any_policy(
        &self,
        namespace: impl Fn(&NamespacePolicy) -> bool,
        topic: impl Fn(&TopicPolicy) -> bool,
    ) -> bool {
        self.namespaces.values().any(namespace) || self.topics.values().any(topic)
    }

    /// Is any namespace limited, by a rate of its own or by its resource group, or any topic?
    pub fn has_rates(&self) -> bool {
        let limits = |rate: Option<Rate>| rate.is_some_and(|rate| rate != Rate::default());
        self.any_policy(
            |all| limits(all.publish_rate) || all.resource_group.is_some(),
            |own| limits(own.publish_rate),
        )
    }

    /// Whether any policy deletes inactive topics.
    pub fn has_inactive(&self) -> bool {
        let deletes = |policy: Option<InactivePolicy>| policy.is_some_and(|policy| policy.delete);
        self.any_policy(|all| deletes(all.inactive), |own| deletes(own.inactive))
    }

    /// Whether any policy has topics compacted.
    pub fn has_compaction(&self) -> bool {
        self.any_policy(
            |all| all.compaction_threshold > Some(0),
            |own| own.compaction_threshold > Some(0),
        )
    }

    /// A topic's own policies.
    pub fn topic_policy(&self, name: &TopicName) -> Option<&TopicPolicy> {
        if self.topics.is_empty() {
            return None;
        }
        self.topics.get(&strip_scheme(name.base()))
    }

    /// Whether the topic with this full name may have other policies than its namespace, as each segment has.
    pub(crate) fn has_policy_of(&self, name: &str) -> bool {
        let has = |name| self.topics.contains_key(&strip_scheme(name));
        // A local name like `-partition-0` is no partition.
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

    /// The schema policies for the topics of an id.
    pub fn schema_rules(&self, id: &SchemaId) -> SchemaRules {
        // Each release of Pulsar writes its events with a schema of its own.
        if global::is_events_path(id.as_str()) {
            return SchemaRules {
                strategy: Some(Strategy::AlwaysCompatible),
                auto_update: Some(true),
                ..SchemaRules::default()
            };
        }
        let namespace = id.as_str().rsplit_once('/').map(|(namespace, _)| namespace);
        let namespace = namespace.and_then(|namespace| self.namespace(namespace));
        let mut policy = namespace.map(|policy| policy.schema).unwrap_or_default();
        if !self.topics.is_empty()
            && let Some(own) = self.topics.get(&format!("persistent/{}", id.as_str()))
        {
            policy.strategy = own.schema_strategy.or(policy.strategy);
            policy.enforced = own.schema_enforced.unwrap_or(policy.enforced);
        }
        policy
    }

    /// The rates of a resource group.
    pub fn resource_group(&self, name: &str) -> Option<GroupRates> {
        self.groups.get(name).copied()
    }

    /// The number of partitions of a partitioned topic, by its base name.
    pub fn partitions(&self, base: &str) -> Option<u32> {
        self.partitioned.get(&strip_scheme(base)).copied()
    }

    /// The key and value that make `name` a topic of `count` partitions.
    pub fn partitioned_entry(name: &TopicName, count: u32) -> (String, Bytes) {
        (
            format!("{PARTITIONED}{}", strip_scheme(name.base())),
            Bytes::from(count.to_string()),
        )
    }
}

impl NamespacePolicy {
    /// An invalid document has no policies.
    fn read(value: &Bytes) -> NamespacePolicy {
        let policies = document(value);
        // By cluster; a broker is one cluster, so the first entry is its own.
        let rates = member(&policies, "publishMaxMessageRate").as_object();
        let rate = rates.and_then(|rates| rates.values().next());
        let delayed = member(&policies, "delayed_delivery_policies");
        NamespacePolicy {
            schema: SchemaRules::read(&policies),
            auto_subscriptions: policies
                .get("autoSubscriptionCreationOverride")
                .and_then(|policy| flag(policy, "allowAutoSubscriptionCreation")),
            subscription_types: SubTypes::read(&policies, "subscription_types_enabled"),
            max_topics: limit(&policies, "max_topics_per_namespace"),
            compaction_threshold: number(&policies, "compaction_threshold"),
            offload: offload::of_namespace(&policies),
            inactive: inactive(&policies, "inactive_topic_policies"),
            retention: Retention::read(&policies, "retention_policies"),
            ttl_seconds: limit(&policies, grace::TTL),
            expiration_minutes: limit(&policies, grace::EXPIRATION),
            quotas: Quotas::read(&policies, "backlog_quota_map"),
            max_unacked: MaxUnacked::of_namespace(&policies),
            consumer_rates: ConsumerRates::of_namespace(&policies),
            auto_creation: AutoCreation::read(&policies),
            migration: migration::Migration::read(policies.get(migration::FIELD)),
            suspended: grace::read(&policies),
            replication: Replication::read(policies.as_object(), ClusterList::of_namespace),
            publish_rate: rate.map(publish_rate),
            deleted: flag(&policies, "deleted").unwrap_or(false),
            resource_group: member(&policies, "resource_group_name")
                .as_str()
                .map(str::to_owned),
            deduplication: flag(&policies, "deduplicationEnabled"),
            encryption_required: flag(&policies, "encryption_required").unwrap_or(false),
            max_producers_per_topic: limit(&policies, "max_producers_per_topic"),
            max_consumers_per_topic: limit(&policies, "max_consumers_per_topic"),
            max_consumers_per_subscription: limit(&policies, "max_consumers_per_subscription"),
            max_subscriptions_per_topic: limit(&policies, "max_subscriptions_per_topic"),
            max_delivery_delay_ms: number(delayed, "maxDeliveryDelayInMillis"),
            delayed_delivery: flag(delayed, "active"),
            delayed_delivery_tick_ms: number(delayed, "tickTime").filter(|tick| *tick > 0),
        }
    }
}

impl TopicPolicy {
    /// An invalid document has no policies.
    fn read(value: &Bytes) -> TopicPolicy {
        let effective = serde_json::from_slice(value).map(global::effective_policies);
        let policies = effective.map_or(Value::Null, Value::Object);
        let delayed = member(&policies, "delayedDelivery");
        TopicPolicy {
            deduplication: flag(&policies, "deduplicationEnabled"),
            max_producers: limit(&policies, "maxProducers"),
            max_consumers: limit(&policies, "maxConsumers"),
            max_consumers_per_subscription: limit(&policies, "maxConsumersPerSubscription"),
            max_subscriptions: limit(&policies, "maxSubscriptionsPerTopic"),
            max_message_size: limit(&policies, "maxMessageSize"),
            compaction_threshold: number(&policies, "compactionThreshold"),
            offload: offload::read(&policies, "offloadPolicies"),
            inactive: inactive(&policies, "inactiveTopicPolicies"),
            retention: Retention::read(&policies, "retention"),
            publish_rate: policies.get("publishRate").map(publish_rate),
            max_delivery_delay_ms: number(delayed, "maxDeliveryDelayInMillis"),
            delayed_delivery: flag(delayed, "active"),
            delayed_delivery_tick_ms: number(delayed, "tickTime").filter(|tick| *tick > 0),
            schema_strategy: member(&policies, "schemaCompatibilityStrategy")
                .as_str()
                .and_then(Strategy::from_name),
            schema_enforced: flag(&policies, "schemaValidationEnforced"),
            auto_subscriptions: policies
                .get("autoSubscriptionCreation")
                .and_then(|policy| flag(policy, "allowAutoSubscriptionCreation")),
            subscription_types: SubTypes::read(&policies, "subscriptionTypesEnabled"),
            ttl_seconds: limit(&policies, "messageTTLInSeconds"),
            expiration_minutes: limit(&policies, "subscriptionExpirationTimeInMinutes"),
            quotas: Quotas::read(&policies, global::TOPIC_QUOTAS),
            max_unacked: MaxUnacked::of_topic(&policies),
            consumer_rates: ConsumerRates::of_topic(&policies),
            subscription_rates: DispatchRate::by_subscription(&policies),
            replication: Replication::read(policies.as_object(), ClusterList::of_topic),
        }
    }
}

/// Reads a policy for inactive topics. An unknown mode is the default one.
fn inactive(policies: &Value, name: &str) -> Option<InactivePolicy> {
    let policy = policies.get(name).filter(|policy| policy.is_object())?;
    let seconds = number(policy, "maxInactiveDurationSeconds").unwrap_or(0);
    Some(InactivePolicy {
        delete: flag(policy, "deleteWhileInactive").unwrap_or(false),
        caught_up: member(policy, "inactiveTopicDeleteMode").as_str() == Some(CAUGHT_UP),
        after_ms: seconds.saturating_mul(1000),
    })
}

/// A member of a document; null if it is absent.
fn member<'a>(document: &'a Value, name: &str) -> &'a Value {
    document.get(name).unwrap_or(&Value::Null)
}

fn number(policies: &Value, name: &str) -> Option<u64> {
    policies.get(name).and_then(Value::as_u64)
}

fn flag(policies: &Value, name: &str) -> Option<bool> {
    policies.get(name).and_then(Value::as_bool)
}

/// A limit in a document; `None` if it is absent, null or negative.
fn limit(policies: &Value, name: &str) -> Option<u32> {
    Some(u32::try_from(number(policies, name)?).unwrap_or(u32::MAX))
}

fn document(value: &Bytes) -> Value {
    serde_json::from_slice(value).unwrap_or_default()
}

/// A rate in a document: absent and negative numbers are no limit.
fn read_rate(document: &Value, messages: &str, bytes: &str) -> Rate {
    Rate {
        messages: number(document, messages).unwrap_or(0),
        bytes: number(document, bytes).unwrap_or(0),
    }
}

fn publish_rate(rate: &Value) -> Rate {
    read_rate(
        rate,
        "publishThrottlingRateInMsg",
        "publishThrottlingRateInByte",
    )
}

/// The full name of the partitioned topic that a key belongs to.
pub(super) fn partitioned_topic(key: &str) -> Option<String> {
    let topic = key.strip_prefix(PARTITIONED)?;
    Some(topic.replacen('/', "://", 1))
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
        let mut metadata = Metadata::default();
        metadata.apply("namespace/a/b", Some(&Bytes::from_static(b"{}")));
        assert!(metadata.has_namespace("a/b"));
        let deleted = Bytes::from_static(b"{\"deleted\":true}");
        metadata.apply("namespace/a/b", Some(&deleted));
        assert!(!metadata.has_namespace("a/b"));
    }
}
