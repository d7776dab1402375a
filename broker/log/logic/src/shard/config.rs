//! The sizes of a shard.

use crate::block::{BLOCK_LEN_MAX, FRAME_LEN, HEADER_LEN, padded};
use crate::record::SEQUENCED_HEAD;

/// Records other than entries may have this many bytes, however small the largest entry is. The properties of a topic
/// are 1 MiB at most, and the record of one ACK is less.
pub(super) const RECORD_MAX: usize = 2 << 20;

/// Sizes of a shard, in bytes unless they are counts.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct ShardConfig {
    /// A block is sealed at this size. A record larger than that gets a block of its own.
    pub block_bytes: usize,
    /// Size of a segment of the write-ahead log.
    pub segment_bytes: usize,
    /// The largest entry. Other records may be as large, and 2 MiB in any case.
    pub max_entry: usize,
    /// Memory of uncommitted blocks at which the shard is full.
    pub budget_bytes: usize,
    /// Memory for committed blocks.
    pub cache_bytes: usize,
    /// What that may grow by while blocks have to be read back again and again.
    pub cache_growth: usize,
    /// Memory for entries that were read without their blocks.
    pub cold_bytes: usize,
    /// Memory for the [outlines](crate::ranges) of blocks. With 0, only whole blocks are read.
    pub outline_bytes: usize,
    /// Extents of the index in memory at which publishes wait for a sort. Sorting begins at half as many.
    pub extents: usize,
    /// Memory in which a sort gathers entries.
    pub sort_bytes: usize,
    /// Idle memory kept for the next blocks, by all shards that share their buffers.
    pub pool_bytes: usize,
    /// Blocks being written at once, whatever the window.
    pub in_flight: usize,
    /// If not 0, a block that is not full is sealed at most once between two multiples of so many milliseconds on the wall
    /// clock. The log is written on that beat, so more blocks would not be committed sooner.
    pub beat_ms: u64,
}

impl ShardConfig {
    /// The largest block, padding included, bytes.
    pub fn block_len_max(&self) -> usize {
        let record = self.max_entry.max(RECORD_MAX);
        let alone = record.saturating_add(SEQUENCED_HEAD + HEADER_LEN + FRAME_LEN);
        padded(alone.min(BLOCK_LEN_MAX)).max(self.block_bytes)
    }

    /// The most bytes of blocks that are written at once, which the write-ahead log has to accept.
    pub fn in_flight_bytes_max(&self) -> usize {
        super::WRITE_WINDOW_MAX.max(self.in_flight * self.block_len_max())
    }
}

impl Default for ShardConfig {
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
