//! Access to the rate limiters that all cores share.

use std::sync::Arc;

use vela_limiter::SharedRate;

/// Provides the rate limiters that all cores of a broker share.
pub trait RateLimiterProvider: Send + Sync {
    /// Returns the broker-wide publish rate limiter.
    fn broker(&self) -> Arc<SharedRate>;
    /// Returns the publish rate limiter of a resource group. The same name always returns the same
    /// limiter.
    fn group(&self, name: &str) -> Arc<SharedRate>;
    /// Returns the dispatch rate limiter of a resource group, or the broker-wide limiter for
    /// `None`.
    fn dispatch(&self, group: Option<&str>) -> Arc<SharedRate>;
}
