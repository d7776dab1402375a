//! The object layer of backups and clusters: the [`Bucket`] trait, checksums, retries and the read cache.
//!
//! This crate has no IO and no clock. `vela-s3` and the simulator implement the trait.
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

pub use self::cache::{ReadAhead, Slots};
pub use self::client::{Client, PointId};
pub use self::status::{DatabaseStatus, Requests, Status};

/// Ledger ids that a restore leaves out: a broker may have used some after it last reached the bucket.
pub const LEDGER_MARGIN: u64 = 1 << 26;
/// The most bytes that a read without a range returns, so that a foreign object cannot exhaust the memory.
pub const WHOLE_MAX: u64 = 64 << 10;

/// Why a request or a procedure failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Error {
    /// The bucket has no object of this name.
    #[error("the bucket has no object {0}")]
    Absent(String),
    /// The object that was to be created exists.
    #[error("the bucket has an object {0} already")]
    Exists(String),
    /// A request has failed. It may have taken effect, or may still do so.
    #[error("a request to the bucket failed: {0}")]
    Failed(String),
    /// The same for a database, with what is known of its servers.
    #[error("a request to the database failed: {1}")]
    Database(Contact, String),
    /// The bytes of this object are not those that were written.
    #[error("object {0} of the bucket does not match its checksum")]
    Damaged(String),
    /// The data directory cannot be read or written.
    #[error("{0}")]
    Local(String),
    /// This process must not write to the bucket. The text says why, and what to do.
    #[error("{0}")]
    Refused(String),
}

/// How far a failed request got with a database. With several servers, the greatest value counts.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Contact {
    /// No server that has the database has answered.
    Unreachable,
    /// A server has answered, but could not do the request.
    Answered,
    /// A server has refused the login. That says nothing about its data.
    LoginRefused,
}

impl Error {
    /// Whether a request to a bucket or a database has failed, so that another attempt may succeed.
    #[must_use]
    pub fn is_failed_request(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Database(..))
    }

    /// Whether a server of the database is there, so that its data may be too.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        matches!(
            self,
            Self::Database(Contact::Answered | Contact::LoginRefused, _)
        )
    }
}

/// The time.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Clock {
    /// Monotonic milliseconds.
    fn now_ms(&self) -> u64;

    /// Milliseconds since 1970. No safety depends on them.
    fn wall_ms(&self) -> u64;

    /// Returns after this time.
    async fn sleep(&self, ms: u64);
}

/// Single attempts at requests to a store with strong consistency. Each ends once it has been silent for a bounded time.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait Bucket: Clock {
    /// Stores an object whole or not at all. With `only_new`, `Exists` if there is one of that name.
    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), Error>;

    /// The same for an object whose bytes are in pieces. A store that can send them as they are saves a copy.
    async fn put_pieces(&self, name: &str, pieces: &[Bytes], only_new: bool) -> Result<(), Error> {
        let data = match pieces {
            [only] => only.clone(),
            _ => pieces.concat().into(),
        };
        self.put(name, data, only_new).await
    }

    /// Creates an object for which receipts wait. A store that can go back in time or lose its durability checks both in
    /// the same step: `Refused` if it lacks one of the consecutive objects `earlier`, or is not fit for another reason.
    async fn append(&self, name: &str, pieces: &[Bytes], _earlier: &[String]) -> Result<(), Error> {
        self.put_pieces(name, pieces, true).await
    }

    /// An object, or a range of it. `Absent` may come from a proxy whose store is away: see [`Client::get`].
    /// Without a range, an object above [`WHOLE_MAX`] may be reported as `Damaged`.
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Error>;

    /// The first objects from the name `first` to `last`, in order, until they have about `bytes_max`. A store that has
    /// no such request returns none.
    async fn get_range(
        &self,
        _first: &str,
        _last: &str,
        _bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, Error> {
        Ok(Vec::new())
    }

    /// Calls `found` with the name of each object in a folder, in any order.
    async fn list(&self, folder: &str, found: &mut dyn FnMut(&str)) -> Result<(), Error>;

    /// The same, but the names up to `after` may be left out. A versioned bucket then skips their delete markers.
    async fn list_after(
        &self,
        folder: &str,
        _after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        self.list(folder, found).await
    }

    /// Whether the store lists an object. Unlike a 404, "no" is a successful answer here.
    async fn has(&self, name: &str) -> Result<bool, Error> {
        let (folder, mut has) = (name.rsplit_once('/').unwrap_or_default().0, false);
        self.list(folder, &mut |it| has |= it == name).await?;
        Ok(has)
    }

    /// Deletes objects. One that does not exist is no error.
    async fn delete(&self, names: &[String]) -> Result<(), Error>;

    /// Deletes the objects of a folder whose names come before this one.
    async fn delete_range(&self, folder: &str, before: &str) -> Result<(), Error> {
        let mut names = Vec::new();
        let mut found = |name: &str| names.extend((name < before).then(|| name.to_owned()));
        self.list(folder, &mut found).await?;
        match names.is_empty() {
            true => Ok(()),
            false => self.delete(&names).await,
        }
    }

    /// Another store of a cluster's journals, by its URL without a password. The empty URL is `storageUrl`. It makes no
    /// request.
    ///
    /// # Errors
    /// `Refused` if this process cannot use such a store.
    fn open(&self, url: &str) -> Result<Self, Error>
    where
        Self: Sized,
    {
        Err(Error::Refused(format!("cannot open the store {url:?}")))
    }

    /// The URL that the database at `url` has if it has moved to this process's own address. `None` if there is no other address.
    fn relocated(&self, _url: &str) -> Option<String> {
        None
    }

    /// Creates what a new store needs before its first request, such as a database's table.
    async fn initialize(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Has later requests made on new connections.
    fn reconnect(&self) {}

    /// An answer did not match its checksum.
    fn note_damage(&self) {}

    /// Changes what the broker reports of its bucket.
    fn change_status(&self, _change: impl FnOnce(&mut Status)) {}
}
