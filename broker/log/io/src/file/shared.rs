//! The state that a [`FileWal`](super::FileWal) shares with the disk threads, and the writes and
//! syncs that those threads perform. The threads make no decisions: they report results, which the
//! `FileWal` handles on its core.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Instant;

use bytes::Bytes;
use crossbeam_channel::Sender;
use futures_channel::oneshot;

use super::background::{LogBackgroundTask, plain_threads};
use super::errors::{is_disk_failure, wal_error};
use super::pending::FlushCounter;
use super::segment::{STEP, SegmentFile, SegmentHeader};
use super::threads::{DiskThreadJob, DiskThreads};
use super::{DiskOperation, FileWalOptions, SyncMode};
use vela_log::block::Block;
use vela_log::sorted::BackgroundIoResult;
use vela_log::wal::{DiskSpaceState, WalError, WalWaker};

/// A result or notification that another thread sends to the log. The queue is bounded by the
/// outstanding requests: block writes by the byte budget, reads by their limit, one segment
/// opening, one checkpoint, one record of a clean close, two background jobs, one backup snapshot,
/// and one offload update.
#[derive(Debug)]
pub(super) enum DiskIoCompletion {
    Written {
        seq: u64,
        result: Result<(), WalError>,
    },
    Read {
        token: u64,
        seq: u64,
        segment: u64,
        result: Result<Block, WalError>,
    },
    Opened {
        id: u64,
        file: Arc<SegmentFile>,
        /// Size of the file, in bytes.
        len: u64,
    },
    OpenFailed {
        error: WalError,
    },
    Space(DiskSpaceState),
    /// A background task (reading old entries, or building or merging sorted tables) has finished.
    Done(Box<BackgroundIoResult>),
    /// The backup thread requests a snapshot of the log's files.
    Snapshot(oneshot::Sender<vela_backup::format::ShardBackupSnapshot>),
    /// The progress of offloading has changed, and the log must report that to its shard.
    Offload,
    /// The retry delay has passed, so writes that failed temporarily should be retried.
    Retry,
    /// A sync by the log's file maintenance or a background job has completed, and a block commit
    /// was waiting for it.
    Flushed,
    Checkpoint {
        token: u64,
        result: Result<(), WalError>,
    },
    Sealed {
        result: Result<(), WalError>,
    },
    /// The disk has failed, and the log stops permanently.
    Failed {
        error: WalError,
    },
}

/// A request to write one block at an offset in a segment file.
#[derive(Debug, Clone)]
pub(super) struct BlockWriteJob {
    pub(super) seq: u64,
    pub(super) file: Arc<SegmentFile>,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// The disk threads and waker of the core (event loop thread) that currently owns a log.
pub(super) struct LogIoContext {
    pub(super) threads: Arc<DiskThreads>,
    pub(super) wake: Option<WalWaker>,
}

pub(super) struct FileWalSharedState {
    pub(super) dir: PathBuf,
    pub(super) shard: u32,
    pub(super) epoch: u64,
    /// The log's options, except for `threads` and `wake`, which are moved to `attachment`.
    pub(super) options: FileWalOptions,
    /// Size of a full-size segment file, in bytes.
    pub(super) segment_len: u64,
    attachment: RwLock<LogIoContext>,
    done: Sender<DiskIoCompletion>,
    pub(super) stop: AtomicBool,
    pub(super) flushes: FlushCounter,
    /// Held during each disk flush, so that flushes complete in the order in which they were
    /// counted.
    flushing: Mutex<()>,
    committed: AtomicU64,
    /// The number of blocks submitted since the log was opened, and their total size in bytes.
    submitted: [AtomicU64; 2],
    /// The last synced block. Unused with [`SyncMode::Always`], where every committed block is synced.
    pub(super) synced: AtomicU64,
    /// Files with writes that are not synced (never with [`SyncMode::Always`]).
    dirty: Mutex<Vec<Arc<SegmentFile>>>,
    /// Held while files are synced. Set to true once a sync has failed, after which no further
    /// block may be reported as synced.
    sync_failed: Mutex<bool>,
    /// Whether the sync timer for [`SyncMode::Interval`] is currently scheduled.
    sync_due: AtomicBool,
}

impl FileWalSharedState {
    /// Creates the shared state of a log whose blocks up to `upto` are on disk. Starts disk threads
    /// if `options` provides none.
    pub(super) fn new(
        dir: PathBuf,
        shard: u32,
        epoch: u64,
        mut options: FileWalOptions,
        upto: u64,
        done: Sender<DiskIoCompletion>,
    ) -> Result<Self, WalError> {
        let threads = options
            .threads
            .take()
            .map_or_else(|| DiskThreads::start(|| {}, plain_threads(0)), Ok)?;
        let wake = options.wake.take();
        Ok(Self {
            dir,
            shard,
            epoch,
            segment_len: options.segment_len(),
            options,
            attachment: RwLock::new(LogIoContext { threads, wake }),
            done,
            stop: AtomicBool::new(false),
            flushes: FlushCounter::default(),
            flushing: Mutex::default(),
            committed: AtomicU64::new(upto),
            submitted: Default::default(),
            synced: AtomicU64::new(upto),
            dirty: Mutex::default(),
            sync_failed: Mutex::default(),
            sync_due: AtomicBool::new(false),
        })
    }

