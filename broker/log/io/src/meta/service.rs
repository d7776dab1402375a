//! Runs a metadata store on a dedicated thread, so that no event loop blocks on its disk IO.

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TrySendError, bounded};
use vela_system::stalls::{MonitoredTaskKind, STALLS};

use super::{KeyChange, LocalMetadataError, LocalMetadataStore, VersionedValue};
use vela_system::RateLimitedWarning;

/// Time between two attempts to recover a store that has failed.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued requests whose changes share one commit. The rest wait for the next.
const GROUP_MAX: usize = 256;

/// A request for one [`LocalMetadataStore`] operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalMetadataRequest {
    /// [`LocalMetadataStore::get`], answered by [`LocalMetadataResponse::Value`].
    Get {
        /// The key to read.
        key: String,
    },
    /// [`LocalMetadataStore::list`], answered by [`LocalMetadataResponse::List`].
    List {
        /// The prefix of the keys to list.
        prefix: String,
    },
    /// [`LocalMetadataStore::put`], answered by [`LocalMetadataResponse::Version`].
    Put {
        /// The key to write.
        key: String,
        /// The new value.
        value: Bytes,
        /// The version that the key must have, or `None` for an unconditional write.
        expected: Option<u64>,
    },
    /// [`LocalMetadataStore::delete`], answered by [`LocalMetadataResponse::Deleted`].
    Delete {
        /// The key to delete.
        key: String,
        /// The version that the key must have, or `None` for an unconditional delete.
        expected: Option<u64>,
    },
    /// [`LocalMetadataStore::new_epoch`], answered by [`LocalMetadataResponse::Epoch`].
    NewEpoch,
}

/// The response to a [`LocalMetadataRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalMetadataResponse {
    /// The key's value, or `None` if the key does not exist.
    Value(Option<VersionedValue>),
    /// The matching keys and their values.
    List(Vec<(String, VersionedValue)>),
    /// The new version of the written key.
    Version(u64),
    /// The key was deleted.
    Deleted,
    /// The newly allocated epoch number for opening a shard's log.
    Epoch(u64),
}

/// The response to a metadata request, or its error.
pub type LocalMetadataResult = Result<LocalMetadataResponse, LocalMetadataError>;

type LocalMetadataCallback = Box<dyn FnOnce(LocalMetadataResult) + Send>;

enum LocalMetadataJob {
    Run(LocalMetadataRequest, LocalMetadataCallback),
    Keys(String, LocalMetadataCallback),
    Stop,
}

impl LocalMetadataJob {
    fn change(&self) -> Option<KeyChange<'_>> {
        let (key, value, expected) = match self {
            Self::Run(
                LocalMetadataRequest::Put {
                    key,
                    value,
                    expected,
                },
                _,
            ) => (key, Some(value), *expected),
            Self::Run(LocalMetadataRequest::Delete { key, expected }, _) => (key, None, *expected),
            _ => return None,
        };
        Some(KeyChange {
            key,
            value,
            expected,
        })
    }
}

/// The status of a metadata store, for health checks and metrics.
#[derive(Debug, Clone, Default)]
pub struct LocalMetadataStatus {
    /// The error that currently prevents writes, if any.
    pub failure: Option<LocalMetadataError>,
    /// The start time of the operation in progress, if any.
    pub busy_since: Option<Instant>,
    /// Number of operations that failed because the disk was full.
    pub disk_full_errors: u64,
    /// Number of operations that failed because of an IO error or a damaged file.
    pub io_errors: u64,
    /// Number of completed requests to change a key, whether successful or not.
    pub changes: u64,
}

fn lock(status: &Mutex<LocalMetadataStatus>) -> MutexGuard<'_, LocalMetadataStatus> {
    status.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handle to the metadata store's thread. When the handle is dropped, queued requests are still
/// executed.
#[derive(Debug)]
pub struct LocalMetadataService {
    jobs: Sender<LocalMetadataJob>,
    thread: Option<JoinHandle<()>>,
    status: Arc<Mutex<LocalMetadataStatus>>,
}

