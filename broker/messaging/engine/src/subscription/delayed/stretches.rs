//! Stretches of the log that contain the delayed entries which are not in memory.

use vela_log::Position;
use vela_log::sorted::DueKey;

/// Stretches without a schedule that are kept at most. Beyond this, neighbours are joined.
pub(super) const MAX: usize = 512;
/// The initial maximum length of such a stretch, in entries.
const SPAN: i64 = 1024;
/// An entry is out of order if it is due so many milliseconds before the previous one.
const DISORDER_MS: u64 = 1000;

/// Stands for the entries from `first` to `last` whose keys are `from` or later.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) struct Stretch {
    pub(super) first: Position,
    pub(super) last: Position,
    pub(super) from: DueKey,
}

impl Stretch {
    fn join(self, other: Stretch) -> Stretch {
        Stretch {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
            from: self.from.min(other.from),
        }
    }
}

#[derive(Default)]
pub(super) struct Stretches {
    /// The one that is read from the schedules of the tables. It may overlap the others.
    scheduled: Option<Stretch>,
    /// Those that have to be scanned, in order and without overlaps.
    scanned: Vec<Stretch>,
    earliest: Option<DueKey>,
    /// How often [`SPAN`] was doubled.
    doublings: u32,
    previous_ms: u64,
    /// Entries that were added out of order. Scans would read them many times.
    pub(super) disorder: usize,
}

impl Stretches {
    /// No entry has an earlier key. `None` if there is no stretch.
    pub(super) fn earliest(&self) -> Option<DueKey> {
        self.earliest
    }

    pub(super) fn memory(&self) -> usize {
        self.scanned.capacity() * size_of::<Stretch>()
    }

    fn changed(&mut self) {
        let all = self.scanned.iter().chain(&self.scheduled);
        self.earliest = all.map(|stretch| stretch.from).min();
    }

    pub(super) fn add(&mut self, from: DueKey) {
        let (at_ms, position) = from;
        let previous_ms = std::mem::replace(&mut self.previous_ms, at_ms);
        self.disorder += usize::from(at_ms.saturating_add(DISORDER_MS) < previous_ms);
        let new = Stretch {
            first: position,
            last: position,
            from,
        };
        let after = self.scanned.partition_point(|it| it.first <= position);
        let is_close = |it: &&mut Stretch| {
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
                // Evictions may go backwards through the log, and should not make a stretch each.
                let start = Position::new(position.ledger, position.entry / SPAN * SPAN);
                let first = free.map_or(start, |free| start.max(free));
                self.insert(Stretch { first, ..new });
            }
        }
    }

    /// Adds a stretch that has to be scanned.
    pub(super) fn insert(&mut self, new: Stretch) {
        let start = self.scanned.partition_point(|it| it.last < new.first);
        let end = self.scanned.partition_point(|it| it.first <= new.last);
        let joined = self.scanned.drain(start..end).fold(new, Stretch::join);
        self.scanned.insert(start, joined);
        self.earliest = Some(self.earliest.map_or(new.from, |it| it.min(new.from)));
        if self.scanned.len() > MAX {
            self.join_neighbours();
        }
    }

    /// Halves the stretches. The earliest stays as it is: its scan may be under way, and must not begin again.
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

    /// The entries up to `through` are in schedules.
    pub(super) fn schedule_through(&mut self, through: Position) {
        self.scanned.retain_mut(|stretch| {
            if stretch.first <= through {
                let last = stretch.last.min(through);
                let part = Stretch { last, ..*stretch };
                self.scheduled = Some(self.scheduled.map_or(part, |it| it.join(part)));
                stretch.first = Position::new(last.ledger, last.entry + 1);
            }
            stretch.first <= stretch.last
        });
        if self.scanned.is_empty() {
            self.doublings = 0;
        }
    }

    pub(super) fn scheduled(&self) -> Option<Stretch> {
        self.scheduled
    }

    /// The schedules are read up to `next`; `None`: to their end.
    pub(super) fn advance_scheduled(&mut self, next: Option<DueKey>) {
        self.scheduled = self
            .scheduled
            .zip(next)
            .map(|(it, from)| Stretch { from, ..it });
        self.changed();
    }

    /// The schedules cannot be read, so their stretch has to be scanned.
    pub(super) fn unschedule(&mut self) {
        if let Some(stretch) = self.scheduled.take() {
            self.insert(stretch);
        }
    }

    /// Removes the earliest stretch, if it has to be scanned.
    pub(super) fn take_scanned(&mut self) -> Option<Stretch> {
        let at = self
            .scanned
            .iter()
            .position(|it| Some(it.from) == self.earliest)?;
        let stretch = self.scanned.remove(at);
        self.changed();
        Some(stretch)
    }

    /// Removes the stretches that have no entry after `to`.
    pub(super) fn remove_through(&mut self, to: Position) {
        self.scanned.retain(|it| it.last > to);
        self.scheduled.take_if(|it| it.last <= to);
        self.changed();
    }
}
