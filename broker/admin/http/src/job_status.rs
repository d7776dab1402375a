//! Stores the latest results of the control plane's background jobs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use vela_control::geo::InactiveReplicationClusterLists;
use vela_control::jobs::{BackgroundJobReport, NamespaceFailureSummary};

/// The latest [`BackgroundJobReport`] of each kind. Only the leader broker has them all; other
/// brokers have only the inactive replication cluster lists (`unconfirmed`).
#[derive(Default)]
pub(super) struct LatestJobReports {
    pub(super) unscaled: BTreeMap<String, String>,
    pub(super) unconfirmed: InactiveReplicationClusterLists,
    pub(super) exchange: NamespaceFailureSummary,
    pub(super) migration: NamespaceFailureSummary,
}

#[derive(Clone, Default)]
pub(super) struct BackgroundJobStatus(Arc<Mutex<LatestJobReports>>);

impl BackgroundJobStatus {
    pub(super) fn last(&self) -> MutexGuard<'_, LatestJobReports> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, report: BackgroundJobReport) {
        match report {
            BackgroundJobReport::Unscaled(topics) => self.last().unscaled = topics,
            BackgroundJobReport::Unconfirmed(lists) => self.last().unconfirmed = lists,
            BackgroundJobReport::Exchange(failures) => self.last().exchange = failures,
            BackgroundJobReport::Migration(failures) => self.last().migration = failures,
        }
    }
}
