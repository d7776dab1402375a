//! Metrics of topics. They are collected in pages, so that a Prometheus scrape never stalls an
//! event loop for long.

use std::collections::BTreeMap;

use super::compaction::CompactionStats;
use super::policies::{BacklogQuotaStats, DispatchThrottleStats};
use super::transactions::{TopicTransactionCounts, TxnCoordinatorMetrics};
use crate::base::meter::EntryWriteStats;
use crate::name::TopicName;

/// The topic and subscription at which a page of metrics or diagnosis results begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicPageToken {
    /// The page's first topic. If that topic was deleted, the page begins with the next topic.
    pub topic: String,
    /// The page's first subscription, if earlier ones were on the previous page.
    pub subscription: Option<String>,
}

/// One page of the metrics of a core's topics, sorted by full topic name.
#[derive(Debug, Default)]
pub struct TopicMetricsPage {
    /// The metrics of the loaded topics on this page.
    pub topics: Vec<TopicMetrics>,
    /// Aggregated metrics of the unloaded (idle) topics in this page's range, by
    /// `tenant/namespace`. These topics are not listed in `topics`.
    pub idle: Vec<(String, MetricValues)>,
    /// The start of the next page; `None` on the last page.
    pub next: Option<TopicPageToken>,
    /// The traffic counters of this core (event loop thread) since the broker started. Set only on
    /// the last page.
    pub totals: Option<Box<PerCoreTrafficTotals>>,
}

/// The traffic counters of one core (event loop thread) since the broker started, including the
/// traffic of deleted and unloaded topics.
#[derive(Debug, Default)]
pub struct PerCoreTrafficTotals {
    /// Counters summed over all namespaces, including deleted namespaces.
    pub core: TrafficTotals,
    /// Counters by `tenant/namespace`. Namespaces whose counters are all zero are omitted.
    pub namespaces: BTreeMap<String, TrafficTotals>,
}

/// Cumulative traffic counters of a namespace or of the broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Messages published.
    pub messages_in: u64,
    /// Bytes published.
    pub bytes_in: u64,
    /// Messages delivered.
    pub messages_out: u64,
    /// Bytes delivered.
    pub bytes_out: u64,
    /// Number of backlog quota checks that evicted entries, for the size quota and the age quota.
    pub evictions: [u64; 2],
}

impl TrafficTotals {
    fn combine(self, other: TrafficTotals, with: fn(u64, u64) -> u64) -> TrafficTotals {
        let ([size, age], [other_size, other_age]) = (self.evictions, other.evictions);
        TrafficTotals {
            messages_in: with(self.messages_in, other.messages_in),
            bytes_in: with(self.bytes_in, other.bytes_in),
            messages_out: with(self.messages_out, other.messages_out),
            bytes_out: with(self.bytes_out, other.bytes_out),
            evictions: [with(size, other_size), with(age, other_age)],
        }
    }

    /// Adds another set of traffic counters to these counters.
    pub fn add(&mut self, other: TrafficTotals) {
        *self = self.combine(other, u64::saturating_add);
    }

    /// Returns the increase of each counter since the `earlier` reading.
    pub(crate) fn since(self, earlier: TrafficTotals) -> TrafficTotals {
        self.combine(earlier, u64::saturating_sub)
    }
}

/// The metrics of one topic. A topic with many subscriptions may be split across several pages.
#[derive(Debug)]
pub struct TopicMetrics {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's segment id, if it is a segment of a scalable topic. An ordinary topic that was
    /// migrated is a segment under its original name.
    pub segment: Option<u64>,
    /// The topic's metrics apart from subscriptions; `None` if the previous page of metrics already
    /// had them.
    pub own: Option<MetricValues>,
    /// Entries published since the topic was loaded, read when this page of metrics was collected.
    pub entries_in: u64,
    /// Messages published since the topic was loaded, read when this page of metrics was collected.
    pub messages_in: u64,
    /// The topic's producers, if they were requested.
    pub producers: Vec<ProducerConsumerMetrics>,
    /// Subscriptions in the order of their names.
    pub subscriptions: Vec<SubscriptionMetrics>,
}

/// The metrics of one subscription.
#[derive(Debug)]
pub struct SubscriptionMetrics {
    /// The subscription's name.
    pub name: String,
    /// The subscription's metrics, its consumers included.
    pub values: MetricValues,
    /// Entries after the mark-delete position, acknowledged or not; 0 without a backlog.
    pub backlog_span: u64,
    /// The subscription's consumers, if they were requested.
    pub consumers: Vec<ProducerConsumerMetrics>,
}

