//! Wraps all of a node's requests to the metadata store, so that failures are reported regardless
//! of how the caller handles them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::rollback::RollbackDetectingMetadataStore;
use crate::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp,
};

/// A failure is forgotten after this many milliseconds unless it recurs, because not every request
/// is retried.
const MEMORY_MS: u64 = 15_000;

struct MetadataRequestFailure {
    error: CoordinationStoreError,
    at_ms: u64,
    /// Whether the failure is reported. A single request without a response is normal and is not
    /// reported.
    is_reported: bool,
}

/// A metadata store client that tracks the last failure of each kind of request. The kinds are
/// independent: a full etcd still serves reads, deletions and lease renewals.
pub(crate) struct MonitoredMetadataStore<E> {
    etcd: RollbackDetectingMetadataStore<E>,
    now_ms: Cell<u64>,
    failures: RefCell<BTreeMap<String, MetadataRequestFailure>>,
}

impl<E: CoordinationStore> MonitoredMetadataStore<E> {
    pub(crate) fn new(etcd: E) -> Self {
        Self {
            etcd: RollbackDetectingMetadataStore::new(etcd),
            now_ms: Cell::new(0),
            failures: RefCell::default(),
        }
    }

    pub(crate) fn guard(&self) -> &RollbackDetectingMetadataStore<E> {
        &self.etcd
    }

    /// Returns an error message if any kind of request is currently failing.
    pub(crate) fn error(&self) -> Option<String> {
        let failures = self.failures.borrow();
        let (kind, failure) = failures.iter().find(|(_, it)| it.is_reported)?;
        Some(format!("cannot {kind}: {}", failure.error))
    }

    /// Advances the clock and forgets expired failures.
    pub(crate) fn advance(&self, now_ms: u64) {
        self.now_ms.set(now_ms);
        let mut failures = self.failures.borrow_mut();
        failures.retain(|_, it| now_ms < it.at_ms + MEMORY_MS);
    }

    /// Forgets the failures that an outage caused, once the metadata store is available again.
    pub(crate) fn end_outage(&self) {
        let mut failures = self.failures.borrow_mut();
        failures.retain(|_, it| matches!(it.error, CoordinationStoreError::Refused(_)));
    }

    fn note(&self, kind: &str, error: Option<&CoordinationStoreError>) {
        let mut failures = self.failures.borrow_mut();
        let before = failures.remove(kind);
        let was_reported = before.as_ref().is_some_and(|it| it.is_reported);
        let Some(error) = error
            .filter(|it| **it != CoordinationStoreError::Compacted)
            .cloned()
        else {
            if was_reported {
                tracing::info!("can {kind} in the metadata store again");
            }
            return;
        };
        let is_reported = before.is_some() || matches!(error, CoordinationStoreError::Refused(_));
        match is_reported && !was_reported {
            true => tracing::warn!("cannot {kind}: {error}"),
            false => tracing::debug!("cannot {kind}: {error}"),
        }
        let at_ms = self.now_ms.get();
        failures.insert(
            kind.to_owned(),
            MetadataRequestFailure {
                error,
                at_ms,
                is_reported,
            },
        );
    }

    fn noted<T>(
        &self,
        kind: &str,
        outcome: Result<T, CoordinationStoreError>,
    ) -> Result<T, CoordinationStoreError> {
        self.note(kind, outcome.as_ref().err());
        outcome
    }
}

/// Returns a label for the kind of metadata store transaction. Only the key's first path segment is
/// used, so the number of labels stays small.
fn kind_of(ops: &[MetadataTxnOp]) -> String {
    let (verb, key) = match ops.first() {
        Some(MetadataTxnOp::Put(key, ..)) => ("write", key.as_str()),
        Some(MetadataTxnOp::Delete(key)) => ("delete", key.as_str()),
        None => ("read", "keys"),
    };
    format!("{verb} {}", key.split_inclusive('/').next().unwrap_or(key))
}

impl<E: CoordinationStore> CoordinationStore for MonitoredMetadataStore<E> {
    fn transaction_ops_max(&self) -> usize {
        self.etcd.transaction_ops_max()
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        self.noted("read keys", self.etcd.read(prefix).await)
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        self.noted(&kind_of(ops), self.etcd.commit(checks, ops).await)
    }

    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        let kind = "follow changes";
        let mut apply = |entries| {
            self.note(kind, None);
            apply(entries);
        };
        let error = self.etcd.watch(from, &mut apply).await;
        self.note(kind, Some(&error));
        error
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        self.noted("get a lease", self.etcd.grant(seconds).await)
    }

    /// Renews a lease without recording failures. Renewals overlap, so only the caller knows which
    /// outcome is current, and reports it.
    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        self.etcd.renew(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        self.noted("end a lease", self.etcd.revoke(lease).await)
    }
}
