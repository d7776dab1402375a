//! Decides when a topic can be unloaded from memory, and preserves the in-memory state that the log
//! does not have.

use vela_limiter::TokenBucket;
use vela_log::Position;
use vela_log::summary::IdleTopicSummary;

use super::lifetime::{offload, quota, readers};
use super::{Topic, TopicContext, compaction};
use crate::admin::{CompactionStatus, OffloadStatus};
use crate::base::keys::SubscriptionKey;
use crate::base::timers::PeriodicCheckKind;
use crate::limits::nanos;
use crate::subscription::roles;

/// How long a topic with a pollable status, such as that of a compaction, stays loaded after its
/// last use, in milliseconds.
const STATUS_MS: u64 = 60_000;

/// The state that a loaded topic keeps to decide on its unloading.
#[derive(Default)]
pub(crate) struct TopicUnloadState {
    /// The time at which a client last left the topic or a request named it, in monotonic
    /// milliseconds. `None` if only a policy check has needed the topic.
    pub(crate) used_ms: Option<u64>,
    /// The time under which the topic is listed in its shard's queue of topics to unload.
    pub(crate) queued_at: Option<u64>,
    /// The position and wall-clock timestamp of the backlog's first entry, as of the last TTL or
    /// backlog quota search.
    pub(super) oldest: Option<(Position, u64)>,
    pub(crate) checked: IdleTopicPolicyCheckTimes,
}

/// The times at which an unloaded topic was last loaded for periodic checks that its in-memory
/// summary cannot decide, in monotonic seconds; 0 if not since its last use.
#[derive(Copy, Clone, Default, Eq, PartialEq)]
pub(crate) struct IdleTopicPolicyCheckTimes {
    quota: u32,
    offload: u32,
    /// Whether the inactivity check has found that somebody created or configured the topic.
    pub(crate) is_wanted: bool,
}

impl IdleTopicPolicyCheckTimes {
    pub(crate) fn of(&mut self, check: PeriodicCheckKind) -> &mut u32 {
        match check {
            PeriodicCheckKind::BacklogQuota => &mut self.quota,
            _ => &mut self.offload,
        }
    }
}

/// The timestamps that time-based policies, such as subscription expiry, keep in memory for an
/// unloaded topic. Most topics need none.
#[derive(Default, Eq, PartialEq)]
pub(crate) struct IdleTopicPolicyTimestamps {
    /// Since when inactivity checks have found the topic unused: the saved value of
    /// [`Topic::unused_since`].
    pub(crate) unused_since: Option<u64>,
    /// The time of the backlog's first entry on the wall clock, milliseconds; 0 = unknown.
    pub(crate) oldest_ms: u64,
    pub(crate) checked: IdleTopicPolicyCheckTimes,
    /// The time since which each subscription (ordered by name) has had no consumer, followed by
    /// the disconnect time of each deduplicated producer (in order of disconnection), in monotonic
    /// seconds. Empty if all equal the timestamp in the unloaded topic's record.
    pub(crate) absences: Box<[u32]>,
}

/// Converts milliseconds to seconds, rounding up so that nothing expires early.
pub(crate) fn seconds(ms: u64) -> u32 {
    u32::try_from(ms.div_ceil(1000)).unwrap_or(u32::MAX)
}

pub(crate) fn has_clients(topic: &Topic) -> bool {
    !topic.producers.is_empty()
        || !topic.access.queue.is_empty()
        || topic
            .subs
            .values(roles::any)
            .any(|sub| !sub.consumers.is_empty())
}

/// Returns whether a topic without clients has work in progress that unloading would lose.
pub(crate) fn is_busy(topic: &Topic, cx: &TopicContext<'_>) -> bool {
    let Topic {
        dirty,
        deleting,
        deleted,
        reads,
        state,
        confirmed,
        terminated,
        subs,
        residence,
        // `has_clients` checks these fields.
        producers: _,
        producer_names: _,
        access: _,
        // The calls below check these fields.
        compaction: _,
        transactions: _,
        replicated_subscriptions: _,
        replicators: _,
        offload_before: _,
        quota: _,
        absent_readers: _,
        rate: _,
        // `take_notes` saves these fields.
        inactive_producers: _,
        unused_since: _,
        // These statistics and caches are reset when the topic is loaded again.
        counters: _,
        writes: _,
        has_unsorted_backlog: _,
        next_sub: _,
        markers: _,
        end_announced: _,
        given_up: _,
        // Loading the topic restores these fields from the log and the policies.
        name: _,
        key: _,
        has_ended: _,
        sub_names: _,
        limits: _,
        retention: _,
        group: _,
        has_relative_rate: _,
        in_grace: _,
        footprint: _,
    } = topic;
    let stays_until = |used: u64| used + lingers_ms(topic, cx);
    *dirty
        || *deleting
        || *deleted
        || !reads.is_empty()
        || state.ledgers.last() > Some(*confirmed)
        || *terminated != state.terminated.is_some()
        || !IdleTopicSummary::may_idle(state)
        || compaction::is_running(topic)
        || super::replicated_subscriptions::is_busy(topic)
        || super::replication::is_searching(topic)
        || matches!(
            offload::status(topic, &cx.commits.offload),
            OffloadStatus::Running
        )
        || subs.values(roles::any).any(|sub| sub.is_busy())
        || is_in_debt(topic, cx)
        || readers::is_expected(topic, cx.now)
        || residence.used_ms.map(stays_until) > Some(cx.now.ms)
}

