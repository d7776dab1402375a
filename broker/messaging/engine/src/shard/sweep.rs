//! Incremental work on many topics, a bounded part per event loop iteration: periodic checks, and
//! applying changed policies.

use std::collections::BTreeMap;

use super::{Shard, ShardContext, idle, loading};
use crate::base::keys::{SlabKey, TopicKey};
use crate::base::timers::{PeriodicCheckKind, ShardTimerAction};
use crate::commit::full_disk::PATIENCE_MS;
use crate::context::EngineContext;
use crate::metadata::BacklogQuotaLimits;
use crate::name::{SEGMENT_SCHEME, TopicDomain};
use crate::topic::lifetime::{self, PeriodicTopicCheckOutcome};

/// Maximum number of topic name ranges with pending policy changes per shard. Beyond that, policies
/// are reapplied to all topics of the shard.
const MAX_STALE_RANGES: usize = 1024;
/// Number of subscriptions that a periodic check, such as expiry, examines in the time that one
/// topic takes.
const SUBSCRIPTIONS_PER_UNIT: usize = 8;

/// The interval, in milliseconds, of each periodic check over the topics that some setting or
/// policy needs.
#[derive(Clone, Default, Eq, PartialEq, Debug)]
pub(crate) struct PeriodicCheckIntervals {
    by_check: BTreeMap<PeriodicCheckKind, u64>,
    /// Whether any backlog quota is configured. If not, the quota check visits no topic.
    has_quotas: bool,
}

impl PeriodicCheckIntervals {
    pub(super) fn of_idle_topics(&self, check: PeriodicCheckKind) -> Option<u64> {
        let interval = self.by_check.get(&check).copied();
        interval.filter(|_| check != PeriodicCheckKind::BacklogQuota || self.has_quotas)
    }

    pub(crate) fn new(cx: &EngineContext) -> Self {
        let wanted = PeriodicCheckKind::ALL
            .into_iter()
            .filter_map(|check| Some((check, lifetime::interval(check, cx)?)));
        PeriodicCheckIntervals {
            by_check: wanted.collect(),
            has_quotas: BacklogQuotaLimits::of(&cx.settings.policies).is_limited()
                || cx
                    .metadata
                    .any_policy(|it| BacklogQuotaLimits::set_by(it).is_limited()),
        }
    }
}

/// The topics affected by a policy change, as half-open ranges of full topic names.
#[derive(Clone, Debug)]
pub(crate) struct PolicyChangeScope(Vec<(String, String)>);

fn with_prefix(prefix: String) -> (String, String) {
    let end = format!("{prefix}{}", char::MAX);
    (prefix, end)
}

impl PolicyChangeScope {
    pub(crate) fn all() -> Self {
        PolicyChangeScope(vec![with_prefix(String::new())])
    }

    /// Returns the scope that covers all topics of `tenant/namespace`, or of `tenant`.
    pub(crate) fn namespace(namespace: &str) -> Self {
        let prefixes = TopicDomain::ALL.map(|domain| domain.prefix(namespace));
        let segments = format!("{SEGMENT_SCHEME}{namespace}/");
        PolicyChangeScope(
            prefixes
                .into_iter()
                .chain([segments])
                .map(with_prefix)
                .collect(),
        )
    }

    /// Returns the scope that covers a topic and its partitions or scalable topic segments.
    pub(crate) fn topic(name: &str) -> Self {
        let segments = name
            .strip_prefix("persistent://")
            .map(|path| with_prefix(format!("{SEGMENT_SCHEME}{path}/")));
        let own = [
            (name.to_owned(), format!("{name}\0")),
            with_prefix(format!("{name}-partition-")),
        ];
        PolicyChangeScope(own.into_iter().chain(segments).collect())
    }
}

/// A running or scheduled pass of a periodic check, such as retention or expiry, over the shard's
/// loaded topics.
#[derive(Default, Debug)]
struct PeriodicCheckTask {
    /// When this pass over the loaded topics runs next, in monotonic milliseconds.
    at: u64,
    /// The index, in the shard's table of loaded topics, of the next topic to check.
    slot: usize,
    began_ms: Option<u64>,
}

