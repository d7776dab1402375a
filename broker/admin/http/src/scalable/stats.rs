//! The stats of a scalable topic and its segments, with Pulsar's field names.

use super::BASE;
use super::progress::ScalableSubscriptionProgress;
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::clock::time;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::routes::Operation::InspectTopic;
use crate::routes::{AuthorizedRoutes, get};
use crate::stats::{age, average, name_peers};
use crate::target::{self, TopicPathParams};
use crate::{ApiResult, ApiState, reports};
use axum::http::HeaderMap;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use vela_control::forward::owner;
use vela_control::scalable::{StoredScalableTopic, policy};
use vela_engine::admin::diagnosis::without_segment;
use vela_engine::admin::{
    AdminResponse, ClientConnectionInfo, ConsumerStats, ProducerStats, SubscriptionStats,
    TopicRequest, TopicStats,
};
use vela_engine::name::TopicName;
use vela_engine::scalable::TopicSegment;

/// Maximum number of segments whose full stats are in memory at once. Only a few values of each
/// segment are kept afterwards.
const AT_ONCE: usize = 16;
/// Approximate memory of a client's address and version, including their map entry.
const CLIENT_BYTES: usize = 512;
const OLDEST: &str = "oldestBacklogMessageAgeSeconds";

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{BASE}/{{topic}}"))
        .route("/stats", get(InspectTopic, of_topic))
        .route("/segments/{id}/stats", get(InspectTopic, of_segment))
}

/// The traffic and size of one segment of a scalable topic, or the sum over several segments.
#[derive(Copy, Clone, Default)]
struct TopicSegmentTrafficStats {
    /// Messages in, bytes in, messages out and bytes out: per second, and (next field) totals since
    /// the segments were loaded.
    rates: [f64; 4],
    counters: [u64; 4],
    storage: u64,
    backlog: u64,
}

impl TopicSegmentTrafficStats {
    fn add(&mut self, stats: &TopicStats) {
        let out =
            |rate: fn(&SubscriptionStats) -> f64| stats.subscriptions.values().map(rate).sum();
        let rates = [
            stats.rate_in,
            stats.throughput_in,
            out(|it| it.rate_out),
            out(|it| it.throughput_out),
        ];
        let counters = [
            stats.messages_in,
            stats.bytes_in,
            stats.messages_out,
            stats.bytes_out,
        ];
        (self.rates.iter_mut().zip(rates)).for_each(|(sum, more)| *sum += more);
        (self.counters.iter_mut().zip(counters)).for_each(|(sum, more)| *sum += more);
        self.storage += stats.storage_size;
        self.backlog += stats.backlog_size;
    }

    fn json<'a>(&self) -> LazyJsonObject<'a> {
        LazyJsonObject::of(json!({
            "msgRateIn": self.rates[0],
            "byteRateIn": self.rates[1],
            "msgRateOut": self.rates[2],
            "byteRateOut": self.rates[3],
            "msgInCounter": self.counters[0],
            "bytesInCounter": self.counters[1],
            "msgOutCounter": self.counters[2],
            "bytesOutCounter": self.counters[3],
            "averageMsgSize": average(self.rates[1], self.rates[0]),
            "storageSize": self.storage,
            "backlogSize": self.backlog,
        }))
    }
}

/// A subscription's stats on one segment of a scalable topic, or summed over all segments.
#[derive(Copy, Clone, Default)]
struct SegmentSubscriptionStats {
    backlog: u64,
    backlog_size: u64,
    unacked: u64,
    unacked_estimated: u64,
    rate_out: f64,
    throughput_out: f64,
    draining: u32,
    consumers: u32,
}

impl SegmentSubscriptionStats {
    fn of(stats: &SubscriptionStats) -> Self {
        let mut cursor = Self::default();
        cursor.add(stats);
        cursor
    }

    fn add(&mut self, stats: &SubscriptionStats) {
        self.backlog += stats.backlog;
        self.backlog_size += stats.backlog_size;
        self.unacked += stats.unacked;
        self.unacked_estimated += stats.unacked_estimated;
        self.rate_out += stats.rate_out;
        self.throughput_out += stats.throughput_out;
        self.draining += stats
            .consumers
            .iter()
            .map(|it| it.draining.len() as u32)
            .sum::<u32>();
        self.consumers += stats.consumers.len() as u32;
    }

