//! The backup's view of a running broker: snapshots of its data directory, and access to its files.

use std::ops::Range;

use bytes::Bytes;
use vela_base::format::Format;

use crate::format::{BackupFileEntry, MetadataStoreBackup, ShardBackupSnapshot};
use crate::{BucketStatus, ObjectStoreError};

/// A point-in-time snapshot of a data directory.
#[derive(Debug)]
pub struct DataDirSnapshot {
    /// The files of each shard, or the error that made the shard unreadable. Only offloaded files have their `runs` (the objects that store
    /// them) filled in.
    pub shards: Vec<Result<ShardBackupSnapshot, ObjectStoreError>>,
    /// A counter that changes whenever the contents of the metadata store change.
    pub metadata_version: u64,
    /// The contents of the metadata store, read after the shards, and the upper bound of the ledger
    /// ids reserved there. `None` if the backup already has this version of the metadata.
    pub metadata: Option<(MetadataStoreBackup, u64)>,
    /// The storage format version of the data directory, read after everything else.
    pub format: Format,
}

/// The interface through which the backup reads a running broker's data.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait BackupSource {
    /// Takes a snapshot of all synced data. The snapshot's files stay readable until they are uploaded or the snapshot
    /// is released.
    async fn snapshot(
        &self,
        known_metadata: Option<u64>,
    ) -> Result<DataDirSnapshot, ObjectStoreError>;

    /// Returns the size in bytes of a file in the current backup snapshot.
    async fn length(&self, shard: u32, file: &BackupFileEntry) -> Result<u64, ObjectStoreError>;

    /// Reads exactly the bytes in `range` from a file in the current backup snapshot.
    async fn read(
        &self,
        shard: u32,
        file: u64,
        range: Range<u64>,
    ) -> Result<Bytes, ObjectStoreError>;

    /// Notifies the broker that a file has been uploaded. The file's objects stay in the bucket as long as every new
    /// snapshot includes the file.
    fn uploaded(&self, shard: u32, file: &BackupFileEntry);

    /// Returns the files (shard, file id) that have failed [`BackupFencingToken::verify`] since the last call.
    ///
    /// [`BackupFencingToken::verify`]: crate::BackupFencingToken::verify
    fn take_unverified(&self) -> Vec<(u32, u64)>;

    /// Notifies the broker that the bucket has lost part of a file. The file is uploaded again if it is still on disk.
    fn lost(&self, shard: u32, file: u64);

    /// Releases the current backup snapshot, so that its files may be deleted from the disk.
    fn release(&self);

    /// Sleeps for `ms` milliseconds. Returns early if a backup round is requested or the broker has stopped.
    async fn wait(&self, ms: u64);

    /// Returns whether the shards' logs are closed, in which case the next backup snapshot is the
    /// final one.
    fn has_stopped(&self) -> bool;

    /// Applies `change` to the backup status that the broker reports.
    fn report(&self, change: impl FnOnce(&mut BucketStatus));
}
