//! Coalesces concurrent lease renewals. Renewals of a lease update the same row and so commit
//! sequentially. Without coalescing, slow commits would make renewals queue up until all time out.

use std::cell::Cell;

use tokio::sync::Mutex;
use vela_cluster::store::{CoordinationStoreError, LeaseId};

type LeaseRenewalResult = Result<bool, CoordinationStoreError>;

#[derive(Default)]
pub(super) struct LeaseRenewalCoalescer {
    started: Cell<u64>,
    /// The sequence number, the lease and the outcome of the last completed renewal request.
    last: Mutex<Option<(u64, LeaseId, LeaseRenewalResult)>>,
}

impl LeaseRenewalCoalescer {
    /// Returns the outcome of a renewal that started after this call: another caller's renewal if
    /// there is one, or else that of `request`.
    pub(super) async fn share(
        &self,
        lease: LeaseId,
        request: impl Future<Output = LeaseRenewalResult>,
    ) -> LeaseRenewalResult {
        let earlier = self.started.get();
        let mut last = self.last.lock().await;
        if let Some((number, renewed, outcome)) = &*last
            && *number > earlier
            && *renewed == lease
        {
            return outcome.clone();
        }
        self.started.update(|it| it + 1);
        let outcome = request.await;
        *last = Some((self.started.get(), lease, outcome.clone()));
        outcome
    }
}
