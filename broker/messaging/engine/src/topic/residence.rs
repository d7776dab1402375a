//! When a topic can leave memory, and what it takes along that the log does not have.

use vela_limiter::TokenBucket;
use vela_log::Position;
use vela_log::summary::Summary;

use super::lifetime::{offload, quota};
use super::{Topic, TopicContext, compaction};
use crate::admin::{CompactionStatus, OffloadStatus};
use crate::keys::SubscriptionKey;
use crate::limits::nanos;
use crate::subscription::roles;
use crate::timers::Check;

/// How long after its last use a topic stays for somebody to fetch a status, milliseconds.
const STATUS_MS: u64 = 60_000;

/// What a loaded topic keeps for its unloading.
#[derive(Default)]
pub(crate) struct Residence {
    /// When a client last left it or a request named it, monotonic milliseconds. `None`: only a policy has needed it.
    pub(crate) used_ms: Option<u64>,
    /// Its place in its shard's queue of topics without clients.
    pub(crate) queued_at: Option<u64>,
    /// The first entry of the backlog at the last search by age, and its time on the wall clock.
    pub(super) oldest: Option<(Position, u64)>,
    pub(crate) checked: Checked,
}

/// When a topic was last loaded for a check that its summary cannot decide, monotonic seconds; 0 = not since its use.
#[derive(Copy, Clone, Default, Eq, PartialEq)]
pub(crate) struct Checked {
    quota: u32,
    offload: u32,
}

impl Checked {
    pub(crate) fn of(&mut self, check: Check) -> &mut u32 {
        match check {
            Check::BacklogQuota => &mut self.quota,
            _ => &mut self.offload,
        }
    }
}

/// The clocks of policies that an idle topic keeps beside its record. Most have none.
#[derive(Default, Eq, PartialEq)]
pub(crate) struct Notes {
    /// [`Topic::unused_since`].
    pub(crate) unused_since: Option<u64>,
    /// The time of the backlog's first entry on the wall clock, milliseconds; 0 = unknown.
    pub(crate) oldest_ms: u64,
    pub(crate) checked: Checked,
    /// Since when each subscription has no consumer, by name, and then each producer of deduplication, by rank.
    /// Monotonic seconds. Empty if all have the time of the record.
    pub(crate) absences: Box<[u32]>,
}

/// Rounded up, so that nothing expires early.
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

/// Whether a topic without clients has something under way that only its memory knows of.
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
        // `has_clients` asks about these.
        producers: _,
        producer_names: _,
        access: _,
        // The calls below ask about these.
        compaction: _,
        transactions: _,
        replicated_subscriptions: _,
        replicators: _,
        offload_before: _,
        quota: _,
        rate: _,
        // `take_notes` keeps these.
        inactive_producers: _,
        unused_since: _,
        // Statistics and caches begin anew.
        counters: _,
        writes: _,
        markers: _,
        end_announced: _,
        // A load restores these from the log and the policies.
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
        || !Summary::may_idle(state)
        || compaction::is_running(topic)
        || super::replicated_subscriptions::is_busy(topic)
        || super::replication::is_searching(topic)
        || matches!(
            offload::status(topic, &cx.commits.offload),
            OffloadStatus::Running
        )
        || subs.values(roles::any).any(|sub| sub.is_busy())
        || is_in_debt(topic, cx)
        || residence.used_ms.map(stays_until) > Some(cx.now.ms)
}

fn is_in_debt(topic: &Topic, cx: &TopicContext<'_>) -> bool {
    let owes = |bucket: &TokenBucket| bucket.balance(nanos(cx.now)) < 0;
    let pace = topic.rate.as_ref().map(|rate| rate.pace());
    pace.is_some_and(|pace| pace.messages.iter().chain(&pace.bytes).any(owes))
}

/// How long a topic stays after its last use, however short memory is. Rates begin with full buckets when it is loaded,
/// so it stays for their period: reconnecting must not get a client more.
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

/// Prepares a topic for leaving. Returns the time for its record, monotonic seconds, and its notes.
pub(crate) fn take_notes(topic: &mut Topic, cx: &mut TopicContext<'_>) -> (u32, Notes) {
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
    let notes = Notes {
        unused_since: topic.unused_since,
        oldest_ms: oldest.map_or(0, |(_, ms)| ms.max(1)),
        checked: topic.residence.checked,
        absences: absences.into(),
    };
    (since, notes)
}

/// Applies the policies to a topic that was idle, and sets its clocks as if it had stayed.
pub(crate) fn resume(topic: &mut Topic, cx: &mut TopicContext<'_>, since: u32, notes: &Notes) {
    // `notes.absences` has one idle time for each subscription that existed at the unload, in the order of their names.
    // List those first: applying the policies may create further subscriptions on a segment.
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
