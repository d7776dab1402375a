//! Metrics of topics. They are collected in pages, so that a scrape never stalls a core for long.

use std::collections::BTreeMap;

use super::compaction::CompactionStats;
use super::policies::{QuotaStats, ThrottleStats};
use super::transactions::{CoordinatorMetrics, TransactionTally};
use crate::meter::Writes;
use crate::name::TopicName;

/// Where a page begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageStart {
    /// The topic, or the next one if it was deleted.
    pub topic: String,
    /// The page's first subscription, if earlier ones were on the previous page.
    pub subscription: Option<String>,
}

/// A part of the topics of a core, in the order of their full names.
#[derive(Debug, Default)]
pub struct Page {
    /// The topics.
    pub topics: Vec<TopicMetrics>,
    /// The sums of the idle topics that this page has passed, by `tenant/namespace`. Those are not among `topics`.
    pub idle: Vec<(String, MetricValues)>,
    /// Where the next page begins; `None`: this was the last one.
    pub next: Option<PageStart>,
    /// On the last page: the counters since the start.
    pub totals: Option<Box<CoreTotals>>,
}

/// The counters of a core since the start, including the traffic of deleted and unloaded topics.
#[derive(Debug, Default)]
pub struct CoreTotals {
    /// Of all namespaces, including deleted ones.
    pub core: Totals,
    /// By `tenant/namespace`. A namespace that has counted nothing is missing.
    pub namespaces: BTreeMap<String, Totals>,
}

/// The counters that namespaces and the broker have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    /// Messages published.
    pub messages_in: u64,
    /// Bytes published.
    pub bytes_in: u64,
    /// Messages delivered.
    pub messages_out: u64,
    /// Bytes delivered.
    pub bytes_out: u64,
    /// Checks at which a backlog quota evicted entries: by size, by age.
    pub evictions: [u64; 2],
}

impl Totals {
    fn combine(self, other: Totals, with: fn(u64, u64) -> u64) -> Totals {
        let ([size, age], [other_size, other_age]) = (self.evictions, other.evictions);
        Totals {
            messages_in: with(self.messages_in, other.messages_in),
            bytes_in: with(self.bytes_in, other.bytes_in),
            messages_out: with(self.messages_out, other.messages_out),
            bytes_out: with(self.bytes_out, other.bytes_out),
            evictions: [with(size, other_size), with(age, other_age)],
        }
    }

    /// Adds other counters.
    pub fn add(&mut self, other: Totals) {
        *self = self.combine(other, u64::saturating_add);
    }

    /// The growth since an earlier reading.
    pub(crate) fn since(self, earlier: Totals) -> Totals {
        self.combine(earlier, u64::saturating_sub)
    }
}

/// A topic, or a further part of its subscriptions.
#[derive(Debug)]
pub struct TopicMetrics {
    /// The topic's name.
    pub name: TopicName,
    /// Its id as a segment of a scalable topic. A migrated topic is one under its ordinary name.
    pub segment: Option<u64>,
    /// The topic's metrics apart from subscriptions; `None` if the previous page had them.
    pub own: Option<MetricValues>,
    /// Entries published since the topic was loaded, as of this page.
    pub entries_in: u64,
    /// The messages in those entries.
    pub messages_in: u64,
    /// The topic's producers, if they were requested.
    pub producers: Vec<ClientMetrics>,
    /// Subscriptions in the order of their names.
    pub subscriptions: Vec<SubscriptionMetrics>,
}

/// One subscription.
#[derive(Debug)]
pub struct SubscriptionMetrics {
    /// The subscription's name.
    pub name: String,
    /// The subscription's metrics, its consumers included.
    pub values: MetricValues,
    /// Entries after the mark-delete position, acknowledged or not; 0 without a backlog.
    pub backlog_span: u64,
    /// The subscription's consumers, if they were requested.
    pub consumers: Vec<ClientMetrics>,
}

