//! Measures the CPU time of a core's longest event loop iteration (turn). Wall-clock duration would
//! also include time in which other threads had the CPU.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Reading the CPU clock is a system call, so the clock is read only after loop iterations totaling
/// this many microseconds.
const READ_AFTER_US: u64 = 2000;
/// Microseconds added to each loop iteration's duration, because the system calls between
/// iterations also take CPU time.
const BETWEEN_TURNS_US: u64 = 50;

/// A loop iteration with at least this many microseconds of CPU time is logged, so that it can be
/// found in a profile.
const LONG_US: u64 = 10_000;

/// Returns the CPU time of the calling thread, in microseconds.
pub(super) fn thread_cpu_us() -> u64 {
    let time = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Tracks the CPU time of a core's longest event loop iteration (turn).
#[derive(Debug, Default)]
pub(super) struct LongestEventLoopIterationTracker {
    /// The last reading of the CPU clock, and the total duration of the iterations since then, in
    /// microseconds.
    cpu_us: u64,
    unread_us: u64,
    longest_us: u64,
}

impl LongestEventLoopIterationTracker {
    /// Creates the tracker for a thread that has used `cpu_us` microseconds of CPU time before its
    /// first loop iteration.
    pub(super) fn new(cpu_us: u64) -> Self {
        Self {
            cpu_us,
            ..Self::default()
        }
    }

    /// Records an event loop iteration that has just ended.
    pub(super) fn record(&mut self, duration_us: u64, cpu_us: impl FnOnce() -> u64) {
        self.unread_us += duration_us + BETWEEN_TURNS_US;
        let mut at_most_us = duration_us;
        if self.unread_us >= READ_AFTER_US {
            let now = cpu_us();
            at_most_us = at_most_us.min(now.saturating_sub(self.cpu_us));
            (self.cpu_us, self.unread_us) = (now, 0);
            if at_most_us >= LONG_US {
                tracing::debug!(cpu_us = at_most_us, duration_us, "a long turn has ended");
            }
        }
        self.longest_us = self.longest_us.max(at_most_us);
    }

    /// Returns the CPU time of the longest iteration in microseconds. The value is never too low,
    /// and up to about [`READ_AFTER_US`] too high if the thread was descheduled during that
    /// iteration.
    pub(super) fn micros(&self) -> u64 {
        self.longest_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_counts_without_its_wait_for_a_cpu() {
        let mut longest = LongestEventLoopIterationTracker::default();
        longest.record(5000, || 6000);
        assert_eq!(longest.micros(), 5000);
        longest.record(90_000, || 13_000);
        longest.record(3000, || 16_000);
        assert_eq!(longest.micros(), 7000);
    }

    #[test]
    fn short_turns_seldom_read_the_clock() {
        let (mut longest, mut readings) = (LongestEventLoopIterationTracker::default(), 0);
        for turn in 0..100 {
            longest.record(50, || {
                readings += 1;
                turn * 60
            });
        }
        assert_eq!((readings, longest.micros()), (5, 50));
    }
}
