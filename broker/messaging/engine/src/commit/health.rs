//! The condition of a shard's log, for health checks and metrics.

use super::CommitLog;
use crate::message::Refusal;
use vela_log::wal::{Space, WalError};

/// Whether a shard takes writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ShardHealth {
    /// The shard takes all writes.
    Writable,
    /// The disk is nearly full: it refuses publishes and writes what frees room.
    ShortOfRoom,
    /// Writes wait for room on the disk.
    DiskFull,
    /// Writes wait for open files or memory.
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

/// One shard of a core.
#[derive(Clone, Copy, Debug)]
pub struct ShardStats {
    /// Its number in the data directory.
    pub number: u32,
    /// Whether it takes writes.
    pub state: ShardHealth,
    /// The size of its segments, bytes.
    pub segment_bytes: u64,
    /// Its sorted entries.
    pub tables: TableStats,
}

/// The sorted entries of a shard, and the work that is pending.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableStats {
    /// The number of tables.
    pub tables: u64,
    /// Bytes of their indexes and sorted files.
    pub file_bytes: u64,
    /// Bytes of the log that will be sorted unless they are consumed first, and bytes that the running merge writes.
    pub pending_bytes: u64,
    /// Extents of the index in memory.
    pub index_extents: u64,
}

impl CommitLog {
    pub(crate) fn stats(&self, tables: TableStats) -> ShardStats {
        let state = match &self.failure {
            None if self.is_short_of_room() => ShardHealth::ShortOfRoom,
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

    /// Why no compacted view can be written. A compaction frees room, so like a merge it may use the headroom.
    pub(crate) fn compaction_refusal(&self) -> Option<Refusal> {
        self.refusal()
            .filter(|_| self.is_stuck() || self.space != Space::Low)
    }
}