/// One producer or consumer.
#[derive(Debug)]
pub struct ClientMetrics {
    /// The client's name.
    pub name: String,
    /// The id that the client chose.
    pub id: u64,
    /// The client's metrics.
    pub values: MetricValues,
}

/// The metrics of a topic, a subscription, a client or a replicator; those that do not apply are 0. Rates are per second
/// over the last whole window.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MetricValues {
    /// Topics.
    pub topics: u64,
    /// Subscriptions.
    pub subscriptions: u64,
    /// Connected producers.
    pub producers: u64,
    /// Connected consumers.
    pub consumers: u64,
    /// Messages published since the topic was loaded.
    pub messages_in: u64,
    /// The published messages' bytes.
    pub bytes_in: u64,
    /// Messages published.
    pub rate_in: f64,
    /// Bytes published.
    pub throughput_in: f64,
    /// Messages delivered since the topic was loaded.
    pub messages_out: u64,
    /// The delivered messages' bytes.
    pub bytes_out: u64,
    /// Messages delivered.
    pub rate_out: f64,
    /// Bytes delivered.
    pub throughput_out: f64,
    /// Stored entries delivered, from memory or from disk.
    pub read_rate: f64,
    /// Messages delivered again.
    pub redeliver_rate: f64,
    /// Messages acknowledged.
    pub ack_rate: f64,
    /// Entries acknowledged because of their age.
    pub expire_rate: f64,
    /// Messages that no consumer could take, on non-persistent topics.
    pub drop_rate: f64,
    /// Entries acknowledged because of their age, since the topic was loaded.
    pub expired: u64,
    /// Bytes stored.
    pub storage_size: u64,
    /// Entries not acknowledged.
    pub backlog: u64,
    /// The backlog's approximate size in bytes. Only durable subscriptions have one.
    pub backlog_size: u64,
    /// Publish time of the oldest entry of the backlog, milliseconds; 0: there is none, or it is unknown.
    pub oldest_ms: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Memory for tracking them, bytes.
    pub delayed_memory: u64,
    /// Entries that wait to be delivered again.
    pub in_replay: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Subscriptions or consumers that are blocked by too many unacknowledged messages.
    pub blocked: u64,
    /// Available permits of consumers.
    pub permits: i64,
    /// Times the publish rate held a connection.
    pub rate_limited: u64,
    /// Of a topic that has or had a backlog quota. A sum has the evictions only.
    pub quota: Option<Box<QuotaStats>>,
    /// Of a subscription that has or had a dispatch rate.
    pub throttle: Option<Box<ThrottleStats>>,
    /// When entries last expired. This and the next four are wall clock milliseconds; 0: never.
    pub last_expired_ms: u64,
    /// The last acknowledgment.
    pub last_acked_ms: u64,
    /// The last FLOW.
    pub last_flow_ms: u64,
    /// The last delivery.
    pub last_consumed_ms: u64,
    /// When the mark-delete position last went forward.
    pub last_advanced_ms: u64,
    /// Entries stored in the last whole window; `None`: none since the topic was loaded.
    pub writes: Option<Box<Writes>>,
    /// Of a topic that is compacted.
    pub compaction: Option<Box<CompactionStats>>,
    /// Of a topic that was in a transaction.
    pub transactions: Option<Box<TransactionTally>>,
    /// Of a subscription that was acknowledged in transactions. A sum has none.
    pub transactional_acks: Option<Box<TransactionTally>>,
    /// Of the topic of a coordinator. A sum has none.
    pub coordinator: Option<Box<CoordinatorMetrics>>,
    /// Replicators to other clusters.
    pub replicators: u64,
    /// Those of them that cannot send.
    pub disconnected: u64,
    /// Idle topics that have a backlog for another cluster. Their records do not say for which.
    pub idle_behind: u64,
    /// What comes from and goes to each other cluster.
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

    /// Replaces the counters of a sum of topics, which lack the traffic of deleted and unloaded ones.
    pub fn set_totals(&mut self, totals: Totals) {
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
