//! A survey: an incremental scan of a shard's in-memory entry index, which finds the live data in
//! each log segment file and the entries to sort into on-disk tables.
//!
//! No entry is ever added to a closed segment file, so the index may safely change during the scan:
//! a file's live data may be overestimated, but never underestimated.
//!
//! Unloaded topics with no entries in the in-memory index are skipped. A snapshot provides their
//! first retained positions, and a running total provides their bytes.

use std::ops::{Range, RangeInclusive};

use vela_log::idle::IdleTopicsSnapshot;
use vela_log::sorted::{FirstRetainedPositionMap, LONG_BYTES, UnsortedEntryRange};
use vela_log::wal::WalSegment;
use vela_log::{EntryRangeInBlock, Position, TopicId, TopicLedgerList, TopicState};

use super::CommitLog;
use super::purge::unsorted_acked_bytes;

/// Maximum number of topics whose entries one background job sorts into a table, because the job's
/// log record lists them all.
const SORT_TOPICS_MAX: usize = 65_536;
/// The work of scanning, in units of one dropped extent: the cost of each run of extents that are
/// treated alike, and the number of extents in a run that cost one unit.
const RUN_WORK: usize = 2;
const EXTENTS_PER_WORK: usize = 8;

/// A count of extents (a topic's consecutive entries in one log block), and the bytes of their
/// entries.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct InMemoryEntryIndexStats {
    pub(super) extents: usize,
    pub(super) bytes: u64,
}

impl InMemoryEntryIndexStats {
    fn add(&mut self, extents: usize, bytes: u64) {
        self.extents += extents;
        self.bytes += bytes;
    }
}

/// The totals of a topic's consecutive extents that the scan treats alike.
#[derive(Debug, Default)]
struct ExtentRunTotals {
    extents: usize,
    bytes: u64,
    /// The bytes of the extents that a sort would copy.
    short_bytes: u64,
    oldest: u64,
}

impl ExtentRunTotals {
    /// Adds up the leading `extents` that are in `blocks`.
    fn of(extents: &[EntryRangeInBlock], blocks: &RangeInclusive<u64>) -> Self {
        let mut run = Self {
            oldest: u64::MAX,
            ..Self::default()
        };
        for it in extents.iter().take_while(|it| blocks.contains(&{ it.seq })) {
            run.extents += 1;
            run.bytes += u64::from(it.bytes);
            run.short_bytes += u64::from(it.bytes) * u64::from(it.bytes < LONG_BYTES);
            run.oldest = run.oldest.min(it.seq);
        }
        run
    }
}

/// The extents (a topic's consecutive entries in one log block) that the next background sort job
/// moves into a sorted table.
#[derive(Debug)]
pub(super) struct SortedTableBuildPlan {
    /// The last log block whose entries the background job moves into the sorted table.
    pub(super) upto: u64,
    /// The extents in the blocks up to `upto`, and the bytes of those that a sort would copy.
    pub(super) due: InMemoryEntryIndexStats,
    /// Maximum number of extents (a topic's consecutive entries in one log block) that the job
    /// moves into the sorted table.
    pub(super) most: usize,
    /// Whether consumed entries that retention does not keep are trimmed instead of being sorted
    /// into the table.
    pub(super) trims: bool,
    pub(super) extents: Vec<UnsortedEntryRange>,
    pub(super) topics: usize,
    /// The oldest log block with entries that remain outside the sorted tables after this job.
    pub(super) rest: u64,
}