fn is_in_debt(topic: &Topic, cx: &TopicContext<'_>) -> bool {
    let owes = |bucket: &TokenBucket| bucket.balance(nanos(cx.now)) < 0;
    let pace = topic.rate.as_ref().map(|rate| rate.pace());
    pace.is_some_and(|pace| pace.messages.iter().chain(&pace.bytes).any(owes))
}

/// Returns how long a topic stays loaded after its last use, however short memory is. Rate limiters
/// start with full buckets on load, so the topic stays for one rate period; otherwise a client
/// could exceed its rate by reconnecting.
fn lingers_ms(topic: &Topic, cx: &TopicContext<'_>) -> u64 {
    let has_status = topic.offload_before.is_some()
        || compaction::status(topic) != CompactionStatus::NotRun
        || quota::refuses_producers(topic);
    let mut seconds = u32::from(topic.rate.is_some());
    if (topic.subs.values(roles::any)).any(|sub| sub.throttle.is_some() && sub.delivered().0 > 0) {
        let policies = cx.engine.policies(&topic.name);
        let own = cx.engine.metadata.topic_policy(&topic.name);
        let named = own
            .into_iter()
            .flat_map(|it| it.subscription_rates.values());
        let all = named.chain([&policies.dispatch_rate, &policies.subscription_rate]);
        seconds = all.map(|rate| rate.period_seconds).fold(seconds, u32::max);
    }
    (u64::from(seconds) * 1000).max(u64::from(has_status) * STATUS_MS)
}

fn expiring(topic: &Topic) -> impl Iterator<Item = SubscriptionKey> {
    let keys = topic.sub_names.values().copied();
    keys.filter(|key| roles::durable(topic.subs[*key].role))
}

fn first_held(topic: &Topic) -> Option<Position> {
    (topic.state.ledgers).next(quota::slowest_subscription(topic)?.1)
}

/// Prepares a topic for unloading. Returns the timestamp for its compact record, in monotonic
/// seconds, and the timestamps that time-based policies need to keep.
pub(crate) fn take_notes(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> (u32, IdleTopicPolicyTimestamps) {
    topic.inactive_producers.store(cx.commits, &mut topic.state);
    let consumers = expiring(topic).map(|key| topic.subs[key].idle_since.unwrap_or(cx.now.ms));
    let mut absences: Vec<u32> = consumers.map(seconds).collect();
    absences.extend(topic.inactive_producers.times().map(|ms| seconds(*ms)));
    let since = absences.iter().copied().max().unwrap_or(seconds(cx.now.ms));
    if absences.iter().all(|each| *each == since) {
        absences.clear();
    }
    let oldest = topic.residence.oldest;
    let oldest = oldest.filter(|(at, _)| Some(*at) == first_held(topic));
    let notes = IdleTopicPolicyTimestamps {
        unused_since: topic.unused_since,
        oldest_ms: oldest.map_or(0, |(_, ms)| ms.max(1)),
        checked: topic.residence.checked,
        absences: absences.into(),
    };
    (since, notes)
}

/// Applies the policies to a topic that was just reloaded, and restores the timestamps of its
/// time-based policies as if it had stayed in memory.
pub(crate) fn resume(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    since: u32,
    notes: &IdleTopicPolicyTimestamps,
) {
    // `notes.absences` has one idle time for each subscription that existed at the unload, in the
    // order of their names. List those first: applying the policies may create further
    // subscriptions on a scalable topic's segment.
    let noted = Vec::from_iter(expiring(topic));
    topic.apply_policies(cx);
    let mut absences = notes.absences.iter();
    let mut next = || u64::from(*absences.next().unwrap_or(&since)) * 1000;
    for key in noted {
        topic.subs[key].idle_since = Some(next());
    }
    topic.inactive_producers.times().for_each(|ms| *ms = next());
    super::dedup::forget_inactive(topic, cx);
    (topic.unused_since, topic.residence.checked) = (notes.unused_since, notes.checked);
    if let Some(first) = first_held(topic).filter(|_| notes.oldest_ms > 0) {
        topic.residence.oldest = Some((first, notes.oldest_ms));
        quota::recall_age(topic, first, notes.oldest_ms, cx.now);
    }
}
