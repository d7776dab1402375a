//! The routes that move running clients to another cluster (PIP-188). They only store what is wanted; [`watch`] acts.

mod copy;
mod task;

pub(super) use self::task::watch;
use crate::body::{self, RequestBody};
use crate::namespaces::{NamespacePath, Policies};
use crate::params::Params;
use crate::response::{self, ApiError, invalid, not_found};
use crate::routes::Operation::ManageBroker;
use crate::routes::{Routes, get, post};
use crate::store_client::document;
use crate::{ApiResult, ApiState, clusters};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use vela_base::format::Feature;
use vela_engine::metadata::NAMESPACE;
use vela_engine::metadata::migration::{FIELD, Migration, NewCluster};

/// Keys of [`Plan`]s: `cluster-migration/CLUSTER`. One that was stored under an earlier `clusterName` has no effect.
pub(super) const PLAN: &str = "cluster-migration/";
/// The field of a namespace's document that its route sets. `migrated` may have come with a copy of another's policies.
const REQUESTED: &str = "migration_requested";
const URLS: [&str; 4] = [
    "serviceUrl",
    "serviceUrlTls",
    "brokerServiceUrl",
    "brokerServiceUrlTls",
];
/// The longest URL of the new cluster, bytes. A longer one is refused.
const URL_MAX: usize = 2048;
/// Namespaces that an answer names as pending. Further ones are left out.
const PENDING_MAX: usize = 100;

/// Pulsar's `ClusterPolicies`.
#[derive(PartialEq, Serialize, Deserialize)]
struct Plan {
    /// All namespaces are to move.
    migrated: bool,
    #[serde(rename = "migratedClusterUrl")]
    urls: Map<String, Value>,
}

impl Plan {
    async fn load(api: &ApiState, cluster: &str) -> Result<Option<Self>, ApiError> {
        let stored = api.store.get(format!("{PLAN}{cluster}")).await?;
        let plan = stored
            .map(|it| serde_json::from_slice(&it.value))
            .transpose();
        plan.map_err(|error| response::internal(&error.to_string()).into())
    }

    fn new_cluster(&self) -> NewCluster {
        let url = |field: &str| Some(self.urls.get(field)?.as_str()?.to_owned());
        NewCluster {
            plain: url("brokerServiceUrl"),
            tls: url("brokerServiceUrlTls"),
        }
    }

    fn includes(&self, namespace: &str, policies: &Policies) -> bool {
        (self.migrated || policies.contains_key(REQUESTED)) && namespace != "pulsar/system"
    }
}

pub(super) fn routes() -> Routes {
    Routes::under("/admin/v2")
        .route(
            "/clusters/{cluster}/migrate",
            get(ManageBroker, show_plan).post(ManageBroker, set_plan),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/migration",
            post(ManageBroker, set_namespace),
        )
}

/// The namespaces that are to move and have not, each with the reason.
async fn pending(api: &ApiState, plan: &Plan) -> Result<Map<String, Value>, ApiError> {
    let all = api.store.list(NAMESPACE.to_owned()).await?;
    let pending = all.iter().filter_map(|(key, stored)| {
        let (name, policies) = (key.strip_prefix(NAMESPACE)?, document(stored));
        let why = match Migration::read(policies.get(FIELD)) {
            Some(Migration::Moved(_)) => return None,
            Some(Migration::Failed(why)) => why,
            Some(Migration::Copying) => "its topics and subscriptions are being created".into(),
            None => "it is waiting for its turn".into(),
        };
        (plan.includes(name, &policies)).then(|| (name.to_owned(), Value::String(why)))
    });
    Ok(pending.take(PENDING_MAX).collect())
}

async fn show_plan(api: ApiState, Path(cluster): Path<String>) -> ApiResult {
    let plan = Plan::load(&api, &cluster).await?;
    let plan = plan.ok_or_else(|| not_found(clusters::NO_CLUSTER))?;
    let pending = match *cluster == *api.cluster {
        true => pending(&api, &plan).await?,
        false => Map::new(),
    };
    let shown = json!({ "migrated": plan.migrated, "migratedClusterUrl": plan.urls, "pendingNamespaces": pending });
    Ok(response::value(&shown))
}

/// What scalable topics cannot do.
const CANNOT: &str = "migrate to another cluster";

/// Whether the clients of a namespace with these policies are to go to another cluster.
pub(crate) async fn is_wanted(
    api: &ApiState,
    name: &str,
    policies: &Policies,
) -> Result<bool, ApiError> {
    let plan = Plan::load(api, &api.cluster).await?;
    Ok(plan.is_some_and(|plan| plan.includes(name, policies)))
}

async fn set_plan(
    api: ApiState,
    Path(cluster): Path<String>,
    params: Params,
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
    vela_remote::check_urls(&urls)
        .map_err(|why| invalid(&format!("Clients cannot go to the new cluster: {why}")))?;
    let plan = Plan {
        migrated: params.flag("migrated"),
        urls,
    };
    if plan.new_cluster().url().is_empty() {
        return Err(invalid(
            "The new cluster needs a brokerServiceUrl or a brokerServiceUrlTls",
        ));
    }
    if let Err(too_old) = api.format().require(Feature::Replication) {
        return Err(response::failed(&format!("A migration {too_old}")));
    }
    let _changing = api.changes.lock().await?;
    if *cluster != *api.cluster {
        clusters::known(&api, &cluster, StatusCode::NOT_FOUND).await?;
        return Err(response::failed(&format!(
            "The path must name the cluster that the clients leave, which is [{}]",
            api.cluster
        )));
    }
    if plan.migrated {
        crate::scalable::refuse_within(&api, "", CANNOT).await?;
    }
    let text = json!(plan).to_string();
    api.store
        .put(format!("{PLAN}{cluster}"), text, None)
        .await?;
    api.migration_changed.notify_one();
    Ok(StatusCode::OK.into_response())
}

async fn set_namespace(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let migrated = body::boolean(body.json()?, "migrated")?;
    api.store.policies(&tenant, &name).await?;
    if migrated && Plan::load(&api, &api.cluster).await?.is_none() {
        return Err(response::failed(&format!(
            "The new cluster is not known: POST its URLs to /admin/v2/clusters/{}/migrate?migrated=false first",
            api.cluster
        )));
    }
    if migrated {
        crate::scalable::refuse_within(&api, &format!("{tenant}/{name}/"), CANNOT).await?;
    }
    let change = |policies: &mut Policies| {
        for field in ["migrated", REQUESTED] {
            match migrated {
                true => policies.insert(field.into(), true.into()),
                false => policies.remove(field),
            };
        }
    };
    let done = api
        .store
        .change_policies(&tenant, &name, "Namespace does not exist", change)
        .await;
    api.migration_changed.notify_one();
    done
}
