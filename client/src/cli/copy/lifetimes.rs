//! Compares the policies that limit how long messages, subscriptions and topics live.

use super::Job;
use super::plan::Pair;
use super::positions::Position;
use super::quotas::{self, BY_AGE, BY_SIZE};
use super::stats::Snapshot;
use crate::TopicName;
use crate::cli::cluster::Cluster;
use crate::cli::fault::Result;
use serde_json::Value;

const UNLIMITED: u64 = u64::MAX;

/// The paths of a topic and its namespace.
fn owners(topic: &TopicName) -> [String; 2] {
    [
        topic.base().rest_path(),
        format!("namespaces/{}", topic.namespace()),
    ]
}

/// A policy or a quota of a topic or a namespace. If it is `applied`, it may be inherited.
pub(super) async fn read(
    cluster: &Cluster,
    owner: &str,
    name: &str,
    applied: bool,
) -> Result<Value> {
    if !matches!(name, BY_SIZE | BY_AGE) {
        return cluster
            .policy(&format!("{owner}/{name}?applied={applied}"))
            .await;
    }
    let quotas = cluster
        .policy(&format!("{owner}/backlogQuotaMap?applied={applied}"))
        .await?;
    Ok(quotas.get(name).cloned().into())
}

/// The value of a policy or a quota that applies to a topic of the target; `null` if the target does not show it.
pub(super) async fn effective(job: &Job, topic: &TopicName, name: &str) -> Result<Value> {
    // A topic with a quota of its own does not show the other one, and in a dry run it may not exist.
    for owner in owners(topic) {
        let planned = job.planned().get(&format!("{owner}/{name}")).cloned();
        let value = match planned {
            Some(value) => value,
            None => read(&job.target, &owner, name, true).await?,
        };
        if !value.is_null() {
            return Ok(value);
        }
    }
    Ok(Value::Null)
}

/// The time and the size that a policy allows, in its own units.
fn limits(name: &str, value: &Value) -> [u64; 2] {
    let field = |field: &str| {
        value
            .get(field)
            .and_then(Value::as_u64)
            .unwrap_or(UNLIMITED)
    };
    let unless_zero = |limit: u64| if limit == 0 { UNLIMITED } else { limit };
    match name {
        "retention" if value.is_null() => [0, 0],
        "retention" => [field("retentionTimeInMinutes"), field("retentionSizeInMB")],
        BY_SIZE => [UNLIMITED, field("limitSize")],
        BY_AGE => [unless_zero(field("limitTime")), UNLIMITED],
        "messageTTL" | "subscriptionExpirationTime" => {
            [unless_zero(value.as_u64().unwrap_or(0)), UNLIMITED]
        }
        "inactiveTopicPolicies" if value.get("deleteWhileInactive") == Some(&Value::Bool(true)) => {
            // One mode also deletes topics that have subscriptions.
            let spares_subscriptions = value
                .get("inactiveTopicDeleteMode")
                .is_some_and(|it| it == "delete_when_no_subscriptions");
            [
                field("maxInactiveDurationSeconds"),
                spares_subscriptions.into(),
            ]
        }
        _ => [UNLIMITED; 2],
    }
}

/// Whether `value` has a lower limit than `other`.
pub(super) fn is_stricter(name: &str, value: &Value, other: &Value) -> bool {
    limits(name, value)
        .into_iter()
        .zip(limits(name, other))
        .any(|(own, other)| own < other)
}

/// Whether the target would delete acknowledged messages that a retention policy of the source keeps.
pub(super) async fn drops_history(job: &Job, pair: &Pair, source: &Snapshot) -> Result<bool> {
    if source.slowest(|_| true).is_some_and(|it| !it.is_entry()) {
        return Ok(false);
    }
    let mut kept = Value::Null;
    for owner in owners(&pair.from) {
        if kept.is_null() {
            kept = job.source.policy(&format!("{owner}/retention")).await?;
        }
    }
    let retention = effective(job, &pair.to, "retention").await?;
    let [minutes, mebibytes] = limits("retention", &retention);
    Ok(is_stricter("retention", &retention, &kept)
        && (source.internal.total_size >> 20 >= mebibytes
            || quotas::age(&job.source, &pair.from, Position::EARLIEST).await? / 60 >= minutes))
}
