//! `/admin/v2/broker-stats/metrics` and `load-report`: the traffic of namespaces and bundles as
//! JSON, for admin consoles.

use super::MetricsScrapePermit;
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::response::{ApiError, unexpected};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get};
use crate::{ApiResult, ApiState, wall_ms};
use axum::http::HeaderMap;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use vela_control::bundles::{boundaries, bundle_of};
use vela_control::error::shards_moving;
use vela_control::store::document;
use vela_engine::admin::{
    AdminRequest, AdminResponse, MetricValues, TopicMetrics, TopicMetricsPage,
};
use vela_metadata::Table;

/// Number of topics and subscriptions per page of metrics requested from a core (engine thread).
const PAGE: usize = 300;

pub(crate) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/broker-stats")
        .route("/metrics", get(ManageBroker, namespaces))
        .route("/load-report", get(ManageBroker, load_report))
}

/// Calls `each` with every page of topic metrics from all cores (engine threads). Returns false if
/// a shard moved meanwhile, so that topics may have been missed.
pub(crate) async fn visit(
    api: &ApiState,
    mut each: impl FnMut(TopicMetricsPage),
) -> Result<bool, ApiError> {
    let scan = api.cores.scan();
    for core in api.cores.ids() {
        let mut from = None;
        loop {
            let request = AdminRequest::Metrics {
                from,
                clients: false,
                things: PAGE,
            };
            let mut page = match api.cores.ask_core(core, request).await? {
                AdminResponse::Metrics(page) => page,
                other => return Err(unexpected(&other)),
            };
            from = page.next.take();
            each(page);
            if from.is_none() {
                break;
            }
        }
    }
    Ok(scan.is_complete())
}

type GroupedMetricTotals = BTreeMap<String, MetricValues>;

/// Aggregates all pages of topic metrics with `add`. Also returns a permit from the limit on
/// concurrent metrics scrapes, which bounds the number of such aggregates in memory.
async fn sums(
    api: &ApiState,
    add: impl Fn(&mut GroupedMetricTotals, TopicMetricsPage),
) -> Result<(GroupedMetricTotals, MetricsScrapePermit), ApiError> {
    let mut scrape = api.metrics.admit(api).await?;
    let mut sums = GroupedMetricTotals::new();
    if !visit(api, |page| add(&mut sums, page)).await? {
        return Err(shards_moving().into());
    }
    scrape.charge(2 * sums.len() * size_of::<MetricValues>());
    Ok((sums, scrape))
}

fn add_topic(sums: &mut GroupedMetricTotals, group: String, topic: &TopicMetrics) {
    let sum = sums.entry(group).or_default();
    let subscriptions = topic.subscriptions.iter().map(|each| &each.values);
    topic
        .own
        .iter()
        .chain(subscriptions)
        .for_each(|values| sum.add(values));
}

async fn namespaces(api: ApiState) -> ApiResult {
    let sums = sums(&api, |sums, page| {
        for topic in &page.topics {
            add_topic(sums, topic.name.namespace().to_owned(), topic);
        }
        for (namespace, values) in page.idle {
            sums.entry(namespace).or_default().add(&values);
        }
    });
    answer::of(&api, sums.await?, |(sums, _)| namespaces_json(sums)).await
}

fn namespaces_json(sums: &GroupedMetricTotals) -> LazyJsonValue<'_> {
    let rows = sums.iter().map(|(namespace, sum)| {
        json!({
            "dimensions": { "namespace": namespace },
            "metrics": {
                "brk_in_rate": sum.rate_in, "brk_in_tp_rate": sum.throughput_in,
                "brk_out_rate": sum.rate_out, "brk_out_tp_rate": sum.throughput_out,
                "brk_storage_size": sum.storage_size, "brk_msg_backlog": sum.backlog,
                "brk_no_of_producers": sum.producers, "brk_no_of_subscriptions": sum.subscriptions,
                "brk_no_of_consumers": sum.consumers,
            },
        })
    });
    LazyJsonValue::array(rows)
}

