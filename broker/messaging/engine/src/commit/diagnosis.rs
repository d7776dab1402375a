//! Diagnoses why a shard's producers are waiting for its log.

use super::{AfterCommitAction, CommitLog, MAX_PENDING};
use crate::admin::diagnosis::{LimitUsage, WaitDiagnosis, WaitReason, WaitSeverity};
use crate::base::time::Now;

/// Time that a publish waits for the log before the disk counts as slow, milliseconds.
const SLOW_MS: u64 = 250;
/// Maximum number of responses waiting for a log commit that are searched to find the oldest
/// pending publish.
const LOOKS: usize = 64;

impl CommitLog {
    /// Returns the diagnosis for a log that cannot be written, or `None` if the log is writable.
    pub(crate) fn failure_wait(&self, now: Now) -> Option<WaitDiagnosis> {
        let (_, text) = self.refusal()?;
        let since = self.oldest_publish_ms().map_or(0, |ms| now.wall_ms_of(ms));
        Some(WaitDiagnosis::new(
            WaitReason::LogFailed(text),
            WaitSeverity::Stopped,
            since,
        ))
    }

    /// Returns a slow disk diagnosis if the oldest pending publish has waited at least `SLOW_MS`
    /// for the log.
    pub(crate) fn slow_disk_wait(&self, now: Now) -> Option<WaitDiagnosis> {
        let came = self
            .oldest_publish_ms()
            .filter(|came| came + SLOW_MS <= now.ms)?;
        Some(WaitDiagnosis::since(
            WaitReason::SlowDisk,
            now.wall_ms_of(came),
            now,
        ))
    }

    /// Returns the usage of whichever log limit is closest to full: uncommitted bytes, pending
    /// responses or the size of the in-memory entry index.
    pub(crate) fn usage(&self) -> LimitUsage {
        if self.index.is_full() || self.index.pacer.is_pausing() {
            return LimitUsage::messages(self.index.extents() as u64, self.index.max as u64);
        }
        let bytes = self.log.uncommitted_bytes();
        match self.answers.saturating_mul(self.budget) > bytes.saturating_mul(MAX_PENDING) {
            true => LimitUsage::messages(self.answers as u64, MAX_PENDING as u64),
            false => LimitUsage::bytes(bytes as u64, self.budget as u64),
        }
    }

    fn oldest_publish_ms(&self) -> Option<u64> {
        self.pending
            .iter()
            .take(LOOKS)
            .find_map(|(_, pending)| match pending {
                AfterCommitAction::Receipts { arrived_ms, .. } => Some(*arrived_ms),
                _ => None,
            })
    }
}
