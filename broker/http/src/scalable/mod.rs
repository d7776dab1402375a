//! Scalable topics: `/admin/v2/scalable`, and the task that scales them. The engine has their model.

mod controller;
mod migration;
mod policy;
mod progress;
mod stats;
mod steps;
mod subscriptions;

#[cfg(test)]
pub(super) use self::controller::check;
pub(super) use self::controller::watch;
pub(super) use self::progress::Progress;
pub(super) use self::steps::Call;
pub(super) use self::subscriptions::unsubscribe_namespace;

use crate::body::{self, RequestBody};
use crate::deletion::{When, check_clients};
use crate::geo::lists;
use crate::intents::{Intent, Turn};
use crate::params::{Params, decode};
use crate::response::{self, ApiError};
use crate::routes::Operation::{ListTopics, Lookup, MaintainTopic, ManageTopics};
use crate::routes::{Routes, get, post};
use crate::target::{NamespaceTarget, TopicTarget};
use crate::topics::{exists, is_full};
use crate::{ApiResult, ApiState, answer, permissions, wall_ms};
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use serde_json::{Map, Value, json};
use vela_base::format::Feature;
use vela_engine::admin::{Answer, TopicRequest};
use vela_engine::metadata::scalable::{SCALABLE, record_key, subscription_key};
use vela_engine::name::{Domain, TopicName};
use vela_engine::scalable::{
    Change, MAX_ACTIVE, MAX_PATH, Obstacle, Refused, ScalableTopic, Segment, name_refusal,
};
use vela_engine::{TOO_MANY, cost};
use vela_limiter::{Kind, Owner};
use vela_store::meta::Versioned;

const BASE: &str = "/admin/v2/scalable/{tenant}/{namespace}";
/// Most bytes of a topic's properties, which each change of its layout writes again. More are refused.
const PROPERTIES_MAX: u64 = 64 << 10;

pub(super) fn routes() -> Routes {
    Routes::under(BASE)
        .route("", get(ListTopics, list))
        .route(
            "/{topic}",
            get(Lookup, show)
                .put(ManageTopics, create)
                .delete(ManageTopics, remove),
        )
        .route("/{topic}/split/{id}", post(ManageTopics, split))
        .route("/{topic}/merge/{id}/{other}", post(ManageTopics, merge))
        .route("/{topic}/rebucket/{id}", post(ManageTopics, rebucket))
        .route("/{topic}/migrate", post(MaintainTopic, migration::migrate))
        .merge(subscriptions::routes())
        .merge(policy::routes())
        .merge(stats::routes())
        .merge(permissions::topic_routes(BASE))
}

/// A scalable topic as it is stored.
pub(super) struct Stored {
    /// The persistent name with its path.
    pub(super) name: TopicName,
    pub(super) record: ScalableTopic,
    version: u64,
}

impl Stored {
    /// The scalable topic with the base name of a topic, if there is one.
    pub(super) async fn find(api: &ApiState, topic: &TopicName) -> Result<Option<Self>, ApiError> {
        let Some(found) = stored_record(api, topic).await? else {
            return Ok(None);
        };
        let unreadable = |error| {
            response::internal(&format!(
                "The record of {} is unreadable: {error}",
                topic.scalable()
            ))
        };
        let name = TopicName::parse(&format!("persistent://{}", topic.path()));
        Ok(Some(Self {
            name: name.map_err(|error| response::failed(&error.to_string()))?,
            record: ScalableTopic::read(&found.value).map_err(unreadable)?,
            version: found.version,
        }))
    }

    /// The scalable topic of exactly this name, or 404.
    pub(super) async fn load(api: &ApiState, name: &TopicName) -> Result<Self, ApiError> {
        let found = Self::find(api, name).await?.filter(|it| it.name == *name);
        let text = || {
            format!(
                "Scalable topic topic://{}/{} not found",
                name.namespace(),
                name.local()
            )
        };
        found.ok_or_else(|| response::not_found(&text()))
    }

