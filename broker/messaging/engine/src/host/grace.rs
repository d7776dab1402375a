//! Ends the grace period after an upgrade (`policyGraceMinutes`), during which stored policies are
//! suspended. The end is persisted before any core acts on it, so a restart cannot suspend a policy
//! again.

use bytes::Bytes;
use vela_metadata::Table;

use crate::base::time::Now;
use crate::context::{EngineContext, MetadataRequest, MetadataWriteRequester};
use crate::metadata::grace::GRACE_OVER;

/// Interval between attempts to persist the end of the policy grace period (`policyGraceMinutes`),
/// in milliseconds.
const RETRY_MS: u64 = 10_000;

/// The timer for the end of the grace period (`policyGraceMinutes`) in which stored policies are
/// suspended. Only core 0 runs it. Times are monotonic milliseconds.
#[derive(Default, Debug)]
pub(crate) struct PolicyGracePeriodTimer {
    started_ms: Option<u64>,
    ends_ms: Option<u64>,
}

impl PolicyGracePeriodTimer {
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.ends_ms
    }

    /// Recomputes the end of the policy grace period (`policyGraceMinutes`), after startup or a
    /// change of settings or policies.
    pub(crate) fn configure(&mut self, cx: &EngineContext, now: Now) {
        let started = *self.started_ms.get_or_insert(now.ms);
        let runs = cx.core == 0 && cx.metadata.in_grace();
        if !runs && self.ends_ms.is_some() {
            tracing::info!(
                "policyGraceMinutes have passed: all stored policies are enforced from now on"
            );
        }
        self.ends_ms = runs.then(|| started.saturating_add(cx.settings.policy_grace_ms));
    }

    pub(crate) fn end_if_due(&mut self, cx: &mut EngineContext, now: Now) {
        if self.ends_ms.is_some_and(|at| at <= now.ms) {
            self.ends_ms = Some(now.ms + RETRY_MS);
            cx.effects.metadata.push(MetadataRequest {
                token: MetadataWriteRequester::Grace,
                key: Table::Grace.all().to_owned(),
                value: Some(Bytes::from_static(GRACE_OVER)),
                expected: None,
            });
        }
    }
}
