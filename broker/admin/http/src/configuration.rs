//! `/admin/v2/brokers/configuration`: reading the broker's settings, and changing dynamic settings
//! at runtime.

use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, delete, get, post};
use crate::{ApiResult, ApiState, response};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use vela_config::{DEFINITIONS, Settings, definition};
use vela_control::audit::AdminCaller;
use vela_control::configuration::set_dynamic;

const SUPER_USERS: &str = "superUserRoles";

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/brokers/configuration")
        .route("", get(ManageBroker, names))
        .route("/values", get(ManageBroker, values))
        .route("/runtime", get(ManageBroker, runtime))
        .route("/{name}", delete(ManageBroker, unset))
        .route("/{name}/{value}", post(ManageBroker, set))
}

/// Returns the names of the dynamic settings.
async fn names() -> ApiResult {
    let names = DEFINITIONS
        .iter()
        .filter(|definition| definition.dynamic)
        .map(|definition| Value::from(definition.name));
    Ok(response::value(&Value::Array(names.collect())))
}

/// Returns the dynamic overrides, exactly as they were submitted.
async fn values(api: ApiState) -> ApiResult {
    let values = api.broker.configuration().overrides;
    Ok(response::value(&Value::from_iter(values)))
}

/// Returns the current value of every setting.
async fn runtime(api: ApiState) -> ApiResult {
    let settings = api.settings();
    let all = DEFINITIONS
        .iter()
        .map(|each| (each.name, each.get(&settings)))
        // Admin consoles show topic policies only if they find this setting. In Vela, topic
        // policies are always enabled.
        .chain([("topicLevelPoliciesEnabled", "true".to_owned())]);
    Ok(response::value(&all.collect()))
}

fn is_dynamic(name: &str) -> bool {
    definition(name).is_some_and(|definition| definition.dynamic)
}

/// Sets a dynamic setting. An invalid value is rejected, unlike in Pulsar, which stores it without
/// effect.
async fn set(
    api: ApiState,
    actor: AdminCaller,
    Path((name, value)): Path<(String, String)>,
) -> ApiResult {
    let Some(definition) = definition(&name).filter(|definition| definition.dynamic) else {
        return Err(response::precondition_failed(
            "Can't update non-dynamic configuration",
        ));
    };
    let mut settings = Settings::clone(&api.settings());
    if !definition.set(&mut settings, &value) {
        return Err(response::precondition_failed(&format!(
            "{name} cannot be \"{value:.64}\": allowed is {}; it stays {:?}",
            definition.allowed(),
            definition.get(&settings)
        )));
    }
    // Reject an empty list of super users: the dynamic override survives restarts and takes
    // precedence over the command-line flag, so no role could ever undo it.
    if name == SUPER_USERS && value.split(',').all(|role| role.trim().is_empty()) {
        return Err(response::precondition_failed(
            "superUserRoles must name at least one role",
        ));
    }
    set_dynamic(&api, &name, Some(value.clone())).await?;
    if name == SUPER_USERS {
        actor.log("configuration", &api.cluster, &name, Some(&value.into()));
    }
    Ok(StatusCode::OK.into_response())
}

async fn unset(api: ApiState, actor: AdminCaller, Path(name): Path<String>) -> ApiResult {
    if !is_dynamic(&name) {
        return Err(response::precondition_failed(
            "Can't delete non-dynamic configuration",
        ));
    }
    if set_dynamic(&api, &name, None).await? && name == SUPER_USERS {
        actor.log("configuration", &api.cluster, &name, None);
    }
    Ok(StatusCode::OK.into_response())
}
