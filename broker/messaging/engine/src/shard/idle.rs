//! A shard's additional state about its unloaded (idle) topics, and the passes of the periodic
//! checks over those topics.
//!
//! These passes are separate from the passes over loaded topics, which must not wait while a
//! million topics are loaded one after another.

use std::collections::{BTreeMap, BTreeSet};

use vela_base::invariant::subtract;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::TopicId;
use vela_log::idle::IdleTopic;

use super::loading::{self, TopicLoadWaiter};
use super::unloading::UNIT_BYTES;
use super::{Shard, ShardContext};
use crate::base::timers::{PeriodicCheckKind, ShardTimerAction};
use crate::context::EngineContext;
use crate::name::{TopicName, is_package_topic, split_stored};
use crate::topic::lifetime;
use crate::topic::lifetime::idle::{IdleTopicCheckResult, IdleTopicInfo, IdleTopicPolicies};
use crate::topic::residence::{IdleTopicPolicyTimestamps, seconds};

/// Maximum number of unloaded topics that a core's periodic checks, such as retention and expiry,
/// load per second.
const LOADS_PER_SECOND: u64 = 1000;
/// Number of unloaded topics that a periodic check, such as retention, loads before it pauses. The
/// check also pauses while four times as many loads are pending.
pub(super) const STEP_LOADS: usize = 16;
/// Number of unloaded topics that a periodic check, such as retention, examines in the time that
/// one loaded topic takes.
const RECORDS_PER_UNIT: usize = 4;
/// Minimum interval, in seconds, at which an unloaded topic is loaded for a periodic check that the
/// topic's in-memory summary cannot decide.
const RECHECK_SECONDS: u32 = 3600;
/// How long a periodic check's pass over the unloaded topics pauses while the shard is busy, in
/// milliseconds.
pub(super) const PAUSE_MS: u64 = 100;

/// A running or scheduled pass of a periodic check, such as retention or expiry, over the unloaded
/// topics.
struct IdleTopicCheckTask {
    /// When this pass over the unloaded topics runs next, in monotonic milliseconds.
    at: u64,
    /// The topic name at which the pass over the unloaded topics continues.
    next: String,
}

/// A shard's in-memory state about its unloaded (idle) topics, and the progress of periodic checks
/// over them.
#[derive(Default)]
pub(super) struct ShardIdleTopicState {
    notes: BTreeMap<TopicId, IdleTopicPolicyTimestamps>,
    notes_bytes: usize,
    /// Pairs of an unloaded topic and the hidden topic (companion) that stores its compacted view.
    pub(super) views: BTreeSet<(TopicId, TopicId)>,
    /// The time the shard first ran on this core, in monotonic seconds. A topic never counts as
    /// unused before that time.
    pub(super) attached: Option<u32>,
    /// The time the policies of unloaded topics last changed, in monotonic seconds.
    changed: u32,
    passes: BTreeMap<PeriodicCheckKind, IdleTopicCheckTask>,
    /// Whether the timer for loading topics with a replication backlog is set.
    pub(super) loads_behind: bool,
    /// The memory accounted to the policy timestamps that are kept for unloaded topics (`notes`).
    charge: Charge,
}

fn size(notes: &IdleTopicPolicyTimestamps) -> usize {
    2 * size_of::<IdleTopicPolicyTimestamps>() + size_of_val(&*notes.absences)
}

impl ShardIdleTopicState {
    pub(super) fn charge_to(&mut self, account: &Account) {
        self.charge = account.charge(Kind::IdleTopics, Owner::BROKER, 0);
    }

    pub(super) fn put_notes(&mut self, id: TopicId, notes: IdleTopicPolicyTimestamps) {
        if notes != IdleTopicPolicyTimestamps::default() {
            self.notes_bytes += size(&notes);
            self.charge.set_roughly(self.notes_bytes as u64);
            self.notes.insert(id, notes);
        }
    }

    pub(super) fn take_notes(&mut self, id: TopicId) -> IdleTopicPolicyTimestamps {
        let notes = self.notes.remove(&id);
        subtract!(
            self.notes_bytes,
            notes.as_ref().map_or(0, size),
            "bytes of notes"
        );
        self.charge.set_roughly(self.notes_bytes as u64);
        notes.unwrap_or_default()
    }

