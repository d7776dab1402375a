//! What consoles ask about features that Vela does not have: isolation policies and bookies. The answers are those
//! of a Pulsar in which the feature is not used. Requests that would turn one on are not served.

use crate::response::{self, not_found};
use crate::routes::Operation::ManageBroker;
use crate::routes::{Routes, get};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::json;
use std::collections::HashMap;
use vela_metadata::Table;

pub(super) fn routes() -> Routes {
    Routes::new().route("/admin/v2/bookies/racks-info", get(ManageBroker, racks))
}

/// For the embedded broker; a cluster has its own.
pub(super) fn isolation_routes() -> Routes {
    let isolation = Routes::under("/admin/v2/clusters/{cluster}/namespaceIsolationPolicies");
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
