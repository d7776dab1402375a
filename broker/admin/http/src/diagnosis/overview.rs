//! The lists shown in the web UI: tenants, namespaces, topics, partitions and subscriptions.
//!
//! Searching, sorting and paging are done on the server, so responses stay small regardless of the
//! number of topics. All viewers share one snapshot, so a hundred viewers cost the cores no more
//! than one. In a cluster, the snapshot is merged from the snapshots of all brokers.

mod broker_state;
mod idle_parts;

use self::broker_state::{cores, held, memory};
use self::idle_parts::IdlePartCounts;
use super::cluster::{self, PEER_TIMEOUT, set};
use super::events::{self, BrokerHistoryEvent};
use super::idle_names;
use super::rows::{
    self, COLUMNS, DashboardColumnSpec, DashboardStatsRow, PartitionedOrScalableTopics,
};
use super::scalable::SCHEME;
use super::survey::DashboardRowSet;
use super::{busy, collect_held, diagnose, vitals};
use crate::cluster::peers::PeerBrokerClient;
use crate::cluster::{own_name, placement};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, wall_ms};
use axum::extract::Path;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vela_control::forward::owner;
use vela_engine::admin::diagnosis::DiagnosisFilter;
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::{SEGMENT_SCHEME, TopicName};
use vela_engine::scalable::ScalableTopic;
use vela_limiter::{Charge, Kind, Owner};
use vela_metadata::Table;

/// Name of the inter-broker call that returns a peer broker's part of the web UI's overview
/// ([`BrokerDashboardSummary`]).
pub(crate) const OVERVIEW: &str = "overview";
/// Maximum number of topics, of diagnostic findings and of throttled connections in one response to
/// the web UI.
const ROWS: usize = 50;
/// Maximum number of a topic's subscriptions whose backlog is reported in messages. For the others,
/// the web UI shows entries.
const BACKLOGS: usize = 1000;
/// Maximum number of per-partition subscription rows that a broker sends to a peer broker for the
/// web UI. Beyond that, the subscriptions with the smallest backlogs are only counted.
const PEER_SUBSCRIPTIONS: usize = 50_000;
/// A snapshot of the web UI's data is reused for this multiple of the time that it took to build,
/// clamped between `REUSE_LEAST` and `REUSE_MOST`.
const REUSE_FACTOR: u32 = 10;
const REUSE_LEAST: Duration = Duration::from_secs(1);
const REUSE_MOST: Duration = Duration::from_secs(10);
/// Maximum interval between two snapshots of the web UI's data from which message rates are
/// computed. With a longer interval, the rates of the last minute are used instead.
const RATE_SPAN: Duration = Duration::from_secs(30);

/// A snapshot of the broker's topics and status, shared by all web UI viewers.
pub(super) struct DashboardSnapshot {
    taken: Instant,
    expires: Instant,
    /// The snapshot's time, in milliseconds since the Unix epoch.
    time_ms: u64,
    survey: DashboardRowSet,
    /// One row for each topic, partitioned or not. Sorted by name.
    topics: Vec<DashboardStatsRow>,
    /// False if a shard moved while the topics were collected, so that some may be missing. A
    /// missed topic would look like a new topic when rates are computed.
    complete: bool,
    idle_parts: IdlePartCounts,
    /// True if no recent snapshot preceded this one. The rates are then those of the last whole
    /// minute, which are 0 for a topic that is younger.
    lacks_rates: bool,
    /// Number of brokers that did not report, and whose topics are therefore missing.
    silent_brokers: usize,
    /// Data that only a super user may see: memory, disk, engine threads, connections, and the
    /// diagnostic findings of all tenants.
    broker: Value,
    _charge: Charge,
}

impl DashboardSnapshot {
    /// Aggregates the partitions and segments of `survey` into topics. `is_whole` is false for one
    /// broker's part of a cluster, which is never listed.
    async fn new(
        api: &ApiState,
        (taken, time_ms): (Instant, u64),
        (mut survey, is_whole): (DashboardRowSet, bool),
        broker: Value,
    ) -> Result<Self, ApiError> {
        let (composites, records) = composites(api).await?;
        let idle_parts = match is_whole && !survey.idle.is_empty() {
            true => IdlePartCounts::find(api, &mut survey, &composites.partitioned, &records).await,
            false => IdlePartCounts::default(),
        };
        Ok(Self {
            taken,
            expires: expiry(taken),
            _charge: charge(api, &survey),
            time_ms,
            topics: rows::by_topic(&survey.partitions, &survey.idle, composites),
            survey,
            complete: false,
            idle_parts,
            lacks_rates: false,
            silent_brokers: 0,
            broker,
        })
    }

