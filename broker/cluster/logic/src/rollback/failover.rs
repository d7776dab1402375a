//! Detects a promoted PostgreSQL standby that lacks the latest changes, before their revision
//! numbers are reused.
//!
//! A broker uses only a server that it has verified. The first broker to reach a new server
//! compares it with the journals, and records the server's initial revision and stamp (the revision
//! of the `stamp` key). Every broker compares those values with the values that it has seen
//! earlier.
//!
//! A new owner serves a shard only after its journal has the stamp of the assignment and the old
//! server has responded once more. The first broker on a new server therefore finds that stamp,
//! even if the owner is dead.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::select;
use vela_object_store::ObjectStoreError;

use super::{RollbackCheckError, check_start, stale_store_message, stamp_in};
use crate::format::{ClusterRecord, STAMP, key};
use crate::generation::ended_key;
use crate::host::ClusterNodeEnvironment;
use crate::join::{etcd_error, read_record};
use crate::node::{ClusterNode, RETRY_MS, record_retry_outcome};
use crate::points::refuse_older_etcd;
use crate::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
};
use crate::tasks::{LocalSemaphore, LocalTaskNotifier};

const SERVERS: &str = "servers/";
/// Maximum number of records of PostgreSQL server starts and failovers in the metadata store.
/// Beyond that, the oldest record is deleted.
const SERVERS_MAX: usize = 64;

/// Tracks which PostgreSQL server of the metadata store a broker has checked for lost changes and
/// is using.
#[derive(Default)]
pub(super) struct MetadataFailoverTracker {
    /// The record of the last PostgreSQL server that was verified to have lost no changes; `None`
    /// for etcd.
    record: RefCell<Option<KeyValueEntry>>,
    /// The id of the PostgreSQL server that was last checked for lost changes, whether or not it
    /// passed.
    examined: Cell<Option<u64>>,
    is_verified: Cell<bool>,
    /// Whether the metadata store's server has been checked for lost changes during startup,
    /// successfully or not.
    has_tried: Cell<bool>,
    /// A counter that increases whenever the metadata store's PostgreSQL server changes.
    term: Cell<u64>,
    changed: LocalTaskNotifier,
    /// The highest revision of the rollback-detection key `stamp` whose loss in any later
    /// PostgreSQL failover is certain to be detected.
    anchored: Cell<u64>,
    anchoring: LocalSemaphore,
}

impl MetadataFailoverTracker {
    pub(super) fn has_server(&self) -> bool {
        self.record.borrow().is_some()
    }

    pub(super) fn term(&self) -> u64 {
        self.term.get()
    }

    /// Runs `request` if the current PostgreSQL server is verified to have lost no changes. A
    /// response that arrives after a server change is discarded.
    pub(super) async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, CoordinationStoreError>>,
    ) -> Result<T, CoordinationStoreError> {
        if !self.is_verified.get() {
            return Err(CoordinationStoreError::ServerChanged);
        }
        let term = self.term();
        let overtaken = async {
            self.changed.until(|| self.term() != term).await;
            Err(CoordinationStoreError::Unavailable(
                "its server has changed during the request".into(),
            ))
        };
        let (outcome, _) = select(pin!(overtaken), pin!(request)).await.factor_first();
        if matches!(outcome, Err(CoordinationStoreError::ServerChanged)) {
            self.is_verified.set(false);
            self.term.set(term + 1);
            self.changed.notify();
        }
        outcome
    }
}

/// Parses a PostgreSQL server's record into the global revision and the revision of the `stamp` key
/// at which that server became active.
fn beginning(record: &KeyValueEntry) -> Option<(u64, u64)> {
    let (revision, stamp) = std::str::from_utf8(record.value.as_ref()?)
        .ok()?
        .split_once(' ')?;
    revision.parse().ok().zip(stamp.parse().ok())
}

/// Converts any metadata store error into a retriable error. A running broker waits even for a
/// store that rejects it or whose SQL tables are being restored.
fn unavailable(error: CoordinationStoreError) -> ObjectStoreError {
    ObjectStoreError::Local(error.to_string())
}

/// Fails with `RolledBack` if the metadata store is behind the global revision and the `stamp` key's
/// revision that this broker has seen, either `now` or when any later PostgreSQL server in
/// `servers` became active.
fn compare<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    servers: &[KeyValueEntry],
    now: (u64, u64),
) -> Result<(), RollbackCheckError> {
    let guard = node.etcd.guard();
    let Some(own) = guard.binding.record.borrow().clone() else {
        return Ok(());
    };
    let later = servers
        .iter()
        .filter(|it| it.revision > own.revision)
        .filter_map(beginning);
    let is_behind = |(revision, stamp)| revision < guard.revision.get() || stamp < guard.stamp();
    if later.chain([now]).any(is_behind) || (servers.len() < SERVERS_MAX && !servers.contains(&own))
    {
        return Err(RollbackCheckError::RolledBack(stale_store_message(
            &format!(
                "its new server has lost changes up to revision {}",
                guard.revision.get()
            ),
        )));
    }
    Ok(())
}

