//! When a shard sorts its log, merges its tables, and deletes the files that nothing needs.
//!
//! Every decision follows a [`Survey`]. The outcome of a job is taken in between two surveys, so a survey sees one state
//! of the tables. What a survey then leads to is in [`decisions`].

mod catalogs;
mod decisions;
mod intake;
mod small_sorts;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use vela_base::invariant::{broken, invariant};
use vela_log::block::PAGE;
use vela_log::sorted::policy::FAN_IN;
use vela_log::sorted::{BlockPlace, Change, FileId, Floors, JobLimits, Report};
use vela_log::wal::{Segment, WalError};
use vela_log::{Position, Record, TopicId};

use super::CommitLog;
use super::health::TableStats;
use super::retired::Retired;
use super::survey::{Amount, Plan, Survey};
use crate::context::Context;
use crate::settings::Settings;
use crate::time::Now;

/// Until a job that has failed is tried again, milliseconds.
const RETRY_MS: u64 = 5000;
/// Until a file with damage is tried again, milliseconds.
const STUCK_MS: u64 = 3_600_000;
/// Blocks that the first sort after a start takes at most.
const FIRST_WINDOW: u64 = 4096;
/// Jobs in a row that meet an error of the disk, after which the next treats an unreadable sector as damage.
const ERRORS_MAX: u32 = 12;
/// Tables at which sorts wait for the merge that is under way.
const TABLES_MAX: usize = 1024;

/// The place of a sort, or of any other job. A shard has one of each.
#[derive(Debug, Default)]
struct Slot {
    limits: JobLimits,
    is_running: bool,
    /// The job has ended, and waits for the end of a survey.
    outcome: Option<Result<Report, WalError>>,
    /// After a failure: when the next job may begin.
    retry_at: Option<u64>,
    /// The last job has failed, and that was logged.
    has_failed: bool,
    /// Jobs in a row that have met an error of the disk.
    errors: u32,
}

impl Slot {
    fn is_free(&self) -> bool {
        !self.is_running && self.retry_at.is_none()
    }

    /// The report of a job that has ended well. A failure is logged, and puts off the next job.
    fn take(&mut self, shard: u32, cx: &mut Context, now: Now) -> Option<Report> {
        let outcome = self.outcome.take()?;
        self.is_running = false;
        let is_disk_error = matches!(outcome, Err(WalError::Unavailable(_)));
        self.errors = u32::from(is_disk_error) * self.errors.saturating_add(1);
        let is_new = !std::mem::replace(&mut self.has_failed, outcome.is_err());
        outcome
            .inspect_err(|error| {
                self.retry_at = Some(now.ms + RETRY_MS);
                cx.counters.merge_errors += 1;
                if is_new {
                    let error = error.to_string().replace(vela_log::REMEDY, cx.remedy());
                    tracing::warn!(shard, %error, "old entries cannot be sorted or merged; will retry");
                }
            })
            .ok()
    }
}

/// Sorting and merging of one shard. Times are monotonic. It moves with its shard, and so do the jobs under way.
#[derive(Debug, Default)]
pub(crate) struct Merger {
    /// Closed segments that a checkpoint covers: only their entries are still needed.
    segments: Vec<Segment>,
    /// Bytes of the other segments when that checkpoint was done.
    uncovered: u64,
    /// The last block that it covers.
    checkpointed: u64,
    retired: Retired,
    /// The survey under way.
    pub(crate) survey: Option<Survey>,
    wants_survey: bool,
    /// The next survey also looks for room to free in the tables.
    seeks_waste: bool,
    step_at: Option<u64>,
    check_at: Option<u64>,
    /// The last committed block at each of the last three checks, oldest first. Blocks up to the first are *aged*: most
    /// entries of younger ones are consumed without being sorted.
    checks: [u64; 3],

    intake: intake::Intake,
    sort: Slot,
    small_sorts: small_sorts::SmallSorts,
    /// The blocks of the sort under way, and the oldest block of the extents that it was not given.
    sorting: Option<(RangeInclusive<u64>, u64)>,
    /// The topics that have not taken in the last sort yet, and the number of that sort.
    unapplied: (VecDeque<(TopicId, Position)>, u64),
    /// Where the last sort has ended.
    resume: BlockPlace,
    /// No earlier block has an extent.
    oldest: u64,
    /// A sort takes extents from at most so many blocks after that one; 0 until the first.
    window: u64,
    /// Sorts continue until they have passed this block, and whether that is to free room.
    goal: (u64, bool),
    /// On a full disk: the segments before that block which are too much alive to be copied.
    dense: Vec<u64>,
    /// Consumed entries take more than a segment, so the next sort trims them.
    has_much_consumed: bool,
    /// The fewest extents that the index has had since sorting last could not work.
    floor: usize,