    /// Converts a row to JSON, with the number of idle partitions and segments below it.
    fn json(&self, row: &DashboardStatsRow) -> Value {
        let mut json = row.json();
        if let parts @ 1.. = self.idle_parts.of(&row.name) {
            set(&mut json, "idleParts", parts);
        }
        json
    }
}

/// The sorting, paging and search parameters of a list request.
struct DashboardListQuery {
    /// The column to sort by. `None` keeps the list's default order.
    sort: Option<&'static DashboardColumnSpec>,
    offset: usize,
    /// The search text, in lowercase.
    search: String,
}

impl DashboardListQuery {
    fn read(params: &QueryParams) -> Result<Self, ApiError> {
        let name = params.get("sort").unwrap_or("name");
        let sort = COLUMNS.iter().find(|(column, _)| *column == name);
        if sort.is_none() && name != "name" {
            let names = COLUMNS.map(|(name, _)| name).join(", ");
            let text = format!("sort must be one of name, {names}");
            return Err(response::precondition_failed(&text));
        }
        let offset = params.get("offset").map_or(Ok(0), str::parse);
        Ok(Self {
            sort,
            offset: offset.map_err(|_| {
                response::precondition_failed("offset must be a non-negative number")
            })?,
            search: params.get("search").unwrap_or_default().to_lowercase(),
        })
    }

    /// Returns one page of `rows`, with totals over all rows.
    fn page(
        &self,
        mut rows: Vec<&DashboardStatsRow>,
        snapshot: &DashboardSnapshot,
    ) -> Map<String, Value> {
        let mut totals = DashboardStatsRow::default();
        rows.iter().for_each(|row| totals.add(row));
        if !self.search.is_empty() {
            let matches = |name: &str| name.to_lowercase().contains(&self.search);
            rows.retain(|row| matches(&row.name) || row.key().1.is_some_and(matches));
        }
        if let Some((_, value)) = self.sort {
            rows.sort_by(|a, b| value(b).total_cmp(&value(a)));
        }
        let offset = self.offset.min(rows.len().saturating_sub(1) / ROWS * ROWS);
        let shown = rows
            .iter()
            .skip(offset)
            .take(ROWS)
            .map(|row| snapshot.json(row));
        let fields = [
            ("timeMs", snapshot.time_ms.into()),
            ("lacksRates", snapshot.lacks_rates.into()),
            ("silentBrokers", snapshot.silent_brokers.into()),
            ("totals", totals.json()),
            ("rows", shown.collect()),
            ("matching", rows.len().into()),
            ("offset", offset.into()),
            ("pageSize", ROWS.into()),
        ];
        Map::from_iter(fields.map(|(name, value)| (name.to_owned(), value)))
    }
}

pub(super) async fn of_broker(api: ApiState, params: QueryParams) -> ApiResult {
    let selection = DashboardListQuery::read(&params)?;
    let snapshot = shared_snapshot(&api).await?;
    let mut page = list(&api, &snapshot, "", &params, &selection).await?;
    if params.flag("withIdle") {
        let largest = idle_parts::largest(&api, &snapshot, ROWS).await?;
        page.insert("largestIdle".to_owned(), largest);
    }
    page.insert("broker".to_owned(), snapshot.broker.clone());
    let format = crate::upgrade::StorageFormatStatus::read(&api).await.ok();
    page.insert("storageFormat".to_owned(), json!(format));
    Ok(response::value(&page.into()))
}

pub(super) async fn of_tenant(
    api: ApiState,
    Path(tenant): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let selection = DashboardListQuery::read(&params)?;
    if api.store.tenant(&tenant).await?.is_none() {
        return Err(response::not_found("Tenant does not exist"));
    }
    let snapshot = shared_snapshot(&api).await?;
    let page = list(&api, &snapshot, &format!("{tenant}/"), &params, &selection).await?;
    Ok(response::value(&page.into()))
}

