//! Whether new segments are worth zeroing.
//!
//! A synced write into a zeroed file changes no metadata, which is much of what a small write costs. But zeroing writes
//! every byte of a growing log twice. A log that *streams*, that is, writes large blocks, needs the disk's bandwidth more.

use std::time::{Duration, Instant};

/// The average size from which blocks are large, bytes.
const LARGE_BLOCK: u64 = 32 << 10;

/// Judges a log by its blocks between two looks.
#[derive(Debug)]
pub(super) struct Streaming {
    lasts: Duration,
    /// The log's blocks and their bytes at the last look.
    seen: [u64; 2],
    large_at: Option<Instant>,
}

impl Streaming {
    /// A log streams for this time after its blocks were large.
    pub(super) fn new(lasts: Duration) -> Self {
        Self {
            lasts,
            seen: [0; 2],
            large_at: None,
        }
    }

    /// Whether a log streams that has had so many blocks and bytes.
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
        let mut log = Streaming::new(Duration::from_secs(2));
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
