//! Why the producers of a shard wait.

use super::{CommitLog, MAX_PENDING, Pending};
use crate::admin::diagnosis::{Cause, Severity, Usage, Wait};
use crate::time::Now;

/// Time that a publish waits for the log before the disk counts as slow, milliseconds.
const SLOW_MS: u64 = 250;
/// How many items of the queue are searched for the oldest publish.
const LOOKS: usize = 64;

impl CommitLog {
    /// Why the log cannot be written, if it cannot.
    pub(crate) fn failure_wait(&self, now: Now) -> Option<Wait> {
        let (_, text) = self.refusal()?;
        let since = self.oldest_publish_ms().map_or(0, |ms| now.wall_ms_of(ms));
        Some(Wait::new(Cause::LogFailed(text), Severity::Stopped, since))
    }

    /// Since when the log has kept a publish waiting, if that is long.
    pub(crate) fn slow_disk_wait(&self, now: Now) -> Option<Wait> {
        let came = self
            .oldest_publish_ms()
            .filter(|came| came + SLOW_MS <= now.ms)?;
        Some(Wait::since(Cause::SlowDisk, now.wall_ms_of(came), now))
    }

    /// The usage of the fullest of the log's bounds: bytes, responses and extents.
    pub(crate) fn usage(&self) -> Usage {
        if self.index.is_full() {
            return Usage::messages(self.index.extents() as u64, self.index.max as u64);
        }
        let bytes = self.log.uncommitted_bytes();
        match self.answers.saturating_mul(self.budget) > bytes.saturating_mul(MAX_PENDING) {
            true => Usage::messages(self.answers as u64, MAX_PENDING as u64),
            false => Usage::bytes(bytes as u64, self.budget as u64),
        }
    }

    fn oldest_publish_ms(&self) -> Option<u64> {
        self.pending
            .iter()
            .take(LOOKS)
            .find_map(|(_, pending)| match pending {
                Pending::Receipts { arrived_ms, .. } => Some(*arrived_ms),
                _ => None,
            })
    }
}
