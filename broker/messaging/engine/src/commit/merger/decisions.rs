//! What follows from a survey: segments to delete, a checkpoint, a sort, a merge or a count.

use rustc_hash::FxHashMap;
use vela_limiter::Kind;
use vela_log::block::PAGE;
use vela_log::idle::TopicIds;
use vela_log::sorted::policy::{self, Choice, DENSE_PERCENT, Reclaim};
use vela_log::sorted::{CountJob, FileId, Floors, Job, MergeJob, SortJob, Work};
use vela_log::wal::{Offloadable, Segment, Space};

use super::{ERRORS_MAX, Merger, Slot, claimed, is_pressed};
use crate::commit::retired::overlaps;
use crate::commit::survey::{Amount, Plan, Survey};
use crate::commit::{CommitLog, Pending};
use crate::context::Context;
use crate::time::Now;

/// While room is scarce copies must fit into the reserve: only files less than so many percent alive are emptied.
const SCARCE_PERCENT: u64 = 5;
/// Aged entries that something needs are sorted when they have this many extents or bytes.
const WORTH_SORTING: Amount = Amount {
    extents: 64,
    bytes: 1 << 20,
};
/// The most blocks that one sort takes extents from.
const WINDOW_MAX: u64 = 1 << 20;
/// While jobs are running, a checkpoint is made for files that are so many times as large as it is.
const CHECKPOINT_SHARE: u64 = 16;
/// With its plan and the buffers of its reads and writes, a sort takes so many times the bytes that it gathers.
const SORT_OVERHEAD: u64 = 3;
/// When memory is full, the sorts of all cores gather this fraction of the headroom.
const HEADROOM_DIVISOR: u64 = 16;
/// A lack of memory makes no sort smaller than this.
const GATHER_MIN: u64 = 64 << 10;

fn is_worth_sorting(amount: Amount) -> bool {
    amount.extents >= WORTH_SORTING.extents || amount.bytes >= WORTH_SORTING.bytes
}

/// Files that are less alive than this may be emptied.
fn percent(space: Space) -> u64 {
    match space {
        Space::Ok | Space::Low => DENSE_PERCENT,
        Space::Scarce | Space::Full => SCARCE_PERCENT,
    }
}

/// The topics that a job makes a schedule of. A full disk has no room for one.
fn scheduled(commits: &CommitLog) -> Option<TopicIds> {
    commits
        .log
        .scheduled()
        .filter(|_| !commits.is_short_of_room())
        .cloned()
}

/// Bytes of entries that the next sort may gather. It frees memory, so it gives way to other state but never waits.
fn gather_bytes(commits: &CommitLog, cx: &Context) -> usize {
    let account = &cx.account;
    let state = account.needed().saturating_sub(account.held(Kind::Buffers));
    let spare = account.full_mark().saturating_sub(state);
    let all = (spare / SORT_OVERHEAD).max(account.headroom() / HEADROOM_DIVISOR);
    let own = (all / u64::from(cx.cores.max(1))).max(GATHER_MIN);
    own.min(commits.log.config().sort_bytes as u64) as usize
}

pub(super) fn begin(
    slot: &mut Slot,
    job: Job,
    frees_room: bool,
    commits: &CommitLog,
    cx: &mut Context,
) {
    (slot.is_running, slot.limits.frees_room) = (true, frees_room);
    let work = Work::Job(job, slot.limits.clone());
    cx.effects.work.push((commits.number, work));
}

