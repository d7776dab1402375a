//! Lengthens (stretches) a short read tick, the interval at which a core reads its low-traffic
//! sockets together, so that the logs do not write more often than the disk can handle.
//!
//! Each event loop iteration that receives a message ends in a disk write. A throttled disk
//! responds to too many writes with stalls, and a short tick then has a higher tail latency than
//! the default tick. So the tick grows in steps while messages wait longer than they would with the
//! default tick, and shrinks when they no longer do. It never exceeds the default. The latency that
//! remains at the default tick is inherent to the disk, and is tolerated at shorter ticks too.
//!
//! All cores share one [`SocketReadIntervalTuner`], because they share the disk and one core's reads
//! cause another core's writes. Time is counted in periods that had writes.

#[cfg(test)]
mod tests;

/// The longest interval between batched socket reads, in microseconds, which is the default of
/// `--tick-us`. A shorter configured interval is raised up to this value to reduce disk writes. If
/// the disk stalls even then, the stalls are accepted, and log blocks grow while their log waits.
pub(super) const STRETCHED_MAX_US: u64 = 2000;
/// The steps in which the interval between batched socket reads (`--tick-us`) is raised to reduce
/// disk writes, in microseconds.
const STEPS_US: [u64; 9] = [300, 400, 500, 600, 750, 1000, 1250, 1600, STRETCHED_MAX_US];
/// The length in microseconds of a period for measuring the disk's write latency. Each period is
/// judged by its slowest write.
const PERIOD_US: u64 = 100_000;
/// The message latency that is always tolerated, in microseconds: the default interval of batched
/// socket reads (the tick) plus one disk write.
const TOLERATED_US: u64 = STRETCHED_MAX_US + 1000;
/// Number of measurement periods after which a disk stall is forgotten. A disk with an IOPS limit
/// stalls again within this time.
const FORGOTTEN_AFTER: u64 = 12;
/// After the interval between batched socket reads was raised to relieve the disk, the minimum and
/// maximum number of measurement periods before a shorter interval is tried.
const HOLD: (u64, u64) = (3, 600);
/// Trying a shorter interval between batched socket reads causes more disk writes, and may stall
/// the disk. Such trials are so rare that these stalls take at most `1 / PROBES_PART` of the time.
const PROBES_PART: u64 = 1000;
/// If an interval of batched socket reads (tick) has been in use for this many measurement periods,
/// later disk stalls are not attributed to it.
const PROVEN_AFTER: u64 = 50;
/// Number of measurement periods over which the disk's inherent (baseline) write latency is
/// measured.
const BASELINE_PERIODS: usize = 20;
/// The minimum and maximum number of measurement periods for which the disk's measured baseline
/// write latency stays valid.
const BASELINE_LIFE: (u64, u64) = (100, 3000);

/// Adapts the interval of all cores' batched socket reads (the tick) to the disk's write latency.
#[derive(Debug)]
pub(super) struct SocketReadIntervalTuner {
    configured_us: u64,
    tick_us: u64,
    period_ends_us: u64,
    /// The duration of the slowest disk write in this measurement period, in microseconds.
    slowest_us: u64,
    /// The accumulated publish latency above the tolerated latency, in microseconds. Measurement
    /// periods with lower latency reduce it.
    excess_us: u64,
    /// The number of measurement periods since the message latency was last too high.
    calm: u64,
    /// The number of measurement periods since the interval of batched socket reads (the tick) last
    /// changed.
    age: u64,
    /// The number of measurement periods without a change (`age`) after which a shorter interval of
    /// batched socket reads is tried.
    hold: u64,
    /// Whether the last change shortened the interval of batched socket reads (the tick).
    probing: bool,
    baseline: WriteLatencyBaseline,
}

impl SocketReadIntervalTuner {
    /// Creates the controller. Returns `None` if the configured interval of batched socket reads
    /// (the tick) is too long to be lengthened further.
    pub(super) fn new(configured_us: u64) -> Option<Self> {
        (configured_us < STRETCHED_MAX_US).then(|| Self {
            configured_us,
            tick_us: configured_us,
            period_ends_us: 0,
            slowest_us: 0,
            excess_us: 0,
            calm: 0,
            age: 0,
            hold: HOLD.0,
            probing: false,
            baseline: WriteLatencyBaseline::default(),
        })
    }

    /// Returns the current interval of batched socket reads (the tick) for all cores, in
    /// microseconds.
    pub(super) fn tick_us(&self) -> u64 {
        self.tick_us
    }

