//! The policy table, with one row that defines each namespace or topic policy.

use serde_json::{Value, json};
use vela_config::{OffloadPolicy, Settings, Strategy, SubTypes, Value as _};

use super::PolicyHierarchyLevel::{self, Namespace, Topic};
use super::UnsetPolicyResponse::{Json, Nothing, Setting};
use super::row::{PolicyDefinition, at, named, policy};
use super::shape::PolicyJsonType::{
    self, Flag, Guarded, Names, Open, Real, Record, Text, Whole, Word,
};
use super::topic::TOPIC_QUOTAS;
use super::values::*;
use super::{namespace, rules};
use crate::{JsonDocument, cluster_list};

/// Declares the policies. A policy declared with `field: Type` is enforced, and gets that field in
/// [`EnforcedPolicyValues`] and [`AppliedPolicies`].
macro_rules! policies {
    ($(#[doc = $doc:literal] $name:ident $(, $field:ident: $type:ty)? = $row:expr;)*) => {
        $(
            #[doc = $doc]
            pub static $name: PolicyDefinition = $row$(.acts(|value| <$type>::from_json(value).is_some()))?;
        )*

        pub(super) static ALL: &[&PolicyDefinition] = &[$(&$name),*];

        /// The enforced policies that one namespace or topic sets. `None` means inherited.
        #[derive(Copy, Clone, Default, PartialEq, Debug)]
        pub struct EnforcedPolicyValues {
            $($(#[doc = $doc] pub $field: Option<$type>,)?)*
        }

        impl EnforcedPolicyValues {
            /// Reads the policies from a stored document. `cluster` is the local cluster's name.
            pub fn read(level: PolicyHierarchyLevel, document: &JsonDocument, cluster: &str) -> Self {
                let value = |policy: &PolicyDefinition| policy.effective(level, document, cluster);
                Self { $($($field: value(&$name).and_then(|it| <$type>::from_json(&it)),)?)* }
            }
        }

        /// The effective values of all enforced policies.
        #[derive(Copy, Clone, PartialEq, Debug)]
        pub struct AppliedPolicies {
            $($(#[doc = $doc] pub $field: $type,)?)*
        }

        impl AppliedPolicies {
            /// Returns the broker-level values from the settings.
            pub fn of(settings: &Settings) -> Self {
                Self::from_json(|policy| policy.default(settings).unwrap_or_default())
            }

            pub(super) fn from_json(value: impl Fn(&PolicyDefinition) -> Value) -> Self {
                Self { $($($field: <$type>::from_json(&value(&$name)).unwrap_or_default(),)?)* }
            }

            /// Returns a topic's effective values, by applying its namespace's and its own policies
            /// on top of these broker-level values.
            pub fn with(&self, namespace: Option<&EnforcedPolicyValues>, topic: Option<&EnforcedPolicyValues>) -> Self {
                let mut applied = *self;
                for set in [namespace, topic].into_iter().flatten() {
                    $($(if let Some(value) = set.$field
                        && (!$name.setting_wins || self.$field == <$type>::default())
                    {
                        applied.$field = value.over(applied.$field);
                    })?)*
                }
                applied
            }
        }
    };
}

/// Defines a policy whose value is a non-negative integer.
const fn limit() -> PolicyDefinition {
    policy(Whole).rule(rules::not_negative)
}

const fn quota(kind: &'static str) -> PolicyDefinition {
    policy(PolicyJsonType::Quota)
        .rule(rules::quota)
        .namespace(at(kind, "backlog_quota_map").by_name().unrouted())
        .topic(at(kind, TOPIC_QUOTAS).by_name().unrouted())
        .setting(BacklogQuota::setting)
}

/// The two backlog quota policies, which share their REST routes.
pub static QUOTAS: [&PolicyDefinition; 2] = [&SIZE_QUOTA, &AGE_QUOTA];

const NO_BOOKIES: &str = "there are no bookies; --sync says how the log is written";
const PAUSE_FIELD: &str = "dispatcherPauseOnAckStatePersistentEnabled";

policies! {
    /// The retention time and size for acknowledged messages.
    RETENTION, retention: Retention = policy(Retention::SHAPE).rule(rules::retention)
        .namespace(at("retention", "retention_policies"))
        .topic(named("retention")).event("retentionPolicies")
        .setting(|it| json!({
            "retentionTimeInMinutes": it.default_retention_time_in_minutes,
            "retentionSizeInMB": it.default_retention_size_in_mb,
        }));
    /// The age in seconds at which unacknowledged messages expire. 0 means never.
    TTL, ttl_seconds: u32 = policy(Guarded(&Whole)).rule(rules::ttl)
        .namespace(at("messageTTL", "message_ttl_in_seconds"))
        .topic(at("messageTTL", "messageTTLInSeconds"))
        .setting(|it| it.ttl_duration_default_in_seconds.into());
    /// Minutes after which a durable subscription without consumers is deleted. 0 means never.
    EXPIRATION, expiration_minutes: u32 = policy(Guarded(&Whole))
        .rule(|_, it| rules::at_least_0(it, "Invalid value for subscription expiration time"))
        .namespace(at("subscriptionExpirationTime", "subscription_expiration_time_minutes"))
        .topic(at("subscriptionExpirationTime", "subscriptionExpirationTimeInMinutes"))
        .setting(|it| it.subscription_expiration_time_minutes.into());
    /// The backlog quota by size.
    SIZE_QUOTA, size_quota: BacklogQuota = quota("destination_storage");
    /// The backlog quota by message age.
    AGE_QUOTA, age_quota: BacklogQuota = quota("message_age");
    /// The policy for deleting inactive topics.
    INACTIVE, inactive: InactiveTopicPolicy = policy(InactiveTopicPolicy::SHAPE)
        .namespace(at("inactiveTopicPolicies", "inactive_topic_policies"))
        .topic(named("inactiveTopicPolicies"))
        .setting(InactiveTopicPolicy::setting);
    /// The uncompacted size in bytes at which a topic is compacted. 0 means never.
    COMPACTION_THRESHOLD, compaction_threshold: u64 =
        policy(Guarded(&Whole)).rule(rules::not_negative)
        .namespace(at("compactionThreshold", "compaction_threshold").put())
        .topic(named("compactionThreshold"))
        .setting(|it| it.broker_service_compaction_threshold_in_bytes.into());

    /// The thresholds for offloading ledgers to tiered storage.
    OFFLOAD, offload: OffloadPolicy = policy(OFFLOAD_SHAPE)
        .namespace(at("offloadPolicies", "offload_policies").no_delete())
        .older(namespace::with_thresholds)
        .topic(named("offloadPolicies").shows_to(Namespace))
        .setting(offload_setting);
    /// The size threshold of [`OFFLOAD`], as a separate namespace policy.
    OFFLOAD_BYTES = policy(Whole)
        .namespace(at("offloadThreshold", "offload_threshold").put().no_delete().unset(Json("-1")));
    /// The age threshold of [`OFFLOAD`], as a separate namespace policy.
    OFFLOAD_SECONDS = policy(Whole)
        .namespace(at("offloadThresholdInSeconds", "offload_threshold_in_seconds")
            .put().no_delete().unset(Json("-1")));
    /// The deletion lag of [`OFFLOAD`], as a separate namespace policy.
    OFFLOAD_LAG = policy(Whole)
        .namespace(at("offloadDeletionLagMs", "offload_deletion_lag_ms").put());

    /// The publish rate limit of each topic.
    PUBLISH_RATE, publish_rate: MessageAndByteRate = policy(MessageAndByteRate::SHAPE)
        .namespace(at("publishRate", "publishMaxMessageRate").by_cluster())
        .topic(named("publishRate").unset(Nothing).shows_to(Topic))
        .setting(|it| json!({
            "publishThrottlingRateInMsg": it.max_publish_rate_per_topic_in_messages,
            "publishThrottlingRateInByte": it.max_publish_rate_per_topic_in_bytes,
        }));
    /// The dispatch rate limit of all subscriptions of a topic combined.
    DISPATCH_RATE, dispatch_rate: DispatchRate = policy(DispatchRate::SHAPE)
        .namespace(at("dispatchRate", "topicDispatchRate").by_cluster())
        .topic(named("dispatchRate"))
        .setting(|it| DispatchRate::setting(it,
            it.dispatch_throttling_rate_per_topic_in_msg.get(),
            it.dispatch_throttling_rate_per_topic_in_byte.get()));
    /// The dispatch rate limit of each subscription.
    SUBSCRIPTION_RATE, subscription_rate: DispatchRate = policy(DispatchRate::SHAPE)
        .namespace(named("subscriptionDispatchRate").by_cluster())
        .topic(named("subscriptionDispatchRate"))
        .setting(|it| DispatchRate::setting(it,
            it.dispatch_throttling_rate_per_subscription_in_msg.get(),
            it.dispatch_throttling_rate_per_subscription_in_byte.get()));
    /// The dispatch rate limit of each replicator.
    REPLICATOR_RATE, replicator_rate: DispatchRate = policy(DispatchRate::SHAPE)
        .namespace(named("replicatorDispatchRate").by_cluster())
        .topic(named("replicatorDispatchRate"))
        .setting(|it| DispatchRate::setting(it,
            it.dispatch_throttling_rate_per_replicator_in_msg.get(),
            it.dispatch_throttling_rate_per_replicator_in_byte.get()));
    /// The limit on how often each consumer may subscribe.
    SUBSCRIBE_RATE, subscribe_rate: SubscribeRate = policy(SubscribeRate::SHAPE)
        .namespace(at("subscribeRate", "clusterSubscribeRate").by_cluster())
        .topic(named("subscribeRate"))
        .setting(|it| json!({
            SubscribeRate::ATTEMPTS: it.subscribe_throttling_rate_per_consumer.get(),
            "ratePeriodInSecond": it.subscribe_rate_period_per_consumer_in_second,
        }));

    /// Maximum number of producers per topic. 0 means unlimited.
    MAX_PRODUCERS, max_producers: u32 = limit()
        .namespace(at("maxProducersPerTopic", "max_producers_per_topic"))
        .topic(named("maxProducers")).event("maxProducerPerTopic")
        .setting(|it| it.max_producers_per_topic.into());
    /// Maximum number of consumers per topic. 0 means unlimited.
    MAX_CONSUMERS, max_consumers: u32 = limit()
        .namespace(at("maxConsumersPerTopic", "max_consumers_per_topic"))
        .topic(named("maxConsumers")).event("maxConsumerPerTopic")
        .setting(|it| it.max_consumers_per_topic.into());
    /// Maximum number of consumers per subscription. 0 means unlimited.
    MAX_CONSUMERS_PER_SUBSCRIPTION, max_consumers_per_subscription: u32 = limit()
        .namespace(at("maxConsumersPerSubscription", "max_consumers_per_subscription"))
        .topic(named("maxConsumersPerSubscription").unset(Nothing).shows_to(Topic))
        .setting(|it| it.max_consumers_per_subscription.into());
    /// Maximum number of subscriptions per topic. 0 means unlimited.
    MAX_SUBSCRIPTIONS, max_subscriptions: u32 = limit()
        .namespace(at("maxSubscriptionsPerTopic", "max_subscriptions_per_topic"))
        .topic(named("maxSubscriptionsPerTopic").unset(Nothing).shows_to(Topic))
        .setting(|it| it.max_subscriptions_per_topic.into());
    /// Maximum number of unacknowledged messages per Shared consumer. 0 means unlimited.
    MAX_UNACKED_PER_CONSUMER, max_unacked_per_consumer: u32 = limit()
        .namespace(at("maxUnackedMessagesPerConsumer", "max_unacked_messages_per_consumer"))
        .topic(named("maxUnackedMessagesOnConsumer"))
        .setting(|it| it.max_unacked_messages_per_consumer.into());
    /// Maximum number of unacknowledged messages per Shared subscription. 0 means unlimited.
    MAX_UNACKED_PER_SUBSCRIPTION, max_unacked_per_subscription: u32 = limit()
        .namespace(at("maxUnackedMessagesPerSubscription", "max_unacked_messages_per_subscription"))
        .topic(named("maxUnackedMessagesOnSubscription"))
        .setting(|it| it.max_unacked_messages_per_subscription.into());
    /// Maximum number of topics per namespace. 0 means unlimited.
    MAX_TOPICS, max_topics: u32 = limit()
        .namespace(at("maxTopicsPerNamespace", "max_topics_per_namespace").unset(Json("0")))
        .setting(|it| it.max_topics_per_namespace.into());
    /// Maximum size of one entry in bytes. 0 means that only the broker's limit applies.
    MAX_MESSAGE_SIZE, max_message_size: u32 = policy(Whole)
        .topic(named("maxMessageSize").unset(Nothing));

    /// Whether messages are deduplicated by their sequence ids.
    DEDUPLICATION, deduplication: bool = policy(Guarded(&Flag))
        .namespace(at("deduplication", "deduplicationEnabled"))
        .topic(named("deduplicationEnabled"))
        .setting(|it| it.broker_deduplication_enabled.into());
    /// The delayed delivery policy.
    DELAYED, delayed: DelayedDeliveryOverrides = policy(DelayedDeliveryOverrides::SHAPE)
        .namespace(at("delayedDelivery", "delayed_delivery_policies"))
        .topic(named("delayedDelivery"))
        .setting(|it| json!({
            "tickTime": it.delayed_delivery_tick_time_millis,
            "active": it.delayed_delivery_enabled,
            "maxDeliveryDelayInMillis": it.delayed_delivery_max_delay_in_millis,
        }));
    /// Whether missing topics are created automatically, and with how many partitions.
    AUTO_CREATION, auto_creation: TopicAutoCreationPolicy = policy(TopicAutoCreationPolicy::SHAPE)
        .rule(rules::auto_creation)
        .namespace(at("autoTopicCreation", "autoTopicCreationOverride"))
        .setting(|it| json!({
            "allowAutoTopicCreation": it.allow_auto_topic_creation,
            "topicType": it.allow_auto_topic_creation_type.show(),
            "defaultNumPartitions": it.default_num_partitions,
        }));
    /// Whether subscriptions are created automatically on first use.
    AUTO_SUBSCRIPTIONS, auto_subscriptions: bool =
        policy(Record(&[(ALLOWS_SUBSCRIPTIONS, Flag, Some(0))]))
        .namespace(at("autoSubscriptionCreation", "autoSubscriptionCreationOverride"))
        .topic(named("autoSubscriptionCreation")).event("autoSubscriptionCreationOverride")
        .setting(|it| json!({ ALLOWS_SUBSCRIPTIONS: it.allow_auto_subscription_creation }));
    /// The allowed subscription types.
    SUBSCRIPTION_TYPES, subscription_types: SubTypes = policy(PolicyJsonType::SubTypes)
        .namespace(at("subscriptionTypesEnabled", "subscription_types_enabled").unset(Json("[]")))
        .topic(named("subscriptionTypesEnabled").unset(Json("[]")).shows_to(Topic))
        .setting(|it| it.subscription_types_enabled.show().split(',').collect());
    /// Whether messages must be encrypted.
    ENCRYPTION, encryption_required: bool = policy(Flag)
        .namespace(at("encryptionRequired", "encryption_required").no_delete().unset(Json("false")))
        .setting(|it| it.encryption_require_on_producer.into()).setting_wins();
    /// Whether subscription names must start with the client's role. Used by authorization.
    AUTH_MODE = policy(Word(|it| it == "None" || it == "Prefix"))
        .namespace(at("subscriptionAuthMode", "subscription_auth_mode")
            .no_delete().unset(Json("\"None\"")));
    /// The clusters to replicate to. The value is read by [`cluster_list`].
    REPLICATION = policy(Names)
        .namespace(at("replication", cluster_list::OF_NAMESPACE).unrouted())
        .topic(at("replication", cluster_list::OF_TOPIC))
        .setting(|it| json!([it.cluster_name]));

    /// The schema compatibility strategy.
    SCHEMA_STRATEGY, schema_strategy: Strategy =
        policy(Word(|it| it == "UNDEFINED" || Strategy::from_name(it).is_some()))
        .namespace(at("schemaCompatibilityStrategy", "schema_compatibility_strategy")
            .put().no_delete().unset(Json("\"UNDEFINED\"")))
        .older(namespace::or_old_strategy)
        .topic(named("schemaCompatibilityStrategy").put()).local_only()
        .setting(|it| it.schema_compatibility_strategy.name().into());
    /// The legacy form of [`SCHEMA_STRATEGY`].
    OLD_STRATEGY = policy(Word(|it| namespace::old_strategy(it).is_some())).namespace(
        at("schemaAutoUpdateCompatibilityStrategy", "schema_auto_update_compatibility_strategy")
            .put().no_delete().unset(Nothing));
    /// Whether producers without a schema are rejected on topics that have a schema.
    SCHEMA_ENFORCED, schema_enforced: bool = policy(Flag)
        .namespace(at("schemaValidationEnforced", "schema_validation_enforced")
            .no_delete().unset(Json("false")))
        .topic(named("schemaValidationEnforced").no_delete().unset(Json("false"))).local_only()
        .setting(|it| it.is_schema_validation_enforced.into()).setting_wins();
    /// Whether producers and consumers may register new schemas.
    SCHEMA_UPDATES, schema_updates: bool = policy(Flag)
        .namespace(at("isAllowAutoUpdateSchema", "is_allow_auto_update_schema")
            .no_delete().unset(Setting))
        .setting(|it| it.is_allow_auto_update_schema_enabled.into());
    /// Whether replicators may register new schemas even if other clients may not.
    REPLICATOR_SCHEMAS, replicator_schemas: bool = policy(Flag).namespace(
        at("allowAutoUpdateSchemaWithReplicator", "is_allow_auto_update_schema_with_replicator")
            .unrouted())
        .setting(|_| true.into());

    /// BookKeeper's ensemble and quorum sizes. Stored, but without effect.
    PERSISTENCE = policy(Record(&[
            ("bookkeeperEnsemble", Whole, Some(0)),
            ("bookkeeperWriteQuorum", Whole, Some(0)),
            ("bookkeeperAckQuorum", Whole, Some(0)),
            ("managedLedgerMaxMarkDeleteRate", Real, Some(0)),
        ]))
        .rule(rules::persistence).inert(NO_BOOKIES)
        .namespace(named("persistence")).topic(named("persistence"))
        .setting(|_| json!({
            "bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 1, "bookkeeperAckQuorum": 1,
            "managedLedgerMaxMarkDeleteRate": 0.0,
        }));
    /// The bookie affinity groups. Stored, but without effect.
    BOOKIE_AFFINITY = policy(Open(&[])).inert(NO_BOOKIES)
        .namespace(at("persistence/bookieAffinity", "bookieAffinity")).hidden();
    /// The interval between deduplication snapshots. Stored, but without effect.
    SNAPSHOT_INTERVAL = policy(Whole).inert("sequence ids are stored with every entry")
        .rule(|_, it| rules::at_least_0(it, "interval must be greater than or equal to 0"))
        .namespace(at("deduplicationSnapshotInterval", "deduplicationSnapshotIntervalSeconds")
            .no_delete())
        .topic(named("deduplicationSnapshotInterval").shows_to(Topic))
        .event("deduplicationSnapshotIntervalSeconds");
    /// Pauses dispatch if a cursor has too many ack holes to store. Has no effect in Vela.
    DISPATCHER_PAUSE = policy(Flag)
        .inert("every acknowledgment is stored, however many holes there are")
        .namespace(at("dispatcherPauseOnAckStatePersistent", PAUSE_FIELD).unset(Json("false")))
        .topic(at("dispatcherPauseOnAckStatePersistent", PAUSE_FIELD).unset(Json("false")))
        .setting(|_| false.into());
    /// The entry filter plugins. Has no effect in Vela.
    ENTRY_FILTERS = policy(Record(&[("entryFilterNames", Text, None)])).rule(rules::entry_filters)
        .inert("only the setting entryFilterNames chooses entry filters")
        .namespace(named("entryFilters")).topic(named("entryFilters"))
        .setting(|_| json!({ "entryFilterNames": "" }));
    /// The legacy form of [`DISPATCH_RATE`]. Stored, but without effect.
    CLUSTER_RATE = policy(DispatchRate::SHAPE).inert("set dispatchRate instead")
        .namespace(named("clusterDispatchRate").by_cluster().unrouted());
    /// The topic properties that become metric labels. Stored, but without effect.
    METRIC_LABELS = policy(Names).inert("metrics have no labels from properties")
        .namespace(named("allowed_topic_property_keys_for_metrics").unrouted());
}
