//! `/admin/v2/brokers`: the list of brokers and the leader broker.

use crate::cluster::placement::owned_namespaces;
use crate::response::{self, ApiError};
use crate::routes::Operation::{ManageBroker, ReadVersion};
use crate::routes::{AuthorizedRoutes, get};
use crate::urls::BrokerUrls;
use crate::{ApiResult, ApiState};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use serde_json::json;
use tokio::time::Instant;
use vela_config::Value;
use vela_engine::admin::AdminRequest;

/// Name of the inter-broker call that makes a peer check its backlog quotas.
pub(super) const CHECK_QUOTAS: &str = "check-quotas";

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/brokers")
        .route("", get(ManageBroker, list))
        .route("/{cluster}", get(ManageBroker, list))
        .route(
            "/{cluster}/{broker}/ownedNamespaces",
            get(ManageBroker, owned_namespaces),
        )
        // Explicit routes, so that these two paths are not matched as cluster names.
        .route(
            "/internal-configuration",
            get(ManageBroker, internal_configuration),
        )
        .route(
            "/backlog-quota-check",
            get(ManageBroker, check_quotas).with_effect(),
        )
        .route("/leaderBroker", get(ManageBroker, leader))
        .route("/version", get(ReadVersion, version))
}

async fn list(api: ApiState, headers: HeaderMap) -> ApiResult {
    Ok(response::value(&match &api.peers {
        Some(peers) => peers
            .cluster
            .current_map()
            .brokers
            .iter()
            .map(|it| it.name.as_str())
            .collect(),
        None => json!([api.urls(&headers).broker_id]),
    }))
}

/// Triggers a backlog quota check, and responds once every core (engine thread) has started the
/// check.
async fn check_quotas(api: ApiState) -> ApiResult {
    check_own_quotas(&api).await?;
    if let Some(peers) = &api.peers {
        let deadline = Instant::now() + api.cores.timeout;
        for (_, outcome) in peers.call_all::<()>(CHECK_QUOTAS, &(), deadline).await {
            outcome?;
        }
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) async fn check_own_quotas(api: &ApiState) -> Result<(), ApiError> {
    let requests = api
        .cores
        .ids()
        .map(|core| (core, AdminRequest::CheckQuotas));
    api.cores.ask_all(requests.collect()).await?;
    Ok(())
}

async fn leader(api: ApiState, headers: HeaderMap) -> ApiResult {
    let map = api.peers.as_ref().map(|peers| peers.cluster.current_map());
    let oldest = map.as_ref().and_then(|map| map.brokers.first());
    let urls = oldest.map_or_else(|| api.urls(&headers), BrokerUrls::of_peer);
    Ok(response::value(&json!({
        "serviceUrl": urls.https.or(urls.http),
        "brokerId": urls.broker_id,
    })))
}

/// Reports where metadata and messages are stored: the metadata store and the object store bucket
/// in a cluster, or the data directory on a single broker.
async fn internal_configuration(api: ApiState) -> ApiResult {
    let settings = api.settings();
    let (store, directory) = match settings.storage_url.clone().filter(|_| api.peers.is_some()) {
        Some(bucket) => (settings.metadata_store_url.show(), bucket),
        None => {
            let directory = std::path::absolute(&settings.data_dir)
                .map_err(|error| response::internal(&format!("cannot resolve dataDir: {error}")))?;
            let directory = directory.to_string_lossy().into_owned();
            (format!("redb://{directory}"), directory)
        }
    };
    Ok(response::value(&json!({
        "zookeeperServers": store, "configurationStoreServers": store,
        "metadataStoreUrl": store, "configurationMetadataStoreUrl": store,
        "ledgersRootPath": directory,
    })))
}

async fn version() -> ApiResult {
    Ok(response::text(env!("CARGO_PKG_VERSION").to_owned()))
}
