//! Exposes one segment of a running shard as a stored shard, so that a broker can salvage a damaged
//! segment in the same way as a repair.

use super::{Inventory, Salvaged, Scan, Span, StoredShard};
use crate::sorted::{Disk, FileId};
use crate::wal::{Checkpoint, WalError};

/// One segment of a running shard, read through a `Disk` that returns damaged bytes unchanged.
pub struct LiveSegment<'a, D> {
    disk: &'a D,
    span: Span,
    inventory: Inventory,
}

impl<'a, D: Disk> LiveSegment<'a, D> {
    /// Wraps the segment `span` of the disk's shard. For a packed (unpadded) segment, the nonce is
    /// taken from the `others` if necessary.
    pub fn new(disk: &'a D, span: Span, others: impl IntoIterator<Item = Span>) -> Self {
        let inventory = Inventory {
            shard: disk.shard(),
            spans: others.into_iter().collect(),
            epoch: u64::MAX,
            ..Inventory::default()
        };
        Self {
            disk,
            span,
            inventory,
        }
    }

    /// Returns a scan of the segment's blocks, starting at block number `from`.
    pub fn scan(&self, from: u64) -> Scan<'_, Self> {
        Scan::new(self, self.span, from)
    }
}

impl<D: Disk> StoredShard for LiveSegment<'_, D> {
    fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    fn name(&self, file: FileId) -> String {
        file.to_string()
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        Ok(None)
    }

    async fn table_files(&self) -> Result<Vec<FileId>, WalError> {
        Ok(Vec::new())
    }

    async fn size(&self, file: FileId) -> Result<Option<u64>, WalError> {
        Ok((file == self.span.file()).then_some(self.span.bytes))
    }

    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Salvaged, WalError> {
        match self.disk.read(file, offset, len).await {
            Ok(bytes) => Ok(Salvaged {
                bytes,
                damage: None,
            }),
            Err(WalError::Corrupt { what, .. }) => Ok(Salvaged {
                damage: Some(what),
                ..Salvaged::default()
            }),
            Err(error) => Err(error),
        }
    }
}
