//! The object storage layer for backups and clusters: the [`Bucket`] trait, checksums, retries and
//! the read cache.
//!
//! This crate has no IO and no clock. `vela-object-store-io` and the simulator implement the trait.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing))]

pub mod cache;
mod client;
pub mod format;
pub mod object;
pub mod salvage;
mod status;

use std::ops::Range;

use bytes::Bytes;

pub use self::cache::{CacheFileSlotMap, ReadAheadTracker};
pub use self::client::{BucketClient, RestorePointId};
pub use self::status::{BucketRequestCounts, BucketStatus, JournalDatabaseStatus};

/// Number of ledger ids that a restore skips, because the broker may have assigned more ids after
/// it last reached the bucket.
pub const LEDGER_MARGIN: u64 = 1 << 26;
/// Maximum size in bytes of a read without a range, so that an unexpectedly large object cannot
/// exhaust memory.
pub const WHOLE_MAX: u64 = 64 << 10;

/// An error from a bucket request, or from a backup or cluster operation that uses the bucket.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ObjectStoreError {
    /// The bucket has no object of this name.
    #[error("the bucket has no object {0}")]
    Absent(String),
    /// The object to create already exists.
    #[error("the bucket has an object {0} already")]
    Exists(String),
    /// A request has failed. It may have taken effect, or may still do so.
    #[error("a request to the bucket failed: {0}")]
    Failed(String),
    /// A request to the database configured as `journalUrl` has failed, and may or may not take
    /// effect. `JournalDatabaseFailureKind` says whether any database server responded.
    #[error("a request to the database failed: {1}")]
    Database(JournalDatabaseFailureKind, String),
    /// The object's bytes do not match its checksums.
    #[error("object {0} of the bucket does not match its checksum")]
    Damaged(String),
    /// A part of a stored file is lost. The message names the missing or damaged object.
    #[error("{0}")]
    Incomplete(String),
    /// The data directory cannot be read or written.
    #[error("{0}")]
    Local(String),
    /// This process must not write to the bucket. The message gives the reason and the remedy.
    #[error("{0}")]
    Refused(String),
}

/// How far a failed database request got. If several database servers were tried, the greatest
/// value applies.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum JournalDatabaseFailureKind {
    /// No server that hosts the database responded.
    Unreachable,
    /// A database server responded, but could not execute the request.
    Answered,
    /// A database server rejected the login, which says nothing about whether its data still
    /// exists.
    LoginRefused,
}

impl ObjectStoreError {
    /// Whether a request to a bucket or a database has failed, so that another attempt may succeed.
    #[must_use]
    pub fn is_failed_request(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Database(..))
    }

    /// Returns whether a database server responded, in which case its data may still exist.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        matches!(
            self,
            Self::Database(
                JournalDatabaseFailureKind::Answered | JournalDatabaseFailureKind::LoginRefused,
                _
            )
        )
    }
}

/// A source of time, which the simulator can replace.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Clock {
    /// Returns the monotonic time in milliseconds.
    fn now_ms(&self) -> u64;

    /// Returns the wall-clock time in milliseconds since the Unix epoch. No safety property depends
    /// on it.
    fn wall_ms(&self) -> u64;

    /// Sleeps for `ms` milliseconds.
    async fn sleep(&self, ms: u64);
}

/// A strongly consistent object store. Each method makes a single attempt, which fails after a
/// bounded idle timeout.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Bucket: Clock {
    /// Stores an object atomically. With `only_new`, returns `Exists` if an object of that name
    /// exists.
    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), ObjectStoreError>;

    /// Like `put`, for an object given as several buffers. A store that can send them directly
    /// avoids a copy.
    async fn put_pieces(
        &self,
        name: &str,
        pieces: &[Bytes],
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        let data = match pieces {
            [only] => only.clone(),
            _ => pieces.concat().into(),
        };
        self.put(name, data, only_new).await
    }

    /// Creates the next of the numbered objects to which a cluster broker writes its new log blocks
    /// (its journal), and on which send receipts depend. A store that can roll back or lose
    /// durability checks for both in the same step: it returns `Refused` if any of the consecutive
    /// objects `earlier` is missing, or if it is otherwise unsafe to use.
    async fn append(
        &self,
        name: &str,
        pieces: &[Bytes],
        _earlier: &[String],
    ) -> Result<(), ObjectStoreError> {
        self.put_pieces(name, pieces, true).await
    }

    /// Reads an object, or a range of it. `Absent` may come from a proxy whose store is
    /// unavailable; see [`BucketClient::get`]. Without a range, an object larger than [`WHOLE_MAX`] may
    /// be reported as `Damaged`.
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError>;

    /// Reads the objects named from `first` to `last` in order, up to about `bytes_max` bytes in
    /// total. A store without such a request returns no objects.
    async fn get_range(
        &self,
        _first: &str,
        _last: &str,
        _bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, ObjectStoreError> {
        Ok(Vec::new())
    }

    /// Calls `found` with the name of each object in a folder, in any order.
    async fn list(&self, folder: &str, found: &mut dyn FnMut(&str))
    -> Result<(), ObjectStoreError>;

    /// Like `list`, but may omit the names up to `after`. A versioned bucket can then skip their
    /// delete markers.
    async fn list_after(
        &self,
        folder: &str,
        _after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        self.list(folder, found).await
    }

    /// Returns whether the store's listing contains an object. Unlike a 404, a negative result here
    /// comes from a successful response.
    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        let (folder, mut has) = (name.rsplit_once('/').unwrap_or_default().0, false);
        self.list(folder, &mut |it| has |= it == name).await?;
        Ok(has)
    }

    /// Deletes objects. A missing object is not an error.
    async fn delete(&self, names: &[String]) -> Result<(), ObjectStoreError>;

    /// Deletes the objects in `folder` whose names sort before `before`.
    async fn delete_range(&self, folder: &str, before: &str) -> Result<(), ObjectStoreError> {
        let mut names = Vec::new();
        let mut found = |name: &str| names.extend((name < before).then(|| name.to_owned()));
        self.list(folder, &mut found).await?;
        match names.is_empty() {
            true => Ok(()),
            false => self.delete(&names).await,
        }
    }

    /// Opens another store that holds a cluster's journals (the brokers' newest log blocks), given
    /// its URL without a password. An empty URL means `storageUrl`. Sends no request.
    ///
    /// # Errors
    /// Returns `Refused` if this process cannot use such a store.
    fn open(&self, url: &str) -> Result<Self, ObjectStoreError>
    where
        Self: Sized,
    {
        Err(ObjectStoreError::Refused(format!(
            "cannot open the store {url:?}"
        )))
    }

    /// Returns the URL that the database at `url` would have if it had moved to the address
    /// configured for this process. Returns `None` if there is no different address.
    fn relocated(&self, _url: &str) -> Option<String> {
        None
    }

    /// Creates what a new store needs before its first request, such as a database's table.
    async fn initialize(&self) -> Result<(), ObjectStoreError> {
        Ok(())
    }

    /// Makes later requests use new connections.
    fn reconnect(&self) {}

    /// Records that a response did not match its checksum.
    fn note_damage(&self) {}

    /// Applies `change` to the bucket status that the broker reports.
    fn change_status(&self, _change: impl FnOnce(&mut BucketStatus)) {}
}