#[derive(Default, Debug)]
pub(super) struct PeriodicCheckScheduler {
    passes: BTreeMap<PeriodicCheckKind, PeriodicCheckTask>,
    /// The topic name ranges whose policies have changed, keyed by the end of each range.
    stale: BTreeMap<String, PolicyChangeApplyProgress>,
}

/// A range of topic names to which changed policies are being applied.
#[derive(Debug)]
struct PolicyChangeApplyProgress {
    /// The topic name at which applying the policies continues.
    next: String,
    /// The name at which to start over after finishing, because the policies changed again
    /// meanwhile. Restarting immediately would starve the last topics while changes keep arriving.
    again: Option<String>,
}

impl PeriodicCheckScheduler {
    pub(super) fn has_stale_topics(&self) -> bool {
        !self.stale.is_empty()
    }
}

impl Shard {
    /// Schedules the periodic topic checks and the background storage jobs, after settings or
    /// policies have changed. An empty shard has no timers.
    pub(crate) fn schedule(&mut self, cx: &mut ShardContext<'_>) {
        self.note_full_disk(cx);
        for check in PeriodicCheckKind::ALL {
            let pass = self.take_pass(check);
            let at = self.next_pass_at(cx, check);
            let at = at.map(|at| pass.as_ref().map_or(at, |pass| pass.at.min(at)));
            if let Some(at) = at {
                self.plan_pass(check, at, pass.unwrap_or_default());
            }
            idle::plan(self, check, at);
        }
        if self.commits.log.committed() > 0 {
            self.merger.plan_check(&cx.engine.settings, cx.now);
        }
    }

    fn next_pass_at(&self, cx: &ShardContext<'_>, check: PeriodicCheckKind) -> Option<u64> {
        let mut interval = *cx.common.intervals.by_check.get(&check)?;
        if check == PeriodicCheckKind::Retention && self.commits.disk.is_full() {
            interval = interval.min(PATIENCE_MS);
        }
        let has_topics = !self.topics.is_empty() || !self.commits.idle().is_empty();
        has_topics.then(|| cx.now.ms.saturating_add(interval))
    }

    pub(super) fn restart_pass(
        &mut self,
        cx: &mut ShardContext<'_>,
        check: PeriodicCheckKind,
        budget: &mut usize,
    ) {
        self.take_pass(check);
        self.sweep(cx, check, budget);
    }

    fn take_pass(&mut self, check: PeriodicCheckKind) -> Option<PeriodicCheckTask> {
        let pass = self.sweep.passes.remove(&check)?;
        self.timers.cancel(pass.at, ShardTimerAction::Sweep(check));
        Some(pass)
    }

    fn plan_pass(&mut self, check: PeriodicCheckKind, at: u64, pass: PeriodicCheckTask) {
        self.timers.set(at, ShardTimerAction::Sweep(check));
        self.sweep
            .passes
            .insert(check, PeriodicCheckTask { at, ..pass });
    }

    /// Starts a periodic check now, ahead of its schedule.
    pub(crate) fn check_now(&mut self, cx: &ShardContext<'_>, check: PeriodicCheckKind) {
        self.timers.set(cx.now.ms, ShardTimerAction::Sweep(check));
        idle::plan(self, check, Some(cx.now.ms));
    }

    /// Applies a periodic check, such as retention or message expiry, to a loaded topic.
    pub(super) fn check_topic(
        &mut self,
        cx: &mut ShardContext<'_>,
        key: TopicKey,
        check: PeriodicCheckKind,
    ) {
        let (topics, mut context) = self.split(cx);
        match lifetime::check(&mut topics[key], &mut context, check) {
            PeriodicTopicCheckOutcome::Keep => {}
            PeriodicTopicCheckOutcome::Delete => self.delete_topic(cx, key, None),
            PeriodicTopicCheckOutcome::DeleteWithoutSchema => self.delete_without_schema(cx, key),
            PeriodicTopicCheckOutcome::Close => self.remove_topic(cx, key, Vec::new()),
        }
    }

