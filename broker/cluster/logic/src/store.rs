//! What a broker asks of its metadata store. The terms are those of etcd, and PostgreSQL follows them.
//! Keys are relative to the prefix of the cluster.

use bytes::Bytes;

/// Operations, and checks, in one transaction: etcd's default `--max-txn-ops`.
pub const TRANSACTION_OPS_MAX: usize = 128;
/// The same limit for a store that commits one transaction at a time, such as PostgreSQL. Only larger transactions raise its throughput.
pub const SERIAL_TRANSACTION_OPS_MAX: usize = 1024;

/// The id of a lease.
pub type Lease = i64;

/// Why a request has no outcome.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StoreError {
    /// The request may have taken effect, or may still do so.
    #[error("the metadata store is unavailable: {0}")]
    Unavailable(String),
    /// etcd has refused the request, and would do so again: wrong credentials, no permission, no space, no such lease.
    #[error("the metadata store refuses the request: {0}")]
    Refused(String),
    /// etcd no longer has the revision at which a watch was to begin.
    #[error("the metadata store has compacted its history")]
    Compacted,
    /// The request had no effect, because the server is not the one that the client is [bound](CoordinationStore::bind) to.
    #[error(
        "the metadata store has restarted or failed over, and is being checked for lost changes"
    )]
    ServerChanged,
    /// The store was never [initialized](CoordinationStore::initialize) for this cluster, or is being restored.
    #[error("the metadata store is not set up: {0}")]
    Uninitialized(String),
}

/// A key as of a revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value; `None` in a watch if the key was deleted.
    pub value: Option<Bytes>,
    /// The revision of the key's last change.
    pub revision: u64,
}

/// A condition of a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Check {
    /// The key was last changed at this revision; 0: it does not exist.
    Revision(String, u64),
    /// The key exists.
    Exists(String),
}

/// A change in a transaction. No two of them name the same key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Op {
    /// Sets a key. With a lease, the key is deleted when the lease ends.
    Put(String, Bytes, Option<Lease>),
    /// Deletes a key, if it exists.
    Delete(String),
}

/// Single attempts at requests. Each but [`CoordinationStore::watch`] ends within a bounded time.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait CoordinationStore {
    /// Returns the largest number of operations, and of checks, that one transaction may have.
    fn transaction_ops_max(&self) -> usize {
        TRANSACTION_OPS_MAX
    }

    /// Prepares the store for a cluster that is being created or restored.
    async fn initialize(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns an id of the server that answers, which changes with each restart and failover. Reads, commits and watches that begin
    /// later fail on any other server. `None` for a store whose own failovers lose nothing.
    async fn bind(&self) -> Result<Option<u64>, StoreError> {
        Ok(None)
    }

    /// All keys that begin with `prefix`, in order, as of one revision; and that revision. The read is linearizable.
    async fn read(&self, prefix: &str) -> Result<(Vec<Entry>, u64), StoreError>;

    /// Makes all changes if all checks hold, and returns the store's revision after them. `None`: a check has failed.
    async fn commit(&self, checks: &[Check], ops: &[Op]) -> Result<Option<u64>, StoreError>;

    /// Calls `apply` with the changes of all keys from revision `from` on, in order, until the watch breaks or its
    /// member is cut off. After each call the keys are as of its last revision. It may leave out a change that a
    /// later one of the same call replaces.
    async fn watch(&self, from: u64, apply: &mut dyn FnMut(Vec<Entry>)) -> StoreError;

    /// Makes a lease that ends after so many seconds without a renewal.
    async fn grant(&self, seconds: u64) -> Result<Lease, StoreError>;

    /// Renews a lease. False if it has ended.
    async fn renew(&self, lease: Lease) -> Result<bool, StoreError>;

    /// Ends a lease. One that has ended already is no error.
    async fn revoke(&self, lease: Lease) -> Result<(), StoreError>;
}
