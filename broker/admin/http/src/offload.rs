//! `.../{topic}/offload`: triggers offloading of a topic's closed ledgers, and reports the offload
//! status.
//!
//! In a cluster, every message is in the object store from the time of its receipt. Offloading
//! therefore has nothing to do, and always reports success.

use crate::body::{self, RequestBody};
use crate::routes::Operation::MaintainTopic;
use crate::routes::{AuthorizedRoutes, get};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, response, topics};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::json;
use vela_engine::admin::{AdminResponse, OffloadStatus, TopicRequest};
use vela_log::Position;

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::under(base).route(
        "/{topic}/offload",
        get(MaintainTopic, status).put(MaintainTopic, start),
    )
}

fn check_persistent(target: &TopicPathParams) -> Result<(), response::ApiError> {
    match target.is_persistent() {
        true => Ok(()),
        false => Err(response::not_allowed(
            "A non-persistent topic stores nothing that could be offloaded",
        )),
    }
}

async fn start(api: ApiState, target: TopicPathParams, body: RequestBody) -> ApiResult {
    if api.broker.configuration().settings.storage_url.is_none() {
        let text = "Offloading is not served without a bucket: start the broker with --storage-url";
        return Err(response::reason(StatusCode::NOT_IMPLEMENTED, text).into());
    }
    check_persistent(&target)?;
    let id = body.json()?;
    let ledger = body::integer(id.field("ledgerId"), "ledgerId")?;
    if api.peers.is_some() {
        statuses(&api, &target).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let before = Position::new(ledger, 0);
    topics::change(&api, &target, TopicRequest::Offload(before)).await
}

/// Returns the offload status of the topic, or of each of its partitions.
async fn statuses(
    api: &ApiState,
    target: &TopicPathParams,
) -> Result<Vec<OffloadStatus>, response::ApiError> {
    let mut all = Vec::new();
    let (names, request) = (target.topics(), || TopicRequest::OffloadStatus);
    for (_, answer) in api.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Offload(_) if api.peers.is_some() => {
                all.push(OffloadStatus::Succeeded(Position::LATEST))
            }
            AdminResponse::Offload(status) => all.push(status),
            // Skip a missing partition: partitions are created by their first client.
            AdminResponse::NoTopic if target.partitions.is_some() => {}
            other => return Err(target.error(other)),
        }
    }
    Ok(all)
}

/// Returns a topic's offload status. For a partitioned topic, returns the status of the partition
/// furthest from success.
async fn status(api: ApiState, target: TopicPathParams) -> ApiResult {
    check_persistent(&target)?;
    let all = statuses(&api, &target).await?;
    let failure = api.broker.sample().bucket.and_then(|it| it.failure);
    let (status, error, first) = match (all.into_iter().min(), failure) {
        (Some(OffloadStatus::Running), Some(why)) => ("ERROR", why, Position::EARLIEST),
        (Some(OffloadStatus::Running), None) => ("RUNNING", String::new(), Position::EARLIEST),
        (Some(OffloadStatus::Succeeded(first)), _) => ("SUCCESS", String::new(), first),
        (Some(OffloadStatus::NotRun) | None, _) => ("NOT_RUN", String::new(), Position::EARLIEST),
    };
    let first = topics::id(first, -1, None);
    Ok(response::value(
        &json!({ "status": status, "lastError": error, "firstUnoffloadedMessage": first }),
    ))
}
