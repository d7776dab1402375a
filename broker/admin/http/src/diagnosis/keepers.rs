//! Lists the largest topics, each with the reason why its entries are retained and how to release
//! them.

use super::sentences::{amount, quoted, subject_text, topic_name};
use super::{DiagnosisRequest, scan_findings, transactions};
use crate::response::ApiError;
use crate::{ApiState, BrokerMetricsSnapshot};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;
use vela_engine::admin::diagnosis::{
    DeletionBlockedReason, DiagnosisFilter, DiagnosisFinding, DiagnosisQuery, DiagnosisSubject,
    LimitUnit, WaitReason,
};
use vela_engine::name::TopicName;

/// The JSON field of a diagnosis that lists the largest topics.
pub(super) const FIELD: &str = "keepers";
/// Maximum number of topics listed in one response.
const LISTED: usize = 10;

pub(super) fn is_disk_full(sample: &BrokerMetricsSnapshot) -> bool {
    let mut shards = sample.cores.iter().flat_map(|core| &core.engine.shards);
    shards.any(|shard| shard.state.lacks_room())
}

/// Returns this broker's largest topics. The request's topic filter applies only if the client
/// asked for this list. If the list is added because the disk is full, any topic may be the cause.
pub(super) async fn find(
    api: &ApiState,
    question: &DiagnosisRequest,
) -> Result<Vec<Value>, ApiError> {
    let filter = DiagnosisFilter {
        topic: question.filter.topic.clone().filter(|_| question.disk),
        keepers: true,
        ..DiagnosisFilter::default()
    };
    let query = Arc::new(DiagnosisQuery {
        filter,
        ..DiagnosisQuery::default()
    });
    let (tenant, mut found) = (question.tenant.as_deref(), Vec::new());
    scan_findings(&api.cores, &query, |DiagnosisFinding { subject, wait }| {
        if let WaitReason::Kept(keeper, bytes) = &wait.cause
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

fn json(subject: &DiagnosisSubject, keeper: &DeletionBlockedReason, bytes: u64) -> Value {
    let (mut remedy, cause) = (remedy(keeper).to_owned(), cause(keeper));
    if let DeletionBlockedReason::Transaction(holder) = keeper {
        remedy += &transactions::abort_command(holder);
    }
    let topic = subject_text(subject, subject.segment, &WaitReason::None);
    let size = amount(bytes, LimitUnit::Bytes);
    json!({
        "topic": topic_name(subject),
        "segment": subject.segment,
        "bytes": bytes,
        "keeper": reason(keeper),
        "name": name(keeper),
        "sentence": format!("{topic} stores {size} because {cause}; {remedy}."),
    })
}

fn name(keeper: &DeletionBlockedReason) -> Option<&str> {
    match keeper {
        DeletionBlockedReason::Subscription(name) | DeletionBlockedReason::Replicator(name) => {
            name.as_deref()
        }
        DeletionBlockedReason::Delayed(name) | DeletionBlockedReason::Reader(name) => Some(name),
        _ => None,
    }
}

pub(super) fn reason(keeper: &DeletionBlockedReason) -> &'static str {
    match keeper {
        DeletionBlockedReason::Subscription(_) => "subscription",
        DeletionBlockedReason::Delayed(_) => "delayed",
        DeletionBlockedReason::Replicator(_) => "replicator",
        DeletionBlockedReason::Reader(_) => "reader",
        DeletionBlockedReason::Transaction(_) => "transaction",
        DeletionBlockedReason::Compaction => "compaction",
        DeletionBlockedReason::View => "view",
        DeletionBlockedReason::Retention => "retention",
        DeletionBlockedReason::Grace => "grace",
        DeletionBlockedReason::FirstSubscriber => "first-subscriber",
        DeletionBlockedReason::Termination => "termination",
        DeletionBlockedReason::Ledger => "ledger",
    }
}

pub(super) fn cause(keeper: &DeletionBlockedReason) -> String {
    let name = name(keeper).map(quoted).unwrap_or_default();
    match keeper {
        DeletionBlockedReason::Subscription(Some(_)) => {
            format!("subscription {name} has a backlog")
        }
        DeletionBlockedReason::Subscription(None) => {
            "a subscription without consumers has a backlog".into()
        }
        DeletionBlockedReason::Delayed(_) => {
            format!("subscription {name} has a backlog with delayed messages")
        }
        DeletionBlockedReason::Replicator(Some(_)) => format!("replication to {name} is behind"),
        DeletionBlockedReason::Replicator(None) => "its replication is behind".into(),
        DeletionBlockedReason::Reader(_) => format!("reader {name} is behind"),
        DeletionBlockedReason::Transaction(holder) => transactions::holds_back(holder),
        DeletionBlockedReason::Compaction => "its messages wait for a compaction".into(),
        DeletionBlockedReason::View => "its compacted view has the last message of each key".into(),
        DeletionBlockedReason::Retention => "its retention keeps messages".into(),
        DeletionBlockedReason::Grace => "retention pauses after an upgrade".into(),
        DeletionBlockedReason::FirstSubscriber => {
            "its messages wait for a first durable subscription".into()
        }
        DeletionBlockedReason::Termination => {
            "it is terminated, and its last ledger is kept".into()
        }
        DeletionBlockedReason::Ledger => "only whole, closed ledgers are deleted".into(),
    }
}

pub(super) fn remedy(keeper: &DeletionBlockedReason) -> &'static str {
    match keeper {
        DeletionBlockedReason::Subscription(_) => {
            "consume or clear it, or set a TTL or a backlog quota"
        }
        DeletionBlockedReason::Delayed(_) => "cancel them, or set a TTL or a backlog quota",
        DeletionBlockedReason::Replicator(_) => "see why it waits, or set a TTL or a backlog quota",
        DeletionBlockedReason::Reader(_) => {
            "close it, or set a retention, a TTL or an evicting backlog quota"
        }
        DeletionBlockedReason::Transaction(_) => transactions::REMEDY,
        DeletionBlockedReason::Compaction => "compact it, or set a compaction threshold",
        DeletionBlockedReason::View => "delete keys with null values, or truncate the topic",
        DeletionBlockedReason::Retention => "lower its time or size",
        DeletionBlockedReason::Grace => {
            "this ends after `policyGraceMinutes`, or when its retention is changed"
        }
        DeletionBlockedReason::FirstSubscriber => {
            "they go when the disk needs the space; to delete them sooner, set a retention"
        }
        DeletionBlockedReason::Termination => "delete it when it is no longer needed",
        DeletionBlockedReason::Ledger => "lower `managedLedgerMaxSizePerLedgerMbytes`",
    }
}