    /// The topics that hold its messages, by the ids of their segments.
    pub(super) fn topics(&self) -> Vec<TopicName> {
        self.record.topics(&self.name)
    }

    /// Replaces the record. The caller holds the lock of changes.
    async fn replace(&self, api: &ApiState, record: &ScalableTopic) -> Result<(), ApiError> {
        let stored = api
            .store
            .put(record_key(&self.name), record.write(), Some(self.version));
        let changed = || response::unavailable("The topic was changed meanwhile");
        stored.await?.then_some(()).ok_or_else(changed)
    }
}

async fn stored_record(api: &ApiState, name: &TopicName) -> Result<Option<Versioned>, ApiError> {
    // The store refuses to look for a key that is too long.
    match name.domain() == Domain::Persistent && name.path().len() <= MAX_PATH {
        true => Ok(api.store.get(record_key(name)).await?),
        false => Ok(None),
    }
}

/// Whether a scalable topic has the base name of a topic.
pub(super) async fn is_taken(api: &ApiState, name: &TopicName) -> Result<bool, ApiError> {
    Ok(stored_record(api, name).await?.is_some())
}

/// Refuses with 409 a call on a whole ordinary topic whose name a scalable one has.
pub(super) async fn refuse_taken(api: &ApiState, name: &TopicName) -> Result<(), ApiError> {
    match is_taken(api, name).await? {
        true => Err(response::conflict(&format!(
            "{} is a scalable topic; use /admin/v2/scalable/{}",
            name.scalable(),
            name.path()
        ))),
        false => Ok(()),
    }
}

/// Refuses with 412 what scalable topics cannot do, if there is one `within`: empty, or `tenant/namespace/`.
pub(super) async fn refuse_within(
    api: &ApiState,
    within: &str,
    what: &str,
) -> Result<(), ApiError> {
    match api
        .store
        .names(&format!("{SCALABLE}{within}"))
        .await?
        .first()
    {
        Some(rest) => Err(response::failed(&format!(
            "Scalable topics cannot {what}, and topic://{within}{rest} is one"
        ))),
        None => Ok(()),
    }
}

/// Refuses with 412 a name that cannot become a scalable topic.
async fn check_new(api: &ApiState, name: &TopicName) -> Result<(), ApiError> {
    if let Some(text) = name_refusal(name) {
        return Err(response::failed(&text));
    }
    let namespace = api.store.namespace_of(name).await?;
    let is_replicated = !lists::targets_of_namespace(api, &namespace).is_empty()
        || !lists::targets_of_topic(api, name).await?.is_empty();
    let obstacle = if let Err(too_old) = api.format().require(Feature::ScalableTopics) {
        Obstacle::Upgrade(too_old)
    } else if is_replicated {
        Obstacle::Replication
    } else if crate::migration::is_wanted(api, name.namespace(), &namespace).await? {
        Obstacle::Migration
    } else {
        return Ok(());
    };
    Err(response::failed(&obstacle.text(name)))
}

/// Refuses a layout that no frame holds, or whose `added` segments do not fit into memory with their cursors.
async fn admit(
    api: &ApiState,
    name: &TopicName,
    record: &ScalableTopic,
    added: usize,
) -> Result<(), ApiError> {
    let (bytes, most) = (record.frame_bytes(name), api.settings().max_message_size);
    if bytes as u64 > most {
        return Err(response::failed(&format!(
            "The layout of {} would take {bytes} bytes, maxMessageSize is {most}: raise it, or use fewer segments and buckets",
            name.scalable()
        )));
    }
    let subscriptions = api.store.list(subscription_key(name, "")).await?;
    let cursors = subscriptions
        .iter()
        .map(|(key, it)| cost::SUBSCRIPTION + 2 * (key.len() + it.value.len()) as u64);
    let each = cost::TOPIC + 2 * name.as_str().len() as u64 + cursors.sum::<u64>();
    // Twice, for the copy in a checkpoint and for what the estimates leave out.
    let admitted = api.account.admit(
        Kind::Topics,
        Owner::tenant(name.tenant()),
        2 * each * added as u64,
    );
    admitted.map_err(|cause| response::unavailable(&cause.to_string()))
}