fn rates(sum: &MetricValues) -> Map<String, Value> {
    let rates = [
        ("msgRateIn", sum.rate_in),
        ("msgThroughputIn", sum.throughput_in),
        ("msgRateOut", sum.rate_out),
        ("msgThroughputOut", sum.throughput_out),
    ];
    rates
        .into_iter()
        .map(|(name, rate)| (name.to_owned(), rate.into()))
        .collect()
}

fn extend(object: &mut Map<String, Value>, more: Value) {
    if let Value::Object(more) = more {
        object.extend(more.into_iter().filter(|(_, value)| !value.is_null()));
    }
}

/// Returns the bundle boundaries of every namespace.
pub(crate) async fn all_boundaries(
    api: &ApiState,
) -> Result<BTreeMap<String, Vec<String>>, ApiError> {
    let stored = api.store.list(Table::Namespace.all().into()).await?;
    let bounds = stored.iter().filter_map(|(key, stored)| {
        Some((
            Table::Namespace.name(key)?.to_owned(),
            boundaries(&document(stored)),
        ))
    });
    Ok(bounds.collect())
}

/// Returns the metric totals of this broker's loaded topics, keyed by `tenant/namespace/bundle`.
pub(crate) async fn bundles(
    api: &ApiState,
) -> Result<(GroupedMetricTotals, MetricsScrapePermit), ApiError> {
    let bounds = all_boundaries(api).await?;
    sums(api, |sums, page| {
        for topic in &page.topics {
            let namespace = topic.name.namespace();
            let bounds = bounds.get(namespace).map_or(&[][..], Vec::as_slice);
            let bundle = bundle_of(bounds, topic.name.as_str());
            add_topic(sums, format!("{namespace}/{bundle}"), topic);
        }
    })
    .await
}

fn bundle_json(sum: &MetricValues) -> Value {
    let mut stats = rates(sum);
    let counts = json!({ "topics": sum.topics, "producerCount": sum.producers, "consumerCount": sum.consumers });
    extend(&mut stats, counts);
    stats.into()
}

async fn load_report(api: ApiState, headers: HeaderMap) -> ApiResult {
    let (bundles, scrape) = bundles(&api).await?;
    let mut total = MetricValues::default();
    bundles.values().for_each(|sum| total.add(sum));
    let settings = api.settings();
    let (urls, process) = (api.urls(&headers), &api.metrics.process);
    let (mut report, mut most) = (rates(&total), 0.0_f64);
    for (name, usage, limit) in process.usage(&api.broker.sample(), &settings) {
        report.insert(name.into(), json!({ "usage": usage, "limit": limit }));
        most = most.max(if limit > 0.0 { usage / limit } else { 0.0 });
    }
    let rest = json!({
        "brokerId": urls.broker_id, "webServiceUrl": urls.http, "webServiceUrlTls": urls.https,
        "pulsarServiceUrl": urls.broker, "pulsarServiceUrlTls": urls.broker_tls,
        "persistentTopicsEnabled": settings.enable_persistent_topics,
        "nonPersistentTopicsEnabled": settings.enable_non_persistent_topics,
        "numTopics": total.topics, "numBundles": bundles.len(),
        "numProducers": total.producers, "numConsumers": total.consumers,
        "lastUpdate": wall_ms(), "startTimestamp": process.started().as_millis() as u64,
        "brokerVersionString": env!("CARGO_PKG_VERSION"), "maxResourceUsage": most,
        // Pulsar's admin client uses this field to choose the class into which it deserializes the
        // report.
        "loadReportType": "LocalBrokerData",
    });
    extend(&mut report, rest);
    answer::of(&api, (bundles, scrape), |(bundles, _)| {
        let each = bundles.iter().map(|(name, sum)| (name, bundle_json(sum)));
        LazyJsonObject::of(report)
            .with(
                "bundles",
                LazyJsonValue::array(bundles.keys().map(|it| json!(it))),
            )
            .with("lastStats", LazyJsonValue::object(each))
            .into()
    })
    .await
}
