//! How long messages, subscriptions and topics are kept: the periodic checks of a topic.

pub(super) mod backlog_size;
pub(super) mod expiry;
pub(crate) mod idle;
pub(crate) mod inactive;
pub(crate) mod offload;
pub(super) mod quota;
pub(crate) mod readers;
pub(crate) mod retention;
pub(crate) mod unclaimed;

use super::{Topic, TopicContext, compaction};
use crate::base::timers::PeriodicCheckKind;
use crate::context::EngineContext;
use crate::limits::PerCoreLimiters;

/// Maximum number of concurrent searches for old entries per core, for each of TTL and backlog
/// quota. These searches read from disk.
const MAX_SEARCHES: usize = 64;
/// Number of topic deletions in progress at which the inactive-topic check pauses.
const MAX_DELETIONS: usize = 64;

/// The action that the shard must take on a topic after a periodic check.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum PeriodicTopicCheckOutcome {
    Keep,
    Delete,
    /// The topic is deleted unless it has a schema, which only the metadata store knows.
    DeleteWithoutSchema,
    /// The topic is removed from memory, but its policies are kept.
    Close,
}

/// Returns the milliseconds between two runs of a periodic check, or `None` if no setting or policy
/// needs the check.
pub(crate) fn interval(check: PeriodicCheckKind, cx: &EngineContext) -> Option<u64> {
    let (settings, metadata) = (&cx.settings, &cx.metadata);
    match check {
        PeriodicCheckKind::CompactionThreshold => {
            let wanted = settings.policies.compaction_threshold > 0
                || metadata.any_policy(|it| it.compaction_threshold > Some(0));
            Some(settings.compaction_monitor_interval_ms).filter(|interval| wanted && *interval > 0)
        }
        PeriodicCheckKind::InactiveTopics => {
            let wanted = settings.policies.inactive.delete
                || settings.broker_close_inactive_topics_enabled
                || metadata.any_policy(|it| it.inactive.is_some_and(|it| it.delete));
            wanted.then(|| settings.broker_delete_inactive_topics_frequency_ms.max(1))
        }
        PeriodicCheckKind::Retention => Some(settings.retention_check_interval_ms),
        PeriodicCheckKind::MessageExpiry => {
            let wanted = settings.policies.ttl_seconds > 0
                || metadata.any_policy(|it| it.ttl_seconds > Some(0));
            wanted.then_some(settings.message_expiry_check_interval_ms)
        }
        // As in Pulsar, this check runs and is counted even if no quotas are set.
        PeriodicCheckKind::BacklogQuota => settings.backlog_quota_check_interval_ms,
        PeriodicCheckKind::SubscriptionExpiry => {
            let wanted = settings.policies.expiration_minutes > 0
                || metadata.any_policy(|it| it.expiration_minutes > Some(0));
            wanted.then_some(settings.subscription_expiry_check_interval_ms)
        }
    }
}

/// Returns how many milliseconds a periodic check must pause, if at all, because the core already
/// runs the maximum number of searches or deletions for it.
pub(crate) fn pause(check: PeriodicCheckKind, limits: &PerCoreLimiters) -> Option<u64> {
    match check {
        PeriodicCheckKind::MessageExpiry => {
            (limits.expiry_searches.running() >= MAX_SEARCHES).then_some(10)
        }
        PeriodicCheckKind::BacklogQuota => {
            (limits.quota_searches.running() >= MAX_SEARCHES).then_some(10)
        }
        PeriodicCheckKind::InactiveTopics => {
            (limits.deletions.running() >= MAX_DELETIONS).then_some(100)
        }
        PeriodicCheckKind::CompactionThreshold
        | PeriodicCheckKind::Retention
        | PeriodicCheckKind::SubscriptionExpiry => None,
    }
}

/// Applies a periodic check, such as retention or message expiry, to a topic.
pub(crate) fn check(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    check: PeriodicCheckKind,
) -> PeriodicTopicCheckOutcome {
    if topic.deleting {
        return PeriodicTopicCheckOutcome::Keep;
    }
    topic.ensure_policies(cx);
    // Apply the current policies first, so that an outdated policy deletes nothing while a change
    // is still propagating through the shard.
    topic.apply_limits(cx);
    match check {
        PeriodicCheckKind::CompactionThreshold => compaction::check_threshold(topic, cx),
        PeriodicCheckKind::InactiveTopics => return inactive::check_topic(topic, cx),
        PeriodicCheckKind::Retention if topic.in_grace && cx.engine.metadata.in_grace() => {}
        PeriodicCheckKind::Retention => {
            retention::roll_and_trim(topic, cx);
            offload::check(topic, cx.commits, cx.engine, cx.now);
        }
        PeriodicCheckKind::MessageExpiry => expiry::begin(topic, cx),
        PeriodicCheckKind::BacklogQuota => quota::begin_check(topic, cx),
        PeriodicCheckKind::SubscriptionExpiry => inactive::expire_subscriptions(topic, cx),
    }
    PeriodicTopicCheckOutcome::Keep
}
