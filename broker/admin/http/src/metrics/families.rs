//! Apache Pulsar's topic metrics, with Pulsar's names, labels, units and types. As in Pulsar, even
//! counters are typed as gauges.

use vela_engine::admin::transactions::{TopicTransactionCounts, TxnCoordinatorMetrics};
use vela_engine::admin::{
    BacklogQuotaStats, CompactionStats, DispatchThrottleStats, EntryWriteStats, MetricValues,
};

/// The kind of entity that a metric series describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MetricAggregationLevel {
    Broker,
    Namespace,
    /// Namespace totals, which replace the topic series when topic-level metrics are disabled.
    Sum,
    /// Broker totals that only a scrape without names has, beside those of `Namespace` and `Sum`.
    Anonymous,
    /// Totals of a namespace's idle (unloaded) topics, which have no series of their own.
    Idle,
    Topic,
    Subscription,
    Consumer,
    Producer,
    /// A transaction coordinator.
    Coordinator,
    /// The replication traffic between a topic, or a sum of topics, and one remote cluster.
    Replication,
}

/// A metric value, with its output format.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum MetricNumber {
    /// No value, so the series is omitted.
    None,
    Count(u64),
    Signed(i64),
    /// Written with three decimals, as in Pulsar.
    Rate(f64),
}

/// The definition of a metric family. Families that differ only in a label have the same name, and
/// must be adjacent.
pub(super) struct MetricFamily {
    pub(super) name: &'static str,
    /// The help text, including the unit.
    pub(super) help: &'static str,
    /// The kinds of entity (levels) for which the metric family has series, each with its extra
    /// labels.
    pub(super) series: &'static [(MetricAggregationLevel, &'static str)],
    /// Reads the value from an entity's metrics, given the wall-clock time in milliseconds.
    pub(super) value: fn(&MetricValues, u64) -> MetricNumber,
}

const BROKER: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Broker, "")];
const TOPIC: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Topic, "")];
/// The kinds of series of a metric that is exported per topic, or else as namespace totals.
const TOPICS: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Topic, ""),
    (MetricAggregationLevel::Sum, ""),
];
/// The kinds of series of a metric that is exported per topic or as namespace totals, and also as a
/// total for idle (unloaded) topics.
const STORED: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Topic, ""),
    (MetricAggregationLevel::Sum, ""),
    (MetricAggregationLevel::Idle, ""),
];
const BACKLOG: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Subscription, ""),
    (MetricAggregationLevel::Idle, ""),
];
const SUBSCRIPTION: &[(MetricAggregationLevel, &str)] =
    &[(MetricAggregationLevel::Subscription, "")];
const SUBSCRIPTIONS: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Subscription, ""),
    (MetricAggregationLevel::Sum, ""),
];
const BLOCKED: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Subscription, ""),
    (MetricAggregationLevel::Anonymous, ""),
];
const DELIVERED: &[(MetricAggregationLevel, &str)] = &[
    (MetricAggregationLevel::Subscription, ""),
    (MetricAggregationLevel::Consumer, ""),
    (MetricAggregationLevel::Sum, ""),
];
const CONSUMER: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Consumer, "")];
const PRODUCER: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Producer, "")];
const COORDINATOR: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Coordinator, "")];
const REPLICATION: &[(MetricAggregationLevel, &str)] = &[(MetricAggregationLevel::Replication, "")];
const SUCCEEDED: &[(MetricAggregationLevel, &str)] =
    &[(MetricAggregationLevel::Subscription, ",status=\"succeed\"")];
const BY_SIZE: &str = ",quota_type=\"size\"";
const BY_TIME: &str = ",quota_type=\"time\"";

/// Returns the seconds elapsed since the wall-clock time `at_ms`, or -1 if `at_ms` is 0 (unset).
fn age(at_ms: u64, now_ms: u64) -> MetricNumber {
    let age = now_ms.saturating_sub(at_ms) / 1000;
    match at_ms {
        0 => MetricNumber::Signed(-1),
        _ => MetricNumber::Count(age),
    }
}

/// Returns the average message size in bytes over the last rate window.
fn average(of: &MetricValues) -> MetricNumber {
    MetricNumber::Rate(match of.rate_in > 0.0 {
        true => of.throughput_in / of.rate_in,
        false => 0.0,
    })
}

