//! The local write-ahead log of one shard: segment files written with group commit, using direct IO
//! when writes are synced.
//!
//! `DATA/lane-N/` contains `00000001.seg` (blocks), `*.spare` (preallocated future segments),
//! `*.removing` (files being deleted), `reserve`, `*.checkpoint`, `manifest` (the ends of earlier
//! epochs and the dropped segments), and the `*.index` and `*.sorted` files of the
//! [tables](vela_log::sorted). A file that exists only in the bucket is represented by an
//! `*.offloaded` stub. Writes may overlap, but the committed blocks always form a contiguous
//! prefix.
//!
//! A segment consists of a 4096-byte header followed by contiguous blocks. A recycled file is not
//! cleared: a block belongs to a segment only if it has the segment's epoch and nonce, and its
//! number is at least the segment's first block number. A block number is never reused within an
//! epoch.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, unbounded};

mod background;
mod checkpoints;
mod chores;
mod closing;
mod end;
mod errors;
mod housekeeper;
mod inspect;
mod manifest;
mod mirror;
mod need;
mod neighbours;
mod options;
mod outcomes;
mod pending;
mod pool;
mod reader;
mod recover;
mod removal;
mod restore;
mod rewrite;
mod segment;
mod shared;
mod snapshot;
mod source;
mod spares;
mod stored;
mod stored_snapshot;
mod streaming;
mod stub;
mod table_files;
#[cfg(test)]
mod tests;
mod threads;
mod wal;
mod zeroing;

pub use self::background::{LogBackgroundTask, LogTaskDispatcher, LogTaskKind, plain_threads};
use self::checkpoints::CheckpointFiles;
use self::chores::HousekeepingScheduler;
use self::housekeeper::{HousekeepingTask, LogFileHousekeeper, OpenSegmentRequest};
pub(super) use self::inspect::in_file;
use self::manifest::LogEpochEndRecord;
pub use self::manifest::write_atomically;
pub use self::mirror::{LogBackupTracker, OffloadPlan, OffloadedReadRequest, OffloadedReadSender};
pub use self::neighbours::SmallDiskWriteTracker;
pub use self::options::{DiskFaultInjector, DiskOperation, FileWalOptions, SyncMode, random_nonce};
use self::pending::{BlockWriteExecutor, UncommittedBlocks};
pub use self::restore::{RestoredShardDir, has_offloaded};
pub(super) use self::rewrite::ShardRepairWriter;
pub use self::rewrite::preserve_in_folder;
use self::segment::{SEGMENT_HEADER_LEN, SegmentFile, SegmentHeader};
use self::shared::{BlockWriteJob, DiskIoCompletion, FileWalSharedState, LogIoContext};
use self::spares::{BUSY_AFTER, SpareSegmentPool, WalPreallocationLevel};
pub use self::stored::{OffloadedFileReader, ReadOnlyShardFiles};
pub use self::stored_snapshot::ShardSnapshotReader;
pub use self::stub::offloaded_files;
pub use self::table_files::{
    BackgroundIoBackend, BlockingIoBackend, OPEN_FOR, SortedTableJobFileSystem,
    SortedTableWorkerCaches, enable_direct_io, table_files,
};
use self::threads::DiskThreadJob;
pub use self::threads::DiskThreads;
use vela_base::invariant::{broken, invariant};
use vela_log::block::PAGE;
use vela_log::wal::{
    BlockFileWriteRequest, DiskSpaceState, WalError, WalEvent, WalRecoveryData, WalSegment,
    WalWaker,
};

/// Number of most recent blocks whose file offsets are remembered when they are written. Older
/// blocks are located by scanning their segment.
const OFFSETS_MAX: u64 = 65_536;

/// A log segment file that the log still needs and has not dropped (deleted or recycled).
#[derive(Debug)]
struct RetainedWalSegment {
    segment: WalSegment,
    header: SegmentHeader,
    /// The page number at which each block starts. Empty if the reader must scan the file to locate
    /// blocks.
    pages: Vec<u32>,
}

impl From<recover::RecoveredWalSegment> for RetainedWalSegment {
    fn from(live: recover::RecoveredWalSegment) -> Self {
        Self {
            segment: WalSegment {
                id: live.header.id,
                first_seq: live.header.first_seq,
                last_seq: live.last_seq,
                bytes: live.len.saturating_sub(SEGMENT_HEADER_LEN as u64),
                open: false,
            },
            header: live.header,
            pages: Vec::new(),
        }
    }
}

/// The log segment that new blocks are currently appended to.
struct ActiveWalSegment {
    file: Arc<SegmentFile>,
    /// File offset at which the next block is written.
    next: u64,
    len: u64,
}

