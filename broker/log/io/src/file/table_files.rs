//! Implements the [`ShardFileSystem`] trait over a shard's files, for building and merging sorted
//! tables and for reading old entries.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::join_all;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_setfl, statx};
use vela_log::block::{AlignedBuf, PAGE};
use vela_log::sorted::{IndexPageCache, ShardFileId, ShardFileSystem, SortedTableJobLimits};
use vela_log::wal::WalError;

use super::super::regular;
use super::errors::wal_error;
use super::recover::reserve_path;
use super::segment::read_at;
use super::shared::FileWalSharedState;
use super::threads::DiskThreadJob;
use super::{DiskOperation, LogBackupTracker};

/// Maximum number of files that a background thread keeps open for reading. The most recently read
/// files are kept.
const OPEN_MAX: usize = 32;
/// How long a background thread keeps a file open. The space of a deleted file is freed only when
/// the file is closed.
pub const OPEN_FOR: Duration = Duration::from_secs(1);
/// Size of each background thread's cache of pages from the index files of sorted tables, in bytes.
const PAGES_BYTES: usize = 4 << 20;
/// Minimum interval between evictions of the unused pages in that cache.
const PAGES_EVICTION_INTERVAL: Duration = Duration::from_secs(120);
/// Number of bytes of a buffered file that are synced at a time. Kept small because log commits
/// wait for any sync in progress.
const SYNC_STEP: u64 = 1 << 20;
/// How long a background job waits for offloading to free disk space for one write, and
/// (`ROOM_STEP`) how often it polls.
const ROOM_WAIT: Duration = Duration::from_secs(10);
const ROOM_STEP: Duration = Duration::from_millis(20);
/// Limits in bytes that apply while offloading frees disk space. A job that builds a sorted table
/// may always write `SORT_MIN`, and must leave `STUBS_ROOM` free for the placeholders of offloaded
/// files.
const SORT_MIN: u64 = 1 << 20;
const STUBS_ROOM: u64 = 256 << 10;
/// A rate-limited background job that has fallen behind may catch up on at most this much time's
/// worth of reads in one burst.
const BURST: Duration = Duration::from_millis(20);
/// Background jobs whose read rate limit is at least this many bytes per second count as urgent.
/// Small, sequential requests cannot reach this rate alongside a busy log.
const HURRIED_RATE: u64 = 128 << 20;

/// The IO strategy of a background thread: blocking calls, or an async executor with direct IO.
#[allow(async_fn_in_trait)] // The futures stay on their thread.
pub trait BackgroundIoBackend {
    /// A file that is open for direct reads.
    type Direct;

    /// Whether new files are written with direct IO. The disk threads perform those writes, so the
    /// background thread never blocks.
    const WRITES_DIRECTLY: bool;

    /// Prepares a file for direct reads.
    ///
    /// # Errors
    /// Returns the file unchanged if direct IO is not possible.
    fn direct(&self, file: File) -> Result<Self::Direct, File>;

    /// Reads `len` bytes at an offset that need not be aligned. Returns fewer bytes only at the end
    /// of the file.
    async fn read(&self, file: &Self::Direct, offset: u64, len: usize) -> io::Result<Bytes>;

    /// Waits for a result from another thread.
    async fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        answer.await
    }

    /// Sleeps for at least `time`, letting the thread's other tasks run.
    async fn pause(&self, time: Duration);
}

/// Blocking file IO through the page cache. Its futures never return `Poll::Pending`.
#[derive(Copy, Clone, Debug, Default)]
pub struct BlockingIoBackend;

impl BackgroundIoBackend for BlockingIoBackend {
    type Direct = Infallible;

    const WRITES_DIRECTLY: bool = false;

    fn direct(&self, file: File) -> Result<Infallible, File> {
        Err(file)
    }

    async fn read(&self, file: &Infallible, _: u64, _: usize) -> io::Result<Bytes> {
        match *file {}
    }

    async fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        futures_executor::block_on(answer)
    }

    async fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

