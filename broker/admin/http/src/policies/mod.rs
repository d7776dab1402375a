//! The routes for namespace and topic policies. Most are generated from the policy definitions in
//! [`vela_metadata::policy`].

mod change;
mod clusters;

pub(super) mod levels;
mod namespace;
mod properties;
mod quotas;
mod subscription;
pub(super) mod topic;

use self::clusters::*;
use self::properties::*;
use self::quotas::{quotas, remove_quota, set_quota};
use crate::ApiState;
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::{ManagePolicies, ManageProperties};
use crate::routes::{AuthorizedRoutes, delete, get, post, put};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::LocalOrGlobalPolicy;
use vela_metadata::policy::{
    OFFLOAD, PolicyDefinition, PolicyEndpointSpec, PolicyHierarchyLevel, TopicPolicyHierarchy,
    UnsetPolicyResponse,
};

const BASE: &str = "/admin/v2/namespaces/{tenant}/{namespace}";

pub(super) fn routes() -> AuthorizedRoutes {
    let mut router = AuthorizedRoutes::under(BASE);
    for (policy, place) in
        PolicyDefinition::all(PolicyHierarchyLevel::Namespace).filter(|it| it.1.is_routed)
    {
        let path = format!("/{}", place.name);
        router = router.route(&path, namespace::methods(policy, place));
    }
    let remove_offload = |api, path| namespace::remove(&OFFLOAD, api, path);
    router
        .route(
            "/removeOffloadPolicies",
            delete(ManagePolicies, remove_offload),
        )
        .route("/backlogQuotaMap", get(ManagePolicies, quotas))
        .route(
            "/backlogQuota",
            post(ManagePolicies, set_quota).delete(ManagePolicies, remove_quota),
        )
        .route(
            "/replication",
            get(ManagePolicies, replication).post(ManagePolicies, set_replication),
        )
        .route(
            "/allowedClusters",
            get(ManagePolicies, allowed).post(ManagePolicies, set_allowed),
        )
        .route(
            "/properties",
            get(ManageProperties, properties)
                .put(ManageProperties, set_properties)
                .delete(ManageProperties, remove_properties),
        )
        .route(
            "/property/{key}",
            get(ManageProperties, property).delete(ManageProperties, remove_property),
        )
        .route(
            "/property/{key}/{value}",
            put(ManageProperties, set_property),
        )
        .route(
            "/antiAffinity",
            get(ManagePolicies, affinity)
                .post(ManagePolicies, set_affinity)
                .delete(ManagePolicies, remove_affinity),
        )
}

/// Builds the response to a GET of a policy. For an unset policy, the response depends on the
/// policy, as in Pulsar.
fn answer(
    api: &ApiState,
    policy: &PolicyDefinition,
    place: &PolicyEndpointSpec,
    value: Option<&Value>,
) -> Response {
    match (value, place.unset) {
        (Some(value), _) => response::value(value),
        (None, UnsetPolicyResponse::Empty) => StatusCode::OK.into_response(),
        (None, UnsetPolicyResponse::Nothing) => StatusCode::NO_CONTENT.into_response(),
        (None, UnsetPolicyResponse::Json(text)) => response::text(text.to_owned()),
        (None, UnsetPolicyResponse::Setting) => {
            response::value(&policy.default(&api.settings()).into())
        }
    }
}

/// Returns whether a request addresses a topic's local or global policies.
fn scope_of(policy: &PolicyDefinition, params: &QueryParams) -> LocalOrGlobalPolicy {
    match policy.has_global_form && params.flag("isGlobal") {
        true => LocalOrGlobalPolicy::Global,
        false => LocalOrGlobalPolicy::Local,
    }
}

/// Calls `read` with the topic's own policies (`own`), its namespace's policies and the broker
/// settings.
async fn with_sources<T>(
    api: &ApiState,
    topic: &TopicName,
    own: &JsonDocument,
    read: impl FnOnce(&TopicPolicyHierarchy<'_>) -> T,
) -> Result<T, ApiError> {
    Ok(read(&TopicPolicyHierarchy {
        topic: own,
        namespace: &api.store.namespace_of(topic).await?,
        settings: &api.settings(),
    }))
}
