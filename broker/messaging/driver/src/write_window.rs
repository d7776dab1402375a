//! Limits the number of bytes that a core may have in flight to its disk.
//!
//! A network volume takes milliseconds for any write, but handles many writes concurrently. A local
//! disk responds quickly, and more than two blocks in flight only add queueing delay. So the window
//! is the disk's throughput multiplied by a small multiple of its latency.

use vela_log::shard::WRITE_WINDOW_MAX;

use crate::LogWriteStats;

/// A core may have as many bytes in flight as its disk writes in this many times its write latency.
/// A commit takes up to two latencies, because it waits for overlapping writes.
const LATENCIES: u64 = 4;
/// Minimum length of a throughput measurement period, in microseconds.
const PERIOD_US: u64 = 50_000;

/// Estimates how many bytes a core should have in flight to its disk, from the measured throughput
/// and latency.
#[derive(Debug, Default)]
pub struct DiskWriteWindowEstimator {
    /// The latency of a write without queueing delay, in microseconds; 0 before the first write.
    latency_us: u64,
    since_us: u64,
    written: u64,
    /// The highest throughput of recent measurement periods.
    bytes_per_ms: u64,
}

impl DiskWriteWindowEstimator {
    /// Records the size and latency of a shard's committed writes.
    pub fn record(&mut self, writes: &LogWriteStats) {
        self.written += writes.bytes;
        self.latency_us = match writes.fastest_us {
            None => self.latency_us,
            Some(us) if us < self.latency_us || self.latency_us == 0 => us,
            // The latency of large blocks includes queueing behind this core's own writes in
            // flight, so only small writes may raise the latency estimate.
            Some(us) if writes.long == 0 && self.bytes() < 1 << 20 => {
                us.min(self.latency_us * 17 / 16 + 1)
            }
            Some(_) => self.latency_us,
        };
    }

    /// Returns how many bytes the core may have in flight to its disk. Call this after recording
    /// the writes of all shards up to `now_us`.
    pub fn at(&mut self, now_us: u64) -> usize {
        if now_us >= self.since_us + PERIOD_US {
            let took_us = now_us - std::mem::replace(&mut self.since_us, now_us);
            let rate = std::mem::take(&mut self.written) * 1000 / took_us;
            self.bytes_per_ms = rate.max(self.bytes_per_ms * 7 / 8);
        }
        self.bytes()
    }

    fn bytes(&self) -> usize {
        WRITE_WINDOW_MAX.min((LATENCIES * self.bytes_per_ms * self.latency_us / 1000) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of saturating load, and returns the throughput in MB/s and the window
    /// size in MiB.
    fn flood(latency_us: u64, mb_per_second: u64) -> (u64, u64) {
        let (mut window, mut size, mut rate) = (DiskWriteWindowEstimator::default(), 4096, 0);
        for period in 1..20 {
            let took_us = latency_us.max(size / mb_per_second);
            rate = size / took_us.max(2 * latency_us);
            window.record(&LogWriteStats {
                bytes: rate * PERIOD_US,
                long: 1,
                fastest_us: Some(took_us),
                ..LogWriteStats::default()
            });
            size = window.at(period * PERIOD_US).max(2 << 20) as u64;
        }
        (rate, size >> 20)
    }

    #[test]
    fn the_window_grows_for_latency_and_not_for_a_queue() {
        assert_eq!(flood(5000, 500), (500, 9));
        assert_eq!(flood(300, 400), (400, 2));
        assert_eq!(flood(2000, 125), (125, 2));
        assert_eq!(flood(50_000, 5000).1, 16);
    }
}