/// Switches a file to direct IO. Returns false if the file system does not support it, or requires
/// more than page alignment.
pub fn enable_direct_io(file: &File) -> bool {
    // Kernels too old to report the alignment do not support sectors larger than a page.
    let alignment = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .map_or(0, |it| it.stx_dio_offset_align);
    let enabled = || {
        fcntl_setfl(file, OFlags::DIRECT)
            .inspect_err(|error| tracing::debug!("no direct IO: {error}"))
    };
    alignment as usize <= PAGE && enabled().is_ok()
}

enum SortedTableReadHandle<D> {
    Direct(D),
    Plain(File),
}

/// A cached open file: its shard and file id, the time at which it was opened, and its handle.
type CachedOpenFile<D> = ((u32, ShardFileId), Instant, Rc<SortedTableReadHandle<D>>);
/// A newly created file, and whether it uses direct IO.
type SortedTableWriteHandle = (Arc<File>, bool);
/// A file created by a background job, with its handle, which becomes `None` once the file is
/// finished.
type NewSortedTableFile = (ShardFileId, Option<SortedTableWriteHandle>);
/// A write that a disk thread is performing: its file, and the receiver of its result.
type RunningWrite = (ShardFileId, oneshot::Receiver<io::Result<()>>);

/// The caches that one background thread keeps between tasks.
pub struct SortedTableWorkerCaches<F: BackgroundIoBackend> {
    io: F,
    /// Cache of recently read pages from the index files of sorted tables.
    pub pages: IndexPageCache,
    /// When the unused pages were last evicted.
    pages_evicted_at: Cell<Instant>,
    /// Files kept open for reading, with the most recently read file last.
    open: RefCell<VecDeque<CachedOpenFile<F::Direct>>>,
}

impl<F: BackgroundIoBackend> std::fmt::Debug for SortedTableWorkerCaches<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl<F: BackgroundIoBackend> SortedTableWorkerCaches<F> {
    /// Creates the empty caches of a background thread.
    pub fn new(io: F) -> Self {
        Self {
            io,
            pages: IndexPageCache::new(PAGES_BYTES),
            pages_evicted_at: Cell::new(Instant::now()),
            open: RefCell::default(),
        }
    }

    /// Closes the cached open files. Call this when the thread has been idle for [`OPEN_FOR`].
    pub fn close_files(&self) {
        self.open.borrow_mut().clear();
    }

    /// Returns access to a shard's files in `dir`, for an offline command that runs while the
    /// broker is stopped.
    pub fn offline(&self, dir: &Path, shard: u32) -> SortedTableJobFileSystem<'_, F> {
        SortedTableJobFileSystem {
            worker: self,
            dir: dir.to_path_buf(),
            shard,
            log: None,
            limits: SortedTableJobLimits::default(),
            is_fitted: Cell::new(false),
            read_at: Cell::new(Instant::now()),
            new: RefCell::default(),
            writing: Cell::new(None),
        }
    }

    /// Returns access to the files of an open log, for one background task.
    pub(super) fn online(
        &self,
        log: Arc<FileWalSharedState>,
        limits: SortedTableJobLimits,
    ) -> SortedTableJobFileSystem<'_, F> {
        if self.pages_evicted_at.get().elapsed() >= PAGES_EVICTION_INTERVAL {
            self.pages.evict_unused();
            self.pages_evicted_at.set(Instant::now());
        }
        let mut files = self.offline(&log.dir, log.shard);
        (files.log, files.limits) = (Some(log), limits);
        files
    }

    fn open(
        &self,
        key: (u32, ShardFileId),
        dir: &Path,
    ) -> io::Result<Rc<SortedTableReadHandle<F::Direct>>> {
        let known = {
            let (mut open, now) = (self.open.borrow_mut(), Instant::now());
            open.retain(|(_, since, _)| now < *since + OPEN_FOR);
            let index = open.iter().rposition(|(of, ..)| *of == key);
            index.and_then(|index| open.remove(index))
        };
        let (since, file) = match known {
            Some((_, since, file)) => (since, file),
            None => {
                let file = regular::open(&dir.join(key.1.to_string()))?;
                let file = self
                    .io
                    .direct(file)
                    .map_or_else(SortedTableReadHandle::Plain, SortedTableReadHandle::Direct);
                (Instant::now(), Rc::new(file))
            }
        };
        let mut open = self.open.borrow_mut();
        if open.len() >= OPEN_MAX {
            open.pop_front();
        }
        open.push_back((key, since, Rc::clone(&file)));
        Ok(file)
    }
}