fn bucket_budget(api: &ApiState) -> u32 {
    u32::try_from(api.settings().scalable_topic_entry_bucket_budget).unwrap_or(u32::MAX)
}

/// A number of the query, with 412 for any other text.
fn count(params: &Params, name: &str, default: Option<u32>) -> Result<u32, ApiError> {
    let given = params.get(name).map_or(default, |text| text.parse().ok());
    given.ok_or_else(|| response::failed(&format!("{name} must be a whole number of at least 1")))
}

async fn list(api: ApiState, target: NamespaceTarget, uri: Uri) -> ApiResult {
    let pairs = uri.query().unwrap_or_default().split('&');
    let mut filters = Vec::new();
    for filter in pairs
        .filter_map(|pair| pair.strip_prefix("property="))
        .map(decode)
    {
        let wrong = || response::failed("A property filter must have the form key=value");
        let (key, value) = filter.split_once('=').ok_or_else(wrong)?;
        filters.push((key.to_owned(), value.to_owned()));
    }
    let is_selected = |topic: ScalableTopic| {
        filters
            .iter()
            .all(|(key, value)| topic.properties.get(key) == Some(value))
    };
    let mut found = api
        .store
        .list(format!("{SCALABLE}{}/", target.namespace))
        .await?;
    found.retain(|(_, it)| {
        filters.is_empty() || ScalableTopic::read(&it.value).is_ok_and(is_selected)
    });
    answer::of(&api, found, |found| {
        answer::Json::array(
            found
                .iter()
                .map(|(key, _)| Value::from(key.replacen(SCALABLE, "topic://", 1))),
        )
    })
    .await
}

async fn create(
    api: ApiState,
    target: TopicTarget,
    params: Params,
    body: RequestBody,
) -> ApiResult {
    let (name, segments) = (&target.name, count(&params, "numInitialSegments", Some(1))?);
    if !(1..=MAX_ACTIVE).contains(&(segments as usize)) {
        return Err(response::failed(&format!(
            "numInitialSegments must be from 1 to {MAX_ACTIVE}, not {segments}"
        )));
    }
    let properties = Vec::from_iter(body::string_map(body.json()?)?);
    if cost::pairs(&properties) > PROPERTIES_MAX {
        return Err(response::failed(&format!(
            "The properties of a topic may take {PROPERTIES_MAX} bytes"
        )));
    }
    let _turn = Turn::of_topic(&api, name).await?;
    if name.partition() < 0 && is_taken(&api, name).await? {
        return Err(exists());
    }
    check_new(&api, name).await?;
    if api.store.partitions(name).await?.is_some()
        || !matches!(
            api.cores.ask(name, TopicRequest::Clients).await?,
            Answer::NoTopic
        )
    {
        return Err(response::conflict(&format!(
            "The ordinary topic {name} has this name; POST /admin/v2/scalable/{}/migrate makes it a scalable one",
            name.path()
        )));
    }
    if is_full(&api, name, 1).await? {
        return Err(response::failed(TOO_MANY));
    }
    let mut record = ScalableTopic::new(segments, bucket_budget(&api), wall_ms());
    record.properties = properties.into_iter().collect();
    admit(&api, name, &record, record.segments().len()).await?;
    // The first client of a segment creates it, so this is the only step.
    match api
        .store
        .put(record_key(name), record.write(), Some(0))
        .await?
    {
        true => Ok(StatusCode::NO_CONTENT.into_response()),
        false => Err(exists()),
    }
}

