//! The routes for the replication clusters of namespaces and topics.

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ok};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::json;
use vela_control::geo::lists::ALLOWED;
use vela_control::geo::{incarnations, list_changes};
use vela_engine::metadata::cluster_list::OF_NAMESPACE;

pub(super) async fn replication(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    if params.flag("incarnation") {
        return Ok(response::value(&json!(
            incarnations::own(&api, &format!("{tenant}/{name}")).await?
        )));
    }
    let own = json!([api.cluster.as_ref()]);
    Ok(response::value(stored.get(OF_NAMESPACE).unwrap_or(&own)))
}

pub(super) async fn allowed(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(response::value(stored.get(ALLOWED).unwrap_or(&json!([]))))
}

pub(super) async fn set_replication(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let clusters = body::string_set(body.json()?, "clusters")?;
    ok(list_changes::set_replication(&api, &tenant, &name, &clusters).await)
}

pub(super) async fn set_allowed(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let clusters = body::string_set(body.json()?, "clusters")?;
    ok(list_changes::set_allowed(&api, &tenant, &name, &clusters).await)
}
