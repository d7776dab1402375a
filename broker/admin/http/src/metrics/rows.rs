//! Collects the metrics of topics, subscriptions and clients from all cores (engine threads), page
//! by page.

use super::columns::{MetricFamilyColumn, MetricValueTable};
use super::families::MetricAggregationLevel;
use super::room::ScrapeMemoryBudget;
use crate::{ApiState, wall_ms};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use vela_control::cores::ShardOwnershipSnapshot;
use vela_engine::admin::{
    AdminRequest, AdminResponse, MetricValues, PerCoreTrafficTotals, ProducerConsumerMetrics,
    TopicMetrics, TrafficTotals,
};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;

/// Minimum size of a page of metrics requested from a core (engine thread), in items (topics,
/// subscriptions and clients). Pages are kept small because publishes wait while a core builds a
/// page.
const PAGE_LEAST: usize = 64;
/// Adapts the size of a page of metrics to the load of the core (engine thread) that builds it. A
/// busy core has few, long event loop iterations, and builds one page in each. A page therefore
/// gets one item (topic, subscription or client) for every this many microseconds that the previous
/// page took to arrive, which is several times the cost of an item.
const WAIT_PER_ITEM_US: u128 = 6;

/// The groups of metric series that the settings enable.
#[derive(Debug, Clone, Copy)]
pub(super) struct EnabledMetricLevels {
    /// Whether the caller may see the names of namespaces and remote clusters. Otherwise only the
    /// broker's totals are exported, and `topics` is false.
    pub(super) names: bool,
    /// Whether topics and subscriptions get their own series. Otherwise only namespace totals are
    /// exported.
    pub(super) topics: bool,
    pub(super) consumers: bool,
    pub(super) producers: bool,
    /// Whether the partition index is a separate label.
    pub(super) partitions: bool,
}

/// The metrics collected from one core (engine thread), as one row per topic, subscription or
/// client.
struct PerCoreMetricRows {
    cluster: Arc<str>,
    exposed: EnabledMetricLevels,
    /// The current topic, for which more subscriptions may follow, and (next field) its labels.
    open: Option<(TopicName, MetricValues)>,
    labels: String,
    /// Whether the topic being collected gets metric series of its own.
    is_shown: bool,
    room: ScrapeMemoryBudget,
    /// Metric totals by namespace.
    sums: BTreeMap<String, MetricValues>,
    /// The part of the namespace totals that comes from idle (unloaded) topics, and from topics
    /// whose own series were omitted for lack of memory.
    idle: BTreeMap<String, MetricValues>,
    /// The engine thread's own traffic counters, which cover all its topics.
    totals: TrafficTotals,
    topics: MetricValueTable,
    subscriptions: MetricValueTable,
    consumers: MetricValueTable,
    producers: MetricValueTable,
    coordinators: MetricValueTable,
    replication: MetricValueTable,
}

/// Appends a label. The value comes from users, so it is escaped.
fn label(out: &mut String, name: &str, value: &str) {
    if !out.is_empty() {
        out.push(',');
    }
    out.push_str(name);
    out.push_str("=\"");
    if value
        .bytes()
        .any(|byte| matches!(byte, b'\\' | b'"' | b'\n'))
    {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"");
        out.push_str(&value.replace('\n', "\\n"));
    } else {
        out.push_str(value);
    }
    out.push('"');
}

/// Appends the labels that identify a topic. A segment is labeled with its scalable topic's name
/// and its segment id.
fn topic_labels(
    out: &mut String,
    name: &TopicName,
    segment: Option<u64>,
    exposed: EnabledMetricLevels,
) {
    if let Some(id) = segment {
        label(out, "topic", &name.scalable());
        label(out, "segment", &id.to_string());
    } else if exposed.partitions {
        label(out, "topic", name.base());
        label(out, "partition", &name.partition().to_string());
    } else {
        label(out, "topic", name.as_str());
    }
}

/// Returns a copy of `labels` with one more label.
pub(super) fn with(labels: &str, name: &str, value: &str) -> String {
    let mut more = String::with_capacity(labels.len() + name.len() + value.len() + 8);
    more.push_str(labels);
    label(&mut more, name, value);
    more
}

