//! The routes for auto-scaling policies, at the topic level (stored in the topic's record) and at
//! the namespace level.

use super::BASE;
use crate::body::{self, RequestBody};
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::ManagePolicies;
use crate::routes::{AuthorizedRoutes, get};
use crate::target::{NamespacePath, TopicPathParams};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::{Value, json};
use vela_control::scalable::StoredScalableTopic;
use vela_control::scalable::policy::{self, FIELD};
use vela_engine::scalable::scaling::{Overrides, Policy};

pub(super) fn routes() -> AuthorizedRoutes {
    let of_topic = get(ManagePolicies, show)
        .post(ManagePolicies, |api, target, body| {
            set(api, target, Some(body))
        })
        .delete(ManagePolicies, |api, target| set(api, target, None));
    let of_namespace = get(ManagePolicies, show_of_namespace)
        .post(ManagePolicies, |api, path, body| {
            set_of_namespace(api, path, Some(body))
        })
        .delete(ManagePolicies, |api, path| {
            set_of_namespace(api, path, None)
        });
    AuthorizedRoutes::new()
        .route(&format!("{BASE}/{{topic}}/autoScalePolicy"), of_topic)
        .route(
            &format!("/admin/v2/namespaces/{{tenant}}/{{namespace}}/{FIELD}"),
            of_namespace,
        )
}

/// Parses the policy overrides in a request body. Fails with 412 if combining them with `inherited`
/// gives an invalid policy.
fn checked(body: Option<&RequestBody>, inherited: Policy) -> Result<Option<Overrides>, ApiError> {
    let Some(given) = body
        .map(RequestBody::json)
        .transpose()?
        .filter(|it| !it.is_null())
    else {
        return Ok(None);
    };
    let invalid = |why: String| {
        response::precondition_failed(&format!("Invalid auto split/merge configuration: {why}"))
    };
    let document = body::document(given, "the policy")?;
    let overrides = serde_json::from_value(document).map_err(|error| invalid(error.to_string()))?;
    inherited.with(Some(&overrides)).check().map_err(invalid)?;
    Ok(Some(overrides))
}

/// Builds the response for a policy. As in Pulsar, an unset policy gives an empty body.
fn shown(policy: Option<Value>) -> ApiResult {
    let policy = policy.filter(|it| !it.is_null());
    Ok(policy.map_or_else(|| StatusCode::OK.into_response(), |it| response::value(&it)))
}

async fn show(api: ApiState, target: TopicPathParams) -> ApiResult {
    shown(Some(json!(
        StoredScalableTopic::load(&api, &target.name)
            .await?
            .record
            .scaling
    )))
}

async fn set(api: ApiState, target: TopicPathParams, body: Option<RequestBody>) -> ApiResult {
    no_content(
        policy::set(&api, &target.name, |inherited| {
            checked(body.as_ref(), inherited)
        })
        .await,
    )
}

async fn show_of_namespace(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    shown(api.store.policies(&tenant, &name).await?.remove(FIELD))
}

async fn set_of_namespace(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: Option<RequestBody>,
) -> ApiResult {
    let overrides = checked(body.as_ref(), Policy::of(&api.settings()))?;
    no_content(policy::set_of_namespace(&api, &format!("{tenant}/{name}"), overrides).await)
}
