//! Decides when a shard sorts its log into on-disk tables, merges those tables, and deletes
//! unneeded files.
//!
//! Every decision is based on a scan of the shard's in-memory entry index
//! ([`EntryIndexScanState`]). Job results are applied only between two scans, so each scan sees a
//! consistent set of tables. The actions that follow a scan are in [`decisions`].

mod catalogs;
mod decisions;
mod intake;
mod job_slot;
mod small_sorts;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use vela_base::invariant::{broken, invariant};
use vela_log::block::PAGE;
use vela_log::sorted::policy::FAN_IN;
use vela_log::sorted::{
    BlockOffsetInFile, FirstRetainedPositionMap, ShardFileId, SortedTableJobReport,
    SortedTablesChange,
};
use vela_log::wal::{WalError, WalSegment};
use vela_log::{LogRecord, Position, TopicId};

use self::job_slot::BackgroundStorageJobState;
use super::CommitLog;
use super::health::SortedTableStats;
use super::retired::PendingFileDeletions;
use super::survey::{EntryIndexScanState, InMemoryEntryIndexStats, SortedTableBuildPlan};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::context::settings::Settings;

/// Delay before a failed background job (sorting the log into a table, or merging tables) is retried, in milliseconds.
const RETRY_MS: u64 = 5000;
/// Delay before a background job that writes or merges sorted tables tries a damaged file again, in
/// milliseconds.
const STUCK_MS: u64 = 3_600_000;
/// Maximum number of log blocks that the first background sort job after startup turns into a sorted table.
const FIRST_WINDOW: u64 = 4096;
/// The newest `1 / RECENT_SHARE` of the unsorted log blocks are too new to indicate a backlog.
const RECENT_SHARE: u64 = 16;
/// Number of consecutive background jobs on sorted tables that fail with a disk error, after which
/// the next job treats an unreadable sector as damage.
const ERRORS_MAX: u32 = 12;
/// Number of sorted tables at which new sort jobs, which would add more, wait for the running table merge to finish.
const TABLES_MAX: usize = 1024;

/// Schedules one shard's background jobs that sort the log into on-disk tables and merge those tables. Moves between
/// cores with the shard, including running jobs. Times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct SortedTableJobScheduler {
    /// Closed log segments that a checkpoint covers. Only the message entries in these segments are
    /// still needed.
    segments: Vec<WalSegment>,
    /// Total bytes of the log segments not covered by the last checkpoint, when that checkpoint completed.
    uncovered: u64,
    /// The last log block covered by the last checkpoint.
    checkpointed: u64,
    retired: PendingFileDeletions,
    /// The running scan of the shard's in-memory entry index.
    pub(crate) survey: Option<EntryIndexScanState>,
    wants_survey: bool,
    /// Whether the next scan of the in-memory entry index (survey) also looks for reclaimable space in the sorted
    /// tables.
    seeks_waste: bool,
    step_at: Option<u64>,
    check_at: Option<u64>,
    /// The last committed log block at each of the last three periodic checks, oldest first. Blocks up to the first
    /// value are *aged*, meaning old enough to sort into tables. Most entries of younger blocks are consumed before
    /// they need sorting.
    checks: [u64; 3],

    intake: intake::LogGrowthRate,
    sort: BackgroundStorageJobState,
    small_sorts: small_sorts::SmallSortedTableWriteDeadline,
    /// The log blocks that the running job is sorting into a table, and the oldest block that the
    /// in-memory entry index refers to and that the job does not include.
    sorting: Option<(RangeInclusive<u64>, u64)>,
    /// When the running sort began, if it began at full speed because the index was large.
    pressed_at: Option<u64>,
    /// The topics that have not yet been told that the last background sort job moved their entries
    /// into a table, and that job's number.
    unapplied: (VecDeque<(TopicId, Position)>, u64),
    /// The position in the log files at which the last background sort job ended.
    resume: BlockOffsetInFile,
    /// The oldest log block that the in-memory entry index may still refer to.
    oldest: u64,
    /// Maximum number of log blocks, starting at `oldest`, that one background job sorts into a
    /// table; 0 before the first job.
    window: u64,
    /// The log block up to which entries must be moved into sorted tables, and whether the purpose
    /// is to free disk space.
    goal: (u64, bool),
    /// On a full disk, the log segment files that are due for sorting (before `goal`) but have too
    /// much live data to be copied into a sorted table.
    dense: Vec<u64>,
    /// Whether consumed entries occupy more than one log segment file, in which case the next job
    /// that sorts the log into a table trims them.
    has_much_consumed: bool,
    /// The lowest size of the in-memory entry index since sorting into on-disk tables was last
    /// unavailable, in index items (a topic's consecutive entries in one log block).
    floor: usize,

    merge: BackgroundStorageJobState,
    /// Set after a merge of sorted tables failed, possibly for lack of disk space. Merges that free
    /// space then take priority until none is left.
    frees_first: bool,
    catalogs: catalogs::CatalogJobState,
    /// While a background job recounts the live (still needed) bytes in the sorted tables: the amount by which the
    /// tables' recorded live bytes exceeded the topics' own total.
    counting: Option<i64>,
    /// The difference between the sorted tables' and the topics' counts of live bytes that remained after the last
    /// recount. It is caused by size estimates and unreadable tables.
    explained: i64,
    /// Damaged files, each with the time at which a background job tries it again.
    stuck: BTreeMap<ShardFileId, u64>,
    /// The log bytes waiting to be sorted into tables, and the bytes that the running table merge writes.
    pending: (u64, u64),
    /// The broker is stopping.
    stopped: bool,
}

