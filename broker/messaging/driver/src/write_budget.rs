//! A broker-wide limit on the rate of synced writes, shared by all shards.
//!
//! Each shard that receives a message writes at least one page, so a light load over many shards
//! causes more writes than a cloud volume's IOPS allow. When the budget is exceeded, each shard
//! seals a small block at most once per *sealing interval*. For clients that wait for their
//! receipts, that delay only lowers throughput. So the message rate is compared with and without
//! the interval, and the interval is turned off if it lowers the rate.

use std::collections::BTreeMap;

/// The write budget: maximum number of small log writes per second across all shards. A standard
/// cloud volume allows 3,000, and background jobs need some of those.
const WRITES_MAX: u64 = 2500;
/// The most small writes per second that one shard counts with. A core's tick keeps a shard below
/// this rate, unless its clients wait for their receipts.
const WRITES_OF_SHARD: u64 = 2250;
/// The longest sealing interval (the minimum time between a shard's small log writes), in
/// milliseconds.
const INTERVAL_MAX_MS: u64 = 10;
/// The length of one period over which small log writes and the message rate are measured, in
/// milliseconds.
const PERIOD_MS: u64 = 100;
/// A core that has not reported its log writes and messages for this many milliseconds counts as
/// idle.
const IDLE_MS: u64 = 1000;
/// Number of measurement periods for which small log writes are delayed, after which the message
/// rate is measured again without the delay.
const PERIODS_MAX: u64 = 100;
/// Maximum backoff in milliseconds before small log writes are delayed again, after the delay had
/// lowered the message rate.
const RETRY_MAX_MS: u64 = 60_000;

/// The minimum time between a shard's small log writes that is currently enforced, and the message
/// rate measurements since it was turned on.
#[derive(Debug)]
struct BlockFlushIntervalState {
    interval_ms: u64,
    /// The message rate per second just before small log writes began to be delayed.
    free_rate: u64,
    periods: u64,
    /// Number of consecutive measurement periods with a much lower message rate than before writes
    /// were delayed. A single slow period may just be a disk stall.
    slow: u64,
}

/// The message rate of one core. Cores report irregularly, so the rate is computed between the
/// core's own reports.
#[derive(Debug, Default)]
struct PerCoreMessageRate {
    since_ms: u64,
    reported_ms: u64,
    messages: u64,
    per_second: u64,
}

impl PerCoreMessageRate {
    fn end_period(&mut self, now_ms: u64) -> u64 {
        if self.reported_ms > self.since_ms {
            self.per_second = self.messages * 1000 / (self.reported_ms - self.since_ms);
            (self.since_ms, self.messages) = (self.reported_ms, 0);
        }
        self.per_second * u64::from(now_ms < self.reported_ms + IDLE_MS)
    }
}

/// Chooses the minimum interval between a shard's small writes, to keep the broker within its
/// budget of writes per second.
#[derive(Debug, Default)]
pub struct WalWriteIntervalController {
    since_ms: u64,
    /// Number of small writes in the current measurement period, by shard.
    writes: BTreeMap<u32, u64>,
    cores: BTreeMap<u16, PerCoreMessageRate>,
    spaced: Option<BlockFlushIntervalState>,
    retry_ms: u64,
    retry_at_ms: u64,
}

impl WalWriteIntervalController {
    /// Records a core's small log writes (by shard) and messages since its last call. Returns the
    /// minimum time between a shard's small writes (the sealing interval) in milliseconds, or 0 for
    /// none.
    pub fn record(&mut self, core: u16, writes: &[(u32, u64)], messages: u64, now_ms: u64) -> u64 {
        for (shard, count) in writes {
            *self.writes.entry(*shard).or_default() += count;
        }
        let core = self.cores.entry(core).or_default();
        (core.messages, core.reported_ms) = (core.messages + messages, now_ms);
        if now_ms >= self.since_ms + PERIOD_MS {
            self.end_period(now_ms - self.since_ms, now_ms);
            self.writes.clear();
            self.since_ms = now_ms;
        }
        self.spaced.as_ref().map_or(0, |it| it.interval_ms)
    }

