//! Topic stats as JSON, with Pulsar's field names.

mod broker;
mod client_info;
pub(super) mod internal;
mod ledger_info;
mod policies;
mod replication;
mod sum;

pub(super) use self::broker::all_topics;
use self::client_info::find_peers;
pub(super) use self::client_info::{name_peers, prepare_for_peer};

use self::internal::{internal_stats, partitioned_internal_stats};
use self::sum::sum;
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::clock::time;
use crate::params::QueryParams;
use crate::partitioned::metadata_json;
use crate::publish_time::{OPTIONAL_READ, publish_time};
use crate::response::{self, ApiError};
use crate::routes::Operation::{InspectTopic, ReadMessages};
use crate::routes::{AuthorizedRoutes, get};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, compaction, reports, wall_ms};
use axum::http::HeaderMap;
use futures_util::{StreamExt, stream};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;
use vela_control::cores::CpuCoreAdminRequestSender;
use vela_engine::admin::{
    AdminResponse, ClientConnectionInfo, ConsumerStats, ProducerStats, SubscriptionStats,
    TopicRequest, TopicStats,
};
use vela_engine::message::ClientSessionRef;
use vela_engine::name::TopicName;
use vela_log::RANGE_BYTES;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route("/stats", get(InspectTopic, stats))
        .route("/partitioned-stats", get(InspectTopic, partitioned_stats))
        .route(
            "/internal-info",
            get(InspectTopic, ledger_info::internal_info),
        )
        .route("/backlog", get(ReadMessages, ledger_info::backlog))
        .route("/internalStats", get(InspectTopic, internal_stats))
        .route(
            "/partitioned-internalStats",
            get(InspectTopic, partitioned_internal_stats),
        )
}

/// The query parameter that requests the age of backlogs.
const OLDEST: &str = "getEarliestTimeInBacklog";
/// Number of partitions whose last entry is read at the same time, for its publish time.
const LAST_ENTRIES_AT_ONCE: usize = 4;

type SessionClientInfoMap = BTreeMap<ClientSessionRef, ClientConnectionInfo>;

/// Renders statistics with the options of one request.
#[derive(Clone)]
struct TopicStatsRenderer {
    publishers: bool,
    consumers: bool,
    /// Whether to include the size of each subscription's backlog.
    backlog_sizes: bool,
    persistent: bool,
    owner: String,
    peers: Arc<SessionClientInfoMap>,
    /// True for stats aggregated over partitions, where publishers and consumers keep only the
    /// fields that can be summed.
    is_anonymous: bool,
}

/// Fills in the last publish time from the last stored message, if the time is unknown after a
/// restart or an unload.
async fn find_last_publish(
    cores: &CpuCoreAdminRequestSender,
    name: &TopicName,
    stats: &mut TopicStats,
    deadline: Instant,
) {
    if stats.last_publish_ms == 0 && stats.storage_size > 0 {
        let (earliest, number) = (false, 1);
        let last = publish_time(
            cores,
            name,
            TopicRequest::Examine { earliest, number },
            deadline,
        );
        stats.last_publish_ms = last.await.unwrap_or(0);
    }
}

async fn stats(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    headers: HeaderMap,
) -> ApiResult {
    if target.partitions.is_some() {
        return Err(target.missing());
    }
    let oldest = params.flag(OLDEST);
    let request = TopicRequest::Stats { oldest };
    let (answer, lease) = reports::ask_one(&api, &target.name, request).await?;
    let mut stats = match answer {
        AdminResponse::Stats(stats) => stats,
        AdminResponse::NoTopic => return Err(absent(&api, &target).await?),
        other => return Err(target.error(other)),
    };
    let deadline = Instant::now() + OPTIONAL_READ;
    find_last_publish(&api.cores, &target.name, &mut stats, deadline).await;
    let peers = find_peers(&api.cores, &[&stats]).await?;
    let urls = api.urls(&headers);
    let view = TopicStatsRenderer::new(&target, &params, urls.broker_id, peers);
    answer::of(&api, (view, stats, lease), |(view, stats, _)| {
        view.topic(stats, true).into()
    })
    .await
}

