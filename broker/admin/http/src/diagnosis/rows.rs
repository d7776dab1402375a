//! The rows of the web UI's lists: statistics of subscriptions, partitions, topics, namespaces and
//! tenants.

use super::backlogs::BacklogMessageCount;
use super::scalable::SCHEME;
use super::sentences;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use vela_engine::admin::diagnosis::WaitSeverity;
use vela_engine::admin::{MetricValues, SubscriptionMetrics};
use vela_engine::name::TopicName;

/// One row of statistics in the web UI: a partition, a topic, a subscription of either, or the sum
/// of several topics.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DashboardStatsRow {
    #[serde(serialize_with = "write_name", deserialize_with = "read_name")]
    pub(super) name: Arc<str>,
    /// For a partition: the length of the partitioned topic's name, and the partition index.
    partition: Option<(usize, u32)>,
    /// True for a segment of a scalable topic, or a subscription of such a segment.
    is_segment: bool,
    subscription: Option<Box<str>>,
    /// The severity of the worst diagnostic finding about the row's topic or subscription, and
    /// (next field) about the topic's subscriptions.
    pub(super) state: Option<WaitSeverity>,
    pub(super) subscription_state: Option<WaitSeverity>,
    /// The severity of the worst diagnostic finding about the topic's replicators.
    pub(super) replication_state: Option<WaitSeverity>,
    pub(super) topics: u64,
    partitions: u64,
    /// Number of active segments of scalable topics.
    segments: u64,
    producers: u64,
    pub(super) subscriptions: u64,
    consumers: u64,
    /// The backlog, in entries.
    pub(super) backlog: u64,
    /// Number of backlog entries whose messages were counted exactly, and (next field) estimated.
    counted: u64,
    estimated: u64,
    /// True if the backlog may be understated, because idle (unloaded) partitions are not included.
    #[serde(skip)]
    is_partial: bool,
    /// Number of backlog messages in excess of the number of entries, due to batching.
    batched: u64,
    /// Age of the oldest backlog entry in milliseconds, or 0 if there is none or the age is
    /// unknown.
    age_ms: u64,
    backlog_bytes: u64,
    unacked: u64,
    unacked_estimated: u64,
    storage: u64,
    replicators: u64,
    /// Age of the oldest entry that a remote cluster has not yet confirmed, in milliseconds.
    replication_delay_ms: u64,
    /// Messages in, messages out, bytes in and bytes out: totals since the topic was loaded, and
    /// (next field) per second.
    pub(super) counters: [u64; 4],
    pub(super) rates: [f64; 4],
}

fn age_ms(oldest_ms: u64, now_ms: u64) -> u64 {
    match oldest_ms {
        0 => 0,
        _ => now_ms.saturating_sub(oldest_ms).max(1),
    }
}

fn write_name<S: Serializer>(name: &str, output: S) -> Result<S::Ok, S::Error> {
    output.serialize_str(name)
}

fn read_name<'de, D: Deserializer<'de>>(input: D) -> Result<Arc<str>, D::Error> {
    String::deserialize(input).map(Arc::from)
}

