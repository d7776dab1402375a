//! Time enters the engine as an argument.

/// The time of an event, on the monotonic clock and on the wall clock.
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

/// A change in the offset between the monotonic clock and the wall clock that counts as a jump of
/// the wall clock, in milliseconds.
const STEP_MS: u64 = 100;

/// The offset between the monotonic clock and the wall clock, for statistics.
///
/// The clocks are read and rounded separately, so the offset varies from one reading to the next. A
/// timestamp that is derived from the monotonic clock would vary with it.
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
