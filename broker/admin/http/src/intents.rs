//! Interrupted admin calls come before new ones.

use crate::{ApiResult, ApiState};
use axum::extract::{FromRequestParts, Path, Request};
use axum::middleware::Next;
use std::collections::HashMap;
use vela_control::intents::Scope;
use vela_engine::name::TopicName;

/// Runs before every handler that changes something.
pub(super) async fn complete_first(api: ApiState, request: Request, next: Next) -> ApiResult {
    let (mut parts, body) = request.into_parts();
    // The handler refuses a path that cannot be read.
    let path = Path::<HashMap<String, String>>::from_request_parts(&mut parts, &api).await;
    if let Some(scope) = path.ok().and_then(|path| scope_of(&path)) {
        vela_control::intents::complete_first(&api, scope).await?;
    }
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// The narrowest scope that the parameters of a route name.
fn scope_of(path: &HashMap<String, String>) -> Option<Scope> {
    let Some(tenant) = path.get("tenant") else {
        return path.get("cluster").map(|name| Scope::cluster(name));
    };
    let Some(namespace) = path.get("namespace") else {
        return Some(Scope::named(tenant));
    };
    let namespace = format!("{tenant}/{namespace}");
    let parse = |local| TopicName::parse(&format!("persistent://{namespace}/{local}")).ok();
    let topic = path.get("topic").and_then(parse);
    Some(topic.map_or_else(|| Scope::named(&namespace), |name| Scope::topic(&name)))
}
