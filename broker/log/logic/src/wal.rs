//! The write-ahead log of one shard: a stream of numbered, group-committed blocks, identified by
//! `(epoch, shard)`.
//!
//! A [`Wal`] belongs to one core at a time and never blocks it. Disk threads do the work,
//! [`Wal::poll`] returns the results, and the [`WalWaker`] callback given at opening is called after
//! each result.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::REMEDY;
use super::block::Block;
use super::sorted::{BackgroundIoResult, BackgroundIoTask, ShardFileId, SortedTable};

/// Callback that wakes the thread that uses the log when [`Wal::poll`] has a new event or
/// [`Wal::synced`] has advanced. It may be called from any thread, must be cheap and must not
/// block.
pub type WalWaker = Arc<dyn Fn() + Send + Sync>;

/// An error of a write-ahead log. Every implementation maps its failures onto these variants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The log was ended permanently, or another owner of the shard has taken it over. Nothing more
    /// is committed through this handle.
    #[error("the log is sealed: a newer epoch owns this shard")]
    Fenced,
    /// An IO error left the outcome of recent operations unknown. The shard stops until the broker
    /// is restarted.
    #[error("the log is not available: {0}")]
    Unavailable(String),
    /// A bounded queue is full. Retry after the next events.
    #[error("the log has too much work in flight")]
    Backpressure,
    /// A block of that number was already submitted.
    #[error("the log already has a block of that number")]
    Exists,
    /// The block, segment or checkpoint does not exist (yet), or a block number was skipped.
    #[error("the log has no such block")]
    Absent,
    /// The block was deleted.
    #[error("the block was deleted from the log")]
    Trimmed,
    /// Committed data is damaged.
    #[error("{} is damaged{}: {what}. {REMEDY}", file.display(), place(*offset, *seq))]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// Byte offset of the damage in the file.
        offset: u64,
        /// The number of the block expected there, or 0 if the damage is not in a block.
        seq: u64,
        /// A description of the damage.
        what: String,
    },
    /// The block exceeds the log's maximum block size, so retrying cannot succeed.
    #[error(
        "a block of {bytes} bytes is larger than the log accepts ({max} bytes): raise the segment size or lower the message size"
    )]
    TooLarge {
        /// Size of the block including padding, in bytes.
        bytes: usize,
        /// The maximum block size of this log, in bytes.
        max: usize,
    },
    /// The device is full. Submitted blocks are kept, and are written once there is space.
    #[error("the disk is full: {0}. Free some space: writing resumes automatically")]
    Full(String),
    /// The system is out of file descriptors or memory, or interrupted a call; the disk is intact.
    /// As with [`WalError::Full`], submitted blocks are kept and written later. The message
    /// includes advice for the operator.
    #[error("the broker is short of a system resource: {0}")]
    Exhausted(String),
    /// An offloaded file cannot be read from the bucket at present.
    #[error("the bucket did not return {0}")]
    Bucket(String),
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

fn place(offset: u64, seq: u64) -> String {
    match (offset, seq) {
        // The damage affects the file as a whole, so there is no location to report.
        (0, 0) => String::new(),
        (_, 0) => format!(" at byte {offset}"),
        _ => format!(" at byte {offset} (block {seq})"),
    }
}

impl WalError {
    /// Returns whether the error is transient: the log keeps the submitted blocks and automatically
    /// retries every second.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Exhausted(_))
    }
}

/// The disk space available to the log; see [`Wal::space`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DiskSpaceState {
    /// There is enough disk space for the next segment.
    #[default]
    Ok,
    /// Another full-size segment does not fit on the disk. The log continues in the current segment
    /// and then in short ones. The engine rejects publishes, keeping the remaining space for the
    /// acks, trims and copies that free segments.
    Low,
    /// Like `Low`, and the free space is less than most of a log segment, so a segment's entries
    /// cannot be copied elsewhere to free it.
    Scarce,
    /// The disk is full, and submitted blocks are waiting for space.
    Full,
}

