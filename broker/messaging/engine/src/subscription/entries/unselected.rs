//! Queues the entries of a Shared subscription that match no ready consumer's selector.
//!
//! Each group of consumers with the same filter has its own *line* of matching entries. A new group
//! scans the older entries once, as far as its permits allow. So an entry is not reread while it
//! waits. A group gets no entry while its line has an earlier one, so the lines may be served in any
//! order.

use std::collections::BTreeMap;

use vela_log::Position;

use super::positions::PagedPositionSet;
use crate::base::keys::FilterKey;
use crate::subscription::leftovers::DeferredDropQueue;

/// A range of queued entries that are still to be evaluated: exclusive start, inclusive end.
#[derive(Copy, Clone)]
struct UnseenRange(Position, Position);

impl Default for UnseenRange {
    fn default() -> Self {
        UnseenRange(Position::EARLIEST, Position::EARLIEST)
    }
}

impl UnseenRange {
    fn first(self, all: &PagedPositionSet, passed: Position) -> Option<Position> {
        let after = Some(self.0.max(passed)).filter(|it| *it < self.1)?;
        all.next_after(after).filter(|at| *at <= self.1)
    }

    fn see(&mut self, all: &PagedPositionSet, at: Position) {
        if self.first(all, Position::EARLIEST) == Some(at) {
            self.0 = at;
        }
    }
}

struct FilterGroupQueue {
    matches: PagedPositionSet,
    /// The entries on which this message filter has not been evaluated yet.
    unseen: UnseenRange,
}

impl FilterGroupQueue {
    /// Returns the first entry after `passed` that the filter matches, or has not been evaluated on.
    fn head(&self, all: &PagedPositionSet, passed: Position) -> Option<Position> {
        let unseen = self.unseen.first(all, passed).into_iter();
        unseen.chain(self.matches.next_after(passed)).min()
    }
}

/// The first entries of the lines whose groups have a ready consumer.
#[derive(Copy, Clone)]
pub(crate) struct QueueHeads {
    pub(crate) oldest: Position,
    pub(crate) newest: Position,
    /// Whether one of these lines is empty, so that its group waits for new entries.
    pub(crate) has_idle: bool,
}

/// Consecutive queued entries that the same ready groups have not seen.
pub(crate) struct UnseenRun {
    pub(crate) groups: Vec<FilterKey>,
    last: Position,
}

#[derive(Default)]
pub(crate) struct UnmatchedEntryQueue {
    all: PagedPositionSet,
    last: Option<Position>,
    lines: BTreeMap<FilterKey, FilterGroupQueue>,
    /// The entries on which the subscription's present selector has not been evaluated yet. They
    /// hold back no line, because the messages that the earlier selector passed are in the lines.
    unreviewed: UnseenRange,
}

impl UnmatchedEntryQueue {
    pub(crate) fn entries(&self) -> &PagedPositionSet {
        &self.all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.bytes() == 0
    }

    pub(super) fn has_groups(&self) -> bool {
        !self.lines.is_empty()
    }

    fn everything(&self) -> UnseenRange {
        UnseenRange(Position::EARLIEST, self.last.unwrap_or(Position::EARLIEST))
    }

    pub(super) fn add_group(&mut self, group: FilterKey) {
        let (matches, unseen) = (PagedPositionSet::default(), self.everything());
        self.lines
            .entry(group)
            .or_insert(FilterGroupQueue { matches, unseen });
    }

    pub(super) fn remove_group(&mut self, group: FilterKey, leftovers: &mut DeferredDropQueue) {
        if let Some(mut line) = self.lines.remove(&group) {
            line.matches.clear(leftovers);
        }
    }

    /// Makes all queued entries be evaluated again, after the subscription's selector has changed.
    pub(super) fn review(&mut self) {
        self.unreviewed = self.everything();
    }

    /// Queues an entry on which all consumers' message filters have been evaluated.
    pub(super) fn insert(&mut self, at: Position, matches: impl Fn(FilterKey) -> bool) {
        self.all.insert(at);
        self.last = self.last.max(Some(at));
        for (group, line) in &mut self.lines {
            if matches(*group) {
                line.matches.insert(at);
            }
            line.unseen.see(&self.all, at);
        }
        self.unreviewed.see(&self.all, at);
    }

    pub(super) fn remove(&mut self, at: Position) {
        if self.all.remove(at) {
            self.lines
                .values_mut()
                .for_each(|it| _ = it.matches.remove(at));
        }
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        self.all.remove_through(last);
        self.lines
            .values_mut()
            .for_each(|it| it.matches.remove_through(last));
    }

    /// Returns where dispatch can continue after `passed`, or `None` if no queued entry is of
    /// interest to a ready consumer.
    pub(crate) fn heads(
        &self,
        passed: Position,
        is_ready: impl Fn(FilterKey) -> bool,
    ) -> Option<QueueHeads> {
        let mut ready = self.lines.iter().filter(|it| is_ready(*it.0)).peekable();
        ready.peek()?;
        let mut oldest = self.unreviewed.first(&self.all, passed);
        let (mut newest, mut has_idle) = (None, false);
        for head in ready.map(|it| it.1.head(&self.all, passed)) {
            oldest = oldest.into_iter().chain(head).min();
            newest = newest.max(head);
            has_idle |= head.is_none();
        }
        Some(QueueHeads {
            oldest: oldest?,
            newest: newest.or(oldest)?,
            has_idle,
        })
    }

    /// Returns whether a group's line has an entry between `passed` and `at`.
    pub(crate) fn is_behind(&self, group: FilterKey, passed: Position, at: Position) -> bool {
        let line = self.lines.get(&group);
        line.and_then(|it| it.head(&self.all, passed))
            .is_some_and(|head| head < at)
    }

    /// Returns the run that starts with `at`, if that is the next unseen entry of a ready group. The
    /// run ends where another group's begins, so that the two share their reads from there.
    pub(crate) fn unseen_run(
        &self,
        passed: Position,
        at: Position,
        is_ready: impl Fn(FilterKey) -> bool,
    ) -> Option<UnseenRun> {
        let (mut groups, mut last) = (Vec::new(), Position::LATEST);
        for (group, line) in &self.lines {
            let first = line.unseen.first(&self.all, passed);
            match first.filter(|it| *it >= at && is_ready(*group)) {
                Some(first) if first > at => last = last.min(first.before()),
                Some(_) => {
                    groups.push(*group);
                    last = last.min(line.unseen.1);
                }
                None => {}
            }
        }
        (!groups.is_empty()).then_some(UnseenRun { groups, last })
    }

    /// Records that the run's groups have seen its entries through `at`. Returns its next entry.
    pub(super) fn see(&mut self, run: &UnseenRun, at: Position) -> Option<Position> {
        for group in &run.groups {
            self.lines.entry(*group).and_modify(|it| it.unseen.0 = at);
        }
        UnseenRange(at, run.last).first(&self.all, at)
    }

    pub(super) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        self.all.clear(leftovers);
        for line in self.lines.values_mut() {
            line.matches.clear(leftovers);
            line.unseen = UnseenRange::default();
        }
        (self.last, self.unreviewed) = (None, UnseenRange::default());
    }

    pub(super) fn bytes(&self) -> usize {
        self.all.bytes()
            + self
                .lines
                .values()
                .map(|it| it.matches.bytes())
                .sum::<usize>()
    }
}
