//! Authorizes HTTP requests. Permissions are read from the metadata store for each request, so
//! there is no cache to go stale.

use crate::cluster::sync_metadata;
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::target::{self, is_coordinator};
use crate::{ApiResult, ApiState};
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use std::collections::HashMap;
use vela_engine::authorization::{
    Authorizer, Operation, ProtectedResource, RolePermissions, schema_owner,
};
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_engine::principal::Principal;
use vela_metadata::Table;

/// The namespace in which the functions worker stores function and connector configurations as
/// messages, including their passwords.
const FUNCTIONS_NAMESPACE: &str = "public/functions";

/// Middleware that runs before every handler and authorizes the route's operation on the resource
/// named in the path.
pub(super) async fn guard(
    State((api, operation, only_looks)): State<(ApiState, Operation, bool)>,
    request: Request,
    next: Next,
) -> ApiResult {
    let Some(authorizer) = Authorizer::of(&api.settings()) else {
        return Ok(next.run(request).await);
    };
    let (mut parts, body) = request.into_parts();
    // Use the same path extractor as the handlers, so that authorization and the handler see the
    // same names.
    let Path(path) = Path::<HashMap<String, String>>::from_request_parts(&mut parts, &api)
        .await
        .map_err(|_| response::bare(StatusCode::BAD_REQUEST))?;
    let tenant = path.get("tenant").map_or("", String::as_str);
    let namespace = path.get("namespace").map(|name| format!("{tenant}/{name}"));
    let namespace = namespace.unwrap_or_default();
    // Schema paths have no topic domain. An invalid topic name has no topic-level permissions.
    let domain = target::domain(&parts, &path).unwrap_or("persistent");
    let topic = path
        .get("topic")
        .and_then(|local| TopicName::parse(&format!("{domain}://{namespace}/{local}")).ok());
    let topic = match operation {
        Operation::AddSchema => topic.as_ref().map(schema_owner),
        _ => topic,
    };
    let shows_secrets = operation == Operation::ReadMessages
        && topic.as_ref().map_or(&*namespace, TopicName::namespace) == FUNCTIONS_NAMESPACE;
    if only_looks && !shows_secrets && authorizer.may_look(parts.extensions.get()) {
        // `checkAllowAutoCreation` lets a partition count query create the topic, so such a request
        // is not read-only.
        let params = QueryParams::from_request_parts(&mut parts, &api).await;
        if params.is_ok_and(|it| !it.flag("checkAllowAutoCreation")) {
            return Ok(next.run(Request::from_parts(parts, body)).await);
        }
    }
    let resource = ProtectedResource {
        tenant,
        namespace: &namespace,
        topic: topic.as_ref(),
        subscription: path.get("subscription").map(String::as_str),
    };
    // Every client that uses transactions looks up the transaction coordinators, so that lookup
    // requires only authentication.
    let is_open = |topic| operation == Operation::Lookup && is_coordinator(&api, topic);
    let operation = match topic.as_ref().is_some_and(is_open) {
        true => Operation::ReadVersion,
        false => operation,
    };
    decide(
        &api,
        &authorizer,
        parts.extensions.get(),
        operation,
        resource,
    )
    .await?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Fails with 401 or 403 if the principal may not perform `operation` on `resource`.
pub(super) async fn authorize(
    api: &ApiState,
    principal: Option<&Principal>,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> Result<(), ApiError> {
    let Some(authorizer) = Authorizer::of(&api.settings()) else {
        return Ok(());
    };
    decide(api, &authorizer, principal, operation, resource).await
}

/// Checks the stored permissions. After a denial, syncs the metadata and checks again, because this
/// broker may not have seen a recent grant yet.
async fn decide(
    api: &ApiState,
    authorizer: &Authorizer,
    principal: Option<&Principal>,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> Result<(), ApiError> {
    let attempt = || check_stored(api, authorizer, principal, operation, resource);
    let outcome = attempt().await;
    if outcome.is_err() && sync_metadata(api).await {
        return attempt().await;
    }
    outcome
}

async fn check_stored(
    api: &ApiState,
    authorizer: &Authorizer,
    principal: Option<&Principal>,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> Result<(), ApiError> {
    // Check from the widest scope to the narrowest, until one allows the operation. The namespace's
    // policies must be read before the topic's, because its subscription permissions restrict what
    // the topic grants.
    let key = |table: Table, name: &str| (!name.is_empty()).then(|| table.key(name));
    let keys = [
        key(Table::Tenant, resource.tenant),
        key(Table::Namespace, resource.namespace),
        resource.topic.map(topic_policies_key),
    ];
    let mut keys = keys.into_iter().flatten();
    let mut permissions = RolePermissions::default();
    while let Err(reason) = authorizer.check(&permissions, principal, operation, resource) {
        let Some(key) = keys.next() else {
            tracing::debug!(?reason, "request refused");
            let status = StatusCode::from_u16(operation.status());
            return Err(response::reason(status.unwrap_or(StatusCode::FORBIDDEN), &reason).into());
        };
        if let Some(stored) = api.store.get(key.clone()).await? {
            permissions.apply(&key, Some(&stored.value));
        }
    }
    Ok(())
}