/// The state of an incremental scan of a shard's in-memory entry index, which drives background
/// sort jobs, table merges and file deletion.
#[derive(Debug)]
pub(crate) struct EntryIndexScanState {
    /// The ids of the topics that the scan of the in-memory entry index has yet to visit. Newer
    /// topics have no entries in the log blocks that were committed when the scan began.
    pub(crate) topics: Range<TopicId>,
    /// The topics that were unloaded when the scan of the in-memory entry index began.
    pub(super) idle: IdleTopicsSnapshot,
    /// The newest log block with entries of an unloaded topic that are not in a sorted table yet.
    pub(super) newest_packed: u64,
    /// The closed log segment files, oldest first, each with the amount of its live data that is
    /// not in a sorted table yet.
    pub(super) segments: Vec<(WalSegment, InMemoryEntryIndexStats)>,
    /// Log blocks up to this one are old enough to be sorted into on-disk tables.
    pub(super) aged: u64,
    /// Entries in later log blocks are so new that consumers which keep up may still need them.
    pub(super) recent: u64,
    /// Number of needed extents in the log blocks up to `recent`.
    pub(crate) lagging: usize,
    /// The oldest log block with entries that are not in a sorted table yet, or the first block
    /// that was uncommitted when the scan began.
    pub(super) oldest: u64,
    /// The entries in the in-memory index that a subscription or a retention policy needs: in
    /// total, and those old enough to sort into tables.
    pub(super) needed: InMemoryEntryIndexStats,
    pub(super) needed_aged: InMemoryEntryIndexStats,
    /// The entries in the in-memory index that are old enough to sort into tables, but that no
    /// subscription or retention policy needs.
    pub(super) consumed_aged: InMemoryEntryIndexStats,
    /// Total number of items in the in-memory entry index (a topic's consecutive entries in one log
    /// block), counting each topic when the scan visited it.
    pub(super) extents: usize,
    /// The number of items ever added to the in-memory entry index
    /// ([`InMemoryEntryIndexSize::added`](super::InMemoryEntryIndexSize::added)) when the scan began.
    pub(super) added: usize,
    /// Bytes of the visited topics' entries that are stored in sorted tables.
    pub(super) sorted_bytes: u64,
    /// The approximate bytes of entries that a merge of sorted tables has removed or could remove
    /// because all cursors have acknowledged them. Part of `sorted_bytes`.
    pub(super) purgeable_bytes: u64,
    /// On a full disk, the approximate bytes of entries that a merge could remove once they are in
    /// a sorted table.
    pub(super) unsorted_acked_bytes: u64,
    /// The first retained position of each topic, collected for the next merge of sorted tables;
    /// `None` while a merge is running.
    pub(super) floors: Option<FirstRetainedPositionMap>,
    pub(super) plan: Option<SortedTableBuildPlan>,
}

