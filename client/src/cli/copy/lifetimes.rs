//! Compares the policies that limit how long messages, subscriptions and topics live.

use super::CopyCommandContext;
use super::plan::SourceAndTargetTopic;
use super::positions::LedgerEntryPosition;
use super::quotas::{self, BY_AGE, BY_SIZE};
use super::stats::TopicStatsSnapshot;
use crate::TopicName;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::Result;
use serde_json::Value;

const UNLIMITED: u64 = u64::MAX;

/// Returns the admin API paths of a topic and of its namespace.
fn owners(topic: &TopicName) -> [String; 2] {
    [
        topic.base().rest_path(),
        format!("namespaces/{}", topic.namespace()),
    ]
}

/// Fetches a policy or backlog quota of the topic or namespace at path `owner`. With `applied`,
/// inherited values are included.
pub(super) async fn read(
    cluster: &CliClusterClient,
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

/// Returns the effective value of a policy or quota for a target topic, or `null` if the target
/// does not report one.
pub(super) async fn effective(
    job: &CopyCommandContext,
    topic: &TopicName,
    name: &str,
) -> Result<Value> {
    // Fall back to the namespace: a topic with one quota type of its own does not report the other
    // type, and in a dry run the topic may not exist.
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

/// Returns a policy's time limit and size limit, in the policy's own units.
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
            // Any inactive topic delete mode other than `delete_when_no_subscriptions` also deletes
            // topics that have subscriptions, so it counts as stricter.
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

/// Returns whether policy `value` has a lower time or size limit than `other`.
pub(super) fn is_stricter(name: &str, value: &Value, other: &Value) -> bool {
    limits(name, value)
        .into_iter()
        .zip(limits(name, other))
        .any(|(own, other)| own < other)
}

/// Returns whether the target cluster would delete acknowledged messages that the source topic's
/// retention policy keeps.
pub(super) async fn drops_history(
    job: &CopyCommandContext,
    pair: &SourceAndTargetTopic,
    source: &TopicStatsSnapshot,
) -> Result<bool> {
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
            || quotas::age(&job.source, &pair.from, LedgerEntryPosition::EARLIEST).await? / 60
                >= minutes))
}
