//! Decides whether a core batches its socket reads on a timer, the *tick*, and how long a tick is.
//!
//! Below saturation, a core's cost depends on its number of event loop iterations (turns), not on
//! its bytes: each iteration has its system calls, its synced write and its sleep. So the tick grows
//! in proportion to the load, and is used once more than one message arrives within it. Until then,
//! input is read at once.
//!
//! Synchronous clients send their next message after the previous response, so a tick only slows
//! them down. The protocol does not identify them, but they lower their rate, which ends the ticks.

/// The tick's length at `FULL_LOAD` messages per second and above, in microseconds. The ticks then
/// begin at 2,236 messages per second, which is also the most short writes that one log gets.
const LONGEST_US: u64 = 2000;
const FULL_LOAD: u64 = 10_000;
/// The longest tick while log writes go to a database, whose servers spend far more CPU time on a
/// write than the core spends on an iteration.
const LONGEST_FOR_DATABASE_US: u64 = 3000;
/// This many other frames, such as ACKs, count as much load as one SEND. They wait for no write.
const FRAMES_PER_SEND: u64 = 8;
/// Input that brings this many bytes within a tick fills iterations by itself, and is read at once.
const WORTH: u64 = 64 * 1024;
/// The length of one measurement of the load, in microseconds.
const SAMPLE_US: u64 = 32_000;
/// How long the ticks last before the load is measured without them again, in microseconds.
const AGAIN_US: u64 = 2_000_000;
/// The delay before ticks are tried again after they have lowered the load, in microseconds. It
/// doubles from the first value up to the second.
const RETRY_US: (u64, u64) = (100_000, 3_200_000);
/// Number of ticks without data after which a connection is read as soon as it is readable again.
const SILENT_TICKS: u64 = 8;

/// The input that a core has read.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct SocketReadCounts {
    pub(super) frames: usize,
    /// The frames that carry a message.
    pub(super) sends: usize,
    pub(super) bytes: usize,
}

/// Decides whether a core batches its socket reads on a timer (tick), and when the next tick is due.
#[derive(Debug)]
pub(super) struct SocketReadBatcher {
    /// The length that `--tick-us` sets, in place of one that follows the load.
    fixed_us: Option<u64>,
    /// The length of the current tick, or 0 while input is read at once.
    every_us: u64,
    next_us: u64,
    sample: SocketReadCounts,
    sampled_since_us: u64,
    /// The load just before the ticks began, in messages per second.
    free_load: u64,
    /// The time at which the ticks pause for a measurement, or may begin again.
    change_at_us: u64,
    retry_us: u64,
}

/// The sending pattern of one connection. A connection that sends a single frame and then goes idle
/// is not included in the periodic batched reads (ticks), because it would cost an empty read each
/// time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConnFrameArrivalPattern {
    /// The time of the last read that returned data, in milliseconds.
    read_ms: u64,
    /// Whether the last read with data followed shortly after the previous such read.
    continued: bool,
}

impl ConnFrameArrivalPattern {
    fn silence(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.read_ms)
    }
}

impl SocketReadBatcher {
    /// Creates the controller. A `fixed_us` of 0 disables batching.
    pub(super) fn new(fixed_us: Option<u64>) -> Self {
        Self {
            fixed_us,
            every_us: 0,
            next_us: 0,
            sample: SocketReadCounts::default(),
            sampled_since_us: 0,
            free_load: 0,
            change_at_us: 0,
            retry_us: RETRY_US.0,
        }
    }

    /// Returns whether socket reads are currently batched on the periodic timer (tick).
    pub(super) fn ticks(&self) -> bool {
        self.every_us > 0
    }

    /// Returns whether a connection that is about to be read had data at the last periodic batched
    /// read (tick), and so probably has data now.
    pub(super) fn is_steady(&self, cadence: ConnFrameArrivalPattern, now_ms: u64) -> bool {
        self.ticks() && cadence.silence(now_ms) <= self.ms(3) / 2
    }

    /// Records a socket read, where `brought` says whether it returned data. Returns whether the
    /// connection should be included in the next periodic batched read (tick).
    pub(super) fn awaits(
        &self,
        cadence: &mut ConnFrameArrivalPattern,
        brought: bool,
        now_ms: u64,
    ) -> bool {
        // Without ticks, the pattern is learned as for the longest tick.
        let recently_ms = match self.ticks() {
            true => self.ms(SILENT_TICKS),
            false => SILENT_TICKS * LONGEST_US / 1000,
        };
        let lately = cadence.silence(now_ms) <= recently_ms;
        let mut worth = lately;
        if brought {
            cadence.read_ms = now_ms;
            // After an idle period, the connection is expected to behave as it did after the
            // previous idle period.
            worth |= std::mem::replace(&mut cadence.continued, lately);
        }
        worth && self.ticks()
    }

    fn ms(&self, ticks: u64) -> u64 {
        (ticks * self.every_us).div_ceil(1000)
    }

    /// Returns the time of the next periodic batched read (tick) in microseconds, or `None` if
    /// reads are not batched.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.ticks().then_some(self.next_us)
    }

    /// Returns whether a periodic batched read (tick) is due, and if so schedules the next one.
    pub(super) fn begin(&mut self, now_us: u64) -> bool {
        let is_due = self.next_us().is_some_and(|at| at <= now_us);
        if is_due {
            // After a late tick, wait at least half an interval before the next one.
            self.next_us = (self.next_us + self.every_us).max(now_us + self.every_us / 2);
        }
        is_due
    }

    /// Records the input of an event loop iteration, and adapts the tick at the end of a measurement.
    pub(super) fn record(&mut self, input: SocketReadCounts, has_database: bool, now_us: u64) {
        self.sample.frames += input.frames;
        self.sample.sends += input.sends;
        self.sample.bytes += input.bytes;
        let elapsed_us = now_us.saturating_sub(self.sampled_since_us);
        if elapsed_us < SAMPLE_US {
            return;
        }
        self.sampled_since_us = now_us;
        let sample = std::mem::take(&mut self.sample);
        let per_second = |count: usize| count as u64 * 1_000_000 / elapsed_us;
        let load = per_second(sample.sends).max(per_second(sample.frames) / FRAMES_PER_SEND);
        let fitting_us = self.fitting_us(load, per_second(sample.bytes), has_database);
        if !self.ticks() {
            if fitting_us > 0 && now_us >= self.change_at_us {
                (self.every_us, self.next_us) = (fitting_us, now_us + fitting_us);
                (self.free_load, self.change_at_us) = (load, now_us + AGAIN_US);
            }
        } else if 4 * load < 3 * self.free_load || fitting_us == 0 {
            (self.every_us, self.change_at_us) = (0, now_us + self.retry_us);
            self.retry_us = (2 * self.retry_us).min(RETRY_US.1);
        } else if now_us < self.change_at_us {
            (self.every_us, self.retry_us) = (fitting_us, RETRY_US.0);
        } else {
            self.every_us = 0;
        }
    }

    /// Returns the tick for a load and a rate of bytes, both per second, or 0 if none is worthwhile.
    fn fitting_us(&self, load: u64, bytes: u64, has_database: bool) -> u64 {
        let longest_us = match has_database {
            true => LONGEST_FOR_DATABASE_US,
            false => LONGEST_US,
        };
        let tick_us = (self.fixed_us).unwrap_or(longest_us * load.min(FULL_LOAD) / FULL_LOAD);
        let gathers = load * tick_us >= 1_000_000 && bytes * tick_us < WORTH * 1_000_000;
        tick_us * u64::from(gathers)
    }
}

#[cfg(test)]
mod tests;