impl DiskSpaceState {
    /// Returns whether disk space is low: the log still accepts blocks, but only those that help to
    /// free space should be written.
    #[inline]
    pub fn is_low(self) -> bool {
        matches!(self, Self::Low | Self::Scarce)
    }
}

/// An event from the write-ahead log. Events are delivered in the order in which they became known.
#[derive(Debug, Clone)]
pub enum WalEvent {
    /// All blocks up to and including `upto` are committed. The number increases strictly from
    /// event to event.
    Committed {
        /// The number of the last committed block.
        upto: u64,
    },
    /// The result of a [`Wal::read`].
    Read {
        /// The token that was passed to `read`.
        token: u64,
        /// Number of the block.
        seq: u64,
        /// The verified block, the [intact entries](Block::salvaged) of a damaged block, or the
        /// read error.
        result: Result<Block, WalError>,
    },
    /// The result of a [`Wal::put_checkpoint`].
    Checkpoint {
        /// The token that was passed to `put_checkpoint`.
        token: u64,
        /// `Ok` if the checkpoint is stored and synced.
        result: Result<(), WalError>,
    },
    /// Writing has stopped. If the error is [transient](WalError::is_transient), the blocks are kept and
    /// written once it clears. Any other error is permanent, and nothing more is committed.
    Failed {
        /// The error that stopped the writes.
        error: WalError,
    },
    /// The available disk space has changed; see [`Wal::space`].
    Space(DiskSpaceState),
    /// The result of background work started with [`Wal::begin`].
    Done(Box<BackgroundIoResult>),
    /// The offload state. Only a log that offloads files reports it: soon after opening, and then
    /// on every change.
    Offload(OffloadState),
    /// A checkpoint should be written, because so many segments follow the last one that recovery
    /// would be slow.
    CheckpointDue,
}

/// The progress of offloading a log's files, and what the log needs its shard to do for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffloadState {
    /// The shard should now move the entries of all blocks up to this number into sorted tables, so
    /// that their segments can be offloaded. 0 means none.
    pub sort_through: u64,
    /// Whether publishes must wait, because the disk is nearly full and files are being offloaded.
    pub holds: bool,
    /// Whether the disk is nearly full and the bucket is working, so that a newly built sorted
    /// table will be offloaded soon.
    pub makes_room: bool,
    /// Identifies the closed ledgers that have been offloaded, except for their entries in the log
    /// segment that is still being appended to.
    pub gone_through: Option<LedgerOffloadWatermark>,
}

/// Selects closed ledgers for offloading, by upper bounds on their closing time and on the number
/// of the last job that moved their entries into a sorted table. The entries of such a ledger are
/// in the sorted tables built up to that job, or in log segments opened by that time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerOffloadWatermark {
    /// The sequence number of the last background sort job that moved entries of the ledger into a
    /// sorted table.
    pub sort: u64,
    /// The ledger's closing time, in milliseconds since the Unix epoch.
    pub closed_ms: u64,
}

/// Tells the log which of its files may be offloaded, and which the offload policies want
/// offloaded.
#[derive(Debug, Clone, Default)]
pub struct OffloadCandidates {
    /// The segments up to this id are read only through sorted tables, according to committed log
    /// records.
    pub sorted_through: u64,
    /// The shard's sorted tables, oldest first.
    pub tables: Vec<Arc<SortedTable>>,
    /// Identifies the closed ledgers that the offload policies want offloaded.
    pub wanted: Option<LedgerOffloadWatermark>,
}

/// A log segment: a range of blocks that is deleted as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalSegment {
    /// The segment's id. Ids increase within a shard.
    pub id: u64,
    /// The number of the segment's first block.
    pub first_seq: u64,
    /// The number of the segment's last block, or `first_seq - 1` if it has no block yet.
    pub last_seq: u64,
    /// Total size of the segment's blocks in bytes. For a segment written before the log was last
    /// opened, this is the file's capacity.
    pub bytes: u64,
    /// Whether blocks are still being appended. An open segment cannot be dropped.
    pub open: bool,
}

