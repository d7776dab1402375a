//! The phases of a benchmark run.

use super::SECOND;

/// The phase of a benchmark run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BenchRunPhase {
    Warmup,
    Measured,
    Drain,
}

impl BenchRunPhase {
    /// Returns the benchmark phase (such as warm-up) of the second before `now`, given that the
    /// measurement lasts from `from` to `to`.
    pub(super) fn of_last_second(now: u64, from: u64, to: u64) -> Self {
        match now {
            // Classify the second that has just ended by its midpoint.
            now if now - SECOND / 2 < from => Self::Warmup,
            now if now - SECOND / 2 < to => Self::Measured,
            _ => Self::Drain,
        }
    }
}
