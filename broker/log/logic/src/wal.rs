//! The write-ahead log of one shard: numbered blocks, group-committed, in a stream `(epoch, shard)`.
//!
//! A [`Wal`] belongs to one core at a time and never blocks it. Disk threads do the work, [`Wal::poll`] returns the
//! outcomes, and the [`Wake`] given at opening is called after each outcome.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::REMEDY;
use super::block::Block;
use super::sorted::{Done, FileId, Table, Work};

/// Called, from any thread, when [`Wal::poll`] has a new event or [`Wal::synced`] has risen. Must be cheap and must not
/// block.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// Everything that can go wrong with a log. The set is closed: every implementation maps its failures onto it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WalError {
    /// The stream is sealed or another owner has taken it; nothing is committed through this handle any more.
    #[error("the log is sealed: a newer epoch owns this shard")]
    Fenced,
    /// The outcome of the last operations is unknown (an IO error). The shard stops until the broker is restarted.
    #[error("the log is not available: {0}")]
    Unavailable(String),
    /// A bounded queue is full; try again after the next events.
    #[error("the log has too much work in flight")]
    Backpressure,
    /// A block of that number was already submitted.
    #[error("the log already has a block of that number")]
    Exists,
    /// No such block, segment or checkpoint (yet), or a number was left out.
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
        /// Where in the file, in bytes.
        offset: u64,
        /// Number of the block that should be there; 0 if the damage is in none.
        seq: u64,
        /// What is wrong.
        what: String,
    },
    /// The block can never be taken.
    #[error(
        "a block of {bytes} bytes is larger than the log accepts ({max} bytes): raise the segment size or lower the message size"
    )]
    TooLarge {
        /// Size of the block, padding included.
        bytes: usize,
        /// The most this log takes.
        max: usize,
    },
    /// The device is full. Submitted blocks are kept, and written when there is room.
    #[error("the disk is full: {0}. Free some space: writing resumes automatically")]
    Full(String),
    /// The system is out of open files or memory, or has interrupted a call; the disk is intact. As with
    /// [`WalError::Full`], submitted blocks are kept and written later. The text says what to do.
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
        // The damage is of the file as a whole.
        (0, 0) => String::new(),
        (_, 0) => format!(" at byte {offset}"),
        _ => format!(" at byte {offset} (block {seq})"),
    }
}

impl WalError {
    /// Whether the log resumes by itself: it keeps the submitted blocks and tries again every second.
    pub fn heals(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Exhausted(_))
    }
}

/// How much room the log has, see [`Wal::space`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Space {
    /// There is room for the next segment.
    #[default]
    Ok,
    /// The disk has no room for another whole segment. The log continues in the current one and then in short ones: the
    /// engine refuses publishes, and keeps that room for acks, trims and copies, which are what frees segments.
    Low,
    /// Like `Low`, and not even the copy of most of a segment would fit.
    Scarce,
    /// Submitted blocks wait for room.
    Full,
}

impl Space {
    /// Whether the log still takes blocks, but only those that lead to more room should be written.
    #[inline]
    pub fn is_short(self) -> bool {
        matches!(self, Self::Low | Self::Scarce)
    }
}

/// An outcome, in the order it became known.
#[derive(Debug, Clone)]
pub enum WalEvent {
    /// All blocks up to and including this number are committed. Rises strictly.
    Committed {
        /// The last of them.
        upto: u64,
    },
    /// Answer to [`Wal::read`].
    Read {
        /// As given to `read`.
        token: u64,
        /// Number of the block.
        seq: u64,
        /// The verified block, or [what is left](Block::salvaged) of a damaged one, or why there is none.
        result: Result<Block, WalError>,
    },
    /// Answer to [`Wal::put_checkpoint`].
    Checkpoint {
        /// As given to `put_checkpoint`.
        token: u64,
        /// Whether the checkpoint is synced.
        result: Result<(), WalError>,
    },
    /// Writing stopped. If the error [heals](WalError::heals), blocks are kept and written when it has. Anything else
    /// is final: nothing more is committed.
    Failed {
        /// The cause.
        error: WalError,
    },
    /// The room changed, see [`Wal::space`].
    Space(Space),
    /// Answer to [`Wal::begin`].
    Done(Box<Done>),
    /// Only a log that offloads files reports this, soon after it is opened and then when it changes.
    Offload(OffloadState),
    /// So many segments follow the last checkpoint that the next recovery would be slow.
    CheckpointDue,
}

