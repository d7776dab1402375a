//! When the blocks of a shard's log were written, by the broker's own clock.
//!
//! An entry is at least as old as its block, whatever time its producer has given it. Memory holds samples only, fewer
//! the older they are, and a restart begins with none.

use std::ops::RangeInclusive;

use crate::base::time::Now;

/// Maximum number of samples that a shard keeps of when its log blocks were written. At this limit,
/// older samples are thinned out.
const SAMPLES_MAX: usize = 8192;
/// Minimum interval between two samples of the log's write progress, in milliseconds.
const STEP_MS: u64 = 1000;
/// Thinning keeps the gap between two write time samples below their age divided by this number.
/// Ten years then need fewer than [`SAMPLES_MAX`] samples.
const PRECISION: u64 = 256;

/// Samples of log progress: a monotonic time in milliseconds, and the last block written by then.
/// Both values increase.
#[derive(Default, Debug)]
pub(crate) struct BlockWriteHistory(Vec<(u64, u64)>);

impl BlockWriteHistory {
    /// Records that the log blocks up to `seq` have been written by `now_ms`.
    pub(crate) fn note(&mut self, seq: u64, now_ms: u64) {
        match self.0.as_mut_slice() {
            [.., (_, last)] if *last >= seq => {}
            [.., (before, _), last] if now_ms < *before + STEP_MS => *last = (now_ms, seq),
            _ => {
                if self.0.len() >= SAMPLES_MAX {
                    self.thin_out(now_ms);
                }
                self.0.push((now_ms, seq));
            }
        }
    }

    /// The last log block that is known to have been written before the monotonic time `ms`.
    pub(crate) fn written_before(&self, ms: u64) -> Option<u64> {
        let earlier = self.0.partition_point(|(at, _)| *at < ms);
        Some(self.0.get(earlier.checked_sub(1)?)?.1)
    }

    /// Returns samples that cover the committed `blocks`: ascending block numbers, each with a
    /// wall-clock time by which that block was written. The last sample is at or beyond the end of
    /// the range.
    pub(crate) fn wall_times(&self, blocks: RangeInclusive<u64>, now: Now) -> Vec<(u64, u64)> {
        let first = self.0.partition_point(|(_, seq)| seq < blocks.start());
        let last = self.0.partition_point(|(_, seq)| seq < blocks.end());
        let samples = self.0.iter().take(last + 1).skip(first);
        let samples = samples.map(|(ms, seq)| (*seq, now.wall_ms_of(*ms)));
        samples.chain([(u64::MAX, now.wall_ms)]).collect()
    }

    #[cold]
    fn thin_out(&mut self, now_ms: u64) {
        let mut kept: Vec<(u64, u64)> = Vec::with_capacity(SAMPLES_MAX);
        for &(at, seq) in &self.0 {
            match kept.as_mut_slice() {
                [.., (before, _), last] if at - *before < (now_ms - at) / PRECISION => {
                    *last = (at, seq);
                }
                _ => kept.push((at, seq)),
            }
        }
        kept.drain(..kept.len().saturating_sub(SAMPLES_MAX - 1));
        self.0 = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_bounded_never_too_new_and_close_for_their_age() {
        let mut times = BlockWriteHistory::default();
        // Block n is written at 300 * n milliseconds, for about three days.
        let last = 900_000;
        for seq in 1..=last {
            times.note(seq, 300 * seq);
        }
        assert!(times.0.len() <= SAMPLES_MAX);
        assert_eq!(times.written_before(300), None);
        for age in [0, 7, 100, 5000, 288_000, 899_000] {
            let seq = last - age;
            let found = times.written_before(300 * seq + 1).unwrap_or(0);
            let least = seq.saturating_sub(4 + age / PRECISION);
            assert!((least..=seq).contains(&found), "{found} for {seq}");
        }
    }
}
