//! The two clocks of the process.

use super::contract::Now;
use std::time::Instant;

/// Reads the clocks; copies agree with each other.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    start: Instant,
}

impl Clock {
    /// A clock at zero.
    pub(super) fn start() -> Self {
        Self {
            start: Instant::now(),
        }
    }

    /// Microseconds since the start.
    pub(super) fn us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// The engine's time for a value that [`Self::us`] has just returned.
    pub(super) fn at(us: u64) -> Now {
        Now {
            ms: us / 1000,
            wall_ms: vela_system::wall_ms(),
        }
    }
}