/// A numeric column: its name, and the function that reads its value from a row.
pub(super) type DashboardColumnSpec = (&'static str, fn(&DashboardStatsRow) -> f64);

pub(super) const COLUMNS: [DashboardColumnSpec; 19] = [
    ("topics", |row| row.topics as f64),
    ("partitions", |row| row.partitions as f64),
    ("segments", |row| row.segments as f64),
    ("producers", |row| row.producers as f64),
    ("subscriptions", |row| row.subscriptions as f64),
    ("consumers", |row| row.consumers as f64),
    ("msgBacklog", |row| row.backlog as f64),
    ("backlogMessages", |row| {
        row.backlog as f64 + row.batched as f64
    }),
    ("backlogAgeMs", |row| row.age_ms as f64),
    ("backlogSize", |row| row.backlog_bytes as f64),
    ("unackedMessages", |row| row.unacked as f64),
    ("unackedEstimated", |row| row.unacked_estimated as f64),
    ("storageSize", |row| row.storage as f64),
    ("msgRateIn", |row| row.rates[0]),
    ("msgRateOut", |row| row.rates[1]),
    ("msgThroughputIn", |row| row.rates[2]),
    ("msgThroughputOut", |row| row.rates[3]),
    ("replicators", |row| row.replicators as f64),
    ("replicationDelayMs", |row| row.replication_delay_ms as f64),
];

impl DashboardStatsRow {
    pub(super) fn named(name: Arc<str>) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    pub(super) fn of_topic(name: &TopicName, is_segment: bool) -> Self {
        let index = u32::try_from(name.partition()).ok();
        Self {
            partition: index.map(|index| (name.base().len(), index)),
            is_segment,
            topics: 1,
            ..Self::named(name.shared())
        }
    }

    /// Builds the row that sums up a namespace's idle (unloaded) topics. The row's name is a topic
    /// name with an empty local part.
    pub(super) fn of_idle(namespace: &str, sum: &MetricValues, now_ms: u64) -> Self {
        Self {
            name: format!("persistent://{namespace}/").into(),
            topics: sum.topics,
            age_ms: age_ms(sum.oldest_ms, now_ms),
            ..Self::of_metrics(sum)
        }
    }

    /// Returns the approximate memory size of the row, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.subscription.as_deref().unwrap_or(&self.name).len()
    }

    /// Returns the row's unique key within its list: the name and the subscription.
    pub(super) fn key(&self) -> (&str, Option<&str>) {
        (&self.name, self.subscription.as_deref())
    }

    /// If the row is a partition, returns the partitioned topic's name and the partition index.
    pub(super) fn partition(&self) -> Option<(&str, u32)> {
        let (length, index) = self.partition?;
        Some((self.name.get(..length)?, index))
    }

    /// If the row belongs to a segment of a scalable topic, returns that topic's name.
    pub(super) fn scalable(&self) -> Option<String> {
        let name = self.is_segment.then(|| TopicName::parse(&self.name))?;
        Some(name.ok()?.scalable())
    }

    /// Returns the `tenant/namespace` of a topic or partition row.
    pub(super) fn namespace(&self) -> &str {
        let path = self.name.split_once("://").map_or("", |(_, path)| path);
        let end = path.match_indices('/').nth(1).map_or(0, |(end, _)| end);
        path.get(..end).unwrap_or_default()
    }

    pub(super) fn tenant(&self) -> &str {
        self.namespace().split('/').next().unwrap_or_default()
    }

    /// Builds a web UI row from the metrics that the engine reports for a topic or for one
    /// subscription.
    fn of_metrics(more: &MetricValues) -> Self {
        Self {
            backlog_bytes: more.backlog_size,
            producers: more.producers,
            subscriptions: more.subscriptions,
            consumers: more.consumers,
            backlog: more.backlog,
            unacked: more.unacked,
            unacked_estimated: more.unacked_estimated,
            storage: more.storage_size,
            counters: [
                more.messages_in,
                more.messages_out,
                more.bytes_in,
                more.bytes_out,
            ],
            rates: [
                more.rate_in,
                more.rate_out,
                more.throughput_in,
                more.throughput_out,
            ],
            ..Self::default()
        }
    }

    /// Adds a subscription's metrics to this partition row, and returns a separate row for the
    /// subscription.
    pub(super) fn add_subscription(
        &mut self,
        metrics: &SubscriptionMetrics,
        count: BacklogMessageCount,
        now_ms: u64,
    ) -> Self {
        let MetricValues {
            backlog, oldest_ms, ..
        } = metrics.values;
        let (counted, estimated, messages) = match count {
            BacklogMessageCount::Exact(messages) => (backlog, 0, messages),
            BacklogMessageCount::Estimated(messages) => (0, backlog, messages),
            BacklogMessageCount::Unknown => (0, 0, backlog),
        };
        let row = Self {
            name: Arc::clone(&self.name),
            partition: self.partition,
            is_segment: self.is_segment,
            subscription: Some(metrics.name.as_str().into()),
            counted,
            estimated,
            batched: messages.saturating_sub(backlog),
            age_ms: age_ms(oldest_ms, now_ms),
            ..Self::of_metrics(&metrics.values)
        };
        // Use the maximum rather than the sum: subscriptions share the stored entries, so the
        // largest backlog contains all the others.
        let bytes = self.backlog_bytes.max(row.backlog_bytes);
        self.add(&row);
        self.backlog_bytes = bytes;
        row
    }

    /// Adds the topic-level metrics that the engine reports.
    pub(super) fn add_own(&mut self, own: &MetricValues, now_ms: u64) {
        let remote = || own.replication.values();
        let delay = remote().map(|it| age_ms(it.oldest_ms, now_ms)).max();
        self.add(&Self {
            replicators: remote().map(|it| it.replicators).sum(),
            replication_delay_ms: delay.unwrap_or(0),
            ..Self::of_metrics(own)
        });
    }

    /// Adds another topic's statistics to this row.
    pub(super) fn add(&mut self, more: &Self) {
        self.topics += more.topics;
        self.partitions += more.partitions;
        self.segments += more.segments;
        self.producers += more.producers;
        self.subscriptions += more.subscriptions;
        self.consumers += more.consumers;
        self.add_messages(more);
    }

    /// Adds a partition's or segment's statistics to its topic's row. Clients and subscriptions
    /// appear on every partition, so their counts use the maximum rather than the sum.
    fn add_partition(&mut self, more: &Self) {
        self.producers = self.producers.max(more.producers);
        self.subscriptions = self.subscriptions.max(more.subscriptions);
        self.consumers = self.consumers.max(more.consumers);
        self.add_messages(more);
    }

    fn add_messages(&mut self, more: &Self) {
        self.state = self.state.into_iter().chain(more.state).min();
        let states = [self.subscription_state, more.subscription_state];
        self.subscription_state = states.into_iter().flatten().min();
        let states = [self.replication_state, more.replication_state];
        self.replication_state = states.into_iter().flatten().min();
        self.replicators += more.replicators;
        self.replication_delay_ms = self.replication_delay_ms.max(more.replication_delay_ms);
        self.backlog += more.backlog;
        self.counted += more.counted;
        self.estimated += more.estimated;
        self.batched = self.batched.saturating_add(more.batched);
        self.age_ms = self.age_ms.max(more.age_ms);
        self.backlog_bytes += more.backlog_bytes;
        self.unacked += more.unacked;
        self.unacked_estimated += more.unacked_estimated;
        self.storage += more.storage;
        for (counter, more) in self.counters.iter_mut().zip(more.counters) {
            *counter += more;
        }
        for (rate, more) in self.rates.iter_mut().zip(more.rates) {
            *rate += more;
        }
    }

    pub(super) fn json(&self) -> Value {
        let precision = match self.backlog.saturating_sub(self.counted) {
            _ if self.is_partial => Some("atLeast"),
            0 => None,
            rest if rest == self.estimated => Some("about"),
            _ => Some("atLeast"),
        };
        let own = [
            ("subscription", self.subscription.as_deref()),
            (
                "subscriptionState",
                self.subscription_state.map(sentences::state),
            ),
            (
                "replicationState",
                self.replication_state.map(sentences::state),
            ),
            ("backlogPrecision", precision),
        ];
        let own = own
            .into_iter()
            .filter_map(|(name, text)| Some((name, json!(text?))));
        let state = self.state.map(sentences::state);
        let own = own.chain([("name", json!(*self.name)), ("state", json!(state))]);
        let columns = COLUMNS.map(|(name, value)| (name, json!(value(self))));
        own.chain(columns).collect()
    }
}