/// Lists a topic's partitions, ordered by index.
pub(super) async fn of_partitions(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let selection = DashboardListQuery::read(&params)?;
    let Some(partitions) = &target.partitions else {
        let text = format!("Partitioned Topic {} not found", target.name);
        return Err(response::not_found(&text));
    };
    let snapshot = shared_snapshot(&api).await?;
    let belongs = |(base, index)| base == target.name.as_str() && index < partitions.topic.count;
    let rows = snapshot.survey.partitions.iter();
    let mut rows: Vec<&DashboardStatsRow> = rows
        .filter(|row| row.partition().is_some_and(belongs))
        .collect();
    rows.sort_by_key(|row| row.partition().map(|(_, index)| index));
    let mut page = selection.page(rows, &snapshot);
    let shown = page.get_mut("rows").and_then(Value::as_array_mut);
    for row in shown.into_iter().flatten() {
        if let Some(Ok(name)) = row
            .get("name")
            .and_then(Value::as_str)
            .map(TopicName::parse)
        {
            locate(&api, &name, row);
        }
    }
    Ok(response::value(&page.into()))
}

/// Lists the subscriptions of a topic or partition, largest backlog first, along with the topic's
/// shard and broker.
pub(super) async fn of_topic(api: ApiState, target: TopicPathParams) -> ApiResult {
    let snapshot = shared_snapshot(&api).await?;
    let name = target.name.as_str();
    let similar = beginning_with(&snapshot.survey.subscriptions, name);
    let mut answer = json!({});
    let mut rows = match target.partitions {
        Some(_) => rows::by_subscription(similar, &snapshot.topics),
        None => {
            locate(&api, &target.name, &mut answer);
            similar.to_vec()
        }
    };
    rows.retain(|row| *row.name == *name);
    set(
        &mut answer,
        "rows",
        Value::from_iter(largest_backlogs(&rows, BACKLOGS).map(DashboardStatsRow::json)),
    );
    Ok(response::value(&answer))
}

/// Lists a scalable topic's subscriptions, largest backlog first.
pub(super) async fn of_scalable(api: ApiState, target: TopicPathParams) -> ApiResult {
    let (snapshot, name) = (shared_snapshot(&api).await?, target.name.scalable());
    // Segments that came from migrating an ordinary topic keep their ordinary topic names.
    let prefixes = [
        target.name.to_string(),
        format!("{SEGMENT_SCHEME}{}/", target.name.path()),
    ];
    let similar = prefixes.map(|it| beginning_with(&snapshot.survey.subscriptions, &it));
    let mut rows = rows::by_subscription(&similar.concat(), &snapshot.topics);
    rows.retain(|row| *row.name == *name);
    let rows = Value::from_iter(largest_backlogs(&rows, BACKLOGS).map(DashboardStatsRow::json));
    Ok(response::value(&json!({ "rows": rows })))
}

fn beginning_with<'a>(sorted: &'a [DashboardStatsRow], prefix: &str) -> &'a [DashboardStatsRow] {
    let (_, rest) = sorted.split_at(sorted.partition_point(|row| *row.name < *prefix));
    rest.split_at(rest.partition_point(|row| row.name.starts_with(prefix)))
        .0
}

fn largest_backlogs(
    rows: &[DashboardStatsRow],
    most: usize,
) -> impl Iterator<Item = &DashboardStatsRow> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|row| std::cmp::Reverse(row.backlog));
    rows.into_iter().take(most)
}

/// Adds a topic's shard to `object`, and in a cluster also the broker that owns the shard.
fn locate(api: &ApiState, name: &TopicName, object: &mut Value) {
    let shard = name.shard(api.cores.routing.shards());
    set(object, "shard", shard);
    if let Some(map) = api.peers.as_ref().map(|peers| peers.cluster.current_map()) {
        set(
            object,
            "broker",
            owner(&map, shard).map(|it| it.name.as_str()),
        );
    }
}

