//! Exposes one segment of a running shard as a stored shard, so that a broker can salvage a damaged
//! segment in the same way as a repair.

use super::{
    ReadOnlyShardStorage, SalvagedBytes, SegmentBlockRange, SegmentScanner, StoredLogSegmentList,
};
use crate::sorted::{ShardFileId, ShardFileSystem};
use crate::wal::{Checkpoint, WalError};

/// One segment of a running shard, read through a `ShardFileSystem` that returns damaged bytes unchanged.
pub struct LiveWalSegmentReader<'a, D> {
    disk: &'a D,
    span: SegmentBlockRange,
    inventory: StoredLogSegmentList,
}

impl<'a, D: ShardFileSystem> LiveWalSegmentReader<'a, D> {
    /// Wraps the log segment `span` of the shard on `disk`. A segment with unpadded blocks has no
    /// file header, so the random number (nonce) that identifies its blocks is taken from the
    /// shard's other segments in `others` if necessary.
    pub fn new(
        disk: &'a D,
        span: SegmentBlockRange,
        others: impl IntoIterator<Item = SegmentBlockRange>,
    ) -> Self {
        let inventory = StoredLogSegmentList {
            shard: disk.shard(),
            spans: others.into_iter().collect(),
            epoch: u64::MAX,
            ..StoredLogSegmentList::default()
        };
        Self {
            disk,
            span,
            inventory,
        }
    }

    /// Returns a scan of the segment's blocks, starting at block number `from`.
    pub fn scan(&self, from: u64) -> SegmentScanner<'_, Self> {
        SegmentScanner::new(self, self.span, from)
    }
}

impl<D: ShardFileSystem> ReadOnlyShardStorage for LiveWalSegmentReader<'_, D> {
    fn inventory(&self) -> &StoredLogSegmentList {
        &self.inventory
    }

    fn name(&self, file: ShardFileId) -> String {
        file.to_string()
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        Ok(None)
    }

    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError> {
        Ok(Vec::new())
    }

    async fn size(&self, file: ShardFileId) -> Result<Option<u64>, WalError> {
        Ok((file == self.span.file()).then_some(self.span.bytes))
    }

    async fn read(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError> {
        match self.disk.read(file, offset, len).await {
            Ok(bytes) => Ok(SalvagedBytes {
                bytes,
                damage: None,
            }),
            Err(WalError::Corrupt { what, .. }) => Ok(SalvagedBytes {
                damage: Some(what),
                ..SalvagedBytes::default()
            }),
            Err(error) => Err(error),
        }
    }
}