impl LocalMetadataService {
    /// Starts the metadata thread. At most `requests_max` requests are queued; further requests are
    /// rejected with `Backpressure`.
    pub fn spawn(
        meta: Box<dyn LocalMetadataStore>,
        requests_max: usize,
    ) -> Result<Self, LocalMetadataError> {
        let (jobs, receiver) = bounded(requests_max.max(1));
        let status = Arc::default();
        let worker = LocalMetadataWorker {
            meta,
            status: Arc::clone(&status),
            complaint: RateLimitedWarning::default(),
        };
        let thread = std::thread::Builder::new()
            .name("meta".into())
            .spawn(move || worker.serve(&receiver))
            .map_err(|e| {
                LocalMetadataError::Unavailable(format!("starting the metadata thread: {e}"))
            })?;
        Ok(Self {
            jobs,
            thread: Some(thread),
            status,
        })
    }

    /// Returns the status of the store. Never blocks on disk IO.
    pub fn status(&self) -> LocalMetadataStatus {
        let mut status = lock(&self.status).clone();
        if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            status.failure = Some(LocalMetadataError::Closed);
        }
        status
    }

    /// Submits a request; `done` is called with the outcome on the service's thread and must not block.
    pub fn request(
        &self,
        request: LocalMetadataRequest,
        done: impl FnOnce(LocalMetadataResult) + Send + 'static,
    ) -> Result<(), LocalMetadataError> {
        self.submit(LocalMetadataJob::Run(request, Box::new(done)))
    }

    /// Submits a [`LocalMetadataStore::list_keys`] request. `done` receives a [`LocalMetadataResponse::List`] on the
    /// service's thread and must not block.
    pub fn list_keys(
        &self,
        prefix: String,
        done: impl FnOnce(LocalMetadataResult) + Send + 'static,
    ) -> Result<(), LocalMetadataError> {
        self.submit(LocalMetadataJob::Keys(prefix, Box::new(done)))
    }

    fn submit(&self, job: LocalMetadataJob) -> Result<(), LocalMetadataError> {
        self.jobs.try_send(job).map_err(|e| match e {
            TrySendError::Full(_) => LocalMetadataError::Backpressure,
            TrySendError::Disconnected(_) => LocalMetadataError::Closed,
        })
    }
}

impl Drop for LocalMetadataService {
    fn drop(&mut self) {
        let stopped = self
            .jobs
            .send_timeout(LocalMetadataJob::Stop, Duration::from_secs(1));
        if let Some(thread) = self.thread.take().filter(|_| stopped.is_ok())
            && thread.join().is_err()
        {
            tracing::error!("the metadata thread panicked");
        }
    }
}

/// State of the thread that executes metadata requests.
struct LocalMetadataWorker {
    meta: Box<dyn LocalMetadataStore>,
    status: Arc<Mutex<LocalMetadataStatus>>,
    complaint: RateLimitedWarning,
}

