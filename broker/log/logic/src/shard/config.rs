//! Size and memory limits of a shard's log.

use crate::block::{BLOCK_LEN_MAX, FRAME_LEN, HEADER_LEN, padded};
use crate::record::SEQUENCED_HEAD;

/// Size in bytes that is always allowed for records other than entries, however small the maximum
/// entry size is. A topic's properties take at most 1 MiB, and the record of one ACK takes less.
pub(super) const RECORD_MAX: usize = 2 << 20;

/// Size and memory limits of a shard's log. Values are in bytes unless they are counts.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct ShardLogConfig {
    /// A log block takes no more records once it reaches this size. A record larger than that gets
    /// a block of its own.
    pub block_bytes: usize,
    /// Size of a segment of the write-ahead log.
    pub segment_bytes: usize,
    /// Maximum entry size. Other log records may be as large as this, or 2 MiB if that is more.
    pub max_entry: usize,
    /// Memory budget for uncommitted blocks. Publishes wait once it is reached.
    pub budget_bytes: usize,
    /// Size of the cache of committed blocks.
    pub cache_bytes: usize,
    /// Maximum extra size of the block cache while the same blocks are read from disk repeatedly.
    pub cache_growth: usize,
    /// Size of the cache for entries that were read from sorted tables or from parts of log blocks
    /// rather than as whole blocks.
    pub cold_bytes: usize,
    /// Memory for remembering each topic's [byte ranges](crate::ranges) in recent log blocks. With
    /// 0, only whole blocks are read.
    pub outline_bytes: usize,
    /// Number of items in the in-memory entry index (about one per topic and log block) at which
    /// publishes wait for a background job to move items into an on-disk sorted table. Such jobs
    /// start at half this number.
    pub extents: usize,
    /// Size of the buffer in which a background job collects entries to write them into a sorted
    /// table.
    pub sort_bytes: usize,
    /// Maximum total size of the idle block buffers kept for reuse, across all shards that share a
    /// buffer pool.
    pub pool_bytes: usize,
    /// Number of block writes that may always be in flight, regardless of the limit on their total
    /// size.
    pub in_flight: usize,
    /// The interval in milliseconds at which the log is written, or 0 to write without delay. A
    /// block that is not full is finished at most once per wall-clock multiple of this interval,
    /// because more blocks would not commit sooner.
    pub beat_ms: u64,
}

impl ShardLogConfig {
    /// Returns the maximum size of a block including padding, in bytes.
    pub fn block_len_max(&self) -> usize {
        let record = self.max_entry.max(RECORD_MAX);
        let alone = record.saturating_add(SEQUENCED_HEAD + HEADER_LEN + FRAME_LEN);
        padded(alone.min(BLOCK_LEN_MAX)).max(self.block_bytes)
    }

    /// Returns the maximum total size of the block writes in flight, which the write-ahead log must
    /// be able to accept.
    pub fn in_flight_bytes_max(&self) -> usize {
        super::WRITE_WINDOW_MAX.max(self.in_flight * self.block_len_max())
    }
}

impl Default for ShardLogConfig {
    fn default() -> Self {
        Self {
            block_bytes: 1 << 20,
            segment_bytes: 64 << 20,
            max_entry: (5 << 20) + 10_240,
            budget_bytes: 64 << 20,
            cache_bytes: 64 << 20,
            cache_growth: 0,
            cold_bytes: 32 << 20,
            outline_bytes: 0,
            extents: 1 << 20,
            sort_bytes: 16 << 20,
            pool_bytes: 16 << 20,
            in_flight: 2,
            beat_ms: 0,
        }
    }
}