/// Gives one background task (building, merging or reading sorted tables) access to a shard's
/// files, as a [`ShardFileSystem`].
pub struct SortedTableJobFileSystem<'a, F: BackgroundIoBackend> {
    worker: &'a SortedTableWorkerCaches<F>,
    dir: PathBuf,
    shard: u32,
    log: Option<Arc<FileWalSharedState>>,
    limits: SortedTableJobLimits,
    /// Whether the job builds a sorted table that was sized to fit the free disk space, and that
    /// will soon be offloaded.
    is_fitted: Cell<bool>,
    /// The earliest time at which the job's rate limit allows the next read.
    read_at: Cell<Instant>,
    new: RefCell<Vec<NewSortedTableFile>>,
    /// The last direct write. The job prepares its next write meanwhile, and learns the result
    /// before it writes or syncs again. It reads only finished files.
    writing: Cell<Option<RunningWrite>>,
}

impl<F: BackgroundIoBackend> std::fmt::Debug for SortedTableJobFileSystem<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SortedTableJobFileSystem({})", self.dir.display())
    }
}

impl<F: BackgroundIoBackend> SortedTableJobFileSystem<'_, F> {
    fn path(&self, file: ShardFileId) -> PathBuf {
        self.dir.join(file.to_string())
    }

    fn mirror(&self) -> Option<&Arc<LogBackupTracker>> {
        self.log.as_ref()?.options.mirror.as_ref()
    }

    /// Reads a range of an offloaded file from the bucket. Returns `None` if the file is not
    /// offloaded.
    async fn read_remote(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Option<Result<Bytes, WalError>> {
        let read = self
            .mirror()?
            .read_remote(file, offset..offset + len as u64)?;
        Some(self.worker.io.wait(read).await)
    }

    /// Like [`Self::check_room`], but waits for disk space while offloading is freeing some.
    async fn await_room(&self, file: ShardFileId, len: usize) -> Result<(), WalError> {
        let until = Instant::now() + ROOM_WAIT;
        loop {
            self.check(DiskOperation::WriteSorted, file)?;
            let is_coming =
                || self.mirror().is_some_and(|it| it.is_making_room()) && Instant::now() < until;
            match self.check_room(len) {
                Err(_) if is_coming() => self.worker.io.pause(ROOM_STEP).await,
                outcome => return outcome,
            }
        }
    }

    /// Removes the files created by a failed background job. The next start removes any leftovers.
    pub fn remove_new(&self) {
        for (file, _) in self.new.take() {
            if let Some(mirror) = self.mirror() {
                mirror.discard(file);
            } else if let Err(error) = fs::remove_file(self.path(file)) {
                tracing::warn!(shard = self.shard, %file, %error, "an unfinished file could not be removed");
            }
        }
    }

    fn check(&self, operation: DiskOperation, file: ShardFileId) -> Result<(), WalError> {
        match &self.log {
            Some(log) if log.stopping() => Err(WalError::Closed),
            Some(log) => {
                (log.inject_fault(operation)).map_err(|e| wal_error("using", &self.path(file), &e))
            }
            None => Ok(()),
        }
    }

    /// Checks that the disk has room for a background job to write `len` more bytes. The job must
    /// leave space for the log's next segment file. A job whose result will free disk space may
    /// also use most of the configured free-space headroom.
    fn check_room(&self, len: usize) -> Result<(), WalError> {
        let Some(log) = self.log.as_ref().filter(|log| log.options.headroom > 0) else {
            return Ok(());
        };
        let left = match self.limits.frees_room {
            true if self.is_fitted.get() => STUBS_ROOM,
            true => log.options.headroom / 8,
            false => log.options.headroom + log.segment_len,
        };
        match log.free_bytes() >= left + len as u64 {
            true => Ok(()),
            false => Err(WalError::Full(format!(
                "{} has no space for a sorted file",
                self.dir.display()
            ))),
        }
    }

    async fn keep_to_rate(&self, len: usize) {
        let (rate, now) = (self.limits.rate.load(Ordering::Relaxed), Instant::now());
        let from = self
            .read_at
            .get()
            .max(now.checked_sub(BURST).unwrap_or(now));
        let (time, wait) = match (len as u64 * 1_000_000).checked_div(rate) {
            Some(us) => (
                from + Duration::from_micros(us),
                from.saturating_duration_since(now),
            ),
            None => (now, Duration::ZERO),
        };
        self.read_at.set(time);
        self.worker.io.pause(wait).await;
    }

    /// Syncs a file or a directory. The sync goes through the log, because block commits must wait
    /// for every overlapping disk flush; see [`FileWalSharedState::flushing`].
    async fn sync(&self, file: Arc<File>) -> io::Result<()> {
        let Some(log) = &self.log else {
            return file.sync_all();
        };
        let (reply, outcome) = oneshot::channel();
        log.send(DiskThreadJob::Flush(Arc::clone(log), file, reply));
        self.worker
            .io
            .wait(outcome)
            .await
            .map_err(io::Error::other)?
    }

    fn new_file(&self, file: ShardFileId) -> io::Result<SortedTableWriteHandle> {
        let known = self
            .new
            .borrow()
            .iter()
            .rfind(|(id, _)| *id == file)
            .cloned();
        if let Some((_, open)) = known {
            return open.ok_or_else(|| io::Error::other("the file is finished"));
        }
        let mut options = OpenOptions::new();
        let plain = options
            .read(true)
            .write(true)
            .create_new(true)
            .open(self.path(file))?;
        let is_direct = F::WRITES_DIRECTLY && self.log.is_some() && enable_direct_io(&plain);
        let open = (Arc::new(plain), is_direct);
        self.new.borrow_mut().push((file, Some(open.clone())));
        Ok(open)
    }

    async fn write(&self, file: ShardFileId, offset: u64, data: &[u8]) -> io::Result<()> {
        let (plain, is_direct) = self.new_file(file)?;
        if let Some(log) = self.log.as_ref().filter(|_| is_direct) {
            let (mut pages, (reply, outcome)) = (AlignedBuf::new(data.len()), oneshot::channel());
            pages.put(0, data);
            log.send(DiskThreadJob::Append(plain, offset, pages, reply));
            self.writing.set(Some((file, outcome)));
            return Ok(());
        }
        plain.write_all_at(data, offset)?;
        match (offset + data.len() as u64) / SYNC_STEP > offset / SYNC_STEP {
            true => self.sync(plain).await,
            false => Ok(()),
        }
    }

    /// Waits for the last direct write, and returns its result.
    async fn end_write(&self) -> Result<(), WalError> {
        let Some((file, outcome)) = self.writing.take() else {
            return Ok(());
        };
        let written = self.worker.io.wait(outcome).await.map_err(io::Error::other);
        (written.flatten()).map_err(|e| wal_error("writing", &self.path(file), &e))
    }

    async fn sync_new(&self, file: ShardFileId) -> io::Result<()> {
        let open = self.new_file(file)?;
        self.sync(Arc::clone(&open.0)).await?;
        for (_, open) in self
            .new
            .borrow_mut()
            .iter_mut()
            .filter(|(id, _)| *id == file)
        {
            *open = None;
        }
        self.mirror().map_or(Ok(()), |it| it.add_table_file(file))?;
        // A sorted table's index file is written after its other files, so one directory sync here
        // covers them all.
        match file.is_index() || file.is_catalog() {
            true => self.sync(Arc::new(File::open(&self.dir)?)).await,
            false => Ok(()),
        }
    }
}

