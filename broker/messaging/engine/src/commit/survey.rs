//! One pass over the index of a shard, a part in each turn: what is alive in its segments, and what is to be sorted.
//!
//! No entry is ever added to a closed segment. So the index may change while it is counted: a segment may then look
//! more alive than it is, but never less.
//!
//! Idle topics without extents are not visited. A snapshot has their floors, and a sum their bytes.

use std::ops::Range;

use vela_log::idle::Snapshot;
use vela_log::sorted::{Floors, PlannedExtent};
use vela_log::wal::Segment;
use vela_log::{Ledgers, Position, TopicId, TopicState};

use super::CommitLog;

/// Topics of one sort, at most: its record lists them.
const SORT_TOPICS_MAX: usize = 65_536;

/// A number of extents, and their bytes.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Amount {
    pub(super) extents: usize,
    pub(super) bytes: u64,
}

impl Amount {
    fn add(&mut self, bytes: u32) {
        self.extents += 1;
        self.bytes += u64::from(bytes);
    }
}

/// The extents that a sort is to take.
#[derive(Debug)]
pub(super) struct Plan {
    /// It takes those in the blocks up to this one.
    pub(super) upto: u64,
    /// The number of extents in those blocks.
    pub(super) due: usize,
    /// It takes at most so many.
    pub(super) most: usize,
    /// Consumed entries that no retention keeps are trimmed instead.
    pub(super) trims: bool,
    pub(super) extents: Vec<PlannedExtent>,
    pub(super) topics: usize,
    /// The oldest block of all other extents.
    pub(super) rest: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Survey {
    /// The ids of the topics still to visit. Later topics have no entry in the blocks that were committed at the start.
    pub(crate) topics: Range<TopicId>,
    /// The topics that were idle at the start.
    pub(super) idle: Snapshot,
    /// The newest block with an extent of a packed topic.
    pub(super) newest_packed: u64,
    /// Closed segments, oldest first, each with the bytes of the extents in it.
    pub(super) segments: Vec<(Segment, Amount)>,
    /// Blocks up to this one are old enough to be sorted.
    pub(super) aged: u64,
    /// The oldest block with an extent, or the first that was not committed at the start.
    pub(super) oldest: u64,
    /// Extents that a subscription or a retention needs: all, and the aged ones.
    pub(super) needed: Amount,
    pub(super) needed_aged: Amount,
    /// The other aged extents.
    pub(super) consumed_aged: Amount,
    /// Extents of all topics when each was visited.
    pub(super) extents: usize,
    /// [`IndexLoad::added`](super::IndexLoad::added) at the start.
    pub(super) added: usize,
    /// Bytes of the entries that are read from tables.
    pub(super) sorted_bytes: u64,
    /// The part of them that is purged or could be, about.
    pub(super) purgeable_bytes: u64,
    /// `None` while a merge is under way.
    pub(super) floors: Option<Floors>,
    pub(super) plan: Option<Plan>,
}

impl Survey {
    /// Whether consumed entries are to be trimmed before a topic is visited.
    pub(crate) fn trims(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.trims)
    }

    /// Lets the merge that follows purge a topic, whose entries up to `through` only its cursors need.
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

    /// [`Self::visit`] of a packed topic.
    pub(crate) fn visit_packed(
        &mut self,
        id: TopicId,
        ledgers: &Ledgers,
        consumed: Position,
    ) -> usize {
        let extents = ledgers.unsorted().flat_map(|it| it.extents.iter());
        self.newest_packed = extents.map(|it| it.seq).fold(self.newest_packed, u64::max);
        self.visit(id, ledgers, consumed)
    }

    /// Counts a topic, whose entries up to `consumed` nothing needs. Returns the number of its extents.
    pub(crate) fn visit(&mut self, id: TopicId, ledgers: &Ledgers, consumed: Position) -> usize {
        let Some(first) = ledgers.first() else {
            return 0;
        };
        if self.idle.get(id).is_none() {
            self.sorted_bytes += ledgers.sorted_bytes();
        }
        if let Some(floors) = &mut self.floors {
            floors.push(id, first);
        }
        let (mut at, before, mut due) = (0, self.extents, 0);
        let upto = self.plan.as_ref().map_or(0, |plan| plan.upto);
        for ledger in ledgers.unsorted() {
            self.extents += ledger.extents.len();
            for extent in ledger.extents.iter() {
                let (seq, bytes) = (extent.seq, extent.bytes);
                self.oldest = self.oldest.min(seq);
                due += usize::from(seq <= upto);
                let is_needed = Position::new(ledger.id, extent.first.into()) > consumed;
                match (is_needed, seq <= self.aged) {
                    (true, true) => self.needed_aged.add(bytes),
                    (false, true) => self.consumed_aged.add(bytes),
                    (_, false) => {}
                }
                if is_needed {
                    self.needed.add(bytes);
                }
                let holds = |it: &Segment| (it.first_seq..=it.last_seq).contains(&seq);
                // Most extents are in the same segment as the one before.
                if !self.segments.get(at).is_some_and(|(it, _)| holds(it)) {
                    at = self.segments.partition_point(|(it, _)| it.last_seq < seq);
                }
                if let Some((_, live)) = self.segments.get_mut(at).filter(|(it, _)| holds(it)) {
                    live.add(bytes);
                }
            }
        }
        if let Some(plan) = self.plan.as_mut().filter(|_| self.extents > before) {
            plan.due += due;
            if due > 0 && plan.extents.capacity() == 0 {
                // Growing would take twice as much.
                plan.extents.reserve_exact(plan.most);
            }
            let planned = plan.extents.len();
            let most = usize::from(plan.topics < SORT_TOPICS_MAX) * (plan.most - planned);
            let rest = ledgers.plan(id, plan.upto, most, &mut plan.extents);
            plan.rest = plan.rest.min(rest.unwrap_or(u64::MAX));
            plan.topics += usize::from(plan.extents.len() > planned);
        }
        self.extents - before
    }
}