/// Lists the topics of the namespaces that start with `prefix`. With the `group` parameter, lists
/// their tenants, namespaces or subscriptions instead.
async fn list(
    api: &ApiState,
    snapshot: &DashboardSnapshot,
    prefix: &str,
    params: &QueryParams,
    selection: &DashboardListQuery,
) -> Result<Map<String, Value>, ApiError> {
    let only = params.get("namespace").filter(|name| !name.is_empty());
    let is_wanted = |name: &str| name.starts_with(prefix) && only.is_none_or(|only| only == name);
    let topics = snapshot.topics.iter();
    let topics: Vec<&DashboardStatsRow> = topics.filter(|row| is_wanted(row.namespace())).collect();
    let idle = snapshot.survey.idle.iter();
    let idle: Vec<&DashboardStatsRow> = idle.filter(|row| is_wanted(row.namespace())).collect();
    let all = [topics.as_slice(), &idle].concat();
    match params.get("group") {
        None => Ok(topic_page(snapshot, selection, topics, &idle)),
        Some("idle") => idle_names::page(api, &idle, &snapshot.topics, &selection.search).await,
        Some("namespace") => {
            let names = api.store.names(&Table::Namespace.key(prefix)).await?;
            let names = names
                .iter()
                .map(|rest| Arc::from(format!("{prefix}{rest}")));
            let names = names.filter(|name: &Arc<str>| is_wanted(name));
            let sums = rows::by_group(&all, names.collect(), DashboardStatsRow::namespace);
            Ok(selection.page(sums.iter().collect(), snapshot))
        }
        Some("tenant") => {
            let names = api.store.names(Table::Tenant.all()).await?.into_iter();
            let names = names.filter(|name| format!("{name}/").starts_with(prefix));
            let names = names.map(Arc::from).collect();
            let sums = rows::by_group(&all, names, DashboardStatsRow::tenant);
            Ok(selection.page(sums.iter().collect(), snapshot))
        }
        Some("subscription") => {
            let DashboardRowSet {
                partitions,
                subscriptions,
                idle,
            } = &snapshot.survey;
            let is_wanted = |row: &&DashboardStatsRow| is_wanted(row.namespace());
            let sums = rows::by_subscription(subscriptions, &snapshot.topics);
            let mut page = selection.page(sums.iter().filter(is_wanted).collect(), snapshot);
            let count = |rows: &[DashboardStatsRow]| {
                rows.iter()
                    .filter(is_wanted)
                    .map(|it| it.subscriptions)
                    .sum::<u64>()
            };
            let unlisted = count(partitions).saturating_sub(count(subscriptions));
            page.insert("unlisted".to_owned(), unlisted.into());
            page.insert("idle".to_owned(), count(idle).into());
            Ok(page)
        }
        Some(_) => Err(response::precondition_failed(
            "group must be tenant, namespace, subscription or idle, or be left out",
        )),
    }
}

/// Returns one page of `topics`, with totals that include the `idle` sums.
fn topic_page(
    snapshot: &DashboardSnapshot,
    selection: &DashboardListQuery,
    topics: Vec<&DashboardStatsRow>,
    idle: &[&DashboardStatsRow],
) -> Map<String, Value> {
    let mut totals = DashboardStatsRow::default();
    topics.iter().chain(idle).for_each(|row| totals.add(row));
    let (mut totals, parts) = (totals.json(), &snapshot.idle_parts);
    let parts: u64 = topics.iter().map(|row| parts.of(&row.name)).sum();
    set(&mut totals, "idleParts", parts);
    let mut page = selection.page(topics, snapshot);
    page.insert("totals".to_owned(), totals);
    let idle: u64 = idle.iter().map(|row| row.topics).sum();
    page.insert("idle".to_owned(), idle.into());
    page
}

/// Returns the snapshot that all web UI viewers share, rebuilding it if necessary. The work runs in
/// a separate task, so that a canceled request does not discard what the engine threads have
/// already collected.
async fn shared_snapshot(api: &ApiState) -> Result<Arc<DashboardSnapshot>, ApiError> {
    let api = api.clone();
    let snapshot = tokio::spawn(async move {
        match &api.peers {
            Some(peers) => joined_snapshot(&api, peers).await,
            None => current_snapshot(&api).await,
        }
    });
    snapshot
        .await
        .map_err(|error| response::internal(&error.to_string()))?
}

/// One broker's contribution to the web UI's overview of the cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct BrokerDashboardSummary {
    time_ms: u64,
    rows: Vec<DashboardStatsRow>,
    subscriptions: Vec<DashboardStatsRow>,
    idle: Vec<DashboardStatsRow>,
    events: Vec<BrokerHistoryEvent>,
    broker: Value,
    #[serde(default)]
    lacks_rates: bool,
}

pub(crate) async fn own_part(api: &ApiState) -> Result<BrokerDashboardSummary, ApiError> {
    let snapshot = current_snapshot(api).await?;
    let subscriptions = largest_backlogs(&snapshot.survey.subscriptions, PEER_SUBSCRIPTIONS);
    Ok(BrokerDashboardSummary {
        time_ms: snapshot.time_ms,
        rows: snapshot.survey.partitions.clone(),
        idle: snapshot.survey.idle.clone(),
        subscriptions: subscriptions.cloned().collect(),
        events: api.diagnostics.history.lock().await.events(),
        broker: snapshot.broker.clone(),
        lacks_rates: snapshot.lacks_rates,
    })
}

