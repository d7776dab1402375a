//! The routes for resource groups: rate limits that several namespaces share.

use crate::body::{RequestBody, object};
use crate::given::RawJson;
use crate::response::{self, ApiError, is_name, no_content, not_found, precondition_failed};
use crate::routes::Operation::{AssignResourceGroup, ManageBroker, ManagePolicies};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::Value;
use vela_control::resource_groups::{self, GROUP, NO_GROUP};
use vela_control::store::document;
use vela_metadata::{Table, policy};

/// An integer field of a request body: its name and its width in bits.
type IntegerFieldSpec = (&'static str, u32);
const RESOURCE_GROUP_RATES: [IntegerFieldSpec; 4] = [
    ("publishRateInMsgs", 32),
    ("publishRateInBytes", 64),
    ("dispatchRateInMsgs", 32),
    ("dispatchRateInBytes", 64),
];

pub(super) fn routes() -> AuthorizedRoutes {
    let of_namespace = AuthorizedRoutes::under("/admin/v2/namespaces/{tenant}/{namespace}")
        .route(
            "/resourcegroup",
            get(ManagePolicies, group_of).delete(AssignResourceGroup, leave_group),
        )
        .route(
            "/resourcegroup/{group}",
            post(AssignResourceGroup, join_group),
        );
    let of_groups = AuthorizedRoutes::under("/admin/v2/resourcegroups")
        .route("", get(ManageBroker, groups))
        .route(
            "/{group}",
            get(ManageBroker, group)
                .put(ManageBroker, set_group)
                .delete(ManageBroker, remove_group),
        );
    of_namespace.merge(of_groups)
}

/// Parses an integer field of the given width. Returns `None` for `null`.
fn number(value: RawJson<'_>, (name, bits): IntegerFieldSpec) -> Result<Option<i64>, ApiError> {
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
    no_content(resource_groups::join(&api, &format!("{tenant}/{name}"), &group).await)
}

async fn leave_group(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    no_content(resource_groups::leave(&api, &format!("{tenant}/{name}")).await)
}

async fn groups(api: ApiState) -> ApiResult {
    let names = api.store.names(Table::ResourceGroup.all()).await?;
    Ok(response::value(&names.into()))
}

async fn group(api: ApiState, Path(group): Path<String>) -> ApiResult {
    let found = api.store.get(Table::ResourceGroup.key(&group)).await?;
    let stored = document(&found.ok_or_else(|| not_found(NO_GROUP))?);
    Ok(response::value(&Value::Object(stored)))
}

/// Creates or updates a resource group. An omitted rate keeps its value, or is -1 (unlimited) in a
/// new group.
async fn set_group(api: ApiState, Path(group): Path<String>, body: RequestBody) -> ApiResult {
    if !is_name(&group) {
        return Err(precondition_failed("Invalid resource group name"));
    }
    let body = body.json()?;
    let given = object(body, "a resource group")?;
    let mut changes = Vec::new();
    for field in RESOURCE_GROUP_RATES {
        let value = given.get(field.0).unwrap_or_default();
        changes.push((field.0, number(value, field)?));
    }
    no_content(resource_groups::set(&api, &group, changes).await)
}

async fn remove_group(api: ApiState, Path(group): Path<String>) -> ApiResult {
    no_content(resource_groups::delete(&api, &group).await)
}
