//! The control plane's background jobs.

use crate::geo::{self, InactiveReplicationClusterLists};
use crate::{
    ControlPlane, engine_calls, inactive_partitioned, intents, migration, packages, scalable,
};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;

/// A background job.
pub type Job = BoxFuture<'static, ()>;

/// The results of a background job's latest run, kept for diagnostics.
pub enum BackgroundJobReport {
    /// The error of each scalable topic whose auto-scaling check failed, by topic path.
    Unscaled(BTreeMap<String, String>),
    /// The replication cluster lists that are stored but inactive.
    Unconfirmed(InactiveReplicationClusterLists),
    /// The namespaces that could not exchange global topic policies with other clusters.
    Exchange(NamespaceFailureSummary),
    /// The namespaces that could not be migrated to another cluster.
    Migration(NamespaceFailureSummary),
}

/// Summary of the namespaces that failed in one run of a background job.
#[derive(Clone, Default)]
pub struct NamespaceFailureSummary {
    /// Number of failed namespaces.
    pub count: usize,
    /// The alphabetically first failed namespace, with its error. The other failures are only
    /// logged.
    pub first: Option<(String, String)>,
}

impl NamespaceFailureSummary {
    pub(crate) fn add(&mut self, namespace: &str, error: String) {
        self.count += 1;
        let failure = (namespace.to_owned(), error);
        self.first = self.first.take().into_iter().chain([failure]).min();
    }
}

/// Starts all background jobs. `wrap` can limit a job's lifetime. Before each run, a job checks
/// whether this broker is the leader, and no job keeps state that a new leader would need. Each job
/// is a separate task, so that an unavailable remote cluster does not delay the split of a scalable
/// topic's segment.
pub fn start(control: &ControlPlane, wrap: impl Fn(Job) -> Job) {
    engine_calls::serve_cores(control);
    let jobs: [Job; 7] = [
        Box::pin(intents::watch(control.clone())),
        Box::pin(scalable::controller::watch(control.clone())),
        Box::pin(inactive_partitioned::watch(control.clone())),
        Box::pin(geo::watch(control.clone())),
        Box::pin(geo::incarnations::watch(control.clone())),
        Box::pin(migration::task::watch(control.clone())),
        Box::pin(packages::pending::watch(control.clone())),
    ];
    jobs.into_iter()
        .for_each(|job| control.host.spawn(wrap(job)));
}