impl SortedTableJobScheduler {
    /// Creates the scheduler for a shard whose in-memory entry index has `extents` items, for example after startup.
    pub(crate) fn new(extents: usize) -> Self {
        Self {
            floor: extents,
            ..Self::default()
        }
    }

    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        let times = [
            self.step_at,
            self.check_at,
            self.sort.retry_at,
            self.merge.retry_at,
        ];
        times.into_iter().flatten().min().filter(|_| !self.stopped)
    }

    /// Stops starting the background jobs that write and merge sorted tables, so that the log can
    /// become idle. The output of a running job is deleted at the next startup.
    pub(crate) fn stop(&mut self, commits: &mut CommitLog) {
        (self.stopped, self.survey) = (true, None);
        commits.index.lift_bound();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// After a change to the log, schedules the periodic check for whether sorted tables must be
    /// written or merged. A shard without activity has no timer.
    #[inline]
    pub(crate) fn plan_check(&mut self, settings: &Settings, now: Now) {
        if self.check_at.is_none() {
            self.check_at = Some(now.ms + settings.segment_cleaning_interval_ms.div_ceil(2));
        }
    }

    /// Returns whether the in-memory entry index is so large that a background job must start sorting its entries into
    /// an on-disk table now.
    #[inline]
    pub(crate) fn must_sort(&self, commits: &CommitLog, settings: &Settings) -> bool {
        is_pressed(commits)
            && self.survey.is_none()
            && !self.is_applying()
            && !commits.idle().is_adopting()
            && self.can_sort(commits, settings)
    }

    fn can_sort(&self, commits: &CommitLog, settings: &Settings) -> bool {
        let is_crowded = self.merge.is_running && commits.log.tables().all().len() >= TABLES_MAX;
        self.sort.is_free() && settings.segment_cleaning_bytes_per_second > 0 && !is_crowded
    }

    /// Cancels the scan of the in-memory entry index (survey) because the shard is leaving this core. The next core
    /// restarts the scan and recounts the index size.
    pub(crate) fn interrupt_survey(&mut self, now: Now) {
        (self.survey, self.wants_survey, self.step_at) = (None, true, Some(now.ms));
    }

    /// Requests a scan of the in-memory entry index (survey).
    pub(crate) fn request_survey(&mut self) {
        self.wants_survey = true;
    }

    /// Handles a durable checkpoint up to log block `seq`, given the log's current `segments`. Returns the files of
    /// sorted tables that can now be deleted.
    pub(crate) fn covered(&mut self, seq: u64, segments: &[WalSegment]) -> Vec<ShardFileId> {
        let (covered, others): (Vec<_>, Vec<_>) = segments
            .iter()
            .cloned()
            .partition(|segment| !segment.open && segment.last_seq <= seq);
        (self.segments, self.checkpointed) = (covered, seq);
        self.uncovered = others.iter().map(|segment| segment.bytes).sum();
        self.wants_survey = true;
        self.retired.covered(seq)
    }

    /// Handles a change in free disk space: other files may now be worth rewriting, and a failed
    /// background job may succeed.
    pub(crate) fn space_changed(&mut self) {
        (self.wants_survey, self.seeks_waste) = (true, true);
        (self.sort.retry_at, self.merge.retry_at) = (None, None);
    }

    /// Requests that the log blocks up to `seq` be moved into a sorted table now, so that they can
    /// be offloaded. Their log segment files can leave the disk only after two checkpoints: one
    /// that covers the blocks, and one that includes their table.
    pub(crate) fn hurry(&mut self, commits: &mut CommitLog, seq: u64) {
        commits.offload.hurried = commits.offload.hurried.max(seq);
        if self.checkpointed < seq || self.retired.has_blocks() {
            commits.checkpoint.request();
        }
        self.wants_survey = true;
    }

    /// Schedules a scan of the in-memory entry index (survey) for the next event loop iteration.
    pub(crate) fn survey_soon(&mut self, now: Now) {
        (self.wants_survey, self.step_at) = (true, Some(now.ms));
    }

    /// Deletes or rewrites the files of entries that were just deleted for their disk space.
    pub(crate) fn reclaim_soon(&mut self, commits: &mut CommitLog, now: Now) {
        // The disk may fill before the files have reached the age at which they are rewritten.
        self.checks = [commits.log.committed(); 3];
        self.seeks_waste = true;
        self.survey_soon(now);
        if commits.log.bytes_since_checkpoint() > commits.checkpoint.last_len {
            commits.checkpoint.request();
        }
    }

    /// Whether offloading waits for log blocks to be sorted into a table.
    fn is_hurried(&self, commits: &CommitLog) -> bool {
        commits.offload.hurried >= self.oldest.max(1)
    }

    /// Records the result of a finished background job: a sort of the log into a table if `is_sort`, otherwise a table
    /// merge or a recount of the tables' live bytes.
    pub(crate) fn job_ended(
        &mut self,
        is_sort: bool,
        outcome: Result<SortedTableJobReport, WalError>,
    ) {
        let slot = if is_sort {
            &mut self.sort
        } else {
            &mut self.merge
        };
        invariant!(
            slot.is_running && slot.outcome.is_none(),
            "a job has ended that was not under way"
        );
        slot.outcome = Some(outcome);
    }

    /// Runs the timers that are due. The periodic check may request a checkpoint, because files can
    /// be deleted only after a checkpoint.
    pub(crate) fn check(&mut self, commits: &mut CommitLog, settings: &Settings, now: Now) {
        for slot in [&mut self.sort, &mut self.merge] {
            if slot.retry_at.take_if(|at| *at <= now.ms).is_some() {
                (self.wants_survey, self.seeks_waste) = (true, true);
            }
        }
        if self.check_at.take_if(|at| *at <= now.ms).is_none() {
            return;
        }
        let (log, [_, aged, last]) = (&commits.log, self.checks);
        self.checks = [aged, last, log.committed()];
        if aged < log.committed() || commits.purge.is_paused(now.ms) {
            self.plan_check(settings, now);
        }
        self.stuck.retain(|_, until| *until > now.ms);
        (self.wants_survey, self.seeks_waste) = (true, true);
        self.catalogs.may_hurry = true;
        let unknown = self.uncovered + log.bytes_since_checkpoint() + PAGE as u64;
        let worth = commits.space.is_low()
            || unknown > log.segment_bytes().max(commits.checkpoint.last_len)
            || commits.checkpoint.is_outweighed();
        if log.bytes_since_checkpoint() > 0 && worth {
            commits.checkpoint.request();
        }
    }

    /// Returns the topics whose acknowledged entries were removed by the merge of sorted tables
    /// that has just finished.
    pub(crate) fn purged(&self) -> &[TopicId] {
        match &self.merge.outcome {
            Some(Ok(report)) => &report.purged,
            _ => &[],
        }
    }

    /// Discards the output of the merge of sorted tables that has just finished, and pauses the
    /// removal of acknowledged entries by merges.
    pub(crate) fn discard_merge(&mut self, commits: &mut CommitLog, now: Now) {
        if let Some(Ok(report)) = &mut self.merge.outcome {
            for table in report.changes.drain(..).filter_map(|change| change.added) {
                for (file, bytes) in table.written() {
                    self.retired.add_file(commits.last_seq, file, bytes);
                }
            }
            report.purged.clear();
            commits.purge.pause(now.ms);
        }
    }

    /// Appends to the log the changes that finished background jobs made to the set of sorted tables, unless a scan of
    /// the in-memory entry index (survey) is running.
    pub(crate) fn take_outcomes(
        &mut self,
        commits: &mut CommitLog,
        cx: &mut EngineContext,
        now: Now,
    ) {
        if self.survey.is_some() || commits.is_stuck() {
            return;
        }
        if self.sort.outcome.is_some()
            && let Some((blocks, rest)) = self.sorting.take()
            && let Some(report) = self.sort.take(commits.number, cx, now)
        {
            if let Some(began) = self.pressed_at {
                let took_ms = now.ms.saturating_sub(began);
                commits.index.pacer.note_sort(report.work, took_ms);
            }
            self.resume = report.resume;
            self.oldest = rest.min(report.rest.unwrap_or(rest));
            self.take_report(report, commits, cx, now);
            self.retired.add_blocks(commits.last_seq, blocks);
        }
        let Some(outcome) = &self.merge.outcome else {
            return;
        };
        let gap = self.counting.take();
        self.frees_first |= outcome.is_err();
        if self.catalogs.job.take().is_some() && outcome.is_err() {
            commits.idle.topics.abandon();
        }
        if matches!(
            outcome,
            Err(WalError::Corrupt { .. } | WalError::Unavailable(_))
        ) && !self.merge.has_failed
        {
            // Force a recount of the sorted tables' live bytes, which reveals whether a damaged table index caused the
            // job's failure.
            (self.explained, self.seeks_waste) = (i64::MIN / 2, true);
        }
        self.pending.1 = 0;
        if let Some(report) = self.merge.take(commits.number, cx, now) {
            let before = claimed(commits);
            self.take_report(report, commits, cx, now);
            self.explained = gap.map_or(self.explained, |gap| gap - (before - claimed(commits)));
            self.seeks_waste = true;
        }
    }

    fn take_report(
        &mut self,
        report: SortedTableJobReport,
        commits: &mut CommitLog,
        cx: &mut EngineContext,
        now: Now,
    ) {
        cx.counters.cleaning_read_bytes += report.read_bytes;
        cx.counters.cleaning_moved_bytes += report.written_bytes;
        for file in report.damaged {
            if self.stuck.insert(file, now.ms + STUCK_MS).is_some() {
                continue;
            }
            let what = match file.is_catalog() {
                true => "a catalog has damaged topics, and stays until they are deleted",
                false => {
                    "a file has damaged entries or a damaged index, and stays until they are trimmed"
                }
            };
            tracing::error!(shard = commits.number, %file, "{what}. {}", cx.remedy());
            cx.counters.damaged_blocks += 1;
        }
        if let Some(error) = report.lost_schedule {
            let error = error
                .to_string()
                .replace(vela_log::REMEDY, "No entry is lost");
            tracing::warn!(shard = commits.number, %error, "an index of delivery times cannot be read, and is rebuilt");
        }
        if let Some(error) = report.uncounted {
            tracing::warn!(shard = commits.number, %error, "a sorted table cannot be read, and keeps its space until more data is deleted");
        }
        if !report.purged.is_empty() {
            commits.log.evict_purged_topics(&report.purged);
        }
        for change in report.changes {
            self.change_tables(change, commits);
        }
        if let Some(written) = report.catalog {
            self.put_off_unread(&written, commits.number, cx, now);
            self.adopt(written, commits);
        }
        self.wants_survey = true;
    }

    fn change_tables(&mut self, change: SortedTablesChange, commits: &mut CommitLog) {
        let removed = match commits.log.change_tables(&change) {
            Ok(removed) => removed,
            Err(damage) => return broken!("shard {}: {damage}", commits.number),
        };
        commits.append(&LogRecord::Tables {
            change: &change.encode(),
        });
        let stays = |file: ShardFileId| {
            let added = change.added.as_ref();
            added.is_some_and(|it| file == ShardFileId::index(it.id) || it.source(file).is_some())
        };
        for table in removed {
            let sources = table.sources.iter().map(|it| (it.file, it.bytes));
            for (file, bytes) in
                sources.chain([(ShardFileId::index(table.id), table.index_bytes())])
            {
                // Of the files that a sorted table points into, only a log segment can also be used by another table.
                // The scan of the in-memory entry index checks that before deleting the segment.
                if !stays(file) {
                    self.retired.add_file(commits.last_seq, file, bytes);
                }
            }
        }
        if !change.sorted.is_empty() {
            let sort = change.sort();
            self.unapplied = (change.sorted.into(), sort);
        }
    }

    /// Returns the next topic whose entries the last background sort job moved into a table and
    /// that was not updated yet, with the topic's last moved entry and the job's number.
    pub(crate) fn next_unapplied(&mut self) -> Option<(TopicId, Position, u64)> {
        let (topics, sort) = &mut self.unapplied;
        let Some((topic, through)) = topics.pop_front() else {
            topics.shrink_to_fit();
            return None;
        };
        Some((topic, through, *sort))
    }

    /// Returns whether topics are still being updated with the sorted table that the last
    /// background job wrote. No checkpoint may begin until that is done.
    #[inline]
    pub(crate) fn is_applying(&self) -> bool {
        !self.unapplied.0.is_empty()
    }

    /// Starts a scan of the in-memory entry index (survey) if one is due and no background job's result is waiting.
    /// Returns whether a scan is now running.
    pub(crate) fn begin_survey(&mut self, commits: &mut CommitLog, settings: &Settings) -> bool {
        let waits = self.has_outcome() && !commits.is_stuck();
        if self.survey.is_some() || waits || !std::mem::take(&mut self.wants_survey) {
            return self.survey.is_some();
        }
        let (committed, is_pressed) = (commits.log.committed(), is_pressed(commits));
        let goal = if is_pressed { committed } else { self.goal.0 };
        if self.window == 0 {
            self.window = FIRST_WINDOW;
        }
        let sorts = self.can_sort(commits, settings) && goal >= self.oldest.max(1);
        let plan = sorts.then(|| SortedTableBuildPlan {
            upto: goal.min(self.oldest + self.window - 1),
            due: InMemoryEntryIndexStats::default(),
            most: commits.log.config().extents.div_ceil(3),
            trims: (is_pressed || self.has_much_consumed || self.is_hurried(commits))
                && !commits.is_stuck(),
            extents: Vec::new(),
            topics: 0,
            rest: committed + 1,
        });
        let merges = self.merge.is_free() && !commits.log.tables().all().is_empty();
        if !self.merge.is_running {
            commits.purge.clear();
        }
        let unused = |segment: &WalSegment| (segment.clone(), InMemoryEntryIndexStats::default());
        commits.idle.to_survey = commits.idle().unsorted().clone();
        let idle = commits.idle();
        self.survey = Some(EntryIndexScanState {
            idle: idle.snapshot(),
            newest_packed: 0,
            topics: 0..commits.next_topic,
            segments: self.segments.iter().map(unused).collect(),
            aged: self.checks[0],
            recent: committed - committed.saturating_sub(self.oldest) / RECENT_SHARE,
            lagging: 0,
            oldest: committed + 1,
            needed: InMemoryEntryIndexStats::default(),
            needed_aged: InMemoryEntryIndexStats::default(),
            consumed_aged: InMemoryEntryIndexStats::default(),
            extents: 0,
            added: commits.index.added,
            sorted_bytes: idle.sorted_bytes(),
            purgeable_bytes: 0,
            unsorted_acked_bytes: 0,
            floors: merges.then(|| FirstRetainedPositionMap::new(idle.snapshot(), Vec::new())),
            plan,
        });
        true
    }

    fn has_outcome(&self) -> bool {
        self.sort.outcome.is_some() || self.merge.outcome.is_some()
    }

    /// Finishes one scheduling step of the background jobs that write and merge sorted tables: sets
    /// the timer for the next step, the jobs' I/O rate limits, and the size limit of the in-memory
    /// entry index.
    pub(crate) fn end_step(&mut self, commits: &mut CommitLog, settings: &Settings, now: Now) {
        let outlines = commits.log.keep_outlines_from(self.oldest) as u64;
        let bytes = commits.index.bytes()
            + outlines
            + u64::from(self.merge.is_running) * commits.purge.memory();
        commits.index.charge.set_roughly(bytes);
        if std::mem::take(&mut self.catalogs.is_put_off) {
            self.plan_check(settings, now);
        }
        let has_outcome = self.has_outcome();
        self.step_at = match () {
            () if self.survey.is_some() || self.is_applying() || commits.idle().is_adopting() => {
                Some(now.ms + 1)
            }
            () if has_outcome && commits.is_stuck() => Some(now.ms + RETRY_MS),
            () if has_outcome || self.wants_survey => Some(now.ms),
            () => None,
        };
        // A background job that blocks other work is exempt from the I/O rate limit.
        let rate = settings.segment_cleaning_bytes_per_second;
        let rate = (self.intake).job_rate(rate, commits.log.sealed_bytes(), now.ms);
        let tables = commits.log.tables().all().iter().rev();
        let is_behind = tables.take_while(|table| table.level == 0).count() > 2 * FAN_IN;
        let is_awaited = is_pressed(commits)
            || self.is_hurried(commits)
            || commits.schedules.sort_through >= self.oldest.max(1);
        for (slot, is_urgent) in [(&self.sort, is_awaited), (&self.merge, is_behind)] {
            let rate = if is_urgent { 0 } else { rate };
            slot.limits.rate.store(rate, Ordering::Relaxed);
        }
        // Throttle publishes only while background sort jobs are succeeding, and only for the growth of the in-memory
        // entry index that the publishes caused themselves.
        let (extents, limit) = (commits.index.extents(), commits.log.config().extents);
        let works = rate > 0
            && !self.sort.has_failed
            && !commits.is_stuck()
            && !commits.is_disk_space_low();
        self.floor = if works {
            self.floor.min(extents)
        } else {
            extents
        };
        let max = limit.max(self.floor + limit / 2);
        match works {
            // The log stops throttling publishes by itself if offloading makes no progress.
            true if commits.offload.holds() => commits.index.set_bound(0, 0),
            true => commits.index.set_bound(max, limit / 2),
            false => commits.index.lift_bound(),
        }
    }

    pub(crate) fn stats(&self, commits: &CommitLog) -> SortedTableStats {
        let tables = commits.log.tables().all();
        let sources = tables.iter().flat_map(|table| &table.sources);
        let indexes = tables.iter().map(|table| table.index_bytes());
        let catalogs = commits.log.tables().catalogs().map(|(_, bytes)| bytes);
        SortedTableStats {
            tables: tables.len() as u64,
            file_bytes: sources
                .map(|source| source.bytes)
                .chain(indexes)
                .chain(catalogs)
                .sum(),
            pending_bytes: self.pending.0 + self.pending.1,
            index_extents: commits.index.extents() as u64,
        }
    }
}

/// Returns whether the in-memory entry index is so large that its oldest entries must be sorted into an on-disk table
/// regardless of age. Always false on a full disk, where the index does not grow and there is no space to sort.
#[inline]
fn is_pressed(commits: &CommitLog) -> bool {
    commits.index.extents() >= commits.log.config().extents / 2 && !commits.is_disk_space_low()
}

/// Returns the total bytes of live (still needed) entries as recorded in the shard's sorted tables.
fn claimed(commits: &CommitLog) -> i64 {
    let tables = commits.log.tables().all().iter();
    tables.map(|table| table.live()).sum::<u64>().cast_signed()
}
