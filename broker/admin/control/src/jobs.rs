//! The work that a broker does without being asked.

use crate::geo::{self, Unconfirmed};
use crate::{Control, engine_calls, inactive_partitioned, intents, migration, packages, scalable};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;

/// What a job has found in its last round.
pub enum JobReport {
    /// Why scalable topics could not be checked, by their paths.
    Unscaled(BTreeMap<String, String>),
    /// The lists of clusters that have no effect.
    Unconfirmed(Unconfirmed),
    /// The namespaces that could not exchange their global policies.
    Exchange(Failures),
    /// Those that could not migrate.
    Migration(Failures),
}

/// The namespaces that have failed in one round.
#[derive(Clone, Default)]
pub struct Failures {
    /// How many they are.
    pub count: usize,
    /// The first by name, with its error. The log has the others.
    pub first: Option<(String, String)>,
}

impl Failures {
    pub(crate) fn add(&mut self, namespace: &str, error: String) {
        self.count += 1;
        let failure = (namespace.to_owned(), error);
        self.first = self.first.take().into_iter().chain([failure]).min();
    }
}

/// Starts all jobs. Each asks before a round whether this broker leads, and keeps nothing that a new
/// leader would need. They are tasks of their own, so that a cluster that is away delays no split.
pub fn start(control: &Control) {
    engine_calls::serve_cores(control);
    let jobs: [BoxFuture<'static, ()>; 7] = [
        Box::pin(intents::watch(control.clone())),
        Box::pin(scalable::controller::watch(control.clone())),
        Box::pin(inactive_partitioned::watch(control.clone())),
        Box::pin(geo::watch(control.clone())),
        Box::pin(geo::incarnations::watch(control.clone())),
        Box::pin(migration::task::watch(control.clone())),
        Box::pin(packages::pending::watch(control.clone())),
    ];
    jobs.into_iter().for_each(|job| control.host.spawn(job));
}
