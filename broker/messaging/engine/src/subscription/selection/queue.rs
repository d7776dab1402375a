//! Queues the entries of a Shared subscription that match no ready consumer's selector.
//!
//! Each group of consumers with the same filter has its own queue of matching entries. A new group
//! scans the older entries once, as far as its permits allow. So an entry is not reread while it
//! waits.

use std::collections::BTreeMap;

use vela_log::Position;

use super::entries::PagedPositionSet;
use crate::keys::FilterKey;
use crate::subscription::leftovers::DeferredDropQueue;

struct FilterGroupQueue {
    matches: PagedPositionSet,
    /// The range of queued entries (exclusive start, inclusive end) on which this message filter
    /// has not been evaluated yet.
    unseen: (Position, Position),
}

#[derive(Default)]
pub(super) struct UnmatchedEntryQueue {
    all: PagedPositionSet,
    last: Option<Position>,
    lines: BTreeMap<FilterKey, FilterGroupQueue>,
}

impl UnmatchedEntryQueue {
    pub(super) fn entries(&self) -> &PagedPositionSet {
        &self.all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.bytes() == 0
    }

    fn everything(&self) -> (Position, Position) {
        (Position::EARLIEST, self.last.unwrap_or(Position::EARLIEST))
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

    /// Makes every consumer filter be evaluated again on all queued entries.
    pub(super) fn review(&mut self) {
        let unseen = self.everything();
        self.lines.values_mut().for_each(|it| it.unseen = unseen);
    }

    /// Queues an entry on which all consumers' message filters have been evaluated.
    pub(super) fn insert(&mut self, at: Position, matches: impl Fn(FilterKey) -> bool) {
        self.all.insert(at);
        self.last = self.last.max(Some(at));
        for (group, line) in &mut self.lines {
            if matches(*group) {
                line.matches.insert(at);
            }
            if at <= line.unseen.1 && self.all.next_after(line.unseen.0) == Some(at) {
                line.unseen.0 = at;
            }
        }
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

    /// Returns the first queued entry after `passed` that the message filter of a ready consumer
    /// matches, or has not been evaluated on yet.
    pub(super) fn next(
        &self,
        passed: Position,
        is_ready: impl Fn(FilterKey) -> bool,
    ) -> Option<Position> {
        let of_line = |(group, line): (&FilterKey, &FilterGroupQueue)| {
            let unseen = self
                .all
                .next_after(line.unseen.0.max(passed))
                .filter(|at| *at <= line.unseen.1);
            unseen
                .into_iter()
                .chain(line.matches.next_after(passed))
                .min()
                .filter(|_| is_ready(*group))
        };
        self.lines.iter().filter_map(of_line).min()
    }

    pub(super) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        self.all.clear(leftovers);
        self.lines
            .values_mut()
            .for_each(|it| it.matches.clear(leftovers));
        self.last = None;
        self.review();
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
