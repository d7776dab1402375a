//! The settings that the engine uses, each declared once. `vela_config` documents them for operators.

use std::sync::Arc;

use crate::access::authentication::ProxyRoles;
use crate::access::authorization::Authorizer;
use crate::listeners::Listeners;
use crate::metadata::MessageAndByteRate;
use vela_config::{self as config, Interceptors, Switch};
use vela_metadata::policy::AppliedPolicies;

/// The hard limit on a transaction coordinator's open transactions, regardless of
/// `maxActiveTransactionsPerCoordinator`.
const ACTIVE_TRANSACTIONS_MAX: u64 = 10_000;

/// How throttling treats frames that have already been read from the socket.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum PublishThrottleMode {
    /// Frames that were already read wait in order while the connection is throttled, which is
    /// checked again after each frame.
    Frame,
    /// All frames already read reach their topics, and throttling acts on the next socket read. One
    /// read may exceed a publish rate or a buffer limit, and the next read waits until the excess
    /// is paid off.
    Read,
}

/// Declares the engine's settings: name, type, and how each is derived from the configuration.
macro_rules! settings {
    ($settings:ident; $( $(#[doc = $doc:literal])+ $name:ident: $type:ty = $value:expr, )+) => {
        /// The engine's part of the settings; names are Pulsar's, in Rust's spelling.
        #[derive(Clone, Debug)]
        pub struct Settings {
            $( $(#[doc = $doc])+ pub $name: $type, )+
        }

        impl From<&config::Settings> for Settings {
            fn from($settings: &config::Settings) -> Self {
                Settings {
                    $( $name: $value, )+
                }
            }
        }
    };
}

settings! {
    settings;

    /// Prefix of generated producer names.
    cluster_name: String = settings.cluster_name.clone(),
    /// The broker-level default policies, which apply where neither a topic nor its namespace sets
    /// any.
    policies: AppliedPolicies = AppliedPolicies::of(settings),
    /// Whether the operator has turned the broker's retention off, instead of leaving it unset.
    retention_is_stated: bool = [
        ("defaultRetentionTimeInMinutes", settings.default_retention_time_in_minutes),
        ("defaultRetentionSizeInMB", settings.default_retention_size_in_mb),
    ].iter().any(|(name, limit)| *limit == 0 && is_stated(settings, name)),
    /// Whether the operator has set `brokerDeleteInactiveTopicsEnabled`, instead of leaving it unset.
    inactive_deletion_is_stated: bool = is_stated(settings, "brokerDeleteInactiveTopicsEnabled"),
    /// The authorizer; `None` if authorization is disabled.
    authorizer: Option<Authorizer> = Authorizer::of(settings),
    /// Largest message, bytes.
    max_message_size: u32 = to_u32(settings.max_message_size),
    /// Connections must authenticate.
    authentication_enabled: bool = settings.authentication_enabled,
    /// How long a client may take to answer an authentication challenge, in milliseconds; 0
    /// disables expiry checks.
    authentication_refresh_check_ms: u64 = settings.authentication_refresh_check_seconds.saturating_mul(1000),
    /// The credentials that a proxy forwards are verified.
    authenticate_original_auth_data: bool = settings.authenticate_original_auth_data,
    /// The roles that may act for other clients.
    proxy_roles: ProxyRoles = settings.into(),
    /// Interval between keep-alive checks, in seconds; 0 disables them.
    keep_alive_interval_seconds: u32 = to_u32(settings.keep_alive_interval_seconds),
    /// How long the connection that holds a contested producer or consumer name may take to answer
    /// a PING, in milliseconds. With 0, the new client fails immediately.
    connection_liveness_check_timeout_millis: u32 =
        to_u32(settings.connection_liveness_check_timeout_millis),
    /// Number of unanswered SENDs at which a connection is throttled. The connection resumes at
    /// half of this number.
    max_pending_publish_requests_per_connection: u32 =
        to_u32(settings.max_pending_publish_requests_per_connection),
    /// Whether a connection with an unwritable socket stops reading requests once its output
    /// exceeds the high water mark (PIP-434).
    pause_receiving_if_unwritable: bool =
        settings.pulsar_channel_pause_receiving_requests_if_unwritable,
    /// The high water mark: the pending output, in bytes, at which a connection with an unwritable
    /// socket is paused.
    write_buffer_high_water_mark: u32 =
        to_u32(settings.pulsar_channel_write_buffer_high_water_mark),
    /// The low water mark: the pending output, in bytes, at which a paused connection resumes.
    write_buffer_low_water_mark: u32 = to_u32(settings.pulsar_channel_write_buffer_low_water_mark),
    /// How long a connection's requests are rate limited after it resumes, in milliseconds; 0
    /// disables this cooldown.
    pause_receiving_cooldown_ms: u32 = to_u32(settings.pulsar_channel_pause_receiving_cooldown_ms),
    /// Number of requests allowed per rate limit period during the cooldown after a paused
    /// connection resumes (PIP-434).
    pause_receiving_cooldown_permits: u32 =
        to_u32(settings.pulsar_channel_pause_receiving_cooldown_rate_limit_permits),
    /// Length of the rate limit period during the cooldown after a paused connection resumes
    /// (PIP-434), in milliseconds.
    pause_receiving_cooldown_period_ms: u32 =
        to_u32(settings.pulsar_channel_pause_receiving_cooldown_rate_limit_period_ms),
    /// Bytes of unanswered SENDs at which connections wait, over all cores; 0 or less = no limit.
    max_message_publish_buffer_bytes: i64 = 0,
    /// Whether a connection that exceeds its share of the unanswered SEND bytes is throttled until
    /// its own SENDs are answered.
    memory_fairness: bool = settings.memory_fairness == Switch::On,
    /// How throttling treats frames that have already been read from the socket.
    publish_pacing: PublishThrottleMode = PublishThrottleMode::Frame,
    /// Maximum size of a core's part of the memory pool for outgoing deliveries, in bytes. Only
    /// simulations lower it.
    output_pool_max_bytes: u64 = 1 << 40,
    /// Publish rate of the whole broker, messages per second; 0 = no limit.
    broker_publisher_throttling_max_message_rate: u64 =
        settings.broker_publisher_throttling_max_message_rate,
    /// Publish rate of the whole broker in bytes per second.
    broker_publisher_throttling_max_byte_rate: u64 =
        settings.broker_publisher_throttling_max_byte_rate,
    /// Persistent topics are served.
    enable_persistent_topics: bool = settings.enable_persistent_topics,
    /// Non-persistent topics are served.
    enable_non_persistent_topics: bool = settings.enable_non_persistent_topics,
    /// Unanswered SENDs of a connection to non-persistent topics beyond which more are dropped.
    max_concurrent_non_persistent_message_per_connection: u32 =
        to_u32(settings.max_concurrent_non_persistent_message_per_connection),
    /// Whether inactive topics are closed instead of deleted. This takes precedence over policies.
    broker_close_inactive_topics_enabled: bool = settings.broker_close_inactive_topics_enabled,
    /// The interval of the check for inactive topics, milliseconds.
    broker_delete_inactive_topics_frequency_ms: u64 =
        settings.broker_delete_inactive_topics_frequency_seconds.saturating_mul(1000),
    /// Entries that an analysis of a backlog reads at most.
    subscription_backlog_scan_max_entries: u64 = settings.subscription_backlog_scan_max_entries,
    /// The interval of the check for topics to compact, milliseconds; 0 = never.
    compaction_monitor_interval_ms: u64 =
        settings.broker_service_compaction_monitor_interval_in_seconds.saturating_mul(1000),
    /// Memory for keys, in bytes, at which a compaction pass stops reading further entries.
    compaction_key_memory: u64 = settings.compaction_key_memory_mb.saturating_mul(1 << 20),
    /// Compaction keeps messages without a key.
    topic_compaction_retain_null_key: bool = settings.topic_compaction_retain_null_key,
    /// The interval of the check for expired messages, milliseconds.
    message_expiry_check_interval_ms: u64 =
        interval_ms(settings.message_expiry_check_interval_in_minutes),
    /// The interval of the check for expired subscriptions, milliseconds.
    subscription_expiry_check_interval_ms: u64 =
        interval_ms(settings.subscription_expiry_check_interval_in_minutes),
    /// How long policies that an earlier version stored without enforcing them are suspended, milliseconds.
    policy_grace_ms: u64 = settings.policy_grace_minutes.saturating_mul(60_000),
    /// How often backlog quotas are checked, milliseconds; `None` = only when a producer opens.
    backlog_quota_check_interval_ms: Option<u64> = settings
        .backlog_quota_check_enabled
        .then_some(settings.backlog_quota_check_interval_in_seconds.max(1) * 1000),
    /// Subscriptions may be replicated.
    enable_replicated_subscriptions: bool = settings.enable_replicated_subscriptions,
    /// The time between two snapshots for replicated subscriptions.
    replicated_subscriptions_snapshot_frequency_millis: u64 = settings.replicated_subscriptions_snapshot_frequency_millis,
    /// The time, in seconds, after which an unanswered snapshot request for replicated
    /// subscriptions may be repeated.
    replicated_subscriptions_snapshot_timeout_seconds: u64 = settings.replicated_subscriptions_snapshot_timeout_seconds,
    /// The position in a topic at which a new replicator begins.
    replication_start_at: config::ReplicationStart = settings.replication_start_at,
    /// Dispatch rate of the whole broker, per second.
    dispatch_throttling_rate: MessageAndByteRate = MessageAndByteRate {
        messages: settings.dispatch_throttling_rate_in_msg.get(),
        bytes: settings.dispatch_throttling_rate_in_byte.get(),
    },
    /// Dispatch rates count a batch as one message.
    dispatch_throttling_on_batch_message_enabled: bool = settings.dispatch_throttling_on_batch_message_enabled,
    /// Dispatch rates also limit subscriptions that have caught up.
    dispatch_throttling_on_non_backlog_consumer_enabled: bool =
        settings.dispatch_throttling_on_non_backlog_consumer_enabled,
    /// A subscription with fewer unread entries than this counts as caught up.
    managed_ledger_cursor_backlogged_threshold: u64 = settings.managed_ledger_cursor_backlogged_threshold.get(),
    /// The broker entry metadata that is stored with each entry.
    broker_entry_metadata: Interceptors = Interceptors::of(settings),
    /// Consumers that support broker entry metadata receive it.
    exposing_broker_entry_metadata_to_client_enabled: bool =
        settings.exposing_broker_entry_metadata_to_client_enabled,
    /// Most partitions of a new topic; 0 = no limit.
    max_partitions: u32 = u32::try_from(settings.max_num_partitions_per_partitioned_topic).unwrap_or(0),
    /// The limit of unacknowledged messages for the whole broker, each core having its part; 0 = off.
    max_unacked_messages_per_broker: u32 = to_u32(settings.max_unacked_messages_per_broker),
    /// The fraction of `maxUnackedMessagesPerBroker` up to which a subscription keeps receiving
    /// messages while the broker is at that limit.
    max_unacked_messages_per_subscription_on_broker_blocked: f64 =
        settings.max_unacked_messages_per_subscription_on_broker_blocked,
    /// Parts of batches can be acknowledged.
    acknowledgment_at_batch_index_level_enabled: bool =
        settings.acknowledgment_at_batch_index_level_enabled,
    /// The interval of the check for ledgers to close or remove, milliseconds.
    retention_check_interval_ms: u64 = settings.retention_check_interval_in_seconds.max(1) * 1000,
    /// The interval of a shard's check for write-ahead log files to delete or rewrite, in
    /// milliseconds.
    segment_cleaning_interval_ms: u64 = settings.segment_cleaning_interval_seconds * 1000,
    /// The read rate limit of a shard's background jobs that sort log entries into tables and merge
    /// tables, in bytes per second; 0 disables these jobs.
    segment_cleaning_bytes_per_second: u64 = settings.segment_cleaning_rate_mb << 20,
    /// Number of entries at which a ledger is closed.
    managed_ledger_max_entries_per_ledger: u32 =
        to_u32(settings.managed_ledger_max_entries_per_ledger),
    /// Age at which a ledger is closed, milliseconds.
    managed_ledger_max_ledger_rollover_time_ms: u64 =
        settings.managed_ledger_max_ledger_rollover_time_minutes.saturating_mul(60_000),
    /// Size at which a ledger is closed, bytes.
    managed_ledger_max_size_per_ledger: u64 =
        settings.managed_ledger_max_size_per_ledger_mbytes.saturating_mul(1 << 20),
    /// Maximum number of producers and consumers per connection; 0 means no limit.
    max_clients_per_connection: u32 = to_u32(settings.max_clients_per_connection),
    /// Maximum number of concurrent producers on a topic from one address; 0 means no limit.
    max_same_address_producers_per_topic: u32 =
        to_u32(settings.max_same_address_producers_per_topic),
    /// Maximum number of concurrent consumers on a topic from one address; 0 means no limit.
    max_same_address_consumers_per_topic: u32 =
        to_u32(settings.max_same_address_consumers_per_topic),
    /// Total number of key buckets (hash ranges that let several consumers share one segment),
    /// which are divided among the segments of a new scalable topic.
    scalable_topic_entry_bucket_budget: u32 = to_u32(settings.scalable_topic_entry_bucket_budget),
    /// Whether delayed messages that are due within the delayed delivery tick time are also held
    /// back, so that none is delivered early.
    is_delayed_delivery_deliver_at_time_strict: bool =
        settings.is_delayed_delivery_deliver_at_time_strict,
    /// The age of a delayed message counts from its delivery time.
    ttl_from_delivery_time: bool = settings.ttl_from_delivery_time,
    /// A lost connection raises the redelivery count of the message that its consumer was working on.
    count_lost_deliveries: bool = settings.count_lost_deliveries,
    /// The policies of namespaces and topics are not applied.
    ignores_policies: bool = settings.ignores_policies,
    /// Whether the JMS message selectors of subscriptions and consumers are applied.
    selectors_enabled: bool = settings.entry_filter_names.0.iter().any(|it| it == "jms"),
    /// Maximum number of a subscription's delayed entries tracked in memory. Later entries are read
    /// again when their delivery time approaches.
    delayed_delivery_max_entries_in_memory: u32 = 65_536,
    /// Producer names that deduplication remembers per topic.
    broker_deduplication_max_number_of_producers: u32 =
        to_u32(settings.broker_deduplication_max_number_of_producers),
    /// How long deduplication remembers a disconnected producer, in milliseconds.
    broker_deduplication_producer_inactivity_timeout_ms: u64 =
        settings.broker_deduplication_producer_inactivity_timeout_minutes.saturating_mul(60_000),
    /// Clients may begin transactions.
    transaction_coordinator_enabled: bool = settings.transaction_coordinator_enabled,
    /// Maximum number of open transactions per transaction coordinator.
    max_active_transactions_per_coordinator: usize =
        match settings.max_active_transactions_per_coordinator {
            most @ 1..ACTIVE_TRANSACTIONS_MAX => most,
            _ => ACTIVE_TRANSACTIONS_MAX,
        } as usize,
    /// Maximum size of a consumer's metadata (keys and values), in bytes.
    max_consumer_metadata_size: u32 = to_u32(settings.max_consumer_metadata_size),
    /// Maximum number of entries that a Shared consumer receives before round-robin dispatch moves
    /// to the next consumer.
    dispatcher_max_round_robin_batch_size: u32 =
        to_u32(settings.dispatcher_max_round_robin_batch_size),
    /// Whether the broker applies topic name patterns. Otherwise clients get unfiltered lists, and
    /// topic list watchers are unavailable.
    enable_broker_side_subscription_pattern_evaluation: bool =
        settings.enable_broker_side_subscription_pattern_evaluation,
    /// Clients may watch topic lists.
    enable_broker_topic_list_watcher: bool = settings.enable_broker_topic_list_watcher,
    /// Maximum length of a topic pattern that the broker applies, in characters.
    subscription_pattern_max_length: u32 = to_u32(settings.subscription_pattern_max_length),
    /// For Exclusive and Failover subscriptions: whether permits are checked before every entry,
    /// instead of once per group of consecutive entries.
    precise_dispatcher_flow_control: bool = settings.precise_dispatcher_flow_control,
    /// Delay before a Failover subscription's new active consumer receives messages, in
    /// milliseconds.
    active_consumer_failover_delay_time_millis: u64 =
        settings.active_consumer_failover_delay_time_millis,
    /// Whether Failover subscriptions on partitions also choose the active consumer by consistent
    /// hashing, instead of by partition index.
    active_consumer_failover_consistent_hashing: bool =
        settings.active_consumer_failover_consistent_hashing,
    /// Key_Shared subscriptions are served.
    subscription_key_shared_enable: bool = settings.subscription_key_shared_enable,
    /// The keys of Key_Shared subscriptions are assigned by consistent hashing, not by halving ranges.
    subscription_key_shared_use_consistent_hashing: bool =
        settings.subscription_key_shared_use_consistent_hashing,
    /// Number of points per consumer on the consistent hash ring.
    subscription_key_shared_consistent_hashing_replica_points: u32 =
        to_u32(settings.subscription_key_shared_consistent_hashing_replica_points),
    /// Number of entries per consumer that may wait in a Key_Shared subscription's replay queue
    /// while reading continues; 0 = no limit.
    key_shared_look_ahead_msg_in_replay_threshold_per_consumer: u32 =
        to_u32(settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer),
    /// Number of entries that may wait in a Key_Shared subscription's replay queue, over all its
    /// consumers, while reading continues.
    key_shared_look_ahead_msg_in_replay_threshold_per_subscription: u32 =
        to_u32(settings.key_shared_look_ahead_msg_in_replay_threshold_per_subscription),
    /// For tests: a topic is unloaded as soon as it can be.
    unload_topics_at_once: bool = settings.fault_unload_topics,
    /// Bytes written to a shard's log between two checkpoints of the shard's state.
    checkpoint_interval_bytes: u64 = 128 << 20,
    /// Bytes of a shard's state checkpoint that a core encodes per millisecond. Encoding this much
    /// takes about a seventh of a millisecond.
    checkpoint_bytes_per_ms: usize = 64 << 10,
    /// Minimum number of a shard's unloaded topics for which moving their state from memory to a
    /// file (a catalog) is worthwhile.
    catalog_topics_min: usize = if settings.fault_unload_topics { 1 } else { 1024 },
}

impl Settings {
    /// For tests: if `on`, unloads each topic as soon as possible, as `faultUnloadTopics` does.
    pub fn unload_at_once(&mut self, on: bool) {
        if on {
            (self.unload_topics_at_once, self.catalog_topics_min) = (true, 1);
        }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings::from(&config::Settings::default())
    }
}

fn is_stated(settings: &config::Settings, name: &str) -> bool {
    settings.sources.of(name) != config::Source::Default
}

/// Converts the interval of a periodic check from minutes to milliseconds; 0 minutes means every
/// second.
fn interval_ms(minutes: u64) -> u64 {
    minutes.saturating_mul(60_000).max(1000)
}

fn to_u32(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

/// The addresses that lookups return.
#[derive(Clone, Debug, Default)]
pub struct ServiceAddress {
    /// Host name or address given to clients; `None` = the address they already use.
    pub advertised: Option<String>,
    /// The binary protocol port that all cores share; 0 if disabled.
    pub port: u16,
    /// The binary protocol port with TLS; 0 if disabled.
    pub port_tls: u16,
    /// The dedicated port of each core, indexed by core. If empty, lookups return the shared port.
    pub core_ports: Vec<u16>,
    /// The advertised listeners: further addresses, by the listener name that a client gives.
    pub listeners: Arc<Listeners>,
}
