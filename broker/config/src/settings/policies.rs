//! The broker's defaults for backlog quotas, dispatch rates and other policies of namespaces and
//! topics.

macro_rules! policies { ($($before:tt)*) => { settings! { $($before)*
    /// Check backlog quotas periodically. Off: quotas only reject new producers.
    backlog_quota_check_enabled: bool = true,
    "backlogQuotaCheckEnabled", dynamic;

    /// How often backlogs are compared with their quotas. 0: every second.
    backlog_quota_check_interval_in_seconds: u64 = 60,
    "backlogQuotaCheckIntervalInSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Backlog quota of each topic by size, unless a policy sets one. 0 or less: none.
    backlog_quota_default_limit_bytes: Threshold<u64> = Threshold(None),
    "backlogQuotaDefaultLimitBytes" in 0..=9223372036854775807 as "bytes", dynamic;

    /// Backlog quota of each topic by size, in GiB. If greater than 0, it overrides
    /// backlogQuotaDefaultLimitBytes.
    backlog_quota_default_limit_gb: Threshold<f64> = Threshold(None),
    "backlogQuotaDefaultLimitGB" in 0..=4294967295 as "GiB", dynamic;

    /// Backlog quota of each topic by the age of its oldest message, unless a policy sets one. 0 or
    /// less: none.
    backlog_quota_default_limit_second: Threshold<u64> = Threshold(None),
    "backlogQuotaDefaultLimitSecond" in 0..=2147483647 as "seconds", dynamic;

    /// Action to take when a backlog reaches one of the default quotas.
    backlog_quota_default_retention_policy: QuotaPolicy = QuotaPolicy::Hold,
    "backlogQuotaDefaultRetentionPolicy", dynamic;

    /// Maximum number of messages that the whole broker delivers per second. 0 or less: no limit.
    dispatch_throttling_rate_in_msg: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRateInMsg" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes that the whole broker delivers per second. 0 or less: no limit.
    dispatch_throttling_rate_in_byte: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRateInByte" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Maximum number of messages that one topic delivers per second, unless a policy sets a rate.
    /// 0 or less: no limit.
    dispatch_throttling_rate_per_topic_in_msg: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerTopicInMsg" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes that one topic delivers per second, unless a policy sets a rate. 0
    /// or less: no limit.
    dispatch_throttling_rate_per_topic_in_byte: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerTopicInByte" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Maximum number of messages that one subscription delivers per second, unless a policy sets a
    /// rate. 0 or less: no limit.
    dispatch_throttling_rate_per_subscription_in_msg: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerSubscriptionInMsg" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes that one subscription delivers per second, unless a policy sets a
    /// rate. 0 or less: no limit.
    dispatch_throttling_rate_per_subscription_in_byte: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerSubscriptionInByte" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Add a topic's publish rate to the default dispatch rate limits of the topic and its
    /// subscriptions.
    dispatch_throttling_rate_relative_to_publish_rate: bool = false,
    "dispatchThrottlingRateRelativeToPublishRate", dynamic;

    /// Count a batch as one message for dispatch rate limits.
    dispatch_throttling_on_batch_message_enabled: bool = false,
    "dispatchThrottlingOnBatchMessageEnabled", dynamic;

    /// Apply dispatch rate limits also to subscriptions that have caught up.
    dispatch_throttling_on_non_backlog_consumer_enabled: bool = true,
    "dispatchThrottlingOnNonBacklogConsumerEnabled", dynamic;

    /// A subscription with fewer unread entries than this counts as caught up.
    managed_ledger_cursor_backlogged_threshold: Threshold<u64> = Threshold(Some(1000)),
    "managedLedgerCursorBackloggedThreshold" in 0..=9223372036854775807 as "entries", dynamic;

    /// Maximum number of times that one consumer may subscribe to a topic per period, unless a
    /// policy sets a rate. 0 or less: no limit.
    subscribe_throttling_rate_per_consumer: Threshold<u64> = Threshold(Some(0)),
    "subscribeThrottlingRatePerConsumer" in 0..=2147483647, dynamic;

    /// The period of subscribeThrottlingRatePerConsumer.
    subscribe_rate_period_per_consumer_in_second: u32 = 30,
    "subscribeRatePeriodPerConsumerInSecond" in 0..=2147483647 as "seconds", dynamic;

    /// The allowed subscription types, unless a policy overrides them.
    subscription_types_enabled: SubTypes = SubTypes::ALL,
    "subscriptionTypesEnabled", dynamic;

    /// Allow clients to register new schemas, unless a namespace policy overrides this.
    is_allow_auto_update_schema_enabled: bool = true,
    "isAllowAutoUpdateSchemaEnabled", dynamic;

    /// Reject producers without a schema on every topic that has a schema.
    is_schema_validation_enforced: bool = false,
    "isSchemaValidationEnforced", dynamic;
} } }
