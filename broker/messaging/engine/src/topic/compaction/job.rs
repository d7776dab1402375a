//! One compaction of a topic. It runs as many passes as its number of keys requires, each when the
//! core's compaction scheduler allows it.

use vela_base::invariant::broken;
use vela_log::Position;

use super::TopicCompactionState;
use crate::admin::{AdminResponse, CompactionStatus};
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::compaction::{
    CompactedView, CompactionContext, CompactionPauseReason, CompactionRunState, SUBSCRIPTION,
    delete_companion,
};
use crate::context::EngineContext;
use crate::topic::consume::cursor;
use crate::topic::{Topic, TopicContext};

pub(super) struct CompactionJob {
    /// The end of the topic when the compaction was requested.
    target: Position,
    started_ms: Option<u64>,
    removed: u64,
    pass: Option<Box<CompactionRunState>>,
}

impl CompactionJob {
    /// Abandons the compaction and deletes its unfinished compacted view.
    pub(super) fn abandon(self, commits: &mut CommitLog) {
        if let Some(pass) = self.pass {
            delete_companion(commits, pass.new.companion);
        }
    }
}

/// Returns the refusal if a compaction of the topic cannot start now.
pub(crate) fn refusal(topic: &Topic) -> Option<AdminResponse> {
    if topic.sub_names.contains_key(SUBSCRIPTION) && super::subscription(topic).is_none() {
        return Some(AdminResponse::Conflict(format!(
            "A reader has the subscription name {SUBSCRIPTION}: close it"
        )));
    }
    let is_running = topic.compaction.as_ref().is_some_and(|it| it.job.is_some());
    is_running.then(|| AdminResponse::Conflict("Compaction already in progress".into()))
}

/// Queues a compaction of a topic up to its present end.
pub(crate) fn start(topic: &mut Topic, cx: &mut TopicContext<'_>) -> AdminResponse {
    if let Some(refusal) = refusal(topic) {
        return refusal;
    }
    super::ensure_subscription(topic, cx);
    let target = topic.last_readable();
    let compaction = topic.compaction.get_or_insert_default();
    compaction.status = CompactionStatus::Running;
    compaction.job = Some(CompactionJob {
        target,
        started_ms: None,
        removed: 0,
        pass: None,
    });
    cx.limits.compactor.enqueue(topic.key);
    topic.mark_dirty(cx.dirty);
    AdminResponse::Done
}

/// Ends the topic's compaction as failed, if it has one.
pub(crate) fn cancel(topic: &mut Topic, cx: &mut TopicContext<'_>, error: &str) {
    if topic
        .compaction
        .as_ref()
        .is_some_and(|own| own.job.is_some())
    {
        tracing::warn!(topic = %topic.name, error, "compaction failed; the topic keeps the view that it had");
        finish(topic, cx, CompactionStatus::Failed(error.to_owned()));
        cx.limits.compactor.remove(topic.key);
    }
}

/// Continues the compaction if it is this topic's turn in the core's compaction queue.
pub(super) fn poll(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let Some(budget) = cx.limits.compactor.budget_for(topic.key, cx.now) else {
        return;
    };
    match run_pass(topic, cx.engine, cx.commits, budget, cx.now) {
        Err(CompactionPauseReason::Budget) => cx.limits.compactor.pause(),
        Err(CompactionPauseReason::Write) => cx.limits.compactor.await_write(),
        Err(CompactionPauseReason::Read) => _ = cx.commits.readers.insert(topic.key),
        Err(CompactionPauseReason::Failed(error)) => cancel(topic, cx, &error),
        Ok(target) => {
            cx.limits.compactor.remove(topic.key);
            match topic.has_uncompacted(target) {
                // Go to the back of the core's compaction queue, so that other topics are compacted
                // between two passes of this job.
                true => cx.limits.compactor.enqueue(topic.key),
                false => finish(topic, cx, CompactionStatus::Succeeded),
            }
            let horizon = topic.view().map(|view| view.horizon);
            if let Some((sub, horizon)) = super::subscription(topic).zip(horizon) {
                cursor::advance(topic, cx, sub, horizon);
            }
        }
    }
}

/// Advances the current compaction pass as far as possible. When the pass completes, switches to
/// its compacted view and returns the job's target position.
fn run_pass(
    topic: &mut Topic,
    cx: &mut EngineContext,
    commits: &mut CommitLog,
    budget: &mut i64,
    now: Now,
) -> Result<Position, CompactionPauseReason> {
    let repaired = topic.view().is_some_and(|view| view.is_repaired(commits));
    let has_news = repaired || topic.has_uncompacted(topic.last_readable());
    let Some(TopicCompactionState {
        view,
        job: Some(job),
        meters,
        ..
    }) = topic.compaction.as_deref_mut()
    else {
        broken!("{} is queued for compaction without a job", topic.name);
        return Err(CompactionPauseReason::Budget);
    };
    job.started_ms.get_or_insert(now.ms);
    if let Some((_, text)) = commits.compaction_refusal() {
        return Err(CompactionPauseReason::Failed(text.into()));
    }
    let mut step = CompactionContext {
        commits,
        topic: &topic.state,
        meters,
        now,
    };
    let pass = match &mut job.pass {
        Some(pass) => pass,
        None if !has_news => return Ok(job.target),
        none => {
            let keeps_deletions = crate::topic::segment::has_parents(cx, &topic.name);
            let pass = CompactionRunState::begin(&mut step, *view, job.target, keeps_deletions, cx);
            none.insert(Box::new(pass.map_err(CompactionPauseReason::Failed)?))
        }
    };
    pass.advance(&mut step, budget)?;
    job.removed += pass.removed();
    if let batches @ 1.. = pass.unopened() {
        let subject = format_args!("{batches} batches of {}", topic.name);
        cx.counters
            .lapses
            .report(DroppedGuaranteeReason::CompactionBatches, subject, now);
    }
    // A crash may cut the log after any record, so the new compacted view is stored before the old
    // one or any ledger is deleted.
    let state = topic.state.change(&mut commits.checkpoint);
    CompactedView::store(Some(&pass.new), commits, state);
    if let Some(old) = view.replace(pass.new) {
        delete_companion(commits, old.companion);
    }
    job.pass = None;
    Ok(job.target)
}

fn finish(topic: &mut Topic, cx: &mut TopicContext<'_>, status: CompactionStatus) {
    let (compaction, now) = (topic.compaction.get_or_insert_default(), cx.now);
    let stats = &mut compaction.stats;
    if let Some(job) = compaction.job.take() {
        stats.last_duration_ms = now.ms.saturating_sub(job.started_ms.unwrap_or(now.ms));
        stats.duration_ms += stats.last_duration_ms;
        stats.last_removed = job.removed;
        stats.removed += job.removed;
        job.abandon(cx.commits);
    }
    if status == CompactionStatus::Succeeded {
        stats.succeeded += 1;
        stats.last_succeeded_ms = now.wall_ms;
    } else {
        stats.failed += 1;
        stats.last_failed_ms = now.wall_ms;
    }
    compaction.status = status;
}