/// The file-based write-ahead log of one shard.
pub struct FileWal {
    shared: Arc<FileWalSharedState>,
    /// Scheduler of the log's file maintenance. `None` after the log has stopped.
    chores: Option<Arc<HousekeepingScheduler>>,
    done: Receiver<DiskIoCompletion>,
    /// The last block of each earlier epoch. A new epoch begins each time the log is opened.
    seals: Vec<LogEpochEndRecord>,

    pending: UncommittedBlocks,
    /// The last log block whose commit has been reported to the log's user as an event.
    reported: u64,
    /// Whether the thread that uses the log performs block writes itself, through its io_uring,
    /// instead of leaving them to the disk threads.
    caller_writes: bool,
    /// Block writes that the thread using the log is to perform through its io_uring, and has not
    /// fetched yet.
    handed: Vec<BlockFileWriteRequest>,
    /// Blocks whose writes failed temporarily, to retry when disk space or other resources are
    /// available.
    refused: BTreeSet<u64>,
    segments: Vec<RetainedWalSegment>,
    active: Option<ActiveWalSegment>,
    next_id: u64,
    /// The id of the newest sorted table, including one that a background job is still writing.
    last_table: u64,
    opening: bool,
    reads: usize,
    /// Whether a checkpoint is being written. A second checkpoint is rejected meanwhile.
    checkpointing: bool,
    space: DiskSpaceState,
    /// The disk space state last reported by the log's background file maintenance. It applies
    /// whenever no block is waiting for space.
    outlook: DiskSpaceState,
    sealed: bool,
    failed: Option<WalError>,
    closed: bool,
    events: Vec<WalEvent>,
}

impl std::fmt::Debug for FileWal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWal")
            .field("shard", &self.shared.shard)
            .field("epoch", &self.shared.epoch)
            .field("next_seq", &self.pending.next_seq())
            .field("committed", &self.pending.committed())
            .finish_non_exhaustive()
    }
}

/// Returns the path of a shard's directory within the data directory.
pub fn shard_dir(data: &Path, shard: u32) -> PathBuf {
    data.join(format!("lane-{shard}"))
}

impl FileWal {
    /// Returns whether the shard has ever been opened in this data directory.
    pub fn exists(data: &Path, shard: u32) -> bool {
        // Avoid `Path::exists`, which returns false for a dangling symlink. Opening the log should
        // report that error.
        manifest::LogManifest::path(&shard_dir(data, shard))
            .symlink_metadata()
            .is_ok()
    }

    /// Returns the last epoch in which the shard was opened, or `None` if its manifest cannot be
    /// read.
    pub fn last_epoch(data: &Path, shard: u32) -> Option<u64> {
        let manifest = manifest::LogManifest::load(&shard_dir(data, shard)).ok()??;
        Some(manifest.epoch)
    }

    /// Returns the random number (nonce) that the headers of the log's blocks must carry; see
    /// [`ShardLog::with_nonce`](vela_log::ShardLog::with_nonce).
    pub fn nonce(&self) -> u64 {
        self.shared.options.nonce
    }

    /// Opens the log of `shard` in `epoch`, which must exceed all earlier epochs (otherwise the
    /// error is `Fenced`). Blocks on disk IO.
    ///
    /// A torn tail is truncated permanently and reported in the [`WalRecoveryData`]. Damage at the end of
    /// the log returns `Corrupt` here; earlier damage is detected when [`WalRecoveryData::blocks`] reaches
    /// it.
    pub fn open(
        data: &Path,
        shard: u32,
        epoch: u64,
        options: FileWalOptions,
    ) -> Result<(Self, WalRecoveryData), WalError> {
        let dir = shard_dir(data, shard);
        let (segment_len, spares_max) = (options.segment_len(), options.spares_max());
        let (checkpoints, checkpoint) = CheckpointFiles::load(&dir, shard, options.mirror.clone())?;
        let covered = checkpoints
            .newest()
            .map(|(by, upto)| recover::CheckpointedLogRange { by, upto });
        let mut opened = recover::open(&dir, shard, epoch, segment_len, spares_max, covered)?;
        if let Some(torn) = &opened.torn {
            tracing::warn!(
                file = %torn.file.display(), offset = torn.offset, bytes = torn.bytes, block = torn.seq, found = %torn.what,
                "truncated the torn end of the log: a crash left it unfinished, or the disk has damaged it"
            );
        }
        let source =
            source::FileBlockSource::new(&dir, opened.live.clone(), opened.manifest.seals.clone());
        let recovery = WalRecoveryData {
            first_seq: opened.manifest.start_seq,
            last_seq: opened.last_seq,
            checkpoint,
            torn: opened.torn.take(),
            source: Box::new(source),
        };
        let (reports, done) = unbounded();
        let shared = FileWalSharedState::new(dir, shard, epoch, options, opened.last_seq, reports)?;
        Ok((
            Self::start(Arc::new(shared), done, opened, checkpoints),
            recovery,
        ))
    }

