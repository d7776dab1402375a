//! `/admin/v2/broker-stats/topics`: the stats of this broker's loaded topics by namespace, bundle
//! and domain, in Pulsar's legacy format.

use super::{TopicStatsRenderer, find_peers};
use crate::answer::{self, JsonStreamWriter, LazyJsonObject, LazyJsonValue};
use crate::metrics::load;
use crate::response::ApiError;
use crate::{ApiResult, ApiState, reports};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vela_control::bundles::bundle_of;
use vela_control::error::shards_moving;
use vela_engine::admin::{AdminResponse, InternalStats, TopicRequest, TopicStats};
use vela_engine::name::{TopicDomain, TopicName};

/// Delay before listing the topics again, if a shard moved during the listing.
const RETRY: Duration = Duration::from_millis(5);
/// Number of topics whose stats are fetched at once. For all other topics, only the names are in
/// memory.
const PAGE: usize = 32;

/// The fields that are copied unchanged from a topic's regular stats.
const TOPIC: &str = "publishers replication averageMsgSize msgRateIn msgRateOut msgThroughputIn msgThroughputOut \
    storageSize backlogSize";
const SUBSCRIPTION: &str = "consumers msgBacklog msgRateExpired msgRateOut messageAckRate msgThroughputOut \
    msgRateRedeliver type blockedSubscriptionOnUnackedMsgs unackedMessages msgDropRate filterProcessedMsgCount \
    filterAcceptedMsgCount filterRejectedMsgCount filterRescheduledMsgCount";

/// Returns the names of the loaded topics, sorted by namespace and name.
async fn loaded(api: &ApiState) -> Result<Vec<TopicName>, ApiError> {
    let deadline = Instant::now() + api.cores.timeout;
    while Instant::now() < deadline {
        let mut names = Vec::new();
        if load::visit(api, |page| {
            names.extend(page.topics.into_iter().map(|it| it.name))
        })
        .await?
        {
            names.sort_by(|a, b| (a.namespace(), a.as_str()).cmp(&(b.namespace(), b.as_str())));
            names.dedup();
            return Ok(names);
        }
        tokio::time::sleep(RETRY).await;
    }
    Err(shards_moving().into())
}

pub(crate) async fn all_topics(api: ApiState) -> ApiResult {
    let mut scrape = api.metrics.admit(&api).await?;
    let (bounds, names) = (load::all_boundaries(&api).await?, loaded(&api).await?);
    scrape.charge(2 * size_of_val(&*names));
    let mut namespaces: BTreeMap<String, BTreeMap<String, [Vec<TopicName>; 2]>> = BTreeMap::new();
    for name in names {
        if let Some(bounds) = bounds.get(name.namespace()) {
            let bundles = namespaces.entry(name.namespace().to_owned()).or_default();
            let [persistent, others] = bundles.entry(bundle_of(bounds, name.as_str())).or_default();
            match name.domain() {
                TopicDomain::Persistent => persistent.push(name),
                TopicDomain::NonPersistent => others.push(name),
            }
        }
    }
    answer::stream(&api.clone(), |mut out| async move {
        let _scrape = scrape;
        out.open_object();
        for (namespace, bundles) in namespaces {
            out.name(&namespace);
            out.open_object();
            for (bundle, [persistent, others]) in bundles {
                out.name(&bundle);
                out.open_object();
                write_domain(&api, &mut out, "persistent", &persistent).await?;
                write_domain(&api, &mut out, "non-persistent", &others).await?;
                out.close();
            }
            out.close();
        }
        out.close();
        Ok(out)
    })
    .await
}

async fn write_domain(
    api: &ApiState,
    out: &mut JsonStreamWriter,
    domain: &str,
    topics: &[TopicName],
) -> Result<(), ApiError> {
    if topics.is_empty() {
        return Ok(());
    }
    out.name(domain);
    out.open_object();
    let requests = [
        TopicRequest::Stats { oldest: false },
        TopicRequest::InternalStats,
    ];
    for names in topics.chunks(PAGE) {
        let (answers, _lease) = reports::ask(api, names, &requests).await?;
        let mut found = Vec::new();
        for (name, answers) in names.iter().zip(answers.chunks(requests.len())) {
            // Any other response means that the topic was deleted in the meantime.
            if let [
                AdminResponse::Stats(stats),
                AdminResponse::Internal(internal),
            ] = answers
            {
                found.push((name, stats.as_ref(), internal));
            }
        }
        let all: Vec<_> = found.iter().map(|(_, stats, _)| *stats).collect();
        let view = TopicStatsRenderer {
            publishers: true,
            consumers: true,
            backlog_sizes: true,
            persistent: domain == "persistent",
            owner: String::new(),
            peers: Arc::new(find_peers(&api.cores, &all).await?),
            is_anonymous: false,
        };
        for (name, stats, internal) in found {
            out.name(name.as_str());
            out.write(short(&view, stats, internal)).await;
        }
    }
    out.close();
    Ok(())
}

fn among(names: &str) -> impl Fn(&str) -> bool {
    let names: Vec<&str> = names.split(' ').collect();
    move |name| names.contains(&name)
}

fn short<'a>(
    view: &'a TopicStatsRenderer,
    stats: &'a TopicStats,
    internal: &'a InternalStats,
) -> LazyJsonObject<'a> {
    let subscriptions = stats.subscriptions.iter().map(|(name, each)| {
        let long = view.subscription(each);
        let Some(cursor) = internal.cursors.get(name) else {
            return (name, long);
        };
        let short = long
            .only(among(SUBSCRIPTION))
            .with(
                "numberOfEntriesSinceFirstNotAckedMessage",
                json!(cursor.since_first_unacked),
            )
            .with(
                "totalNonContiguousDeletedMessagesRange",
                json!(cursor.ranges_total),
            );
        (name, short)
    });
    view.topic(stats, false)
        .only(among(TOPIC))
        .with("msgInCount", json!(stats.messages_in))
        .with("bytesInCount", json!(stats.bytes_in))
        .with("msgOutCount", json!(stats.messages_out))
        .with("bytesOutCount", json!(stats.bytes_out))
        .with("producerCount", json!(stats.publishers.len()))
        .with("pendingAddEntriesCount", json!(internal.pending))
        .with("filteredEntriesCount", json!(0))
        .with("subscriptions", LazyJsonValue::object(subscriptions))
}