impl BrokerDashboardSummary {
    fn add_rows_to(mut self, survey: &mut DashboardRowSet) {
        survey.subscriptions.append(&mut self.subscriptions);
        survey.partitions.append(&mut self.rows);
        survey.idle.append(&mut self.idle);
    }

    /// Adds the broker's metrics to its row in the broker list.
    fn describe(&self, row: &mut Value) {
        set(row, "vitals", self.broker.get("vitals").cloned());
        let mut totals = DashboardStatsRow::default();
        self.rows
            .iter()
            .chain(&self.idle)
            .for_each(|row| totals.add(row));
        let cores = self.broker.get("cores").and_then(Value::as_array);
        let connections = cores
            .into_iter()
            .flatten()
            .filter_map(|core| core.get("connections")?.as_u64());
        set(row, "connections", connections.sum::<u64>());
        set(row, "totals", totals.json());
        let lag = self.broker.pointer("/disk/backupLagMs");
        set(row, "backupLagMs", lag.cloned());
    }
}

/// Merges the topics and diagnostic findings of all responding brokers into one snapshot for the
/// web UI. Memory, engine threads and throttled connections are reported only for the local broker.
async fn joined_snapshot(
    api: &ApiState,
    peers: &PeerBrokerClient,
) -> Result<Arc<DashboardSnapshot>, ApiError> {
    let last = tokio::time::timeout(api.cores.timeout, api.diagnostics.joined.lock()).await;
    let mut last = last.map_err(|_| busy())?;
    let taken = Instant::now();
    if let Some(fresh) = last.as_ref().filter(|last| taken < last.expires) {
        return Ok(Arc::clone(fresh));
    }
    let others =
        peers.call_all::<BrokerDashboardSummary>(OVERVIEW, &(), (taken + PEER_TIMEOUT).into());
    let (own, others, status) = tokio::join!(own_part(api), others, peers.cluster.status());
    let (own, map) = (own?, peers.cluster.current_map());
    let time_ms = own.time_ms;
    let (mut broker, mut brokers) = (own.broker.clone(), placement::brokers_json(&map));
    let (mut survey, mut seen) = (DashboardRowSet::default(), Vec::new());
    let (mut found, mut diagnoses) = (cluster::of_map(&map), Vec::new());
    let (mut lacks_rates, mut silent_brokers) = (false, 0);
    let others = others.into_iter().map(|(peer, part)| (peer.id, part));
    for (id, part) in others.chain([(map.me, Ok(own))]) {
        // The broker may have left the cluster in the meantime.
        let Some((peer, row)) = map
            .brokers
            .iter()
            .zip(&mut brokers)
            .find(|(peer, _)| peer.id == id)
        else {
            continue;
        };
        match part {
            Ok(mut part) => {
                part.describe(row);
                lacks_rates |= part.lacks_rates;
                diagnoses.extend(part.broker.get_mut("why").map(Value::take));
                seen.push(std::mem::take(&mut part.events));
                part.add_rows_to(&mut survey);
            }
            Err(error) => {
                silent_brokers += 1;
                found.push(cluster::unreachable(&peer.name, &error.to_string()));
            }
        }
    }
    survey.sort();
    set(&mut broker, "events", json!(events::join(seen)));
    let shards = placement::shards_json(&map, &status.unwrap_or_default().shard_rates);
    set(&mut broker, "why", cluster::join(found, diagnoses, ROWS));
    set(
        &mut broker,
        "cluster",
        json!({ "broker": own_name(&map), "brokers": brokers, "shards": shards }),
    );
    let snapshot = DashboardSnapshot {
        lacks_rates,
        silent_brokers,
        ..DashboardSnapshot::new(api, (taken, time_ms), (survey, true), broker).await?
    };
    Ok(Arc::clone(last.insert(Arc::new(snapshot))))
}