/// The metrics of one producer or consumer.
#[derive(Debug)]
pub struct ProducerConsumerMetrics {
    /// The client's name.
    pub name: String,
    /// The id that the client chose.
    pub id: u64,
    /// The client's metrics.
    pub values: MetricValues,
}

/// The metrics of a topic, a subscription, a client or a replicator; those that do not apply are 0.
/// Rates are per second over the last complete one-minute window.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MetricValues {
    /// Number of topics.
    pub topics: u64,
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Connected producers.
    pub producers: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// Messages published since the topic was loaded.
    pub messages_in: u64,
    /// The published messages' bytes.
    pub bytes_in: u64,
    /// Messages published per second.
    pub rate_in: f64,
    /// Bytes published per second.
    pub throughput_in: f64,
    /// Messages delivered since the topic was loaded.
    pub messages_out: u64,
    /// The delivered messages' bytes.
    pub bytes_out: u64,
    /// Messages delivered per second.
    pub rate_out: f64,
    /// Bytes delivered per second.
    pub throughput_out: f64,
    /// Stored entries delivered per second, from memory or from disk.
    pub read_rate: f64,
    /// Messages redelivered per second.
    pub redeliver_rate: f64,
    /// Messages acknowledged per second.
    pub ack_rate: f64,
    /// Entries expired per second.
    pub expire_rate: f64,
    /// Messages dropped per second because no consumer could receive them, on non-persistent
    /// topics.
    pub drop_rate: f64,
    /// Number of entries expired since the topic was loaded.
    pub expired: u64,
    /// Bytes stored.
    pub storage_size: u64,
    /// Entries not acknowledged.
    pub backlog: u64,
    /// The backlog's approximate size in bytes. Only durable subscriptions have one.
    pub backlog_size: u64,
    /// Publish time of the oldest backlog entry, in Unix milliseconds; 0 if there is no backlog or
    /// the time is unknown.
    pub oldest_ms: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Memory used to track delayed messages, in bytes.
    pub delayed_memory: u64,
    /// Entries that wait to be delivered again.
    pub in_replay: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// How many of those are an estimate.
    pub unacked_estimated: u64,
    /// Subscriptions or consumers that are blocked by too many unacknowledged messages.
    pub blocked: u64,
    /// Available permits of consumers.
    pub permits: i64,
    /// Number of times the publish rate limit throttled a connection.
    pub rate_limited: u64,
    /// Backlog quota statistics, if the topic has or had a quota. Aggregated metrics include only
    /// the counts of backlog evictions.
    pub quota: Option<Box<BacklogQuotaStats>>,
    /// Throttling statistics, if the subscription has or had a dispatch rate limit.
    pub throttle: Option<Box<DispatchThrottleStats>>,
    /// Time of the last expiry, in milliseconds since the Unix epoch; 0 if never.
    pub last_expired_ms: u64,
    /// Time of the last acknowledgment, in milliseconds since the Unix epoch; 0 if never.
    pub last_acked_ms: u64,
    /// Time of the last FLOW command, in milliseconds since the Unix epoch; 0 if never.
    pub last_flow_ms: u64,
    /// Time of the last delivery, in milliseconds since the Unix epoch; 0 if never.
    pub last_consumed_ms: u64,
    /// Time when the mark-delete position last advanced, in milliseconds since the Unix epoch; 0 if
    /// never.
    pub last_advanced_ms: u64,
    /// Write statistics of the last complete one-minute window; `None` if no entry was stored since
    /// the topic was loaded.
    pub writes: Option<Box<EntryWriteStats>>,
    /// Compaction statistics, if the topic is compacted.
    pub compaction: Option<Box<CompactionStats>>,
    /// Transaction counts, if the topic has taken part in a transaction.
    pub transactions: Option<Box<TopicTransactionCounts>>,
    /// Transaction counts, if the subscription has received transactional acknowledgments. Omitted
    /// from aggregated metrics.
    pub transactional_acks: Option<Box<TopicTransactionCounts>>,
    /// Transaction coordinator metrics, if this is a coordinator's topic. Omitted from aggregated
    /// metrics.
    pub coordinator: Option<Box<TxnCoordinatorMetrics>>,
    /// Replicators to other clusters.
    pub replicators: u64,
    /// Number of replicators that cannot send to their target cluster.
    pub disconnected: u64,
    /// Number of unloaded (idle) topics with a replication backlog. An unloaded topic does not
    /// record which cluster the backlog is for.
    pub idle_behind: u64,
    /// Inbound and outbound replication metrics, by remote cluster.
    pub replication: BTreeMap<String, MetricValues>,
}

