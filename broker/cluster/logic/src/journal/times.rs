//! Tracks recent journal write latencies, to decide when a slow write is hedged with a duplicate
//! request.

use std::collections::VecDeque;

/// Number of recent writes that are remembered.
const WRITES_MAX: usize = 64;
/// No journal write is hedged with a duplicate request while this many recent writes were hedged.
/// Duplicates would only add load to an object store that is slow in general.
const RACES_MAX: usize = 4;
/// Minimum number of samples needed to estimate the normal latency.
const WRITES_MIN: usize = 3;
/// A write is slow after `MEDIANS` times the median latency, but not before `SLOW_MS_MIN`
/// milliseconds.
const MEDIANS: u64 = 3;
const SLOW_MS_MIN: u64 = 20;
/// Up to this size in bytes, the latency of a write is assumed not to depend on its size.
const SMALL_BYTES: u64 = 64 << 10;

/// The size and latency of one successful journal write.
pub(super) struct WriteLatencySample {
    pub(super) bytes: u64,
    pub(super) ms: u64,
    pub(super) was_raced: bool,
}

/// The latencies of recent journal writes, newest first.
#[derive(Default)]
pub(super) struct RecentWriteLatencies(VecDeque<WriteLatencySample>);

impl RecentWriteLatencies {
    pub(super) fn note(&mut self, took: WriteLatencySample) {
        self.0.truncate(WRITES_MAX - 1);
        self.0.push_front(took);
    }

    pub(super) fn last_ms(&self) -> u64 {
        self.0.front().map_or(0, |it| it.ms)
    }

    /// Returns the milliseconds after which a write of `bytes` is slow, based on recent writes of
    /// at least half that size. Returns `None` with too few samples.
    pub(super) fn slow_ms(&self, bytes: u64) -> Option<u64> {
        let is_alike = |it: &&WriteLatencySample| bytes <= SMALL_BYTES.max(2 * it.bytes);
        let mut times = Vec::from_iter(self.0.iter().filter(is_alike).map(|it| it.ms));
        let middle = (times.len() >= WRITES_MIN).then_some(times.len() / 2)?;
        Some(SLOW_MS_MIN.max(MEDIANS * *times.select_nth_unstable(middle).1))
    }

    pub(super) fn allows_race(&self) -> bool {
        self.0.iter().filter(|it| it.was_raced).count() < RACES_MAX
    }
}
