//! The files of a shard as a [`Disk`]: what sorts, merges and cold reads call.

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
use vela_log::sorted::{Disk, FileId, JobLimits, PageCache};
use vela_log::wal::WalError;

use super::super::regular;
use super::errors::wal_error;
use super::recover::reserve_path;
use super::segment::read_at;
use super::shared::Shared;
use super::threads::Job;
use super::{Mirror, Operation};

/// Files that a thread keeps open for reading: those that it has read last.
const OPEN_MAX: usize = 32;
/// How long it keeps one. The room of a deleted file is free only when it is closed.
pub const OPEN_FOR: Duration = Duration::from_secs(1);
/// Pages of indexes that a thread keeps, bytes.
const PAGES_BYTES: usize = 4 << 20;
/// Bytes of a file in the page cache that are synced at a time. Commits wait for a sync in progress.
const SYNC_STEP: u64 = 1 << 20;
/// How long a job waits for offloading to make room for one write, and how often it looks.
const ROOM_WAIT: Duration = Duration::from_secs(10);
const ROOM_STEP: Duration = Duration::from_millis(20);
/// While files are leaving the disk: the bytes of the smallest sort, and those that a sort leaves free for stubs.
const SORT_MIN: u64 = 1 << 20;
const STUBS_ROOM: u64 = 256 << 10;
/// Unused time of a job's rate that it may make up for.
const BURST: Duration = Duration::from_millis(20);
/// Bytes a second that short requests, one at a time, do not reach beside a busy log.
const HURRIED_RATE: u64 = 128 << 20;

/// How a background thread waits: with blocking calls, or on an executor with direct IO.
#[allow(async_fn_in_trait)] // The futures stay on their thread.
pub trait FileIo {
    /// A file that is open for direct reads.
    type Direct;

    /// Whether new files are written with direct IO. The disk threads do that, so this thread never blocks.
    const WRITES_DIRECTLY: bool;

    /// Prepares a file for direct reads.
    ///
    /// # Errors
    /// Returns the file where that is not possible.
    fn direct(&self, file: File) -> Result<Self::Direct, File>;

    /// Up to `len` bytes at any offset: fewer only at the end of the file.
    async fn read(&self, file: &Self::Direct, offset: u64, len: usize) -> io::Result<Bytes>;

    /// Waits for another thread.
    async fn wait<T>(&self, answer: impl Future<Output = T>) -> T {
        answer.await
    }

    /// Lets other work of the thread run, and returns after at least this time.
    async fn pause(&self, time: Duration);
}

/// Plain file calls through the page cache. Its futures are never pending.
#[derive(Copy, Clone, Debug, Default)]
pub struct PlainIo;

impl FileIo for PlainIo {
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

/// Switches a file to direct IO. False if its file system lacks that, or needs more alignment than a page.
pub fn enable_direct_io(file: &File) -> bool {
    // Kernels that cannot tell the alignment have no larger sectors.
    let alignment = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
        .map_or(0, |it| it.stx_dio_offset_align);
    let enabled = || {
        fcntl_setfl(file, OFlags::DIRECT)
            .inspect_err(|error| tracing::debug!("no direct IO: {error}"))
    };
    alignment as usize <= PAGE && enabled().is_ok()
}

enum Reading<D> {
    Direct(D),
    Plain(File),
}

/// A file that is open for reading: its shard and id, and when it was opened.
type OpenFile<D> = ((u32, FileId), Instant, Rc<Reading<D>>);
/// A new file, and whether it has direct IO.
type NewFile = (Arc<File>, bool);
/// A file that was created; `None` once it is finished.
type Created = (FileId, Option<NewFile>);

/// What one background thread keeps from one piece of work to the next.
pub struct Worker<F: FileIo> {
    io: F,
    /// The pages of indexes that it has read last.
    pub pages: PageCache,
    /// The file that was read last is last.
    open: RefCell<VecDeque<OpenFile<F::Direct>>>,
}

impl<F: FileIo> std::fmt::Debug for Worker<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

impl<F: FileIo> Worker<F> {
    /// A worker that has nothing open.
    pub fn new(io: F) -> Self {
        Self {
            io,
            pages: PageCache::new(PAGES_BYTES),
            open: RefCell::default(),
        }
    }