    fn json<'a>(&self) -> LazyJsonObject<'a> {
        let mut fields = json!({
            "msgBacklog": self.backlog,
            "backlogSize": self.backlog_size,
            "unackedMessages": self.unacked,
            "msgRateOut": self.rate_out,
            "byteRateOut": self.throughput_out,
            "drainingBuckets": self.draining,
        });
        if let Some(fields) = fields
            .as_object_mut()
            .filter(|_| self.unacked_estimated > 0)
        {
            fields.insert("unackedEstimated".into(), self.unacked_estimated.into());
        }
        LazyJsonObject::of(fields)
    }
}

#[derive(Default)]
struct ScalableSubscriptionStats {
    total: SegmentSubscriptionStats,
    messages_out: u64,
    redeliver_rate: f64,
    ack_rate: f64,
    /// Whether the subscription's consumers are queue consumers. `None` if there are no consumers.
    is_queue: Option<bool>,
    /// The subscription's stats per segment, sorted by segment id.
    cursors: Vec<(u64, SegmentSubscriptionStats)>,
    /// The consumers by name, each with the ids of the segments that it reads.
    consumers: BTreeMap<String, (ConsumerStats, Vec<u64>)>,
}

impl ScalableSubscriptionStats {
    /// Adds the subscription's stats on segment `id`. Returns the approximate growth in memory, in
    /// bytes.
    fn add(&mut self, id: u64, stats: SubscriptionStats) -> usize {
        let mut bytes = 2 * size_of::<(u64, SegmentSubscriptionStats)>();
        self.total.add(&stats);
        self.cursors
            .push((id, SegmentSubscriptionStats::of(&stats)));
        self.messages_out += stats.messages_out;
        self.redeliver_rate += stats.redeliver_rate;
        self.ack_rate += stats.ack_rate;
        for mut consumer in stats.consumers {
            self.is_queue = Some(stats.kind == "Shared");
            let name = without_segment(&consumer.name, id).to_owned();
            bytes += 2 * size_of_val(&id);
            if let Some((known, ids)) = self.consumers.get_mut(&name) {
                known.rate_out += consumer.rate_out;
                known.throughput_out += consumer.throughput_out;
                known.messages_out += consumer.messages_out;
                known.unacked += consumer.unacked;
                known.permits += consumer.permits;
                ids.extend((ids.last() != Some(&id)).then_some(id));
                continue;
            }
            (consumer.metadata, consumer.draining, consumer.key_ranges) = Default::default();
            bytes += CLIENT_BYTES + size_of_val(&consumer) + 2 * name.len();
            self.consumers.insert(name, (consumer, vec![id]));
        }
        bytes
    }

    fn json<'a>(
        &'a self,
        name: &'a str,
        stored: &'a StoredScalableTopic,
        progress: &ScalableSubscriptionProgress,
    ) -> LazyJsonObject<'a> {
        let registered = progress.is_queue(name);
        let is_queue = self.is_queue.or(registered).unwrap_or(false);
        let is_ordered = !is_queue && registered.is_some();
        let waiting = is_ordered.then(|| progress.waiting(&stored.record, name));
        let segments = stored.record.segments().iter().filter_map(move |segment| {
            let found = self.cursors.binary_search_by_key(&segment.id, |it| it.0);
            // A segment that no client has opened has no cursors yet, so show empty stats for a
            // registered subscription.
            let cursor = found.ok().and_then(|at| Some(self.cursors.get(at)?.1));
            let cursor = cursor.or(registered.map(|_| SegmentSubscriptionStats::default()))?;
            let is_blocked = waiting.as_ref().is_some_and(|it| it.contains(&segment.id));
            let shown = cursor
                .json()
                .with("blocked", json!(is_blocked))
                .with("consumerCount", json!(cursor.consumers));
            Some((segment.id.to_string(), shown))
        });
        let consumers = self.consumers.iter().map(|(name, (stats, ids))| {
            consumer(name, stats)
                .with("connected", json!(true))
                .with("segmentIds", json!(ids))
        });
        (self.total.json())
            .with("type", json!(if is_queue { "QUEUE" } else { "STREAM" }))
            .with("durable", json!(registered.is_some()))
            .with("msgOutCounter", json!(self.messages_out))
            .with("msgRateRedeliver", json!(self.redeliver_rate))
            .with("messageAckRate", json!(self.ack_rate))
            .with("uncoveredSegmentIds", json!([]))
            .with("segments", LazyJsonValue::object(segments))
            .with("consumers", LazyJsonValue::array(consumers))
    }
}

