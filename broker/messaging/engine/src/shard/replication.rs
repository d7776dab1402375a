//! A shard's part in geo-replication: it loads the idle topics whose replicators have a backlog, so that those ask for
//! readers. Such topics exist after a start or a take-over, and while the pump has no room for more.

use vela_log::TopicId;

use super::idle::{self, PAUSE_MS, STEP_LOADS};
use super::loading::{self, Waiter};
use super::{Shard, ShardContext};
use crate::admin::replication::Report;
use crate::timers::Timer;
use crate::topic::replication::reading::{self, REPEAT_MS};

/// Has a pass over those topics begin at this time, unless there are none, or one is planned or running.
pub(super) fn plan(shard: &mut Shard, at: u64) {
    let behind = shard.commits.idle_totals.behind();
    if !behind.is_empty() && !std::mem::replace(&mut shard.idle.loads_behind, true) {
        shard.timers.set(at, Timer::LoadBehind(0));
    }
}

/// Begins or continues that pass.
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
        return shard.timers.set(now + PAUSE_MS, Timer::LoadBehind(from));
    }
    let mut behind = shard.commits.idle_totals.behind().range(from..);
    let (due, next) = (
        Vec::from_iter(behind.by_ref().take(STEP_LOADS)),
        behind.next(),
    );
    let resumes = idle::pay_for_loads(cx, due.len());
    // A load takes as long as some timers do.
    *budget = budget.saturating_sub(8 * due.len());
    for id in due {
        loading::load_for(shard, cx, id, Waiter::Replicators);
    }
    match next {
        Some(next) => shard.timers.set(resumes, Timer::LoadBehind(next)),
        None => {
            shard.idle.loads_behind = false;
            plan(shard, resumes + REPEAT_MS);
        }
    }
}

/// Hands a report of the pump to its topic. An idle topic keeps none.
pub(crate) fn report(shard: &mut Shard, cx: &mut ShardContext<'_>, report: Report) {
    if let Some(key) = shard.topics.named(&report.topic) {
        shard.with_topic(cx, key, |topic, cx| reading::report(topic, cx, report));
    }
}
