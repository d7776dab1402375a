//! The metadata store: a key-value store for small values, updated with versioned compare-and-set.
//!
//! It holds tenants, namespaces, policies, partitions, schemas and subscription properties. A
//! [`LocalMetadataStore`] may block on disk IO, so event loop threads access it through a
//! [`LocalMetadataService`].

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

pub use self::offline::{
    DamagedMetadataFile, LocalMetadataSnapshot, MetadataInspectionResult, inspect, rebuild,
};
pub use self::redb::{RedbMetadataStore, files_of};
pub use self::service::{
    LocalMetadataRequest, LocalMetadataResponse, LocalMetadataResult, LocalMetadataService,
    LocalMetadataStatus,
};

/// Maximum length of a metadata key, in bytes.
pub const KEY_LEN_MAX: usize = 4 << 10;
/// Maximum size of a metadata value, in bytes.
pub const VALUE_LEN_MAX: usize = 4 << 20;

/// A metadata value and its version. Versions are unique across all keys and increase with every
/// change, so a key that is deleted and recreated never reuses an old version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedValue {
    /// The stored bytes.
    pub value: Bytes,
    /// The value's version, at least 1.
    pub version: u64,
}

/// Why a metadata operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LocalMetadataError {
    /// The key's version differs from the expected one because of a concurrent change. Read the key
    /// again and retry.
    #[error("metadata {key:?} has version {found}, not {expected} (0: it does not exist)")]
    Conflict {
        /// The key whose version did not match.
        key: String,
        /// The expected version, where 0 means that the key must not exist.
        expected: u64,
        /// The actual version, or 0 if the key does not exist.
        found: u64,
    },
    /// The key to delete does not exist.
    #[error("metadata {0:?} does not exist")]
    Absent(String),
    /// The key or the value is too large.
    #[error("metadata {key:?} takes {bytes} bytes, more than the {max} allowed")]
    TooLarge {
        /// The affected key, possibly truncated.
        key: String,
        /// The size in bytes of the key or value that is too large.
        bytes: usize,
        /// The maximum allowed size, in bytes.
        max: usize,
    },
    /// A cluster's metadata store has reached its limit on keys or bytes.
    #[error("the metadata store is full: {0}")]
    Exhausted(String),
    /// Storage failed; whether the change happened is unknown.
    #[error("the metadata store is not available: {0}")]
    Unavailable(String),
    /// The disk is full, and the change was not applied.
    #[error("the disk is full: {0}. Free some space and try again")]
    Full(String),
    /// Stored metadata is damaged or missing.
    #[error(
        "the metadata store is damaged: {0}. With the broker stopped, run `vela check` and then `vela repair`, \
         or restore a backup of the data directory"
    )]
    Damaged(String),
    /// Too many requests are queued. Retry after some of them have completed.
    #[error("the metadata store has too many requests waiting")]
    Backpressure,
    /// The metadata service has shut down.
    #[error("the metadata store is closed")]
    Closed,
}

impl LocalMetadataError {
    /// Returns whether the error is a storage failure, as opposed to a rejected request.
    pub fn is_storage_failure(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_) | Self::Full(_) | Self::Damaged(_)
        )
    }
}

/// A change of one key.
#[derive(Debug, Clone, Copy)]
pub struct KeyChange<'a> {
    /// The key to change.
    pub key: &'a str,
    /// The new value, or `None` to delete the key.
    pub value: Option<&'a Bytes>,
    /// The version that the key must have, if any.
    pub expected: Option<u64>,
}

/// The outcome of a [`KeyChange`]: the key's new version, which is 0 after a deletion.
pub type KeyChangeResult = Result<u64, LocalMetadataError>;

/// A metadata store. Every change is synced when the call returns.
pub trait LocalMetadataStore: Send {
    /// Returns the value and version of `key`, or `None` if the key does not exist.
    fn get(&self, key: &str) -> Result<Option<VersionedValue>, LocalMetadataError>;

