//! Settings of a shard's file-based write-ahead log.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::segment::SEGMENT_HEADER_LEN;
use super::{DiskThreads, LogBackupTracker, SmallDiskWriteTracker, need};
use vela_log::block::{BLOCK_LEN_MAX, PAGE, padded};
use vela_log::wal::WalWaker;

/// The durability that a block must reach to count as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// A block is committed once it is written and synced to the device. It survives a power loss.
    Always,
    /// A block is committed once it is written, and is synced periodically. It survives `kill -9`,
    /// but a power loss may lose the last interval.
    Interval(Duration),
    /// A block is committed once it is written. It survives `kill -9`, but not a power loss.
    Never,
}

/// A disk operation into which [`DiskFaultInjector`] can inject an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskOperation {
    /// Write block `seq`.
    Write {
        /// Number of the block.
        seq: u64,
    },
    /// Read block `seq`.
    Read {
        /// Number of the block.
        seq: u64,
    },
    /// Read a range of a log segment or sorted table file, to serve old entries or to build or
    /// merge sorted tables.
    ReadRange,
    /// Write a part of a sorted table file.
    WriteSorted,
    /// Make a new segment file.
    NewSegment,
    /// Fill a slice of a new segment file with zeros.
    Zero,
    /// Open a segment file for writing and rename it to its final name.
    UseSegment,
    /// Keep the file of a deleted log segment as a spare, for reuse.
    Recycle,
    /// Perform one step of the gradual removal of a file.
    Remove,
    /// Sync a segment whose writes were not synced.
    Sync,
    /// Sync any other file or directory of the log.
    Flush,
    /// Write a checkpoint.
    Checkpoint,
    /// Write the shard's manifest file.
    Manifest,
}

/// Fault injection hook that makes disk operations fail in tests.
pub trait DiskFaultInjector: Send + Sync {
    /// Called before each operation. A returned error is treated as if the operation had failed
    /// with it.
    fn before(&self, operation: DiskOperation) -> io::Result<()>;

    /// Returns the free disk space to simulate, in bytes, or `None` to use the file system's value.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// Returns an unpredictable random number for use as a nonce.
pub fn random_nonce() -> u64 {
    // The standard library keys each `RandomState` from getrandom(2).
    RandomState::new().hash_one(0)
}

/// Settings of a [`FileWal`](super::FileWal).
#[derive(Clone)]
pub struct FileWalOptions {
    /// Size of a segment file in bytes; rounded up to whole pages, at least 8192.
    pub segment_bytes: usize,
    /// Maximum total size of the submitted but uncommitted blocks, in bytes.
    pub uncommitted_bytes_max: usize,
    /// Maximum number of pending block reads.
    pub reads_max: usize,
    /// Maximum total size in bytes of obsolete log segment files that are kept for reuse. Within
    /// this limit a shard keeps as many as it has opened recently, and at least two.
    pub spares_bytes_max: u64,
    /// Half-life of the count of recently opened segments, which determines how many spare segment
    /// files are kept.
    pub spares_half_life: Duration,
    /// Disk space in bytes that new full-size log segment files must leave free, for the writes
    /// that are needed before old segments can be deleted.
    pub headroom: u64,
    /// If the log has written large blocks within this period, its new segment files are not filled
    /// with zeros in advance, which saves disk bandwidth.
    pub streaming_within: Duration,
    /// Number of bytes by which a file is truncated in each step of its gradual removal.
    pub remove_step: u64,
    /// The pause after each removal step, which lets the disk serve other requests.
    pub remove_pause: Duration,
    /// The durability that a block must reach to count as committed.
    pub sync: SyncMode,
    /// The random number in the headers of new segments and blocks, which keeps message bytes from
    /// passing as a header. Use [`random_nonce`] wherever clients supply the messages.
    pub nonce: u64,
    /// How long closing the log waits for pending writes and other jobs on a slow disk.
    pub close_wait: Duration,
    /// Whether the thread that uses the log performs block writes itself, instead of the disk
    /// threads; see [`Wal::take_writes`](vela_log::wal::Wal::take_writes).
    pub hand_out: bool,
    /// Tracks which shards on the same disk make small writes, so that a large write can be split
    /// instead of delaying them.
    pub neighbours: Arc<SmallDiskWriteTracker>,
    /// The threads that perform the log's blocking disk IO, shared with other logs. If `None`, the
    /// log starts its own threads.
    pub threads: Option<Arc<DiskThreads>>,
    /// Called when the log has an event to poll, or has synced more blocks.
    pub wake: Option<WalWaker>,
    /// The state that the log shares with the backup thread, if backups are enabled.
    pub mirror: Option<Arc<LogBackupTracker>>,
    /// Failures to inject, for tests.
    pub faults: Option<Arc<dyn DiskFaultInjector>>,
}

impl Default for FileWalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            uncommitted_bytes_max: 32 << 20,
            reads_max: 256,
            spares_bytes_max: 2 << 30,
            // By default, ledgers roll over (and can be dropped) at most every ten minutes.
            spares_half_life: Duration::from_secs(300),
            headroom: 0,
            streaming_within: Duration::from_secs(2),
            remove_step: 4 << 20,
            remove_pause: Duration::from_millis(20),
            sync: SyncMode::Always,
            nonce: 0,
            close_wait: Duration::from_secs(1),
            hand_out: false,
            neighbours: Arc::new(SmallDiskWriteTracker::new(0)),
            threads: None,
            wake: None,
            mirror: None,
            faults: None,
        }
    }
}

impl FileWalOptions {
    /// Size of a segment file, bytes.
    pub(super) fn segment_len(&self) -> u64 {
        padded(self.segment_bytes).max(2 * PAGE) as u64
    }

    /// Returns the size in bytes of the largest block that a log with these options accepts.
    pub fn block_len_max(&self) -> usize {
        let segment = self.segment_len() as usize - SEGMENT_HEADER_LEN;
        segment.min(self.uncommitted_bytes_max).min(BLOCK_LEN_MAX)
    }

    /// Returns the maximum number of spare segments to keep.
    pub(super) fn spares_max(&self) -> usize {
        need::spares_max(self.spares_bytes_max, self.segment_len())
    }
}

impl std::fmt::Debug for FileWalOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileOptions")
            .field("segment_bytes", &self.segment_bytes)
            .field("uncommitted_bytes_max", &self.uncommitted_bytes_max)
            .field("sync", &self.sync)
            .finish_non_exhaustive()
    }
}