    merge: Slot,
    /// A merge has failed, perhaps for lack of room. Those that free room go first, until none is left.
    frees_first: bool,
    catalogs: catalogs::Catalogs,
    /// For the count under way: by how many bytes the tables claimed more to be live than the topics had.
    counting: Option<i64>,
    /// The part of that difference which the last count has left: estimated sizes, and tables that cannot be read.
    explained: i64,
    /// Files with damage, and when they are tried again.
    stuck: BTreeMap<FileId, u64>,
    /// Bytes that wait for a sort, and that the merge under way writes.
    pending: (u64, u64),
    /// The broker is stopping.
    stopped: bool,
}

impl Merger {
    /// For a shard whose index has so many extents, as after a start.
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

    /// Nothing more begins, so that the log comes to rest. The next start deletes what a job under way writes.
    pub(crate) fn stop(&mut self, commits: &mut CommitLog) {
        (self.stopped, self.survey) = (true, None);
        commits.index.lift_bound();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Plans a check after a change. An idle shard has no timer.
    #[inline]
    pub(crate) fn plan_check(&mut self, settings: &Settings, now: Now) {
        if self.check_at.is_none() {
            self.check_at = Some(now.ms + settings.segment_cleaning_interval_ms.div_ceil(2));
        }
    }

    /// Whether the index is so large that a sort has to begin now.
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

    /// The shard leaves its core. A survey begins anew on the next one, which counts the extents by itself.
    pub(crate) fn interrupt_survey(&mut self, now: Now) {
        (self.survey, self.wants_survey, self.step_at) = (None, true, Some(now.ms));
    }

    /// Has a survey made.
    pub(crate) fn request_survey(&mut self) {
        self.wants_survey = true;
    }

    /// A checkpoint up to block `seq` is safe, and the log has these segments. Returns the sorted files to delete.
    pub(crate) fn covered(&mut self, seq: u64, segments: &[Segment]) -> Vec<FileId> {
        let (covered, others): (Vec<_>, Vec<_>) = segments
            .iter()
            .cloned()
            .partition(|segment| !segment.open && segment.last_seq <= seq);
        (self.segments, self.checkpointed) = (covered, seq);
        self.uncovered = others.iter().map(|segment| segment.bytes).sum();
        self.wants_survey = true;
        self.retired.covered(seq)
    }

    /// The room on the disk has changed: other files may be worth emptying now, and a job that failed may succeed.
    pub(crate) fn space_changed(&mut self) {
        (self.wants_survey, self.seeks_waste) = (true, true);
        (self.sort.retry_at, self.merge.retry_at) = (None, None);
    }

    /// The log wants the blocks up to this one sorted now. Their segments can leave only after checkpoints: one that covers
    /// them, and one that has their table.
    pub(crate) fn hurry(&mut self, commits: &mut CommitLog, seq: u64) {
        commits.offload.hurried = commits.offload.hurried.max(seq);
        if self.checkpointed < seq || self.retired.has_blocks() {
            commits.checkpoint.request();
        }
        self.wants_survey = true;
    }

    /// Has a survey made in the next turn.
    pub(crate) fn survey_soon(&mut self, now: Now) {
        (self.wants_survey, self.step_at) = (true, Some(now.ms));
    }

    /// Whether offloading waits for a sort.
    fn is_hurried(&self, commits: &CommitLog) -> bool {
        commits.offload.hurried >= self.oldest.max(1)
    }

    /// A sort, or else a merge or a count, has ended.
    pub(crate) fn job_ended(&mut self, is_sort: bool, outcome: Result<Report, WalError>) {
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

    /// Runs the timers that are due. The periodic check may request a checkpoint, since files are deleted only after one.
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
        let worth = commits.space.is_short()
            || unknown > log.segment_bytes().max(commits.checkpoint.last_len)
            || commits.checkpoint.is_outweighed();
        if log.bytes_since_checkpoint() > 0 && worth {
            commits.checkpoint.request();
        }
    }

    /// The topics that the merge which has just ended has removed entries of.
    pub(crate) fn purged(&self) -> &[TopicId] {
        match &self.merge.outcome {
            Some(Ok(report)) => &report.purged,
            _ => &[],
        }
    }

    /// Throws away the table of that merge.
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

    /// Appends the changes of the jobs that have ended, unless a survey is under way.
    pub(crate) fn take_outcomes(&mut self, commits: &mut CommitLog, cx: &mut Context, now: Now) {
        if self.survey.is_some() || commits.is_stuck() {
            return;
        }
        if self.sort.outcome.is_some()
            && let Some((blocks, rest)) = self.sorting.take()
            && let Some(report) = self.sort.take(commits.number, cx, now)
        {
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
            // A count finds out whether an index is to blame.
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

    fn take_report(&mut self, report: Report, commits: &mut CommitLog, cx: &mut Context, now: Now) {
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
        if !report.purged.is_empty() {
            commits.log.purged(&report.purged);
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

    fn change_tables(&mut self, change: Change, commits: &mut CommitLog) {
        let removed = match commits.log.change_tables(&change) {
            Ok(removed) => removed,
            Err(damage) => return broken!("shard {}: {damage}", commits.number),
        };
        commits.append(&Record::Tables {
            change: &change.encode(),
        });
        let stays = |file: FileId| {
            let added = change.added.as_ref();
            added.is_some_and(|it| file == FileId::index(it.id) || it.source(file).is_some())
        };
        for table in removed {
            let sources = table.sources.iter().map(|it| (it.file, it.bytes));
            for (file, bytes) in sources.chain([(FileId::index(table.id), table.index_bytes())]) {
                // Only a segment can be a source of another table too, and a survey looks into that.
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

    /// The next topic that has to take in the last sort: its last sorted entry, and the number of the sort.
    pub(crate) fn next_unapplied(&mut self) -> Option<(TopicId, Position, u64)> {
        let (topics, sort) = &mut self.unapplied;
        let Some((topic, through)) = topics.pop_front() else {
            topics.shrink_to_fit();
            return None;
        };
        Some((topic, through, *sort))
    }

    /// Whether the topics lag behind the log, so that no checkpoint may begin.
    #[inline]
    pub(crate) fn is_applying(&self) -> bool {
        !self.unapplied.0.is_empty()
    }

    /// Begins a survey if one is due and no outcome waits. True if one is under way then.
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
        let plan = sorts.then(|| Plan {
            upto: goal.min(self.oldest + self.window - 1),
            due: 0,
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
        let unused = |segment: &Segment| (segment.clone(), Amount::default());
        commits.idle.to_survey = commits.idle().unsorted().clone();
        let idle = commits.idle();
        self.survey = Some(Survey {
            idle: idle.snapshot(),
            newest_packed: 0,
            topics: 0..commits.next_topic,
            segments: self.segments.iter().map(unused).collect(),
            aged: self.checks[0],
            oldest: committed + 1,
            needed: Amount::default(),
            needed_aged: Amount::default(),
            consumed_aged: Amount::default(),
            extents: 0,
            added: commits.index.added,
            sorted_bytes: idle.sorted_bytes(),
            purgeable_bytes: 0,
            floors: merges.then(|| Floors::new(idle.snapshot(), Vec::new())),
            plan,
        });
        true
    }

    fn has_outcome(&self) -> bool {
        self.sort.outcome.is_some() || self.merge.outcome.is_some()
    }

    /// Ends a step: sets the timer for the next one, the pace of the jobs, and the size at which the index is full.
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
        // A job that others wait for is not held to the rate.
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
        // Publishes wait only for sorts that succeed, and never for more than they have added themselves.
        let (extents, limit) = (commits.index.extents(), commits.log.config().extents);
        let works =
            rate > 0 && !self.sort.has_failed && !commits.is_stuck() && !commits.is_short_of_room();
        self.floor = if works {
            self.floor.min(extents)
        } else {
            extents
        };
        commits.index.max = match works {
            // The log lifts this hold by itself if offloading stands still.
            true if commits.offload.holds() => 0,
            true => limit.max(self.floor + limit / 2),
            false => usize::MAX,
        };
    }

    pub(crate) fn stats(&self, commits: &CommitLog) -> TableStats {
        let tables = commits.log.tables().all();
        let sources = tables.iter().flat_map(|table| &table.sources);
        let indexes = tables.iter().map(|table| table.index_bytes());
        let catalogs = commits.log.tables().catalogs().map(|(_, bytes)| bytes);
        TableStats {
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

/// Whether the index in memory is so large that its oldest part is sorted whatever its age. On a full disk it does not
/// grow, and there is no room to sort it.
#[inline]
fn is_pressed(commits: &CommitLog) -> bool {
    commits.index.extents() >= commits.log.config().extents / 2 && !commits.is_short_of_room()
}

/// Bytes that the tables take to be live.
fn claimed(commits: &CommitLog) -> i64 {
    let tables = commits.log.tables().all().iter();
    tables.map(|table| table.live()).sum::<u64>().cast_signed()
}