/// Charges a snapshot of the web UI's data to the broker's memory account. Partition rows count
/// twice, because most of them also appear as topic rows.
fn charge(api: &ApiState, survey: &DashboardRowSet) -> Charge {
    let lists = [
        &survey.partitions,
        &survey.partitions,
        &survey.subscriptions,
        &survey.idle,
    ];
    let bytes: usize = lists
        .into_iter()
        .flatten()
        .map(DashboardStatsRow::bytes)
        .sum();
    api.account.charge(Kind::Web, Owner::BROKER, bytes as u64)
}

/// Periodically drops the snapshots of the web UI's data that are too old to compute message rates
/// from.
pub(crate) async fn forget_old(api: ApiState) {
    loop {
        tokio::time::sleep(RATE_SPAN).await;
        for last in [&api.diagnostics.snapshot, &api.diagnostics.joined] {
            last.lock()
                .await
                .take_if(|it| it.taken.elapsed() > RATE_SPAN);
        }
    }
}

/// Returns the expiry time of a snapshot of the web UI's data that was started at `taken` and has
/// just been built.
fn expiry(taken: Instant) -> Instant {
    Instant::now() + (taken.elapsed() * REUSE_FACTOR).clamp(REUSE_LEAST, REUSE_MOST)
}

async fn current_snapshot(api: &ApiState) -> Result<Arc<DashboardSnapshot>, ApiError> {
    let last = tokio::time::timeout(api.cores.timeout, api.diagnostics.snapshot.lock()).await;
    let mut last = last.map_err(|_| busy())?;
    let taken = Instant::now();
    if let Some(fresh) = last.as_ref().filter(|last| taken < last.expires) {
        return Ok(Arc::clone(fresh));
    }
    let (sample, time_ms) = (api.broker.sample(), wall_ms());
    let scan = api.cores.scan();
    let mut survey = DashboardRowSet::take(api, &scan).await?;
    let complete = scan.is_complete();
    let earlier = last.as_ref();
    let earlier = earlier.filter(|last| last.complete && taken - last.taken <= RATE_SPAN);
    let lacks_rates = earlier.is_none();
    if let Some(last) = earlier {
        survey.measure(&last.survey, (taken - last.taken).as_secs_f64());
    }
    let query = collect_held(api, DiagnosisFilter::default()).await?;
    let report = diagnose(api, &query, None).await?;
    report.findings.iter().for_each(|it| survey.mark(it));
    let why = report.finish(api, Some(&sample), false, ROWS).await;
    let disk = crate::health::storage(api, &sample).await;
    let vitals = vitals::of_broker(api, &sample).await;
    let events = api.diagnostics.history.lock().await.events();
    let broker = json!({
        "memory": memory(&sample),
        "account": super::account::json(&api.account, &[]),
        "disk": disk,
        "cores": cores(&sample),
        "heldCount": query.held.len(),
        "held": held(&query, time_ms),
        "why": why,
        "vitals": vitals,
        "events": events,
    });
    let survey = (survey, api.peers.is_none());
    let snapshot = DashboardSnapshot {
        complete,
        lacks_rates,
        ..DashboardSnapshot::new(api, (taken, time_ms), survey, broker).await?
    };
    Ok(Arc::clone(last.insert(Arc::new(snapshot))))
}

/// The layout of each scalable topic, by the topic's full name.
type ScalableLayouts = BTreeMap<Arc<str>, ScalableTopic>;

async fn composites(
    api: &ApiState,
) -> Result<(PartitionedOrScalableTopics, ScalableLayouts), ApiError> {
    let stored = api.store.list(Table::Partitioned.all().into()).await?;
    let topics = stored.iter().filter_map(|(key, stored)| {
        let name = Table::Partitioned.topic(key)?;
        Some((name.into(), PartitionedTopic::read(&stored.value)?.count))
    });
    let records = api.store.list(Table::Scalable.all().into()).await?;
    let layouts = records.iter().map(|(key, stored)| {
        let name = [SCHEME, Table::Scalable.name(key).unwrap_or_default()].concat();
        // A scalable topic with an unreadable metadata record is listed without segments, so that
        // it can be deleted.
        let record = ScalableTopic::read(&stored.value).unwrap_or_default();
        (name.into(), record)
    });
    let layouts: ScalableLayouts = layouts.collect();
    let scalable = layouts.iter().map(|(name, record)| {
        let (active, all) = (record.active().len(), record.segments().len());
        (Arc::clone(name), active as u32, all as u32)
    });
    let composites = PartitionedOrScalableTopics {
        partitioned: topics.collect(),
        scalable: scalable.collect(),
    };
    Ok((composites, layouts))
}
