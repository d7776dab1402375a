//! The settings that the engine uses, each declared once. `vela_config` documents them for operators.

use std::sync::Arc;

use super::authentication::ProxyRoles;
use super::authorization::Authorizer;
use super::listeners::Listeners;
use super::metadata::Rate;
use vela_config::{self as config, Interceptors, Switch};
use vela_metadata::policy::AppliedPolicies;

/// Open transactions of a coordinator, whatever `maxActiveTransactionsPerCoordinator` says.
const ACTIVE_TRANSACTIONS_MAX: u64 = 10_000;

/// What a throttle does with frames that have been read.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum PublishPacing {
    /// The frames wait in order; the throttle is checked again after each.
    Frame,
    /// The frames all reach their topics; the throttle acts on the next read. One read may exceed a rate or a bound,
    /// and the excess becomes debt.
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
    /// The policies of a topic for which neither it nor its namespace sets any.
    policies: AppliedPolicies = AppliedPolicies::of(settings),
    /// `None` = authorization is off.
    authorizer: Option<Authorizer> = Authorizer::of(settings),
    /// Largest message, bytes.
    max_message_size: u32 = to_u32(settings.max_message_size),
    /// Connections must authenticate.
    authentication_enabled: bool = settings.authentication_enabled,
    /// How long the answer to a challenge may take, milliseconds; 0 = expiry is not checked.
    authentication_refresh_check_ms: u64 = settings.authentication_refresh_check_seconds.saturating_mul(1000),
    /// The credentials that a proxy forwards are verified.
    authenticate_original_auth_data: bool = settings.authenticate_original_auth_data,
    /// The roles that may act for other clients.
    proxy_roles: ProxyRoles = settings.into(),
    /// Between keep-alive checks, seconds; 0 = off.
    keep_alive_interval_seconds: u32 = to_u32(settings.keep_alive_interval_seconds),
    /// How long the holder of a contested name may take to answer a PING, milliseconds; 0 = the newcomer fails at once.
    connection_liveness_check_timeout_millis: u32 =
        to_u32(settings.connection_liveness_check_timeout_millis),
    /// Unanswered SENDs of a connection at which its frames wait; they resume at half of it.
    max_pending_publish_requests_per_connection: u32 =
        to_u32(settings.max_pending_publish_requests_per_connection),
    /// A connection whose socket takes no more reads no requests above the high mark (PIP-434).
    pause_receiving_if_unwritable: bool =
        settings.pulsar_channel_pause_receiving_requests_if_unwritable,
    /// The high mark of a connection's output, in bytes.
    write_buffer_high_water_mark: u32 =
        to_u32(settings.pulsar_channel_write_buffer_high_water_mark),
    /// Output at which the connection resumes, bytes.
    write_buffer_low_water_mark: u32 = to_u32(settings.pulsar_channel_write_buffer_low_water_mark),
    /// How long its requests are rate limited after that, milliseconds; 0 = not at all.
    pause_receiving_cooldown_ms: u32 = to_u32(settings.pulsar_channel_pause_receiving_cooldown_ms),
    /// Requests in each period of that time.
    pause_receiving_cooldown_permits: u32 =
        to_u32(settings.pulsar_channel_pause_receiving_cooldown_rate_limit_permits),
    /// The period, milliseconds.
    pause_receiving_cooldown_period_ms: u32 =
        to_u32(settings.pulsar_channel_pause_receiving_cooldown_rate_limit_period_ms),
    /// Bytes of unanswered SENDs at which connections wait, over all cores; 0 or less = no limit.
    max_message_publish_buffer_bytes: i64 = 0,
    /// Connections with more than their share of the unanswered SENDs wait for their own.
    memory_fairness: bool = settings.memory_fairness == Switch::On,
    /// What throttles do with frames that have been read.
    publish_pacing: PublishPacing = PublishPacing::Frame,
    /// The largest pool of output of a core, in bytes. Only simulations lower it.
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
    /// Inactive topics are closed and never deleted. This wins over policies.
    broker_close_inactive_topics_enabled: bool = settings.broker_close_inactive_topics_enabled,
    /// The interval of the check for inactive topics, milliseconds.
    broker_delete_inactive_topics_frequency_ms: u64 =
        settings.broker_delete_inactive_topics_frequency_seconds.saturating_mul(1000),
    /// Entries that an analysis of a backlog reads at most.
    subscription_backlog_scan_max_entries: u64 = settings.subscription_backlog_scan_max_entries,
    /// The interval of the check for topics to compact, milliseconds; 0 = never.
    compaction_monitor_interval_ms: u64 =
        settings.broker_service_compaction_monitor_interval_in_seconds.saturating_mul(1000),
    /// Bytes of keys at which a pass of compaction reads no further.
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
    /// After this time an unanswered request for a snapshot may be repeated.
    replicated_subscriptions_snapshot_timeout_seconds: u64 = settings.replicated_subscriptions_snapshot_timeout_seconds,
    /// Where a new replicator begins.
    replication_start_at: config::ReplicationStart = settings.replication_start_at,
    /// Dispatch rate of the whole broker, per second.
    dispatch_throttling_rate: Rate = Rate {
        messages: settings.dispatch_throttling_rate_in_msg.get(),
        bytes: settings.dispatch_throttling_rate_in_byte.get(),
    },
    /// Dispatch rates count a batch as one message.
    dispatch_throttling_on_batch_message_enabled: bool = settings.dispatch_throttling_on_batch_message_enabled,
    /// Dispatch rates also limit subscriptions that have caught up.
    dispatch_throttling_on_non_backlog_consumer_enabled: bool =
        settings.dispatch_throttling_on_non_backlog_consumer_enabled,
    /// A subscription with fewer unread entries has caught up.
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
    /// The fraction of that limit up to which a subscription keeps reading while the broker is at the limit.
    max_unacked_messages_per_subscription_on_broker_blocked: f64 =
        settings.max_unacked_messages_per_subscription_on_broker_blocked,
    /// Parts of batches can be acknowledged.
    acknowledgment_at_batch_index_level_enabled: bool =
        settings.acknowledgment_at_batch_index_level_enabled,
    /// The interval of the check for ledgers to close or remove, milliseconds.
    retention_check_interval_ms: u64 = settings.retention_check_interval_in_seconds.max(1) * 1000,
    /// The interval of a shard's check for segments to drop or clean, milliseconds.
    segment_cleaning_interval_ms: u64 = settings.segment_cleaning_interval_seconds * 1000,
    /// The read rate of a shard's sorts and merges; 0 = none is made.
    segment_cleaning_bytes_per_second: u64 = settings.segment_cleaning_rate_mb << 20,
    /// Entries at which a ledger is closed.
    managed_ledger_max_entries_per_ledger: u32 =
        to_u32(settings.managed_ledger_max_entries_per_ledger),
    /// Age at which a ledger is closed, milliseconds.
    managed_ledger_max_ledger_rollover_time_ms: u64 =
        settings.managed_ledger_max_ledger_rollover_time_minutes.saturating_mul(60_000),
    /// Size at which a ledger is closed, bytes.
    managed_ledger_max_size_per_ledger: u64 =
        settings.managed_ledger_max_size_per_ledger_mbytes.saturating_mul(1 << 20),
    /// Producers and consumers of one connection; 0 = no limit.
    max_clients_per_connection: u32 = to_u32(settings.max_clients_per_connection),
    /// Producers of a topic at once from one address; 0 = no limit.
    max_same_address_producers_per_topic: u32 =
        to_u32(settings.max_same_address_producers_per_topic),
    /// Consumers of a topic at once from one address; 0 = no limit.
    max_same_address_consumers_per_topic: u32 =
        to_u32(settings.max_same_address_consumers_per_topic),
    /// Buckets that the segments of a new scalable topic share.
    scalable_topic_entry_bucket_budget: u32 = to_u32(settings.scalable_topic_entry_bucket_budget),
    /// Messages that come due within the tick time of delayed delivery are kept back, too.
    is_delayed_delivery_deliver_at_time_strict: bool =
        settings.is_delayed_delivery_deliver_at_time_strict,
    /// The age of a delayed message counts from its delivery time.
    ttl_from_delivery_time: bool = settings.ttl_from_delivery_time,
    /// A lost connection raises the redelivery count of the message that its consumer was working on.
    count_lost_deliveries: bool = settings.count_lost_deliveries,
    /// The policies of namespaces and topics are not applied.
    ignores_policies: bool = settings.ignores_policies,
    /// The selectors of subscriptions and consumers are applied.
    selectors_enabled: bool = settings.entry_filter_names.0.iter().any(|it| it == "jms"),
    /// Delayed entries of a subscription that wait in memory; later ones are read again when their time is near.
    delayed_delivery_max_entries_in_memory: u32 = 65_536,
    /// Producer names that deduplication remembers per topic.
    broker_deduplication_max_number_of_producers: u32 =
        to_u32(settings.broker_deduplication_max_number_of_producers),
    /// How long it remembers one that is not connected, milliseconds.
    broker_deduplication_producer_inactivity_timeout_ms: u64 =
        settings.broker_deduplication_producer_inactivity_timeout_minutes.saturating_mul(60_000),
    /// Clients may begin transactions.
    transaction_coordinator_enabled: bool = settings.transaction_coordinator_enabled,
    /// Transactions that a coordinator has open at once.
    max_active_transactions_per_coordinator: usize =
        match settings.max_active_transactions_per_coordinator {
            most @ 1..ACTIVE_TRANSACTIONS_MAX => most,
            _ => ACTIVE_TRANSACTIONS_MAX,
        } as usize,
    /// Metadata of a consumer (names and values), bytes.
    max_consumer_metadata_size: u32 = to_u32(settings.max_consumer_metadata_size),
    /// Entries a Shared consumer gets in one turn.
    dispatcher_max_round_robin_batch_size: u32 =
        to_u32(settings.dispatcher_max_round_robin_batch_size),
    /// Patterns of topic names are applied here; else clients get whole lists and there are no watchers.
    enable_broker_side_subscription_pattern_evaluation: bool =
        settings.enable_broker_side_subscription_pattern_evaluation,
    /// Clients may watch topic lists.
    enable_broker_topic_list_watcher: bool = settings.enable_broker_topic_list_watcher,
    /// Longest pattern that is applied here, characters.
    subscription_pattern_max_length: u32 = to_u32(settings.subscription_pattern_max_length),
    /// Exclusive and Failover: permits are checked before every entry, not once for a run of entries.
    precise_dispatcher_flow_control: bool = settings.precise_dispatcher_flow_control,
    /// From a change of a Failover subscription's active consumer until it is served, milliseconds.
    active_consumer_failover_delay_time_millis: u64 =
        settings.active_consumer_failover_delay_time_millis,
    /// Failover on partitions, too, chooses by a ring of hashes rather than by the partition's index.
    active_consumer_failover_consistent_hashing: bool =
        settings.active_consumer_failover_consistent_hashing,
    /// Key_Shared subscriptions are served.
    subscription_key_shared_enable: bool = settings.subscription_key_shared_enable,
    /// The keys of Key_Shared subscriptions are assigned by consistent hashing, not by halving ranges.
    subscription_key_shared_use_consistent_hashing: bool =
        settings.subscription_key_shared_use_consistent_hashing,
    /// Points of a consumer on the ring of hashes.
    subscription_key_shared_consistent_hashing_replica_points: u32 =
        to_u32(settings.subscription_key_shared_consistent_hashing_replica_points),
    /// Entries per consumer that may wait on a Key_Shared subscription while reading continues; 0 = no limit.
    key_shared_look_ahead_msg_in_replay_threshold_per_consumer: u32 =
        to_u32(settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer),
    /// Entries that may wait on a whole Key_Shared subscription while reading continues.
    key_shared_look_ahead_msg_in_replay_threshold_per_subscription: u32 =
        to_u32(settings.key_shared_look_ahead_msg_in_replay_threshold_per_subscription),
    /// For tests: a topic is unloaded as soon as it can be.
    unload_topics_at_once: bool = settings.fault_unload_topics,
    /// Log bytes between two index checkpoints of a shard.
    checkpoint_interval_bytes: u64 = 128 << 20,
    /// Bytes of a checkpoint that a core encodes per millisecond, which takes about a seventh of that time.
    checkpoint_bytes_per_ms: usize = 64 << 10,
    /// Packed topics of a shard that are worth a catalog.
    catalog_topics_min: usize = if settings.fault_unload_topics { 1 } else { 1024 },
}

impl Settings {
    /// For tests: if `on`, does what `faultUnloadTopics` does.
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

/// Converts the interval of a check; 0 minutes = every second.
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
    /// The shared port; 0 = it is off.
    pub port: u16,
    /// The port with TLS; 0 = it is off.
    pub port_tls: u16,
    /// A port of each core's own, by core; empty = lookups answer with the shared port.
    pub core_ports: Vec<u16>,
    /// Other addresses, by the listener that a client names.
    pub listeners: Arc<Listeners>,
}
