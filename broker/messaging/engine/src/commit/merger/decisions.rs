//! The actions taken after a scan of the in-memory entry index: deleting log segment files, and
//! starting a checkpoint, a rewrite of the log as a sorted table, a merge of such tables or a
//! recount of their live bytes.

use rustc_hash::FxHashMap;
use vela_base::invariant::invariant;
use vela_limiter::Kind;
use vela_log::block::PAGE;
use vela_log::idle::TopicIds;
use vela_log::sorted::policy::{
    self, DENSE_PERCENT, FULL_DISK_PERCENT, SortedTableMergePlan, SpaceReclaimParams,
};
use vela_log::sorted::{
    BackgroundIoTask, FirstRetainedPositionMap, LiveBytesCountJob, LogSortJob, ShardFileId,
    SortedTableJob, SortedTableMergeJob,
};
use vela_log::wal::{DiskSpaceState, OffloadCandidates, WalSegment};

use super::{BackgroundStorageJobState, ERRORS_MAX, SortedTableJobScheduler, claimed, is_pressed};
use crate::base::time::Now;
use crate::commit::retired::overlaps;
use crate::commit::survey::{EntryIndexScanState, InMemoryEntryIndexStats, SortedTableBuildPlan};
use crate::commit::{AfterCommitAction, CommitLog};
use crate::context::EngineContext;

/// While disk space is scarce, only files with less than this percentage of live data are
/// rewritten, so that the copies fit into the reserved disk space.
const SCARCE_PERCENT: u64 = 5;
/// Old entries that are still needed are sorted into an on-disk table once they reach this number
/// of bytes, or of extents (a topic's consecutive entries in one log block).
const WORTH_SORTING: InMemoryEntryIndexStats = InMemoryEntryIndexStats {
    extents: 64,
    bytes: 1 << 20,
};
/// Maximum number of log blocks that one background sort job turns into a sorted table.
const WINDOW_MAX: u64 = 1 << 20;
/// While background jobs are writing or merging sorted tables, a checkpoint is requested only if
/// the files that it would free are this many times larger than the checkpoint.
const CHECKPOINT_SHARE: u64 = 16;
/// The total memory use of a job that sorts the log into a table, including its plan and I/O
/// buffers, as a multiple of the entry bytes that it buffers.
const SORT_OVERHEAD: u64 = 3;
/// When memory is full, all jobs that sort logs into tables may together buffer the broker's memory
/// headroom divided by this number.
const HEADROOM_DIVISOR: u64 = 16;
/// Minimum size of the entry buffer of a job that sorts the log into a table, in bytes, even when
/// memory is short.
const GATHER_MIN: u64 = 64 << 10;

fn is_worth_sorting(amount: InMemoryEntryIndexStats) -> bool {
    amount.extents >= WORTH_SORTING.extents || amount.bytes >= WORTH_SORTING.bytes
}

/// Returns the percentage of live data below which a file may be rewritten to reclaim space.
fn percent(space: DiskSpaceState) -> u64 {
    match space {
        DiskSpaceState::Ok => DENSE_PERCENT,
        DiskSpaceState::Low => FULL_DISK_PERCENT,
        DiskSpaceState::Scarce | DiskSpaceState::Full => SCARCE_PERCENT,
    }
}

/// Returns the topics whose delayed entries a new sorted table indexes by delivery time. Returns
/// `None` on a full disk, which has no space for that index.
fn scheduled(commits: &CommitLog) -> Option<TopicIds> {
    (!commits.is_disk_space_low()).then(|| commits.log.scheduled().clone())
}

/// Returns the bytes of entries that the next job may buffer while it sorts the log into a table.
/// Sorting frees memory, so the buffer shrinks under memory pressure but the job never waits.
fn gather_bytes(commits: &CommitLog, cx: &EngineContext) -> usize {
    let account = &cx.account;
    let state = account.needed().saturating_sub(account.held(Kind::Buffers));
    let spare = account.full_mark().saturating_sub(state);
    let all = (spare / SORT_OVERHEAD).max(account.headroom() / HEADROOM_DIVISOR);
    let own = (all / u64::from(cx.cores.max(1))).max(GATHER_MIN);
    own.min(commits.log.config().sort_bytes as u64) as usize
}

