//! Decides whether new segments are worth zeroing in advance.
//!
//! A synced write into a zeroed file changes no file system metadata, which is a large part of the
//! cost of a small write. However, zeroing writes every byte of a growing log twice. A *streaming*
//! log, meaning one that writes large blocks, needs the disk bandwidth more.

use std::time::{Duration, Instant};

/// Minimum average block size, in bytes, at which a log counts as streaming.
const LARGE_BLOCK: u64 = 32 << 10;

/// Detects whether a log is streaming (writing large blocks), from the average block size between
/// two checks.
#[derive(Debug)]
pub(super) struct LargeBlockWorkloadDetector {
    lasts: Duration,
    /// The log's total block count and byte count at the previous check.
    seen: [u64; 2],
    large_at: Option<Instant>,
}

impl LargeBlockWorkloadDetector {
    /// Creates a detector that keeps reporting large blocks for the time `lasts` after the log last
    /// wrote them.
    pub(super) fn new(lasts: Duration) -> Self {
        Self {
            lasts,
            seen: [0; 2],
            large_at: None,
        }
    }

    /// Returns whether the log is streaming (writing large blocks), given its current totals of
    /// blocks and bytes.
    pub(super) fn is_on(&mut self, [blocks, bytes]: [u64; 2], now: Instant) -> bool {
        let [blocks_before, bytes_before] = std::mem::replace(&mut self.seen, [blocks, bytes]);
        if (bytes - bytes_before).checked_div(blocks - blocks_before) >= Some(LARGE_BLOCK) {
            self.large_at = Some(now);
        }
        self.large_at.is_some_and(|at| now < at + self.lasts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_streams_while_its_blocks_are_large_at_any_rate() {
        let (start, mut sums) = (Instant::now(), [0; 2]);
        let mut log = LargeBlockWorkloadDetector::new(Duration::from_secs(2));
        for (blocks, kib, second, streams, why) in [
            (0, 0, 0, false, "nothing is known"),
            (64, 100, 1, true, "large blocks"),
            (3, 4, 2, true, "a few acknowledgments"),
            (1000, 4, 3, false, "small blocks"),
            (100, 100, 60, true, "large ones, slowly"),
            (0, 0, 62, false, "a pause"),
        ] {
            sums = [sums[0] + blocks, sums[1] + blocks * (kib << 10)];
            assert_eq!(
                log.is_on(sums, start + Duration::from_secs(second)),
                streams,
                "{why}"
            );
        }
    }
}
