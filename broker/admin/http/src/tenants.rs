//! `/admin/v2/tenants`: listing, creating, updating and deleting tenants.

use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content, not_found};
use crate::routes::Operation::{ManageTenants, ReadTenant};
use crate::routes::{AuthorizedRoutes, get};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::{Map, Value};
use vela_control::audit::AdminCaller;
use vela_control::tenants;
use vela_metadata::Table;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/tenants")
        .route("", get(ManageTenants, list))
        .route(
            "/{tenant}",
            get(ReadTenant, tenant)
                .put(ManageTenants, create)
                .post(ManageTenants, update)
                .delete(ManageTenants, remove),
        )
}

async fn list(api: ApiState) -> ApiResult {
    Ok(response::value(
        &api.store.names(Table::Tenant.all()).await?.into(),
    ))
}

async fn tenant(api: ApiState, Path(name): Path<String>) -> ApiResult {
    let stored = api.store.tenant(&name).await?;
    let stored = stored.ok_or_else(|| not_found("Tenant does not exist"))?;
    Ok(response::value(&Value::Object(stored)))
}

/// Validates the tenant data in a request body, and returns the fields to store.
fn checked(body: RawJson<'_>) -> Result<Map<String, Value>, ApiError> {
    if body.is_null() {
        return Err(response::precondition_failed("TenantInfo is null"));
    }
    let given = body::object(body, "a tenant")?;
    let mut stored = Map::new();
    if let Some(roles) = given.get("adminRoles") {
        let roles = body::string_set(roles, "adminRoles")?;
        stored.insert("adminRoles".into(), Value::from(roles));
    }
    let clusters = match given.get("allowedClusters") {
        None => return Err(response::precondition_failed("Clusters cannot be null")),
        Some(clusters) => body::string_set(clusters, "allowedClusters")?,
    };
    if clusters.is_empty() || clusters.iter().any(|cluster| cluster.trim().is_empty()) {
        return Err(response::precondition_failed(
            "Clusters cannot be empty or blank",
        ));
    }

    stored.insert("allowedClusters".into(), Value::from(clusters));
    Ok(stored)
}

async fn create(
    api: ApiState,
    actor: AdminCaller,
    Path(name): Path<String>,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    if !response::is_name(&name) {
        return Err(response::precondition_failed("Tenant name is not valid"));
    }
    no_content(tenants::create(&api, &actor, &name, checked(body)?).await)
}

async fn update(
    api: ApiState,
    actor: AdminCaller,
    Path(name): Path<String>,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    no_content(tenants::update(&api, &actor, &name, checked(body)?).await)
}

async fn remove(api: ApiState, Path(name): Path<String>, params: QueryParams) -> ApiResult {
    no_content(tenants::delete(&api, name, params.flag("force")).await)
}
