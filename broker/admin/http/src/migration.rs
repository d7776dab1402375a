//! The routes that migrate running clients to another cluster (PIP-188).

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, invalid, no_content, not_found, ok};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState, clusters};
use axum::extract::Path;
use serde_json::{Map, Value, json};
use vela_control::clusters::NO_CLUSTER;
use vela_control::migration::{self, ClusterMigrationConfig};

const URLS: [&str; 4] = [
    "serviceUrl",
    "serviceUrlTls",
    "brokerServiceUrl",
    "brokerServiceUrlTls",
];
/// Maximum length of a target cluster URL, in bytes. Longer URLs are rejected.
const URL_MAX: usize = 2048;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2")
        .route(
            "/clusters/{cluster}/migrate",
            get(ManageBroker, show_plan).post(ManageBroker, set_plan),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/migration",
            post(ManageBroker, set_namespace),
        )
}

async fn show_plan(api: ApiState, Path(cluster): Path<String>) -> ApiResult {
    let plan = ClusterMigrationConfig::load(&api, &cluster).await?;
    let plan = plan.ok_or_else(|| not_found(NO_CLUSTER))?;
    let pending = match *cluster == *api.cluster {
        true => migration::pending(&api, &plan).await?,
        false => Map::new(),
    };
    let shown = json!({ "migrated": plan.migrated, "migratedClusterUrl": plan.urls, "pendingNamespaces": pending });
    Ok(response::value(&shown))
}

async fn set_plan(
    api: ApiState,
    Path(cluster): Path<String>,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let (mut urls, _lease) = clusters::checked(&api, body)?;
    urls.retain(|field, url| {
        URLS.contains(&field.as_str()) && url.as_str().is_some_and(|it| !it.is_empty())
    });
    if urls
        .values()
        .filter_map(Value::as_str)
        .any(|url| url.len() > URL_MAX)
    {
        return Err(invalid(&format!("A URL may have {URL_MAX} bytes at most")));
    }
    vela_replication_io::check_urls(&urls)
        .map_err(|why| invalid(&format!("Clients cannot go to the new cluster: {why}")))?;
    let plan = ClusterMigrationConfig {
        migrated: params.flag("migrated"),
        urls,
    };
    if plan.new_cluster().url().is_empty() {
        return Err(invalid(
            "The new cluster needs a brokerServiceUrl or a brokerServiceUrlTls",
        ));
    }
    ok(migration::set_plan(&api, &cluster, plan).await)
}

async fn set_namespace(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let migrated = body::boolean(body.json()?, "migrated")?;
    no_content(migration::set_namespace(&api, &format!("{tenant}/{name}"), migrated).await)
}
