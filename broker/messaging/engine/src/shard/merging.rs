//! A shard's part in the background jobs that sort the log into tables and merge them: iterating
//! over its topics on behalf of the [`SortedTableJobScheduler`](crate::commit::SortedTableJobScheduler).

use vela_base::invariant::subtract;
use vela_limiter::Reason;
use vela_log::sorted::BackgroundIoResult;
use vela_log::wal::{OffloadState, WalError};
use vela_log::{Position, TopicId};

use super::damage::DamagedDataLocation;
use super::storage::first_id;
use super::{Shard, ShardContext, loading};
use crate::commit::EntryIndexScanState;
use crate::topic::lifetime::{offload, retention};

/// Approximate number of extents (a topic's consecutive entries in one log block) that a core's
/// shards scan or drop from their in-memory entry indexes per event loop iteration. The other costs
/// in this file use the same unit. A scan handles runs of similar extents at a fraction of that cost.
const STEP_EXTENTS: usize = 16_384;
/// Minimum number of in-memory entry index items that a shard may scan or drop in one step, when
/// other shards have used up the core's budget.
const STEP_EXTENTS_MIN: usize = 2048;
/// For each this many unloaded topics whose state is in memory, a scan of the in-memory entry index
/// may do [`STEP_EXTENTS`] work per step, up to [`HASTE_MAX`] times that.
const HASTE_TOPICS: usize = 4096;
const HASTE_MAX: usize = 8;
/// The fixed cost of visiting a topic in a scan of the in-memory entry index, counted in index
/// items (extents), in addition to the topic's own items.
const TOPIC_EXTENTS: usize = 96;
/// The cost of each subscription of a topic that a scan of the in-memory entry index visits,
/// counted in index items. The cost doubles for an unloaded topic.
const SUBSCRIPTION_EXTENTS: usize = 8;
/// The additional cost of visiting an unloaded topic in a scan of the in-memory entry index,
/// counted in index items, plus one per [`PACKED_BYTES`] of its state.
const PACKED_EXTENTS: usize = 160;
const PACKED_BYTES: usize = 8;
/// The cost of modifying an unloaded topic's compact state, as a multiple of the cost of reading
/// it.
const REPACK_FACTOR: usize = 3;
/// The fixed cost of a scan of the in-memory entry index (survey), counted in index items, in
/// addition to the cost of its topics.
const SURVEY_EXTENTS: usize = 1024;

impl Shard {
    /// Handles the result of background work, such as a disk read, a sort of the log into a table,
    /// or a table merge.
    pub(crate) fn work_done(&mut self, cx: &mut ShardContext<'_>, done: BackgroundIoResult) {
        match done {
            BackgroundIoResult::Read {
                topic,
                target,
                result,
            } => {
                subtract!(self.requests, 1, "requests of a shard");
                cx.engine.counters.cold_reads += 1;
                match self.commits.log.on_query_result(topic, target, result) {
                    Ok(()) => {}
                    Err(error @ WalError::Corrupt { .. }) => {
                        self.note_damage(
                            cx,
                            DamagedDataLocation::Sorted(topic, target),
                            &error.to_string(),
                        );
                    }
                    Err(error) => self.read_failed(cx, &error),
                }
                self.wake_completed_reads();
            }
            BackgroundIoResult::Ranges { from, result } => {
                subtract!(self.requests, 1, "requests of a shard");
                // Fall back to reading the whole log block. That read reports the error if it
                // persists.
                let result = result.inspect_err(|error| {
                    tracing::debug!(shard = self.commits.number, %error, "a block is read whole");
                });
                self.commits.log.ranges_read(from, result.ok());
                self.wake_completed_reads();
            }
            BackgroundIoResult::Loaded { load, result } => {
                subtract!(self.requests, 1, "requests of a shard");
                cx.engine.counters.cold_reads += 1;
                if let Some(outcome) = self.commits.loaded(&load, result) {
                    loading::topic_read(self, cx, load.topic.id(), outcome);
                }
            }
            BackgroundIoResult::Sorted(outcome) => {
                self.merger.job_ended(true, outcome);
                self.merge(cx);
            }
            BackgroundIoResult::Merged(outcome) => {
                self.merger.job_ended(false, outcome);
                self.merge(cx);
            }
        }
    }

