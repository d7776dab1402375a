//! Settings of the embedded log.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::{DiskThreads, Mirror, Neighbours, need};
use vela_log::block::{PAGE, padded};
use vela_log::wal::Wake;

/// When a block counts as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMode {
    /// When it is on the device: written and synced. Survives loss of power.
    Always,
    /// When it is written; synced every so often. Survives `kill -9`; loss of power may take the last interval.
    Interval(Duration),
    /// When it is written. Survives `kill -9`, not loss of power.
    Never,
}

/// An operation that a disk thread is about to do, for [`Faults`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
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
    /// Read a range of a segment or of a table for a cold read, a sort or a merge.
    ReadRange,
    /// Write a part of a table.
    WriteSorted,
    /// Make a new segment file.
    NewSegment,
    /// Fill a slice of a new segment file with zeros.
    Zero,
    /// Open a segment file for writing and give it its name.
    UseSegment,
    /// Make a spare of a dropped segment.
    Recycle,
    /// A step of removing a file.
    Remove,
    /// Sync a segment whose writes were not synced.
    Sync,
    /// Sync any other file or directory of the log.
    Flush,
    /// Write a checkpoint.
    Checkpoint,
    /// Write the manifest.
    Manifest,
}

/// Makes operations fail, for tests of what happens then.
pub trait Faults: Send + Sync {
    /// Called before an operation. An error is treated as the operation's own.
    fn before(&self, operation: Operation) -> io::Result<()>;

    /// The free space to assume, in bytes; `None`: what the file system reports.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

/// An unpredictable number.
pub fn random_nonce() -> u64 {
    // The standard library keys each `RandomState` from getrandom(2).
    RandomState::new().hash_one(0)
}

/// Settings of a [`FileWal`](super::FileWal).
#[derive(Clone)]
pub struct FileOptions {
    /// Size of a segment file in bytes; rounded up to whole pages, at least 8192.
    pub segment_bytes: usize,
    /// Budget of blocks that are submitted and not committed, in bytes.
    pub uncommitted_bytes_max: usize,
    /// Reads that may wait.
    pub reads_max: usize,
    /// The most bytes of dropped segments that are kept as spares. Within that, a shard keeps as many as it has opened
    /// recently, and at least two.
    pub spares_bytes_max: u64,
    /// The time after which an opened segment counts half as much towards that number.
    pub spares_half_life: Duration,
    /// Bytes that whole segments leave free on the disk, for what has to be written before segments can be dropped.
    pub headroom: u64,
    /// A log that has written large blocks within this time gets new segments that are not zeroed.
    pub streaming_within: Duration,
    /// Bytes of a file that are removed in one step.
    pub remove_step: u64,
    /// The pause after each step, in which the disk serves other work.
    pub remove_pause: Duration,
    /// When a block counts as committed.
    pub sync: SyncMode,
    /// The nonce in the headers of this epoch's segments and blocks. Use [`random_nonce`] wherever clients supply the
    /// messages.
    pub nonce: u64,
    /// How long closing waits for writes and for other jobs, which a slow disk may hold up.
    pub close_wait: Duration,
    /// Leave writes to the log's caller ([`Wal::take_writes`](vela_log::wal::Wal::take_writes)).
    pub hand_out: bool,
    /// The shards on the same disk.
    pub neighbours: Arc<Neighbours>,
    /// The disk threads of the log's core. `None`: the log starts its own.
    pub threads: Option<Arc<DiskThreads>>,
    /// Called when there is an event to poll, or more blocks are synced.
    pub wake: Option<Wake>,
    /// What the log shares with its backup, if it has one.
    pub mirror: Option<Arc<Mirror>>,
    /// Failures to inject, for tests.
    pub faults: Option<Arc<dyn Faults>>,
}

impl Default for FileOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            uncommitted_bytes_max: 32 << 20,
            reads_max: 256,
            spares_bytes_max: 2 << 30,
            // Ledgers are rolled, and so dropped, every ten minutes at the earliest by default.
            spares_half_life: Duration::from_secs(300),
            headroom: 0,
            streaming_within: Duration::from_secs(2),
            remove_step: 4 << 20,
            remove_pause: Duration::from_millis(20),
            sync: SyncMode::Always,
            nonce: 0,
            close_wait: Duration::from_secs(1),
            hand_out: false,
            neighbours: Arc::new(Neighbours::new(0)),
            threads: None,
            wake: None,
            mirror: None,
            faults: None,
        }
    }
}

impl FileOptions {
    /// Size of a segment file, bytes.
    pub(super) fn segment_len(&self) -> u64 {
        padded(self.segment_bytes).max(2 * PAGE) as u64
    }

    /// Spares to keep at most.
    pub(super) fn spares_max(&self) -> usize {
        need::spares_max(self.spares_bytes_max, self.segment_len())
    }
}

impl std::fmt::Debug for FileOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileOptions")
            .field("segment_bytes", &self.segment_bytes)
            .field("uncommitted_bytes_max", &self.uncommitted_bytes_max)
            .field("sync", &self.sync)
            .finish_non_exhaustive()
    }
}