fn segment_json(stored: &Stored, segment: &Segment, children: &[u64]) -> Value {
    let mut shown = json!({
        "segmentId": segment.id,
        "hashRange": { "start": segment.hashes.0, "end": segment.hashes.1 },
        "state": if segment.is_active() { "ACTIVE" } else { "SEALED" },
        "parentIds": segment.parents,
        "childIds": children,
        "createdAtEpoch": segment.created.epoch,
        "sealedAtEpoch": segment.sealed.map_or(json!(-1), |at| at.epoch.into()),
        "createdAtMs": segment.created.ms,
        "sealedAtMs": segment.sealed.map_or(json!(-1), |at| at.ms.into()),
        "entryBucketSplits": Vec::from_iter(segment.bucket_splits()),
        "sealed": !segment.is_active(),
        "active": segment.is_active(),
        "root": segment.parents.is_empty(),
        "leaf": children.is_empty(),
        "legacy": segment.legacy,
    });
    if let Some(fields) = shown.as_object_mut().filter(|_| segment.legacy) {
        let topic = stored.record.topic_of(&stored.name, segment);
        fields.insert("legacyTopicName".into(), topic.as_str().into());
    }
    shown
}

async fn show(api: ApiState, target: TopicTarget) -> ApiResult {
    let stored = Stored::load(&api, &target.name).await?;
    let (record, children) = (&stored.record, stored.record.children());
    // The tree of the answer takes about as much as a parsed body of the layout's size.
    let _lease = api
        .answers
        .reserve(
            api.owner(),
            body::PARSED_FACTOR * record.frame_bytes(&stored.name) as u64,
        )
        .await?;
    let segments = record.segments().iter().map(|segment| {
        let children = children.get(&segment.id).map_or(&[][..], Vec::as_slice);
        (
            segment.id.to_string(),
            segment_json(&stored, segment, children),
        )
    });
    Ok(response::value(&json!({
        "epoch": record.epoch(),
        "nextSegmentId": record.next_id(),
        "segments": Map::from_iter(segments),
        "properties": record.properties,
        "deleted": false,
    })))
}

async fn remove(api: ApiState, target: TopicTarget, params: Params) -> ApiResult {
    let turn = Turn::of_topic(&api, &target.name).await?;
    let (topic, when) = (target.name, When::of(params.flag("force")));
    // With force even an unreadable record goes.
    if !matches!(when, When::Always) || topic.partition() >= 0 || !is_taken(&api, &topic).await? {
        // A call that is refused should not close the topic, not even for a moment.
        check_clients(&api, &Stored::load(&api, &topic).await?.topics(), when).await?;
    }
    turn.run(Intent::Scalable(Call::Delete { topic, when }))
        .await
}

async fn split(api: ApiState, target: TopicTarget) -> ApiResult {
    change(
        &api,
        &target.name,
        None,
        Change::Split(target.number("id")?),
    )
    .await
}

async fn merge(api: ApiState, target: TopicTarget) -> ApiResult {
    let wanted = Change::Merge(target.number("id")?, target.number("other")?);
    change(&api, &target.name, None, wanted).await
}

async fn rebucket(api: ApiState, target: TopicTarget, params: Params) -> ApiResult {
    let wanted = Change::Rebucket(target.number("id")?, count(&params, "bucketCount", None)?);
    change(&api, &target.name, None, wanted).await
}

fn refusal(name: &TopicName, refused: &Refused) -> ApiError {
    let text = format!(
        "The layout of {} stays as it is: {refused}",
        name.scalable()
    );
    match refused {
        Refused::NoSegment(_) => response::not_found(&text),
        _ => response::failed(&text),
    }
}

/// Changes the layout of a topic. With an `epoch` it answers 409 if the layout has another.
async fn change(api: &ApiState, name: &TopicName, epoch: Option<u64>, change: Change) -> ApiResult {
    let turn = Turn::of_topic(api, name).await?;
    let Stored { record, .. } = Stored::load(api, name).await?;
    if epoch.is_some_and(|epoch| epoch != record.epoch()) {
        return Err(response::concurrent_modification());
    }
    let next = record
        .changed(change, wall_ms())
        .map_err(|it| refusal(name, &it))?;
    admit(
        api,
        name,
        &next,
        next.segments().len() - record.segments().len(),
    )
    .await?;
    let (topic, epoch) = (name.clone(), record.epoch());
    turn.run(Intent::Scalable(Call::Change {
        topic,
        epoch,
        change,
    }))
    .await
}
