//! In a cluster a sort costs several requests to the bucket, however little it has. So small ones are put off.

use crate::commit::CommitLog;
use crate::context::Context;
use crate::time::Now;

/// How long aged entries wait for more while they are less than a segment, milliseconds.
const DELAY_MS: u64 = 600_000;
/// The default age for sorting. Whoever sets a lower one asks for early sorts.
const AGE_MS_MIN: u64 = 30_000;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct SmallSorts {
    due_ms: Option<u64>,
}

impl SmallSorts {
    /// Notes the bytes of aged entries that a survey has found worth sorting.
    pub(super) fn note(&mut self, bytes: Option<u64>, commits: &CommitLog, cx: &Context, now: Now) {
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
