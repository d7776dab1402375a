//! Settings of subscriptions and their consumers.

macro_rules! subscriptions { ($($before:tt)*) => { settings! { $($before)*
    /// Number of unacknowledged messages at which delivery to a consumer pauses. 0 turns the limit
    /// off.
    max_unacked_messages_per_consumer: u64 = 50_000,
    "maxUnackedMessagesPerConsumer" in 0..=1000000000 as "messages", dynamic;

    /// Number of unacknowledged messages at which delivery to a shared subscription pauses. 0 turns
    /// the limit off.
    max_unacked_messages_per_subscription: u64 = 200_000,
    "maxUnackedMessagesPerSubscription" in 0..=1000000000 as "messages", dynamic;

    /// Number of unacknowledged messages in the whole broker, divided among its cores, at which
    /// delivery pauses for subscriptions that hold many. 0 turns the limit off.
    max_unacked_messages_per_broker: u64 = 0,
    "maxUnackedMessagesPerBroker" in 0..=1000000000 as "messages", dynamic;

    /// Fraction of maxUnackedMessagesPerBroker that one subscription may hold while the broker is
    /// at that limit.
    max_unacked_messages_per_subscription_on_broker_blocked: f64 = 0.16,
    "maxUnackedMessagesPerSubscriptionOnBrokerBlocked" in 0..=1, dynamic;

    /// Accept acknowledgments of individual messages within a batch. Off: a batch is acknowledged
    /// as a whole or not at all.
    acknowledgment_at_batch_index_level_enabled: bool = true,
    "acknowledgmentAtBatchIndexLevelEnabled", dynamic;

    /// Maximum total size of a consumer's metadata keys and values.
    max_consumer_metadata_size: u64 = 1024,
    "maxConsumerMetadataSize" in 0..=1048576 as "bytes", dynamic;

    /// Maximum number of consecutive backlog entries that a Shared subscription gives to one
    /// consumer.
    dispatcher_max_round_robin_batch_size: u64 = 20,
    "dispatcherMaxRoundRobinBatchSize" in 1..=100000 as "entries", dynamic;

    /// Evaluate topic name patterns on the broker. Off: clients get complete topic lists, and topic
    /// list watchers are unavailable.
    enable_broker_side_subscription_pattern_evaluation: bool = true,
    "enableBrokerSideSubscriptionPatternEvaluation", dynamic;

    /// Notify clients with a topic pattern when topics are created and deleted, so that they do not
    /// have to poll.
    enable_broker_topic_list_watcher: bool = true,
    "enableBrokerTopicListWatcher", dynamic;

    /// Maximum length of a topic name pattern that the broker evaluates, not counting the
    /// `persistent://` prefix.
    subscription_pattern_max_length: u64 = 50,
    "subscriptionPatternMaxLength" in 1..=1000 as "characters", dynamic;
    /// Check an exclusive or failover consumer's permits before every entry. Off: permits are
    /// converted to a number of entries using the average batch size, and those entries may
    /// overdraw the permits.
    precise_dispatcher_flow_control: bool = false,
    "preciseDispatcherFlowControl", dynamic;

    /// Delay between a change of a failover subscription's active consumer and the first delivery
    /// to the new consumer. 0: no delay.
    active_consumer_failover_delay_time_millis: u64 = 1000,
    "activeConsumerFailoverDelayTimeMillis" in 0..=3600000 as "milliseconds", dynamic;

    /// Choose a failover subscription's active consumer by consistent hashing on partitions too,
    /// instead of by partition index.
    active_consumer_failover_consistent_hashing: bool = false,
    "activeConsumerFailoverConsistentHashing", dynamic;

    /// Enable Key_Shared subscriptions.
    subscription_key_shared_enable: bool = true,
    "subscriptionKeySharedEnable", dynamic;

    /// Assign the keys of a Key_Shared subscription by consistent hashing. Off: each new consumer
    /// gets half of the largest hash range. A change applies to subscriptions that get their first
    /// consumer afterwards.
    subscription_key_shared_use_consistent_hashing: bool = true,
    "subscriptionKeySharedUseConsistentHashing", dynamic;

    /// Number of points per consumer on the consistent hash ring. More points distribute keys more
    /// evenly, but make joining and leaving more expensive.
    subscription_key_shared_consistent_hashing_replica_points: u64 = 100,
    "subscriptionKeySharedConsistentHashingReplicaPoints" in 1..=10000 as "points", dynamic;

    /// Maximum number of entries, per consumer, that a Key_Shared subscription holds back for
    /// blocked consumers while it reads ahead. Each uses about 150 bytes. 0: no limit per consumer.
    key_shared_look_ahead_msg_in_replay_threshold_per_consumer: u64 = 4000,
    "keySharedLookAheadMsgInReplayThresholdPerConsumer" in 0..=1000000 as "entries", dynamic;

    /// Maximum total number of entries that a Key_Shared subscription holds back for blocked
    /// consumers while it reads ahead. 0: no limit per subscription. If both look-ahead limits are
    /// 0, the limits on unacknowledged messages apply.
    key_shared_look_ahead_msg_in_replay_threshold_per_subscription: u64 = 40000,
    "keySharedLookAheadMsgInReplayThresholdPerSubscription" in 0..=1000000 as "entries", dynamic;

    /// Allow clients to start transactions. Off: open transactions still finish, at the latest when
    /// they time out.
    transaction_coordinator_enabled: bool = true,
    "transactionCoordinatorEnabled";

    /// Maximum number of open transactions in each of the 16 coordinators. 0, or more than 10,000,
    /// means 10,000. An extra quarter is reserved for roles with few open transactions.
    max_active_transactions_per_coordinator: u64 = 0,
    "maxActiveTransactionsPerCoordinator" in 0..=9223372036854775807 as "transactions";
}}}
