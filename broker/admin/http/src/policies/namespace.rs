//! The namespace-level routes that are generated from the policy definitions in
//! [`vela_metadata::policy`].

use super::answer;
use super::change::change_namespace;
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::partitioned::check_default_partitions;
use crate::routes::Operation::{ManageBroker, ManagePolicies, SetDelayedDelivery};
use crate::routes::{MethodHandlers, get};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState, response};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use vela_control::audit::AdminCaller;
use vela_control::policies::warn_if_inert;
use vela_control::store::NO_NAMESPACE;
use vela_metadata::JsonDocument;
use vela_metadata::policy::PolicyHierarchyLevel::Namespace;
use vela_metadata::policy::{self, PolicyDefinition, PolicyEndpointSpec, namespace};

pub(super) fn methods(
    policy: &'static PolicyDefinition,
    place: &'static PolicyEndpointSpec,
) -> MethodHandlers {
    let (read, change) = match () {
        () if policy.is(&policy::DELAYED) => (ManagePolicies, SetDelayedDelivery),
        () if policy.is(&policy::BOOKIE_AFFINITY) => (ManageBroker, ManageBroker),
        () => (ManagePolicies, ManagePolicies),
    };
    let methods = get(read, move |api, path, params| {
        show(policy, place, api, path, params)
    });
    let set = move |api, actor, path, params, body| set(policy, api, actor, path, params, body);
    let methods = match place.is_put {
        true => methods.put(change, set),
        false => methods.post(change, set),
    };
    match place.is_removable {
        true => methods.delete(change, move |api, path| remove(policy, api, path)),
        false => methods.delete(change, move || no_bundle(place.name)),
    }
}

async fn show(
    policy: &PolicyDefinition,
    place: &PolicyEndpointSpec,
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    let own = policy.stored(Namespace, &stored, &api.cluster);
    let forced = policy.forced(&api.settings());
    let forced = forced.as_ref().filter(|_| params.flag("applied"));
    Ok(answer(&api, policy, place, forced.or(own.as_deref())))
}

async fn set(
    policy: &PolicyDefinition,
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let name = format!("{tenant}/{name}");
    let value = match policy.is(&policy::DISPATCHER_PAUSE) {
        true => Some(true.into()),
        false => body::policy(body.json()?, policy, Namespace, &name)?,
    };
    if policy.is(&policy::AUTO_CREATION) {
        check_default_partitions(&api, value.as_ref())?;
    }
    let param = policy::REPLICATOR_SCHEMAS.name(Namespace);
    if policy.is(&policy::SCHEMA_UPDATES) && params.get(param).is_some() {
        let on = params.flag(param).into();
        store(&api, &name, &policy::REPLICATOR_SCHEMAS, Some(&on)).await?;
    }
    let done = store(&api, &name, policy, value.as_ref()).await?;
    if value.is_some() {
        warn_if_inert(&api, &name, policy, Namespace);
    }
    if policy.is(&policy::AUTH_MODE) {
        actor.log("policies", &name, policy.name(Namespace), value.as_ref());
    }
    Ok(match policy.is(&policy::OFFLOAD_SECONDS) {
        true => StatusCode::OK.into_response(),
        false => done,
    })
}

pub(super) async fn remove(
    policy: &PolicyDefinition,
    api: ApiState,
    Path((tenant, name)): NamespacePath,
) -> ApiResult {
    // As in Pulsar, removing this policy sets it to false, so that it still appears in the policies
    // document.
    let left = policy.is(&policy::DISPATCHER_PAUSE).then_some(false.into());
    store(&api, &format!("{tenant}/{name}"), policy, left.as_ref()).await
}

/// Handles DELETE of a policy that cannot be removed. As in Pulsar, the policy name is interpreted
/// as an invalid bundle range.
async fn no_bundle(name: &str) -> ApiResult {
    Err(response::precondition_failed(&format!(
        "Invalid bundle range: {name}"
    )))
}

pub(super) async fn store(
    api: &ApiState,
    name: &str,
    policy: &PolicyDefinition,
    value: Option<&Value>,
) -> ApiResult {
    let absent = match policy.is(&policy::RETENTION) {
        true => "Namespace policies does not exist",
        false => NO_NAMESPACE,
    };
    let set =
        |stored: &mut JsonDocument| namespace::set(stored, policy, &api.cluster, value.cloned());
    change_namespace(api, name, absent, set).await
}
