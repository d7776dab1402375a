//! One budget of synced writes for all shards of a broker.
//!
//! Each shard that gets a message writes a page at least, so a light load over many shards makes more writes than a cloud
//! volume takes. Beyond the budget, each shard seals a short block only once in an *interval*. But that only slows down clients
//! that wait for their receipts. So the rate of messages is compared with and without, and an interval that lowers it ends.

use std::collections::BTreeMap;

/// Short writes a second.
const WRITES_MAX: u64 = 2000;
/// The shortest interval that saves more than the default tick does, and the longest; milliseconds.
const INTERVAL_MIN_MS: u64 = 3;
const INTERVAL_MAX_MS: u64 = 10;
/// The length of a measurement, milliseconds.
const PERIOD_MS: u64 = 100;
/// A core that has not reported for so many milliseconds is idle.
const IDLE_MS: u64 = 1000;
/// After so many periods with an interval, the rate is measured without it again.
const PERIODS_MAX: u64 = 100;
/// The longest wait before an interval that has lowered the rate is tried again, milliseconds.
const RETRY_MAX_MS: u64 = 60_000;

/// An interval, and what has happened since it began.
#[derive(Debug)]
struct Spaced {
    interval_ms: u64,
    /// Messages a second just before.
    free_rate: u64,
    periods: u64,
    /// Periods in a row with a much lower rate. One may be a stall of the disk.
    slow: u64,
}

/// The messages of one core. It reports when it has time, so its rate is taken over its own reports.
#[derive(Debug, Default)]
struct CoreRate {
    since_ms: u64,
    reported_ms: u64,
    messages: u64,
    per_second: u64,
}

impl CoreRate {
    fn end_period(&mut self, now_ms: u64) -> u64 {
        if self.reported_ms > self.since_ms {
            self.per_second = self.messages * 1000 / (self.reported_ms - self.since_ms);
            (self.since_ms, self.messages) = (self.reported_ms, 0);
        }
        self.per_second * u64::from(now_ms < self.reported_ms + IDLE_MS)
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct WriteBudget {
    since_ms: u64,
    /// The short writes of this period, by shard.
    writes: BTreeMap<u32, u64>,
    cores: BTreeMap<u16, CoreRate>,
    spaced: Option<Spaced>,
    retry_ms: u64,
    retry_at_ms: u64,
}

impl WriteBudget {
    /// Takes what a core has done since its last call: short writes by shard, and messages. Returns the interval; 0 is none.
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
            if interval_ms >= INTERVAL_MIN_MS && now_ms >= self.retry_at_ms && rate > 0 {
                self.spaced = Some(Spaced {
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
        // A rate that falls later has another cause.
        self.retry_ms = match spaced.periods {
            2..=4 => (4 * self.retry_ms).clamp(2 * PERIOD_MS, RETRY_MAX_MS),
            _ => 0,
        };
        (self.spaced, self.retry_at_ms) = (None, now_ms + self.retry_ms);
    }

    /// The shortest interval with which this period would have kept to the budget.
    fn fitting_interval(&self, took_ms: u64) -> u64 {
        let fits = |interval_ms: &u64| {
            let rates = self.writes.values().map(|count| count * 1000 / took_ms);
            rates.map(|rate| rate.min(1000 / interval_ms)).sum::<u64>() <= WRITES_MAX
        };
        (1..INTERVAL_MAX_MS).find(fits).unwrap_or(INTERVAL_MAX_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The intervals of five minutes' periods. `rates` are the writes a second of each shard without one.
    fn intervals(rates: &[u64], clients_wait: bool) -> Vec<u64> {
        let (mut budget, mut interval_ms) = (WriteBudget::default(), 0);
        let period = |number: u64| {
            let most = 1000_u64.checked_div(interval_ms).unwrap_or(u64::MAX);
            let writes = Vec::from_iter((0..).zip(rates.iter().map(|it| most.min(*it) / 10)));
            let messages = match clients_wait {
                true => writes.iter().map(|it| it.1).sum(),
                false => 1000,
            };
            if number.is_multiple_of(4) {
                // A second core, which reports seldom.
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
            (&[900; 4], 0),
            (&[400; 16], 8),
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
