//! Policies that an earlier version stored and did not enforce: the first start suspends those that delete or refuse
//! messages, and logs what they are going to do.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::Value;

use vela_engine::Metadata;
use vela_engine::metadata::grace::{self, GRACE_OVER, GRACE_RUNNING};
use vela_engine::name::TopicName;
use vela_log::ShardState;
use vela_log_io::meta::{Meta, MetaError};
use vela_metadata::Table;

const RETENTION: &str = "retention_policies";
/// Policies of namespaces that had no effect either, and that act at once because nothing is lost by them.
const HARMLESS: [&str; 8] = [
    RETENTION,
    "topicDispatchRate",
    "subscriptionDispatchRate",
    "clusterSubscribeRate",
    "autoTopicCreationOverride",
    "max_unacked_messages_per_consumer",
    "max_unacked_messages_per_subscription",
    "compaction_threshold",
];

/// What a topic has that a policy may delete.
pub(super) struct Holding<'a> {
    name: &'a str,
    /// Entries. Of an idle topic, the sum over its subscriptions.
    backlog: u64,
    pub(super) bytes: u64,
}

/// Those of all topics of a shard.
pub(super) fn holdings(shard: &ShardState) -> impl Iterator<Item = Holding<'_>> {
    let loaded = shard.topics.values().map(|it| Holding {
        name: &it.name,
        backlog: it.ledgers.entries_after(it.slowest()),
        bytes: it.ledgers.bytes(),
    });
    loaded.chain(shard.idle.ids_from(0).map(|it| {
        let summary = it.summary();
        Holding {
            name: it.name(),
            backlog: summary.backlog,
            bytes: summary.bytes,
        }
    }))
}

/// Begins the grace period, unless an earlier start has. Returns the namespaces whose retention begins to act.
pub(super) fn begin(
    meta: &mut impl Meta,
    has_messages: bool,
) -> Result<BTreeSet<String>, MetaError> {
    let mut retaining = BTreeSet::new();
    if meta.get(Table::Grace.all())?.is_some() {
        return Ok(retaining);
    }
    // Earlier versions kept the last ledger of a quiet topic for ever, whatever its policies said.
    let mut state = if has_messages {
        GRACE_RUNNING
    } else {
        GRACE_OVER
    };
    for (key, found) in meta.list(Table::Namespace.all())? {
        let namespace = Table::Namespace.name(&key).unwrap_or_default();
        let policies: Value = serde_json::from_slice(&found.value).unwrap_or_default();
        for policy in HARMLESS {
            let is_set = |value: &&Value| value.as_object().is_none_or(|map| !map.is_empty());
            if let Some(value) = policies.get(policy).filter(is_set) {
                tracing::info!(namespace, policy, %value, "a stored policy is enforced from now on");
                retaining.extend((policy == RETENTION).then(|| namespace.to_owned()));
            }
        }
        if let Some(suspended) = grace::suspend(&found.value) {
            tracing::warn!(
                namespace,
                "stored policies that delete messages or reject clients are suspended for policyGraceMinutes"
            );
            meta.put(&key, Bytes::from(suspended), None)?;
            state = GRACE_RUNNING;
        }
    }
    // Written last, so that the next start repeats all this if this one is interrupted.
    meta.put(Table::Grace.all(), Bytes::from_static(state), None)?;
    Ok(retaining)
}

/// Logs for each topic what is going to happen.
pub(super) fn announce<'a>(
    metadata: &Metadata,
    retaining: &BTreeSet<String>,
    topics: impl Iterator<Item = Holding<'a>>,
    minutes: u64,
) {
    if !metadata.in_grace() && retaining.is_empty() {
        return;
    }
    for (topic, state) in
        topics.filter_map(|state| Some((TopicName::parse(state.name).ok()?, state)))
    {
        if retaining.contains(topic.namespace()) {
            tracing::info!(%topic, "acknowledged messages are kept from now on, as the namespace's retention says");
        }
        let effects = metadata.suspended_effects(&topic).join("; ");
        if !effects.is_empty() {
            tracing::warn!(
                %topic,
                backlog_entries = state.backlog,
                stored_bytes = state.bytes,
                "in {minutes} minutes (policyGraceMinutes) stored policies will be \
                 enforced: {effects}. To prevent it, remove them from the namespace"
            );
        }
    }
}
