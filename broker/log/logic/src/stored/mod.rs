//! Read-only access to a stored shard, for the commands that check, repair or copy it.
//!
//! A data directory, a restore point and a cluster store the same blocks and tables in different
//! layouts. Each implements [`ReadOnlyShardStorage`], which returns whatever bytes survive. [`SegmentScanner`] finds
//! the records in those bytes despite damage, whereas [`recover`], [`VerifiedBlockReader`] and [`StrictReadOnlyFileSystem`] fail
//! at the first damage.

mod intact;
mod live;
mod packed;
pub mod rows;
mod scan;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub use self::intact::{StrictReadOnlyFileSystem, VerifiedBlockReader, recover, recover_counting};
pub use self::live::LiveWalSegmentReader;
pub use self::scan::{ScannedWalBlocks, SegmentScanner, header_in};
use crate::sorted::{ShardFileId, SortedTableList};
use crate::wal::{Checkpoint, TruncatedLogTailInfo, WalError};

/// Read-only access to the checkpoint, segments and table files of a shard, as of one block.
///
/// An error means that the data's state is unknown, as after a failed request. Data that is known
/// to be lost is never reported as an error, and a repair may discard it. An implementation must
/// therefore protect its files from deletion while it exists, or fail once it no longer can.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait ReadOnlyShardStorage {
    /// Returns the list of segments and the damage found when the shard was opened.
    fn inventory(&self) -> &StoredLogSegmentList;

    /// Returns a human-readable name for a file.
    fn name(&self, file: ShardFileId) -> String;

    /// Returns the newest checkpoint that is intact and can be decoded.
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError>;

    /// Lists all existing index and data files of sorted tables and all catalogs (files of idle
    /// topic states) by ascending id, whether or not the log references them.
    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError>;

    /// The size of a file in bytes; `None` if it is missing.
    async fn size(&self, file: ShardFileId) -> Result<Option<u64>, WalError>;

    /// Reads `len` bytes at `offset`, or fewer at the end of the file. A missing file reads as
    /// empty and damaged.
    async fn read(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError>;

    /// Returns a description of each problem with the bucket objects that store a file. A broker
    /// cannot read such a file, even if all its records are intact.
    async fn verify(&self, _file: ShardFileId) -> Result<Vec<String>, WalError> {
        Ok(Vec::new())
    }

    /// Passes the sorted tables found by a log replay to an implementation that has no other record
    /// of their file sizes.
    fn learn_sizes(&self, _tables: &SortedTableList) {
        // Nothing to do by default: a data directory and a restore point already know their file
        // sizes.
    }
}

/// The bytes read from a possibly damaged range of a file.
#[derive(Clone, Debug, Default)]
pub struct SalvagedBytes {
    /// The bytes read. Damaged parts are zeros or unverified data.
    pub bytes: Bytes,
    /// A description of any part of the range that the disk or the bucket has lost.
    pub damage: Option<String>,
}

/// The segments that make up a stored shard's log, and the damage found when opening it.
#[derive(Clone, Debug, Default)]
pub struct StoredLogSegmentList {
    /// The shard's number.
    pub shard: u32,
    /// A human-readable name or location of the shard.
    pub name: String,
    /// The non-empty segments, in order.
    pub spans: Vec<SegmentBlockRange>,
    /// Log segments that are recorded as deleted but whose files still exist. They are only
    /// searched for copies of lost entries.
    pub retired: Vec<SegmentBlockRange>,
    /// The highest log epoch that any of the shard's files mentions, or 0 if no log is left.
    pub epoch: u64,
    /// The highest block number that is known to have been written.
    pub proven: u64,
    /// The highest number of a log block that may have been deleted on purpose, as no longer
    /// needed.
    pub dropped_upto: u64,
    /// Whether an unknown number of blocks is lost from the end of the log.
    pub end_lost: bool,
    /// Ids of the segments that a repair replaces even if their blocks are intact.
    pub bad_segments: Vec<u64>,
    /// Descriptions of problems that affect whole files, one sentence each.
    pub damage: Vec<String>,
    /// The incomplete write at the end of the log, which the next start truncates.
    pub torn: Option<TruncatedLogTailInfo>,
}

/// How the blocks of a segment are laid out.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SegmentBlockLayout {
    /// After a header of one page, each block takes whole pages. The file may have stale blocks of an earlier use.
    Padded {
        /// The log epoch in the headers of the blocks that belong to this segment.
        epoch: u64,
        /// The random number (nonce) in the headers of the blocks that belong to this segment.
        nonce: u64,
        /// Whether the segment is offloaded. A broker then reads it only through sorted tables, so
        /// those must cover all its retained entries.
        is_offloaded: bool,
    },
    /// The blocks follow each other from byte 0, without padding.
    Packed,
}

/// A log segment and the range of blocks expected in it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SegmentBlockRange {
    /// The id of the segment.
    pub id: u64,
    /// The number of the segment's first block.
    pub first_seq: u64,
    /// Upper bound on the numbers of the segment's blocks.
    pub last_seq: u64,
    /// Size of the segment file, in bytes.
    pub bytes: u64,
    /// Whether all blocks up to `last_seq` must be present.
    pub complete: bool,
    /// The number of valid payload bytes in block `last_seq`, if recovery truncated that block as
    /// an incomplete final write.
    pub cut: Option<u32>,
    /// The layout of the segment's blocks.
    pub framing: SegmentBlockLayout,
}

impl SegmentBlockRange {
    /// Describes a log segment of a cluster's shard. Its blocks are unpadded, and its id is the
    /// number of its first block.
    pub fn packed(first_seq: u64, last_seq: u64, bytes: u64) -> Self {
        Self {
            id: first_seq,
            first_seq,
            last_seq,
            bytes,
            complete: true,
            cut: None,
            framing: SegmentBlockLayout::Packed,
        }
    }

    /// Returns the id of the segment's file.
    pub fn file(&self) -> ShardFileId {
        ShardFileId::segment(self.id)
    }

    /// Returns the range of block numbers that the segment may contain.
    pub fn seqs(&self) -> RangeInclusive<u64> {
        self.first_seq..=self.last_seq
    }
}