pub(super) fn begin(
    slot: &mut BackgroundStorageJobState,
    job: SortedTableJob,
    frees_room: bool,
    commits: &CommitLog,
    cx: &mut EngineContext,
) {
    (slot.is_running, slot.limits.frees_room) = (true, frees_room);
    let work = BackgroundIoTask::Job(job, slot.limits.clone());
    cx.effects.work.push((commits.number, work));
}

impl SortedTableJobScheduler {
    /// Acts on the results of the scan of the in-memory entry index (survey) after it has visited
    /// all topics.
    pub(crate) fn end_survey(&mut self, commits: &mut CommitLog, cx: &mut EngineContext, now: Now) {
        let Some(mut survey) = self.survey.take() else {
            return;
        };
        commits.index.counted(survey.extents, survey.added);
        self.tend_catalogs(&survey, commits, &cx.settings);
        let mut in_tables = FxHashMap::<u64, u64>::default();
        for source in commits.log.tables().all().iter().flat_map(|it| &it.sources) {
            if let Some(id) = source.file.as_segment() {
                *in_tables.entry(id).or_default() += source.live;
            }
        }
        let waiting = self.drop_segments(&survey, &in_tables, commits, cx) + self.retired.bytes();
        if commits.offload.state.is_some() {
            self.report_offloadable(&survey, commits, cx);
        }
        if self.sorting.is_none() {
            self.oldest = survey.oldest;
        }
        self.pending.0 = u64::from(is_worth_sorting(survey.needed)) * survey.needed.bytes;
        self.has_much_consumed = survey.consumed_aged.bytes > commits.log.segment_bytes();
        // On a full disk, a rewritten file must be deleted before the next file is rewritten.
        let is_short = commits.is_disk_space_low();
        let may_write = !(commits.is_stuck() || (is_short && waiting > 0));
        // Offloading frees more disk space than merging sorted tables, which may even copy files
        // that were already offloaded.
        let sorts_first = is_short && self.is_offloading(commits) && self.sort.retry_at.is_none();
        if may_write && !sorts_first {
            if let Some(floors) = survey.floors.take() {
                self.begin_merge(&survey, floors, commits, cx);
            }
            self.begin_catalog(commits, cx);
        }
        // Sorting the log into a table leaves long sequences of consecutive entries in their log
        // file, so it consumes disk space that only the next table merge reclaims.
        let merges_first = is_short && self.merge.is_running;
        let may_sort = may_write || self.must_shrink_checkpoint(commits);
        if may_sort && !merges_first && cx.settings.segment_cleaning_bytes_per_second > 0 {
            let aged = is_worth_sorting(survey.needed_aged).then_some(survey.needed_aged.bytes);
            self.small_sorts.note(aged, commits, cx, now);
            if self.small_sorts.is_waiting() {
                self.plan_check(&cx.settings, now);
            }
            let is_new = self.set_goal(&survey, &in_tables, commits);
            match survey.plan.take() {
                Some(plan) => self.begin_sort(plan, commits, cx, now),
                None => self.wants_survey |= is_new && self.can_sort(commits, &cx.settings),
            }
        }
        let last_len = commits.checkpoint.last_len;
        let least = match self.sort.is_running || self.merge.is_running || self.wants_survey {
            _ if is_short => 0,
            true => commits.log.segment_bytes().max(CHECKPOINT_SHARE * last_len),
            false => last_len,
        };
        if waiting > least {
            commits.checkpoint.request();
        }
    }

    /// Returns whether the disk is nearly full, and log segment files cannot be offloaded only
    /// because they are not sorted into tables yet.
    fn is_offloading(&self, commits: &CommitLog) -> bool {
        commits.offload.makes_room() && self.is_hurried(commits)
    }

    /// Returns whether offloading is blocked by a failed checkpoint. Each job that sorts entries
    /// into a table makes the next checkpoint smaller.
    fn must_shrink_checkpoint(&self, commits: &CommitLog) -> bool {
        self.is_offloading(commits) && commits.checkpoint.penalty > 0 && !commits.is_stuck()
    }

    /// Returns whether the running job that sorts the log into a table reads from the log file
    /// `segment`.
    fn is_read(&self, segment: &WalSegment) -> bool {
        let sorting = self.sorting.as_ref();
        sorting.is_some_and(|(blocks, _)| overlaps(blocks, segment))
    }

