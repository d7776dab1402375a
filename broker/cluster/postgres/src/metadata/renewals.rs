//! Renewals of a lease update one row, so they commit one after another. Waiting renewals therefore share the next request:
//! while commits are slow, they would otherwise queue until all of them time out.

use std::cell::Cell;

use tokio::sync::Mutex;
use vela_cluster::store::{Lease, StoreError};

type Outcome = Result<bool, StoreError>;

#[derive(Default)]
pub(super) struct Renewals {
    started: Cell<u64>,
    /// The number, the lease and the outcome of the last request that has ended.
    last: Mutex<Option<(u64, Lease, Outcome)>>,
}

impl Renewals {
    /// Returns the outcome of a request that began after this call: that of another caller, or else `request`.
    pub(super) async fn share(
        &self,
        lease: Lease,
        request: impl Future<Output = Outcome>,
    ) -> Outcome {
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