/// The partitioned and scalable topics, by full name.
#[derive(Default)]
pub(super) struct PartitionedOrScalableTopics {
    /// Partitioned topics, each with its number of partitions.
    pub(super) partitioned: Vec<(Arc<str>, u32)>,
    /// Scalable topics, each with its number of active segments and its total number of segments.
    pub(super) scalable: Vec<(Arc<str>, u32, u32)>,
}

/// Aggregates partition and segment rows into one row per topic, sorted by name. A topic that is
/// merely named like a partition keeps its own row. `idle` holds the totals of idle (unloaded)
/// topics.
pub(super) fn by_topic(
    rows: &[DashboardStatsRow],
    idle: &[DashboardStatsRow],
    composites: PartitionedOrScalableTopics,
) -> Vec<DashboardStatsRow> {
    let mut sums = BTreeMap::new();
    for (name, count) in composites.partitioned {
        let mut sum = DashboardStatsRow::named(Arc::clone(&name));
        (sum.topics, sum.partitions) = (1, count.into());
        sums.insert(name, (sum, count));
    }
    for (name, active, all) in composites.scalable {
        // A topic migrated to a scalable topic keeps its partitioned metadata while the partitions
        // serve as segments. List it only as a scalable topic.
        sums.remove(&*name.replacen(SCHEME, "persistent://", 1));
        let mut sum = DashboardStatsRow::named(Arc::clone(&name));
        (sum.topics, sum.segments) = (1, active.into());
        sums.insert(name, (sum, all));
    }
    let mut topics = Vec::new();
    for row in rows {
        if let Some(name) = row.scalable() {
            // The topic may have been deleted since its segments were collected.
            if let Some((sum, absent)) = sums.get_mut(&*name) {
                sum.add_partition(row);
                *absent = absent.saturating_sub(1);
            }
            continue;
        }
        let sum = row.partition().and_then(|(base, index)| {
            let sum = sums.get_mut(base);
            sum.filter(|(sum, _)| u64::from(index) < sum.partitions)
        });
        match sum {
            Some((sum, absent)) => {
                sum.add_partition(row);
                *absent = absent.saturating_sub(1);
            }
            None => topics.push(row.clone()),
        }
    }
    let behind = BTreeSet::from_iter(
        idle.iter()
            .filter(|it| it.backlog > 0)
            .map(DashboardStatsRow::namespace),
    );
    topics.extend(sums.into_values().map(|(sum, absent)| DashboardStatsRow {
        is_partial: absent > 0 && behind.contains(sum.namespace()),
        ..sum
    }));
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    topics
}