/// What a log that offloads files needs of its shard, and how far it has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffloadState {
    /// The blocks up to this one are to be sorted now, so that their segments can leave the disk; 0: none.
    pub sort_through: u64,
    /// Publishes are to wait: the disk is nearly full, and files are leaving it.
    pub holds: bool,
    /// The disk is nearly full and the bucket works, so what a sort writes leaves the disk soon.
    pub makes_room: bool,
    /// The ledgers up to here have left the disk, but for their entries in the open segment.
    pub gone_through: Option<LedgerMark>,
}

/// Stands for the closed ledgers that are within both bounds. Their copied entries are in the files of tables up to that
/// sort, and the others in segments that were opened by that time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerMark {
    /// The last sort with entries of a ledger.
    pub sort: u64,
    /// When it was closed, milliseconds since 1970.
    pub closed_ms: u64,
}

/// What may leave the disk, and what should.
#[derive(Debug, Clone, Default)]
pub struct Offloadable {
    /// The segments up to this id are read only through tables, as of records that are committed.
    pub sorted_through: u64,
    /// The shard's tables, oldest first.
    pub tables: Vec<Arc<Table>>,
    /// The ledgers up to here should leave.
    pub wanted: Option<LedgerMark>,
}

/// A part of the log that is deleted as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// Identity within the shard; rises.
    pub id: u64,
    /// Number of its first block.
    pub first_seq: u64,
    /// Number of its last block; `first_seq - 1` when it has none yet.
    pub last_seq: u64,
    /// Bytes of its blocks; for segments of earlier epochs the capacity of the file.
    pub bytes: u64,
    /// Whether blocks are still added. Such a segment cannot be dropped.
    pub open: bool,
}

/// The shard's state as of a block. Recovery replays the blocks after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// All blocks up to this number are reflected in `data`.
    pub upto: u64,
    /// Opaque to the log.
    pub data: Bytes,
}

/// The log of one shard in one epoch.
///
/// Bounds: uncommitted blocks by a byte budget, reads by a queue length, one checkpoint at a time; each returns
/// [`WalError::Backpressure`] at its bound. Events are bounded by these.
pub trait Wal {
    /// The epoch this stream is written in.
    fn epoch(&self) -> u64;

    /// The shard.
    fn shard(&self) -> u32;

    /// The number the next block must have.
    fn next_seq(&self) -> u64;

    /// The committed prefix: every block up to this number is on disk (as far as the sync mode promises). Never
    /// decreases.
    fn committed(&self) -> u64;

    /// The prefix that survives loss of power: what the next block's header has to state as `synced`. The same as
    /// [`Wal::committed`] when every write is synced, and lags it otherwise.
    fn synced(&self) -> u64;

    /// Bytes of blocks that could be submitted now without `Backpressure`.
    fn room(&self) -> usize;

    /// The largest block, padding included, that the log takes, in bytes.
    fn block_len_max(&self) -> usize;

    /// Submits the block numbered [`Wal::next_seq`]. `Exists` or `Absent` for another number, `Fenced` for another
    /// epoch or shard, `Backpressure` when the byte budget is used, `TooLarge` above [`Wal::block_len_max`].
    fn submit(&mut self, block: Block) -> Result<(), WalError>;

    /// Appends the outcomes since the last call to `events`. Never blocks.
    fn poll(&mut self, events: &mut Vec<WalEvent>);

    /// Moves the writes that are left to the log's caller into `writes`. Each is to be carried out at once, in any
    /// order, and its outcome passed to [`Wal::wrote`] or [`Wal::write_failed`].
    fn take_writes(&mut self, _writes: &mut Vec<FileWrite>) {}

    /// Such a write has ended without an error. If it was not `whole`, the log writes the block itself.
    fn wrote(&mut self, _seq: u64, _whole: bool) {}

    /// The kernel has failed such a write. The log repeats the write only if the error says nothing about the disk:
    /// after a failed flush it is unknown which earlier writes are on disk, and a second attempt would succeed
    /// regardless.
    fn write_failed(&mut self, _seq: u64, _error: &std::io::Error) {}