impl<F: BackgroundIoBackend> ShardFileSystem for SortedTableJobFileSystem<'_, F> {
    fn shard(&self) -> u32 {
        self.shard
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.keep_to_rate(len).await;
        self.check(DiskOperation::ReadRange, file)?;
        if let Some(read) = self.read_remote(file, offset, len).await {
            return read;
        }
        let read = async {
            match &*self.worker.open((self.shard, file), &self.dir)? {
                SortedTableReadHandle::Direct(direct) => {
                    self.worker.io.read(direct, offset, len).await
                }
                SortedTableReadHandle::Plain(plain) => read_at(plain, offset, len),
            }
        };
        let read = read.await;
        // Check again: the file may have been offloaded and its local copy recycled during the
        // read.
        if let Some(read) = self.read_remote(file, offset, len).await {
            return read;
        }
        read.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => self.damage(file, 0, "the file does not exist"),
            _ => wal_error("reading", &self.path(file), &e),
        })
    }

    async fn read_all(&self, ranges: &[(ShardFileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        // Start all bucket reads up front. Each begins when its future is created, not when it is
        // awaited.
        let begin = |&(file, offset, len): &(ShardFileId, u64, usize)| {
            self.mirror()?
                .read_remote(file, offset..offset + len as u64)
        };
        let begun: Vec<_> = ranges.iter().map(begin).collect();
        let reads =
            ranges
                .iter()
                .copied()
                .zip(begun)
                .map(|((file, offset, len), remote)| async move {
                    match remote {
                        Some(read) => Ok(Bytes::copy_from_slice(&self.worker.io.wait(read).await?)),
                        None => self.read(file, offset, len).await,
                    }
                });
        join_all(reads).await.into_iter().collect()
    }

    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        self.end_write().await?;
        self.await_room(file, data.len()).await?;
        let written = self.write(file, offset, data).await;
        written.map_err(|e| wal_error("writing", &self.path(file), &e))
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        self.end_write().await?;
        let synced = self.sync_new(file).await;
        synced.map_err(|e| wal_error("syncing", &self.path(file), &e))
    }

    /// Returns the number of bytes that the next job that builds a sorted table may write. A
    /// segment can be offloaded only after its entries are in a sorted table, and the whole table
    /// may not fit on a nearly full disk. So sorting proceeds in steps, and offloading each step's
    /// output frees space for the next.
    async fn room_for_sort(&self) -> u64 {
        let mirror = self.mirror().filter(|it| it.is_making_room());
        let log =
            (self.log.as_ref()).filter(|it| self.limits.frees_room && it.options.headroom > 0);
        let Some((mirror, log)) = mirror.zip(log) else {
            return u64::MAX;
        };
        // Require twice `SORT_MIN` of free space, because a sorted table takes in whole log blocks,
        // and the last one may double the size of a small table.
        let is_cramped = || log.free_bytes() < 2 * SORT_MIN + STUBS_ROOM;
        let until = Instant::now() + ROOM_WAIT;
        while is_cramped() && mirror.has_tables() && !log.stopping() && Instant::now() < until {
            self.worker.io.pause(ROOM_STEP).await;
        }
        if is_cramped()
            && mirror.is_making_room()
            && let Err(error) = fs::remove_file(reserve_path(&self.dir))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(shard = self.shard, %error, "the reserve could not be removed for a sort");
        }
        self.is_fitted.set(true);
        // Use half of the free space, shared among the shards. The other half is left for
        // checkpoints and short segments.
        (log.free_bytes() / 2 / log.options.neighbours.count()).max(SORT_MIN)
    }

    fn is_hurried(&self) -> bool {
        !(1..HURRIED_RATE).contains(&self.limits.rate.load(Ordering::Relaxed))
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        WalError::Corrupt {
            file: self.path(file),
            offset,
            seq: 0,
            what: what.into(),
        }
    }
}

/// Lists the index and data files of sorted tables, and the catalog files of idle topics, in a
/// shard's directory, sorted by id.
pub fn table_files(dir: &Path) -> io::Result<Vec<ShardFileId>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.extend(entry?.file_name().to_str().and_then(ShardFileId::parse));
    }
    files.sort_unstable();
    Ok(files)
}
