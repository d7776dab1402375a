//! `internalStats`: the ledgers and cursors of a topic as JSON.

use super::{absent, not_partitioned};
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::clock::time;
use crate::partitioned::metadata_json;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, params, reports};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use vela_engine::admin::{AdminResponse, CursorStats, InternalStats, TopicRequest};
use vela_log::Position;

pub(super) async fn internal_stats(api: ApiState, target: TopicPathParams) -> ApiResult {
    if target.partitions.is_some() {
        return Err(target.missing());
    }
    let persistent = target.is_persistent();
    answer::of(&api, of_topic(&api, &target).await?, move |(stats, _)| {
        internal(stats, persistent).into()
    })
    .await
}

pub(super) async fn of_topic(
    api: &ApiState,
    target: &TopicPathParams,
) -> Result<(Box<InternalStats>, HttpMemoryReservation), ApiError> {
    match reports::ask_one(api, &target.name, TopicRequest::InternalStats).await? {
        (AdminResponse::Internal(stats), lease) => Ok((stats, lease)),
        (AdminResponse::NoTopic, _) => Err(absent(api, target).await?),
        (other, _) => Err(target.error(other)),
    }
}

/// Returns the internal stats of each existing partition, by partition name.
pub(super) async fn of_partitions(
    api: &ApiState,
    target: &TopicPathParams,
) -> Result<(BTreeMap<String, Box<InternalStats>>, HttpMemoryReservation), ApiError> {
    let (names, mut each) = (target.topics(), BTreeMap::new());
    let (answers, lease) = reports::ask(api, &names, &[TopicRequest::InternalStats]).await?;
    for (name, answer) in names.iter().zip(answers) {
        match answer {
            AdminResponse::Internal(stats) => drop(each.insert(name.to_string(), stats)),
            AdminResponse::NoTopic => {}
            other => return Err(target.error(other)),
        }
    }
    Ok((each, lease))
}

pub(super) async fn partitioned_internal_stats(
    api: ApiState,
    target: TopicPathParams,
) -> ApiResult {
    let Some(partitions) = &target.partitions else {
        return Err(not_partitioned(&target));
    };
    let (own, persistent) = (
        json!({ "metadata": metadata_json(partitions) }),
        target.is_persistent(),
    );
    let found = of_partitions(&api, &target).await?;
    answer::of(&api, found, move |(each, _)| {
        let each = each
            .iter()
            .map(move |(name, stats)| (name, internal(stats, persistent)));
        LazyJsonObject::of(own)
            .with("partitions", LazyJsonValue::object(each))
            .into()
    })
    .await
}

pub(crate) fn internal(stats: &InternalStats, persistent: bool) -> LazyJsonObject<'_> {
    let current = stats.ledgers.last();
    let mut all = Map::new();
    let mut put = |name: &str, value: Value| {
        all.insert(name.to_owned(), value);
    };
    put("entriesAddedCounter", stats.entries_added.into());
    put("numberOfEntries", stats.entries.into());
    put("totalSize", stats.bytes.into());
    put(
        "currentLedgerEntries",
        current.map_or(0, |ledger| ledger.entries).into(),
    );
    put(
        "currentLedgerSize",
        current.map_or(0, |ledger| ledger.bytes).into(),
    );
    if persistent {
        let opened = current.map_or(0, |ledger| ledger.opened_ms);
        put("lastLedgerCreatedTimestamp", time(opened).into());
    }
    let waiting = stats
        .cursors
        .values()
        .filter(|cursor| cursor.waiting)
        .count();
    put(
        "waitingCursorsCount",
        if persistent { waiting } else { 0 }.into(),
    );
    put("pendingAddEntriesCount", stats.pending.into());
    if persistent {
        let last = stats.last_confirmed.unwrap_or(Position::EARLIEST);
        put("lastConfirmedEntry", last.to_string().into());
        let state = if stats.terminated {
            "Terminated"
        } else {
            "LedgerOpened"
        };
        put("state", state.into());
        put("properties", Value::from_iter(stats.properties.clone()));
        put("schemaLedgers", Value::Array(Vec::new()));
        put("compactedLedger", compacted_ledger(stats));
    }
    let cursors = stats
        .cursors
        .iter()
        .map(move |(name, stats)| (params::encode(name), cursor(stats, persistent)));
    let all = LazyJsonObject::of(all).with("cursors", LazyJsonValue::object(cursors));
    match persistent {
        true => all.with("ledgers", ledgers(stats)),
        false => all,
    }
}

fn ledgers(stats: &InternalStats) -> LazyJsonValue<'_> {
    let last = stats.ledgers.len().saturating_sub(1);
    LazyJsonValue::array(stats.ledgers.iter().enumerate().map(move |(index, ledger)| {
        // As in Pulsar, the open ledger's size is reported as 0.
        let (entries, size) = if index == last { (0, 0) } else { (ledger.entries, ledger.bytes) };
        json!({
            "ledgerId": ledger.id, "entries": entries, "size": size, "offloaded": ledger.offloaded, "underReplicated": false,
        })
    }))
}

fn compacted_ledger(stats: &InternalStats) -> Value {
    let (id, entries, size) = match &stats.compacted {
        Some(ledger) => (ledger.id, ledger.entries, ledger.bytes as i64),
        None => (-1, -1, -1),
    };
    json!({ "ledgerId": id, "entries": entries, "size": size, "offloaded": false, "underReplicated": false })
}

/// Formats a cursor's acknowledged ranges as Pulsar does, with an exclusive lower bound and an
/// inclusive upper bound.
fn ranges(stats: &CursorStats) -> String {
    let each: Vec<String> = stats
        .ranges
        .iter()
        .map(|(first, last)| {
            let open = Position::new(first.ledger, first.entry - 1);
            format!("({open}..{last}]")
        })
        .collect();
    let more = stats.ranges_total.saturating_sub(each.len() as u64);
    let more = if more > 0 {
        format!(",... {more} more")
    } else {
        String::new()
    };
    format!("[{}{more}]", each.join(","))
}

fn cursor(stats: &CursorStats, persistent: bool) -> Value {
    if !persistent {
        return json!({
            "waitingReadOp": false, "pendingReadOps": 0, "messagesConsumedCounter": 0, "cursorLedger": 0,
            "cursorLedgerLastEntry": 0, "active": false, "numberOfEntriesSinceFirstNotAckedMessage": 0,
            "totalNonContiguousDeletedMessagesRange": 0, "subscriptionHavePendingRead": false,
            "subscriptionHavePendingReplayRead": false,
        });
    }
    json!({
        "markDeletePosition": stats.mark_delete.to_string(),
        "readPosition": stats.read.to_string(),
        "waitingReadOp": stats.waiting,
        "pendingReadOps": 0,
        "messagesConsumedCounter": stats.consumed,
        // Vela stores cursors in the same log as the messages, so they have no ledger of their own.
        "cursorLedger": -1,
        "cursorLedgerLastEntry": -1,
        "individuallyDeletedMessages": ranges(stats),
        "lastLedgerSwitchTimestamp": time(0),
        "state": "Open",
        "active": stats.active,
        "numberOfEntriesSinceFirstNotAckedMessage": stats.since_first_unacked,
        "totalNonContiguousDeletedMessagesRange": stats.ranges_total,
        "subscriptionHavePendingRead": stats.waiting,
        "subscriptionHavePendingReplayRead": stats.replay,
        "properties": {},
    })
}
