//! Metadata: small values under keys, changed by versioned compare-and-set.
//!
//! Tenants, namespaces, policies, partitions, schemas and properties of subscriptions live here. A [`Meta`] may block
//! on disk; cores use it through a [`MetaService`].

use std::collections::BTreeMap;

use bytes::Bytes;

mod backend;
#[cfg(test)]
mod fault_tests;
mod file;
mod offline;
mod redb;
mod service;
#[cfg(test)]
mod tests;

pub use self::offline::{Contents, Damage, Inspection, inspect, rebuild};
pub use self::redb::{RedbMeta, files_of};
pub use self::service::{MetaReply, MetaRequest, MetaResult, MetaService, MetaStatus};

/// The longest key, in bytes.
pub const KEY_LEN_MAX: usize = 4 << 10;
/// The largest value, in bytes.
pub const VALUE_LEN_MAX: usize = 4 << 20;

/// A value and its version. Versions are unique over all keys and rise with every change: a key that was deleted and
/// made anew never has an old version again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// The value's version, at least 1.
    pub version: u64,
}

/// Why a metadata operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The key has another version than expected, because of a concurrent change. Read it again and retry.
    #[error("metadata {key:?} has version {found}, not {expected} (0: it does not exist)")]
    Conflict {
        /// The key.
        key: String,
        /// The version expected; 0: the key must not exist.
        expected: u64,
        /// The version it has; 0: it does not exist.
        found: u64,
    },
    /// There is nothing to delete.
    #[error("metadata {0:?} does not exist")]
    Absent(String),
    /// The key or the value is too large.
    #[error("metadata {key:?} takes {bytes} bytes, more than the {max} allowed")]
    TooLarge {
        /// The key (its beginning).
        key: String,
        /// The key's size, or its value's.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// A cluster has as many keys or bytes as it may have.
    #[error("the metadata store is full: {0}")]
    Exhausted(String),
    /// Storage failed; whether the change happened is unknown.
    #[error("the metadata store is not available: {0}")]
    Unavailable(String),
    /// The disk has no room for the change, which did not happen.
    #[error("the disk is full: {0}. Free some space and try again")]
    Full(String),
    /// Stored metadata is damaged or missing.
    #[error(
        "the metadata store is damaged: {0}. With the broker stopped, run `vela check` and then `vela repair`, \
         or restore a backup of the data directory"
    )]
    Damaged(String),
    /// Too many requests wait; try again after the next replies.
    #[error("the metadata store has too many requests waiting")]
    Backpressure,
    /// The service has ended.
    #[error("the metadata store is closed")]
    Closed,
}

impl MetaError {
    /// Whether storage failed, as opposed to a request that was refused.
    pub fn is_storage_failure(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_) | Self::Full(_) | Self::Damaged(_)
        )
    }
}

/// A metadata store. Every change is synced when the call returns.
pub trait Meta: Send {
    /// The value of a key.
    fn get(&self, key: &str) -> Result<Option<Versioned>, MetaError>;

    /// All keys that begin with `prefix`, in byte order, with their values.
    fn list(&self, prefix: &str) -> Result<Vec<(String, Versioned)>, MetaError>;

    /// Like [`list`](Self::list), but the values may be empty.
    fn list_keys(&self, prefix: &str) -> Result<Vec<(String, Versioned)>, MetaError> {
        self.list(prefix)
    }

    /// Sets a key and returns its new version. With `expected` it must have that version, or not exist for `Some(0)`;
    /// otherwise `Conflict`. `None` sets it whatever it was.
    fn put(&mut self, key: &str, value: Bytes, expected: Option<u64>) -> Result<u64, MetaError>;

    /// Deletes a key. With `expected` it must have that version, otherwise `Conflict`. `Absent` when it does not exist.
    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), MetaError>;

    /// Returns an epoch above all earlier ones, from 1 on. It is synced before it is returned.
    fn new_epoch(&mut self) -> Result<u64, MetaError>;

    /// Makes the store usable again after a storage failure, and undoes the change that failed. `Ok` if it takes
    /// writes.
    fn recover(&mut self) -> Result<(), MetaError> {
        Ok(())
    }
}

fn check_size(key: &str, value: &[u8]) -> Result<(), MetaError> {
    let short = || key.chars().take(80).collect();
    if key.len() > KEY_LEN_MAX {
        return Err(MetaError::TooLarge {
            key: short(),
            bytes: key.len(),
            max: KEY_LEN_MAX,
        });
    }
    if value.len() > VALUE_LEN_MAX {
        return Err(MetaError::TooLarge {
            key: short(),
            bytes: value.len(),
            max: VALUE_LEN_MAX,
        });
    }
    Ok(())
}

/// The compare half of compare-and-set.
fn check_version(key: &str, found: u64, expected: Option<u64>) -> Result<(), MetaError> {
    match expected {
        Some(expected) if expected != found => Err(MetaError::Conflict {
            key: key.into(),
            expected,
            found,
        }),
        _ => Ok(()),
    }
}

/// Metadata in memory, for tests and the simulator.
#[derive(Debug, Clone, Default)]
pub struct MemoryMeta {
    entries: BTreeMap<String, Versioned>,
    revision: u64,
    epoch: u64,
}

impl MemoryMeta {
    fn version(&self, key: &str) -> u64 {
        self.entries.get(key).map_or(0, |e| e.version)
    }
}

impl Meta for MemoryMeta {
    fn get(&self, key: &str) -> Result<Option<Versioned>, MetaError> {
        Ok(self.entries.get(key).cloned())
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Versioned)>, MetaError> {
        let from = self
            .entries
            .range(prefix.to_owned()..)
            .take_while(|(k, _)| k.starts_with(prefix));
        Ok(from.map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn put(&mut self, key: &str, value: Bytes, expected: Option<u64>) -> Result<u64, MetaError> {
        check_size(key, &value)?;
        check_version(key, self.version(key), expected)?;
        self.revision += 1;
        let version = self.revision;
        self.entries
            .insert(key.into(), Versioned { value, version });
        Ok(version)
    }

    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), MetaError> {
        check_version(key, self.version(key), expected)?;
        self.entries
            .remove(key)
            .map(drop)
            .ok_or_else(|| MetaError::Absent(key.into()))
    }

    fn new_epoch(&mut self) -> Result<u64, MetaError> {
        self.epoch += 1;
        Ok(self.epoch)
    }
}