/// The stats of a scalable topic, aggregated over all segments.
#[derive(Default)]
struct ScalableTopicStatsTotals {
    total: TopicSegmentTrafficStats,
    loads: BTreeMap<u64, TopicSegmentTrafficStats>,
    /// The producers. The key is the name and 0 for a user-named producer, or else the connection's
    /// address and a 1-based ordinal.
    producers: BTreeMap<(String, u32), ProducerStats>,
    subscriptions: BTreeMap<String, ScalableSubscriptionStats>,
    /// The approximate memory size of this value, in bytes.
    bytes: usize,
}

impl ScalableTopicStatsTotals {
    fn subscription(&mut self, name: String) -> &mut ScalableSubscriptionStats {
        self.subscriptions.entry(name).or_insert_with_key(|name| {
            self.bytes += name.len() + 2 * size_of::<(String, ScalableSubscriptionStats)>();
            ScalableSubscriptionStats::default()
        })
    }

    /// Adds one segment's stats. Segments must be added in order of their ids.
    fn add(&mut self, id: u64, stats: TopicStats) {
        self.total.add(&stats);
        self.loads.entry(id).or_default().add(&stats);
        self.bytes += 2 * size_of::<(u64, TopicSegmentTrafficStats)>();
        let mut unnamed = BTreeMap::<String, u32>::new();
        for mut producer in stats.publishers {
            let name = without_segment(&producer.name, id).to_owned();
            // The broker generates a different producer name on each segment, so match such
            // producers by their order within a connection.
            let key = match producer.peer.as_ref().filter(|_| !producer.user_named) {
                Some(ClientConnectionInfo { address, .. }) => {
                    let count = unnamed.entry(address.clone()).or_default();
                    *count += 1;
                    (address.clone(), *count)
                }
                None => (name.clone(), 0),
            };
            if let Some(known) = self.producers.get_mut(&key) {
                known.rate_in += producer.rate_in;
                known.throughput_in += producer.throughput_in;
                continue;
            }
            self.bytes += CLIENT_BYTES + size_of_val(&producer) + 2 * name.len();
            (producer.name, producer.metadata) = (name, Vec::new());
            self.producers.insert(key, producer);
        }
        for (name, stats) in stats.subscriptions {
            self.bytes += self.subscription(name).add(id, stats);
        }
    }

    async fn collect(
        api: &ApiState,
        stored: &StoredScalableTopic,
        lease: &mut HttpMemoryReservation,
    ) -> Result<Self, ApiError> {
        let mut sum = Self {
            bytes: stored.record.frame_bytes(&stored.name),
            ..Self::default()
        };
        for segments in stored.record.segments().chunks(AT_ONCE) {
            let (all, _whole) = ask(api, stored, segments, false).await?;
            for (segment, stats) in segments.iter().zip(all) {
                sum.add(segment.id, stats);
            }
            lease.grow_to(sum.bytes as u64)?;
        }
        Ok(sum)
    }
}

/// Returns the stats of `segments`, including their clients' addresses and versions. A segment that
/// no client has opened has empty stats.
async fn ask(
    api: &ApiState,
    stored: &StoredScalableTopic,
    segments: &[TopicSegment],
    oldest: bool,
) -> Result<(Vec<TopicStats>, HttpMemoryReservation), ApiError> {
    let names = Vec::from_iter(
        segments
            .iter()
            .map(|it| stored.record.topic_of(&stored.name, it)),
    );
    let (answers, lease) = reports::ask(api, &names, &[TopicRequest::Stats { oldest }]).await?;
    let mut all = Vec::new();
    for (name, answer) in names.iter().zip(answers) {
        all.push(match answer {
            AdminResponse::Stats(stats) => *stats,
            AdminResponse::NoTopic => TopicStats::default(),
            other => return Err(target::error(name, "", other)),
        });
    }
    name_peers(&api.cores, &mut all).await?;
    Ok((all, lease))
}

/// Returns the name of the broker that owns a segment. `own` is the local broker's name.
fn owner_of(api: &ApiState, segment: &TopicName, own: &str) -> Value {
    let shard = segment.shard(api.cores.routing.shards());
    match &api.peers {
        Some(peers) => json!(owner(&peers.cluster.current_map(), shard).map(|it| &it.name)),
        None => own.into(),
    }
}

