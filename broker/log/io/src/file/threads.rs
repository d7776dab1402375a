//! Runs the blocking disk work of the logs on thread pools that all cores (event loop threads)
//! share.
//!
//! Each kind of work has its own queue, so one log's file maintenance delays neither another log's
//! writes nor the opening of its next segment. The logs bound the queues: writes by their byte
//! budgets, reads by their limits, and all other jobs to one of each kind per log.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;

use futures_channel::oneshot;

use super::background::LogTaskDispatcher;
use super::chores::{HousekeepingPriority, HousekeepingScheduler};
use super::pool::{BlockingCallQueue, BlockingThreadPool};
use super::reader::{BlockReadJob, BlockReader};
use super::shared::{BlockWriteJob, FileWalSharedState};
use vela_log::block::AlignedBuf;
use vela_log::wal::WalError;

/// Maximum number of log block writes that one core (event loop thread) may have running on the
/// disk threads.
const WRITERS: usize = 16;
/// Maximum number of concurrent writes to sorted table files per core (event loop thread): one for
/// the job that builds a table and one for the job that merges tables.
const APPENDERS: usize = 2;

/// A blocking job for the disk threads. Timer jobs hold only a weak reference, so that closing the
/// log does not wait for them.
pub(super) enum DiskThreadJob {
    Write(Arc<FileWalSharedState>, BlockWriteJob),
    Read(Arc<FileWalSharedState>, BlockReadJob),
    /// Evicts the block reader's cached state for this segment, or for all segments in this
    /// directory.
    Forget(PathBuf),
    /// The periodic sync of `--sync interval`.
    Sync(Weak<FileWalSharedState>),
    /// Writes pages at this offset to an output file of a job that builds or merges sorted tables.
    Append(Arc<File>, u64, AlignedBuf, oneshot::Sender<io::Result<()>>),
    /// Syncs an output file of a job that builds or merges sorted tables.
    Flush(
        Arc<FileWalSharedState>,
        Arc<File>,
        oneshot::Sender<io::Result<()>>,
    ),
    Housekeep(Arc<HousekeepingScheduler>, HousekeepingPriority),
    /// Fires the timer of a log's file maintenance that was scheduled for the given time.
    Timer(Weak<HousekeepingScheduler>, Instant),
}

impl DiskThreadJob {
    fn run(self, reader: &Mutex<BlockReader>) {
        let reader = || reader.lock().unwrap_or_else(PoisonError::into_inner);
        match self {
            Self::Write(log, job) => log.write(job),
            Self::Read(log, job) => reader().read(&log, &job),
            Self::Forget(path) => reader().forget(&path),
            Self::Sync(log) => log.upgrade().iter().for_each(|log| log.sync_on_timer()),
            Self::Append(file, offset, pages, reply) => {
                drop(reply.send(file.write_all_at(pages.bytes(), offset)))
            }
            Self::Flush(log, file, reply) => drop(reply.send(log.flush(&file))),
            Self::Housekeep(chores, priority) => chores.take_turn(priority),
            Self::Timer(chores, at) => chores
                .upgrade()
                .iter()
                .for_each(|chores| chores.on_timer(at)),
        }
    }
}

/// The queues that one core (event loop thread) has on the shared disk threads, for the writes,
/// reads, syncs and file maintenance of its logs.
pub struct DiskThreads {
    writes: BlockingCallQueue,
    reads: BlockingCallQueue,
    syncs: BlockingCallQueue,
    appends: BlockingCallQueue,
    flushes: BlockingCallQueue,
    openings: BlockingCallQueue,
    housekeeping: BlockingCallQueue,
    reader: Arc<Mutex<BlockReader>>,
    pub(super) background: LogTaskDispatcher,
}

impl std::fmt::Debug for DiskThreads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskThreads").finish_non_exhaustive()
    }
}

impl DiskThreads {
    /// Starts the disk thread pools. Each writer thread calls `prepare_writer` first. The threads
    /// inherit the caller's CPU affinity, so do not call this from a pinned core. Reads of old
    /// entries and jobs that build or merge sorted tables are sent to `background`.
    ///
    /// # Errors
    /// Returns `Unavailable` if a thread cannot be spawned.
    pub fn start(
        prepare_writer: fn(),
        background: LogTaskDispatcher,
    ) -> Result<Arc<Self>, WalError> {
        let refused = |e| WalError::Unavailable(format!("starting a helper thread: {e}"));
        let writers = BlockingThreadPool::start("vela-write", prepare_writer).map_err(refused)?;
        let others = BlockingThreadPool::start("vela-disk", || {}).map_err(refused)?;
        Ok(Self::on(&writers, &others, background))
    }

    /// Creates a set of queues on the same thread pools, for another core (event loop thread).
    pub fn for_another_core(&self, background: LogTaskDispatcher) -> Arc<Self> {
        Self::on(self.writes.pool(), self.reads.pool(), background)
    }

    fn on(
        writers: &Arc<BlockingThreadPool>,
        others: &Arc<BlockingThreadPool>,
        background: LogTaskDispatcher,
    ) -> Arc<Self> {
        Arc::new(Self {
            writes: writers.lane(WRITERS),
            reads: others.lane(1),
            syncs: others.lane(1),
            appends: others.lane(APPENDERS),
            flushes: others.lane(1),
            openings: others.lane(1),
            housekeeping: others.lane(1),
            reader: Arc::default(),
            background,
        })
    }

    fn lane_for(&self, job: &DiskThreadJob) -> &BlockingCallQueue {
        match job {
            DiskThreadJob::Write(..) => &self.writes,
            DiskThreadJob::Read(..) | DiskThreadJob::Forget(_) => &self.reads,
            DiskThreadJob::Sync(_) => &self.syncs,
            DiskThreadJob::Append(..) => &self.appends,
            DiskThreadJob::Flush(..) => &self.flushes,
            DiskThreadJob::Housekeep(_, HousekeepingPriority::Opening) => &self.openings,
            DiskThreadJob::Housekeep(_, HousekeepingPriority::Background)
            | DiskThreadJob::Timer(..) => &self.housekeeping,
        }
    }

    pub(super) fn send(&self, job: DiskThreadJob) {
        let reader = Arc::clone(&self.reader);
        self.lane_for(&job).run(move || job.run(&reader));
    }

    pub(super) fn send_at(&self, at: Instant, job: DiskThreadJob) {
        let reader = Arc::clone(&self.reader);
        self.lane_for(&job).run_at(at, move || job.run(&reader));
    }
}
