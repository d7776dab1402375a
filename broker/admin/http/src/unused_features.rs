//! Stub routes for features that admin consoles query but Vela does not have: isolation policies
//! and bookies. The responses match a Pulsar cluster that does not use the feature. Requests that
//! would enable such a feature are not supported.

use crate::response::{self, not_found};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::json;
use std::collections::HashMap;
use vela_metadata::Table;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::new().route("/admin/v2/bookies/racks-info", get(ManageBroker, racks))
}

/// Returns the isolation policy routes for a single broker. A cluster has its own versions in
/// `cluster::placement`.
pub(super) fn isolation_routes() -> AuthorizedRoutes {
    let isolation =
        AuthorizedRoutes::under("/admin/v2/clusters/{cluster}/namespaceIsolationPolicies");
    let paths = ["", "/{policy}", "/brokers", "/brokers/{broker}"];
    paths.into_iter().fold(isolation, |routes, path| {
        routes.route(path, get(ManageBroker, isolation_policies))
    })
}

async fn racks() -> ApiResult {
    Ok(response::value(&json!({})))
}

async fn isolation_policies(api: ApiState, Path(path): Path<HashMap<String, String>>) -> ApiResult {
    let cluster = path.get("cluster").map_or("", String::as_str);
    Err(not_found(
        &match api.store.get(Table::Cluster.key(cluster)).await? {
            Some(_) => format!("NamespaceIsolationPolicies for cluster {cluster} does not exist"),
            None => format!("Cluster {cluster} does not exist."),
        },
    ))
}