    fn start(
        shared: Arc<FileWalSharedState>,
        done: Receiver<DiskIoCompletion>,
        opened: recover::RecoveredLogDir,
        checkpoints: CheckpointFiles,
    ) -> Self {
        let has_whole_segment = opened
            .live
            .iter()
            .any(|live| live.len >= shared.segment_len);
        let demand = match opened.last_seq {
            _ if has_whole_segment || !opened.spares.is_empty() => WalPreallocationLevel::Busy,
            0 => WalPreallocationLevel::Unwritten,
            _ => WalPreallocationLevel::Light,
        };
        let seals = opened.manifest.seals.clone();
        let spares = SpareSegmentPool::new(Arc::clone(&shared), opened.spares, demand);
        let keeper =
            LogFileHousekeeper::new(Arc::clone(&shared), opened.manifest, spares, checkpoints);
        let synced_writes = shared.options.sync == SyncMode::Always;
        Self {
            chores: Some(HousekeepingScheduler::start(Arc::clone(&shared), keeper)),
            done,
            seals,
            pending: UncommittedBlocks::new(opened.last_seq, synced_writes),
            reported: opened.last_seq,
            caller_writes: shared.options.hand_out && shared.options.faults.is_none(),
            handed: Vec::new(),
            refused: BTreeSet::new(),
            segments: opened
                .live
                .into_iter()
                .map(RetainedWalSegment::from)
                .collect(),
            active: None,
            next_id: opened.next_id,
            last_table: 0,
            opening: false,
            reads: 0,
            checkpointing: false,
            space: DiskSpaceState::Ok,
            outlook: DiskSpaceState::Ok,
            sealed: false,
            failed: None,
            closed: false,
            events: Vec::new(),
            shared,
        }
    }

    /// Moves the log to another core (event loop thread). Further disk work runs on `threads`, and
    /// `wake` replaces the old waker and is called once immediately. No read or write may be in
    /// flight, but file maintenance may be in progress.
    pub fn move_to(&mut self, threads: Arc<DiskThreads>, wake: WalWaker) {
        self.shared
            .send(DiskThreadJob::Forget(self.shared.dir.clone()));
        let wake = Some(wake);
        self.shared.attach(LogIoContext { threads, wake });
        self.chores.iter().for_each(HousekeepingScheduler::restart);
    }

