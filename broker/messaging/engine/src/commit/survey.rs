//! A survey: an incremental scan of a shard's in-memory entry index, which finds the live data in
//! each log segment file and the entries to sort into on-disk tables.
//!
//! No entry is ever added to a closed segment file, so the index may safely change during the scan:
//! a file's live data may be overestimated, but never underestimated.
//!
//! Unloaded topics with no entries in the in-memory index are skipped. A snapshot provides their
//! first retained positions, and a running total provides their bytes.

use std::ops::Range;

use vela_log::idle::IdleTopicsSnapshot;
use vela_log::sorted::{FirstRetainedPositionMap, LONG_BYTES, UnsortedEntryRange};
use vela_log::wal::WalSegment;
use vela_log::{Position, TopicId, TopicLedgerList, TopicState};

use super::CommitLog;

/// Maximum number of topics whose entries one background job sorts into a table, because the job's
/// log record lists them all.
const SORT_TOPICS_MAX: usize = 65_536;

/// A count of extents (a topic's consecutive entries in one log block), and the bytes of their
/// entries.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct InMemoryEntryIndexStats {
    pub(super) extents: usize,
    pub(super) bytes: u64,
}

impl InMemoryEntryIndexStats {
    fn add(&mut self, bytes: u32) {
        self.extents += 1;
        self.bytes += u64::from(bytes);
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
    ) {
        if let Some(floors) = &mut self.floors {
            let bytes = commits.purge.add(state, through, &commits.log, floors);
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
    /// `consumed` are no longer needed. Returns the number of the topic's items in that index.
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
        let (mut at, before) = (0, self.extents);
        let mut due = InMemoryEntryIndexStats::default();
        let upto = self.plan.as_ref().map_or(0, |plan| plan.upto);
        for ledger in ledgers.unsorted() {
            self.extents += ledger.extents.len();
            for extent in ledger.extents.iter() {
                let (seq, bytes) = (extent.seq, extent.bytes);
                self.oldest = self.oldest.min(seq);
                if seq <= upto {
                    due.add(if bytes < LONG_BYTES { bytes } else { 0 });
                }
                let is_needed = Position::new(ledger.id, extent.first.into()) > consumed;
                match (is_needed, seq <= self.aged) {
                    (true, true) => self.needed_aged.add(bytes),
                    (false, true) => self.consumed_aged.add(bytes),
                    (_, false) => {}
                }
                if is_needed {
                    self.needed.add(bytes);
                    self.lagging += usize::from(seq <= self.recent);
                }
                let holds = |it: &WalSegment| (it.first_seq..=it.last_seq).contains(&seq);
                // Avoid the binary search if possible: most items of the in-memory entry index are
                // in the same log segment as the previous item.
                if !self.segments.get(at).is_some_and(|(it, _)| holds(it)) {
                    at = self.segments.partition_point(|(it, _)| it.last_seq < seq);
                }
                if let Some((_, live)) = self.segments.get_mut(at).filter(|(it, _)| holds(it)) {
                    live.add(bytes);
                }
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
        self.extents - before
    }
}
