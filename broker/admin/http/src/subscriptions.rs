//! The subscriptions of a topic: creating, listing, deleting, and moving their cursors.

use crate::answer::{self, LazyJsonValue};
use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{
    ListSubscriptions, ReadMessages, UseAllSubscriptions, UseSubscription,
};
use crate::routes::{AuthorizedRoutes, get, post, put};
use crate::target::{self, TopicPathParams, about};
use crate::topics::change;
use crate::{ApiResult, ApiState, reports, scheduled, skip_by_id, wall_ms};
use axum::http::StatusCode;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use vela_control::subscriptions::{self, NewSubscription, cursor_at};
use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::Position;

/// Maximum size of a subscription's properties in bytes, the same as in the binary protocol.
const PROPERTIES_MAX: usize = 64 << 10;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    let one = format!("{base}/{{topic}}/subscription/{{subscription}}");
    let of_one = AuthorizedRoutes::under(&one)
        .route(
            "",
            put(UseSubscription, create).delete(UseSubscription, remove),
        )
        .route("/skip_all", post(UseSubscription, skip_all))
        .route("/skip/{count}", post(UseSubscription, skip))
        .route("/skipByMessageIds", post(UseSubscription, skip_by_id::skip))
        .route("/scheduled", get(ReadMessages, scheduled::look_ahead))
        .route(
            "/replicatedSubscriptionStatus",
            get(UseSubscription, replicated).post(UseSubscription, set_replicated),
        )
        .route("/resetcursor", post(UseSubscription, reset_to))
        .route(
            "/resetcursor/{timestamp}",
            post(UseSubscription, reset_to_time),
        )
        .route("/expireMessages", post(UseSubscription, expire_to))
        .route("/expireMessages/{seconds}", post(UseSubscription, expire));
    AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route("/subscriptions", get(ListSubscriptions, list))
        .merge(of_one)
        .route(
            "/all_subscription/expireMessages/{seconds}",
            post(UseAllSubscriptions, expire_all),
        )
        .route(
            "/subscription/{subscription}/properties",
            get(UseSubscription, properties).put(UseSubscription, set_properties),
        )
}

async fn change_subscription(
    api: &ApiState,
    target: &TopicPathParams,
    request: SubscriptionRequest,
) -> ApiResult {
    change(api, target, about(target, request)).await
}

async fn list(api: ApiState, target: TopicPathParams) -> ApiResult {
    let names = target.topics();
    let (answers, lease) = reports::ask(&api, &names, &[TopicRequest::Subscriptions]).await?;
    let mut all = BTreeSet::new();
    for (name, answer) in names.iter().zip(answers) {
        match answer {
            AdminResponse::Names(subscriptions) => all.extend(subscriptions),
            AdminResponse::NoTopic if target.partitions.is_some() => {}
            other => return Err(target::error(name, "", other)),
        }
    }
    answer::of(&api, (all, lease), |(all, _)| {
        LazyJsonValue::array(all.iter().map(|name| Value::from(name.as_str())))
    })
    .await
}

/// A cursor position and subscription properties, as given in a request body.
type CursorPositionBody<'a> = (CursorResetTarget, RawJson<'a>);

