//! One segment of a running shard, so that a broker finds in a damaged one what a repair would find.

use super::{Inventory, Salvaged, Scan, Span, StoredShard};
use crate::sorted::{Disk, FileId};
use crate::wal::{Checkpoint, WalError};

/// A segment on a disk that gives damaged bytes as they are.
pub struct LiveSegment<'a, D> {
    disk: &'a D,
    span: Span,
    inventory: Inventory,
}

impl<'a, D: Disk> LiveSegment<'a, D> {
    /// The segment `span` of the disk's shard. A packed one learns its nonce from the `others` if it has to.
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

    /// Its blocks from number `from` on.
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
