//! Settings of topics and their producers.

macro_rules! topics { ($($before:tt)*) => { settings! { $($before)*
    /// Maximum number of messages published to one topic per second, unless its namespace has its
    /// own rate. 0: no limit.
    max_publish_rate_per_topic_in_messages: u64 = 0,
    "maxPublishRatePerTopicInMessages" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes published to one topic per second, unless its namespace has its own
    /// rate. 0: no limit.
    max_publish_rate_per_topic_in_bytes: u64 = 0,
    "maxPublishRatePerTopicInBytes" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Maximum number of messages published to this broker per second, by all producers together.
    /// 0: no limit.
    broker_publisher_throttling_max_message_rate: u64 = 0,
    "brokerPublisherThrottlingMaxMessageRate" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes published to this broker per second, by all producers together. 0:
    /// no limit.
    broker_publisher_throttling_max_byte_rate: u64 = 0,
    "brokerPublisherThrottlingMaxByteRate" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Serve persistent topics.
    enable_persistent_topics: bool = true,
    "enablePersistentTopics";

    /// Serve non-persistent topics.
    enable_non_persistent_topics: bool = true,
    "enableNonPersistentTopics";

    /// Maximum number of messages to non-persistent topics per connection that may await their
    /// receipt. Further messages are dropped.
    max_concurrent_non_persistent_message_per_connection: u64 = 1000,
    "maxConcurrentNonPersistentMessagePerConnection" in 0..=10000000 as "messages", dynamic;

    /// Delete inactive topics, unless a topic or namespace policy overrides this. If unset, only
    /// empty, unconfigured topics that were created automatically are deleted.
    broker_delete_inactive_topics_enabled: bool = true,
    "brokerDeleteInactiveTopicsEnabled", dynamic;

    /// Never delete the data of an inactive topic, regardless of brokerDeleteInactiveTopicsEnabled
    /// and policies.
    broker_close_inactive_topics_enabled: bool = false,
    "brokerCloseInactiveTopicsEnabled", dynamic;

    /// How often the broker checks for inactive topics.
    broker_delete_inactive_topics_frequency_seconds: u64 = 60,
    "brokerDeleteInactiveTopicsFrequencySeconds" in 1..=31536000 as "seconds", dynamic;

    /// How long a topic must be inactive before it is deleted. 0:
    /// brokerDeleteInactiveTopicsFrequencySeconds.
    broker_delete_inactive_topics_max_inactive_duration_seconds: u64 = 0,
    "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds" in 0..=31536000 as "seconds", dynamic;

    /// Also delete a partitioned topic once all its partitions have been deleted.
    broker_delete_inactive_partitioned_topic_metadata_enabled: bool = false,
    "brokerDeleteInactivePartitionedTopicMetadataEnabled", dynamic;

    /// Which topics without producers count as inactive.
    broker_delete_inactive_topics_mode: InactiveTopicMode = InactiveTopicMode::NoSubscriptions,
    "brokerDeleteInactiveTopicsMode", dynamic;

    /// Maximum number of entries that one analyzeBacklog request reads.
    subscription_backlog_scan_max_entries: u64 = 10000,
    "subscriptionBacklogScanMaxEntries" in 1..=9223372036854775807 as "entries", dynamic;

    /// Bytes published since a topic's last compaction that trigger a new compaction, unless a
    /// policy overrides this. 0: never.
    broker_service_compaction_threshold_in_bytes: u64 = 0,
    "brokerServiceCompactionThresholdInBytes" in 0..=9223372036854775807 as "bytes", dynamic;

    /// How often the broker checks for topics that exceed their compaction threshold. 0: never.
    broker_service_compaction_monitor_interval_in_seconds: u64 = 60,
    "brokerServiceCompactionMonitorIntervalInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Keep messages without a key during compaction.
    topic_compaction_retain_null_key: bool = false,
    "topicCompactionRetainNullKey", dynamic;

    /// Memory for message keys that a core uses during compaction. A topic with more new keys is
    /// compacted in several passes.
    compaction_key_memory_mb: u64 = 32,
    "compactionKeyMemoryMB" in 1..=65536 as "MiB", dynamic;

    /// Default message TTL: the age at which a message is automatically acknowledged on every
    /// durable subscription, unless a policy overrides this. 0: none.
    ttl_duration_default_in_seconds: u64 = 0,
    "ttlDurationDefaultInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// How often the broker checks for messages that have exceeded their TTL. 0: every second.
    message_expiry_check_interval_in_minutes: u64 = 5,
    "messageExpiryCheckIntervalInMinutes" in 0..=5256000 as "minutes", dynamic;

    /// Time after which a durable subscription without connected consumers is deleted, unless a
    /// namespace policy overrides this. 0: never.
    subscription_expiration_time_minutes: u64 = 0,
    "subscriptionExpirationTimeMinutes" in 0..=2147483647 as "minutes", dynamic;

    /// How often the broker checks for expired subscriptions. 0: every second.
    subscription_expiry_check_interval_in_minutes: u64 = 5,
    "subscriptionExpiryCheckIntervalInMinutes" in 0..=5256000 as "minutes", dynamic;

    /// Grace period before the broker enforces TTLs, expiration times and backlog quotas that an
    /// earlier version stored without enforcing. It also delays the trimming of quiet topics, which
    /// that version never trimmed. The grace period applies only once, and not to policies set
    /// while the broker runs.
    policy_grace_minutes: u64 = 60,
    "policyGraceMinutes" in 0..=5256000 as "minutes", dynamic;

    /// Create a missing topic automatically when a client first uses it.
    allow_auto_topic_creation: bool = true,
    "allowAutoTopicCreation", dynamic;

    /// Type of automatically created topics.
    allow_auto_topic_creation_type: TopicType = TopicType::NonPartitioned,
    "allowAutoTopicCreationType", dynamic;

    /// Number of partitions of an automatically created partitioned topic.
    default_num_partitions: u32 = 1,
    "defaultNumPartitions" in 1..=100000 as "partitions", dynamic;

    /// Maximum number of partitions that a topic can be created with or grow to. 0 or -1: no limit
    /// other than the admin API's 10,000.
    max_num_partitions_per_partitioned_topic: i64 = 0,
    "maxNumPartitionsPerPartitionedTopic" in 0..=2147483647 as "partitions", dynamic;

    /// Number of bundles of a namespace that is created without specifying one, up to 65,536. 0 or
    /// -1: 4.
    default_number_of_namespace_bundles: i64 = 4,
    "defaultNumberOfNamespaceBundles" in 0..=2147483647 as "bundles", dynamic;

    /// Whether DELETE of a namespace with force=true deletes its topics too, even while clients are
    /// connected.
    force_delete_namespace_allowed: bool = false,
    "forceDeleteNamespaceAllowed", dynamic;

    /// Whether DELETE of a tenant with force=true deletes its namespaces too.
    force_delete_tenant_allowed: bool = false,
    "forceDeleteTenantAllowed", dynamic;

    /// Create a missing subscription automatically when a consumer first uses it.
    allow_auto_subscription_creation: bool = true,
    "allowAutoSubscriptionCreation", dynamic;

    /// Number of entries after which a ledger is closed and a new ledger is started.
    managed_ledger_max_entries_per_ledger: u64 = 50_000,
    "managedLedgerMaxEntriesPerLedger" in 1..=1000000000 as "entries";

    /// How long a topic keeps acknowledged messages. -1: no limit. Nothing is kept if this or the
    /// size is 0. If unset, a topic without durable subscriptions keeps its messages for seven days.
    default_retention_time_in_minutes: i64 = 0,
    "defaultRetentionTimeInMinutes" in 0..=2147483647 as "minutes", dynamic;

    /// Size up to which a topic keeps acknowledged messages. -1: no limit. Nothing is kept if this
    /// or the time is 0.
    default_retention_size_in_mb: i64 = 0,
    "defaultRetentionSizeInMB" in 0..=2147483647 as "MiB", dynamic;

    /// How often the broker checks for ledgers that are due to be closed or deleted. 0: every
    /// second.
    retention_check_interval_in_seconds: u64 = 120,
    "retentionCheckIntervalInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Age after which a ledger is closed and a new ledger is started.
    managed_ledger_max_ledger_rollover_time_minutes: u64 = 240,
    "managedLedgerMaxLedgerRolloverTimeMinutes" in 1..=5256000 as "minutes";

    /// Size after which a ledger is closed and a new ledger is started. If unset, at most 1/32 of
    /// a single broker's volume.
    managed_ledger_max_size_per_ledger_mbytes: u64 = 2048,
    "managedLedgerMaxSizePerLedgerMbytes" in 1..=1048576 as "MiB";

    /// Size of the broker-wide read cache for log blocks. The cache shrinks while bufferMemory is
    /// short. auto: 32 per core and at least 64, up to a fifth of bufferMemory. A single broker
    /// grows the cache to that fifth while consumers lag.
    managed_ledger_cache_size_mb: CacheSize = CacheSize::Auto,
    "managedLedgerCacheSizeMB" in 1..=1048576 as "MiB";

    /// Accepted for compatibility, without effect. The cache holds whole log blocks, never slices
    /// of receive buffers, so copying entries would free nothing.
    managed_ledger_cache_copy_entries: bool = false,
    "managedLedgerCacheCopyEntries", dynamic;

    /// Maximum number of concurrent connections to this broker. 0: no limit.
    broker_max_connections: u64 = 0,
    "brokerMaxConnections" in 0..=10000000 as "connections", dynamic;

    /// Maximum number of concurrent connections from one address. 0: no limit.
    broker_max_connections_per_ip: u64 = 0,
    "brokerMaxConnectionsPerIp" in 0..=10000000 as "connections", dynamic;

    /// Maximum number of producers and consumers per connection. 0: no limit.
    max_clients_per_connection: u64 = 50_000,
    "maxClientsPerConnection" in 0..=10000000 as "clients", dynamic;

    /// Maximum number of producers per topic, unless a policy overrides this. 0: no limit.
    max_producers_per_topic: u64 = 0,
    "maxProducersPerTopic" in 0..=10000000 as "producers", dynamic;

    /// Maximum number of producers from one address per topic. 0: no limit.
    max_same_address_producers_per_topic: u64 = 0,
    "maxSameAddressProducersPerTopic" in 0..=10000000 as "producers", dynamic;

    /// Maximum number of consumers per topic, unless a policy overrides this. 0: no limit.
    max_consumers_per_topic: u64 = 0,
    "maxConsumersPerTopic" in 0..=10000000 as "consumers", dynamic;

    /// Maximum number of consumers from one address per topic. 0: no limit.
    max_same_address_consumers_per_topic: u64 = 0,
    "maxSameAddressConsumersPerTopic" in 0..=10000000 as "consumers", dynamic;

    /// Maximum number of consumers per subscription, unless a policy overrides this. 0: no limit.
    max_consumers_per_subscription: u64 = 0,
    "maxConsumersPerSubscription" in 0..=10000000 as "consumers", dynamic;

    /// Maximum number of subscriptions per topic, unless a policy overrides this. 0: no limit.
    max_subscriptions_per_topic: u64 = 0,
    "maxSubscriptionsPerTopic" in 0..=10000000 as "subscriptions", dynamic;

    /// Maximum number of persistent topics per namespace, counting every partition, unless a policy
    /// overrides this. 0: no limit.
    max_topics_per_namespace: u64 = 0,
    "maxTopicsPerNamespace" in 0..=10000000 as "topics", dynamic;

    /// Default schema compatibility strategy, unless a policy overrides it.
    schema_compatibility_strategy: SchemaStrategy = SchemaStrategy::Full,
    "schemaCompatibilityStrategy";

    /// Reject producers without encryption, and unencrypted messages, on every topic.
    encryption_require_on_producer: bool = false,
    "encryptionRequireOnProducer", dynamic;

    /// Maximum delivery delay that a message may request, unless a namespace policy overrides this.
    /// 0: no limit.
    delayed_delivery_max_delay_in_millis: u64 = 0,
    "delayedDeliveryMaxDelayInMillis" in 0..=9223372036854775807 as "milliseconds", dynamic;

    /// Hold messages on Shared and Key_Shared subscriptions until the delivery time that their
    /// producer has set, unless a namespace policy overrides this. Off: messages are delivered
    /// immediately.
    delayed_delivery_enabled: bool = true,
    "delayedDeliveryEnabled", dynamic;

    /// Precision of delayed delivery. A message is delivered at most an eighth of this time late. A
    /// message that is due within this time is delivered immediately.
    delayed_delivery_tick_time_millis: u64 = 1000,
    "delayedDeliveryTickTimeMillis" in 1..=3600000 as "milliseconds", dynamic;

    /// Also hold back messages that are due within delayedDeliveryTickTimeMillis, so that no
    /// message is delivered early.
    is_delayed_delivery_deliver_at_time_strict: bool = false,
    "isDelayedDeliveryDeliverAtTimeStrict", dynamic;

    /// Measure a delayed message's age from its delivery time, for TTLs, backlog quotas and expiry
    /// by time. Later messages do not expire before the delayed message does.
    ttl_from_delivery_time: bool = false,
    "ttlFromDeliveryTime", dynamic;

    /// When a consumer's connection is lost, increase the redelivery count of the message that the
    /// consumer was processing. To identify that message, some of the consumer's messages are
    /// redelivered one at a time.
    count_lost_deliveries: bool = false,
    "countLostDeliveries", dynamic;

    /// With `jms`, message selectors on subscriptions and consumers filter the messages that they
    /// receive. Other names are ignored with a warning.
    entry_filter_names: CommaList = CommaList::default(),
    "entryFilterNames";

    /// Metadata that the broker stores with each entry:
    /// org.apache.pulsar.common.intercept.AppendBrokerTimestampMetadataInterceptor adds the
    /// broker's timestamp, and org.apache.pulsar.common.intercept.AppendIndexMetadataInterceptor
    /// adds a sequential message index. Other names are ignored with a warning.
    broker_entry_metadata_interceptors: CommaList = CommaList::default(),
    "brokerEntryMetadataInterceptors";

    /// Send broker entry metadata to consumers whose client supports it.
    exposing_broker_entry_metadata_to_client_enabled: bool = false,
    "exposingBrokerEntryMetadataToClientEnabled";

    /// Deduplicate messages: store a message only once if a producer resends it with the same
    /// sequence id. Policies override this setting.
    broker_deduplication_enabled: bool = false,
    "brokerDeduplicationEnabled", dynamic;

    /// Maximum number of producer names that deduplication tracks per topic. At the limit, a new
    /// name replaces the name that has been disconnected longest, preferring generated names. If
    /// all are connected, the new producer is rejected.
    broker_deduplication_max_number_of_producers: u64 = 10_000,
    "brokerDeduplicationMaxNumberOfProducers" in 1..=10000000 as "producers", dynamic;

    /// How long deduplication remembers a disconnected producer. The time starts again when the
    /// broker restarts.
    broker_deduplication_producer_inactivity_timeout_minutes: u64 = 360,
    "brokerDeduplicationProducerInactivityTimeoutMinutes" in 1..=5256000 as "minutes", dynamic;

    /// Accepted for compatibility, without effect. Sequence ids are stored in the log itself, so
    /// deduplication needs no snapshots.
    broker_deduplication_entries_interval: u64 = 1000,
    "brokerDeduplicationEntriesInterval" in 1..=2147483647 as "entries", dynamic;

    /// Accepted for compatibility, without effect, like brokerDeduplicationEntriesInterval.
    broker_deduplication_snapshot_interval_seconds: u64 = 120,
    "brokerDeduplicationSnapshotIntervalSeconds" in 0..=2147483647 as "seconds", dynamic;
}}}