/// Parses the cursor position and the subscription properties in a request body. Returns `None` for
/// an empty body.
///
/// # Errors
/// 400 if the body is malformed.
pub(super) fn cursor_target(body: RawJson<'_>) -> Result<Option<CursorPositionBody<'_>>, ApiError> {
    match (body.text().as_deref(), body.object()) {
        _ if body.is_null() => Ok(None),
        (Some("latest"), _) => Ok(Some((cursor_at(Position::LATEST), RawJson::NULL))),
        (Some("earliest"), _) => Ok(Some((cursor_at(Position::EARLIEST), RawJson::NULL))),
        (Some(text), _) => Err(response::malformed(&format!(
            "Invalid value {text} for the position. Allowed values are [latest, earliest]"
        ))
        .into()),
        (_, Some(fields)) => {
            let number = |name, default| body::number(&fields, name, default);
            let mut target =
                cursor_at(Position::new(number("ledgerId", 0)?, number("entryId", 0)?));
            target.batch_index = i32::try_from(number("batchIndex", -1)?).unwrap_or(-1);
            target.excluded =
                fields.get("excluded").and_then(RawJson::scalar) == Some(Value::Bool(true));
            if target.position.is_excerpt() {
                // The message id refers to a batch filtered by a message selector, so its batch
                // index counts only one consumer's matches. Skip no message of that batch.
                target = cursor_at(target.position.stored());
            }
            let properties = fields.get("properties").filter(|it| it.members().is_some());
            Ok(Some((target, properties.unwrap_or_default())))
        }
        _ => Err(response::malformed(
            "a position must be a JSON object, \"latest\" or \"earliest\"",
        )
        .into()),
    }
}

/// Parses the position to which an existing cursor is to move. No part of an id has a default here,
/// because the cursor would follow an id that the caller has not named.
fn named_target(body: RawJson<'_>) -> Result<CursorResetTarget, ApiError> {
    let Some((at, _)) = cursor_target(body)? else {
        return Err(response::internal("the request specifies no position").into());
    };
    let lacks = |name| body.field(name).is_null();
    if body.object().is_some() && (lacks("ledgerId") || lacks("entryId")) {
        return Err(response::invalid(
            "A message id needs both ledgerId and entryId",
        ));
    }
    Ok(at)
}

async fn create(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let latest = cursor_at(Position::LATEST);
    let (at, properties) = cursor_target(body)?.unwrap_or((latest, RawJson::NULL));
    if !target.is_persistent() {
        return Ok(response::reason(
            StatusCode::BAD_REQUEST,
            "Create subscription on non-persistent topic can only be done through client",
        ));
    }
    let properties = checked_properties(&api, properties)?;
    let (topic, name) = (
        target.name.clone(),
        target.path_param("subscription").to_owned(),
    );
    let call = NewSubscription {
        topic,
        name,
        at,
        properties,
        replicated: params.flag("replicated"),
    };
    no_content(call.create(&api).await)
}

async fn remove(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let (name, force) = (target.path_param("subscription"), params.flag("force"));
    no_content(subscriptions::delete(&api, &target.name, &target.topics(), name, force).await)
}

async fn skip_all(api: ApiState, target: TopicPathParams) -> ApiResult {
    change_subscription(&api, &target, SubscriptionRequest::SkipAll).await
}

async fn skip(api: ApiState, target: TopicPathParams) -> ApiResult {
    let count: i32 = target.number("count")?;
    target.reject_partitioned("Skip messages on a partitioned topic is not allowed")?;
    let count = u64::try_from(count).unwrap_or(0);
    change_subscription(&api, &target, SubscriptionRequest::Skip(count)).await
}

async fn reset_to_time(api: ApiState, target: TopicPathParams) -> ApiResult {
    let time: i64 = target.number("timestamp")?;
    let time = u64::try_from(time).unwrap_or(0);
    change_subscription(&api, &target, SubscriptionRequest::ResetToTime(time)).await
}

async fn reset_to(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    target.reject_partitioned("Reset-cursor at position is not allowed for partitioned-topic")?;
    let request = SubscriptionRequest::ResetTo(named_target(body)?);
    change_subscription(&api, &target, request).await
}

/// Returns the publish time cutoff for messages older than `seconds`, in milliseconds since the
/// Unix epoch.
fn before(seconds: i64) -> u64 {
    // As in Pulsar, a negative age expires no messages.
    u64::try_from(seconds).map_or(0, |seconds| {
        wall_ms().saturating_sub(seconds.saturating_mul(1000))
    })
}

async fn expire(api: ApiState, target: TopicPathParams) -> ApiResult {
    let before = before(target.number("seconds")?);
    change_subscription(&api, &target, SubscriptionRequest::ExpireBefore(before)).await
}

async fn expire_all(api: ApiState, target: TopicPathParams) -> ApiResult {
    let before_ms = before(target.number("seconds")?);
    change(&api, &target, TopicRequest::ExpireAll { before_ms }).await
}

async fn expire_to(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    target
        .reject_partitioned("Expire message at position is not supported for partitioned-topic")?;
    let request = SubscriptionRequest::ExpireTo(named_target(body)?);
    change_subscription(&api, &target, request).await
}

async fn properties(api: ApiState, target: TopicPathParams) -> ApiResult {
    let names = target.topics();
    let request = || about(&target, SubscriptionRequest::Properties);
    let mut all = Map::new();
    for (name, answer) in api.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Properties(properties) => {
                let properties = properties.into_iter();
                all.extend(properties.map(|(key, value)| (key, Value::from(value))));
            }
            other => {
                return Err(target::error(
                    name,
                    target.path_param("subscription"),
                    other,
                ));
            }
        }
    }
    Ok(response::value(&Value::Object(all)))
}

async fn set_properties(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let properties = checked_properties(&api, body.json()?)?;
    let request = SubscriptionRequest::SetProperties(properties);
    change_subscription(&api, &target, request).await
}

async fn replicated(api: ApiState, target: TopicPathParams) -> ApiResult {
    let names = target.topics();
    let request = || about(&target, SubscriptionRequest::IsReplicated);
    let mut all = Map::new();
    for (name, answer) in api.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Replicated(on) => _ = all.insert(name.as_str().to_owned(), on.into()),
            other => {
                return Err(target::error(
                    name,
                    target.path_param("subscription"),
                    other,
                ));
            }
        }
    }
    Ok(response::value(&Value::Object(all)))
}

async fn set_replicated(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let on = body::boolean(body.json()?, "the status")?;
    change_subscription(&api, &target, SubscriptionRequest::SetReplicated(on)).await
}

fn checked_properties(
    api: &ApiState,
    object: RawJson<'_>,
) -> Result<Vec<(String, String)>, ApiError> {
    let properties: Vec<_> = body::string_map(object)?.into_iter().collect();
    let enabled = api
        .settings()
        .entry_filter_names
        .0
        .iter()
        .any(|it| it == "jms");
    vela_selector::JmsMessageFilter::read(&properties, enabled)
        .map_err(|it| response::invalid(&format!("In jms.selector {it}")))?;
    let size = |(key, value): &(String, String)| key.len() + value.len();
    let size: usize = properties.iter().map(size).sum();
    if size > PROPERTIES_MAX {
        return Err(response::precondition_failed(&format!(
            "The properties of a subscription may have at most {PROPERTIES_MAX} bytes, these have {size}"
        )));
    }
    Ok(properties)
}
