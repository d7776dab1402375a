//! Implements [`ReadOnlyShardStorage`] for the snapshot of a running log.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use vela_backup::format::{BackupFileEntry, CHECKPOINT, ShardBackupSnapshot};
use vela_log::sorted::ShardFileId;
use vela_log::stored::{ReadOnlyShardStorage, SalvagedBytes, StoredLogSegmentList};
use vela_log::wal::{Checkpoint, WalError};

use super::checkpoints;
use super::mirror::LogBackupTracker;
use super::stored::{inventory_of, nothing};

/// The snapshot of a shard that a backup round reads. Its async methods block on disk IO, and
/// return `Poll::Pending` only for offloaded files.
///
/// A file is kept on disk until it is uploaded or the snapshot is released; later reads may fail.
/// Disk errors are returned as errors, so that no zero-filled data gets into a backup. The
/// checkpoint can also be read as the file [`CHECKPOINT`].
#[derive(Debug)]
pub struct ShardSnapshotReader {
    mirror: Arc<LogBackupTracker>,
    shard: ShardBackupSnapshot,
    /// File sizes, computed lazily because finding the end of a segment written before the log was
    /// last opened requires a scan.
    sizes: BTreeMap<ShardFileId, OnceLock<Result<u64, WalError>>>,
    inventory: OnceLock<StoredLogSegmentList>,
}

impl ShardSnapshotReader {
    /// Wraps the snapshot that [`LogBackupTracker::snapshot`] has just returned.
    pub fn new(mirror: Arc<LogBackupTracker>, shard: ShardBackupSnapshot) -> Self {
        let sizes = shard
            .files
            .iter()
            .map(|it| (ShardFileId(it.id), OnceLock::new()));
        Self {
            mirror,
            sizes: sizes.collect(),
            shard,
            inventory: OnceLock::new(),
        }
    }

    fn length(&self, id: ShardFileId) -> Option<Result<u64, WalError>> {
        let index = self.shard.files.binary_search_by_key(&id.0, |it| it.id);
        let file = self.shard.files.get(index.ok()?)?;
        let size = self.sizes.get(&id)?.get_or_init(|| match file.bytes() {
            0 => self.mirror.length(file),
            offloaded => Ok(offloaded),
        });
        Some(size.clone())
    }
}

impl ReadOnlyShardStorage for ShardSnapshotReader {
    fn inventory(&self) -> &StoredLogSegmentList {
        // Use 0 if a segment's size cannot be determined. Reading that segment returns the error.
        let size = |it: &BackupFileEntry| {
            self.length(ShardFileId(it.id))
                .and_then(Result::ok)
                .unwrap_or(0)
        };
        self.inventory.get_or_init(|| {
            inventory_of(self.mirror.shard, &self.shard, size).unwrap_or_else(|error| {
                StoredLogSegmentList {
                    damage: vec![error.to_string()],
                    ..StoredLogSegmentList::default()
                }
            })
        })
    }

    fn name(&self, file: ShardFileId) -> String {
        format!("{}/{file}", self.mirror.dir.display())
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        let raw = self.read(ShardFileId(CHECKPOINT), 0, usize::MAX).await?;
        Ok(checkpoints::decode(raw.bytes, self.mirror.shard))
    }

    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError> {
        let files = self.sizes.keys().copied();
        Ok(files.filter(|it| it.as_part().is_some()).collect())
    }

    async fn size(&self, file: ShardFileId) -> Result<Option<u64>, WalError> {
        self.length(file).transpose()
    }

    async fn read(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError> {
        let Some(size) = self.size(file).await? else {
            return Ok(nothing("the snapshot has no such file"));
        };
        let range = offset..offset.saturating_add(len as u64).min(size);
        let bytes = if range.is_empty() {
            Bytes::new()
        } else if let Some(remote) = self.mirror.read_remote(file, range.clone()) {
            remote.await?
        } else {
            self.mirror.read(file.0, range)?
        };
        Ok(SalvagedBytes {
            bytes,
            damage: None,
        })
    }
}