    fn usable(&self) -> Result<(), WalError> {
        match &self.failed {
            _ if self.closed => Err(WalError::Closed),
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    fn chore(&self, chore: HousekeepingTask) {
        if let Some(chores) = &self.chores {
            chores.push(chore);
        }
    }

    /// Assigns file offsets to pending blocks and starts their writes, as long as the active
    /// segment has space.
    fn place_and_write_blocks(&mut self) {
        while self.failed.is_none()
            && self.can_write()
            && let Some(block) = self.pending.next_unplaced()
        {
            let (seq, bytes) = (block.seq(), block.bytes().clone());
            let len = bytes.len() as u64;
            let Some(active) = self.active.as_mut().filter(|a| a.next + len <= a.len) else {
                return self.roll(seq, len);
            };
            let follows = |known: &&mut RetainedWalSegment| {
                known.segment.open && known.segment.last_seq + 1 == seq
            };
            let Some(known) = self.segments.last_mut().filter(follows) else {
                broken!("block {seq} does not follow the segment that takes it");
                return self.fail(WalError::Unavailable(format!("block {seq} has no place")));
            };
            let (file, offset) = (Arc::clone(&active.file), active.next);
            known.pages.push((offset / PAGE as u64) as u32);
            known.segment.last_seq = seq;
            known.segment.bytes += len;
            active.next += len;
            let job = BlockWriteJob {
                seq,
                file,
                offset,
                bytes,
            };
            let writer = self.writer_for(&job);
            self.pending.place(job);
            self.write(seq, writer);
            if (offset..offset + len).contains(&BUSY_AFTER) {
                self.chore(HousekeepingTask::KeepSpare);
            }
        }
    }

    /// Chooses who performs a block write. The thread that uses the log gets only writes that need
    /// a single system call; disk threads perform the rest.
    fn writer_for(&self, job: &BlockWriteJob) -> BlockWriteExecutor {
        let is_one_call = !self.shared.writes_in_pieces(&job.bytes);
        match self.caller_writes && job.file.takes_concurrent_writes() && is_one_call {
            true => BlockWriteExecutor::Caller,
            false => BlockWriteExecutor::Thread,
        }
    }

    /// Stops handing block writes to the thread that uses the log, and repeats on disk threads all
    /// writes whose results that thread will no longer report.
    fn reclaim_caller_writes(&mut self) {
        self.caller_writes = false;
        self.handed.clear();
        if self.failed.is_none() {
            for seq in self.pending.blocks_to_rewrite() {
                self.write(seq, BlockWriteExecutor::Thread);
            }
            self.write_refused();
        }
    }

    /// Starts writing a block whose file offset has been assigned.
    fn write(&mut self, seq: u64, writer: BlockWriteExecutor) {
        let Some(job) = self.pending.begin_write(seq, writer) else {
            broken!("block {seq} is to be written, and is not pending");
            return self.fail(WalError::Unavailable(format!("block {seq} was lost")));
        };
        match writer {
            BlockWriteExecutor::Caller => self.handed.push(BlockFileWriteRequest {
                seq,
                file: job.file,
                offset: job.offset,
                bytes: job.bytes,
            }),
            BlockWriteExecutor::Thread if self.closed => {}
            BlockWriteExecutor::Thread => self
                .shared
                .send(DiskThreadJob::Write(Arc::clone(&self.shared), job)),
        }
    }

    /// Closes the active segment and requests the next one, whose first block has number
    /// `first_seq` and size `block_len` bytes.
    fn roll(&mut self, first_seq: u64, block_len: u64) {
        if self.active.take().is_some() {
            self.chore(HousekeepingTask::KeepSpare);
            if self.shared.options.sync == SyncMode::Never {
                self.chore(HousekeepingTask::Sync);
            }
        }
        if let Some(known) = self.segments.last_mut().filter(|it| it.segment.open) {
            known.segment.open = false;
            let mirror = &self.shared.options.mirror;
            mirror
                .iter()
                .for_each(|it| it.closed(&known.segment, SystemTime::now()));
        }
        let old =
            (self.segments).partition_point(|it| it.segment.last_seq + OFFSETS_MAX < first_seq);
        for known in self.segments.iter_mut().take(old) {
            known.pages = Vec::new();
        }
        let id = self.next_id;
        invariant!(!self.opening, "segment {id} is requested twice");
        self.opening = true;
        if let Some(chores) = &self.chores {
            chores.open_segment(OpenSegmentRequest {
                id,
                first_seq,
                block_len,
            });
        }
    }

    fn fail(&mut self, error: WalError) {
        if self.failed.is_none() {
            tracing::error!(shard = self.shared.shard, error = %error, "the log stops");
            self.failed = Some(error.clone());
            self.events.push(WalEvent::Failed { error });
        }
    }

    /// Marks the log as temporarily unable to write, and reports `error` once.
    fn stall(&mut self, error: WalError) {
        if self.space != DiskSpaceState::Full {
            self.set_space(DiskSpaceState::Full);
            self.events.push(WalEvent::Failed { error });
        }
    }

    fn set_space(&mut self, space: DiskSpaceState) {
        if self.space != space {
            self.space = space;
            self.events.push(WalEvent::Space(space));
        }
    }

    /// Handles a completed block write, which is as durable as the sync mode guarantees.
    fn on_written(&mut self, seq: u64) {
        if self.shared.options.sync != SyncMode::Always
            && let Some(job) = self.pending.job(seq)
        {
            self.shared.note_unsynced(&job.file);
        }
        let in_flight = self.pending.written(seq, &self.shared.flushes);
        invariant!(
            in_flight,
            "block {seq} was written, and no such write is in flight; committed is {}",
            self.pending.committed()
        );
        self.commit();
        if self.failed.is_none() && self.space == DiskSpaceState::Full && self.can_write() {
            self.set_space(self.outlook);
        }
    }

    /// Commits the written log blocks that no longer wait for an overlapping write or flush. Call
    /// this whenever a write or flush has completed.
    fn commit(&mut self) {
        if self.failed.is_none() && self.pending.commit(&self.shared.flushes) {
            self.shared.set_committed(self.pending.committed());
        }
    }

    /// Closes the log and waits for the disk threads to finish its jobs. A job that is still
    /// blocked on the disk at the deadline is abandoned.
    fn stop(&mut self, deadline: Instant) {
        self.closed = true;
        self.shared.stop.store(true, Ordering::Relaxed);
        if matches!(self.shared.options.sync, SyncMode::Interval(_)) && !self.sealed {
            self.chore(HousekeepingTask::Sync);
        }
        self.chores = None;
        self.shared
            .send(DiskThreadJob::Forget(self.shared.dir.clone()));
        // Each disk job and the file maintenance task hold a reference to the shared state, so wait
        // until only the log's own reference remains.
        while Arc::strong_count(&self.shared) > 1 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_micros(200));
        }
        self.take_outcomes();
    }

    fn find(&self, seq: u64) -> Option<&RetainedWalSegment> {
        let after = self
            .segments
            .partition_point(|k| k.segment.first_seq <= seq);
        self.segments
            .get(after.checked_sub(1)?)
            .filter(|k| seq <= k.segment.last_seq)
    }
}
