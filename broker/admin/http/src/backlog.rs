//! Backlog endpoints: backlog size and analysis for a topic, and clearing backlogs or unsubscribing
//! in a whole namespace or bundle.

use crate::body::RequestBody;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{ClearNamespace, ReadMessages, UseSubscription};
use crate::routes::{AuthorizedRoutes, post, put};
use crate::subscriptions::cursor_target;
use crate::target::{TopicPathParams, about};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::json;
use std::collections::HashMap;
use vela_control::bundles::topics_of_bundle;
use vela_control::subscriptions;
use vela_control::topic_list::{PagedTopicIterator, WITH_SEGMENTS};
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_log::Position;

type PathParams = HashMap<String, String>;

pub(super) fn topic_routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route("/backlogSize", put(ReadMessages, size).read_only())
        .route(
            "/subscription/{subscription}/analyzeBacklog",
            post(UseSubscription, analyze).read_only(),
        )
}

pub(super) fn namespace_routes() -> AuthorizedRoutes {
    let mut router = AuthorizedRoutes::new();
    for bundle in ["", "/{bundle}"] {
        let base = format!("/admin/v2/namespaces/{{tenant}}/{{namespace}}{bundle}");
        let routes = AuthorizedRoutes::under(&base)
            .route("/clearBacklog", post(ClearNamespace, clear))
            .route("/clearBacklog/{subscription}", post(ClearNamespace, clear))
            .route(
                "/unsubscribe/{subscription}",
                post(ClearNamespace, unsubscribe),
            );
        router = router.merge(routes);
    }
    router
}

/// Returns the position of the message id in a request body, or the earliest position if the body
/// has none.
fn position(body: &RequestBody) -> Result<Position, ApiError> {
    let target = cursor_target(body.json()?)?;
    Ok(target.map_or(Position::EARLIEST, |(at, _)| at.position))
}

async fn size(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let request = TopicRequest::BacklogSize(position(&body)?);
    target.reject_partitioned("calculate backlog size is not allowed for partitioned-topic")?;
    match api.cores.ask(&target.name, request).await? {
        AdminResponse::Size(bytes) => Ok(response::value(&bytes.into())),
        other => Err(target.error(other)),
    }
}

async fn analyze(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    let request = SubscriptionRequest::Analyze(position(&body)?);
    target.reject_partitioned(
        "Analyze backlog on a partitioned topic is not allowed: name one of its partitions",
    )?;
    let found = match api.cores.ask(&target.name, about(&target, request)).await? {
        AdminResponse::Backlog(found) => found,
        other => return Err(target.error(other)),
    };
    // Marker entries count as accepted by the subscription's message filter. If message selectors
    // are disabled, so do all scanned entries.
    let (entries, messages) = (found.filtered_entries, found.filtered_messages);
    let mut all = json!({
        "entries": found.entries, "messages": found.messages, "markerMessages": found.markers,
        "filterAcceptedEntries": found.entries - entries.rejected - entries.rescheduled,
        "filterRejectedEntries": entries.rejected, "filterRescheduledEntries": entries.rescheduled,
        "filterAcceptedMessages": found.messages - messages.rejected - messages.rescheduled,
        "filterRejectedMessages": messages.rejected, "filterRescheduledMessages": messages.rescheduled,
        "aborted": found.aborted,
    });
    if let Some(((first, last), all)) = found.range.zip(all.as_object_mut()) {
        all.insert("firstMessageId".into(), first.to_string().into());
        all.insert("lastMessageId".into(), last.to_string().into());
    }
    Ok(response::value(&all))
}

async fn clear(api: ApiState, Path(parts): Path<PathParams>) -> ApiResult {
    let (_, topics) = named_topics(&api, &parts).await?;
    let name = parts.get("subscription").map(String::as_str);
    no_content(subscriptions::clear_backlogs(&api, topics, name).await)
}

async fn unsubscribe(api: ApiState, Path(parts): Path<PathParams>) -> ApiResult {
    let (namespace, topics) = named_topics(&api, &parts).await?;
    let whole = (!parts.contains_key("bundle")).then_some(namespace.as_str());
    let name = parts.get("subscription").map_or("", String::as_str);
    no_content(subscriptions::unsubscribe(&api, topics, whole, name).await)
}

/// Returns the namespace in the path, and the topics of that namespace or of the path's bundle.
async fn named_topics(
    api: &ApiState,
    parts: &PathParams,
) -> Result<(String, PagedTopicIterator), ApiError> {
    let part = |name: &str| parts.get(name).map_or("", String::as_str);
    let namespace = format!("{}/{}", part("tenant"), part("namespace"));
    if api.store.namespace(&namespace).await?.is_none() {
        return Err(response::not_found("Namespace not found"));
    }
    let topics = match parts.get("bundle") {
        Some(bundle) => topics_of_bundle(api, &namespace, bundle).await?,
        None => PagedTopicIterator::new(api, &namespace, &WITH_SEGMENTS),
    };
    Ok((namespace, topics))
}