/// The shard's state as of a block. Recovery replays the blocks after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// All blocks up to this number are reflected in `data`.
    pub upto: u64,
    /// The encoded shard state, which is opaque to the log.
    pub data: Bytes,
}

/// The write-ahead log of one shard in one epoch.
///
/// Uncommitted blocks are limited by a byte budget, reads by a queue length, and checkpoints to one
/// at a time. Each operation returns [`WalError::Backpressure`] at its limit. These limits also
/// bound the number of events.
pub trait Wal {
    /// Returns the epoch in which the log is being written, a number that increases each time the
    /// log is opened.
    fn epoch(&self) -> u64;

    /// Returns the number of the log's shard.
    fn shard(&self) -> u32;

    /// The number the next block must have.
    fn next_seq(&self) -> u64;

    /// Returns the last committed block. Every block up to it is as durable as the sync mode
    /// guarantees. The value never decreases.
    fn committed(&self) -> u64;

    /// Returns the last block that survives a power loss, which the next block's header must
    /// declare as `synced`. Equals [`Wal::committed`] if every write is synced, and lags behind it
    /// otherwise.
    fn synced(&self) -> u64;

    /// Returns the total size in bytes of the blocks that could be submitted now without
    /// `Backpressure`.
    fn room(&self) -> usize;

    /// Returns the maximum size of a block including padding, in bytes.
    fn block_len_max(&self) -> usize;

    /// Submits the block numbered [`Wal::next_seq`]. Returns `Exists` or `Absent` for any other
    /// number, `Fenced` for another epoch or shard, `Backpressure` if the byte budget is exhausted,
    /// and `TooLarge` above [`Wal::block_len_max`].
    fn submit(&mut self, block: Block) -> Result<(), WalError>;

    /// Appends the events since the last call to `events`. Never blocks.
    fn poll(&mut self, events: &mut Vec<WalEvent>);

    /// Moves into `writes` the block writes that the thread using the log must perform itself. It
    /// must start each immediately, in any order, and pass its result to [`Wal::wrote`] or
    /// [`Wal::write_failed`].
    fn take_writes(&mut self, _writes: &mut Vec<BlockFileWriteRequest>) {}

    /// Reports that a write from `take_writes` completed without an error. If it was not `whole`,
    /// the log writes the block again itself.
    fn wrote(&mut self, _seq: u64, _whole: bool) {}

    /// Reports that a write from `take_writes` failed. The log retries only if the error does not
    /// indicate a disk failure: after a failed flush it is unknown which earlier writes are on
    /// disk, and a retry would succeed regardless.
    fn write_failed(&mut self, _seq: u64, _error: &std::io::Error) {}

    /// Requests a read of one committed block. The result arrives as [`WalEvent::Read`]. Returns
    /// `Backpressure` if too many reads are pending, `Absent` if the block is not committed, and
    /// `Trimmed` if it was deleted.
    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError>;

    /// Returns the state of the disk space available for new segments.
    fn space(&self) -> DiskSpaceState;

    /// Returns the segments that have not been dropped, oldest first.
    fn segments(&self) -> Vec<WalSegment>;

    /// Drops one closed segment, which need not be the oldest. Its blocks read as `Trimmed` from
    /// now on, and recovery skips them. Returns `Absent` for an unknown segment, and `Backpressure`
    /// for one that is still open or has blocks above [`Wal::synced`]. A crash soon afterwards may
    /// bring the segment back; dropping it again is harmless.
    fn drop_segment(&mut self, id: u64) -> Result<(), WalError>;

    /// Starts background work, whose result arrives as [`WalEvent::Done`]. The caller limits how
    /// much work is in flight.
    fn begin(&mut self, work: BackgroundIoTask);

    /// Deletes files of sorted tables that are no longer needed according to a stored checkpoint. A
    /// crash soon afterwards may bring them back, in which case the next start deletes them.
    fn drop_files(&mut self, files: Vec<ShardFileId>);