    /// Closes the files that are kept open. To be called when the thread has had no work for [`OPEN_FOR`].
    pub fn close_files(&self) {
        self.open.borrow_mut().clear();
    }

    /// The files of a shard in `dir`, for a program that runs while no broker does.
    pub fn offline(&self, dir: &Path, shard: u32) -> TableFiles<'_, F> {
        TableFiles {
            worker: self,
            dir: dir.to_path_buf(),
            shard,
            log: None,
            limits: JobLimits::default(),
            is_fitted: Cell::new(false),
            read_at: Cell::new(Instant::now()),
            new: RefCell::default(),
        }
    }

    /// The files of an open log, for one piece of work.
    pub(super) fn online(&self, log: Arc<Shared>, limits: JobLimits) -> TableFiles<'_, F> {
        let mut files = self.offline(&log.dir, log.shard);
        (files.log, files.limits) = (Some(log), limits);
        files
    }

    fn open(&self, key: (u32, FileId), dir: &Path) -> io::Result<Rc<Reading<F::Direct>>> {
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
                    .map_or_else(Reading::Plain, Reading::Direct);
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

/// See the module.
pub struct TableFiles<'a, F: FileIo> {
    worker: &'a Worker<F>,
    dir: PathBuf,
    shard: u32,
    log: Option<Arc<Shared>>,
    limits: JobLimits,
    /// The job is a sort that was fitted to the free room, and whose files leave the disk soon.
    is_fitted: Cell<bool>,
    /// When the rate allows the next read.
    read_at: Cell<Instant>,
    new: RefCell<Vec<Created>>,
}

impl<F: FileIo> std::fmt::Debug for TableFiles<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "TableFiles({})", self.dir.display())
    }
}

impl<F: FileIo> TableFiles<'_, F> {
    fn path(&self, file: FileId) -> PathBuf {
        self.dir.join(file.to_string())
    }

    fn mirror(&self) -> Option<&Arc<Mirror>> {
        self.log.as_ref()?.options.mirror.as_ref()
    }

    /// `None` if the file is not offloaded.
    async fn read_remote(
        &self,
        file: FileId,
        offset: u64,
        len: usize,
    ) -> Option<Result<Bytes, WalError>> {
        let read = self
            .mirror()?
            .read_remote(file, offset..offset + len as u64)?;
        Some(self.worker.io.wait(read).await)
    }

    /// [`Self::check_room`], after a wait if files are leaving the disk.
    async fn await_room(&self, file: FileId, len: usize) -> Result<(), WalError> {
        let until = Instant::now() + ROOM_WAIT;
        loop {
            self.check(Operation::WriteSorted, file)?;
            let is_coming =
                || self.mirror().is_some_and(|it| it.is_making_room()) && Instant::now() < until;
            match self.check_room(len) {
                Err(_) if is_coming() => self.worker.io.pause(ROOM_STEP).await,
                outcome => return outcome,
            }
        }
    }

    /// Removes the files that were created, after their job has failed. A start removes what is left.
    pub fn remove_new(&self) {
        for (file, _) in self.new.take() {
            if let Some(mirror) = self.mirror() {
                mirror.discard(file);
            } else if let Err(error) = fs::remove_file(self.path(file)) {
                tracing::warn!(shard = self.shard, %file, %error, "an unfinished file could not be removed");
            }
        }
    }

    fn check(&self, operation: Operation, file: FileId) -> Result<(), WalError> {
        match &self.log {
            Some(log) if log.stopping() => Err(WalError::Closed),
            Some(log) => {
                (log.fault(operation)).map_err(|e| wal_error("using", &self.path(file), &e))
            }
            None => Ok(()),
        }
    }

    /// A job leaves the log the room for its next segment, unless it frees room: then it leaves a part of the headroom.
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

    /// Syncs a file or a directory. The log has to know of every flush, see [`Shared::flushing`].
    async fn sync(&self, file: Arc<File>) -> io::Result<()> {
        let Some(log) = &self.log else {
            return file.sync_all();
        };
        let (reply, outcome) = oneshot::channel();
        log.send(Job::Flush(Arc::clone(log), file, reply));
        self.worker
            .io
            .wait(outcome)
            .await
            .map_err(io::Error::other)?
    }

    fn new_file(&self, file: FileId) -> io::Result<NewFile> {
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

    async fn write(&self, file: FileId, offset: u64, data: &[u8]) -> io::Result<()> {
        let (plain, is_direct) = self.new_file(file)?;
        if let Some(log) = self.log.as_ref().filter(|_| is_direct) {
            let (mut pages, (reply, outcome)) = (AlignedBuf::new(data.len()), oneshot::channel());
            pages.put(0, data);
            log.send(Job::Append(plain, offset, pages, reply));
            return self
                .worker
                .io
                .wait(outcome)
                .await
                .map_err(io::Error::other)?;
        }
        plain.write_all_at(data, offset)?;
        match (offset + data.len() as u64) / SYNC_STEP > offset / SYNC_STEP {
            true => self.sync(plain).await,
            false => Ok(()),
        }
    }

    async fn sync_new(&self, file: FileId) -> io::Result<()> {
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
        // The index is the last file of a table, so one sync of the directory serves all.
        match file.is_index() || file.is_catalog() {
            true => self.sync(Arc::new(File::open(&self.dir)?)).await,
            false => Ok(()),
        }
    }
}

