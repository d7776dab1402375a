//! How far a short tick is stretched, so that the logs write no more often than their device takes.
//!
//! Each turn that brings a message ends in a write. A throttled device answers too many writes with stalls, and then a
//! short tick has a longer tail than the default one. So the tick grows by steps while messages wait longer than they
//! would with the default tick, and shrinks when they no longer do. It never exceeds the default. The waits that remain
//! there are the device's own, and are tolerated with shorter ticks too.
//!
//! All cores share one [`Spacing`]: they share the device, and one core's reads cause another's writes. Time is counted
//! in periods that had writes.

#[cfg(test)]
mod tests;

/// The longest stretched tick, which is the default one, in microseconds. A device that stalls even then is left to
/// stall: blocks grow while their log waits.
pub(super) const STRETCHED_MAX_US: u64 = 2000;
/// The stretched ticks, in microseconds.
const STEPS_US: [u64; 9] = [300, 400, 500, 600, 750, 1000, 1250, 1600, STRETCHED_MAX_US];
/// Writes are judged by the slowest one of a period of this many microseconds.
const PERIOD_US: u64 = 100_000;
/// A wait that is always tolerated, in microseconds: the default tick and a write.
const TOLERATED_US: u64 = STRETCHED_MAX_US + 1000;
/// Periods after which a stall is forgotten. A limit of writes a second stalls again within this time.
const FORGOTTEN_AFTER: u64 = 12;
/// The least and the most periods before the next shorter tick is tried.
const HOLD: (u64, u64) = (3, 600);
/// Shorter ticks are tried so rarely that their stalls take one part in this many of the time.
const PROBES_PART: u64 = 1000;
/// A tick that has lasted this many periods did not cause the stalls that follow.
const PROVEN_AFTER: u64 = 50;
/// Periods over which a baseline is measured.
const BASELINE_PERIODS: usize = 20;
/// The least and the most periods for which a baseline is valid.
const BASELINE_LIFE: (u64, u64) = (100, 3000);

/// See the module.
#[derive(Debug)]
pub(super) struct Spacing {
    configured_us: u64,
    tick_us: u64,
    period_ends_us: u64,
    /// The slowest write of this period.
    slowest_us: u64,
    /// The sum of recent waits beyond the tolerated one. Shorter waits reduce it.
    excess_us: u64,
    /// Periods since the last wait that was too long.
    calm: u64,
    /// Periods since the tick has changed.
    age: u64,
    /// The age at which a shorter tick is tried.
    hold: u64,
    /// The last change has shortened the tick.
    probing: bool,
    baseline: Baseline,
}

impl Spacing {
    /// `None` if the configured tick is too long to be stretched.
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
            baseline: Baseline::default(),
        })
    }

    /// The tick for all cores, in microseconds.
    pub(super) fn tick_us(&self) -> u64 {
        self.tick_us
    }

    /// Records how long the slowest of a core's writes since its last report took.
    pub(super) fn record(&mut self, slowest_us: u64, now_us: u64) {
        self.slowest_us = self.slowest_us.max(slowest_us);
        if now_us >= self.period_ends_us {
            self.period_ends_us = now_us + PERIOD_US;
            let write_us = std::mem::take(&mut self.slowest_us);
            // Before its own write a message waits for the tick, or for one of its log's two writes to end.
            self.end_period(write_us + self.tick_us.max(write_us / 2));
        }
    }

    fn end_period(&mut self, wait_us: u64) {
        self.age += 1;
        self.baseline.age += 1;
        if self.age == 1 && !self.probing {
            // The device still works off what the shorter tick has written.
            return;
        }
        let (tolerated_us, noise_us) = self.baseline.tolerance();
        if self.tick_us == STRETCHED_MAX_US {
            if !self.baseline.measure(wait_us) {
                return;
            }
            if self.baseline.tolerance().0 > tolerated_us + tolerated_us / 4 {
                // Shorter ticks were given up for waits that the longest one has too.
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
            // One stall, however long, says nothing about the rate, unless the tick has just become shorter.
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

/// The longest waits of periods with the default tick.
#[derive(Debug, Default)]
struct Baseline {
    /// The measurement in progress.
    waits_us: Vec<u64>,
    mean_us: u64,
    /// The mean absolute deviation.
    deviation_us: u64,
    /// Periods since it was measured, and for which it is valid.
    age: u64,
    life: u64,
}

impl Baseline {
    /// The wait that is tolerated on average, and the sum of excesses that chance explains.
    fn tolerance(&self) -> (u64, u64) {
        let tolerated_us = self.mean_us + self.deviation_us / 2;
        match self.age < self.life {
            true => (tolerated_us.max(TOLERATED_US), 8 * self.deviation_us),
            false => (TOLERATED_US, 0),
        }
    }

    /// Adds a period. True if that completes a measurement.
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
            // This may be a passing disturbance, which must not excuse stalls for long.
            self.life = BASELINE_LIFE.0;
        } else if self.age >= self.life {
            self.life = (self.life * 4).min(BASELINE_LIFE.1);
        }
        (self.mean_us, self.age) = (mean_us, 0);
        true
    }
}