/// Adds a row per producer or consumer. Client ids are unique only within a connection, so clients
/// with the same name and id share a series, because Prometheus rejects duplicate series.
fn clients(
    sheet: &mut MetricValueTable,
    clients: &[ProducerConsumerMetrics],
    labels: &str,
    [name, id]: [&str; 2],
) {
    let mut series: BTreeMap<(&str, u64), MetricValues> = BTreeMap::new();
    for client in clients {
        let sum = series.entry((&client.name, client.id)).or_default();
        sum.add(&client.values);
    }
    for ((client_name, client_id), mut values) in series {
        values.blocked = values.blocked.min(1);
        let mut labels = with(labels, name, client_name);
        label(&mut labels, id, &client_id.to_string());
        sheet.push(&labels, &values);
    }
}

/// Adds a row for each remote cluster with which a topic, or a sum of topics, replicates messages.
fn remote_clusters(sheet: &mut MetricValueTable, labels: &str, of: &MetricValues) {
    for (cluster, values) in &of.replication {
        sheet.push(&with(labels, "remote_cluster", cluster), values);
    }
}

impl PerCoreMetricRows {
    fn new(
        cluster: Arc<str>,
        exposed: EnabledMetricLevels,
        room: ScrapeMemoryBudget,
        now_ms: u64,
    ) -> Self {
        Self {
            cluster,
            exposed,
            open: None,
            labels: String::new(),
            is_shown: false,
            room,
            sums: BTreeMap::new(),
            idle: BTreeMap::new(),
            totals: TrafficTotals::default(),
            topics: MetricValueTable::new(MetricAggregationLevel::Topic, now_ms),
            subscriptions: MetricValueTable::new(MetricAggregationLevel::Subscription, now_ms),
            consumers: MetricValueTable::new(MetricAggregationLevel::Consumer, now_ms),
            producers: MetricValueTable::new(MetricAggregationLevel::Producer, now_ms),
            coordinators: MetricValueTable::new(MetricAggregationLevel::Coordinator, now_ms),
            replication: MetricValueTable::new(MetricAggregationLevel::Replication, now_ms),
        }
    }

    /// Adds a topic's metrics, or further subscriptions of the previously added topic.
    fn add(&mut self, topic: TopicMetrics) {
        if let Some(mut own) = topic.own {
            self.close();
            if own.coordinator.is_some() {
                let (cluster, id) = (with("", "cluster", &self.cluster), topic.name.partition());
                let labels = with(&cluster, "coordinator_id", &id.to_string());
                self.coordinators.push(&labels, &own);
            }
            self.labels.clear();
            label(&mut self.labels, "cluster", &self.cluster);
            label(&mut self.labels, "namespace", topic.name.namespace());
            topic_labels(&mut self.labels, &topic.name, topic.segment, self.exposed);
            // Producers choose the names of source clusters, so those names are charged to the
            // memory budget even when only totals are exported.
            own.replication.retain(|cluster, it| {
                it.replicators > 0 || self.room.take(&topic.name, cluster, 1)
            });
            let rows = 1 + own.replication.len();
            self.is_shown = self.exposed.topics && self.room.take(&topic.name, &self.labels, rows);
            self.open = Some((topic.name, own));
        }
        let Some((name, values)) = &mut self.open else {
            return;
        };
        let labels = &mut self.labels;
        let of_topic = labels.len();
        for subscription in &topic.subscriptions {
            values.add_subscription(&subscription.values);
            if !self.is_shown {
                continue;
            }
            label(labels, "subscription", &subscription.name);
            if self.exposed.consumers && self.room.take(name, labels, subscription.consumers.len())
            {
                let names = ["consumer_name", "consumer_id"];
                clients(&mut self.consumers, &subscription.consumers, labels, names);
            }
            if self.room.take(name, labels, 1) {
                self.subscriptions.push(labels, &subscription.values);
            }
            labels.truncate(of_topic);
        }
        if self.is_shown
            && self.exposed.producers
            && self.room.take(name, labels, topic.producers.len())
        {
            let names = ["producer_name", "producer_id"];
            clients(&mut self.producers, &topic.producers, labels, names);
        }
    }