impl<F: FileIo> Disk for TableFiles<'_, F> {
    fn shard(&self) -> u32 {
        self.shard
    }

    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.keep_to_rate(len).await;
        self.check(Operation::ReadRange, file)?;
        if let Some(read) = self.read_remote(file, offset, len).await {
            return read;
        }
        let read = async {
            match &*self.worker.open((self.shard, file), &self.dir)? {
                Reading::Direct(direct) => self.worker.io.read(direct, offset, len).await,
                Reading::Plain(plain) => read_at(plain, offset, len),
            }
        };
        let read = read.await;
        // The file may have left the disk meanwhile, and been recycled.
        if let Some(read) = self.read_remote(file, offset, len).await {
            return read;
        }
        read.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => self.damage(file, 0, "the file does not exist"),
            _ => wal_error("reading", &self.path(file), &e),
        })
    }

    async fn read_all(&self, ranges: &[(FileId, u64, usize)]) -> Result<Vec<Bytes>, WalError> {
        // A remote read begins when it is made, and not when it is awaited.
        let begin = |&(file, offset, len): &(FileId, u64, usize)| {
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

    async fn append(&self, file: FileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        self.await_room(file, data.len()).await?;
        let written = self.write(file, offset, data).await;
        written.map_err(|e| wal_error("writing", &self.path(file), &e))
    }

    async fn finish(&self, file: FileId) -> Result<(), WalError> {
        let synced = self.sync_new(file).await;
        synced.map_err(|e| wal_error("syncing", &self.path(file), &e))
    }

    /// A segment leaves the disk only when it is sorted, and all of its table may not fit. So it is sorted in steps,
    /// whose files make room for the next by leaving.
    async fn room_for_sort(&self) -> u64 {
        let mirror = self.mirror().filter(|it| it.is_making_room());
        let log =
            (self.log.as_ref()).filter(|it| self.limits.frees_room && it.options.headroom > 0);
        let Some((mirror, log)) = mirror.zip(log) else {
            return u64::MAX;
        };
        // The last block may double a small sort.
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
        // The other half is for checkpoints and short segments.
        (log.free_bytes() / 2 / log.options.neighbours.count()).max(SORT_MIN)
    }

    fn is_hurried(&self) -> bool {
        !(1..HURRIED_RATE).contains(&self.limits.rate.load(Ordering::Relaxed))
    }

    fn damage(&self, file: FileId, offset: u64, what: &str) -> WalError {
        WalError::Corrupt {
            file: self.path(file),
            offset,
            seq: 0,
            what: what.into(),
        }
    }
}

/// The indexes, sorted files and catalogs in a shard's directory, in the order of their ids.
pub fn table_files(dir: &Path) -> io::Result<Vec<FileId>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.extend(entry?.file_name().to_str().and_then(FileId::parse));
    }
    files.sort_unstable();
    Ok(files)
}
