//! Scalable topics: `/admin/v2/scalable`.

mod policy;
mod progress;
mod stats;

mod subscriptions;

pub(super) use self::progress::ScalableSubscriptionProgress;

use crate::body::{self, RequestBody};
use crate::params::{QueryParams, decode};
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{ListTopics, Lookup, MaintainTopic, ManageTopics};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::{NamespacePathParams, TopicPathParams};
use crate::{ApiResult, ApiState, answer, permissions};
use axum::http::Uri;
use serde_json::{Map, Value, json};
use vela_control::scalable::{self, StoredScalableTopic};
use vela_engine::cost;
use vela_engine::scalable::{LayoutChange, MAX_ACTIVE, ScalableTopic, TopicSegment};
use vela_metadata::Table;

const BASE: &str = "/admin/v2/scalable/{tenant}/{namespace}";
/// Maximum size of a scalable topic's properties in bytes, because every segment split or merge
/// rewrites them. Larger properties are rejected.
const PROPERTIES_MAX: u64 = 64 << 10;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under(BASE)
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
        .route("/{topic}/migrate", post(MaintainTopic, migrate))
        .merge(subscriptions::routes())
        .merge(policy::routes())
        .merge(stats::routes())
        .merge(permissions::topic_routes(BASE))
}

/// Parses a numeric query parameter. Fails with 412 if it is not a number, or is missing and has no
/// default.
fn count(params: &QueryParams, name: &str, default: Option<u32>) -> Result<u32, ApiError> {
    let given = params.get(name).map_or(default, |text| text.parse().ok());
    given.ok_or_else(|| {
        response::precondition_failed(&format!("{name} must be a whole number of at least 1"))
    })
}

async fn list(api: ApiState, target: NamespacePathParams, uri: Uri) -> ApiResult {
    let pairs = uri.query().unwrap_or_default().split('&');
    let mut filters = Vec::new();
    for filter in pairs
        .filter_map(|pair| pair.strip_prefix("property="))
        .map(decode)
    {
        let wrong =
            || response::precondition_failed("A property filter must have the form key=value");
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
        .list(Table::Scalable.below(&target.namespace))
        .await?;
    found.retain(|(_, it)| {
        filters.is_empty() || ScalableTopic::read(&it.value).is_ok_and(is_selected)
    });
    answer::of(&api, found, |found| {
        answer::LazyJsonValue::array(
            found
                .iter()
                .filter_map(|(key, _)| Table::Scalable.name(key))
                .map(|path| Value::from(format!("topic://{path}"))),
        )
    })
    .await
}

async fn create(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let (name, segments) = (&target.name, count(&params, "numInitialSegments", Some(1))?);
    if !(1..=MAX_ACTIVE).contains(&(segments as usize)) {
        return Err(response::precondition_failed(&format!(
            "numInitialSegments must be from 1 to {MAX_ACTIVE}, not {segments}"
        )));
    }
    let properties = Vec::from_iter(body::string_map(body.json()?)?);
    if cost::pairs(&properties) > PROPERTIES_MAX {
        return Err(response::precondition_failed(&format!(
            "The properties of a topic may have at most {PROPERTIES_MAX} bytes"
        )));
    }
    no_content(scalable::create(&api, name, segments, properties).await)
}

fn segment_json(stored: &StoredScalableTopic, segment: &TopicSegment, children: &[u64]) -> Value {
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

async fn show(api: ApiState, target: TopicPathParams) -> ApiResult {
    let stored = StoredScalableTopic::load(&api, &target.name).await?;
    let (record, children) = (&stored.record, stored.record.children());
    // Reserve memory for the response's JSON tree, which grows with the segment layout's size as a
    // parsed request body would.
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

async fn remove(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    no_content(scalable::delete(&api, &target.name, params.flag("force")).await)
}

async fn migrate(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    no_content(scalable::migrate(&api, &target.name, params.flag("force")).await)
}

async fn split(api: ApiState, target: TopicPathParams) -> ApiResult {
    let wanted = LayoutChange::Split(target.number("id")?);
    no_content(scalable::change(&api, &target.name, None, wanted).await)
}

async fn merge(api: ApiState, target: TopicPathParams) -> ApiResult {
    let wanted = LayoutChange::Merge(target.number("id")?, target.number("other")?);
    no_content(scalable::change(&api, &target.name, None, wanted).await)
}

async fn rebucket(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let wanted = LayoutChange::Rebucket(target.number("id")?, count(&params, "bucketCount", None)?);
    no_content(scalable::change(&api, &target.name, None, wanted).await)
}
