//! The background tasks of a log (reading old entries, building sorted tables and merging them),
//! and threads that run them with blocking file IO.

use std::sync::{Arc, Weak};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use vela_log::sorted::{
    BackgroundIoResult, BackgroundIoTask, NewSortedTableParams, ShardFileId, SortedTableJob,
    SortedTableJobLimits, SortedTableList, WalSegmentBlockIndex, run_to_completion,
};
use vela_log::wal::{WalError, WalEvent};

use super::errors::wal_error;
use super::housekeeper::HousekeepingTask;
use super::segment::segment_path;
use super::shared::{DiskIoCompletion, FileWalSharedState};
use super::table_files::{
    BackgroundIoBackend, BlockingIoBackend, OPEN_FOR, SortedTableWorkerCaches, table_files,
};
use super::{FileWal, RetainedWalSegment, random_nonce, stub};

/// The kinds of background task of a shard's log. A task never waits for a task of another kind.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum LogTaskKind {
    /// A read of old entries from sorted tables (a cold read). Many may run concurrently.
    Read,
    /// A read of byte ranges from local log segments, which never waits for a bucket. Many may run
    /// concurrently.
    Ranges,
    /// A sort job, which builds a sorted table (an index by ledger) from the oldest log entries.
    /// Each core runs one at a time to bound memory use.
    Sort,
    /// A job that merges sorted tables, counts their live bytes or writes a catalog file (the
    /// stored state of idle topics). Each core runs one at a time.
    Merge,
}

/// A background task of a log. A queued task holds only a weak reference, so it does not prevent
/// the log from closing.
#[derive(Debug)]
pub struct LogBackgroundTask {
    log: Weak<FileWalSharedState>,
    work: BackgroundIoTask,
    output: NewSortedTableParams,
    segments: Vec<WalSegmentBlockIndex>,
}

/// Callback that schedules the background tasks of all logs on one core (event loop thread). It
/// never blocks; the shards limit the number of tasks.
pub type LogTaskDispatcher = Box<dyn Fn(LogBackgroundTask) + Send + Sync>;

impl LogBackgroundTask {
    /// Returns the kind of the task.
    pub fn kind(&self) -> LogTaskKind {
        match self.work {
            BackgroundIoTask::Read(_) | BackgroundIoTask::Load(_) => LogTaskKind::Read,
            BackgroundIoTask::Ranges(_) => LogTaskKind::Ranges,
            BackgroundIoTask::Job(SortedTableJob::Sort(_), _) => LogTaskKind::Sort,
            BackgroundIoTask::Job(
                SortedTableJob::Merge(_) | SortedTableJob::Count(_) | SortedTableJob::Catalog(_),
                _,
            ) => LogTaskKind::Merge,
        }
    }

    /// Runs the task and reports the result to its log.
    pub async fn run<F: BackgroundIoBackend>(self, worker: &SortedTableWorkerCaches<F>) {
        let Some(log) = self.log.upgrade() else {
            return;
        };
        let limits = match &self.work {
            BackgroundIoTask::Read(_) | BackgroundIoTask::Ranges(_) | BackgroundIoTask::Load(_) => {
                SortedTableJobLimits::default()
            }
            BackgroundIoTask::Job(_, limits) => limits.clone(),
        };
        let files = worker.online(Arc::clone(&log), limits);
        let done = (self.work)
            .run(&files, &worker.pages, self.output, &self.segments)
            .await;
        if matches!(
            done,
            BackgroundIoResult::Sorted(Err(_)) | BackgroundIoResult::Merged(Err(_))
        ) {
            files.remove_new();
        }
        drop(self);
        log.report(DiskIoCompletion::Done(Box::new(done)));
    }

    /// Fails the task because no thread was available to run it.
    pub fn refuse(self, why: &str) {
        if let Some(log) = self.log.upgrade() {
            let done = self.work.fail(WalError::Exhausted(why.to_owned()));
            log.report(DiskIoCompletion::Done(Box::new(done)));
        }
    }
}

/// Returns a dispatcher that runs each kind of task on a dedicated thread with blocking file IO.
/// Each thread starts with its first task, and inherits the CPU affinity and priority of the
/// submitting thread.
pub fn plain_threads(core: u16) -> LogTaskDispatcher {
    let queues = std::sync::Mutex::new([None::<Sender<LogBackgroundTask>>, None, None, None]);
    Box::new(move |task| {
        let mut queues = queues
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        let [reads, ranges, sorts, merges] = &mut *queues;
        let (queue, name) = match task.kind() {
            LogTaskKind::Read => (reads, "cold"),
            LogTaskKind::Ranges => (ranges, "range"),
            LogTaskKind::Sort => (sorts, "sort"),
            LogTaskKind::Merge => (merges, "merge"),
        };
        if queue.is_none() {
            let (sender, tasks) = unbounded();
            let thread = std::thread::Builder::new().name(format!("wal-{name}-{core}"));
            match thread.spawn(move || serve(&tasks)) {
                Ok(_) => *queue = Some(sender),
                Err(error) => return task.refuse(&format!("starting a thread: {error}")),
            }
        }
        if let Some(queue) = queue
            && let Err(unsent) = queue.send(task)
        {
            unsent.0.refuse("a background thread has ended");
        }
    })
}