/// Returns the 404 error for a missing topic. A partition that has not been created yet gets a
/// different message.
async fn absent(api: &ApiState, target: &TopicPathParams) -> Result<ApiError, ApiError> {
    Ok(match api.store.parent(&target.name).await? {
        Some(_) => response::not_found("Topic partitions were not yet created"),
        None => target.missing(),
    })
}

fn not_partitioned(target: &TopicPathParams) -> ApiError {
    let text = format!("Partitioned Topic {} not found", target.name);
    response::not_found(&text)
}

async fn partitioned_stats(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    headers: HeaderMap,
) -> ApiResult {
    let Some(partitions) = &target.partitions else {
        return Err(not_partitioned(&target));
    };
    let names = target.topics();
    let oldest = params.flag(OLDEST);
    let mut found = Vec::new();
    let (answers, mut lease) =
        reports::ask(&api, &names, &[TopicRequest::Stats { oldest }]).await?;
    for (name, answer) in names.iter().zip(answers) {
        match answer {
            AdminResponse::Stats(stats) => found.push((name, stats)),
            AdminResponse::NoTopic => {}
            other => return Err(target.error(other)),
        }
    }
    let deadline = Instant::now() + OPTIONAL_READ;
    stream::iter(&mut found)
        .for_each_concurrent(LAST_ENTRIES_AT_ONCE, |(name, stats)| {
            find_last_publish(&api.cores, name, stats, deadline)
        })
        .await;
    let mut found = Vec::from_iter(found.into_iter().map(|(name, it)| (name.to_string(), it)));
    let all: Vec<&TopicStats> = found.iter().map(|(_, stats)| stats.as_ref()).collect();
    let peers = find_peers(&api.cores, &all).await?;
    let urls = api.urls(&headers);
    let view = TopicStatsRenderer::new(&target, &params, urls.broker_id, peers);
    let sum = sum(&all);
    // With `withPeers`, which the web UI uses, each client is identified by its connection to the
    // first partition that it uses.
    let of_sum = TopicStatsRenderer {
        is_anonymous: !params.flag("withPeers"),
        ..view.clone()
    };
    if !params.flag_or("perPartition", true) {
        found.clear();
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    let kept = found.iter().map(|(_, stats)| &**stats).chain([&sum]);
    lease.set(kept.map(reports::stats_size).sum::<usize>() as u64);
    let metadata = metadata_json(partitions);
    let data = (view, found, of_sum, sum, lease);
    answer::of(&api, data, |(view, found, of_sum, sum, _)| {
        let each = found
            .iter()
            .map(|(name, stats)| (name, view.topic(stats, true)));
        of_sum
            .topic(sum, false)
            .with("metadata", metadata)
            .with("partitions", LazyJsonValue::object(each))
            .into()
    })
    .await
}

/// The stats fields that identify a client.
const PEER: [&str; 7] = [
    "accessMode",
    "activeConsumerName",
    "address",
    "clientVersion",
    "connectedSince",
    "metadata",
    "producerName",
];

/// Converts key-value pairs to a JSON object.
fn texts(named: &[(String, String)]) -> Value {
    named.iter().cloned().collect()
}

/// Returns the average message size in bytes over the last rate window.
pub(super) fn average(throughput: f64, rate: f64) -> f64 {
    if rate > 0.0 { throughput / rate } else { 0.0 }
}

/// Returns the seconds elapsed since the timestamp `at_ms`, or `None` if the timestamp is unset.
pub(super) fn age(at_ms: i64) -> Option<i64> {
    let now = i64::try_from(wall_ms()).unwrap_or(i64::MAX);
    (at_ms > 0).then(|| now.saturating_sub(at_ms).max(0) / 1000)
}

impl TopicStatsRenderer {
    fn new(
        target: &TopicPathParams,
        params: &QueryParams,
        owner: String,
        peers: SessionClientInfoMap,
    ) -> Self {
        TopicStatsRenderer {
            publishers: !params.flag("excludePublishers"),
            consumers: !params.flag("excludeConsumers"),
            backlog_sizes: params.flag_or("subscriptionBacklogSize", true),
            persistent: target.is_persistent(),
            owner,
            peers: Arc::new(peers),
            is_anonymous: false,
        }
    }

    fn shown<'a>(&self, fields: impl Into<Value>) -> LazyJsonObject<'a> {
        LazyJsonObject::of(fields).only(|name| !(self.is_anonymous && PEER.contains(&name)))
    }

    fn topic<'a>(&'a self, stats: &'a TopicStats, owned: bool) -> LazyJsonObject<'a> {
        let subs = stats.subscriptions.values();
        let (mut rate_out, mut throughput_out, mut ranges) = (0.0, 0.0, 0);
        for sub in subs {
            rate_out += sub.rate_out;
            throughput_out += sub.throughput_out;
            ranges += sub.ack_ranges;
        }
        let limit = if self.persistent { -1 } else { 0 };
        let mut all = Map::new();
        let mut put = |name: &str, value: Value| {
            all.insert(name.to_owned(), value);
        };
        put("msgRateIn", stats.rate_in.into());
        put("msgThroughputIn", stats.throughput_in.into());
        put("msgRateOut", rate_out.into());
        put("msgThroughputOut", throughput_out.into());
        put("bytesInCounter", stats.bytes_in.into());
        put("msgInCounter", stats.messages_in.into());
        put("systemTopicBytesInCounter", 0.into());
        put("bytesOutCounter", stats.bytes_out.into());
        put("msgOutCounter", stats.messages_out.into());
        put("bytesOutInternalCounter", 0.into());
        put(
            "averageMsgSize",
            average(stats.throughput_in, stats.rate_in).into(),
        );
        put("msgChunkPublished", stats.chunked.into());
        put("storageSize", stats.storage_size.into());
        put("backlogSize", stats.backlog_size.into());
        policies::quota(&stats.quota, limit, &mut put);
        let durable = stats.subscriptions.values().filter(|sub| sub.durable);
        let oldest = durable.map(|sub| sub.oldest_ms);
        let oldest = oldest.filter(|at| *at > 0).min().unwrap_or(0);
        let age = age(oldest).or_else(|| age(stats.quota.oldest.as_ref()?.1.cast_signed()));
        let age = age.unwrap_or(if owned { limit } else { 0 });
        put("oldestBacklogMessageAgeSeconds", age.into());
        put("publishRateLimitedTimes", stats.rate_limited.into());
        put("earliestMsgPublishTimeInBacklogs", oldest.into());
        put("offloadedStorageSize", stats.offloaded_size.into());
        for name in [
            "lastOffloadLedgerId",
            "lastOffloadSuccessTimeStamp",
            "lastOffloadFailureTimeStamp",
        ] {
            put(name, 0.into());
        }
        crate::transactions::put_counts(&stats.transactions, &mut put);
        put("waitingPublishers", stats.waiting_publishers.into());
        if self.persistent && owned {
            let status = if stats.deduplication {
                "Enabled"
            } else {
                "Disabled"
            };
            put("deduplicationStatus", status.into());
        }
        if let Some(epoch) = stats.epoch.filter(|_| self.persistent) {
            put("topicEpoch", epoch.into());
        }
        put("nonContiguousDeletedMessagesRanges", ranges.into());
        put(
            "nonContiguousDeletedMessagesRangesSerializedSize",
            ranges.saturating_mul(RANGE_BYTES).into(),
        );
        let delayed = stats.subscriptions.values().map(|sub| sub.delayed_memory);
        put(
            "delayedMessageIndexSizeInBytes",
            delayed.sum::<u64>().into(),
        );
        put("compaction", compaction::stats(stats.compaction.as_deref()));
        if owned {
            put(
                "ownerBroker",
                stats.owner.as_deref().unwrap_or(&self.owner).into(),
            );
        }
        let (created, published) = match self.persistent {
            true => (stats.created_ms, stats.last_publish_ms),
            false => (0, 0),
        };
        put("topicCreationTimeStamp", created.into());
        put("lastPublishTimeStamp", published.into());
        self.put_discards(stats, &mut put);
        let shown = stats.publishers.iter().filter(|_| self.publishers);
        let subscriptions = stats.subscriptions.iter();
        let subscriptions = subscriptions.map(|(name, sub)| (name, self.subscription(sub)));
        LazyJsonObject::of(all)
            .with(
                "publishers",
                LazyJsonValue::array(shown.map(|it| self.publisher(it))),
            )
            .with("subscriptions", LazyJsonValue::object(subscriptions))
            .with("replication", self.replication(stats))
    }

    fn put_discards(&self, stats: &TopicStats, put: &mut impl FnMut(&str, Value)) {
        if !self.persistent {
            put("msgDropRate", stats.drop_rate.into());
        }
        if !stats.discarded.is_empty() {
            put(
                "discardedMessages",
                stats.discarded.clone().into_iter().collect(),
            );
        }
    }

    fn replication<'s>(&self, stats: &'s TopicStats) -> LazyJsonValue<'s> {
        replication::json(&stats.replicators, self.persistent)
    }

    fn backlog_size(&self, stats: &SubscriptionStats) -> Value {
        match self.backlog_sizes || !self.persistent {
            true => stats.backlog_size.into(),
            false => (-1).into(),
        }
    }

    fn peer(
        &self,
        session: ClientSessionRef,
        known: Option<&ClientConnectionInfo>,
    ) -> ClientConnectionInfo {
        known
            .or(self.peers.get(&session))
            .cloned()
            .unwrap_or_default()
    }

    fn publisher(&self, stats: &ProducerStats) -> LazyJsonObject<'_> {
        let peer = self.peer(stats.session, stats.peer.as_ref());
        let mut value = json!({
            "accessMode": stats.access_mode,
            "msgRateIn": stats.rate_in,
            "msgThroughputIn": stats.throughput_in,
            "averageMsgSize": average(stats.throughput_in, stats.rate_in),
            "chunkedMessageRate": stats.chunk_rate,
            "producerId": stats.id,
            "supportsPartialProducer": false,
            "producerName": stats.name,
            "address": format!("/{}", peer.address),
            "connectedSince": time(stats.connected_ms),
            "clientVersion": peer.client_version,
            "metadata": texts(&stats.metadata),
        });
        if !self.persistent
            && let Some(object) = value.as_object_mut()
        {
            object.insert("msgDropRate".into(), stats.drop_rate.into());
        }
        self.shown(value)
    }

    fn subscription<'a>(&'a self, stats: &'a SubscriptionStats) -> LazyJsonObject<'a> {
        let mut all = Map::new();
        let mut put = |name: &str, value: Value| {
            all.insert(name.to_owned(), value);
        };
        put("msgRateOut", stats.rate_out.into());
        put("msgThroughputOut", stats.throughput_out.into());
        put("bytesOutCounter", stats.bytes_out.into());
        put("msgOutCounter", stats.messages_out.into());
        put("msgRateRedeliver", stats.redeliver_rate.into());
        put("messageAckRate", stats.ack_rate.into());
        put("chunkedMessageRate", stats.chunk_rate.into());
        put("msgBacklog", stats.backlog.into());
        put("backlogSize", self.backlog_size(stats));
        put("earliestMsgPublishTimeInBacklog", stats.oldest_ms.into());
        let age = age(stats.oldest_ms).unwrap_or(-1);
        put("oldestBacklogMessageAgeSeconds", age.into());
        put(
            "msgBacklogNoDelayed",
            stats.backlog.saturating_sub(stats.delayed).into(),
        );
        put("blockedSubscriptionOnUnackedMsgs", stats.blocked.into());
        put("msgDelayed", stats.delayed.into());
        put("msgInReplay", stats.in_replay.into());
        put("unackedMessages", stats.unacked.into());
        if stats.unacked_estimated > 0 {
            put("unackedEstimated", stats.unacked_estimated.into());
        }
        put("type", stats.kind.into());
        if let Some(active) = &stats.active_consumer {
            put("activeConsumerName", active.as_str().into());
        }
        put("msgRateExpired", stats.expire_rate.into());
        put("msgExpired", stats.expired_lately.into());
        put("totalMsgExpired", stats.expired.into());
        put("lastExpireTimestamp", stats.last_expired_ms.into());
        put("lastConsumedFlowTimestamp", stats.last_flow_ms.into());
        put("lastConsumedTimestamp", stats.last_consumed_ms.into());
        put("lastAckedTimestamp", stats.last_acked_ms.into());
        put(
            "lastMarkDeleteAdvancedTimestamp",
            stats.last_advanced_ms.into(),
        );
        put("isDurable", stats.durable.into());
        put("isReplicated", stats.replicated.into());
        put("allowOutOfOrderDelivery", stats.allow_out_of_order.into());
        if let Some(mode) = stats.key_shared_mode {
            put("keySharedMode", mode.into());
        }
        let draining = stats.consumers.iter().flat_map(|each| &each.draining);
        let unacked = draining.clone().map(|(_, unacked, _)| u64::from(*unacked));
        let unacked: u64 = unacked.sum();
        let drained: u64 = stats.consumers.iter().map(|each| each.drained).sum();
        put("drainingHashesCount", draining.count().into());
        put("drainingHashesClearedTotal", drained.into());
        put("drainingHashesUnackedMessages", unacked.into());
        put(
            "nonContiguousDeletedMessagesRanges",
            stats.ack_ranges.into(),
        );
        put(
            "nonContiguousDeletedMessagesRangesSerializedSize",
            stats.ack_ranges.saturating_mul(RANGE_BYTES).into(),
        );
        put(
            "delayedMessageIndexSizeInBytes",
            stats.delayed_memory.into(),
        );
        put("subscriptionProperties", texts(&stats.properties));
        let filtered = stats.filtered;
        let processed = filtered.accepted + filtered.rejected + filtered.rescheduled;
        put("filterProcessedMsgCount", processed.into());
        put("filterAcceptedMsgCount", filtered.accepted.into());
        put("filterRejectedMsgCount", filtered.rejected.into());
        put("filterRescheduledMsgCount", filtered.rescheduled.into());
        policies::throttle(&stats.throttle, &mut put);
        if !self.persistent {
            put("msgDropRate", stats.drop_rate.into());
        }
        put("replicated", stats.replicated.into());
        put("durable", stats.durable.into());
        let shown = stats.consumers.iter().filter(|_| self.consumers);
        self.shown(all).with(
            "consumers",
            LazyJsonValue::array(shown.map(|it| self.consumer(it))),
        )
    }

    fn consumer<'a>(&self, stats: &'a ConsumerStats) -> LazyJsonObject<'a> {
        let peer = self.peer(stats.session, stats.peer.as_ref());
        let mut all = Map::new();
        let mut put = |name: &str, value: Value| {
            all.insert(name.to_owned(), value);
        };
        put("msgRateOut", stats.rate_out.into());
        put("msgThroughputOut", stats.throughput_out.into());
        put("bytesOutCounter", stats.bytes_out.into());
        put("msgOutCounter", stats.messages_out.into());
        put("msgRateRedeliver", stats.redeliver_rate.into());
        put("messageAckRate", stats.ack_rate.into());
        put("chunkedMessageRate", stats.chunk_rate.into());
        put("consumerName", stats.name.as_str().into());
        put("availablePermits", stats.permits.into());
        put("unackedMessages", stats.unacked.into());
        put("avgMessagesPerEntry", stats.messages_per_entry.into());
        put("blockedConsumerOnUnackedMsgs", stats.blocked.into());
        let draining: u64 = stats
            .draining
            .iter()
            .map(|(_, unacked, _)| u64::from(*unacked))
            .sum();
        put("drainingHashesCount", stats.draining.len().into());
        put("drainingHashesClearedTotal", stats.drained.into());
        put("drainingHashesUnackedMessages", draining.into());
        put("address", format!("/{}", peer.address).into());
        put("connectedSince", time(stats.connected_ms).into());
        put("clientVersion", peer.client_version.into());
        put("lastAckedTimestamp", stats.last_acked_ms.into());
        put("lastConsumedTimestamp", stats.last_consumed_ms.into());
        put("firstMessagesSentTimestamp", stats.first_sent_ms.into());
        put("lastConsumedFlowTimestamp", stats.last_flow_ms.into());
        put("firstConsumedFlowTimestamp", stats.first_flow_ms.into());
        put("metadata", texts(&stats.metadata));
        put("lastAckedTime", time(stats.last_acked_ms).into());
        put("lastConsumedTime", time(stats.last_consumed_ms).into());
        let mut all = self.shown(all);
        if stats.drains {
            let each = stats.draining.iter().map(|(hash, unacked, blocked)| {
                json!({ "hash": hash, "unackMsgs": unacked, "blockedAttempts": blocked })
            });
            all = all.with("drainingHashes", LazyJsonValue::array(each));
        }
        if let Some(ranges) = &stats.key_ranges {
            let ranges = ranges.iter().map(|(from, to)| json!([from, to]));
            all = all.with("keyHashRangeArrays", LazyJsonValue::array(ranges));
        }
        all
    }
}