impl LocalMetadataWorker {
    fn serve(mut self, jobs: &Receiver<LocalMetadataJob>) {
        let mut recovery_due = None;
        loop {
            let job = match recovery_due {
                Some(due) => jobs.recv_deadline(due),
                None => jobs.recv().map_err(RecvTimeoutError::from),
            };
            let _activity = STALLS.watch(MonitoredTaskKind::this_thread());
            lock(&self.status).busy_since = Some(Instant::now());
            if recovery_due.take_if(|due| *due <= Instant::now()).is_some() {
                self.recover();
            }
            let mut group = match job {
                Ok(job) => vec![job],
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if group.iter().any(|job| job.change().is_some()) {
                group.extend(jobs.try_iter().take(GROUP_MAX - 1));
            }
            if self.answer(group).is_break() {
                break;
            }
            let mut status = lock(&self.status);
            status.busy_since = None;
            if status.failure.is_some() {
                recovery_due.get_or_insert_with(|| Instant::now() + RECOVERY_INTERVAL);
            }
        }
    }

    /// Commits the changes among `jobs` together as far as they fit, and then answers all jobs in
    /// order. A read among them may therefore see changes that were queued after it.
    fn answer(&mut self, jobs: Vec<LocalMetadataJob>) -> ControlFlow<()> {
        let changes = Vec::from_iter(jobs.iter().filter_map(LocalMetadataJob::change));
        let together = (changes.len() > 1).then(|| self.meta.change_all(&changes));
        // After a failure, each change is tried alone: a full disk may still allow deletions.
        let together = together.and_then(|it| it.inspect_err(|error| self.count(error)).ok());
        let mut outcomes = together.into_iter().flatten();
        for job in jobs {
            let is_change = job.change().is_some();
            match job {
                LocalMetadataJob::Run(request, done) => {
                    let result = match is_change.then(|| outcomes.next()).flatten() {
                        Some(Ok(0)) => Ok(LocalMetadataResponse::Deleted),
                        Some(outcome) => outcome.map(LocalMetadataResponse::Version),
                        None => self.run(|meta| run(meta, request.clone())),
                    };
                    lock(&self.status).changes += u64::from(is_change);
                    done(result);
                }
                LocalMetadataJob::Keys(prefix, done) => {
                    done(self.run(|meta| meta.list_keys(&prefix).map(LocalMetadataResponse::List)))
                }
                LocalMetadataJob::Stop => return ControlFlow::Break(()),
            }
        }
        ControlFlow::Continue(())
    }

    /// Executes a request. After an IO error, retries it once if the store recovers.
    fn run(
        &mut self,
        request: impl Fn(&mut dyn LocalMetadataStore) -> LocalMetadataResult,
    ) -> LocalMetadataResult {
        let error = match request(self.meta.as_mut()) {
            Err(error) if error.is_storage_failure() => error,
            result => return result,
        };
        self.count(&error);
        if !self.recover() || matches!(error, LocalMetadataError::Full(_)) {
            return Err(error);
        }
        request(self.meta.as_mut()).inspect_err(|error| {
            if error.is_storage_failure() {
                self.count(error);
                lock(&self.status).failure = Some(error.clone());
            }
        })
    }

    fn count(&mut self, error: &LocalMetadataError) {
        self.complaint
            .say(|| format!("a metadata operation failed: {error}"));
        let mut status = lock(&self.status);
        match error {
            LocalMetadataError::Full(_) => status.disk_full_errors += 1,
            _ => status.io_errors += 1,
        }
    }

    /// Tries to recover the store after a failure and updates the status. Returns true if the store
    /// accepts writes.
    fn recover(&mut self) -> bool {
        let failure = self.meta.recover().err();
        let before = std::mem::replace(&mut lock(&self.status).failure, failure.clone());
        match (&before, &failure) {
            (Some(_), None) => tracing::info!("the metadata store accepts changes again"),
            (_, Some(error)) if before != failure => {
                tracing::error!("the metadata store does not accept changes: {error}");
            }
            _ => {}
        }
        failure.is_none()
    }
}

fn run(meta: &mut dyn LocalMetadataStore, request: LocalMetadataRequest) -> LocalMetadataResult {
    Ok(match request {
        LocalMetadataRequest::Get { key } => LocalMetadataResponse::Value(meta.get(&key)?),
        LocalMetadataRequest::List { prefix } => LocalMetadataResponse::List(meta.list(&prefix)?),
        LocalMetadataRequest::Put {
            key,
            value,
            expected,
        } => LocalMetadataResponse::Version(meta.put(&key, value, expected)?),
        LocalMetadataRequest::Delete { key, expected } => {
            meta.delete(&key, expected)?;
            LocalMetadataResponse::Deleted
        }
        LocalMetadataRequest::NewEpoch => LocalMetadataResponse::Epoch(meta.new_epoch()?),
    })
}
