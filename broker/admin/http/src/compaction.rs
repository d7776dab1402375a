//! `.../{topic}/compaction`: starts a compaction, and reports the outcome of the last one.

use crate::routes::Operation::MaintainTopic;
use crate::routes::{AuthorizedRoutes, get};
use crate::target::TopicPathParams;
use crate::topics::change;
use crate::{ApiResult, ApiState, response};
use serde_json::{Value, json};
use vela_engine::admin::{AdminResponse, CompactionStats, CompactionStatus, TopicRequest};

pub(super) fn routes(base: &str) -> AuthorizedRoutes {
    AuthorizedRoutes::new().route(
        &format!("{base}/{{topic}}/compaction"),
        get(MaintainTopic, status).put(MaintainTopic, start),
    )
}

async fn start(api: ApiState, target: TopicPathParams) -> ApiResult {
    change(&api, &target, TopicRequest::Compact).await
}

/// Returns a topic's compaction status. For a partitioned topic, returns the status of the
/// partition furthest from success.
async fn status(api: ApiState, target: TopicPathParams) -> ApiResult {
    let mut all = Vec::new();
    let (names, request) = (target.topics(), || TopicRequest::CompactionStatus);
    for (_, answer) in api.cores.ask_topics(&names, request).await? {
        all.push(match answer {
            AdminResponse::Compaction(CompactionStatus::Running) => (0, "RUNNING", String::new()),
            AdminResponse::Compaction(CompactionStatus::Failed(error)) => (1, "ERROR", error),
            AdminResponse::Compaction(CompactionStatus::NotRun) => (2, "NOT_RUN", String::new()),
            AdminResponse::Compaction(CompactionStatus::Succeeded) => (3, "SUCCESS", String::new()),
            AdminResponse::NoTopic => continue,
            other => return Err(target.error(other)),
        });
    }
    let (_, status, error) = all.into_iter().min().ok_or_else(|| target.missing())?;
    Ok(response::value(
        &json!({ "status": status, "lastError": error }),
    ))
}

/// Returns the `compaction` field of a topic's stats.
pub(super) fn stats(stats: Option<&CompactionStats>) -> Value {
    let stats = stats.copied().unwrap_or_default();
    json!({
        "lastCompactionRemovedEventCount": stats.last_removed,
        "lastCompactionSucceedTimestamp": stats.last_succeeded_ms,
        "lastCompactionFailedTimestamp": stats.last_failed_ms,
        "lastCompactionDurationTimeInMills": stats.last_duration_ms,
    })
}
