//! Postpones small background jobs that sort the log into tables. In a cluster, every such job
//! costs several object store requests regardless of its size.

use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;

/// Maximum time to postpone moving old entries into a sorted table while they amount to less than
/// one log segment file, in milliseconds.
const DELAY_MS: u64 = 600_000;
/// The default age at which entries are sorted into tables, in milliseconds. If a lower age is
/// configured, small sort jobs are not postponed.
const AGE_MS_MIN: u64 = 30_000;

/// The deadline until which writing a small sorted table is postponed, to save object store
/// requests.
#[derive(Debug, Default)]
pub(super) struct SmallSortedTableWriteDeadline {
    due_ms: Option<u64>,
}

impl SmallSortedTableWriteDeadline {
    /// Updates the deadline of the postponed sort job, given the bytes of old entries that a scan
    /// of the in-memory entry index found worth sorting into a table.
    pub(super) fn note(
        &mut self,
        bytes: Option<u64>,
        commits: &CommitLog,
        cx: &EngineContext,
        now: Now,
    ) {
        let has_journal = commits.log.config().beat_ms > 0 || cx.sealing.follows_commits();
        let waits = has_journal
            && cx.settings.segment_cleaning_interval_ms >= AGE_MS_MIN
            && bytes.is_some_and(|bytes| bytes < commits.log.segment_bytes());
        let due_ms = self.due_ms.unwrap_or(now.ms + DELAY_MS);
        self.due_ms = (waits && now.ms < due_ms).then_some(due_ms);
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.due_ms.is_some()
    }
}
