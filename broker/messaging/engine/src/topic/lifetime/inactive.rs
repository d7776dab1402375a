//! Deleting topics and subscriptions that are not used. The times of last use are not stored: they begin at a restart.
//!
//! **Topics** (`brokerDeleteInactiveTopics*`, the policies `inactive_topic_policies` and `inactiveTopicPolicies`). A
//! topic is in use while it has producers or subscriptions. In the mode `delete_when_subscriptions_caught_up` only
//! subscriptions with a backlog count. A topic that two checks, far enough apart, have found unused, and that was not
//! used in between, is deleted with its subscriptions.
//!
//! Unless a setting or a policy asks for that deletion, it spares every topic that somebody may want: one that was not
//! created automatically, that is terminated, or that has unclaimed messages, policies, permissions, properties or a schema.
//!
//! With `brokerCloseInactiveTopicsEnabled` (PIP-470) nothing stored is deleted, whatever policies say. An unused
//! non-persistent topic leaves memory and keeps its policies. A persistent one is unloaded when memory calls for it.
//!
//! **Durable subscriptions** (`subscriptionExpirationTimeMinutes`, the policy `subscriptionExpirationTime`) are deleted
//! whatever their backlog. Their time counts from when the last consumer left, or from their creation.

use super::{PeriodicTopicCheckOutcome, retention, unclaimed};
use crate::base::discards::Discard;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::name::{TopicDomain, TopicName};
use crate::subscription::{Subscription, roles};
use crate::topic::admin::properties;
use crate::topic::reads::PendingReadRequest;
use crate::topic::replication::cursors;
use crate::topic::{Topic, TopicContext, replicated_subscriptions};
use vela_log::CursorRole;
use vela_log::attributes::TopicAttribute;

/// When an unused topic is deleted.
#[derive(Copy, Clone)]
pub(super) struct InactivityRule {
    /// How long the topic may be unused, in milliseconds.
    pub(super) after_ms: u64,
    /// Whether subscriptions without a backlog count as unused.
    pub(super) caught_up: bool,
    /// Whether a setting or a policy asks for the deletion, so that it spares no topic.
    pub(super) is_stated: bool,
}

/// Records that a new topic was created by its first use, and not by an admin.
pub(crate) fn mark_automatic(topic: &mut Topic, commits: &mut CommitLog) {
    properties::put(topic, commits, TopicAttribute::IsAutomatic(true));
}

/// Returns `None` if the topic is never deleted.
pub(super) fn rule(
    cx: &EngineContext,
    name: &TopicName,
    had_entries: bool,
) -> Option<InactivityRule> {
    if cx.metadata.is_scalable(name) {
        return None;
    }
    let own = cx.metadata.topic_policy(name);
    let policy = cx.policies(name).inactive;
    if cx.settings.broker_close_inactive_topics_enabled {
        return (name.domain() == TopicDomain::NonPersistent).then_some(InactivityRule {
            after_ms: policy.after_ms,
            caught_up: false,
            is_stated: true,
        });
    }
    // A standby cluster has no clients, but must keep its replicated topics and their
    // subscriptions.
    if name.domain() == TopicDomain::Persistent && cursors::wanted(cx, name).next().is_some() {
        return None;
    }
    // Retention has nothing to keep in a topic that never had a message. But a topic's own policy would be lost with it.
    let retained_ms = match had_entries || own.is_some_and(|own| own.set.retention.is_some()) {
        true => retention::applied(cx, name).time_ms?,
        false => 0,
    };
    let is_stated = cx.settings.inactive_deletion_is_stated
        || cx.metadata.has_policy(name, |it| it.inactive.is_some());
    // A topic's permissions are stored with its policies.
    (policy.delete && (is_stated || own.is_none())).then_some(InactivityRule {
        after_ms: policy.after_ms.max(retained_ms),
        caught_up: policy.caught_up,
        is_stated,
    })
}

/// Whether consumers are about to join a subscription, as they do after a seek.
fn expects_consumers(sub: &Subscription) -> bool {
    sub.orphaned_until.is_some() || !sub.waiting.is_empty() || sub.resetting
}