/// Checks the PostgreSQL server that currently responds for lost changes, and allows the broker to
/// use it.
///
/// # Errors
/// Returns `RolledBack` if the server has lost changes, or the error of a failed request.
async fn verify<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), RollbackCheckError> {
    let guard = node.etcd.guard();
    let (store, binding) = (&guard.etcd, &guard.binding);
    while !binding.is_verified.get() {
        let server = store.bind().await.map_err(unavailable)?;
        binding.examined.set(server);
        let Some(name) = server.map(|id| key(SERVERS, id)) else {
            break;
        };
        // Read the rollback-detection key `stamp` before the PostgreSQL server records: as long as
        // a server has no record, no broker changes that key there.
        let (stamps, revision) = store.read(STAMP).await.map_err(unavailable)?;
        let (servers, _) = store.read(SERVERS).await.map_err(unavailable)?;
        compare(node, &servers, (revision, stamp_in(&stamps)))?;
        if let Some(record) = servers.iter().find(|it| it.key == name) {
            binding.record.replace(Some(record.clone()));
            break;
        }
        compare_with_bucket(node).await?;
        let put = MetadataTxnOp::Put(
            name.clone(),
            format!("{revision} {}", stamp_in(&stamps)).into(),
            None,
        );
        let oldest = servers
            .iter()
            .min_by_key(|it| it.revision)
            .filter(|_| servers.len() >= SERVERS_MAX);
        let ops = Vec::from_iter(
            oldest
                .map(|it| MetadataTxnOp::Delete(it.key.clone()))
                .into_iter()
                .chain([put]),
        );
        store
            .commit(&[MetadataTxnCheck::Revision(name, 0)], &ops)
            .await
            .map_err(unavailable)?;
    }
    binding.is_verified.set(true);
    Ok(())
}

/// Reads the cluster's record at startup, and checks the metadata store's PostgreSQL server for
/// lost changes.
pub(crate) async fn connect<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<ClusterRecord, ObjectStoreError> {
    let guard = node.etcd.guard();
    if guard.binding.has_tried.get() {
        verify(node).await?;
        return read_record(&node.etcd).await;
    }
    let cluster = read_record(&guard.etcd).await?;
    guard.binding.has_tried.set(true);
    guard.binding.is_verified.set(false);
    verify(node).await?;
    Ok(cluster)
}

async fn compare_with_bucket<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<(), RollbackCheckError> {
    let store = &node.etcd.guard().etcd;
    let compare = async {
        let cluster = read_record(store).await?;
        check_start(
            store,
            &node.bucket,
            &cluster,
            node.journal_url.get().unwrap_or(&cluster.journal_url),
        )
        .await?;
        refuse_older_etcd(store, &node.open("")?).await
    };
    Box::pin(compare).await
}

/// Runs the task that checks the metadata store's PostgreSQL server for lost changes after each
/// restart or failover.
pub(super) async fn follow<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (guard, mut failure) = (node.etcd.guard(), None);
    loop {
        guard
            .binding
            .changed
            .until(|| !guard.binding.is_verified.get())
            .await;
        if guard.has_gone_back() {
            return;
        }
        let error = match verify(&node).await {
            Err(RollbackCheckError::RolledBack(message)) => return guard.stop(message),
            outcome => outcome.err(),
        };
        record_retry_outcome(
            &mut failure,
            "verify the metadata store's new server",
            error.map(|it| it.to_string()),
        );
        node.sleep(RETRY_MS).await;
    }
}

/// Waits until a database failover can no longer silently lose any metadata change that the broker
/// has seen so far.
pub(crate) async fn anchor<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let guard = node.etcd.guard();
    let (binding, wanted) = (&guard.binding, guard.stamp());
    let anchor = async {
        if binding.has_server() && binding.anchored.get() < wanted {
            let stamp = guard.stamp();
            node.journal.flush().await;
            // `MonitoredMetadataStore` reports a failed request, so just retry.
            while node.etcd.read(STAMP).await.is_err() {
                node.sleep(RETRY_MS).await;
            }
            binding.anchored.set(stamp);
        }
    };
    binding.anchoring.run(1, anchor).await;
}

/// Writes a key that marks the metadata store as having lost changes. That key fails all metadata
/// store transactions, stops the other brokers, and blocks startups until a restore. The bucket is
/// not modified, so an operator can still switch back to a PostgreSQL server that has all changes.
pub(super) async fn stop_all<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let (guard, mut failure) = (node.etcd.guard(), None);
    let (store, own) = (&guard.etcd, node.replica.borrow().cluster.0.id);
    let stale = guard.binding.examined.get();
    let mark = async || {
        // A former PostgreSQL primary and the real primary may respond alternately. Mark a
        // different server as rolled back only if it has lost changes too.
        if store.bind().await.map_err(etcd_error)? != stale {
            guard.binding.is_verified.set(false);
            match Box::pin(verify(node)).await {
                Err(RollbackCheckError::RolledBack(_)) => {}
                outcome => return outcome,
            }
        }
        // Check the cluster id, because the address may now point to another cluster.
        if read_record(store).await?.id == own {
            let name = ended_key(guard.generation.get());
            let put = MetadataTxnOp::Put(
                name.clone(),
                guard.refusal.get().cloned().unwrap_or_default().into(),
                None,
            );
            store
                .commit(&[MetadataTxnCheck::Revision(name, 0)], &[put])
                .await
                .map_err(etcd_error)?;
        }
        Ok::<_, RollbackCheckError>(())
    };
    while guard.binding.has_server()
        && let Err(error) = mark().await
    {
        record_retry_outcome(
            &mut failure,
            "tell the other brokers to stop",
            Some(error.to_string()),
        );
        node.sleep(RETRY_MS).await;
    }
}
