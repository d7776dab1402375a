//! Completes interrupted admin operations before a new operation on the same resource runs.

use crate::{ApiResult, ApiState};
use axum::extract::{FromRequestParts, Path, Request};
use axum::middleware::Next;
use std::collections::HashMap;
use vela_control::intents::AdminOperationScope;
use vela_engine::name::TopicName;

/// Middleware for every modifying handler. First completes any interrupted operation that affects
/// the resource in the path.
pub(super) async fn complete_first(api: ApiState, request: Request, next: Next) -> ApiResult {
    let (mut parts, body) = request.into_parts();
    // Ignore an unparsable path here, because the handler rejects it.
    let path = Path::<HashMap<String, String>>::from_request_parts(&mut parts, &api).await;
    if let Some(scope) = path.ok().and_then(|path| scope_of(&path)) {
        vela_control::intents::complete_first(&api, scope).await?;
    }
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Returns the most specific resource (topic, namespace, tenant or cluster) named by a route's path
/// parameters.
fn scope_of(path: &HashMap<String, String>) -> Option<AdminOperationScope> {
    let Some(tenant) = path.get("tenant") else {
        return path
            .get("cluster")
            .map(|name| AdminOperationScope::cluster(name));
    };
    let Some(namespace) = path.get("namespace") else {
        return Some(AdminOperationScope::named(tenant));
    };
    let namespace = format!("{tenant}/{namespace}");
    let parse = |local| TopicName::parse(&format!("persistent://{namespace}/{local}")).ok();
    let topic = path.get("topic").and_then(parse);
    Some(topic.map_or_else(
        || AdminOperationScope::named(&namespace),
        |name| AdminOperationScope::topic(&name),
    ))
}