    /// Requests one committed block; answered by [`WalEvent::Read`]. `Backpressure` when too many reads wait, `Absent`
    /// above the committed prefix, `Trimmed` when deleted.
    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError>;

    /// The room for new segments.
    fn space(&self) -> Space;

    /// The segments, oldest first, without dropped ones.
    fn segments(&self) -> Vec<Segment>;

    /// Drops one closed segment wherever it lies. Its blocks are `Trimmed` from now on and recovery steps over them.
    /// `Absent` for an unknown one, `Backpressure` for one that is still open or has blocks above [`Wal::synced`].
    /// A crash soon after may bring the segment back; dropping it again is harmless.
    fn drop_segment(&mut self, id: u64) -> Result<(), WalError>;

    /// Has work done in the background; answered by [`WalEvent::Done`]. The caller bounds how much is under way.
    fn begin(&mut self, work: Work);

    /// Deletes sorted files that no table needs, as of a checkpoint that is stored. A crash soon after may bring them
    /// back, and the next start deletes them.
    fn drop_files(&mut self, files: Vec<FileId>);

    /// Tells a log that has reported [`WalEvent::Offload`] which files it can offload.
    fn offloadable(&mut self, _files: Offloadable) {}

    /// Stores a checkpoint covering all blocks up to `upto`, which must be committed (`Absent` otherwise); answered by
    /// [`WalEvent::Checkpoint`]. `Backpressure` while another one is being written.
    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError>;

    /// Closes the log cleanly: waits, for about a second at most, until all submitted blocks are written, adds an empty
    /// block whose `synced` covers them, and seals the stream. A log without any block gets neither. Further calls
    /// return `Closed`.
    fn close(&mut self) -> Result<(), WalError>;
}

/// A block to be written in one call.
#[derive(Clone)]
pub struct FileWrite {
    /// The block's number.
    pub seq: u64,
    /// If commits are to be synced, its writes are when they complete.
    pub file: Arc<dyn AsFd + Send + Sync>,
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The data: aligned and whole pages, as direct IO requires.
    pub bytes: Bytes,
}

impl std::fmt::Debug for FileWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWrite")
            .field("seq", &self.seq)
            .field("offset", &self.offset)
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

/// What was cut off at the end of a shard when it was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornTail {
    /// The file, or the shard's name for a log without files.
    pub file: PathBuf,
    /// Where the cut is, in bytes from the start of the file.
    pub offset: u64,
    /// Number of the block the cut is in, or where a block is missing.
    pub seq: u64,
    /// Bytes of blocks after the cut that were found and discarded. None of them was committed.
    pub bytes: u64,
    /// What was found at the cut.
    pub what: String,
}

/// What is on disk when a shard is opened: the newest checkpoint and all blocks.
pub struct Recovery {
    /// Number of the oldest block that was not deleted.
    pub first_seq: u64,
    /// Number of the last block; `first_seq - 1` when there is none.
    pub last_seq: u64,
    /// The newest intact checkpoint that does not state more than the log holds.
    pub checkpoint: Option<Checkpoint>,
    /// What was cut off, if anything.
    pub torn: Option<TornTail>,
    /// Where the blocks come from.
    pub source: Box<dyn BlockSource>,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery")
            .field("first_seq", &self.first_seq)
            .field("last_seq", &self.last_seq)
            .field("torn", &self.torn)
            .finish_non_exhaustive()
    }
}

/// Where recovery takes blocks from.
pub trait BlockSource: Send {
    /// The first block whose number is at least `seq`; `None` at the end.
    fn next(&mut self, seq: u64) -> Option<Result<Block, WalError>>;
}

impl Recovery {
    /// All blocks from number `from` on, in order; numbers of dropped segments are left out. An error is the last item:
    /// committed data is damaged and the broker must not start on it. Waits for disk reads. Finish before dropping
    /// segments.
    pub fn blocks(&mut self, from: u64) -> Blocks<'_> {
        Blocks {
            source: self.source.as_mut(),
            next: from.max(self.first_seq),
            last: self.last_seq,
        }
    }
}

/// Iterator of [`Recovery::blocks`].
pub struct Blocks<'a> {
    source: &'a mut dyn BlockSource,
    next: u64,
    last: u64,
}

impl std::fmt::Debug for Blocks<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Blocks")
            .field("next", &self.next)
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

impl Iterator for Blocks<'_> {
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
