//! Access to the rate limiters that all cores share.

use std::sync::Arc;

use vela_limiter::SharedRate;

/// Rates that all cores of a broker share.
pub trait SharedRates: Send + Sync {
    /// The broker's publish rate.
    fn broker(&self) -> Arc<SharedRate>;
    /// The publish rate of a resource group. A name always gives the same limiter.
    fn group(&self, name: &str) -> Arc<SharedRate>;
    /// The dispatch rate of a resource group, or without one the broker's.
    fn dispatch(&self, group: Option<&str>) -> Arc<SharedRate>;
}
