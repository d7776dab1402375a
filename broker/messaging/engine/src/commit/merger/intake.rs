//! Measures how fast a shard's log grows, so that the background jobs that sort it into tables and
//! merge them can keep up.

/// Minimum length of a period over which the log's growth rate is measured, in milliseconds.
const PERIOD_MS: u64 = 5000;

#[derive(Debug, Default)]
pub(super) struct LogGrowthRate {
    /// The start time of the measurement period, and the log's total bytes at that time.
    since: Option<(u64, u64)>,
    bytes_per_second: u64,
}

impl LogGrowthRate {
    /// Returns the I/O rate limit of a background job that writes or merges sorted tables, in bytes
    /// per second: `configured`, or more if that is too slow to keep up with the log's growth.
    pub(super) fn job_rate(&mut self, configured: u64, log_bytes: u64, now_ms: u64) -> u64 {
        let (since_ms, before) = *self.since.get_or_insert((now_ms, log_bytes));
        if now_ms >= since_ms + PERIOD_MS {
            self.bytes_per_second = (log_bytes - before) * 1000 / (now_ms - since_ms);
            self.since = Some((now_ms, log_bytes));
        }
        // The rate limit applies only while the background job reads, which may be only half of its
        // running time.
        match (1..2 * self.bytes_per_second).contains(&configured) {
            true => 4 * self.bytes_per_second,
            false => configured,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_get_faster_only_while_the_log_grows_fast() {
        let mut intake = LogGrowthRate::default();
        let rates = [(0, 0), (10, 10), (1010, 20), (1010, 21), (1010, 30)];
        let rates = rates.map(|(bytes, second)| intake.job_rate(64, bytes, second * 1000));
        assert_eq!(rates, [64, 64, 400, 400, 64]);
    }
}
