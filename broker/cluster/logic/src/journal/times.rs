//! How long the last writes of a journal took, and so when one is slow enough to be raced by a copy.

use std::collections::VecDeque;

/// Writes that are remembered; the oldest is forgotten.
const WRITES_MAX: usize = 64;
/// While so many of them were raced, no further one is: copies would only add to the load of a store that is slow for all.
const RACES_MAX: usize = 4;
/// Writes that it takes to tell what is usual.
const WRITES_MIN: usize = 3;
/// A write is slow after so many medians, and no sooner than after so many milliseconds.
const MEDIANS: u64 = 3;
const SLOW_MS_MIN: u64 = 20;
/// Up to this size, the time of a write does not depend on its bytes.
const SMALL_BYTES: u64 = 64 << 10;

/// A request that has stored an object.
pub(super) struct Took {
    pub(super) bytes: u64,
    pub(super) ms: u64,
    pub(super) was_raced: bool,
}

/// See the module.
#[derive(Default)]
pub(super) struct Times(VecDeque<Took>);

impl Times {
    pub(super) fn note(&mut self, took: Took) {
        self.0.truncate(WRITES_MAX - 1);
        self.0.push_front(took);
    }

    pub(super) fn last_ms(&self) -> u64 {
        self.0.front().map_or(0, |it| it.ms)
    }

    /// After how long a write of this size is slow, judging by those that had at least half its size.
    pub(super) fn slow_ms(&self, bytes: u64) -> Option<u64> {
        let is_alike = |it: &&Took| bytes <= SMALL_BYTES.max(2 * it.bytes);
        let mut times = Vec::from_iter(self.0.iter().filter(is_alike).map(|it| it.ms));
        let middle = (times.len() >= WRITES_MIN).then_some(times.len() / 2)?;
        Some(SLOW_MS_MIN.max(MEDIANS * *times.select_nth_unstable(middle).1))
    }

    pub(super) fn allows_race(&self) -> bool {
        self.0.iter().filter(|it| it.was_raced).count() < RACES_MAX
    }
}