    /// Reports to the log which of its segment files are referenced only by sorted tables, and
    /// which tables the offload policies select.
    fn report_offloadable(
        &self,
        survey: &EntryIndexScanState,
        commits: &mut CommitLog,
        cx: &mut EngineContext,
    ) {
        let sorted = survey.segments.iter().take_while(|(segment, live)| {
            live.extents == 0 && !self.is_read(segment) && !self.retired.keeps(segment)
        });
        let files = OffloadCandidates {
            sorted_through: sorted.last().map_or(0, |(segment, _)| segment.id),
            tables: commits.log.tables().all().to_vec(),
            wanted: commits.offload.wanted,
        };
        match commits.is_committed() {
            true => cx.effects.offloadable.push((commits.number, files)),
            false if commits.is_stuck() => {}
            false => commits.push_after(AfterCommitAction::Offloadable(Box::new(files))),
        }
    }

    /// Deletes the log segments that are no longer needed. Returns the bytes of segments whose
    /// deletion or offloading waits only for a checkpoint.
    fn drop_segments(
        &mut self,
        survey: &EntryIndexScanState,
        in_tables: &FxHashMap<u64, u64>,
        commits: &mut CommitLog,
        cx: &mut EngineContext,
    ) -> u64 {
        let (mut dead, mut waiting) = (Vec::new(), 0);
        for (segment, live) in &survey.segments {
            if live.extents > 0 || self.is_read(segment) {
                continue;
            }
            match (
                in_tables.contains_key(&segment.id),
                self.retired.keeps(segment),
            ) {
                (false, false) => dead.push(segment.id),
                (false, true) => waiting += segment.bytes,
                (true, true) if commits.offload.state.is_some() => waiting += segment.bytes,
                (true, _) => {}
            }
        }
        self.segments
            .retain(|it| dead.binary_search(&it.id).is_err());
        // Log files are deleted only once the records that freed them are committed, because a
        // crash before that revives their entries.
        match dead.is_empty() {
            true => {}
            false if commits.is_committed() => {
                cx.effects.drop_segments.push((commits.number, dead))
            }
            false => commits.push_after(AfterCommitAction::Drop { segments: dead }),
        }
        waiting
    }

    /// Sets how much of the log is to be rewritten as sorted tables: up to the last log file that
    /// wastes space, or else up to the old entries that are still needed. Returns `true` if there
    /// is something to sort.
    fn set_goal(
        &mut self,
        survey: &EntryIndexScanState,
        in_tables: &FxHashMap<u64, u64>,
        commits: &CommitLog,
    ) -> bool {
        let aged = survey
            .segments
            .iter()
            .filter(|(segment, live)| live.extents > 0 && segment.last_seq <= survey.aged);
        let last_aged = aged.clone().next_back().map_or(0, |it| it.0.last_seq);
        let (mut live, mut wasted, mut thin) = (0, 0, None);
        let is_short = commits.is_disk_space_low();
        self.dense.clear();
        for (segment, own) in aged.clone() {
            let own = own.bytes + in_tables.get(&segment.id).unwrap_or(&0);
            live += own;
            wasted += segment.bytes.saturating_sub(own);
            // A full disk has space to copy the live entries of only one log segment.
            let is_wanted = !is_short || thin.is_none();
            if is_wanted && own * 100 < segment.bytes * percent(commits.space) {
                thin = Some(segment.last_seq);
            } else if is_wanted && is_short {
                self.dense.push(segment.id);
            }
        }
        let segment_bytes = commits.log.segment_bytes();
        let is_wasteful = policy::is_wasteful(wasted, live, segment_bytes, percent(commits.space));
        self.goal = match thin.filter(|_| is_wasteful) {
            Some(last) => (last, true),
            // The index counts acknowledged entries as live. Index their segments in place, so that
            // they are trimmed or a merge can purge them.
            None if is_short && survey.unsorted_acked_bytes >= segment_bytes / 2 => {
                self.dense = aged.map(|(segment, _)| segment.id).collect();
                (last_aged, true)
            }
            None if is_short => (0, false),
            None if self.small_sorts.is_waiting() => self.goal,
            None if is_worth_sorting(survey.needed_aged) => (survey.aged, false),
            None => self.goal,
        };
        let wanted = self
            .catalogs
            .sort_through
            .max(commits.schedules.sort_through);
        if !is_short && wanted > self.goal.0 {
            self.goal = (wanted, false);
        }
        if self.is_hurried(commits) {
            self.raise_goal(survey, commits);
        }
        // Offloading may ask for a block that is not committed yet. Its extents can still grow, so
        // a table would hold a part of their entries, and the next table all of them again.
        self.goal.0 = self.goal.0.min(commits.log.committed());
        self.goal.0 >= self.oldest
            || (is_pressed(commits) && self.oldest <= commits.log.committed())
    }

