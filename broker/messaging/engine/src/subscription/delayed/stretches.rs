//! Ranges of the log (stretches) that contain the delayed entries that are not in memory.

use vela_log::Position;
use vela_log::sorted::DeliveryTimeKey;

/// Maximum number of tracked log ranges of delayed entries that no delivery-time index covers.
/// Beyond this limit, adjacent ranges are merged.
pub(super) const MAX: usize = 512;
/// Initial maximum length, in entries, of a log range that must be scanned for delayed entries.
const SPAN: i64 = 1024;
/// A delayed entry counts as out of order if it is due this many milliseconds before the previous
/// entry.
const DISORDER_MS: u64 = 1000;

/// The delayed entries in `first..=last` whose (delivery time, position) keys are `from` or later.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) struct DelayedEntryRange {
    pub(super) first: Position,
    pub(super) last: Position,
    pub(super) from: DeliveryTimeKey,
}

impl DelayedEntryRange {
    fn join(self, other: DelayedEntryRange) -> DelayedEntryRange {
        DelayedEntryRange {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
            from: self.from.min(other.from),
        }
    }
}

#[derive(Default)]
pub(super) struct DelayedEntryRangeSet {
    /// The log range whose delayed entries are found through the delivery-time indexes (schedules)
    /// of the sorted tables. It may overlap the scanned ranges.
    scheduled: Option<DelayedEntryRange>,
    /// The log ranges that must be scanned for delayed entries, sorted and non-overlapping.
    scanned: Vec<DelayedEntryRange>,
    earliest: Option<DeliveryTimeKey>,
    /// The number of times that the maximum length of a log range to scan for delayed entries,
    /// initially [`SPAN`], has been doubled.
    doublings: u32,
    previous_ms: u64,
    /// The number of entries added out of delivery-time order. Scans would read such entries many
    /// times.
    pub(super) disorder: usize,
}

impl DelayedEntryRangeSet {
    /// Returns a lower bound on the (delivery time, position) keys of the delayed entries in all
    /// log ranges, or `None` if there is no range.
    pub(super) fn earliest(&self) -> Option<DeliveryTimeKey> {
        self.earliest
    }

    pub(super) fn memory(&self) -> usize {
        self.scanned.capacity() * size_of::<DelayedEntryRange>()
    }

    fn changed(&mut self) {
        let all = self.scanned.iter().chain(&self.scheduled);
        self.earliest = all.map(|stretch| stretch.from).min();
    }

    pub(super) fn add(&mut self, from: DeliveryTimeKey) {
        let (at_ms, position) = from;
        let previous_ms = std::mem::replace(&mut self.previous_ms, at_ms);
        self.disorder += usize::from(at_ms.saturating_add(DISORDER_MS) < previous_ms);
        let new = DelayedEntryRange {
            first: position,
            last: position,
            from,
        };
        let after = self.scanned.partition_point(|it| it.first <= position);
        let is_close = |it: &&mut DelayedEntryRange| {
            position <= it.last
                || (it.first.ledger == position.ledger
                    && position.entry - it.first.entry < SPAN << self.doublings)
        };
        let before = after.checked_sub(1).and_then(|at| self.scanned.get_mut(at));
        let free = before
            .as_ref()
            .map(|it| Position::new(it.last.ledger, it.last.entry + 1));
        match before.filter(is_close) {
            Some(stretch) => {
                *stretch = stretch.join(new);
                self.earliest = self.earliest.min(Some(from));
            }
            None => {
                // Delayed entries may be dropped from memory in backward log order. Extend the log
                // range backwards so that they do not each create a range.
                let start = Position::new(position.ledger, position.entry / SPAN * SPAN);
                let first = free.map_or(start, |free| start.max(free));
                self.insert(DelayedEntryRange { first, ..new });
            }
        }
    }

    /// Adds a log range that must be scanned for delayed entries, merging it with overlapping
    /// ranges.
    pub(super) fn insert(&mut self, new: DelayedEntryRange) {
        let start = self.scanned.partition_point(|it| it.last < new.first);
        let end = self.scanned.partition_point(|it| it.first <= new.last);
        let joined = self
            .scanned
            .drain(start..end)
            .fold(new, DelayedEntryRange::join);
        self.scanned.insert(start, joined);
        self.earliest = Some(self.earliest.map_or(new.from, |it| it.min(new.from)));
        if self.scanned.len() > MAX {
            self.join_neighbours();
        }
    }

    /// Halves the number of log ranges of delayed entries by merging adjacent pairs. The earliest
    /// range is left unchanged, because its scan may be in progress and must not restart.
    fn join_neighbours(&mut self) {
        let earliest = self.scanned.iter().min_by_key(|it| it.from).copied();
        let mut is_pair = false;
        self.scanned.dedup_by(|next, kept| {
            is_pair = !is_pair && ![Some(*next), Some(*kept)].contains(&earliest);
            if is_pair {
                *kept = kept.join(*next);
            }
            is_pair
        });
        self.doublings = (self.doublings + 1).min(8);
    }

    /// Records that the delayed entries up to `through` are covered by on-disk delivery-time
    /// indexes, and need no scan of the log.
    pub(super) fn schedule_through(&mut self, through: Position) {
        self.scanned.retain_mut(|stretch| {
            if stretch.first <= through {
                let last = stretch.last.min(through);
                let part = DelayedEntryRange { last, ..*stretch };
                self.scheduled = Some(self.scheduled.map_or(part, |it| it.join(part)));
                stretch.first = Position::new(last.ledger, last.entry + 1);
            }
            stretch.first <= stretch.last
        });
        if self.scanned.is_empty() {
            self.doublings = 0;
        }
    }

    pub(super) fn scheduled(&self) -> Option<DelayedEntryRange> {
        self.scheduled
    }

    /// Records that the delivery-time indexes have been read up to `next`, or to their end if
    /// `next` is `None`.
    pub(super) fn advance_scheduled(&mut self, next: Option<DeliveryTimeKey>) {
        self.scheduled = self
            .scheduled
            .zip(next)
            .map(|(it, from)| DelayedEntryRange { from, ..it });
        self.changed();
    }

    /// Falls back to scanning the log for the delayed entries that on-disk delivery-time indexes
    /// cover, because those indexes cannot be read.
    pub(super) fn unschedule(&mut self) {
        if let Some(stretch) = self.scheduled.take() {
            self.insert(stretch);
        }
    }

    /// Removes and returns the log range with the earliest delivery time, if it is one that must be
    /// scanned.
    pub(super) fn take_scanned(&mut self) -> Option<DelayedEntryRange> {
        let at = self
            .scanned
            .iter()
            .position(|it| Some(it.from) == self.earliest)?;
        let stretch = self.scanned.remove(at);
        self.changed();
        Some(stretch)
    }

    /// Removes the log ranges of delayed entries that end at or before `to`.
    pub(super) fn remove_through(&mut self, to: Position) {
        self.scanned.retain(|it| it.last > to);
        self.scheduled.take_if(|it| it.last <= to);
        self.changed();
    }
}
