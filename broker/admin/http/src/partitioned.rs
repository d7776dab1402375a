//! The routes of partitioned topics.

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{Lookup, ManageTopics};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::{TopicPathParams, UncheckedTopicPathParams, is_coordinator};
use crate::{ApiResult, ApiState};
use axum::http::StatusCode;
use serde_json::{Map, Value};
use vela_control::AdminRejectionReason;
use vela_control::namespaces::auto_creation;
use vela_control::partitioned::{
    self, StoredPartitionedTopic, check_name, configured_max_partitions, max_partitions,
    partitions_on_first_use,
};
use vela_engine::admin::transactions::COORDINATORS;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::metadata::PartitionedTopic;
use vela_engine::name::TopicName;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route(
            "/partitions",
            get(Lookup, partitions)
                .put(ManageTopics, create)
                .post(ManageTopics, update)
                .delete(ManageTopics, remove),
        )
        .route("/createMissedPartitions", post(ManageTopics, create_missed))
}

/// Rejects an `autoTopicCreation` policy with more partitions than the broker allows.
pub(super) fn check_default_partitions(
    api: &ApiState,
    policy: Option<&Value>,
) -> Result<(), ApiError> {
    let count = policy.and_then(|policy| policy.get("defaultNumPartitions")?.as_u64());
    match (count, configured_max_partitions(api)) {
        (Some(count), Some(most)) if count > u64::from(most) => Err(too_many(most)),
        _ => Ok(()),
    }
}

/// Converts partitioned topic metadata to the admin API's JSON.
pub(super) fn metadata_json(stored: &StoredPartitionedTopic) -> Value {
    let mut metadata = Map::new();
    metadata.insert("partitions".into(), stored.topic.count.into());
    metadata.insert("deleted".into(), false.into());
    if !stored.topic.properties.is_empty() {
        let properties = Value::from_iter(stored.topic.properties.clone());
        metadata.insert("properties".into(), properties);
    }
    Value::Object(metadata)
}

/// Returns synthetic partition metadata if `name` is the transaction coordinators' topic, which has
/// no stored metadata.
fn of_coordinators(api: &ApiState, name: &TopicName) -> Option<StoredPartitionedTopic> {
    is_coordinator(api, name).then(|| StoredPartitionedTopic {
        topic: PartitionedTopic {
            count: if name.partition() < 0 {
                COORDINATORS
            } else {
                0
            },
            ..PartitionedTopic::default()
        },
        version: 0,
    })
}

async fn partitions(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let coordinators = of_coordinators(&api, &target.name);
    if let Some(partitions) = coordinators.as_ref().or(target.partitions.as_ref()) {
        return Ok(response::value(&metadata_json(partitions)));
    }
    let plain = StoredPartitionedTopic {
        topic: PartitionedTopic::default(),
        version: 0,
    };
    match api.cores.ask(&target.name, TopicRequest::Clients).await? {
        AdminResponse::Clients { .. } => return Ok(response::value(&metadata_json(&plain))),
        AdminResponse::NoTopic => {}
        other => return Err(target.error(other)),
    }
    let creation = auto_creation(&api, &target.name).await?;
    if api.store.is_partition_out_of_range(&target.name).await? {
        return Err(target.missing());
    }
    if !(params.flag("checkAllowAutoCreation") && creation.allowed) {
        return Err(target.missing());
    }
    let created =
        partitions_on_first_use(&api, &target.name, AdminRejectionReason::Conflict).await?;
    Ok(response::value(&metadata_json(&created.unwrap_or(plain))))
}

/// Parses the body of a creation request: a partition count or, with a special content type, a
/// count and properties.
fn wanted(body: &RequestBody) -> Result<PartitionedTopic, ApiError> {
    const METADATA: &str = "application/vnd.partitioned-topic-metadata+json";
    let kind = body.content_type().unwrap_or_default();
    let (body, properties) = if kind.starts_with(METADATA) {
        let body = body.parse()?;
        (
            body.field("partitions"),
            body::string_map(body.field("properties"))?,
        )
    } else {
        (body.json()?, Default::default())
    };
    if body.is_null() {
        return Err(response::bare(StatusCode::INTERNAL_SERVER_ERROR).into());
    }
    let count = body::integer(body, "the number of partitions")?;
    Ok(PartitionedTopic {
        // Map a negative count to 0, so that it is rejected with the same error.
        count: u32::try_from(count).unwrap_or(0),
        properties,
        unfinished: false,
    })
}

fn too_many(most: u32) -> ApiError {
    let text = format!("Number of partitions should be less than or equal to {most}");
    response::reason(StatusCode::NOT_ACCEPTABLE, &text).into()
}

fn check_count(count: u32, most: u32) -> Result<(), ApiError> {
    if count == 0 {
        let text = "Number of partitions should be more than 0";
        return Err(response::reason(StatusCode::NOT_ACCEPTABLE, text).into());
    }
    if count > most {
        return Err(too_many(most));
    }
    Ok(())
}

async fn create(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let topic = wanted(&body)?;
    check_name(&target.name)?;
    check_count(topic.count, max_partitions(&api))?;
    no_content(
        partitioned::create(
            &api,
            &target.name,
            topic,
            params.flag("createLocalTopicOnly"),
        )
        .await,
    )
}

async fn update(
    api: ApiState,
    UncheckedTopicPathParams(target): UncheckedTopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let wanted = wanted(&body)?.count;
    no_content(
        partitioned::grow(
            &api,
            &target.name,
            wanted,
            params.flag("updateLocalTopicOnly"),
        )
        .await,
    )
}

async fn create_missed(api: ApiState, target: TopicPathParams) -> ApiResult {
    no_content(partitioned::create_missed(&api, &target.name).await)
}

async fn remove(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    no_content(partitioned::delete(&api, &target.name, params.flag("force")).await)
}
