//! Stores the latest results of the control plane's background jobs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use vela_control::geo::Unconfirmed;
use vela_control::jobs::{Failures, JobReport};

/// The latest [`JobReport`] of each kind. All fields except `unconfirmed` are populated only on the
/// leader.
#[derive(Default)]
pub(super) struct LastReports {
    pub(super) unscaled: BTreeMap<String, String>,
    pub(super) unconfirmed: Unconfirmed,
    pub(super) exchange: Failures,
    pub(super) migration: Failures,
}

#[derive(Clone, Default)]
pub(super) struct JobStatus(Arc<Mutex<LastReports>>);

impl JobStatus {
    pub(super) fn last(&self) -> MutexGuard<'_, LastReports> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, report: JobReport) {
        match report {
            JobReport::Unscaled(topics) => self.last().unscaled = topics,
            JobReport::Unconfirmed(lists) => self.last().unconfirmed = lists,
            JobReport::Exchange(failures) => self.last().exchange = failures,
            JobReport::Migration(failures) => self.last().migration = failures,
        }
    }
}