/// Prefixes a metric name with `pulsar_`, or with `vela_` if the name is preceded by `vela`.
macro_rules! family_name {
    ($name:literal) => {
        concat!("pulsar_", $name)
    };
    (vela $name:literal) => {
        concat!("vela_", $name)
    };
}

macro_rules! families {
    ($($($own:ident)? $name:literal $series:expr, $help:literal, $kind:ident $value:expr;)*) => {
        /// All metric families, in output order.
        pub(super) const FAMILIES: &[MetricFamily] = &[$(MetricFamily {
            name: family_name!($($own)? $name),
            help: $help,
            series: $series,
            value: families!($kind $value),
        },)*];
    };
    (count $value:expr) => {{
        const VALUE: fn(&MetricValues) -> u64 = $value;
        |of, _| MetricNumber::Count(VALUE(of))
    }};
    (rate $value:expr) => {{
        const VALUE: fn(&MetricValues) -> f64 = $value;
        |of, _| MetricNumber::Rate(VALUE(of))
    }};
    // No series for a topic without writes.
    (writes $value:expr) => {{
        const VALUE: fn(&EntryWriteStats) -> MetricNumber = $value;
        |of, _| of.writes.as_deref().map_or(MetricNumber::None, VALUE)
    }};
    // Omit the quota and dispatch rate series for a topic that never had such limits.
    (quota $value:expr) => {{
        const VALUE: fn(&BacklogQuotaStats) -> Option<u64> = $value;
        |of, _| of.quota.as_deref().map_or(MetricNumber::None, |of| VALUE(of).map_or(MetricNumber::Signed(-1), MetricNumber::Count))
    }};
    (throttle $value:expr) => {{
        const VALUE: fn(&DispatchThrottleStats) -> u64 = $value;
        |of, _| of.throttle.as_deref().map_or(MetricNumber::None, |of| MetricNumber::Count(VALUE(of)))
    }};
    // No series for a topic that is not compacted.
    (compaction $value:expr) => {{
        const VALUE: fn(&CompactionStats) -> MetricNumber = $value;
        |of, _| of.compaction.as_deref().map_or(MetricNumber::None, VALUE)
    }};
    // Omit the series for a topic or subscription that was never part of a transaction.
    (transactions $value:expr) => {{
        const VALUE: fn(&TopicTransactionCounts) -> u64 = $value;
        |of, _| of.transactions.as_deref().map_or(MetricNumber::None, |of| MetricNumber::Count(VALUE(of)))
    }};
    (acks $value:expr) => {{
        const VALUE: fn(&TopicTransactionCounts) -> u64 = $value;
        |of, _| of.transactional_acks.as_deref().map_or(MetricNumber::None, |of| MetricNumber::Count(VALUE(of)))
    }};
    (coordinator $value:expr) => {{
        const VALUE: fn(&TxnCoordinatorMetrics) -> u64 = $value;
        |of, _| of.coordinator.as_deref().map_or(MetricNumber::None, |of| MetricNumber::Count(VALUE(of)))
    }};
    (other $value:expr) => { $value };
}