impl EntryIndexScanState {
    /// Whether a topic's consumed entries are to be trimmed before the scan of the in-memory entry
    /// index visits the topic.
    pub(crate) fn trims(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.trims)
    }

    /// Allows the next merge of sorted tables to remove a topic's acknowledged entries. Entries up
    /// to `through` must be needed only by the topic's cursors.
    pub(crate) fn allow_purge(
        &mut self,
        state: &TopicState,
        through: Position,
        commits: &mut CommitLog,
        now_ms: u64,
    ) {
        let is_urgent = commits.must_purge(now_ms);
        if is_urgent {
            self.unsorted_acked_bytes += unsorted_acked_bytes(state, through);
        }
        if let Some(floors) = &mut self.floors {
            let bytes = (commits.purge).add(state, through, &commits.log, floors, is_urgent);
            self.purgeable_bytes += bytes.unwrap_or(0);
        }
    }

    /// Adds an unloaded topic whose state is in memory to the totals of the entry index scan, like
    /// [`Self::visit`].
    pub(crate) fn visit_packed(
        &mut self,
        id: TopicId,
        ledgers: &TopicLedgerList,
        consumed: Position,
    ) -> usize {
        let extents = ledgers.unsorted().flat_map(|it| it.extents.iter());
        self.newest_packed = extents.map(|it| it.seq).fold(self.newest_packed, u64::max);
        self.visit(id, ledgers, consumed)
    }

    /// Adds a topic to the totals of the scan of the in-memory entry index. Entries up to
    /// `consumed` are no longer needed. Returns the work done, in units of one dropped extent.
    pub(crate) fn visit(
        &mut self,
        id: TopicId,
        ledgers: &TopicLedgerList,
        consumed: Position,
    ) -> usize {
        let Some(first) = ledgers.first() else {
            return 0;
        };
        if self.idle.get(id).is_none() {
            self.sorted_bytes += ledgers.sorted_bytes();
        }
        if let Some(floors) = &mut self.floors {
            floors.push(id, first);
        }
        let (mut runs, before) = (0, self.extents);
        let mut due = InMemoryEntryIndexStats::default();
        for ledger in ledgers.unsorted() {
            self.extents += ledger.extents.len();
            let is_consumed =
                |it: &EntryRangeInBlock| Position::new(ledger.id, it.first.into()) <= consumed;
            for extents in ledger.extents.slices() {
                let (unneeded, needed) = extents.split_at(extents.partition_point(is_consumed));
                runs += self.add_extents(unneeded, false, &mut due);
                runs += self.add_extents(needed, true, &mut due);
            }
        }
        if let Some(plan) = self.plan.as_mut().filter(|_| self.extents > before) {
            plan.due.extents += due.extents;
            plan.due.bytes += due.bytes;
            if due.extents > 0 && plan.extents.capacity() == 0 {
                // Reserve the exact capacity, because growing the vector would need twice the
                // memory.
                plan.extents.reserve_exact(plan.most);
            }
            let planned = plan.extents.len();
            let most = usize::from(plan.topics < SORT_TOPICS_MAX) * (plan.most - planned);
            let rest = ledgers.plan_sort(id, plan.upto, most, &mut plan.extents);
            plan.rest = plan.rest.min(rest.unwrap_or(u64::MAX));
            plan.topics += usize::from(plan.extents.len() > planned);
        }
        RUN_WORK * runs + (self.extents - before) / EXTENTS_PER_WORK
    }

    /// Adds `extents` to the totals, and returns the number of runs that they form.
    fn add_extents(
        &mut self,
        mut extents: &[EntryRangeInBlock],
        is_needed: bool,
        due: &mut InMemoryEntryIndexStats,
    ) -> usize {
        let mut runs = 0;
        while let count @ 1.. = self.add_run(extents, is_needed, due) {
            (extents, runs) = (extents.split_at(count).1, runs + 1);
        }
        runs
    }

    /// Adds the leading `extents` that share a segment and an age class to the totals, and to `due`
    /// if they are to be sorted. Returns their number, which is 0 only for an empty slice.
    fn add_run(
        &mut self,
        extents: &[EntryRangeInBlock],
        is_needed: bool,
        due: &mut InMemoryEntryIndexStats,
    ) -> usize {
        let Some(seq) = extents.first().map(|it| it.seq) else {
            return 0;
        };
        let at = self.segments.partition_point(|(it, _)| it.last_seq < seq);
        let before = at.checked_sub(1).and_then(|at| self.segments.get(at));
        let mut blocks = before.map_or(0, |(it, _)| it.last_seq + 1)..=u64::MAX;
        let segment = self.segments.get_mut(at);
        let (gap_end, segment_end) = segment.as_ref().map_or((0, 0), |(it, _)| {
            (it.first_seq.saturating_sub(1), it.last_seq)
        });
        let upto = self.plan.as_ref().map_or(0, |plan| plan.upto);
        for last in [gap_end, segment_end, upto, self.aged, self.recent] {
            blocks = match seq <= last {
                true => *blocks.start()..=last.min(*blocks.end()),
                false => (last + 1).max(*blocks.start())..=*blocks.end(),
            };
        }
        let run = ExtentRunTotals::of(extents, &blocks);
        self.oldest = self.oldest.min(run.oldest);
        if seq <= upto {
            due.add(run.extents, run.short_bytes);
        }
        match (is_needed, seq <= self.aged) {
            (true, true) => self.needed_aged.add(run.extents, run.bytes),
            (false, true) => self.consumed_aged.add(run.extents, run.bytes),
            (_, false) => {}
        }
        if is_needed {
            self.needed.add(run.extents, run.bytes);
            self.lagging += usize::from(seq <= self.recent) * run.extents;
        }
        if let Some((_, live)) = segment.filter(|(it, _)| it.first_seq <= seq) {
            live.add(run.extents, run.bytes);
        }
        run.extents
    }
}

#[cfg(test)]
mod tests;