    /// Begins or continues a periodic check's pass over the loaded topics. Each topic costs one
    /// unit of `budget`, plus more for its subscriptions.
    pub(super) fn sweep(
        &mut self,
        cx: &mut ShardContext<'_>,
        check: PeriodicCheckKind,
        budget: &mut usize,
    ) {
        let mut pass = self.take_pass(check).unwrap_or_default();
        if check == PeriodicCheckKind::Retention && self.note_full_disk(cx) {
            idle::plan(self, check, Some(cx.now.ms));
        }
        let began_ms = *pass.began_ms.get_or_insert(cx.now.ms);
        let visits = check != PeriodicCheckKind::BacklogQuota || cx.common.intervals.has_quotas;
        while visits && let Some(key) = self.topics.next_from_slot(pass.slot) {
            if let Some(pause) =
                lifetime::pause(check, &cx.common.limits).or((*budget == 0).then_some(0))
            {
                return self.plan_pass(check, cx.now.ms + pause, pass);
            }
            let units = 1 + self.topics[key].subscription_count() / SUBSCRIPTIONS_PER_UNIT;
            (pass.slot, *budget) = (key.slot.slot() + 1, budget.saturating_sub(units));
            self.check_topic(cx, key, check);
        }
        if check == PeriodicCheckKind::BacklogQuota {
            cx.common
                .quota_checks
                .record(cx.now.ms.saturating_sub(began_ms));
        }
        if check == PeriodicCheckKind::Retention && self.commits.disk.is_full() {
            // Schedule a check for merges of sorted tables, because a shard without writes would
            // otherwise never look for acknowledged entries to remove.
            self.merger.plan_check(&cx.engine.settings, cx.now);
        }
        if let Some(at) = self.next_pass_at(cx, check) {
            self.plan_pass(check, at.max(cx.now.ms + 1), PeriodicCheckTask::default());
        }
    }

    /// Whether the shard has a topic in `scope`.
    pub(crate) fn is_concerned(&self, scope: &PolicyChangeScope) -> bool {
        let has_topic = |(from, end): &(String, String)| {
            self.names_from(from)
                .next()
                .is_some_and(|name| *name < **end)
        };
        scope.0.iter().any(has_topic)
    }

    /// Notes that the policies of the topics in `scope` have changed.
    pub(crate) fn policies_changed(&mut self, scope: &PolicyChangeScope, now_ms: u64) {
        let has_idle_topic = |(from, end): &(String, String)| {
            let first = self.commits.idle().names_from(from).next();
            first.is_some_and(|topic| *topic.name() < **end)
        };
        if scope.0.iter().any(has_idle_topic) {
            idle::policies_changed(self, now_ms);
        }
        self.invalidate(scope);
    }

    /// Schedules reapplying policies to the loaded topics in `scope`. Unloaded topics get their
    /// policies when they are loaded.
    pub(crate) fn invalidate(&mut self, scope: &PolicyChangeScope) {
        if !self.is_concerned(scope) {
            return;
        }
        let stale = &mut self.sweep.stale;
        let mut ranges = scope.0.clone();
        if stale.len() >= MAX_STALE_RANGES {
            ranges = PolicyChangeScope::all().0;
            stale.retain(|end, _| ranges.iter().any(|(_, all)| all == end));
        }
        for (from, end) in ranges {
            let range = stale
                .entry(end)
                .or_insert_with(|| PolicyChangeApplyProgress {
                    next: from.clone(),
                    again: None,
                });
            range.again = (range.next != from).then_some(from);
        }
    }

    /// Loads the queued large topics, and applies changed policies. Each topic and each
    /// subscription costs one unit of `budget`.
    pub(crate) fn apply_policies(&mut self, cx: &mut ShardContext<'_>, budget: &mut usize) {
        if self.loading.has_work() {
            loading::unpack_heavy(self, cx, budget);
        }
        while *budget > 0
            && !self.is_draining()
            && let Some((end, range)) = self.sweep.stale.pop_first()
        {
            let (mut keys, mut next, mut again) = (Vec::new(), None, range.again);
            let names = self.topics.names_from(&range.next);
            for (name, key) in names.take_while(|(name, _)| ***name < *end) {
                if *budget == 0 {
                    next = Some(name.to_string());
                    break;
                }
                *budget = budget.saturating_sub(1 + self.topics[key].subscription_count());
                keys.push(key);
            }
            if let Some(next) = next.or_else(|| again.take()) {
                self.sweep
                    .stale
                    .insert(end, PolicyChangeApplyProgress { next, again });
            }
            for key in keys {
                self.with_topic(cx, key, |topic, cx| topic.apply_policies(cx));
            }
        }
    }
}