    /// Returns all keys that start with `prefix`, in byte order, with their values.
    fn list(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError>;

    /// Like [`list`](Self::list), but the values may be empty.
    fn list_keys(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        self.list(prefix)
    }

    /// Sets a key and returns its new version. If `expected` is given, the key must have that
    /// version (or not exist, for `Some(0)`); otherwise the error is `Conflict`. With `None` the
    /// write is unconditional.
    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        expected: Option<u64>,
    ) -> Result<u64, LocalMetadataError>;

    /// Deletes a key. Returns `Conflict` if `expected` is given and differs from the key's version,
    /// and `Absent` if the key does not exist.
    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), LocalMetadataError>;

    /// Makes as many of the changes as fit into one commit, in order and at least one, and returns
    /// their outcomes. A change that is refused does not affect the others. After a storage
    /// failure, all are rolled back.
    fn change_all(
        &mut self,
        changes: &[KeyChange<'_>],
    ) -> Result<Vec<KeyChangeResult>, LocalMetadataError> {
        let outcomes = changes.iter().map(|it| match it.value {
            Some(value) => self.put(it.key, value.clone(), it.expected),
            None => self.delete(it.key, it.expected).map(|()| 0),
        });
        Ok(outcomes.collect())
    }

    /// Allocates a new epoch number for opening a shard's log, starting at 1 and higher than all
    /// earlier ones. The number is synced before it is returned.
    fn new_epoch(&mut self) -> Result<u64, LocalMetadataError>;

    /// Makes the store usable again after a storage failure, and rolls back the failed change.
    /// Returns `Ok` if the store accepts writes.
    fn recover(&mut self) -> Result<(), LocalMetadataError> {
        Ok(())
    }
}

fn check_size(key: &str, value: &[u8]) -> Result<(), LocalMetadataError> {
    let short = || key.chars().take(80).collect();
    if key.len() > KEY_LEN_MAX {
        return Err(LocalMetadataError::TooLarge {
            key: short(),
            bytes: key.len(),
            max: KEY_LEN_MAX,
        });
    }
    if value.len() > VALUE_LEN_MAX {
        return Err(LocalMetadataError::TooLarge {
            key: short(),
            bytes: value.len(),
            max: VALUE_LEN_MAX,
        });
    }
    Ok(())
}

/// Returns `Conflict` if a version is expected and the key's actual version `found` differs from
/// it.
fn check_version(key: &str, found: u64, expected: Option<u64>) -> Result<(), LocalMetadataError> {
    match expected {
        Some(expected) if expected != found => Err(LocalMetadataError::Conflict {
            key: key.into(),
            expected,
            found,
        }),
        _ => Ok(()),
    }
}

/// An in-memory metadata store, for tests and the simulator.
#[derive(Debug, Clone, Default)]
pub struct MemoryMetadataStore {
    entries: BTreeMap<String, VersionedValue>,
    revision: u64,
    epoch: u64,
}

impl MemoryMetadataStore {
    fn version(&self, key: &str) -> u64 {
        self.entries.get(key).map_or(0, |e| e.version)
    }
}

impl LocalMetadataStore for MemoryMetadataStore {
    fn get(&self, key: &str) -> Result<Option<VersionedValue>, LocalMetadataError> {
        Ok(self.entries.get(key).cloned())
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        let from = self
            .entries
            .range(prefix.to_owned()..)
            .take_while(|(k, _)| k.starts_with(prefix));
        Ok(from.map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        expected: Option<u64>,
    ) -> Result<u64, LocalMetadataError> {
        check_size(key, &value)?;
        check_version(key, self.version(key), expected)?;
        self.revision += 1;
        let version = self.revision;
        self.entries
            .insert(key.into(), VersionedValue { value, version });
        Ok(version)
    }

    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), LocalMetadataError> {
        check_version(key, self.version(key), expected)?;
        self.entries
            .remove(key)
            .map(drop)
            .ok_or_else(|| LocalMetadataError::Absent(key.into()))
    }

    fn new_epoch(&mut self) -> Result<u64, LocalMetadataError> {
        self.epoch += 1;
        Ok(self.epoch)
    }
}
