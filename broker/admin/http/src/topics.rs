//! `/admin/v2/persistent` and `/admin/v2/non-persistent`: operations on whole topics.

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{
    InspectTopic, ListTopics, MaintainTopic, ManageProperties, ManageTopics, ReadMessages,
};
use crate::routes::{AuthorizedRoutes, delete, get, post, put};
use crate::target::{NamespacePathParams, TopicPathParams};
use crate::{ApiResult, ApiState, topic_list};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use vela_control::changes::MultiTopicChange;
use vela_control::topic_list::PagedTopicIterator;
use vela_control::{partitioned, topics};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_log::Position;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(base)
        .route("", get(ListTopics, list))
        .route("/partitioned", get(ListTopics, list_partitioned))
        .route(
            "/{topic}",
            put(ManageTopics, create).delete(ManageTopics, remove),
        )
        .route("/{topic}/unload", put(MaintainTopic, unload))
        .route("/{topic}/trim", post(MaintainTopic, trim))
        .route("/{topic}/truncate", delete(MaintainTopic, truncate))
        .route("/{topic}/terminate", post(MaintainTopic, terminate))
        .route(
            "/{topic}/terminate/partitions",
            post(MaintainTopic, terminate_partitions),
        )
        .route("/{topic}/lastMessageId", get(ReadMessages, last_message_id))
        .route(
            "/{topic}/messageid/{timestamp}",
            get(ReadMessages, message_id),
        )
        .route(
            "/{topic}/properties",
            get(InspectTopic, properties)
                .put(ManageProperties, set_properties)
                .delete(ManageProperties, remove_property),
        )
}

async fn list(api: ApiState, target: NamespacePathParams, params: QueryParams) -> ApiResult {
    let topics = PagedTopicIterator::new(&api, &target.namespace, &[target.domain]);
    topic_list::respond(&api, topics, params.flag("includeSystemTopic")).await
}

async fn list_partitioned(api: ApiState, target: NamespacePathParams) -> ApiResult {
    let names = api.store.partitioned_of(target.domain, &target.namespace);
    response::json(&names.await?)
}

async fn create(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    let properties: Vec<_> = body::string_map(body)?.into_iter().collect();
    no_content(topics::create(&api, &target.name, &properties).await)
}

async fn remove(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    no_content(topics::delete(&api, &target.name, params.flag("force")).await)
}

/// Applies a change to a topic or to all its partitions. The operation is not stored for resumption
/// after a crash: each partition is valid on its own, and moving a cursor after a restart would
/// skip or repeat messages that the caller did not intend.
pub(super) async fn change(
    api: &ApiState,
    target: &TopicPathParams,
    request: TopicRequest,
) -> Result<Response, ApiError> {
    topics::check_change(api, &target.name, &request).await?;
    let mut change = MultiTopicChange::new(api, request);
    if target.partitions.is_some() {
        // Partitions are created by their first client.
        change = change.passing_over_missing();
    }
    no_content(change.run(&target.topics()).await.map(drop))
}

async fn unload(api: ApiState, target: TopicPathParams) -> ApiResult {
    change(&api, &target, TopicRequest::Unload).await
}

async fn truncate(api: ApiState, target: TopicPathParams) -> ApiResult {
    if !target.is_persistent() {
        return Err(response::precondition_failed(
            "A non-persistent topic cannot be truncated",
        ));
    }
    change(&api, &target, TopicRequest::Truncate).await
}

async fn trim(api: ApiState, target: TopicPathParams) -> ApiResult {
    if !target.is_persistent() {
        let text = "Trim on a non-persistent topic is not allowed";
        return Err(response::not_allowed(text));
    }
    change(&api, &target, TopicRequest::Trim).await?;
    Ok(StatusCode::OK.into_response())
}

async fn terminate(api: ApiState, target: TopicPathParams) -> ApiResult {
    if !target.is_persistent() {
        let text = "Need to provide a persistent topic name";
        return Ok(response::reason(StatusCode::NOT_ACCEPTABLE, text));
    }
    target.reject_partitioned("Termination of a partitioned topic is not allowed")?;
    match api.cores.ask(&target.name, TopicRequest::Terminate).await? {
        AdminResponse::Id { position, .. } => {
            let partition = target.name.partition();
            Ok(response::value(&id(position, partition, None)))
        }
        other => Err(target.error(other)),
    }
}

