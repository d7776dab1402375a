//! `internal-info` and `backlog`: two views of a topic's ledgers and cursors that Pulsar reads from
//! its metadata store.

use super::internal::{of_partitions, of_topic};
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::clock::time;
use crate::response::{self, ApiError};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, params, reports, wall_ms};
use axum::http::HeaderMap;
use serde_json::{Map, Value, json};
use vela_engine::admin::{AdminResponse, CursorStats, InternalStats, TopicRequest, TopicStats};
use vela_log::Position;

/// The ledger id reported for cursors. Vela stores cursors in the same log as the messages, so they
/// have no ledger of their own.
const NO_LEDGER: i64 = -1;

fn check_persistent(target: &TopicPathParams) -> Result<(), ApiError> {
    match target.is_persistent() {
        true => Ok(()),
        false => Err(response::not_allowed(
            "A non-persistent topic has no ledgers",
        )),
    }
}

pub(super) async fn internal_info(api: ApiState, target: TopicPathParams) -> ApiResult {
    check_persistent(&target)?;
    if target.partitions.is_none() {
        let found = of_topic(&api, &target).await?;
        return answer::of(&api, found, |(stats, _)| info(stats).into()).await;
    }
    answer::of(&api, of_partitions(&api, &target).await?, |(each, _)| {
        let each = each.iter().map(|(name, stats)| (name, info(stats)));
        LazyJsonValue::member("partitions", LazyJsonValue::object(each))
    })
    .await
}

/// Builds the `internal-info` response. Pulsar also reports the version and dates of each metadata
/// store record, but Vela has no such records.
fn info(stats: &InternalStats) -> LazyJsonObject<'_> {
    let ledgers = stats.ledgers.iter().map(|ledger| {
        json!({
            "ledgerId": ledger.id, "entries": ledger.entries, "size": ledger.bytes, "timestamp": ledger.opened_ms,
            "isOffloaded": ledger.offloaded,
        })
    });
    let cursors = stats
        .cursors
        .iter()
        .map(|(name, cursor)| (params::encode(name), cursor_info(cursor)));
    let mut info = Map::new();
    if let Some(last) = stats.last_confirmed.filter(|_| stats.terminated) {
        info.insert("terminatedPosition".into(), position(last));
    }
    if !stats.properties.is_empty() {
        info.insert(
            "properties".into(),
            Value::from_iter(stats.properties.clone()),
        );
    }
    LazyJsonObject::of(info)
        .with("ledgers", LazyJsonValue::array(ledgers))
        .with("cursors", LazyJsonValue::object(cursors))
}

fn cursor_info(cursor: &CursorStats) -> LazyJsonObject<'_> {
    // As in Pulsar, a range's lower bound is exclusive.
    let range = |(first, last): &(Position, Position)| json!({ "from": position(Position::new(first.ledger, first.entry - 1)), "to": position(*last) });
    LazyJsonObject::of(
        json!({ "cursorsLedgerId": NO_LEDGER, "markDelete": position(cursor.mark_delete) }),
    )
    .with(
        "individualDeletedMessages",
        LazyJsonValue::array(cursor.ranges.iter().map(range)),
    )
}

fn position(at: Position) -> Value {
    json!({ "ledgerId": at.ledger, "entryId": at.entry })
}

/// Returns a topic's offline backlog report. Pulsar estimates these figures without loading the
/// topic. Vela's figures are exact, and count entries as Pulsar does.
pub(super) async fn backlog(
    api: ApiState,
    target: TopicPathParams,
    headers: HeaderMap,
) -> ApiResult {
    check_persistent(&target)?;
    target.reject_partitioned(
        "The backlog of a partitioned topic is not available here: name one of its partitions",
    )?;
    let request = TopicRequest::Stats { oldest: false };
    let (stats, first) = reports::ask_one(&api, &target.name, request).await?;
    let (internal, second) =
        reports::ask_one(&api, &target.name, TopicRequest::InternalStats).await?;
    let found = match (stats, internal) {
        (AdminResponse::Stats(stats), AdminResponse::Internal(internal)) => {
            (stats, internal, [first, second])
        }
        (AdminResponse::Stats(_), other) | (other, _) => return Err(target.error(other)),
    };
    let broker = api.urls(&headers).broker_id;
    answer::of(&api, found, move |(stats, internal, _)| {
        backlog_json(target.name.as_str(), &broker, stats, internal).into()
    })
    .await
}

fn backlog_json<'a>(
    topic: &str,
    broker: &str,
    stats: &'a TopicStats,
    internal: &'a InternalStats,
) -> LazyJsonObject<'a> {
    let durable = || stats.subscriptions.iter().filter(|(_, each)| each.durable);
    let cursors = durable().map(|(name, each)| {
        (
            params::encode(name),
            json!({ "cursorBacklog": each.backlog, "cursorLedgerId": NO_LEDGER }),
        )
    });
    let ledgers = internal.ledgers.iter().map(|ledger| {
        json!({ "ledgerId": ledger.id, "entries": ledger.entries, "size": ledger.bytes, "timestamp": ledger.opened_ms })
    });
    LazyJsonObject::of(json!({
        "topicName": topic,
        "brokerName": stats.owner.as_deref().unwrap_or(broker),
        "storageSize": internal.bytes,
        "totalMessages": internal.entries,
        "messageBacklog": durable().map(|(_, each)| each.backlog).sum::<u64>(),
        "statGeneratedAt": time(wall_ms()),
    }))
    .with("dataLedgerDetails", LazyJsonValue::array(ledgers))
    .with("cursorDetails", LazyJsonValue::object(cursors))
}