    /// Finishes the current topic: adds it to its namespace's totals and writes its rows.
    fn close(&mut self) {
        let Some((name, values)) = self.open.take() else {
            return;
        };
        let sum = match self.sums.get_mut(name.namespace()) {
            Some(sum) => sum,
            None => self.sums.entry(name.namespace().to_owned()).or_default(),
        };
        sum.add(&values);
        if self.is_shown {
            self.topics.push(&self.labels, &values);
            remote_clusters(&mut self.replication, &self.labels, &values);
        } else if self.exposed.topics {
            let namespace = name.namespace().to_owned();
            self.idle.entry(namespace).or_default().add(&values);
        }
    }

    /// Finishes the collected metrics after the engine thread's last page.
    fn finish(&mut self, totals: PerCoreTrafficTotals) {
        self.close();
        self.totals = totals.core;
        for sum in self.sums.values_mut() {
            // Clear the counters summed over topics, because the engine thread's own totals replace
            // them. The sums miss traffic that arrived after a topic was visited.
            sum.set_totals(TrafficTotals::default());
        }
        for (namespace, totals) in totals.namespaces {
            self.sums.entry(namespace).or_default().set_totals(totals);
        }
    }
}

/// Builds the namespace-level and broker-level series.
fn totals(
    cluster: &str,
    sums: &BTreeMap<String, MetricValues>,
    counters: TrafficTotals,
    exposed: EnabledMetricLevels,
    now_ms: u64,
) -> [MetricValueTable; 5] {
    let levels = [
        MetricAggregationLevel::Broker,
        MetricAggregationLevel::Namespace,
        MetricAggregationLevel::Sum,
        MetricAggregationLevel::Replication,
        MetricAggregationLevel::Anonymous,
    ];
    let mut sheets = levels.map(|level| MetricValueTable::new(level, now_ms));
    let [broker, namespaces, for_topics, replication, anonymous] = &mut sheets;
    let cluster = with("", "cluster", cluster);
    let mut all = MetricValues::default();
    for (namespace, values) in sums {
        all.add(values);
        if !exposed.names {
            continue;
        }
        let labels = with(&cluster, "namespace", namespace);
        namespaces.push(&labels, values);
        if !exposed.topics {
            for_topics.push(&labels, values);
            remote_clusters(replication, &labels, values);
        }
    }
    all.set_totals(counters);
    broker.push(&cluster, &all);
    if !exposed.names {
        // The totals keep the names of the metrics that they sum up, so that alerts still fire.
        for sheet in [namespaces, for_topics, anonymous] {
            sheet.push(&cluster, &all);
        }
        let mut remotes = all.replication.values();
        if let Some(mut sum) = remotes.next().cloned() {
            remotes.for_each(|more| sum.add(more));
            replication.push(&cluster, &sum);
        }
    }
    sheets
}

/// Builds the series for idle (unloaded) topics. They have no `topic` label, and make sums over the
/// per-topic series complete.
fn of_idle(
    cluster: &str,
    sums: &BTreeMap<String, MetricValues>,
    now_ms: u64,
) -> [MetricValueTable; 2] {
    let mut sheets = [
        MetricAggregationLevel::Idle,
        MetricAggregationLevel::Replication,
    ]
    .map(|level| MetricValueTable::new(level, now_ms));
    let [topics, replication] = &mut sheets;
    let cluster = with("", "cluster", cluster);
    for (namespace, values) in sums {
        let labels = with(&cluster, "namespace", namespace);
        topics.push(&labels, values);
        remote_clusters(replication, &labels, values);
    }
    sheets
}