async fn terminate_partitions(api: ApiState, target: TopicPathParams) -> ApiResult {
    if target.partitions.is_none() {
        let text =
            "Termination of a non-partitioned topic using partitioned-terminate is not allowed";
        return Err(response::not_allowed(text));
    }
    let last = topics::terminate_partitions(&api, &target.name)
        .await?
        .into_iter()
        .enumerate();
    // Pulsar returns -1 as the partition index here, as observed in its recorded responses.
    Ok(response::value(
        &last
            .map(|(index, position)| (index.to_string(), id(position, -1, None)))
            .collect(),
    ))
}

/// Converts a message id to JSON.
pub(super) fn id(position: Position, partition: i32, batch: Option<i32>) -> Value {
    match batch {
        None => json!({
            "ledgerId": position.ledger, "entryId": position.entry, "partitionIndex": partition,
            "batchSize": 0, "batchIndex": -1,
        }),
        Some(count) => json!({
            "ledgerId": position.ledger, "entryId": position.entry, "partitionIndex": partition,
            "batchIndex": count.max(1) - 1, "batchSize": 0, "outstandingAcksInSameBatch": 0, "originalBatchSize": 0,
        }),
    }
}

async fn answer_id(
    api: &ApiState,
    target: &TopicPathParams,
    request: TopicRequest,
    what: &str,
) -> ApiResult {
    if !target.is_persistent() {
        let text = format!("{what} on a non-persistent topic is not allowed");
        return Err(response::not_allowed(&text));
    }
    if target.partitions.is_some() {
        return Err(target.missing());
    }
    match api.cores.ask(&target.name, request).await? {
        AdminResponse::Id { position, batch } => {
            let partition = target.name.partition();
            Ok(response::value(&id(position, partition, batch)))
        }
        other => Err(target.error(other)),
    }
}

async fn last_message_id(api: ApiState, target: TopicPathParams) -> ApiResult {
    let request = TopicRequest::LastMessageId;
    answer_id(&api, &target, request, "GetLastMessageId").await
}

async fn message_id(api: ApiState, target: TopicPathParams) -> ApiResult {
    let time: i64 = target.number("timestamp")?;
    if time <= 0 && target.is_persistent() && target.partitions.is_none() {
        // A timestamp of 0 or less is before every message, so return the earliest position.
        return match api.cores.ask(&target.name, TopicRequest::Clients).await? {
            AdminResponse::Clients { .. } => Ok(response::value(&id(Position::EARLIEST, -1, None))),
            other => Err(target.error(other)),
        };
    }
    let request = TopicRequest::MessageIdByTime(time.unsigned_abs());
    answer_id(&api, &target, request, "GetMessageId").await
}

async fn properties(api: ApiState, target: TopicPathParams) -> ApiResult {
    if let Some(partitions) = &target.partitions {
        let properties = Some(&partitions.topic.properties).filter(|all| !all.is_empty());
        return Ok(response::value(
            &properties.cloned().map(Value::from_iter).into(),
        ));
    }
    let request = TopicRequest::Properties;
    match api.cores.ask(&target.name, request).await? {
        AdminResponse::Properties(properties) => Ok(response::value(&Value::from_iter(properties))),
        other => Err(target.error(other)),
    }
}

async fn set_properties(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    let changes = body::string_map(body)?;
    let changes = changes.into_iter().map(|(key, value)| (key, Some(value)));
    store_properties(&api, &target, changes.collect()).await
}

async fn remove_property(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let key = params.get("key").unwrap_or_default().to_owned();
    store_properties(&api, &target, vec![(key, None)]).await
}

async fn store_properties(
    api: &ApiState,
    target: &TopicPathParams,
    changes: Vec<(String, Option<String>)>,
) -> ApiResult {
    if target.partitions.is_none() {
        let request = TopicRequest::SetProperties(changes);
        return match api.cores.ask(&target.name, request).await? {
            AdminResponse::Done => Ok(StatusCode::NO_CONTENT.into_response()),
            other => Err(target.error(other)),
        };
    }
    no_content(partitioned::set_properties(api, &target.name, changes).await)
}