    fn companions(&self, id: TopicId) -> impl Iterator<Item = TopicId> {
        (self.views.range((id, 0)..=(id, TopicId::MAX))).map(|(_, companion)| *companion)
    }

    pub(super) fn take_companions(&mut self, id: TopicId) -> Vec<TopicId> {
        let companions = Vec::from_iter(self.companions(id));
        for companion in &companions {
            self.views.remove(&(id, *companion));
        }
        companions
    }

    /// Returns the time since which a topic is known to have had no client, in monotonic seconds.
    pub(super) fn since(&self, topic: &IdleTopic, now_ms: u64) -> u32 {
        topic.since().max(self.attached.unwrap_or(seconds(now_ms)))
    }
}

fn take_pass(shard: &mut Shard, check: PeriodicCheckKind) -> Option<IdleTopicCheckTask> {
    let pass = shard.idle.passes.remove(&check)?;
    shard
        .timers
        .cancel(pass.at, ShardTimerAction::IdleSweep(check));
    Some(pass)
}

fn plan_pass(shard: &mut Shard, check: PeriodicCheckKind, at: u64, next: String) {
    shard.timers.set(at, ShardTimerAction::IdleSweep(check));
    shard
        .idle
        .passes
        .insert(check, IdleTopicCheckTask { at, next });
}

/// Schedules a periodic check's pass over the unloaded topics to begin by `at`, unless it is
/// already running. `None` cancels the pass.
pub(super) fn plan(shard: &mut Shard, check: PeriodicCheckKind, at: Option<u64>) {
    let at = at.filter(|_| !shard.commits.idle().is_empty());
    match (take_pass(shard, check), at) {
        (Some(pass), Some(_)) if !pass.next.is_empty() => {
            plan_pass(shard, check, pass.at, pass.next)
        }
        (Some(pass), Some(at)) => plan_pass(shard, check, at.min(pass.at), pass.next),
        (None, Some(at)) => plan_pass(shard, check, at, String::new()),
        (_, None) => {}
    }
}

/// Schedules an early expiry check after the policies of unloaded topics have changed, so that a
/// new TTL applies promptly. The delay grows with the number of topics to batch changes, because a
/// pass visits them all.
pub(super) fn policies_changed(shard: &mut Shard, now_ms: u64) {
    shard.idle.changed = seconds(now_ms);
    let wait_ms = shard.commits.idle().len() as u64 / 50;
    plan(
        shard,
        PeriodicCheckKind::MessageExpiry,
        Some(now_ms + wait_ms),
    );
}

/// Whether background work that loads topics has to pause, because many loads are pending, or the
/// log is full or cannot be written.
pub(super) fn is_too_busy(shard: &Shard) -> bool {
    shard.loading.len() >= 4 * STEP_LOADS || shard.commits.log.is_full() || shard.commits.is_stuck()
}

/// Counts topics that a periodic check has loaded against the core's limit on loads per second.
/// Returns the time at which the check may continue, in monotonic milliseconds.
pub(super) fn pay_for_loads(cx: &mut ShardContext<'_>, loads: usize) -> u64 {
    if loads == 0 {
        return cx.now.ms;
    }
    let paid = &mut cx.common.idle_loads_paid_at;
    *paid = cx.now.ms.max(*paid) + loads as u64 * 1000 / LOADS_PER_SECOND;
    *paid
}

/// Begins or continues a periodic check's pass over the unloaded topics.
pub(super) fn sweep(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    check: PeriodicCheckKind,
    budget: &mut usize,
) {
    let from = take_pass(shard, check)
        .map(|pass| pass.next)
        .unwrap_or_default();
    let (Some(interval), now) = (cx.common.intervals.of_idle_topics(check), cx.now.ms) else {
        return;
    };
    if lifetime::pause(check, &cx.common.limits).is_some()
        || is_too_busy(shard)
        || (check == PeriodicCheckKind::CompactionThreshold && shard.unused.is_crowded(cx.engine))
    {
        return plan_pass(shard, check, now + PAUSE_MS, from);
    }
    let (due, next) = find_due(shard, cx, check, &from, budget);
    let resumes = pay_for_loads(cx, due.len());
    for (id, due) in due {
        loading::load_for(shard, cx, id, TopicLoadWaiter::Check(check, due));
    }
    match next {
        Some(next) => plan_pass(shard, check, resumes, next),
        None => plan(shard, check, Some(resumes.max(now + interval.max(1)))),
    }
}