    /// Tells a log that has reported [`WalEvent::Offload`] which files it can offload.
    fn offloadable(&mut self, _files: OffloadCandidates) {}

    /// Stores a checkpoint that covers all blocks up to `upto`. The result arrives as
    /// [`WalEvent::Checkpoint`]. Returns `Absent` if those blocks are not committed, and
    /// `Backpressure` while another checkpoint is being written.
    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError>;

    /// Closes the log cleanly: waits up to about a second for all submitted blocks to be written,
    /// appends an empty block whose `synced` field covers them, and records where the log ends. A
    /// log without any block skips the last two steps. Further calls return `Closed`.
    fn close(&mut self) -> Result<(), WalError>;
}

/// A block write that the thread using the log performs itself, with a single system call.
#[derive(Clone)]
pub struct BlockFileWriteRequest {
    /// The block's number.
    pub seq: u64,
    /// The file to write to. If commits must be synced, it is opened so that each write is synced
    /// on completion.
    pub file: Arc<dyn AsFd + Send + Sync>,
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The data to write, page-aligned and in whole pages as direct IO requires.
    pub bytes: Bytes,
}

impl std::fmt::Debug for BlockFileWriteRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWrite")
            .field("seq", &self.seq)
            .field("offset", &self.offset)
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

/// Describes the incomplete data that was truncated from the end of a log when it was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TruncatedLogTailInfo {
    /// The truncated file, or the shard's name for a log without files.
    pub file: PathBuf,
    /// The byte offset in the file at which the log was truncated.
    pub offset: u64,
    /// The number of the block that was truncated or is missing.
    pub seq: u64,
    /// Total size in bytes of the discarded blocks after the truncation point. None of them was
    /// committed.
    pub bytes: u64,
    /// A description of the damage at the truncation point.
    pub what: String,
}

/// The data found when a log is opened: the newest checkpoint and all blocks.
pub struct WalRecoveryData {
    /// Number of the oldest block that was not deleted.
    pub first_seq: u64,
    /// The number of the last block, or `first_seq - 1` if there is none.
    pub last_seq: u64,
    /// The newest intact checkpoint that is not ahead of the log.
    pub checkpoint: Option<Checkpoint>,
    /// The incomplete final write that was cut off the log, if any.
    pub torn: Option<TruncatedLogTailInfo>,
    /// The reader that supplies the blocks.
    pub source: Box<dyn WalRecoveryBlockSource>,
}

impl std::fmt::Debug for WalRecoveryData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery")
            .field("first_seq", &self.first_seq)
            .field("last_seq", &self.last_seq)
            .field("torn", &self.torn)
            .finish_non_exhaustive()
    }
}

/// Supplies a log's blocks to recovery.
pub trait WalRecoveryBlockSource: Send {
    /// The first block whose number is at least `seq`; `None` at the end.
    fn next(&mut self, seq: u64) -> Option<Result<Block, WalError>>;
}

impl WalRecoveryData {
    /// Iterates in order over all blocks from number `from` on, skipping dropped segments. An error
    /// is the last item, and means that committed data is damaged and the broker must not open the
    /// shard. Blocks on disk reads. Finish iterating before dropping any segment.
    pub fn blocks(&mut self, from: u64) -> RecoveryBlockIter<'_> {
        RecoveryBlockIter {
            source: self.source.as_mut(),
            next: from.max(self.first_seq),
            last: self.last_seq,
        }
    }
}

/// The iterator returned by [`WalRecoveryData::blocks`].
pub struct RecoveryBlockIter<'a> {
    source: &'a mut dyn WalRecoveryBlockSource,
    next: u64,
    last: u64,
}

impl std::fmt::Debug for RecoveryBlockIter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Blocks")
            .field("next", &self.next)
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

impl Iterator for RecoveryBlockIter<'_> {
    type Item = Result<Block, WalError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.next > self.last {
            return None;
        }
        let item = self.source.next(self.next);
        self.next = match &item {
            Some(Ok(block)) => block.seq() + 1,
            _ => self.last.saturating_add(1),
        };
        item
    }
}