    /// Records the duration of a core's slowest write since that core's last report.
    pub(super) fn record(&mut self, slowest_us: u64, now_us: u64) {
        self.slowest_us = self.slowest_us.max(slowest_us);
        if now_us >= self.period_ends_us {
            self.period_ends_us = now_us + PERIOD_US;
            let write_us = std::mem::take(&mut self.slowest_us);
            // Estimate the message latency: before its own write, a message waits for the next
            // batched socket read (tick) or for one of the log's two in-flight writes.
            self.end_period(write_us + self.tick_us.max(write_us / 2));
        }
    }

    fn end_period(&mut self, wait_us: u64) {
        self.age += 1;
        self.baseline.age += 1;
        if self.age == 1 && !self.probing {
            // Skip this measurement period, because the disk is still processing the writes from
            // the previous, shorter read interval.
            return;
        }
        let (tolerated_us, noise_us) = self.baseline.tolerance();
        if self.tick_us == STRETCHED_MAX_US {
            if !self.baseline.measure(wait_us) {
                return;
            }
            if self.baseline.tolerance().0 > tolerated_us + tolerated_us / 4 {
                // Shorter intervals between socket reads were blamed for latency that the longest
                // interval has too, so retry them soon.
                self.hold = HOLD.0;
            }
        } else {
            let is_late = wait_us > tolerated_us;
            let before_us = self.excess_us;
            self.calm = if is_late { 0 } else { self.calm + 1 };
            self.excess_us = match self.calm < FORGOTTEN_AFTER {
                true => (self.excess_us + wait_us).saturating_sub(tolerated_us),
                false => 0,
            };
            // A single disk stall, however long, is no evidence of a too high write rate, unless
            // the interval of batched socket reads was just shortened.
            let evidence_us = match self.probing && self.age <= HOLD.0 {
                true => self.excess_us,
                false => before_us,
            };
            if is_late && evidence_us > noise_us {
                return self.lengthen();
            }
        }
        if self.excess_us == 0 && self.age >= self.hold && self.tick_us > self.configured_us {
            self.shorten();
        }
    }

    fn lengthen(&mut self) {
        if self.age >= PROVEN_AFTER {
            self.hold = (self.hold / 4).max(HOLD.0);
        } else if self.probing {
            let amortised = self.excess_us.saturating_mul(PROBES_PART) / PERIOD_US;
            self.hold = (self.hold * 4).max(amortised).min(HOLD.1);
        }
        let longer = STEPS_US.into_iter().find(|us| *us > self.tick_us);
        self.change_to(longer.unwrap_or(STRETCHED_MAX_US));
    }

    fn shorten(&mut self) {
        if self.probing {
            self.hold = (self.hold / 2).max(HOLD.0);
        }
        let shorter = STEPS_US.into_iter().rfind(|us| *us < self.tick_us);
        self.change_to(shorter.unwrap_or(0).max(self.configured_us));
    }

    fn change_to(&mut self, tick_us: u64) {
        self.probing = tick_us < self.tick_us;
        (self.tick_us, self.age, self.excess_us) = (tick_us, 0, 0);
    }
}

/// The disk's inherent latency: statistics of the highest publish latency per measurement period,
/// taken while sockets are read at the default interval (`--tick-us`).
#[derive(Debug, Default)]
struct WriteLatencyBaseline {
    /// The latency samples of the measurement in progress.
    waits_us: Vec<u64>,
    mean_us: u64,
    /// The mean absolute deviation of the samples, in microseconds.
    deviation_us: u64,
    /// The number of measurement periods since the disk's baseline latency was measured, and the
    /// number for which it stays valid.
    age: u64,
    life: u64,
}

impl WriteLatencyBaseline {
    /// Returns the tolerated average publish latency, and how much accumulated latency above it is
    /// explained by random variation, in microseconds.
    fn tolerance(&self) -> (u64, u64) {
        let tolerated_us = self.mean_us + self.deviation_us / 2;
        match self.age < self.life {
            true => (tolerated_us.max(TOLERATED_US), 8 * self.deviation_us),
            false => (TOLERATED_US, 0),
        }
    }

    /// Adds one period's latency sample. Returns whether the measurement is now complete.
    fn measure(&mut self, wait_us: u64) -> bool {
        self.waits_us.push(wait_us);
        if self.waits_us.len() < BASELINE_PERIODS {
            return false;
        }
        let count = BASELINE_PERIODS as u64;
        let mean_us = self.waits_us.iter().sum::<u64>() / count;
        let deviations = self.waits_us.drain(..).map(|us| us.abs_diff(mean_us));
        self.deviation_us = deviations.sum::<u64>() / count;
        if mean_us > 2 * self.mean_us {
            // A much higher baseline latency may be a temporary disturbance of the disk, so let it
            // expire soon.
            self.life = BASELINE_LIFE.0;
        } else if self.age >= self.life {
            self.life = (self.life * 4).min(BASELINE_LIFE.1);
        }
        (self.mean_us, self.age) = (mean_us, 0);
        true
    }
}
