//! Settings of topics and their producers.

macro_rules! topics { ($($before:tt)*) => { settings! { $($before)*
    /// Messages that the producers of one topic may publish per second, unless its namespace has a rate of its own. 0: no limit.
    max_publish_rate_per_topic_in_messages: u64 = 0,
    "maxPublishRatePerTopicInMessages" in 0..=2147483647 as "messages/second", dynamic;

    /// Bytes that the producers of one topic may publish per second, unless its namespace has a rate of its own. 0: no limit.
    max_publish_rate_per_topic_in_bytes: u64 = 0,
    "maxPublishRatePerTopicInBytes" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Messages that all producers of this broker together may publish per second. 0: no limit.
    broker_publisher_throttling_max_message_rate: u64 = 0,
    "brokerPublisherThrottlingMaxMessageRate" in 0..=2147483647 as "messages/second", dynamic;

    /// Bytes that all producers of this broker together may publish per second. 0: no limit.
    broker_publisher_throttling_max_byte_rate: u64 = 0,
    "brokerPublisherThrottlingMaxByteRate" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Serve persistent topics.
    enable_persistent_topics: bool = true,
    "enablePersistentTopics";

    /// Serve non-persistent topics.
    enable_non_persistent_topics: bool = true,
    "enableNonPersistentTopics";

    /// Messages of one connection to non-persistent topics that may wait for their receipt; more are dropped.
    max_concurrent_non_persistent_message_per_connection: u64 = 1000,
    "maxConcurrentNonPersistentMessagePerConnection" in 0..=10000000 as "messages", dynamic;

    /// Delete topics that nobody uses, unless a policy of their own or of their namespace says otherwise.
    broker_delete_inactive_topics_enabled: bool = true,
    "brokerDeleteInactiveTopicsEnabled", dynamic;

    /// Never delete the data of an unused topic, whatever brokerDeleteInactiveTopicsEnabled and policies say.
    broker_close_inactive_topics_enabled: bool = false,
    "brokerCloseInactiveTopicsEnabled", dynamic;

    /// How often unused topics are looked for.
    broker_delete_inactive_topics_frequency_seconds: u64 = 60,
    "brokerDeleteInactiveTopicsFrequencySeconds" in 1..=31536000 as "seconds", dynamic;

    /// How long a topic must have been unused to be deleted. 0: brokerDeleteInactiveTopicsFrequencySeconds.
    broker_delete_inactive_topics_max_inactive_duration_seconds: u64 = 0,
    "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds" in 0..=31536000 as "seconds", dynamic;

    /// Delete partitioned topics, too, when all their partitions are gone.
    broker_delete_inactive_partitioned_topic_metadata_enabled: bool = false,
    "brokerDeleteInactivePartitionedTopicMetadataEnabled", dynamic;

    /// Which topics nobody uses, of those without producers.
    broker_delete_inactive_topics_mode: InactiveTopicMode = InactiveTopicMode::NoSubscriptions,
    "brokerDeleteInactiveTopicsMode", dynamic;

    /// Entries that one analyzeBacklog request reads at most.
    subscription_backlog_scan_max_entries: u64 = 10000,
    "subscriptionBacklogScanMaxEntries" in 1..=9223372036854775807 as "entries", dynamic;

    /// Bytes published since its last compaction beyond which a topic is compacted, unless a policy says. 0: never.
    broker_service_compaction_threshold_in_bytes: u64 = 0,
    "brokerServiceCompactionThresholdInBytes" in 0..=9223372036854775807 as "bytes", dynamic;

    /// How often topics are looked for that are over their compaction threshold. 0: never.
    broker_service_compaction_monitor_interval_in_seconds: u64 = 60,
    "brokerServiceCompactionMonitorIntervalInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Compaction keeps messages that have no key.
    topic_compaction_retain_null_key: bool = false,
    "topicCompactionRetainNullKey", dynamic;

    /// Memory for keys that a core takes while it compacts. A topic with more new keys is compacted in several passes.
    compaction_key_memory_mb: u64 = 32,
    "compactionKeyMemoryMB" in 1..=65536 as "MiB", dynamic;

    /// Age at which a message counts as acknowledged on every durable subscription, unless a policy says another one. 0: none.
    ttl_duration_default_in_seconds: u64 = 0,
    "ttlDurationDefaultInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// How often messages of that age are looked for. 0: every second.
    message_expiry_check_interval_in_minutes: u64 = 5,
    "messageExpiryCheckIntervalInMinutes" in 0..=5256000 as "minutes", dynamic;

    /// How long a durable subscription stays that no consumer is connected to, unless its namespace says another time. 0: for good.
    subscription_expiration_time_minutes: u64 = 0,
    "subscriptionExpirationTimeMinutes" in 0..=2147483647 as "minutes", dynamic;

    /// How often subscriptions are looked for whose time is over. 0: every second.
    subscription_expiry_check_interval_in_minutes: u64 = 5,
    "subscriptionExpiryCheckIntervalInMinutes" in 0..=5256000 as "minutes", dynamic;

    /// How long TTLs, expiration times and backlog quotas wait that an earlier version stored without enforcing them.
    /// So does the trimming of its quiet topics. They wait once; what is set while the broker runs does not wait.
    policy_grace_minutes: u64 = 60,
    "policyGraceMinutes" in 0..=5256000 as "minutes", dynamic;

    /// Create a topic when a client first names it.
    allow_auto_topic_creation: bool = true,
    "allowAutoTopicCreation", dynamic;

    /// The kind of topic that is created then.
    allow_auto_topic_creation_type: TopicType = TopicType::NonPartitioned,
    "allowAutoTopicCreationType", dynamic;

    /// Partitions of a partitioned topic that is created then.
    default_num_partitions: u32 = 1,
    "defaultNumPartitions" in 1..=100000 as "partitions", dynamic;

    /// Most partitions that a topic is created with or grows to. 0 or -1: no limit but that of the admin API, 10,000.
    max_num_partitions_per_partitioned_topic: i64 = 0,
    "maxNumPartitionsPerPartitionedTopic" in 0..=2147483647 as "partitions", dynamic;

    /// Bundles of a namespace that is created without a number of them; at most 65,536 are made. 0 or -1: 4.
    default_number_of_namespace_bundles: i64 = 4,
    "defaultNumberOfNamespaceBundles" in 0..=2147483647 as "bundles", dynamic;

    /// Whether DELETE of a namespace with force=true deletes its topics too, even while clients are connected.
    force_delete_namespace_allowed: bool = false,
    "forceDeleteNamespaceAllowed", dynamic;

    /// Whether DELETE of a tenant with force=true deletes its namespaces too.
    force_delete_tenant_allowed: bool = false,
    "forceDeleteTenantAllowed", dynamic;

    /// Create a subscription when a consumer first names it.
    allow_auto_subscription_creation: bool = true,
    "allowAutoSubscriptionCreation", dynamic;

    /// Entries after which a ledger is closed and the next begun.
    managed_ledger_max_entries_per_ledger: u64 = 50_000,
    "managedLedgerMaxEntriesPerLedger" in 1..=1000000000 as "entries";

    /// How long a topic keeps acknowledged messages. -1: no limit. Nothing is kept if this or the size is 0.
    default_retention_time_in_minutes: i64 = 0,
    "defaultRetentionTimeInMinutes" in 0..=2147483647 as "minutes", dynamic;

    /// Up to which size a topic keeps acknowledged messages. -1: no limit. Nothing is kept if this or the time is 0.
    default_retention_size_in_mb: i64 = 0,
    "defaultRetentionSizeInMB" in 0..=2147483647 as "MiB", dynamic;

    /// How often ledgers are looked for that are due to be closed or removed. 0: every second.
    retention_check_interval_in_seconds: u64 = 120,
    "retentionCheckIntervalInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Age after which a ledger is closed and the next begun.
    managed_ledger_max_ledger_rollover_time_minutes: u64 = 240,
    "managedLedgerMaxLedgerRolloverTimeMinutes" in 1..=5256000 as "minutes";

    /// Bytes after which a ledger is closed and the next begun.
    managed_ledger_max_size_per_ledger_mbytes: u64 = 2048,
    "managedLedgerMaxSizePerLedgerMbytes" in 1..=1048576 as "MiB";

    /// Memory of the whole broker that caches log blocks for reads; while bufferMemory is short it gives way. auto: 32 for each core and at least 64, within a fifth of bufferMemory; a single broker grows it to that fifth while consumers lag.
    managed_ledger_cache_size_mb: CacheSize = CacheSize::Auto,
    "managedLedgerCacheSizeMB" in 1..=1048576 as "MiB";

    /// Accepted for compatibility, without effect: the cache holds blocks of the log as they were written or read back, never slices of receive memory, so there is nothing that a copy would free.
    managed_ledger_cache_copy_entries: bool = false,
    "managedLedgerCacheCopyEntries", dynamic;

    /// Connections this broker accepts at once. 0: no limit.
    broker_max_connections: u64 = 0,
    "brokerMaxConnections" in 0..=10000000 as "connections", dynamic;

    /// Connections this broker accepts at once from one address. 0: no limit.
    broker_max_connections_per_ip: u64 = 0,
    "brokerMaxConnectionsPerIp" in 0..=10000000 as "connections", dynamic;

    /// Producers and consumers that one connection may have open at once. 0: no limit.
    max_clients_per_connection: u64 = 50_000,
    "maxClientsPerConnection" in 0..=10000000 as "clients", dynamic;

    /// Producers that one topic may have at once, unless a policy says otherwise. 0: no limit.
    max_producers_per_topic: u64 = 0,
    "maxProducersPerTopic" in 0..=10000000 as "producers", dynamic;

    /// Producers from one address that one topic may have at once. 0: no limit.
    max_same_address_producers_per_topic: u64 = 0,
    "maxSameAddressProducersPerTopic" in 0..=10000000 as "producers", dynamic;

    /// Consumers that one topic may have at once, unless a policy says otherwise. 0: no limit.
    max_consumers_per_topic: u64 = 0,
    "maxConsumersPerTopic" in 0..=10000000 as "consumers", dynamic;

    /// Consumers from one address that one topic may have at once. 0: no limit.
    max_same_address_consumers_per_topic: u64 = 0,
    "maxSameAddressConsumersPerTopic" in 0..=10000000 as "consumers", dynamic;

    /// Consumers that one subscription may have at once, unless a policy says otherwise. 0: no limit.
    max_consumers_per_subscription: u64 = 0,
    "maxConsumersPerSubscription" in 0..=10000000 as "consumers", dynamic;

    /// Subscriptions that one topic may have, unless a policy says otherwise. 0: no limit.
    max_subscriptions_per_topic: u64 = 0,
    "maxSubscriptionsPerTopic" in 0..=10000000 as "subscriptions", dynamic;

    /// Topics that one namespace may have, unless a policy says otherwise: persistent ones, every partition counts. 0: no limit.
    max_topics_per_namespace: u64 = 0,
    "maxTopicsPerNamespace" in 0..=10000000 as "topics", dynamic;

    /// Which schemas of a topic may follow one another, unless a policy says otherwise.
    schema_compatibility_strategy: SchemaStrategy = SchemaStrategy::Full,
    "schemaCompatibilityStrategy";

    /// Refuse producers that do not encrypt, and messages that are not encrypted, on every topic.
    encryption_require_on_producer: bool = false,
    "encryptionRequireOnProducer", dynamic;

    /// Longest delay that a message may ask for, unless its namespace says otherwise. 0: no limit.
    delayed_delivery_max_delay_in_millis: u64 = 0,
    "delayedDeliveryMaxDelayInMillis" in 0..=9223372036854775807 as "milliseconds", dynamic;

    /// Keep messages back on shared and key_shared subscriptions until the time that their producer has set, unless a namespace's policy says otherwise. Off: they are delivered at once.
    delayed_delivery_enabled: bool = true,
    "delayedDeliveryEnabled", dynamic;

    /// How exactly that time is kept. A message is delivered at most an eighth of this late, and at once if its time comes within this.
    delayed_delivery_tick_time_millis: u64 = 1000,
    "delayedDeliveryTickTimeMillis" in 1..=3600000 as "milliseconds", dynamic;

    /// Keep messages back as well whose time comes within delayedDeliveryTickTimeMillis: none is delivered early.
    is_delayed_delivery_deliver_at_time_strict: bool = false,
    "isDelayedDeliveryDeliverAtTimeStrict", dynamic;

    /// The age of a delayed message counts from its delivery time, for TTLs, backlog quotas and expiring by time. Later messages do not expire before it.
    ttl_from_delivery_time: bool = false,
    "ttlFromDeliveryTime", dynamic;

    /// A lost connection raises the redelivery count of the message that its consumer was working on. To find that one, some of its messages are delivered again one at a time.
    count_lost_deliveries: bool = false,
    "countLostDeliveries", dynamic;

    /// With `jms`, the selectors of subscriptions and consumers decide which messages they get. Other names are ignored with a warning.
    entry_filter_names: CommaList = CommaList::default(),
    "entryFilterNames";

    /// What the broker stores with each entry: org.apache.pulsar.common.intercept.AppendBrokerTimestampMetadataInterceptor adds its own time, org.apache.pulsar.common.intercept.AppendIndexMetadataInterceptor a running message number. Other names are ignored with a warning.
    broker_entry_metadata_interceptors: CommaList = CommaList::default(),
    "brokerEntryMetadataInterceptors";

    /// Send broker entry metadata to consumers whose client supports it.
    exposing_broker_entry_metadata_to_client_enabled: bool = false,
    "exposingBrokerEntryMetadataToClientEnabled";

    /// Store a message that a producer sends again under the same sequence id once, unless a policy says otherwise.
    broker_deduplication_enabled: bool = false,
    "brokerDeduplicationEnabled", dynamic;

    /// Producer names that deduplication remembers per topic. One more takes the place of the one that has been gone the longest, of generated names first, and is refused if all are connected.
    broker_deduplication_max_number_of_producers: u64 = 10_000,
    "brokerDeduplicationMaxNumberOfProducers" in 1..=10000000 as "producers", dynamic;

    /// How long deduplication remembers a producer that is not connected. A start of the broker begins this time anew.
    broker_deduplication_producer_inactivity_timeout_minutes: u64 = 360,
    "brokerDeduplicationProducerInactivityTimeoutMinutes" in 1..=5256000 as "minutes", dynamic;

    /// Accepted for compatibility, without effect: sequence ids are a part of the log itself, so no snapshot of them can be behind it.
    broker_deduplication_entries_interval: u64 = 1000,
    "brokerDeduplicationEntriesInterval" in 1..=2147483647 as "entries", dynamic;

    /// Accepted for compatibility, without effect, as brokerDeduplicationEntriesInterval.
    broker_deduplication_snapshot_interval_seconds: u64 = 120,
    "brokerDeduplicationSnapshotIntervalSeconds" in 0..=2147483647 as "seconds", dynamic;
}}}