    /// Builds the header for a new log segment, with the epoch in which the log was opened.
    pub(super) fn segment_header(&self, id: u64, first_seq: u64) -> SegmentHeader {
        SegmentHeader {
            shard: self.shard,
            id,
            epoch: self.epoch,
            first_seq,
            nonce: self.options.nonce,
        }
    }

    fn attachment(&self) -> RwLockReadGuard<'_, LogIoContext> {
        self.attachment
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Redirects the log's future disk jobs and wake-ups to another core (event loop thread).
    pub(super) fn attach(self: &Arc<Self>, attachment: LogIoContext) {
        *self
            .attachment
            .write()
            .unwrap_or_else(PoisonError::into_inner) = attachment;
        if self.sync_due.load(Ordering::SeqCst) {
            // Sync now: the log's previous disk threads may exit before their sync timer fires.
            self.send(DiskThreadJob::Sync(Arc::downgrade(self)));
        }
        // Wake the log's new owner, because wake-ups for pending disk results went to the old one.
        self.wake();
    }

    pub(super) fn send(&self, job: DiskThreadJob) {
        self.attachment().threads.send(job);
    }

    pub(super) fn send_at(&self, at: Instant, job: DiskThreadJob) {
        self.attachment().threads.send_at(at, job);
    }

    pub(super) fn dispatch(&self, task: LogBackgroundTask) {
        // Release the lock before dispatching: a task that is rejected immediately takes the lock
        // again to report that.
        let threads = Arc::clone(&self.attachment().threads);
        (threads.background)(task);
    }

    fn wake(&self) {
        if let Some(wake) = &self.attachment().wake {
            wake();
        }
    }

    pub(super) fn report(&self, done: DiskIoCompletion) {
        // Sending fails only if the log was dropped, in which case the result is not needed.
        let _ = self.done.send(done);
        self.wake();
    }

    /// Classifies an IO error of the log's file maintenance, and stops the log if the disk has
    /// failed.
    pub(super) fn classify(&self, what: &str, cause: &io::Error) -> WalError {
        let error = wal_error(what, &self.dir, cause);
        if is_disk_failure(cause) {
            self.report(DiskIoCompletion::Failed {
                error: error.clone(),
            });
        }
        error
    }

    /// Runs `work`, which flushes the disk's cache. Blocks whose writes overlap the flush are
    /// committed only after it completes, and never if it hits a disk failure; see
    /// [`super::pending`].
    pub(super) fn flushing<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _turn = self.flushing.lock();
        let number = self.flushes.begin();
        let result = self
            .inject_fault(DiskOperation::Flush)
            .and_then(|()| work());
        match &result {
            Err(cause) if is_disk_failure(cause) => {
                let error = wal_error("syncing a file in", &self.dir, cause);
                self.report(DiskIoCompletion::Failed { error });
            }
            _ if self.flushes.end(number) => self.report(DiskIoCompletion::Flushed),
            _ => {}
        }
        result
    }

    /// Syncs a file or a directory for the log's file maintenance or a background job.
    pub(super) fn flush(&self, file: &File) -> io::Result<()> {
        self.flushing(|| file.sync_all())
    }

    pub(super) fn inject_fault(&self, operation: DiskOperation) -> io::Result<()> {
        let faults = self.options.faults.as_ref();
        faults.map_or(Ok(()), |f| f.before(operation))
    }

    /// Returns the available bytes on the log's file system, or 0 if the file system does not
    /// report them.
    pub(super) fn free_bytes(&self) -> u64 {
        let injected = self.options.faults.as_ref().and_then(|f| f.free_bytes());
        injected.unwrap_or_else(|| {
            rustix::fs::statvfs(&self.dir).map_or(0, |s| s.f_bavail.saturating_mul(s.f_frsize))
        })
    }

