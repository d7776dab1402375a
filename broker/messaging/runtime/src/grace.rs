//! The grace period for policies that an earlier version stored but did not enforce. The first
//! startup suspends the policies that delete or reject messages, and logs their future effect.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::Value;

use vela_engine::PerCoreMetadataCache;
use vela_engine::metadata::grace::{self, GRACE_OVER, GRACE_RUNNING};
use vela_engine::name::TopicName;
use vela_log::ShardState;
use vela_log_io::meta::{LocalMetadataError, LocalMetadataStore};
use vela_metadata::Table;

const RETENTION: &str = "retention_policies";
/// Namespace policies that earlier versions did not enforce either, but that take effect
/// immediately because they lose no messages.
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

/// The stored data of a topic that a policy could delete.
pub(super) struct TopicStorageUsage<'a> {
    name: &'a str,
    /// The backlog in entries. For an unloaded (idle) topic, this is the sum over its
    /// subscriptions.
    backlog: u64,
    pub(super) bytes: u64,
}

/// Returns the backlog and size of each topic of a shard, loaded or idle.
pub(super) fn holdings(shard: &ShardState) -> impl Iterator<Item = TopicStorageUsage<'_>> {
    let loaded = shard.topics.values().map(|it| TopicStorageUsage {
        name: &it.name,
        backlog: it.ledgers.entries_after(it.slowest_mark_delete()),
        bytes: it.ledgers.bytes(),
    });
    loaded.chain(shard.idle.ids_from(0).map(|it| {
        let summary = it.summary();
        TopicStorageUsage {
            name: it.name(),
            backlog: summary.backlog,
            bytes: summary.bytes,
        }
    }))
}

/// Starts the grace period during which newly enforced policies are suspended, unless an earlier
/// startup already did. Returns the namespaces whose retention policy now takes effect.
pub(super) fn begin(
    meta: &mut impl LocalMetadataStore,
    has_messages: bool,
) -> Result<BTreeSet<String>, LocalMetadataError> {
    let mut retaining = BTreeSet::new();
    if meta.get(Table::Grace.all())?.is_some() {
        return Ok(retaining);
    }
    // Any stored messages require a grace period, because earlier versions kept the last ledger of
    // a quiet topic forever, regardless of its policies.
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
    // Write the grace period's state last, so that the next startup suspends the policies again if
    // this startup is interrupted.
    meta.put(Table::Grace.all(), Bytes::from_static(state), None)?;
    Ok(retaining)
}

/// Logs, for each topic, what its policies will do once they are enforced.
pub(super) fn announce<'a>(
    metadata: &PerCoreMetadataCache,
    retaining: &BTreeSet<String>,
    topics: impl Iterator<Item = TopicStorageUsage<'a>>,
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
