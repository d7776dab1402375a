//! Time enters the engine as an argument.

/// The moment of an event, on two clocks.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct Now {
    /// Milliseconds on a monotonic clock with an arbitrary origin.
    pub ms: u64,
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl Now {
    /// The wall clock time of an earlier monotonic time.
    pub(crate) fn wall_ms_of(self, ms: u64) -> u64 {
        self.wall_ms.saturating_sub(self.ms.saturating_sub(ms))
    }
}

/// A change of the offset between the clocks that counts as a step of the wall clock, milliseconds.
const STEP_MS: u64 = 100;

/// The offset between the two clocks, for statistics.
///
/// The clocks are read and rounded separately, so the offset varies from one reading to the next. A time stamp that is
/// derived from the monotonic clock would vary with it.
#[derive(Default, Debug)]
pub(crate) struct WallClockOffset(u64);

impl WallClockOffset {
    /// Returns `now` with the same clock offset as in the previous call, unless the wall clock has
    /// jumped since.
    pub(crate) fn steady(&mut self, now: Now) -> Now {
        if now.ms.wrapping_add(self.0).abs_diff(now.wall_ms) >= STEP_MS {
            self.0 = now.wall_ms.wrapping_sub(now.ms);
        }
        let wall_ms = now.ms.wrapping_add(self.0);
        Now { wall_ms, ..now }
    }
}
