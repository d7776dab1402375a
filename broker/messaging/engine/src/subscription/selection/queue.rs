//! The entries of a Shared subscription that no ready consumer has selected.
//!
//! Each group of consumers has a line of those that it matches. A new group scans the older entries once, as far as it has
//! permits. So an entry is not read again while it waits.

use std::collections::BTreeMap;

use vela_log::Position;

use super::entries::Entries;
use crate::keys::FilterKey;
use crate::subscription::leftovers::Leftovers;

struct Line {
    matches: Entries,
    /// The group has yet to examine the entries after the first position, up to the second.
    unseen: (Position, Position),
}

#[derive(Default)]
pub(super) struct Queue {
    all: Entries,
    last: Option<Position>,
    lines: BTreeMap<FilterKey, Line>,
}

impl Queue {
    pub(super) fn entries(&self) -> &Entries {
        &self.all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.bytes() == 0
    }

    fn everything(&self) -> (Position, Position) {
        (Position::EARLIEST, self.last.unwrap_or(Position::EARLIEST))
    }

    pub(super) fn add_group(&mut self, group: FilterKey) {
        let (matches, unseen) = (Entries::default(), self.everything());
        self.lines.entry(group).or_insert(Line { matches, unseen });
    }

    pub(super) fn remove_group(&mut self, group: FilterKey, leftovers: &mut Leftovers) {
        if let Some(mut line) = self.lines.remove(&group) {
            line.matches.clear(leftovers);
        }
    }

    /// Has all groups examine all entries again.
    pub(super) fn review(&mut self) {
        let unseen = self.everything();
        self.lines.values_mut().for_each(|it| it.unseen = unseen);
    }

    /// Adds an entry that all groups have examined.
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

    /// The first entry beyond `passed` that a group matches or has not examined, of the groups that are ready.
    pub(super) fn next(
        &self,
        passed: Position,
        is_ready: impl Fn(FilterKey) -> bool,
    ) -> Option<Position> {
        let of_line = |(group, line): (&FilterKey, &Line)| {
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

    pub(super) fn clear(&mut self, leftovers: &mut Leftovers) {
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