fn serve(tasks: &Receiver<LogBackgroundTask>) {
    let worker = SortedTableWorkerCaches::new(BlockingIoBackend);
    while let Ok(mut task) = tasks.recv() {
        loop {
            run_to_completion(task.run(&worker));
            task = match tasks.recv_timeout(OPEN_FOR) {
                Ok(next) => next,
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            };
        }
        worker.close_files();
    }
}

impl RetainedWalSegment {
    fn map(&self) -> WalSegmentBlockIndex {
        WalSegmentBlockIndex {
            is_packed: false,
            segment: self.segment.clone(),
            nonce: self.header.nonce,
            epoch: self.header.epoch,
            pages: self.pages.clone(),
        }
    }
}

impl FileWal {
    /// Checks that all files of the recovered sorted tables exist, and schedules the removal of all
    /// other sorted table files, which a crash left unfinished or undeleted. Call this once, before
    /// starting any background work.
    ///
    /// # Errors
    /// Returns `Corrupt` if a file is missing. Nothing is removed in that case, because the other
    /// files may contain its entries.
    pub fn keep_only(&mut self, tables: &SortedTableList) -> Result<(), WalError> {
        let dir = &self.shared.dir;
        let mut found = table_files(dir).map_err(|e| wal_error("listing", dir, &e))?;
        let stubs = stub::list(dir).map_err(|e| wal_error("listing", dir, &e))?;
        found.extend(stubs.iter().filter(|file| file.as_part().is_some()));
        found.sort_unstable();
        let mut needed: Vec<ShardFileId> = tables.files().collect();
        needed.sort_unstable();
        let exists = |file: &ShardFileId| match file.as_segment() {
            Some(id) => (self.segments.binary_search_by_key(&id, |it| it.segment.id)).is_ok(),
            None => found.binary_search(file).is_ok(),
        };
        if let Some(missing) = needed.iter().find(|file| !exists(file)) {
            return Err(WalError::Corrupt {
                file: dir.join(missing.to_string()),
                offset: 0,
                seq: 0,
                what: "the file is missing".into(),
            });
        }
        self.last_table = found
            .last()
            .and_then(|it| it.as_part())
            .map_or(0, |(id, _)| id);
        found.retain(|file| needed.binary_search(file).is_err());
        self.fill_mirror(&needed, &stubs)?;
        if !found.is_empty() {
            self.chore(HousekeepingTask::DropFiles(found));
        }
        Ok(())
    }

    /// Registers the log's existing sorted table files and offloaded files with the backup. Both
    /// lists must be sorted.
    fn fill_mirror(&self, needed: &[ShardFileId], stubs: &[ShardFileId]) -> Result<(), WalError> {
        let (dir, mirror) = (&self.shared.dir, &self.shared.options.mirror);
        let (Some(mirror), Some(chores)) = (mirror, &self.chores) else {
            let lacking = |file| WalError::Bucket(format!("{file}: the broker has no bucket"));
            return stubs.first().map(lacking).map_or(Ok(()), Err);
        };
        for file in stubs {
            if file.as_segment().is_some() || needed.binary_search(file).is_ok() {
                mirror.found_offloaded(stub::load(dir, *file)?);
            }
        }
        for file in needed.iter().filter(|file| file.as_part().is_some()) {
            if stubs.binary_search(file).is_err() {
                (mirror.add_table_file(*file))
                    .map_err(|e| wal_error("opening a file in", dir, &e))?;
            }
        }
        for RetainedWalSegment { segment, .. } in &self.segments {
            if stubs
                .binary_search(&ShardFileId::segment(segment.id))
                .is_err()
            {
                let path = segment_path(dir, segment.id);
                let closed = path.metadata().and_then(|it| it.modified());
                mirror.closed(
                    segment,
                    closed.map_err(|e| wal_error("opening", &path, &e))?,
                );
            }
        }
        mirror.attach(&self.shared, chores, self.seals.clone());
        Ok(())
    }

    pub(super) fn begin_work(&mut self, work: BackgroundIoTask) {
        if self.closed {
            let done = work.fail(WalError::Closed);
            return self.events.push(WalEvent::Done(Box::new(done)));
        }
        let (mut output, mut segments) = (NewSortedTableParams::default(), Vec::new());
        if let BackgroundIoTask::Job(..) = &work {
            self.last_table += 1;
            output = NewSortedTableParams {
                table: self.last_table,
                salt: random_nonce() as u32,
                file_bytes: self.shared.segment_len,
            };
        }
        if let Some(blocks) = work.blocks() {
            let before =
                (self.segments).partition_point(|it| it.segment.last_seq < *blocks.start());
            let read = self.segments.iter().skip(before);
            let read = read.take_while(|it| it.segment.first_seq <= *blocks.end());
            segments.extend(read.map(RetainedWalSegment::map));
        }
        self.shared.dispatch(LogBackgroundTask {
            log: Arc::downgrade(&self.shared),
            work,
            output,
            segments,
        });
    }
}