/// Caches the retention, expiry and inactivity rules of the last visited unloaded topic, with its
/// namespace if the rules apply to the whole namespace.
#[derive(Default)]
struct TopicLifecyclePolicyCache<'a>(Option<&'a str>, Option<IdleTopicPolicies>);

impl<'a> TopicLifecyclePolicyCache<'a> {
    /// Returns the retention, expiry and inactivity rules for a topic, or `None` if its name is
    /// invalid. Such a topic is left untouched.
    fn of(
        &mut self,
        cx: &EngineContext,
        name: &'a str,
        work: &mut usize,
    ) -> Option<&IdleTopicPolicies> {
        let (namespace, local) = split_stored(name);
        let has_own = cx.metadata.has_policy_of(name) || is_package_topic(local);
        let shared = (!has_own).then_some(namespace);
        if shared.is_none() || shared != self.0 {
            *work += 2 * RECORDS_PER_UNIT;
            *self = TopicLifecyclePolicyCache(
                shared,
                Some(IdleTopicPolicies::of(cx, &TopicName::parse(name).ok()?)),
            );
        }
        self.1.as_ref()
    }
}

/// Returns the next unloaded topics for which a periodic check has work, and the topic name at
/// which to continue.
fn find_due(
    shard: &mut Shard,
    cx: &ShardContext<'_>,
    check: PeriodicCheckKind,
    from: &str,
    budget: &mut usize,
) -> (Vec<(TopicId, IdleTopicCheckResult)>, Option<String>) {
    let (state, commits, now) = (&mut shard.idle, &shard.commits, cx.now);
    let (mut found, mut next, mut work) = (Vec::new(), None, 0);
    let (mut last, mut offload, none) = (
        TopicLifecyclePolicyCache::default(),
        commits.offload,
        IdleTopicPolicyTimestamps::default(),
    );
    let outdated = state
        .changed
        .max(seconds(now.ms).saturating_sub(RECHECK_SECONDS));
    for record in commits.idle().names_from(from) {
        let (id, name) = (record.id(), record.name());
        if work > *budget * RECORDS_PER_UNIT || found.len() >= STEP_LOADS {
            next = Some(name.to_owned());
            break;
        }
        work += 1;
        let Some(rules) = last.of(cx.engine, name, &mut work) else {
            continue;
        };
        let has_entries = |id| {
            commits
                .companions
                .get(&id)
                .is_some_and(|it| it.ledgers.entries() > 0)
        };
        let summary = record.summary();
        let topic = IdleTopicInfo {
            summary,
            since: state.since(record, now.ms),
            notes: state.notes.get(&id).unwrap_or(&none),
            has_view: summary.is_compacted && state.companions(id).any(has_entries),
        };
        match rules.due(check, &topic, (cx.engine, commits), &mut offload, now) {
            IdleTopicCheckResult::No => {}
            IdleTopicCheckResult::Perhaps if *{ topic.notes.checked }.of(check) > outdated => {}
            due => {
                work += RECORDS_PER_UNIT
                    * (8 + summary.cursors as usize + record.weight() / UNIT_BYTES);
                found.push((id, due));
            }
        }
        let was_unused = topic.notes.unused_since.is_some();
        if check == PeriodicCheckKind::InactiveTopics
            && rules.unused_for_at_most(&topic).is_some() != was_unused
        {
            let mut notes = state.take_notes(id);
            notes.unused_since = (!was_unused).then_some(now.ms);
            state.put_notes(id, notes);
        }
    }
    shard.commits.offload = offload;
    *budget = budget.saturating_sub(work / RECORDS_PER_UNIT);
    (found, next)
}
