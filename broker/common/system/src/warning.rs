//! Rate-limited warnings.

use std::time::{Duration, Instant};

/// Least time between two lines of one [`RateLimitedWarning`].
const QUIET: Duration = Duration::from_secs(10);

/// A warning that peers can cause at will, and that is therefore not logged too often.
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