    fn end_period(&mut self, took_ms: u64, now_ms: u64) {
        let rate: u64 = self
            .cores
            .values_mut()
            .map(|it| it.end_period(now_ms))
            .sum();
        let Some(spaced) = &mut self.spaced else {
            let interval_ms = self.fitting_interval(took_ms);
            if interval_ms > 0 && now_ms >= self.retry_at_ms && rate > 0 {
                self.spaced = Some(BlockFlushIntervalState {
                    interval_ms,
                    free_rate: rate,
                    periods: 0,
                    slow: 0,
                });
            }
            return;
        };
        spaced.periods += 1;
        spaced.slow = u64::from(rate * 4 < spaced.free_rate * 3) * (spaced.slow + 1);
        if spaced.slow < 2 && spaced.periods < PERIODS_MAX && took_ms < IDLE_MS {
            return;
        }
        // Back off only if the message rate fell soon after small writes began to be delayed. A
        // later drop has another cause.
        self.retry_ms = match spaced.periods {
            2..=4 => (4 * self.retry_ms).clamp(2 * PERIOD_MS, RETRY_MAX_MS),
            _ => 0,
        };
        (self.spaced, self.retry_at_ms) = (None, now_ms + self.retry_ms);
    }

    /// Returns the shortest time between a shard's small log writes, in milliseconds, that would
    /// have kept this measurement period's writes within the budget.
    fn fitting_interval(&self, took_ms: u64) -> u64 {
        let fits = |interval_ms: &u64| {
            let rates = self.writes.values().map(|count| count * 1000 / took_ms);
            let most = 1000_u64
                .checked_div(*interval_ms)
                .unwrap_or(WRITES_OF_SHARD);
            rates.map(|rate| rate.min(most)).sum::<u64>() <= WRITES_MAX
        };
        (0..INTERVAL_MAX_MS).find(fits).unwrap_or(INTERVAL_MAX_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates five minutes and returns the sealing interval chosen in each period. `rates` are
    /// each shard's writes per second without an interval.
    fn intervals(rates: &[u64], clients_wait: bool) -> Vec<u64> {
        let (mut budget, mut interval_ms) = (WalWriteIntervalController::default(), 0);
        let period = |number: u64| {
            let most = 1000_u64.checked_div(interval_ms).unwrap_or(u64::MAX);
            let writes = Vec::from_iter((0..).zip(rates.iter().map(|it| most.min(*it) / 10)));
            let messages = match clients_wait {
                true => writes.iter().map(|it| it.1).sum(),
                false => 1000,
            };
            if number.is_multiple_of(4) {
                // Simulate a second core, which reports rarely.
                budget.record(1, &[], 4000, number * PERIOD_MS - 1);
            }
            interval_ms = budget.record(0, &writes, messages, number * PERIOD_MS);
            interval_ms
        };
        (1..=3000).map(period).collect()
    }

    #[test]
    fn the_interval_follows_the_number_of_busy_shards() {
        let mostly_quiet = [&[500; 5][..], &[10; 11]].concat();
        for (rates, wanted_ms) in [
            (&[9000][..], 0),
            (&[600; 4], 0),
            (&[2000; 2], 1),
            (&[900; 4], 2),
            (&[400; 16], 7),
            (&mostly_quiet, 3),
            (&[20; 64], 0),
            (&[200; 64], 10),
        ] {
            let intervals = intervals(rates, false);
            assert!(
                intervals.iter().filter(|ms| **ms == wanted_ms).count() > 2950,
                "{rates:?}"
            );
        }
    }

    #[test]
    fn clients_that_wait_for_receipts_seldom_get_an_interval() {
        let intervals = intervals(&[2000; 16], true);
        assert!(intervals.iter().filter(|ms| **ms > 0).count() < 30);
    }
}
