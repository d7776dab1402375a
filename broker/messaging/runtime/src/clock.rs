//! The monotonic clock and the wall clock of the process.

use super::contract::Now;
use std::time::Instant;

/// A monotonic clock with a fixed start. All copies return the same time.
#[derive(Debug, Clone, Copy)]
pub(super) struct MonotonicClock {
    start: Instant,
}

impl MonotonicClock {
    /// Creates a clock that starts at zero now.
    pub(super) fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// Returns the microseconds since the clock's start.
    pub(super) fn us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Builds the engine's timestamp from a value that [`Self::us`] has just returned and the
    /// current wall clock.
    pub(super) fn at(us: u64) -> Now {
        Now {
            ms: us / 1000,
            wall_ms: vela_system::wall_ms(),
        }
    }
}
