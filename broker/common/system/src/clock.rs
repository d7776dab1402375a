//! The wall clock.

use std::time::UNIX_EPOCH;

/// Milliseconds since the Unix epoch, or 0 if the clock is set to an earlier time.
#[inline]
pub fn wall_ms() -> u64 {
    let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
