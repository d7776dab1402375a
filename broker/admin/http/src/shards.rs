//! `/admin/v2/brokers/shards`: lists the core (engine thread) that owns each shard (a subset of the
//! topics), and moves a shard to another core.

use crate::cluster::placement;
use crate::response::{self, ApiError, unexpected};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get, post};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::json;
use vela_engine::admin::{AdminRequest, AdminResponse};

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/brokers/shards")
        .route("", get(ManageBroker, list))
        .route("/{shard}/core/{core}", post(ManageBroker, begin_move))
}

async fn list(api: ApiState) -> ApiResult {
    if let Some(peers) = &api.peers {
        return Ok(response::value(&placement::list(&api, peers).await));
    }
    let routing = api.broker.topology().routing;
    let row = |shard| json!({ "shard": shard, "core": routing.owner(shard) });
    let shards: Vec<_> = (0..routing.shards()).map(row).collect();
    Ok(response::value(
        &json!({ "cores": routing.cores(), "shards": shards }),
    ))
}

/// Parses the shard number in a path. Fails with 404 if there is no such shard.
pub(super) fn number(api: &ApiState, shard: &str) -> Result<u32, ApiError> {
    let shards = api.cores.routing.shards();
    let found = shard.parse().ok().filter(|shard| *shard < shards);
    found.ok_or_else(|| {
        let last = shards - 1;
        response::not_found(&format!(
            "There is no shard {shard:.20}: the shards are 0 to {last}"
        ))
    })
}

/// Starts moving a shard to another core (engine thread), and responds once the current core has
/// stopped accepting new work for the shard. In a cluster, the target core is on the broker that
/// owns the shard.
async fn begin_move(api: ApiState, Path((shard, core)): Path<(String, String)>) -> ApiResult {
    let (shard, routing) = (number(&api, &shard)?, &api.cores.routing);
    // Validate the core number only for a local shard. Another broker may have more cores, and
    // validates the number itself.
    let (cores, is_here) = (routing.cores(), routing.is_here(shard));
    let Some(to) = core.parse().ok().filter(|core| *core < cores || !is_here) else {
        let text = format!(
            "There is no core {core:.20}: the cores are 0 to {}",
            cores - 1
        );
        return Err(response::not_found(&text));
    };
    let (owner, request) = (routing.owner(shard), AdminRequest::MoveShard { shard, to });
    match api.cores.ask_core(owner, request).await? {
        AdminResponse::Done if is_here && owner == to => Ok(StatusCode::NO_CONTENT.into_response()),
        AdminResponse::Done => Ok(StatusCode::ACCEPTED.into_response()),
        AdminResponse::Conflict(text) => Err(response::conflict(&text)),
        other => Err(unexpected(&other)),
    }
}