    /// Handles an offload progress report from the shard's log.
    pub(crate) fn offload_changed(&mut self, cx: &mut ShardContext<'_>, state: OffloadState) {
        if self.commits.offload.state.replace(state).is_none() {
            self.merger.request_survey();
        }
        if state.sort_through > 0 {
            self.merger.hurry(&mut self.commits, state.sort_through);
        }
        self.merge(cx);
    }

    /// Stops the background jobs that write and merge sorted tables, because the broker is shutting
    /// down.
    pub(crate) fn stop_merging(&mut self, cx: &mut ShardContext<'_>) {
        self.apply_sort(&mut { usize::MAX });
        self.merger.stop(&mut self.commits);
        self.release_sessions(cx);
    }

    pub(super) fn merge_if_due(&mut self, cx: &mut ShardContext<'_>) {
        if self.merger.next_wakeup().is_some_and(|at| at <= cx.now.ms) {
            self.merge(cx);
        } else if (self.commits.index.next_wakeup()).is_some_and(|at| at <= cx.now.ms) {
            self.release_sessions(cx);
        }
    }

    /// Runs one bounded step of the scheduler that sorts the log into tables, merges tables and
    /// deletes files.
    pub(super) fn merge(&mut self, cx: &mut ShardContext<'_>) {
        if self.commits.is_broken() {
            // The in-memory entry index of a failed shard may have dropped entries that the log on
            // disk still needs.
            self.merger.stop(&mut self.commits);
        }
        if self.merger.is_stopped() {
            return;
        }
        if !self.is_draining() {
            let now = cx.now;
            self.merger
                .check(&mut self.commits, &cx.engine.settings, now);
            if !self.merger.is_applying() {
                self.verify_purge(cx);
                self.merger.take_outcomes(&mut self.commits, cx.engine, now);
            }
            let granted = (STEP_EXTENTS * self.haste())
                .saturating_sub(cx.common.merge_work)
                .max(STEP_EXTENTS_MIN);
            let mut budget = granted;
            self.apply_sort(&mut budget);
            // Loop, because one scan of the in-memory entry index may choose the log blocks to sort
            // into a table, and the next scan must then collect their entries.
            while budget > 0
                && self
                    .merger
                    .begin_survey(&mut self.commits, &cx.engine.settings)
            {
                budget = budget.saturating_sub(SURVEY_EXTENTS);
                self.continue_survey(cx, &mut budget);
            }
            cx.common.merge_work += granted - budget;
        }
        self.merger
            .end_step(&mut self.commits, &cx.engine.settings, cx.now);
        self.commits.reserve_checkpoint(&cx.engine.account);
        self.release_sessions(cx);
    }

    /// Returns the multiplier for the work budget of one step of scanning the in-memory entry
    /// index. A scan visits all unloaded topics whose state is in memory, and starts at most one
    /// job that moves such state to disk. So with a fixed budget, the more topics were waiting, the
    /// more slowly they would be stored.
    fn haste(&self) -> usize {
        (self.commits.idle().packed() / HASTE_TOPICS).clamp(1, HASTE_MAX)
    }

    /// Discards a finished merge of sorted tables if it removed acknowledged entries that may be
    /// needed again by now.
    fn verify_purge(&mut self, cx: &ShardContext<'_>) {
        let holds = |id: &TopicId| {
            // Without the topic in memory, its retention is not known.
            self.topics.logged().get(id).is_some_and(|key| {
                let through =
                    retention::purgeable(&self.topics[*key], &self.commits, cx.engine, cx.now);
                self.commits.purge.holds(*id, through)
            })
        };
        if !self.merger.purged().iter().all(holds) {
            self.merger.discard_merge(&mut self.commits, cx.now);
            self.merger.plan_check(&cx.engine.settings, cx.now);
        }
    }

    /// Resumes the sessions that were throttled by a full log or a large in-memory entry index, if
    /// capacity is available again.
    pub(super) fn release_sessions(&mut self, cx: &mut ShardContext<'_>) {
        if self.is_draining() {
            self.commits.index.lift_bound();
        }
        for session in self.commits.take_released(cx.now.ms) {
            cx.engine
                .unthrottle_connection(session, Reason::PendingBytes);
        }
    }