    /// Extends the part of the log that is to be sorted into tables to the blocks that offloading
    /// waits for. On a full disk there is no space for copies, so the entries stay in their log
    /// segments.
    fn raise_goal(&mut self, survey: &EntryIndexScanState, commits: &CommitLog) {
        let hurried = commits.offload.hurried;
        if !commits.is_disk_space_low() {
            self.goal = (self.goal.0.max(hurried), true);
        } else if self.goal.0 == 0 {
            let mut due = (survey.segments.iter())
                .filter(|(it, live)| live.extents > 0 && it.first_seq <= hurried);
            self.dense = due.clone().map(|(segment, _)| segment.id).collect();
            // The scan of the in-memory entry index lists only the log files that a checkpoint
            // covers.
            let uncovered = hurried * u64::from(self.must_shrink_checkpoint(commits));
            let last = due.next_back().map(|(segment, _)| segment.last_seq);
            self.goal = (last.unwrap_or(uncovered), true);
        }
    }

    fn begin_sort(
        &mut self,
        plan: SortedTableBuildPlan,
        commits: &CommitLog,
        cx: &mut EngineContext,
        now: Now,
    ) {
        let blocks = || plan.extents.iter().map(|planned| planned.extent.seq);
        let (Some(first), Some(last)) = (blocks().min(), blocks().max()) else {
            // There is nothing to sort into a table: the scan of the in-memory entry index has only
            // now located the oldest entry, or that entry was trimmed.
            let goal = if is_pressed(commits) {
                commits.log.committed()
            } else {
                self.goal.0
            };
            self.wants_survey |= plan.upto < goal && self.oldest <= goal;
            return;
        };
        if commits.is_disk_space_low() && plan.upto > self.goal.0 {
            // The sort job was planned for fewer log blocks than are now due, so scan the in-memory
            // entry index again.
            self.wants_survey |= self.goal.0 >= self.oldest;
            return;
        }
        if plan.upto > self.goal.0 && commits.index.extents() < commits.log.config().extents / 4 {
            // Trimming has shrunk the in-memory entry index enough, and the remaining entries may
            // be consumed soon.
            self.wants_survey |= self.goal.0 >= self.oldest;
            return;
        }
        invariant!(
            last <= commits.log.committed(),
            "a sort includes block {last}, which is not committed"
        );
        // Adjust the log blocks per sort job so that its list of entries to move fits the size
        // limit. A truncated list omits some topics, so their blocks would be read twice.
        let blocks = (plan.upto + 1).saturating_sub(self.oldest);
        let fitting = blocks * (plan.most - plan.most / 8) as u64 / plan.due.extents.max(1) as u64;
        // A list that is much longer than the job's buffer allows would be built in vain. The
        // entries of dense segments need no buffer.
        let gather_bytes = gather_bytes(commits, cx);
        let copied = u64::from(self.dense.is_empty()) * plan.due.bytes;
        let buffered = blocks * 2 * gather_bytes as u64 / copied.max(1);
        self.window = (fitting.min(buffered).clamp(1, WINDOW_MAX)).min(4 * self.window);
        self.pressed_at = is_pressed(commits).then_some(now.ms);
        self.sorting = Some((first..=last, plan.rest));
        let job = LogSortJob {
            sort: commits.log.tables().next_sort(),
            extents: plan.extents,
            blocks: first..=last,
            dense: self.dense.clone(),
            resume: self.resume,
            gives_up: self.sort.errors >= ERRORS_MAX,
            scheduled: scheduled(commits),
            stored: commits.write_times.wall_times(first..=last, now),
            gather_bytes,
        };
        let frees_room = self.goal.1 && plan.upto <= self.goal.0;
        begin(
            &mut self.sort,
            SortedTableJob::Sort(job),
            frees_room,
            commits,
            cx,
        );
    }

