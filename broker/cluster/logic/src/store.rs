//! The interface of a cluster's metadata store. It has etcd's semantics, which the PostgreSQL
//! implementation emulates. Keys are relative to the cluster's prefix.

use bytes::Bytes;

/// Maximum number of operations, and of checks, in one metadata store transaction. This is etcd's
/// default `--max-txn-ops`.
pub const TRANSACTION_OPS_MAX: usize = 128;
/// Maximum number of operations, and of checks, per transaction for a metadata store that commits
/// one transaction at a time, such as PostgreSQL. Only larger transactions raise its throughput.
pub const SERIAL_TRANSACTION_OPS_MAX: usize = 512;

/// The id of a lease.
pub type LeaseId = i64;

/// The error of a request to the metadata store.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CoordinationStoreError {
    /// The store did not respond. The request may have taken effect, or may still do so.
    #[error("the metadata store is unavailable: {0}")]
    Unavailable(String),
    /// The store rejected the request, and a retry would fail too: wrong credentials, no
    /// permission, no space, or no such lease.
    #[error("the metadata store refuses the request: {0}")]
    Refused(String),
    /// The store has compacted the revision at which a watch was to begin.
    #[error("the metadata store has compacted its history")]
    Compacted,
    /// The request had no effect, because the database server is not the one that the client is
    /// [bound](CoordinationStore::bind) to.
    #[error(
        "the metadata store has restarted or failed over, and is being checked for lost changes"
    )]
    ServerChanged,
    /// The store was never [initialized](CoordinationStore::initialize) for this cluster, or is being restored.
    #[error("the metadata store is not set up: {0}")]
    Uninitialized(String),
}

/// A key with its value and revision, as returned by a read or a watch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct KeyValueEntry {
    /// The key.
    pub key: String,
    /// The value; `None` in a watch if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision of the key's last change.
    pub revision: u64,
}

/// A condition of a metadata store transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataTxnCheck {
    /// The key was last changed at this revision; 0: it does not exist.
    Revision(String, u64),
    /// The key exists.
    Exists(String),
}

/// An operation in a metadata store transaction. No two operations of a transaction may have the
/// same key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MetadataTxnOp {
    /// Sets a key. With a lease, the key is deleted when the lease ends.
    Put(String, Bytes, Option<LeaseId>),
    /// Deletes a key, if it exists.
    Delete(String),
}

/// A client of the cluster's metadata store. Each method makes a single attempt, and all except
/// [`CoordinationStore::watch`] return within a bounded time.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait CoordinationStore {
    /// Returns the largest number of operations, and of checks, that one metadata store transaction
    /// may have.
    fn transaction_ops_max(&self) -> usize {
        TRANSACTION_OPS_MAX
    }

    /// Prepares the store for a cluster that is being created or restored.
    async fn initialize(&self) -> Result<(), CoordinationStoreError> {
        Ok(())
    }

    /// Binds the client to the server that currently responds, and returns a server id that changes
    /// with each restart and failover. Later reads, commits and watches fail on any other server.
    /// Returns `None` for a store whose failovers never lose data.
    async fn bind(&self) -> Result<Option<u64>, CoordinationStoreError> {
        Ok(None)
    }

    /// Returns all keys that start with `prefix` in sorted order, and the revision at which they
    /// were read. The read is linearizable.
    async fn read(&self, prefix: &str)
    -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError>;

    /// Atomically applies `ops` if all `checks` hold, and returns the store's resulting revision.
    /// Returns `None` if a check fails.
    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError>;

    /// Calls `apply` with the changes of all keys from revision `from` on, in order, until the
    /// watch breaks or its server is partitioned. After each call, the keys are consistent as of
    /// the call's last revision. A change may be omitted if a later change in the same call
    /// supersedes it.
    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError;

    /// Creates a lease that expires after `seconds` without a renewal.
    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError>;

    /// Renews a lease. Returns false if the lease has already expired or was revoked.
    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError>;

    /// Revokes a lease. Succeeds even if the lease no longer exists.
    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError>;
}