fn is_unused(topic: &Topic, caught_up: bool) -> bool {
    if !topic.producers.is_empty()
        || !topic.access.queue.is_empty()
        || crate::topic::transactions::is_in_use(topic)
        || topic.view().is_some_and(|view| view.entries > 0)
    {
        return false;
    }
    // The compaction subscription and replicators keep a topic in use only while they have a
    // backlog.
    let is_internal = |sub: &Subscription| match sub.role {
        CursorRole::Durable | CursorRole::Reader => false,
        CursorRole::Compaction => sub.consumers.is_empty(),
        CursorRole::Replicator => true,
    };
    let has_caught_up = |sub: &Subscription| {
        let acks = sub.acks(&topic.state);
        !expects_consumers(sub)
            && acks
                .next_unacked(&topic.state.ledgers, acks.mark_delete())
                .is_none()
    };
    topic.subs.is_empty()
        || (!topic.is_persistent() && topic.subscription_count() == 0)
        || ((caught_up || topic.subs.values(roles::any).all(is_internal))
            && topic.is_persistent()
            && !topic.reads.iter().any(PendingReadRequest::is_request)
            && topic.subs.values(roles::any).all(has_caught_up))
}

/// Decides whether a topic has been unused for long enough.
pub(super) fn check_topic(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> PeriodicTopicCheckOutcome {
    let rule = rule(
        cx.engine,
        &topic.name,
        topic.state.ledgers.ever_had_entries(),
    );
    topic.residence.checked.is_wanted |= !topic.state.attributes.topic().is_automatic
        || properties::bytes(&topic.state) > 0
        || topic.terminated;
    let is_spared = topic.residence.checked.is_wanted || unclaimed_entries(topic) > 0;
    let rule = rule.filter(|it| (it.is_stated || !is_spared) && is_unused(topic, it.caught_up));
    let Some(rule) = rule else {
        topic.unused_since = None;
        return PeriodicTopicCheckOutcome::Keep;
    };
    let since = *topic.unused_since.get_or_insert(cx.now.ms);
    match cx.engine.settings.broker_close_inactive_topics_enabled {
        _ if cx.now.ms.saturating_sub(since) < rule.after_ms => PeriodicTopicCheckOutcome::Keep,
        true => PeriodicTopicCheckOutcome::Close,
        false if rule.is_stated => PeriodicTopicCheckOutcome::Delete,
        false => PeriodicTopicCheckOutcome::DeleteWithoutSchema,
    }
}

/// Returns the number of entries, unless an application's subscription has had its chance at them.
/// Unlike in [`retention::is_subscribed`], compaction does not count: it releases ledgers, but is
/// no reason to delete their topic.
fn unclaimed_entries(topic: &Topic) -> u64 {
    match topic.subs.values(roles::durable).next() {
        Some(_) => 0,
        None => topic.state.ledgers.entries(),
    }
}

/// Logs that a topic is deleted for inactivity, and counts the unclaimed messages that go with it.
pub(crate) fn report_deletion(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    tracing::info!(topic = %topic.name, "the topic is inactive, so it is deleted");
    if let entries @ 1.. = unclaimed_entries(topic) {
        unclaimed::report(topic, cx, Discard::Unclaimed, entries);
    }
}

/// Returns how many minutes a subscription of the topic may be without consumers; 0 means forever.
pub(crate) fn expiration_minutes(cx: &EngineContext, name: &TopicName) -> u32 {
    cx.policies(name).expiration_minutes
}

/// Returns whether a subscription is durable and has had no consumer for more than `minutes`.
/// Always `false` if `minutes` is 0.
pub(crate) fn has_expired(sub: &Subscription, minutes: u32, now: Now) -> bool {
    let is_idle = roles::durable(sub.role) && sub.consumers.is_empty() && !expects_consumers(sub);
    let idle_ms = sub
        .idle_since
        .map_or(0, |since| now.ms.saturating_sub(since));
    minutes > 0 && is_idle && idle_ms > u64::from(minutes) * 60_000
}

/// Deletes the durable subscriptions that have had no consumer for too long. Those of a scalable
/// topic expire on all its segments together, so a single segment only reports them.
pub(super) fn expire_subscriptions(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let minutes = expiration_minutes(cx.engine, &topic.name);
    if minutes == 0 || cx.engine.metadata.is_scalable(&topic.name) {
        return;
    }
    for key in topic.subs.keys(roles::durable) {
        let sub = &mut topic.subs[key];
        if !topic.replicators.is_empty()
            && replicated_subscriptions::is_replicated(&topic.state, sub)
        {
            // A replicated subscription's consumers may be in another cluster. Resetting the time
            // also keeps an unloaded topic from being loaded at every check.
            sub.renew_idleness(cx.now);
        }
        if has_expired(sub, minutes, cx.now) {
            tracing::info!(topic = %topic.name, subscription = sub.name, "the subscription had no consumer for {minutes} minutes, so it is deleted");
            topic.delete_subscription(cx, key);
        }
    }
}
