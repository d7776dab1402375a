//! Resource groups: the rates that namespaces share.

use crate::body::{RequestBody, object};
use crate::given::Given;
use crate::response::{self, ApiError, failed, is_name, not_found};
use crate::routes::Operation::{ManageBroker, ManagePolicies};
use crate::routes::{Routes, get, post};
use crate::store_client::document;
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use vela_engine::metadata::{NAMESPACE, RESOURCE_GROUP};
use vela_metadata::{Document, policy};
use vela_store::meta::Versioned;

type NamespacePath = Path<(String, String)>;

/// The field in the document of a namespace.
const GROUP: &str = "resource_group_name";
/// A numeric field of a body: its name, and its bits.
type NumberField = (&'static str, u32);
const RESOURCE_GROUP_RATES: [NumberField; 4] = [
    ("publishRateInMsgs", 32),
    ("publishRateInBytes", 64),
    ("dispatchRateInMsgs", 32),
    ("dispatchRateInBytes", 64),
];

pub(super) fn routes() -> Routes {
    let of_namespace = Routes::under("/admin/v2/namespaces/{tenant}/{namespace}")
        .route(
            "/resourcegroup",
            get(ManagePolicies, group_of).delete(ManagePolicies, leave_group),
        )
        .route("/resourcegroup/{group}", post(ManagePolicies, join_group));
    let of_groups = Routes::under("/admin/v2/resourcegroups")
        .route("", get(ManageBroker, groups))
        .route(
            "/{group}",
            get(ManageBroker, group)
                .put(ManageBroker, set_group)
                .delete(ManageBroker, remove_group),
        );
    of_namespace.merge(of_groups)
}

const NO_NAMESPACE: &str = "Namespace does not exist";
const NO_GROUP: &str = "ResourceGroup does not exist";

/// `None` for `null`.
fn number(value: Given<'_>, (name, bits): NumberField) -> Result<Option<i64>, ApiError> {
    let text = || format!("{name} must be a {bits}-bit integer, not {value}");
    let number = value
        .scalar()
        .and_then(|it| policy::sized_integer(&it, bits));
    let number = number.ok_or_else(|| response::malformed(&text()))?;
    Ok((!value.is_null()).then_some(number))
}

async fn group_of(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let policies = api.store.policies(&tenant, &name).await?;
    Ok(response::text_of(policies.get(GROUP)))
}

async fn join_group(
    api: ApiState,
    Path((tenant, name, group)): Path<(String, String, String)>,
) -> ApiResult {
    let _changing = api.changes.lock().await?;
    let found = api.store.get(format!("{RESOURCE_GROUP}{group}")).await?;
    found.ok_or_else(|| failed(NO_GROUP))?;
    let join = |policies: &mut Document| {
        policies.insert(GROUP.to_owned(), Value::from(group.as_str()));
    };
    api.store
        .change_policies(&tenant, &name, NO_NAMESPACE, join)
        .await
}

async fn leave_group(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let _changing = api.changes.lock().await?;
    let leave = |policies: &mut Document| {
        policies.remove(GROUP);
    };
    api.store
        .change_policies(&tenant, &name, "Namespace policies does not exist", leave)
        .await
}

async fn groups(api: ApiState) -> ApiResult {
    let names = api.store.names(RESOURCE_GROUP).await?;
    Ok(response::value(&names.into()))
}

async fn group(api: ApiState, Path(group): Path<String>) -> ApiResult {
    let found = api.store.get(format!("{RESOURCE_GROUP}{group}")).await?;
    let stored = document(&found.ok_or_else(|| not_found(NO_GROUP))?);
    Ok(response::value(&Value::Object(stored)))
}

/// Creates or updates a group. An absent rate keeps its value, and in a new group is -1: no limit.
async fn set_group(api: ApiState, Path(group): Path<String>, body: RequestBody) -> ApiResult {
    if !is_name(&group) {
        return Err(failed("Invalid resource group name"));
    }
    let body = body.json()?;
    let given = object(body, "a resource group")?;
    let mut changes = Vec::new();
    for field in RESOURCE_GROUP_RATES {
        let value = given.get(field.0).unwrap_or_default();
        changes.push((field.0, number(value, field)?));
    }
    let _changing = api.changes.lock().await?;
    let key = format!("{RESOURCE_GROUP}{group}");
    let mut stored = api.store.document(key.clone()).await?.unwrap_or_default();
    for (name, change) in changes {
        let value = match (change, stored.remove(name)) {
            (Some(new), _) => Value::from(new),
            (None, Some(old)) => old,
            (None, None) => Value::from(-1),
        };
        stored.insert(name.to_owned(), value);
    }
    // No version check: only HTTP requests change groups, and `changes` serializes them.
    api.store.set(key, stored).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn remove_group(api: ApiState, Path(group): Path<String>) -> ApiResult {
    let _changing = api.changes.lock().await?;
    let namespaces = api.store.list(NAMESPACE.to_owned()).await?;
    let uses = |stored: &Versioned| {
        document(stored).get(GROUP).and_then(Value::as_str) == Some(group.as_str())
    };
    if namespaces.iter().any(|(_, stored)| uses(stored)) {
        return Err(failed("ResourceGroup is in use"));
    }
    if !api.store.delete(format!("{RESOURCE_GROUP}{group}")).await? {
        return Ok(response::internal(&format!(
            "path /admin/resourcegroups/{group} not found."
        )));
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
