//! Rate-limited warnings.

use std::time::{Duration, Instant};

/// Minimum interval between two log lines of one [`RateLimitedWarning`].
const QUIET: Duration = Duration::from_secs(10);

/// Rate-limits a warning that remote peers can trigger at will.
#[derive(Debug, Default)]
pub struct RateLimitedWarning {
    last: Option<Instant>,
}

impl RateLimitedWarning {
    /// Logs the warning, unless one was logged in the last ten seconds.
    pub fn say(&mut self, what: impl FnOnce() -> String) {
        if self.last.is_none_or(|last| last.elapsed() >= QUIET) {
            self.last = Some(Instant::now());
            tracing::warn!("{}", what());
        }
    }
}
