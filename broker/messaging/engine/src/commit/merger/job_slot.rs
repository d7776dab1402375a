//! The state of a shard's background job, including the retry delay after a failure.

use vela_log::sorted::{SortedTableJobLimits, SortedTableJobReport};
use vela_log::wal::WalError;

use super::RETRY_MS;
use crate::base::time::Now;
use crate::context::EngineContext;

/// The state of one background job. A shard runs at most two at a time: one that sorts the log into
/// a table, and one of any other kind.
#[derive(Debug, Default)]
pub(super) struct BackgroundStorageJobState {
    pub(super) limits: SortedTableJobLimits,
    pub(super) is_running: bool,
    /// The result of a finished job, kept until the running scan of the in-memory entry index (survey) ends.
    pub(super) outcome: Option<Result<SortedTableJobReport, WalError>>,
    /// After a failure, the earliest time at which the next job may start.
    pub(super) retry_at: Option<u64>,
    /// The last job has failed, and that was logged.
    pub(super) has_failed: bool,
    /// Number of consecutive jobs that failed with a disk error.
    pub(super) errors: u32,
}

impl BackgroundStorageJobState {
    pub(super) fn is_free(&self) -> bool {
        !self.is_running && self.retry_at.is_none()
    }

    /// Takes the report of a successful job. A failure is logged instead, and delays the next job.
    pub(super) fn take(
        &mut self,
        shard: u32,
        cx: &mut EngineContext,
        now: Now,
    ) -> Option<SortedTableJobReport> {
        let outcome = self.outcome.take()?;
        self.is_running = false;
        let is_disk_error = matches!(outcome, Err(WalError::Unavailable(_)));
        self.errors = u32::from(is_disk_error) * self.errors.saturating_add(1);
        let is_new = !std::mem::replace(&mut self.has_failed, outcome.is_err());
        outcome
            .inspect_err(|error| {
                self.retry_at = Some(now.ms + RETRY_MS);
                cx.counters.merge_errors += 1;
                if is_new {
                    let error = error.to_string().replace(vela_log::REMEDY, cx.remedy());
                    tracing::warn!(shard, %error, "old entries cannot be sorted or merged; will retry");
                }
            })
            .ok()
    }
}