    /// Starts a recount of the live (still needed) bytes in the sorted tables if enough data was
    /// deleted since the last recount. Otherwise starts the table merge that is due.
    fn begin_merge(
        &mut self,
        survey: &EntryIndexScanState,
        floors: FirstRetainedPositionMap,
        commits: &mut CommitLog,
        cx: &mut EngineContext,
    ) {
        let (tables, is_short) = (commits.log.tables().all(), commits.is_disk_space_low());
        let seeks_waste = std::mem::take(&mut self.seeks_waste) || is_short;
        let live = survey.sorted_bytes.saturating_sub(survey.purgeable_bytes);
        let gap = claimed(commits) - live.cast_signed();
        let indexes: u64 = tables
            .iter()
            .map(|table| u64::from(table.pages) * PAGE as u64)
            .sum();
        // Recounting the sorted tables' live bytes reads their entry indexes, but no delivery time
        // index. Looking up acknowledgments to remove acknowledged entries costs more than that.
        let cost = if survey.purgeable_bytes > 0 {
            u64::MAX
        } else {
            8 * indexes
        };
        let least = u64::from(!is_short) * cost.min(live / 20);
        // Compare the absolute difference: the gap between the sorted tables' and the topics'
        // counts of live bytes can also shrink, because acknowledged entries may be needed again.
        if seeks_waste && gap.abs_diff(self.explained) > least {
            self.counting = Some(gap);
            let tables = tables.to_vec();
            return begin(
                &mut self.merge,
                SortedTableJob::Count(LiveBytesCountJob { tables, floors }),
                true,
                commits,
                cx,
            );
        }
        if cx.settings.segment_cleaning_bytes_per_second == 0 {
            return;
        }
        let is_stuck = |file: ShardFileId| self.stuck.contains_key(&file);
        let lacking = commits
            .next_to_schedule(&floors, is_stuck)
            .filter(|_| !is_short);
        let lacking = lacking.map(|table| (SortedTableMergePlan::index_of(&table), false));
        let Some((choice, frees_room)) = self.choose(survey, seeks_waste, commits).or(lacking)
        else {
            return;
        };
        self.pending.1 = choice.bytes();
        self.frees_first &= frees_room;
        let job = SortedTableMergeJob {
            tables: choice.tables,
            empty: choice.empty,
            level: choice.level,
            floors,
            scheduled: scheduled(commits).unwrap_or_default(),
            gather_bytes: gather_bytes(commits, cx) / 2,
            gives_up: self.merge.errors >= ERRORS_MAX,
        };
        begin(
            &mut self.merge,
            SortedTableJob::Merge(job),
            frees_room,
            commits,
            cx,
        );
    }

    /// Chooses sorted tables to merge, based on their number or their wasted space. The returned
    /// flag is set if the merge's purpose is to free disk space.
    fn choose(
        &self,
        survey: &EntryIndexScanState,
        seeks_waste: bool,
        commits: &CommitLog,
    ) -> Option<(SortedTableMergePlan, bool)> {
        let (tables, is_short) = (commits.log.tables().all(), commits.is_disk_space_low());
        let is_stuck = |file: ShardFileId| self.stuck.contains_key(&file);
        let segment_bytes = commits.log.segment_bytes();
        let segment = |id: u64| {
            let index = survey.segments.binary_search_by_key(&id, |(it, _)| it.id);
            let (segment, live) = survey.segments.get(index.ok()?)?;
            (live.extents == 0).then_some(segment.bytes)
        };
        let reclaim = SpaceReclaimParams {
            segment_bytes,
            percent: percent(commits.space),
            // A failed table merge may have run out of disk space, so rewrite only one file at a
            // time.
            one_file: is_short || self.merge.has_failed,
        };
        let by_waste = || {
            policy::by_waste(tables, reclaim, segment, is_stuck)
                .or_else(|| policy::by_schedule(tables, segment_bytes, is_stuck))
        };
        let by_number = policy::by_number(tables, segment_bytes, is_stuck).filter(|_| !is_short);
        let by_number = by_number.map(|choice| (choice, false));
        if !seeks_waste || (by_number.is_some() && !self.frees_first) {
            return by_number;
        }
        by_waste().map(|choice| (choice, true)).or(by_number)
    }
}
