//! The condition of a shard's log, for health checks and metrics.

use super::CommitLog;
use crate::message::StaticServerError;
use vela_log::wal::{DiskSpaceState, WalError};

/// Whether a shard takes writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ShardHealth {
    /// The shard takes all writes.
    Writable,
    /// The disk is nearly full. The shard rejects publishes, and still accepts writes that free
    /// space.
    ShortOfRoom,
    /// Writes are blocked until disk space is available.
    DiskFull,
    /// Writes are blocked until file descriptors or memory are available.
    Exhausted,
    /// The shard takes no writes until the broker is restarted.
    Failed,
    /// The shard takes no writes until its log is repaired.
    Damaged,
}

impl ShardHealth {
    /// Whether publishes are refused because of a full disk.
    pub fn lacks_room(self) -> bool {
        matches!(self, Self::ShortOfRoom | Self::DiskFull)
    }
}

/// The health and storage statistics of one shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardStats {
    /// The shard's number, as used in the data directory.
    pub number: u32,
    /// Whether the shard accepts writes.
    pub state: ShardHealth,
    /// Total size of the segment files of the shard's write-ahead log, in bytes.
    pub segment_bytes: u64,
    /// Statistics of the shard's on-disk tables of older entries.
    pub tables: SortedTableStats,
}

/// Statistics of a shard's sorted on-disk tables of older entries, and of the pending background
/// jobs that build and merge those tables.
#[derive(Clone, Copy, Debug, Default)]
pub struct SortedTableStats {
    /// The number of sorted tables, which store the shard's older entries on disk.
    pub tables: u64,
    /// Total size of the sorted tables' index files and data files, in bytes.
    pub file_bytes: u64,
    /// Bytes of the write-ahead log that will be rewritten as sorted tables unless they are
    /// consumed first, plus the bytes that the running merge of such tables writes.
    pub pending_bytes: u64,
    /// Number of extents (a topic's consecutive entries in one log block) in the in-memory entry
    /// index.
    pub index_extents: u64,
}

impl CommitLog {
    pub(crate) fn stats(&self, tables: SortedTableStats) -> ShardStats {
        let state = match &self.failure {
            None if self.is_disk_space_low() => ShardHealth::ShortOfRoom,
            None => ShardHealth::Writable,
            Some(WalError::Full(_)) => ShardHealth::DiskFull,
            Some(WalError::Exhausted(_)) => ShardHealth::Exhausted,
            Some(WalError::Corrupt { .. }) => ShardHealth::Damaged,
            Some(_) => ShardHealth::Failed,
        };
        ShardStats {
            number: self.number,
            state,
            segment_bytes: self.log.segment_bytes(),
            tables,
        }
    }

    /// Returns the reason why the result of topic compaction cannot be written, if any. Compaction
    /// frees space, so it may run when disk space is low.
    pub(crate) fn compaction_refusal(&self) -> Option<StaticServerError> {
        self.refusal()
            .filter(|_| self.is_stuck() || self.space != DiskSpaceState::Low)
    }
}
