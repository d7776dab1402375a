//! Implements [`StoredShard`] for the snapshot of a running log.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use vela_backup::format::{CHECKPOINT, File, Shard};
use vela_log::sorted::FileId;
use vela_log::stored::{Inventory, Salvaged, StoredShard};
use vela_log::wal::{Checkpoint, WalError};

use super::checkpoints;
use super::mirror::Mirror;
use super::stored::{inventory_of, nothing};

/// The snapshot of a shard that a backup round reads. Its async methods block on disk IO, and
/// return `Pending` only for offloaded files.
///
/// A file is pinned until it is uploaded or the snapshot is released; later reads may fail. Disk
/// errors are returned as errors, so that no zero-filled data gets into a backup. The checkpoint
/// can also be read as the file [`CHECKPOINT`].
#[derive(Debug)]
pub struct StoredSnapshot {
    mirror: Arc<Mirror>,
    shard: Shard,
    /// File sizes, computed lazily because finding the end of a segment from an earlier epoch
    /// requires a scan.
    sizes: BTreeMap<FileId, OnceLock<Result<u64, WalError>>>,
    inventory: OnceLock<Inventory>,
}

impl StoredSnapshot {
    /// Wraps the snapshot that [`Mirror::snapshot`] has just returned.
    pub fn new(mirror: Arc<Mirror>, shard: Shard) -> Self {
        let sizes = shard
            .files
            .iter()
            .map(|it| (FileId(it.id), OnceLock::new()));
        Self {
            mirror,
            sizes: sizes.collect(),
            shard,
            inventory: OnceLock::new(),
        }
    }

    fn length(&self, id: FileId) -> Option<Result<u64, WalError>> {
        let index = self.shard.files.binary_search_by_key(&id.0, |it| it.id);
        let file = self.shard.files.get(index.ok()?)?;
        let size = self.sizes.get(&id)?.get_or_init(|| match file.bytes() {
            0 => self.mirror.length(file),
            offloaded => Ok(offloaded),
        });
        Some(size.clone())
    }
}

impl StoredShard for StoredSnapshot {
    fn inventory(&self) -> &Inventory {
        // Use 0 if a segment's size cannot be determined. Reading that segment returns the error.
        let size = |it: &File| self.length(FileId(it.id)).and_then(Result::ok).unwrap_or(0);
        self.inventory.get_or_init(|| {
            inventory_of(self.mirror.shard, &self.shard, size).unwrap_or_else(|error| Inventory {
                damage: vec![error.to_string()],
                ..Inventory::default()
            })
        })
    }

    fn name(&self, file: FileId) -> String {
        format!("{}/{file}", self.mirror.dir.display())
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        let raw = self.read(FileId(CHECKPOINT), 0, usize::MAX).await?;
        Ok(checkpoints::decode(raw.bytes, self.mirror.shard))
    }

    async fn table_files(&self) -> Result<Vec<FileId>, WalError> {
        let files = self.sizes.keys().copied();
        Ok(files.filter(|it| it.as_part().is_some()).collect())
    }

    async fn size(&self, file: FileId) -> Result<Option<u64>, WalError> {
        self.length(file).transpose()
    }

    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Salvaged, WalError> {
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
        Ok(Salvaged {
            bytes,
            damage: None,
        })
    }
}