impl MetricValues {
    /// Adds other metrics: a topic's to its namespace's, or a consumer's to its subscription's.
    pub fn add(&mut self, other: &MetricValues) {
        for (sum, more) in [
            (&mut self.topics, other.topics),
            (&mut self.subscriptions, other.subscriptions),
            (&mut self.producers, other.producers),
            (&mut self.consumers, other.consumers),
            (&mut self.messages_in, other.messages_in),
            (&mut self.bytes_in, other.bytes_in),
            (&mut self.messages_out, other.messages_out),
            (&mut self.bytes_out, other.bytes_out),
            (&mut self.expired, other.expired),
            (&mut self.storage_size, other.storage_size),
            (&mut self.backlog, other.backlog),
            (&mut self.backlog_size, other.backlog_size),
            (&mut self.delayed, other.delayed),
            (&mut self.delayed_memory, other.delayed_memory),
            (&mut self.in_replay, other.in_replay),
            (&mut self.unacked, other.unacked),
            (&mut self.unacked_estimated, other.unacked_estimated),
            (&mut self.blocked, other.blocked),
            (&mut self.rate_limited, other.rate_limited),
            (&mut self.replicators, other.replicators),
            (&mut self.disconnected, other.disconnected),
            (&mut self.idle_behind, other.idle_behind),
        ] {
            *sum = sum.saturating_add(more);
        }
        for (sum, more) in [
            (&mut self.rate_in, other.rate_in),
            (&mut self.throughput_in, other.throughput_in),
            (&mut self.rate_out, other.rate_out),
            (&mut self.throughput_out, other.throughput_out),
            (&mut self.redeliver_rate, other.redeliver_rate),
            (&mut self.read_rate, other.read_rate),
            (&mut self.ack_rate, other.ack_rate),
            (&mut self.expire_rate, other.expire_rate),
            (&mut self.drop_rate, other.drop_rate),
        ] {
            *sum += more;
        }
        self.permits = self.permits.saturating_add(other.permits);
        for (latest, at) in [
            (&mut self.last_expired_ms, other.last_expired_ms),
            (&mut self.last_acked_ms, other.last_acked_ms),
            (&mut self.last_flow_ms, other.last_flow_ms),
            (&mut self.last_consumed_ms, other.last_consumed_ms),
            (&mut self.last_advanced_ms, other.last_advanced_ms),
        ] {
            *latest = at.max(*latest);
        }
        if other.oldest_ms > 0 && (self.oldest_ms == 0 || other.oldest_ms < self.oldest_ms) {
            self.oldest_ms = other.oldest_ms;
        }
        if let Some(quota) = &other.quota {
            self.quota.get_or_insert_default().add(quota);
        }
        if let Some(transactions) = &other.transactions {
            self.transactions.get_or_insert_default().add(transactions);
        }
        if let Some(writes) = &other.writes {
            self.writes.get_or_insert_default().add(writes);
        }
        for (cluster, more) in &other.replication {
            let sum = self.replication.entry(cluster.clone());
            sum.or_default().add(more);
        }
    }

    /// Overwrites the traffic counters with `totals`, because a sum over topics misses the traffic
    /// of deleted and unloaded topics.
    pub fn set_totals(&mut self, totals: TrafficTotals) {
        (self.messages_in, self.bytes_in) = (totals.messages_in, totals.bytes_in);
        (self.messages_out, self.bytes_out) = (totals.messages_out, totals.bytes_out);
        if totals.evictions != [0; 2] {
            self.quota.get_or_insert_default().evictions = totals.evictions;
        }
    }

    /// Adds a subscription's metrics to its topic's. Subscriptions share the storage, so the backlog size is the
    /// largest.
    pub fn add_subscription(&mut self, subscription: &MetricValues) {
        let size = self.backlog_size.max(subscription.backlog_size);
        self.add(subscription);
        self.backlog_size = size;
    }
}
