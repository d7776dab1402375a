//! Backlog endpoints: backlog size and analysis for a topic, and clearing backlogs or unsubscribing
//! in a whole namespace or bundle.

use crate::body::RequestBody;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::{ClearNamespace, ReadMessages, UseSubscription};
use crate::routes::{AuthorizedRoutes, post, put};
use crate::subscriptions::cursor_target;
use crate::target::{self, TopicPathParams, about};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::json;
use std::collections::HashMap;
use vela_control::bundles::topics_of_bundle;
use vela_control::scalable::subscriptions::unsubscribe_namespace;
use vela_control::subscriptions::CONNECTED;
use vela_control::topic_list::{PagedTopicIterator, WITH_SEGMENTS};
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_engine::metadata::global::is_events_topic;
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
    let request = || match parts.get("subscription").cloned() {
        Some(name) => TopicRequest::Subscription {
            name,
            request: SubscriptionRequest::SkipAll,
        },
        None => TopicRequest::ClearBacklog,
    };
    change_all(&api, &parts, request).await
}

async fn unsubscribe(api: ApiState, Path(parts): Path<PathParams>) -> ApiResult {
    let request = || TopicRequest::Subscription {
        name: parts.get("subscription").cloned().unwrap_or_default(),
        request: SubscriptionRequest::Delete { force: false },
    };
    change_all(&api, &parts, request).await
}

/// Sends a request to every topic of the namespace or bundle named in the path. A failure on one
/// topic does not stop the others.
async fn change_all(
    api: &ApiState,
    parts: &PathParams,
    request: impl Fn() -> TopicRequest,
) -> ApiResult {
    let part = |name: &str| parts.get(name).map_or("", String::as_str);
    let namespace = format!("{}/{}", part("tenant"), part("namespace"));
    if api.store.namespace(&namespace).await?.is_none() {
        return Err(response::not_found("Namespace not found"));
    }
    let mut topics = match parts.get("bundle") {
        Some(bundle) => topics_of_bundle(api, &namespace, bundle).await?,
        None => PagedTopicIterator::new(api, &namespace, &WITH_SEGMENTS),
    };
    let mut outcome = Ok(StatusCode::NO_CONTENT.into_response());
    if let TopicRequest::Subscription {
        name,
        request: SubscriptionRequest::Delete { .. },
    } = request()
        && !parts.contains_key("bundle")
    {
        // A scalable topic's subscription must be deleted from all segments together. A request for
        // a single bundle is rejected by the segments.
        outcome = no_content(unsubscribe_namespace(api, &namespace, &name).await);
    }
    while let Some(mut names) = topics.next_parsed().await? {
        // Skip `__change_events`: its backlog consists of policy changes, which a client must not
        // be able to drop.
        names.retain(|name| !is_events_topic(name));
        for (name, answer) in api.cores.ask_topics(&names, &request).await? {
            match answer {
                // `NotAllowed`: the topic is non-persistent, and has no backlog.
                AdminResponse::Done
                | AdminResponse::NoTopic
                | AdminResponse::NoSubscription
                | AdminResponse::NotAllowed(_) => {}
                AdminResponse::Clients { .. } => {
                    outcome = Err(response::precondition_failed(CONNECTED))
                }
                // Deleting the subscription from a scalable topic was already rejected above.
                AdminResponse::Conflict(_) if outcome.is_err() => {}
                other => outcome = Err(target::error(name, part("subscription"), other)),
            }
        }
    }
    outcome
}
