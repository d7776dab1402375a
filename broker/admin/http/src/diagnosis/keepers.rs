//! Lists the largest topics, each with the reason why its entries are retained and how to release
//! them.

use super::sentences::{amount, quoted, subject_text, topic_name};
use super::{Question, scan_findings, transactions};
use crate::response::ApiError;
use crate::{ApiState, Sample};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;
use vela_engine::admin::diagnosis::{Cause, Filter, Finding, Keeper, Query, Subject, Unit};
use vela_engine::name::TopicName;

/// The JSON field of a diagnosis that lists the largest topics.
pub(super) const FIELD: &str = "keepers";
/// Maximum number of topics listed in one response.
const LISTED: usize = 10;

pub(super) fn is_disk_full(sample: &Sample) -> bool {
    let mut shards = sample.cores.iter().flat_map(|core| &core.engine.shards);
    shards.any(|shard| shard.state.lacks_room())
}

/// Returns this broker's largest topics. Any topic may be the cause of a full disk, so the topic
/// filter applies only if the list was requested explicitly.
pub(super) async fn find(api: &ApiState, question: &Question) -> Result<Vec<Value>, ApiError> {
    let filter = Filter {
        topic: question.filter.topic.clone().filter(|_| question.disk),
        keepers: true,
        ..Filter::default()
    };
    let query = Arc::new(Query {
        filter,
        ..Query::default()
    });
    let (tenant, mut found) = (question.tenant.as_deref(), Vec::new());
    scan_findings(&api.cores, &query, |Finding { subject, wait }| {
        if let Cause::Kept(keeper, bytes) = &wait.cause
            && (tenant.is_none() || subject.topic.as_ref().map(TopicName::tenant) == tenant)
            && found.get(LISTED - 1).is_none_or(|last| size(last) < *bytes)
        {
            found.push(json(&subject, keeper, *bytes));
            keep_largest(&mut found);
        }
    })
    .await?;
    Ok(found)
}

/// Merges the largest topics from the diagnoses of several brokers. Returns `None` if no diagnosis
/// has such a list.
pub(super) fn join<'a>(parts: impl Iterator<Item = &'a Value>) -> Option<Vec<Value>> {
    let mut lists = parts.filter_map(|it| it.get(FIELD)?.as_array()).peekable();
    lists.peek()?;
    let mut all = lists.flatten().cloned().collect();
    keep_largest(&mut all);
    Some(all)
}

fn size(row: &Value) -> u64 {
    row.get("bytes").and_then(Value::as_u64).unwrap_or(0)
}

fn keep_largest(rows: &mut Vec<Value>) {
    rows.sort_by_key(|row| Reverse(size(row)));
    rows.truncate(LISTED);
}

fn json(subject: &Subject, keeper: &Keeper, bytes: u64) -> Value {
    let (mut remedy, cause) = (remedy(keeper).to_owned(), cause(keeper));
    if let Keeper::Transaction(holder) = keeper {
        remedy += &transactions::abort_command(holder);
    }
    let topic = subject_text(subject, subject.segment, &Cause::None);
    let size = amount(bytes, Unit::Bytes);
    json!({
        "topic": topic_name(subject),
        "segment": subject.segment,
        "bytes": bytes,
        "keeper": reason(keeper),
        "name": name(keeper),
        "sentence": format!("{topic} stores {size} because {cause}; {remedy}."),
    })
}

fn name(keeper: &Keeper) -> Option<&str> {
    match keeper {
        Keeper::Subscription(name) | Keeper::Replicator(name) => name.as_deref(),
        Keeper::Delayed(name) | Keeper::Reader(name) => Some(name),
        _ => None,
    }
}

pub(super) fn reason(keeper: &Keeper) -> &'static str {
    match keeper {
        Keeper::Subscription(_) => "subscription",
        Keeper::Delayed(_) => "delayed",
        Keeper::Replicator(_) => "replicator",
        Keeper::Reader(_) => "reader",
        Keeper::Transaction(_) => "transaction",
        Keeper::Compaction => "compaction",
        Keeper::View => "view",
        Keeper::Retention => "retention",
        Keeper::Grace => "grace",
        Keeper::FirstSubscriber => "first-subscriber",
        Keeper::Termination => "termination",
        Keeper::Ledger => "ledger",
    }
}

pub(super) fn cause(keeper: &Keeper) -> String {
    let name = name(keeper).map(quoted).unwrap_or_default();
    match keeper {
        Keeper::Subscription(Some(_)) => format!("subscription {name} has a backlog"),
        Keeper::Subscription(None) => "a subscription without consumers has a backlog".into(),
        Keeper::Delayed(_) => format!("subscription {name} has a backlog with delayed messages"),
        Keeper::Replicator(Some(_)) => format!("replication to {name} is behind"),
        Keeper::Replicator(None) => "its replication is behind".into(),
        Keeper::Reader(_) => format!("reader {name} is behind"),
        Keeper::Transaction(holder) => transactions::holds_back(holder),
        Keeper::Compaction => "its messages wait for a compaction".into(),
        Keeper::View => "its compacted view has the last message of each key".into(),
        Keeper::Retention => "its retention keeps messages".into(),
        Keeper::Grace => "retention pauses after an upgrade".into(),
        Keeper::FirstSubscriber => {
            "closed ledgers wait ten minutes for a first subscription".into()
        }
        Keeper::Termination => "it is terminated, and its last ledger is kept".into(),
        Keeper::Ledger => "only whole, closed ledgers are deleted".into(),
    }
}

pub(super) fn remedy(keeper: &Keeper) -> &'static str {
    match keeper {
        Keeper::Subscription(_) => "consume or clear it, or set a TTL or a backlog quota",
        Keeper::Delayed(_) => "cancel them, or set a TTL or a backlog quota",
        Keeper::Replicator(_) => "see why it waits, or set a TTL or a backlog quota",
        Keeper::Reader(_) => "close it, or set a retention, a TTL or an evicting backlog quota",
        Keeper::Transaction(_) => transactions::REMEDY,
        Keeper::Compaction => "compact it, or set a compaction threshold",
        Keeper::View => "delete keys with null values, or truncate the topic",
        Keeper::Retention => "lower its time or size",
        Keeper::Grace => "this ends after `policyGraceMinutes`, or when its retention is changed",
        Keeper::FirstSubscriber => "set a retention with a size",
        Keeper::Termination => "delete it when it is no longer needed",
        Keeper::Ledger => "lower `managedLedgerMaxSizePerLedgerMbytes`",
    }
}