/// Adds a timestamp member, unless `ms` is 0.
fn with_time<'a>(members: LazyJsonObject<'a>, name: &str, ms: u64) -> LazyJsonObject<'a> {
    match ms {
        0 => members,
        _ => members.with(name, json!(time(ms))),
    }
}

fn connection<'a>(
    members: Value,
    peer: Option<&ClientConnectionInfo>,
    since_ms: u64,
) -> LazyJsonObject<'a> {
    let peer = peer.cloned().unwrap_or_default();
    LazyJsonObject::of(members)
        .with("address", json!(format!("/{}", peer.address)))
        .with("clientVersion", json!(peer.client_version))
        .with("connectedSince", json!(time(since_ms)))
}

fn producer<'a>(stats: &ProducerStats) -> LazyJsonObject<'a> {
    let own = json!({
        "producerName": stats.name,
        "accessMode": stats.access_mode,
        "msgRateIn": stats.rate_in,
        "byteRateIn": stats.throughput_in,
        "averageMsgSize": average(stats.throughput_in, stats.rate_in),
    });
    connection(own, stats.peer.as_ref(), stats.connected_ms)
}

fn consumer<'a>(name: &str, stats: &ConsumerStats) -> LazyJsonObject<'a> {
    let own = json!({
        "consumerName": name,
        "msgRateOut": stats.rate_out,
        "byteRateOut": stats.throughput_out,
        "msgOutCounter": stats.messages_out,
        "unackedMessages": stats.unacked,
        "availablePermits": stats.permits.clamp(i32::MIN.into(), i32::MAX.into()),
    });
    connection(own, stats.peer.as_ref(), stats.connected_ms)
}

fn layout<'a>(
    api: &'a ApiState,
    stored: &'a StoredScalableTopic,
    sum: &'a ScalableTopicStatsTotals,
    own: &'a str,
) -> LazyJsonObject<'a> {
    let (record, mut children) = (&stored.record, stored.record.children());
    let segments = record.segments().iter().map(move |segment| {
        let name = record.topic_of(&stored.name, segment);
        let load = sum.loads.get(&segment.id).copied().unwrap_or_default();
        let shown = LazyJsonObject::of(json!({
            "name": name.as_str(),
            "state": if segment.is_active() { "ACTIVE" } else { "SEALED" },
            "hashRange": { "start": segment.hashes.0, "end": segment.hashes.1 },
            "parentIds": segment.parents,
            "childIds": children.remove(&segment.id).unwrap_or_default(),
            "createdAt": time(segment.created.ms),
            "terminated": !segment.is_active(),
            "entryBuckets": segment.buckets,
            "ownerBroker": owner_of(api, &name, own),
        }));
        let shown = with_time(shown, "sealedAt", segment.sealed.map_or(0, |at| at.ms));
        (segment.id.to_string(), shown.with("load", load.json()))
    });
    LazyJsonObject::of(json!({ "epoch": record.epoch() }))
        .with("segments", LazyJsonValue::object(segments))
}

async fn scaling(api: &ApiState, stored: &StoredScalableTopic) -> Result<Value, ApiError> {
    let mut shown = vec![("policy", json!(policy::applied(api, stored).await?))];
    let names = ["lastSplitAt", "lastMergeAt", "lastRebucketAt"];
    for (name, ms) in names.into_iter().zip(stored.record.last_changes()) {
        shown.extend((ms > 0).then(|| (name, json!(time(ms)))));
    }
    let unscaled = &api.jobs.last().unscaled;
    shown.extend(
        unscaled
            .get(stored.name.path())
            .map(|why| ("blockedReason", json!(why))),
    );
    Ok(shown.into_iter().collect())
}