impl Merger {
    /// Acts on the survey, which has visited all topics.
    pub(crate) fn end_survey(&mut self, commits: &mut CommitLog, cx: &mut Context, now: Now) {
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
        // On a full disk one file is deleted before the next is copied.
        let is_short = commits.is_short_of_room();
        let may_write = !(commits.is_stuck() || (is_short && waiting > 0));
        // Offloading frees more room than a merge, which may even copy files that have left the disk.
        let sorts_first = is_short && self.is_offloading(commits) && self.sort.retry_at.is_none();
        if may_write && !sorts_first {
            if let Some(floors) = survey.floors.take() {
                self.begin_merge(&survey, floors, commits, cx);
            }
            self.begin_catalog(commits, cx);
        }
        // A sort leaves long runs in their segment, so it takes room that only the next merge gives back.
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

    /// Whether sorts are all that keeps segments from leaving a disk that is nearly full.
    fn is_offloading(&self, commits: &CommitLog) -> bool {
        commits.offload.makes_room() && self.is_hurried(commits)
    }

    /// Whether offloading waits for a checkpoint that has failed. Each sort makes the next one smaller.
    fn must_shrink_checkpoint(&self, commits: &CommitLog) -> bool {
        self.is_offloading(commits) && commits.checkpoint.penalty > 0 && !commits.is_stuck()
    }

    /// Whether the sort under way reads a segment.
    fn is_read(&self, segment: &Segment) -> bool {
        let sorting = self.sorting.as_ref();
        sorting.is_some_and(|(blocks, _)| overlaps(blocks, segment))
    }

    /// Tells the log which segments only tables point into, and which tables policies want off the disk.
    fn report_offloadable(&self, survey: &Survey, commits: &mut CommitLog, cx: &mut Context) {
        let sorted = survey.segments.iter().take_while(|(segment, live)| {
            live.extents == 0 && !self.is_read(segment) && !self.retired.keeps(segment)
        });
        let files = Offloadable {
            sorted_through: sorted.last().map_or(0, |(segment, _)| segment.id),
            tables: commits.log.tables().all().to_vec(),
            wanted: commits.offload.wanted,
        };
        match commits.is_committed() {
            true => cx.effects.offloadable.push((commits.number, files)),
            false if commits.is_stuck() => {}
            false => commits.push_after(Pending::Offloadable(Box::new(files))),
        }
    }

    /// Deletes the segments that nothing needs. Returns the bytes of those that wait only for a checkpoint, to be deleted
    /// or offloaded.
    fn drop_segments(
        &mut self,
        survey: &Survey,
        in_tables: &FxHashMap<u64, u64>,
        commits: &mut CommitLog,
        cx: &mut Context,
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
        // Segments are deleted when the records that freed them are committed: a crash before that revives their entries.
        match dead.is_empty() {
            true => {}
            false if commits.is_committed() => {
                cx.effects.drop_segments.push((commits.number, dead))
            }
            false => commits.push_after(Pending::Drop { segments: dead }),
        }
        waiting
    }

    /// Decides how far the log is to be sorted: through the segments that waste room, else through what has aged and is
    /// still needed. True if there is something to sort.
    fn set_goal(
        &mut self,
        survey: &Survey,
        in_tables: &FxHashMap<u64, u64>,
        commits: &CommitLog,
    ) -> bool {
        let aged = survey
            .segments
            .iter()
            .filter(|(segment, live)| live.extents > 0 && segment.last_seq <= survey.aged);
        let (mut live, mut wasted, mut thin) = (0, 0, None);
        let is_short = commits.is_short_of_room();
        self.dense.clear();
        for (segment, own) in aged {
            let own = own.bytes + in_tables.get(&segment.id).unwrap_or(&0);
            live += own;
            wasted += segment.bytes.saturating_sub(own);
            // A full disk has room for the copy of one segment.
            let is_wanted = !is_short || thin.is_none();
            if is_wanted && own * 100 < segment.bytes * percent(commits.space) {
                thin = Some(segment.last_seq);
            } else if is_wanted && is_short {
                self.dense.push(segment.id);
            }
        }
        let segment_bytes = commits.log.segment_bytes();
        self.goal = match thin.filter(|_| policy::is_wasteful(wasted, live, segment_bytes)) {
            Some(last) => (last, true),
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
        self.goal.0 >= self.oldest
            || (is_pressed(commits) && self.oldest <= commits.log.committed())
    }

    /// Sorts what offloading waits for, which frees room. A full disk has none for copies, so all entries stay in place.
    fn raise_goal(&mut self, survey: &Survey, commits: &CommitLog) {
        let hurried = commits.offload.hurried;
        if !commits.is_short_of_room() {
            self.goal = (self.goal.0.max(hurried), true);
        } else if self.goal.0 == 0 {
            let mut due = (survey.segments.iter())
                .filter(|(it, live)| live.extents > 0 && it.first_seq <= hurried);
            self.dense = due.clone().map(|(segment, _)| segment.id).collect();
            // The survey has only the segments that a checkpoint covers.
            let uncovered = hurried * u64::from(self.must_shrink_checkpoint(commits));
            let last = due.next_back().map(|(segment, _)| segment.last_seq);
            self.goal = (last.unwrap_or(uncovered), true);
        }
    }

    fn begin_sort(&mut self, plan: Plan, commits: &CommitLog, cx: &mut Context, now: Now) {
        let blocks = || plan.extents.iter().map(|planned| planned.extent.seq);
        let (Some(first), Some(last)) = (blocks().min(), blocks().max()) else {
            // The oldest extent is known now, or was trimmed.
            let goal = if is_pressed(commits) {
                commits.log.committed()
            } else {
                self.goal.0
            };
            self.wants_survey |= plan.upto < goal && self.oldest <= goal;
            return;
        };
        if commits.is_short_of_room() && plan.upto > self.goal.0 {
            // It was planned for another goal.
            self.wants_survey |= self.goal.0 >= self.oldest;
            return;
        }
        if plan.upto > self.goal.0 && commits.index.extents() < commits.log.config().extents / 4 {
            // Trimming has ended the pressure, and what is left may be consumed soon.
            self.wants_survey |= self.goal.0 >= self.oldest;
            return;
        }
        // A plan that is cut short leaves some topics out, so their blocks are read twice.
        let blocks = (plan.upto + 1).saturating_sub(self.oldest);
        let fitting = blocks * (plan.most - plan.most / 8) as u64 / plan.due.max(1) as u64;
        self.window = fitting.clamp(1, WINDOW_MAX).min(4 * self.window);
        self.sorting = Some((first..=last, plan.rest));
        let job = SortJob {
            sort: commits.log.tables().next_sort(),
            extents: plan.extents,
            blocks: first..=last,
            dense: self.dense.clone(),
            resume: self.resume,
            gives_up: self.sort.errors >= ERRORS_MAX,
            scheduled: scheduled(commits),
            stored: commits.write_times.wall_times(first..=last, now),
            gather_bytes: gather_bytes(commits, cx),
        };
        let frees_room = self.goal.1 && plan.upto <= self.goal.0;
        begin(&mut self.sort, Job::Sort(job), frees_room, commits, cx);
    }

    /// Begins a count if enough has died since the last, else the merge that is due.
    fn begin_merge(
        &mut self,
        survey: &Survey,
        floors: Floors,
        commits: &mut CommitLog,
        cx: &mut Context,
    ) {
        let (tables, is_short) = (commits.log.tables().all(), commits.is_short_of_room());
        let seeks_waste = std::mem::take(&mut self.seeks_waste) || is_short;
        let live = survey.sorted_bytes.saturating_sub(survey.purgeable_bytes);
        let gap = claimed(commits) - live.cast_signed();
        let indexes: u64 = tables
            .iter()
            .map(|table| u64::from(table.pages) * PAGE as u64)
            .sum();
        // A count reads all indexes, but no schedule. Looking up acknowledgments costs more than that.
        let cost = if survey.purgeable_bytes > 0 {
            u64::MAX
        } else {
            8 * indexes
        };
        let least = u64::from(!is_short) * cost.min(live / 20);
        // The gap also shrinks: entries that could be purged may be needed again.
        if seeks_waste && gap.abs_diff(self.explained) > least {
            self.counting = Some(gap);
            let tables = tables.to_vec();
            return begin(
                &mut self.merge,
                Job::Count(CountJob { tables, floors }),
                true,
                commits,
                cx,
            );
        }
        if cx.settings.segment_cleaning_bytes_per_second == 0 {
            return;
        }
        let is_stuck = |file: FileId| self.stuck.contains_key(&file);
        let lacking = commits
            .next_to_schedule(&floors, is_stuck)
            .filter(|_| !is_short);
        let lacking = lacking.map(|table| (Choice::index_of(&table), false));
        let Some((choice, frees_room)) = self.choose(survey, seeks_waste, commits).or(lacking)
        else {
            return;
        };
        self.pending.1 = choice.bytes();
        self.frees_first &= frees_room;
        let job = MergeJob {
            tables: choice.tables,
            empty: choice.empty,
            level: choice.level,
            floors,
            scheduled: scheduled(commits).unwrap_or_default(),
            gather_bytes: gather_bytes(commits, cx) / 2,
            gives_up: self.merge.errors >= ERRORS_MAX,
        };
        begin(&mut self.merge, Job::Merge(job), frees_room, commits, cx);
    }

    /// The merge that the number of tables or their waste calls for, and whether it is to free room.
    fn choose(
        &self,
        survey: &Survey,
        seeks_waste: bool,
        commits: &CommitLog,
    ) -> Option<(Choice, bool)> {
        let (tables, is_short) = (commits.log.tables().all(), commits.is_short_of_room());
        let is_stuck = |file: FileId| self.stuck.contains_key(&file);
        let segment_bytes = commits.log.segment_bytes();
        let segment = |id: u64| {
            let index = survey.segments.binary_search_by_key(&id, |(it, _)| it.id);
            let (segment, live) = survey.segments.get(index.ok()?)?;
            (live.extents == 0).then_some(segment.bytes)
        };
        let reclaim = Reclaim {
            segment_bytes,
            percent: percent(commits.space),
            // A merge that has failed may have lacked room.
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