    /// Updates the topics after a background job has written a sorted table or a catalog file of
    /// unloaded topics, within about `budget` work units. Entries that are now in a sorted table
    /// are dropped from the in-memory entry index.
    pub(super) fn apply_sort(&mut self, budget: &mut usize) {
        while *budget > 0
            && let Some((id, through, sort)) = self.merger.next_unapplied()
        {
            let commits = &mut self.commits;
            let state = match self.topics.logged().get(&id).copied() {
                Some(key) => Some(&mut self.topics[key].state),
                // Not a loaded topic: it may be the storage of a compacted view, unloaded, or
                // deleted.
                None => commits.companions.get_mut(&id),
            };
            let ledgers = state.map(|state| &mut state.change(&mut commits.checkpoint).ledgers);
            let dropped = match ledgers {
                Some(ledgers) => ledgers.sort_through(through, sort),
                None => commits.sort_idle(id, through, sort),
            };
            commits.index.remove(dropped);
            *budget = budget.saturating_sub(dropped + self.cost_of(id, REPACK_FACTOR));
        }
        while *budget > 0 && self.commits.take_in_stored() {
            *budget = budget.saturating_sub(PACKED_EXTENTS);
        }
    }

    /// Returns the work units that a scan of the in-memory entry index spends on a topic, excluding
    /// its index items. The cost of decoding an unloaded topic is multiplied by `factor`.
    fn cost_of(&self, id: TopicId, factor: usize) -> usize {
        let Some(idle) = self.commits.idle().get(id) else {
            let key = self.topics.logged().get(&id);
            let subscriptions = key.map_or(0, |key| self.topics[*key].subscription_count());
            return TOPIC_EXTENTS + SUBSCRIPTION_EXTENTS * subscriptions;
        };
        let subscriptions = 2 * SUBSCRIPTION_EXTENTS * idle.summary().cursors as usize;
        TOPIC_EXTENTS + factor * (PACKED_EXTENTS + idle.weight() / PACKED_BYTES + subscriptions)
    }

    fn continue_survey(&mut self, cx: &mut ShardContext<'_>, budget: &mut usize) {
        let Some(mut survey) = self.merger.survey.take() else {
            return;
        };
        let is_complete = loop {
            let next = first_id(&self.topics, &self.commits.companions, survey.topics.start);
            let idle = self.commits.first_to_survey(survey.topics.start);
            let next = next.into_iter().chain(idle).min();
            match next.filter(|id| survey.topics.contains(id)) {
                Some(id) if *budget > 0 => {
                    let work = self.survey_topic(cx, &mut survey, id);
                    *budget = budget.saturating_sub(work + self.cost_of(id, 1));
                    survey.topics.start = id + 1;
                }
                next => break next.is_none(),
            }
        };
        if self.commits.is_broken() {
            *budget = 0;
            return;
        }
        self.merger.survey = Some(survey);
        if is_complete {
            self.merger.end_survey(&mut self.commits, cx.engine, cx.now);
        }
    }

    /// Adds one topic to the scan of the in-memory entry index (survey). Returns the work done, in
    /// the unit of [`STEP_EXTENTS`].
    fn survey_topic(
        &mut self,
        cx: &ShardContext<'_>,
        survey: &mut EntryIndexScanState,
        id: TopicId,
    ) -> usize {
        if let Some(idle) = self.commits.idle().get(id) {
            // The topic's state must be in memory, because no topic's state moves to a catalog file
            // on disk while a scan of the entry index is running.
            let Some(state) = idle.state() else {
                self.commits.stop_for("a survey lacks the state of a topic");
                return 0;
            };
            return survey.visit_packed(id, &state.ledgers, Position::EARLIEST);
        }
        let Some(key) = self.topics.logged().get(&id).copied() else {
            let companion = self.commits.companions.get(&id);
            return companion.map_or(0, |it| survey.visit(id, &it.ledgers, Position::EARLIEST));
        };
        let topic = &mut self.topics[key];
        let (consumed, before) = (
            retention::consumed(topic, &self.commits, cx.engine, cx.now),
            topic.state.ledgers.extents(),
        );
        if survey.trims() {
            retention::trim_consumed(topic, &mut self.commits, cx.engine, consumed);
        }
        if self.commits.may_purge(&topic.state, cx.now.ms) {
            let through = retention::purgeable(topic, &self.commits, cx.engine, cx.now);
            survey.allow_purge(&topic.state, through, &mut self.commits, cx.now.ms);
        }
        offload::check(topic, &mut self.commits, cx.engine, cx.now);
        let lagging = survey.lagging;
        let work = survey.visit(id, &topic.state.ledgers, consumed);
        topic.has_unsorted_backlog = survey.lagging > lagging;
        work + before.saturating_sub(topic.state.ledgers.extents())
    }
}
