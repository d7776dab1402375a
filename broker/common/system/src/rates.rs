//! The publish and dispatch rate limiters that all cores share, looked up by resource group name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use vela_base::rates::RateLimiterProvider;
use vela_limiter::SharedRate;

/// The broker-wide rate limiters, and the limiters of each resource group that was ever requested.
#[derive(Debug)]
pub struct RateLimiterRegistry {
    broker: Arc<SharedRate>,
    groups: Mutex<BTreeMap<String, Arc<SharedRate>>>,
    dispatch: Mutex<BTreeMap<Option<String>, Arc<SharedRate>>>,
}

impl Default for RateLimiterRegistry {
    fn default() -> Self {
        Self {
            broker: unlimited(),
            groups: Mutex::default(),
            dispatch: Mutex::default(),
        }
    }
}

fn unlimited() -> Arc<SharedRate> {
    Arc::new(SharedRate::new(0, 0, 0))
}

impl RateLimiterProvider for RateLimiterRegistry {
    fn broker(&self) -> Arc<SharedRate> {
        Arc::clone(&self.broker)
    }

    fn group(&self, name: &str) -> Arc<SharedRate> {
        let mut groups = self.groups.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(groups.entry(name.to_owned()).or_insert_with(unlimited))
    }

    fn dispatch(&self, group: Option<&str>) -> Arc<SharedRate> {
        let mut rates = self.dispatch.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            rates
                .entry(group.map(str::to_owned))
                .or_insert_with(unlimited),
        )
    }
}