/// Aggregates the subscription rows of partitions or segments into one row per subscription of each
/// topic. `topics` must be sorted. The result is sorted by [`DashboardStatsRow::key`].
pub(super) fn by_subscription(
    rows: &[DashboardStatsRow],
    topics: &[DashboardStatsRow],
) -> Vec<DashboardStatsRow> {
    let find = |name: &str| topics.get(topics.binary_search_by(|it| (*it.name).cmp(name)).ok()?);
    let mut sums = BTreeMap::new();
    for row in rows {
        let topic = match row.scalable() {
            Some(name) => find(&name),
            None => (row.partition())
                .and_then(|(base, index)| find(base).filter(|it| u64::from(index) < it.partitions))
                .or(Some(row)),
        };
        let Some(DashboardStatsRow {
            name,
            partitions,
            segments,
            is_partial,
            ..
        }) = topic
        else {
            continue;
        };
        let sum = sums
            .entry((name, &row.subscription))
            .or_insert_with(|| DashboardStatsRow {
                subscription: row.subscription.clone(),
                partitions: *partitions,
                segments: *segments,
                is_partial: *is_partial,
                ..DashboardStatsRow::named(Arc::clone(name))
            });
        sum.add_partition(row);
    }
    sums.into_values().collect()
}

/// Aggregates topic rows into one row per group (namespace or tenant), sorted by name.
pub(super) fn by_group(
    topics: &[&DashboardStatsRow],
    groups: Vec<Arc<str>>,
    group_of: fn(&DashboardStatsRow) -> &str,
) -> Vec<DashboardStatsRow> {
    let row = |name: Arc<str>| (Arc::clone(&name), DashboardStatsRow::named(name));
    let mut sums: BTreeMap<_, _> = groups.into_iter().map(row).collect();
    for topic in topics {
        // The namespace or tenant may have been deleted since the topics were collected.
        if let Some(sum) = sums.get_mut(group_of(topic)) {
            sum.add(topic);
        }
    }
    sums.into_values().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_partitions_of_a_partitioned_topic_are_added_up() {
        let locals = ["a-partition-0", "a-partition-1", "a-partition-2"];
        let rows = locals
            .into_iter()
            .chain(["b-partition-0"])
            .map(|local| DashboardStatsRow {
                backlog: 5,
                subscriptions: 1,
                ..DashboardStatsRow::of_topic(&TopicName::parse(local).unwrap(), false)
            });
        let full = |local| Arc::from(format!("persistent://public/default/{local}"));
        let topics = by_topic(
            &rows.collect::<Vec<_>>(),
            &[DashboardStatsRow {
                backlog: 1,
                ..DashboardStatsRow::named(full(""))
            }],
            PartitionedOrScalableTopics {
                partitioned: vec![(full("a"), 2), (full("c"), 3)],
                ..PartitionedOrScalableTopics::default()
            },
        );
        let figures = |row: &DashboardStatsRow| (row.name.clone(), row.backlog, row.subscriptions);
        assert_eq!(
            topics.iter().map(figures).collect::<Vec<_>>(),
            [
                (full("a"), 10, 1),
                (full("a-partition-2"), 5, 1),
                (full("b-partition-0"), 5, 1),
                (full("c"), 0, 0),
            ]
        );
        let partial = topics.iter().map(|row| row.is_partial);
        assert!(partial.eq([false, false, false, true]));
        assert!(topics.iter().all(|row| row.namespace() == "public/default"));
    }
}
