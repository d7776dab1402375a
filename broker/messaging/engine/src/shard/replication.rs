//! A shard's part in geo-replication: it loads the unloaded topics whose replicators have a
//! backlog, so that they resume sending. Such topics exist after startup or the takeover of a shard
//! from another broker, and while the replication sender (pump) is at capacity.

use vela_log::TopicId;

use super::idle::{self, PAUSE_MS, STEP_LOADS};
use super::loading::{self, TopicLoadWaiter};
use super::{Shard, ShardContext};
use crate::admin::replication::ReplicatorStatusReport;
use crate::base::timers::ShardTimerAction;
use crate::topic::replication::reading::{self, REPEAT_MS};

/// Schedules a pass at time `at` that loads the topics with a replication backlog, unless there are
/// none or a pass is already scheduled.
pub(super) fn plan(shard: &mut Shard, at: u64) {
    let behind = shard.commits.idle_totals.behind();
    if !behind.is_empty() && !std::mem::replace(&mut shard.idle.loads_behind, true) {
        shard.timers.set(at, ShardTimerAction::LoadBehind(0));
    }
}

/// Begins or continues loading the unloaded topics that have a replication backlog, starting at
/// topic id `from`.
pub(super) fn load_behind(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    from: TopicId,
    budget: &mut usize,
) {
    let now = cx.now.ms;
    if idle::is_too_busy(shard)
        || cx.common.limits.wanted.is_full()
        || shard.unused.is_crowded(cx.engine)
    {
        return shard
            .timers
            .set(now + PAUSE_MS, ShardTimerAction::LoadBehind(from));
    }
    let mut behind = shard.commits.idle_totals.behind().range(from..);
    let (due, next) = (
        Vec::from_iter(behind.by_ref().take(STEP_LOADS)),
        behind.next(),
    );
    let resumes = idle::pay_for_loads(cx, due.len());
    // Loading a topic costs about as much time as running eight timers, which are the unit of
    // `budget`.
    *budget = budget.saturating_sub(8 * due.len());
    for id in due {
        loading::load_for(shard, cx, id, TopicLoadWaiter::Replicators);
    }
    match next {
        Some(next) => shard
            .timers
            .set(resumes, ShardTimerAction::LoadBehind(next)),
        None => {
            shard.idle.loads_behind = false;
            plan(shard, resumes + REPEAT_MS);
        }
    }
}

/// Passes a status report from the replication sender to its topic. Reports for unloaded topics are
/// dropped.
pub(crate) fn report(shard: &mut Shard, cx: &mut ShardContext<'_>, report: ReplicatorStatusReport) {
    if let Some(key) = shard.topics.named(&report.topic) {
        shard.with_topic(cx, key, |topic, cx| reading::report(topic, cx, report));
    }
}