/// Collects the topic metrics of all cores (engine threads) that are not stalled. Also returns the
/// number of cores that did not deliver all their pages in time; none of their series are included.
pub(super) async fn collect_columns(
    api: &ApiState,
    exposed: EnabledMetricLevels,
    stalled: &[bool],
) -> (Vec<MetricFamilyColumn>, u64) {
    let now_ms = wall_ms();
    let (scan, mut running) = (api.cores.scan(), JoinSet::new());
    let mut missing = 0;
    let timeout = match api.settings().metrics_servlet_timeout_ms {
        0 => Duration::MAX,
        millis => Duration::from_millis(millis),
    };
    for core in api.cores.ids() {
        if stalled.get(usize::from(core)) == Some(&true) {
            missing += 1;
            continue;
        }
        let (api, scan) = (api.clone(), scan.clone());
        running.spawn(async move {
            let rows = rows_of(&api, &scan, core, exposed, now_ms);
            tokio::time::timeout(timeout, rows).await.ok().flatten()
        });
    }
    let (mut sheets, mut sums) = (Vec::new(), BTreeMap::<String, MetricValues>::new());
    let (mut counters, mut idle) = (TrafficTotals::default(), sums.clone());
    // Keep the collected metrics charged to the memory account while waiting for the other engine
    // threads.
    let mut rooms = Vec::new();
    while let Some(done) = running.join_next().await {
        let Ok(Some(rows)) = done else {
            missing += 1;
            continue;
        };
        rooms.push(rows.room);
        counters.add(rows.totals);
        for (namespace, values) in rows.sums {
            sums.entry(namespace).or_default().add(&values);
        }
        for (namespace, values) in rows.idle {
            idle.entry(namespace).or_default().add(&values);
        }
        sheets.extend([
            rows.topics,
            rows.subscriptions,
            rows.consumers,
            rows.producers,
            rows.coordinators,
            rows.replication,
        ]);
    }
    // Export totals only if they are complete. A partial sum would look like a vanished backlog and
    // a counter reset.
    if missing == 0 && scan.is_complete() {
        sheets.extend(totals(&api.cluster, &sums, counters, exposed, now_ms));
        if exposed.topics {
            sheets.extend(of_idle(&api.cluster, &idle, now_ms));
        }
    }
    let columns = sheets.into_iter().flat_map(MetricValueTable::into_columns);
    (columns.collect(), missing)
}

async fn rows_of(
    api: &ApiState,
    scan: &ShardOwnershipSnapshot,
    core: CoreId,
    exposed: EnabledMetricLevels,
    now_ms: u64,
) -> Option<PerCoreMetricRows> {
    let room = ScrapeMemoryBudget::new(&api.account);
    let mut rows = PerCoreMetricRows::new(Arc::clone(&api.cluster), exposed, room, now_ms);
    let clients = exposed.topics && (exposed.consumers || exposed.producers);
    let locks = || api.cores.ids().map(|_| ().into()).collect();
    let page_locks = api
        .metrics
        .page_locks
        .get_or_init(locks)
        .get(usize::from(core))?;
    let (mut from, mut things) = (None, PAGE_LEAST);
    loop {
        let request = AdminRequest::Metrics {
            from,
            clients,
            things,
        };
        let (guard, sent) = (page_locks.lock().await, Instant::now());
        let Ok(AdminResponse::Metrics(page)) = api.cores.ask_core(core, request).await else {
            return None;
        };
        drop(guard);
        let earned = sent.elapsed().as_micros() / WAIT_PER_ITEM_US;
        things = usize::try_from(earned)
            .unwrap_or(usize::MAX)
            .max(PAGE_LEAST);
        for topic in page.topics {
            if scan.includes(core, &topic.name) {
                rows.add(topic);
            }
        }
        for (namespace, values) in page.idle {
            rows.sums.entry(namespace.clone()).or_default().add(&values);
            rows.idle.entry(namespace).or_default().add(&values);
        }
        if let Some(totals) = page.totals {
            rows.finish(*totals);
            return Some(rows);
        }
        from = page.next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_with_the_same_name_and_id_share_one_series() {
        const NAME: &str = "pulsar_consumer_unacked_messages";
        let consumers = [(0, 1), (1, 2), (0, 4)].map(|(id, unacked)| ProducerConsumerMetrics {
            name: "c".into(),
            id,
            values: MetricValues {
                unacked,
                ..MetricValues::default()
            },
        });
        let mut sheet = MetricValueTable::new(MetricAggregationLevel::Consumer, 0);
        clients(&mut sheet, &consumers, "", ["name", "id"]);
        let mut out = Vec::new();
        for mut column in sheet.into_columns() {
            while column.family.name == NAME && !column.write(&mut out, 1) {}
        }
        let expected =
            format!("{NAME}{{name=\"c\",id=\"0\"}} 5\n{NAME}{{name=\"c\",id=\"1\"}} 2\n");
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }
}