async fn of_topic(api: ApiState, target: TopicPathParams, headers: HeaderMap) -> ApiResult {
    let stored = StoredScalableTopic::load(&api, &target.name).await?;
    let mut lease = api.answers.empty(api.owner());
    let mut sum = ScalableTopicStatsTotals::collect(&api, &stored, &mut lease).await?;
    let progress = ScalableSubscriptionProgress::load(&api, &stored.name).await?;
    for name in progress.subscriptions() {
        sum.subscription(name.to_owned());
    }
    lease.grow_to((sum.bytes + progress.bytes()) as u64)?;
    let (own, scaling) = (api.urls(&headers).broker_id, scaling(&api, &stored).await?);
    let map = api.peers.as_ref().map(|peers| peers.cluster.current_map());
    let leader = map.and_then(|map| Some(map.brokers.first()?.name.clone()));
    let data = (api.clone(), stored, sum, progress, own, lease);
    answer::of(&api, data, move |(api, stored, sum, progress, own, _)| {
        let producers = sum.producers.values().map(producer);
        let subscriptions = sum.subscriptions.iter();
        let subscriptions = subscriptions.map(|(name, it)| (name, it.json(name, stored, progress)));
        (sum.total.json())
            .with("controllerBroker", json!(leader.as_ref().unwrap_or(own)))
            .with("autoScale", scaling)
            .with("layout", layout(api, stored, sum, own))
            .with("producers", LazyJsonValue::array(producers))
            .with("subscriptions", LazyJsonValue::object(subscriptions))
            .into()
    })
    .await
}

fn on_segment(stats: &SubscriptionStats) -> LazyJsonObject<'_> {
    let with_times = |members, consumed_ms, acked_ms| {
        with_time(
            with_time(members, "lastConsumedTime", consumed_ms),
            "lastAckedTime",
            acked_ms,
        )
    };
    let consumers = stats.consumers.iter().map(move |it| {
        let shown = consumer(&it.name, it)
            .with("msgRateRedeliver", json!(it.redeliver_rate))
            .with("messageAckRate", json!(it.ack_rate))
            .with("blockedConsumerOnUnackedMsgs", json!(it.blocked));
        with_times(shown, it.last_consumed_ms, it.last_acked_ms)
    });
    with_times(
        SegmentSubscriptionStats::of(stats).json(),
        stats.last_consumed_ms,
        stats.last_acked_ms,
    )
    .with("type", json!(stats.kind))
    .with("msgRateRedeliver", json!(stats.redeliver_rate))
    .with("messageAckRate", json!(stats.ack_rate))
    .with(OLDEST, json!(age(stats.oldest_ms).unwrap_or(-1)))
    .with("blockedSubscriptionOnUnackedMsgs", json!(stats.blocked))
    .with("consumers", LazyJsonValue::array(consumers))
}

async fn of_segment(api: ApiState, target: TopicPathParams, headers: HeaderMap) -> ApiResult {
    let (stored, id) = (
        StoredScalableTopic::load(&api, &target.name).await?,
        target.number("id")?,
    );
    let missing =
        || response::not_found(&format!("{} has no segment {id}", stored.name.scalable()));
    let segment = stored.record.segment(id).ok_or_else(missing)?;
    let (mut all, lease) = ask(&api, &stored, std::slice::from_ref(segment), true).await?;
    let (mut stats, mut load) = (
        all.pop().unwrap_or_default(),
        TopicSegmentTrafficStats::default(),
    );
    load.add(&stats);
    if stats.created_ms == 0 {
        let progress = ScalableSubscriptionProgress::load(&api, &stored.name).await?;
        for name in progress.subscriptions() {
            let entry = stats.subscriptions.entry(name.to_owned());
            entry.or_insert_with(|| SubscriptionStats {
                kind: "None",
                ..Default::default()
            });
        }
    }
    let durable = stats.subscriptions.values().filter(|it| it.durable);
    let name = stored.record.topic_of(&stored.name, segment);
    let own = json!({
        "ownerBroker": owner_of(&api, &name, &api.urls(&headers).broker_id),
        "terminated": !segment.is_active(),
        "offloadedStorageSize": stats.offloaded_size,
        OLDEST: durable.filter_map(|it| age(it.oldest_ms)).max().unwrap_or(-1),
        "waitingPublishers": stats.waiting_publishers,
        "topicCreationTime": time(segment.created.ms),
    });
    answer::of(&api, (stats, lease), move |(stats, _)| {
        let producers = stats.publishers.iter().map(producer);
        let subscriptions = stats
            .subscriptions
            .iter()
            .map(|(name, it)| (name, on_segment(it)));
        let fields = own.as_object().into_iter().flatten();
        fields
            .fold(load.json(), |all, (name, value)| {
                all.with(name, value.clone())
            })
            .with("producers", LazyJsonValue::array(producers))
            .with("subscriptions", LazyJsonValue::object(subscriptions))
            .into()
    })
    .await
}