families! {
    "broker_topics_count" BROKER, "Topics of the broker", count |of| of.topics;
    "broker_subscriptions_count" BROKER, "Subscriptions of the broker", count |of| of.subscriptions;
    "broker_producers_count" BROKER, "Connected producers of the broker", count |of| of.producers;
    "broker_consumers_count" BROKER, "Connected consumers of the broker", count |of| of.consumers;
    "broker_rate_in" BROKER, "Messages published to the broker per second, over the last whole minute", rate |of| of.rate_in;
    "broker_rate_out" BROKER, "Messages delivered by the broker per second, over the last whole minute", rate |of| of.rate_out;
    "broker_throughput_in" BROKER, "Bytes published to the broker per second, over the last whole minute", rate |of| of.throughput_in;
    "broker_throughput_out" BROKER, "Bytes delivered by the broker per second, over the last whole minute", rate |of| of.throughput_out;
    "broker_storage_size" BROKER, "Bytes that the topics of the broker store", count |of| of.storage_size;
    "broker_storage_logical_size" BROKER, "Bytes that the topics of the broker store; there are no replicas", count |of| of.storage_size;
    "broker_storage_write_rate" BROKER, "Entries stored per second, over the last whole minute", writes |of| MetricNumber::Rate(of.rate);
    "broker_storage_read_rate" BROKER, "Stored entries delivered per second, over the last whole minute",
        rate |of| of.read_rate;
    "broker_msg_backlog" BROKER, "Entries that subscriptions of the broker have not acknowledged", count |of| of.backlog;
    "broker_in_bytes_total" &[(MetricAggregationLevel::Broker, ",system_topic=\"false\"")], "Bytes published since the start", count |of| of.bytes_in;
    "broker_out_bytes_total" &[(MetricAggregationLevel::Broker, ",system_subscription=\"false\"")], "Bytes delivered since the start", count |of| of.bytes_out;

    "topics_count" &[(MetricAggregationLevel::Namespace, "")], "Topics of the namespace, each partition counted", count |of| of.topics;
    "subscriptions_count" STORED, "Subscriptions", count |of| of.subscriptions;
    "producers_count" TOPICS, "Connected producers", count |of| of.producers;
    "consumers_count" TOPICS, "Connected consumers", count |of| of.consumers;
    "rate_in" TOPICS, "Messages published per second, over the last whole minute", rate |of| of.rate_in;
    "rate_out" TOPICS, "Messages delivered per second, over the last whole minute", rate |of| of.rate_out;
    "throughput_in" TOPICS, "Bytes published per second, over the last whole minute", rate |of| of.throughput_in;
    "throughput_out" TOPICS, "Bytes delivered per second, over the last whole minute", rate |of| of.throughput_out;
    "average_msg_size" TOPIC, "Bytes stored for a message on average, over the last whole minute", other |of, _| average(of);
    "in_messages_total" TOPICS, "Messages published since the topic was loaded; for a namespace, since the broker started", count |of| of.messages_in;
    "in_bytes_total" TOPICS, "Bytes published since the topic was loaded; for a namespace, since the broker started", count |of| of.bytes_in;
    "out_messages_total" DELIVERED, "Messages delivered since the topic was loaded; for a namespace, since the broker started", count |of| of.messages_out;
    "out_bytes_total" DELIVERED, "Bytes delivered since the topic was loaded; for a namespace, since the broker started", count |of| of.bytes_out;
    "msg_backlog" &[(MetricAggregationLevel::Topic, ""), (MetricAggregationLevel::Idle, ""), (MetricAggregationLevel::Sum, ",remote_cluster=\"local\"")], "Entries not acknowledged, of all subscriptions together", count |of| of.backlog;
    "publish_rate_limit_times" TOPIC, "Times the publish rate of the topic throttled a connection, since the topic was loaded",
        other |of, _| if of.rate_limited > 0 { MetricNumber::Count(of.rate_limited) } else { MetricNumber::None };
    "storage_size" STORED, "Bytes stored", count |of| of.storage_size;
    "storage_logical_size" STORED, "Bytes stored; there are no replicas", count |of| of.storage_size;
    "storage_backlog_size" STORED, "Bytes that the slowest durable subscription has not acknowledged", count |of| of.backlog_size;
    "storage_backlog_age_seconds" &[(MetricAggregationLevel::Topic, ""), (MetricAggregationLevel::Idle, "")], "Age of the oldest message that a durable subscription has not acknowledged, seconds; -1: there is none, or its age is not known yet", other |of, now| age(of.oldest_ms, now);
    "delayed_message_index_size_bytes" TOPICS, "Memory that delayed messages take, bytes", count |of| of.delayed_memory;
    "storage_read_rate" TOPICS, "Stored entries delivered per second, over the last whole minute",
        rate |of| of.read_rate;

    "storage_write_rate" TOPICS, "Entries stored per second, over the last whole minute", writes |of| MetricNumber::Rate(of.rate);
    "storage_write_latency_le_0_5" TOPICS, "Entries that were on disk in up to half a millisecond, in the last whole minute", writes |of| MetricNumber::Count(of.times[0]);
    "storage_write_latency_le_1" TOPICS, "Entries that were on disk in half to 1 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[1]);
    "storage_write_latency_le_5" TOPICS, "Entries that were on disk in 1 to 5 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[2]);
    "storage_write_latency_le_10" TOPICS, "Entries that were on disk in 5 to 10 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[3]);
    "storage_write_latency_le_20" TOPICS, "Entries that were on disk in 10 to 20 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[4]);
    "storage_write_latency_le_50" TOPICS, "Entries that were on disk in 20 to 50 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[5]);
    "storage_write_latency_le_100" TOPICS, "Entries that were on disk in 50 to 100 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[6]);
    "storage_write_latency_le_200" TOPICS, "Entries that were on disk in 100 to 200 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[7]);
    "storage_write_latency_le_1000" TOPICS, "Entries that were on disk in 200 to 1000 ms, in the last whole minute", writes |of| MetricNumber::Count(of.times[8]);
    "storage_write_latency_overflow" TOPICS, "Entries that were on disk in more than a second, in the last whole minute", writes |of| MetricNumber::Count(of.times[9]);
    "storage_write_latency_count" TOPICS, "Entries stored in the last whole minute", writes |of| MetricNumber::Count(of.times.iter().sum());
    "storage_write_latency_sum" TOPICS, "Total write latency of the entries stored in the last whole minute, microseconds", writes |of| MetricNumber::Count(of.ms * 1000);
    "entry_size_le_128" TOPICS, "Entries up to 128 bytes, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[0]);
    "entry_size_le_512" TOPICS, "Entries of 129 to 512 bytes, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[1]);
    "entry_size_le_1_kb" TOPICS, "Entries of 513 bytes to 1 KiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[2]);
    "entry_size_le_2_kb" TOPICS, "Entries of 1 to 2 KiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[3]);
    "entry_size_le_4_kb" TOPICS, "Entries of 2 to 4 KiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[4]);
    "entry_size_le_16_kb" TOPICS, "Entries of 4 to 16 KiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[5]);
    "entry_size_le_100_kb" TOPICS, "Entries of 16 to 100 KiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[6]);
    "entry_size_le_1_mb" TOPICS, "Entries of 100 KiB to 1 MiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[7]);
    "entry_size_le_overflow" TOPICS, "Entries above 1 MiB, in the last whole minute", writes |of| MetricNumber::Count(of.sizes[8]);
    "entry_size_count" TOPICS, "Entries published in the last whole minute", writes |of| MetricNumber::Count(of.sizes.iter().sum());
    "entry_size_sum" TOPICS, "Bytes of the entries published in the last whole minute", writes |of| MetricNumber::Count(of.bytes);

    "compaction_succeed_count" TOPIC, "Compactions that succeeded since the start",
        compaction |of| MetricNumber::Count(of.succeeded);
    "compaction_failed_count" TOPIC, "Compactions that failed since the start",
        compaction |of| MetricNumber::Count(of.failed);
    "compaction_removed_event_count" TOPIC, "Messages that compactions removed since the start",
        compaction |of| MetricNumber::Count(of.removed);
    "compaction_duration_time_in_mills" TOPIC, "Time that compactions took since the start, milliseconds",
        compaction |of| MetricNumber::Count(of.duration_ms);
    "compaction_read_throughput" TOPIC, "Bytes that compaction read per second, over the last whole minute",
        compaction |of| MetricNumber::Rate(of.read_throughput);
    "compaction_write_throughput" TOPIC, "Bytes that compaction wrote per second, over the last whole minute",
        compaction |of| MetricNumber::Rate(of.write_throughput);
    "compaction_compacted_entries_count" TOPIC, "Entries of the compacted view",
        compaction |of| MetricNumber::Count(of.entries);
    "compaction_compacted_entries_size" TOPIC, "Bytes of the compacted view",
        compaction |of| MetricNumber::Count(of.bytes);
    "compaction_latency_le_0_5" TOPIC, "Compacted entries on disk in 0 to 0.5 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[0]);
    "compaction_latency_le_1" TOPIC, "Compacted entries on disk in 0.5 to 1 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[1]);
    "compaction_latency_le_5" TOPIC, "Compacted entries on disk in 1 to 5 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[2]);
    "compaction_latency_le_10" TOPIC, "Compacted entries on disk in 5 to 10 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[3]);
    "compaction_latency_le_20" TOPIC, "Compacted entries on disk in 10 to 20 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[4]);
    "compaction_latency_le_50" TOPIC, "Compacted entries on disk in 20 to 50 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[5]);
    "compaction_latency_le_100" TOPIC, "Compacted entries on disk in 50 to 100 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[6]);
    "compaction_latency_le_200" TOPIC, "Compacted entries on disk in 100 to 200 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[7]);
    "compaction_latency_le_1000" TOPIC, "Compacted entries on disk in 200 to 1000 ms, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[8]);
    "compaction_latency_overflow" TOPIC, "Compacted entries on disk in over a second, in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times[9]);
    "compaction_latency_count" TOPIC, "Compacted entries stored in the last whole minute",
        compaction |of| MetricNumber::Count(of.writes.times.iter().sum());
    "compaction_latency_sum" TOPIC, "Total write latency of the compacted entries stored in the last whole minute, microseconds",
        compaction |of| MetricNumber::Count(of.writes.ms * 1000);

    "subscription_back_log" BACKLOG, "Entries not acknowledged", count |of| of.backlog;
    "subscription_back_log_no_delayed" BACKLOG, "Unacknowledged entries, excluding delayed ones", count |of| of.backlog.saturating_sub(of.delayed);
    "subscription_delayed" SUBSCRIPTIONS, "Delayed messages that are not due yet", count |of| of.delayed;
    "subscription_in_replay" SUBSCRIPTIONS, "Entries waiting for redelivery", count |of| of.in_replay;
    "subscription_unacked_messages" SUBSCRIPTION, "Messages delivered and not acknowledged", count |of| of.unacked;
    "subscription_blocked_on_unacked_messages" BLOCKED, "1 while dispatch is blocked by unacknowledged messages", count |of| of.blocked;
    "subscription_consumers_count" SUBSCRIPTION, "Connected consumers", count |of| of.consumers;
    "subscription_msg_rate_out" SUBSCRIPTION, "Messages delivered per second, over the last whole minute", rate |of| of.rate_out;
    "subscription_msg_throughput_out" SUBSCRIPTION, "Bytes delivered per second, over the last whole minute", rate |of| of.throughput_out;
    "subscription_msg_rate_redeliver" SUBSCRIPTION, "Messages redelivered per second, over the last whole minute", rate |of| of.redeliver_rate;
    "subscription_msg_ack_rate" SUBSCRIPTION, "Messages acknowledged per second, over the last whole minute", rate |of| of.ack_rate;
    "subscription_msg_rate_expired" SUBSCRIPTION, "Entries expired per second, over the last whole minute", rate |of| of.expire_rate;
    "subscription_total_msg_expired" SUBSCRIPTION, "Entries expired, since the topic was loaded", count |of| of.expired;
    "subscription_msg_drop_rate" SUBSCRIPTION, "Messages of a non-persistent topic per second that no consumer could take, over the last whole minute", rate |of| of.drop_rate;
    "subscription_last_expire_timestamp" SUBSCRIPTION, "When entries last expired, milliseconds since 1970; 0: never", count |of| of.last_expired_ms;
    "subscription_last_acked_timestamp" SUBSCRIPTION, "When a connected consumer last acknowledged something, milliseconds since 1970; 0: never", count |of| of.last_acked_ms;
    "subscription_last_consumed_flow_timestamp" SUBSCRIPTION, "When a consumer last sent permits, milliseconds since 1970; 0: never", count |of| of.last_flow_ms;
    "subscription_last_consumed_timestamp" SUBSCRIPTION, "When a connected consumer was last sent something, milliseconds since 1970; 0: never", count |of| of.last_consumed_ms;
    "subscription_last_mark_delete_advanced_timestamp" SUBSCRIPTION, "When the mark-delete position last advanced, milliseconds since 1970; 0: never", count |of| of.last_advanced_ms;
    "subscription_delayed_message_index_size_bytes" SUBSCRIPTION, "Memory that delayed messages take, bytes", count |of| of.delayed_memory;

    "storage_backlog_quota_limit" TOPIC, "Backlog quota, bytes; -1: none", quota |of| of.limit_bytes;
    "storage_backlog_quota_limit_time" TOPIC, "Backlog quota, seconds; -1: none", quota |of| of.limit_seconds;
    "storage_backlog_quota_exceeded_evictions_total" &[(MetricAggregationLevel::Topic, BY_SIZE), (MetricAggregationLevel::Sum, BY_SIZE)],
        "Checks at which a backlog quota evicted entries", quota |of| Some(of.evictions[0]);
    "storage_backlog_quota_exceeded_evictions_total" &[(MetricAggregationLevel::Topic, BY_TIME), (MetricAggregationLevel::Sum, BY_TIME)],
        "Checks at which a backlog quota evicted entries", quota |of| Some(of.evictions[1]);
    "broker_storage_backlog_quota_exceeded_evictions_total" &[(MetricAggregationLevel::Broker, BY_SIZE)],
        "Checks at which a backlog quota evicted entries", quota |of| Some(of.evictions[0]);
    "broker_storage_backlog_quota_exceeded_evictions_total" &[(MetricAggregationLevel::Broker, BY_TIME)],
        "Checks at which a backlog quota evicted entries", quota |of| Some(of.evictions[1]);
    "subscription_dispatch_throttled_msg_events" &[(MetricAggregationLevel::Subscription, ",reason=\"subscription\"")],
        "Times dispatch was throttled by a message rate limit", throttle |of| of.events[0][0];
    "subscription_dispatch_throttled_msg_events" &[(MetricAggregationLevel::Subscription, ",reason=\"topic\"")],
        "Times dispatch was throttled by a message rate limit", throttle |of| of.events[1][0];
    "subscription_dispatch_throttled_msg_events" &[(MetricAggregationLevel::Subscription, ",reason=\"broker\"")],
        "Times dispatch was throttled by a message rate limit", throttle |of| of.events[2][0];
    "subscription_dispatch_throttled_bytes_events" &[(MetricAggregationLevel::Subscription, ",reason=\"subscription\"")],
        "Times dispatch was throttled by a byte rate limit", throttle |of| of.events[0][1];
    "subscription_dispatch_throttled_bytes_events" &[(MetricAggregationLevel::Subscription, ",reason=\"topic\"")],
        "Times dispatch was throttled by a byte rate limit", throttle |of| of.events[1][1];
    "subscription_dispatch_throttled_bytes_events" &[(MetricAggregationLevel::Subscription, ",reason=\"broker\"")],
        "Times dispatch was throttled by a byte rate limit", throttle |of| of.events[2][1];

    "replication_rate_in" REPLICATION, "Messages received per second, over the last whole minute", rate |of| of.rate_in;
    "replication_rate_out" REPLICATION, "Messages sent per second, over the last whole minute", rate |of| of.rate_out;
    "replication_throughput_in" REPLICATION, "Bytes received per second, over the last whole minute", rate |of| of.throughput_in;
    "replication_throughput_out" REPLICATION, "Bytes sent per second, over the last whole minute", rate |of| of.throughput_out;
    "replication_rate_expired" REPLICATION, "Entries per second that expired unsent, over the last whole minute",
        rate |of| of.expire_rate;
    "replication_backlog" REPLICATION, "Entries that the remote cluster has not confirmed", count |of| of.backlog;
    "replication_delay_in_seconds" REPLICATION, "Age of the oldest entry that the remote cluster has not confirmed, seconds",
        other |of, now| if of.oldest_ms > 0 { age(of.oldest_ms, now) } else { MetricNumber::Count(0) };
    "replication_connected_count" REPLICATION, "Replicators that can send", count |of| of.replicators - of.disconnected;
    "replication_disconnected_count" REPLICATION, "Replicators that cannot send; vela why has the reason", count |of| of.disconnected;
    vela "replication_idle_topics_behind" &[(MetricAggregationLevel::Namespace, "")], "Topics that wait to be loaded to send their replication backlog",
        other |of, _| if of.idle_behind > 0 { MetricNumber::Count(of.idle_behind) } else { MetricNumber::None };

    "txn_tb_active_total" TOPICS, "Transactions that are open on the topic", transactions |of| of.open;
    "txn_tb_committed_total" TOPICS, "Transactions committed since the topic was loaded", transactions |of| of.committed;
    "txn_tb_aborted_total" TOPICS, "Transactions aborted since the topic was loaded", transactions |of| of.aborted;
    "txn_tp_committed_count_total" SUCCEEDED, "Committed transactions that acknowledged messages, since the topic was loaded",
        acks |of| of.committed;
    "txn_tp_aborted_count_total" SUCCEEDED, "Aborted transactions that had acknowledged messages, since the topic was loaded",
        acks |of| of.aborted;
    "txn_active_count" COORDINATOR, "Transactions that are open, or whose topics are being told the outcome",
        coordinator |of| of.active;
    vela "txn_oldest_active_seconds" COORDINATOR, "Age of the oldest active transaction, seconds; -1: there is none",
        other |of, now| of.coordinator.as_deref().map_or(MetricNumber::None, |of| age(of.oldest_ms, now));
    "txn_created_total" COORDINATOR, "Transactions opened since the shard was loaded", coordinator |of| of.counts.created;
    "txn_committed_total" COORDINATOR, "Transactions committed since the shard was loaded", coordinator |of| of.counts.committed;
    "txn_aborted_total" COORDINATOR, "Transactions aborted since the shard was loaded, including those that timed out",
        coordinator |of| of.counts.aborted;
    "txn_timeout_total" COORDINATOR, "Transactions timed out since the shard was loaded", coordinator |of| of.counts.timed_out;
    "txn_append_log_total" COORDINATOR, "Records logged since the shard was loaded", coordinator |of| of.records;
    "txn_execution_latency_le_10" COORDINATOR, "Transactions that ended after 0 to 10 ms, in the last whole minute",
        coordinator |of| of.durations[0];
    "txn_execution_latency_le_20" COORDINATOR, "Transactions that ended after 10 to 20 ms, in the last whole minute",
        coordinator |of| of.durations[1];
    "txn_execution_latency_le_50" COORDINATOR, "Transactions that ended after 20 to 50 ms, in the last whole minute",
        coordinator |of| of.durations[2];
    "txn_execution_latency_le_100" COORDINATOR, "Transactions that ended after 50 to 100 ms, in the last whole minute",
        coordinator |of| of.durations[3];
    "txn_execution_latency_le_500" COORDINATOR, "Transactions that ended after 100 to 500 ms, in the last whole minute",
        coordinator |of| of.durations[4];
    "txn_execution_latency_le_1000" COORDINATOR, "Transactions that ended after 500 to 1000 ms, in the last whole minute",
        coordinator |of| of.durations[5];
    "txn_execution_latency_le_5000" COORDINATOR, "Transactions that ended after 1000 to 5000 ms, in the last whole minute",
        coordinator |of| of.durations[6];
    "txn_execution_latency_le_15000" COORDINATOR, "Transactions that ended after 5000 to 15000 ms, in the last whole minute",
        coordinator |of| of.durations[7];
    "txn_execution_latency_le_30000" COORDINATOR, "Transactions that ended after 15000 to 30000 ms, in the last whole minute",
        coordinator |of| of.durations[8];
    "txn_execution_latency_le_60000" COORDINATOR, "Transactions that ended after 30000 to 60000 ms, in the last whole minute",
        coordinator |of| of.durations[9];
    "txn_execution_latency_le_300000" COORDINATOR, "Transactions that ended after 60000 to 300000 ms, in the last whole minute",
        coordinator |of| of.durations[10];
    "txn_execution_latency_le_1500000" COORDINATOR, "Transactions that ended after 300000 to 1500000 ms, in the last whole minute",
        coordinator |of| of.durations[11];
    "txn_execution_latency_le_3000000" COORDINATOR, "Transactions that ended after 1500000 to 3000000 ms, in the last whole minute",
        coordinator |of| of.durations[12];
    "txn_execution_latency_le_overflow" COORDINATOR, "Transactions that ended after over 3000000 ms, in the last whole minute",
        coordinator |of| of.durations[13];

    "consumer_msg_rate_out" CONSUMER, "Messages delivered per second, over the last whole minute", rate |of| of.rate_out;
    "consumer_msg_throughput_out" CONSUMER, "Bytes delivered per second, over the last whole minute", rate |of| of.throughput_out;
    "consumer_msg_rate_redeliver" CONSUMER, "Messages redelivered per second, over the last whole minute", rate |of| of.redeliver_rate;
    "consumer_msg_ack_rate" &[(MetricAggregationLevel::Consumer, ""), (MetricAggregationLevel::Sum, "")], "Messages acknowledged per second, over the last whole minute", rate |of| of.ack_rate;
    "consumer_unacked_messages" CONSUMER, "Messages delivered and not acknowledged", count |of| of.unacked;
    "consumer_blocked_on_unacked_messages" CONSUMER, "1 while the consumer is blocked by unacknowledged messages", count |of| of.blocked;
    "consumer_available_permits" CONSUMER, "Available permits of the consumer", other |of, _| MetricNumber::Signed(of.permits);

    "producer_msg_rate_in" PRODUCER, "Messages published per second, over the last whole minute", rate |of| of.rate_in;
    "producer_msg_throughput_in" PRODUCER, "Bytes published per second, over the last whole minute", rate |of| of.throughput_in;
    "producer_msg_average_Size" PRODUCER, "Bytes stored for a message on average, over the last whole minute", other |of, _| average(of);
}