    /// Whether a new file of `len` bytes would leave at least [`FileWalOptions::headroom`] bytes of
    /// the disk free.
    pub(super) fn has_room_for(&self, len: u64) -> bool {
        let headroom = self.options.headroom;
        headroom == 0 || self.free_bytes() >= headroom.saturating_add(len)
    }

    pub(super) fn note_submitted(&self, len: usize) {
        let [blocks, bytes] = &self.submitted;
        bytes.fetch_add(len as u64, Ordering::Relaxed);
        blocks.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn submitted(&self) -> [u64; 2] {
        self.submitted
            .each_ref()
            .map(|it| it.load(Ordering::Relaxed))
    }

    /// Returns whether `block` should be split into several writes, because a single large write
    /// would delay the small writes of other shards.
    pub(super) fn writes_in_pieces(&self, block: &[u8]) -> bool {
        block.len() > STEP
            && self.options.sync == SyncMode::Always
            && self
                .options
                .neighbours
                .would_wait_for(self.shard, Instant::now())
    }

    /// Writes a block on the calling thread and reports the outcome.
    pub(super) fn write(&self, job: BlockWriteJob) {
        let BlockWriteJob {
            seq,
            file,
            offset,
            bytes,
        } = job;
        let result = self
            .inject_fault(DiskOperation::Write { seq })
            .and_then(|()| match self.writes_in_pieces(&bytes) {
                true => file.write_in_pieces(&bytes, offset),
                false => file.write(&bytes, offset),
            });
        // Drop this reference before reporting, so that the commit can free the block's memory.
        drop(bytes);
        let result = result.map_err(|e| wal_error("writing a block in", &self.dir, &e));
        self.report(DiskIoCompletion::Written { seq, result });
    }

    /// Registers a completed write to `file` for the next sync. Call this on the thread that uses
    /// the log, before committing the block.
    pub(super) fn note_unsynced(&self, file: &Arc<SegmentFile>) {
        if file.mark_dirty() {
            let mut dirty = self.dirty.lock().unwrap_or_else(PoisonError::into_inner);
            dirty.push(Arc::clone(file));
        }
    }

    /// Publishes the number of the last committed block. With [`SyncMode::Interval`], schedules a
    /// sync within the interval.
    pub(super) fn set_committed(self: &Arc<Self>, upto: u64) {
        self.committed.store(upto, Ordering::Release);
        if let SyncMode::Interval(interval) = self.options.sync
            && !self.sync_due.swap(true, Ordering::SeqCst)
            && let Some(at) = Instant::now().checked_add(interval)
        {
            self.send_at(at, DiskThreadJob::Sync(Arc::downgrade(self)));
        }
    }

    pub(super) fn sync_on_timer(&self) {
        // Use `swap` rather than `store`, so that this sync covers every commit that saw the timer
        // as scheduled.
        self.sync_due.swap(false, Ordering::SeqCst);
        // `sync_dirty` reports any failure to the log itself.
        let _ = self.sync_dirty();
    }

    /// Syncs all blocks that were committed before the call.
    ///
    /// # Errors
    /// Fails if this sync or any earlier one has failed, because the page cache may have dropped
    /// the data and a second attempt would not detect that. The first failure is reported to the
    /// log.
    pub(super) fn sync_dirty(&self) -> Result<(), WalError> {
        let mut failed = self
            .sync_failed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if *failed {
            let text = format!("a sync of a segment in {} has failed", self.dir.display());
            return Err(WalError::Unavailable(text));
        }
        // Read `committed` before taking the dirty files: a block's file is marked dirty before the
        // block is committed.
        let upto = self.committed.load(Ordering::Acquire);
        let files = std::mem::take(&mut *self.dirty.lock().unwrap_or_else(PoisonError::into_inner));
        for file in files {
            if let Err(e) = self
                .inject_fault(DiskOperation::Sync)
                .and_then(|()| file.sync())
            {
                *failed = true;
                let text = format!("syncing a segment in {}: {e}", self.dir.display());
                let error = WalError::Unavailable(text);
                self.report(DiskIoCompletion::Failed {
                    error: error.clone(),
                });
                return Err(error);
            }
        }
        if self.synced.fetch_max(upto, Ordering::AcqRel) < upto
            && self.options.sync != SyncMode::Always
        {
            self.wake();
        }
        Ok(())
    }

    pub(super) fn stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}
