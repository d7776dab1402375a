//! The backup thread of a running broker: startup, becoming the only writer of the bucket prefix,
//! periodic backups and shutdown.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use vela_backup::format::{BackupCatalog, BackupWriterRecord, BucketOwnershipRecord};
use vela_backup::object::{CHUNK_BYTES, OBJECT_BYTES};
use vela_backup::{
    BackupConfig, BackupEndReason, BackupFencingToken, BackupRunner, BackupSource, BucketClient,
    BucketOwnershipRequest, ObjectStoreError, OffloadThresholds, claim,
};
use vela_config::Settings;
use vela_log_io::file::{LogBackupTracker, OffloadedReadRequest, OffloadedReadSender};
use vela_log_io::lock::{DataDir, FormatVersionFile};
use vela_metadata::Table;
use vela_object_store_io::{BucketStatusHandle, ObjectStoreBucket, local_error};
use vela_system::{ThreadNiceness, lower_thread_priority};

use crate::offload::{self, room};
use crate::reads::OffloadReadService;
use crate::source::{BackupSignals, BrokerBackupSource, MetadataStoreHandle, writer};

/// Startup continues without the bucket if the bucket has not responded for this long.
const START_WAIT: Duration = Duration::from_secs(3);
/// The first startup with a new bucket fails if the bucket has not responded for this long.
pub(crate) const FIRST_START_WAIT: Duration = Duration::from_secs(15);
/// How long shutdown waits for the final restore point. `FAILING_STOP_WAIT` applies if the backup
/// is already failing.
const STOP_WAIT: Duration = Duration::from_secs(8);
const FAILING_STOP_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent object uploads.
const UPLOADS_MAX: usize = 8;
/// Memory needed per upload, in bytes: the object plus the file read and connection buffers.
const UPLOAD_BYTES: u64 = OBJECT_BYTES + (1 << 20);
/// Maximum number of concurrent read-ahead requests for chunks of offloaded files.
const LOADS_MAX: usize = 24;
/// The on-disk cache for offloaded files uses at most `1 / CACHE_SHARE` of the data directory's
/// volume.
const CACHE_SHARE: u64 = 16;

/// Memory and disk limits of the backup thread.
#[derive(Copy, Clone, Debug)]
pub struct BackupLimits {
    /// Memory budget for uploads, in bytes. Read-ahead of offloaded files gets a separate budget of
    /// the same size.
    pub memory: u64,
    /// When free disk space falls below this many bytes, publishes are paused until offloading
    /// frees space.
    pub margin: u64,
    /// Disk space in bytes that the on-disk cache for offloaded files leaves free.
    pub headroom: u64,
}

/// Handle to the thread that runs backup and offload.
pub struct BackupService {
    mirrors: Vec<Arc<LogBackupTracker>>,
    report: BucketStatusHandle,
    signals: Arc<BackupSignals>,
    is_bound: bool,
    begin: Option<oneshot::Sender<MetadataStoreHandle>>,
    /// Receives the result of the first attempt to claim the bucket prefix, that is, to become its
    /// only writer.
    claimed: Receiver<Result<(), ObjectStoreError>>,
    /// Receives the result of the final backup round at shutdown.
    ended: Receiver<Result<(), ObjectStoreError>>,
}

impl std::fmt::Debug for BackupService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

/// Initial state that is moved into the backup thread.
struct BackupThreadParams {
    client: BucketClient<ObjectStoreBucket>,
    dir: PathBuf,
    format: Arc<FormatVersionFile>,
    binding: BucketOwnershipRecord,
    mirrors: Vec<Arc<LogBackupTracker>>,
    signals: Arc<BackupSignals>,
    config: BackupConfig,
    volume: OffloadThresholds,
    cache: (std::fs::File, u64),
    headroom: u64,
    loads_max: usize,
    reads: mpsc::UnboundedReceiver<OffloadedReadRequest>,
    begin: oneshot::Receiver<MetadataStoreHandle>,
    claimed: Sender<Result<(), ObjectStoreError>>,
}

impl BackupService {
    /// Starts the backup thread, which sends no requests until [`Self::begin`] is called.
    ///
    /// # Errors
    /// Fails if the settings name no usable bucket, or if the data directory's record of its bucket
    /// is damaged.
    pub fn start(
        settings: &Settings,
        data: &DataDir,
        limits: BackupLimits,
    ) -> Result<Self, ObjectStoreError> {
        let (client, dir) = (crate::connect(settings)?, data.path().to_path_buf());
        let (report, binding) = (client.0.report(), data.binding().map_err(local_error)?);
        let (sender, reads) = mpsc::unbounded_channel();
        // If the backup thread has stopped, the read is dropped and the reader sees a closed
        // channel.
        let remote: OffloadedReadSender = Arc::new(move |read| drop(sender.send(read)));
        let mirror = |shard| LogBackupTracker::new(&dir, shard, Arc::clone(&remote));
        let (begin, begun) = oneshot::channel();
        let ((verdict, claimed), (last, ended)) = (bounded(1), bounded(1));
        let service = Self {
            mirrors: (0..data.shards()).map(mirror).collect(),
            is_bound: binding.url == report.status().url,
            report,
            signals: Arc::default(),
            begin: Some(begin),
            claimed,
            ended,
        };
        if !service.is_bound {
            vela_object_store_io::prepare(settings, &dir).map_err(ObjectStoreError::Refused)?;
        }
        let (size, _) = room(&dir)?;
        let cache = tempfile::tempfile_in(&dir)
            .map_err(|e| local_error(format!("{}: {e}", dir.display())))?;
        let thread = BackupThreadParams {
            client,
            binding,
            mirrors: service.mirrors.clone(),
            signals: Arc::clone(&service.signals),
            config: BackupConfig {
                interval_ms: settings.backup_interval_seconds * 1000,
                retention_ms: settings.backup_retention_seconds * 1000,
                uploads: ((limits.memory / UPLOAD_BYTES) as usize).clamp(1, UPLOADS_MAX),
            },
            volume: OffloadThresholds {
                size,
                percent: settings.offload_disk_percent,
                margin: limits.margin,
            },
            cache: (
                cache,
                (settings.offload_cache_mb << 20).min(size / CACHE_SHARE),
            ),
            headroom: limits.headroom,
            loads_max: ((limits.memory / CHUNK_BYTES) as usize).clamp(2, LOADS_MAX),
            reads,
            begin: begun,
            claimed: verdict,
            format: data.format_file(),
            dir,
        };
        let builder = std::thread::Builder::new().name("vela-bucket".into());
        let run = move || {
            lower_thread_priority(ThreadNiceness::Background);
            // Ignore a send error: the broker waits for this result only during shutdown.
            drop(last.try_send(crate::run(thread.serve())));
        };
        builder.spawn(run).map_err(local_error)?;
        Ok(service)
    }

    /// Returns the state that each shard's log shares with the backup thread.
    pub fn mirrors(&self) -> &[Arc<LogBackupTracker>] {
        &self.mirrors
    }

    /// Returns a handle to the backup status.
    pub fn report(&self) -> BucketStatusHandle {
        self.report.clone()
    }

    /// Makes this broker the only writer of the bucket prefix and starts periodic backups. Call
    /// this after the shards' logs are open. If the data directory has used this bucket before,
    /// startup does not wait for an unavailable bucket.
    ///
    /// # Errors
    /// Fails if the bucket belongs to another broker, or if it is unreachable and the directory has
    /// never used it.
    pub fn begin(&mut self, meta: MetadataStoreHandle) -> Result<(), ObjectStoreError> {
        let ended = || local_error("the bucket's thread has ended");
        let begin = self.begin.take().ok_or_else(ended)?;
        begin.send(meta).map_err(|_| ended())?;
        let wait = if self.is_bound {
            START_WAIT
        } else {
            FIRST_START_WAIT
        };
        let outcome = loop {
            let before = answers(&self.report);
            match self.claimed.recv_timeout(wait) {
                Ok(outcome) => break outcome,
                Err(RecvTimeoutError::Timeout) => {
                    if let Err(error) = note_waiting(answers(&self.report) > before, wait) {
                        break Err(error);
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return Err(ended()),
            }
        };
        match outcome {
            Err(error) if self.is_bound && !matches!(error, ObjectStoreError::Refused(_)) => {
                tracing::warn!("the broker starts without its bucket, and keeps trying: {error}");
                (self.report).change(|status| status.failure = Some(error.to_string()));
                Ok(())
            }
            outcome => outcome.map_err(|it| first_start_error(&self.report.status().url, it)),
        }
    }

    /// Writes a final restore point. Call this after the logs are closed.
    pub fn stop(self) {
        self.signals.has_stopped.store(true, Ordering::Release);
        self.signals.wants_round.notify_one();
        let failure = self.report.status().failure;
        let wait = failure.as_ref().map_or(STOP_WAIT, |_| FAILING_STOP_WAIT);
        let outcome = match self.ended.recv_timeout(wait) {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => {
                Err(failure.unwrap_or_else(|| format!("it was not finished within {wait:?}")))
            }
        };
        match outcome {
            Ok(()) => tracing::info!("the backup is complete"),
            Err(why) => {
                tracing::warn!("the backup lacks the last changes until the next start: {why}")
            }
        }
    }
}

/// Returns the number of requests that the bucket has answered.
pub(crate) fn answers(report: &BucketStatusHandle) -> u64 {
    let status = report.status();
    let kinds = [status.gets, status.lists, status.puts];
    kinds.iter().map(|it| it.made - it.failed).sum()
}

/// Logs why a startup keeps waiting, or fails if the bucket has not answered during `wait`.
pub(crate) fn note_waiting(has_answered: bool, wait: Duration) -> Result<(), ObjectStoreError> {
    if !has_answered {
        let text = format!("no answer within {wait:?}");
        return Err(ObjectStoreError::Failed(text));
    }
    tracing::info!("startup is waiting to see whether another broker writes to the bucket");
    Ok(())
}

/// Adds to the error of a failed request that this startup cannot continue without the bucket.
pub(crate) fn first_start_error(url: &str, error: ObjectStoreError) -> ObjectStoreError {
    match error {
        ObjectStoreError::Failed(_) => local_error(format!(
            "the first start with {url} needs the bucket, and {error}"
        )),
        error => error,
    }
}

impl BackupThreadParams {
    async fn serve(mut self) -> Result<(), ObjectStoreError> {
        let (client, (cache, cache_bytes)) = (Rc::new(self.client), self.cache);
        let reads = OffloadReadService::new(
            Rc::clone(&client),
            cache,
            cache_bytes,
            self.headroom,
            self.loads_max,
        );
        spawn_local(async move {
            while let Some(read) = self.reads.recv().await {
                spawn_local(Rc::clone(&reads).serve(read));
            }
        });
        let broker = Rc::new(BrokerBackupSource {
            meta: self.begin.await.map_err(local_error)?,
            dir: self.dir,
            format: self.format,
            mirrors: self.mirrors,
            binding: RefCell::new(self.binding),
            signals: self.signals,
            report: client.0.report(),
            snapshots: RefCell::default(),
            unverified: RefCell::default(),
        });
        let fence = Cell::new(None);
        let backup = async {
            let claimed = become_writer(&client, &broker, self.config, Some(&self.claimed)).await?;
            fence.set(Some(claimed.0));
            let mut backup = BackupRunner::new(&*client, &*broker, self.config, claimed);
            while backup.run().await? == BackupEndReason::Upgraded {
                fence.set(None);
                let (next, _) = become_writer(&client, &broker, self.config, None).await?;
                fence.set(Some(next));
                backup = backup.continued_as(next);
            }
            Ok::<_, ObjectStoreError>(())
        };
        let backup = async {
            match backup.await {
                Err(error) if !broker.has_stopped() => {
                    tracing::error!("this broker makes no backups: {error}");
                    broker.report.change(|status| {
                        (status.failure, status.has_ended) = (Some(error.to_string()), true);
                    });
                    // Backups have ended, but keep the thread alive to serve reads of offloaded
                    // files.
                    std::future::pending().await
                }
                outcome => outcome,
            }
        };
        tokio::select! {
            outcome = backup => outcome,
            never = offload::watch(&client, &broker, &fence, self.volume, cache_bytes) => never,
        }
    }
}

/// Makes this broker the only writer of the bucket prefix, retrying until that succeeds or is
/// rejected, or the broker stops. Sends the result of the first attempt to `first`.
async fn become_writer(
    client: &BucketClient<ObjectStoreBucket>,
    broker: &BrokerBackupSource,
    config: BackupConfig,
    mut first: Option<&Sender<Result<(), ObjectStoreError>>>,
) -> Result<(BackupFencingToken, BackupCatalog), ObjectStoreError> {
    let (is_start, writer) = (first.is_some(), writer(&broker.dir)?);
    loop {
        let attempt = async {
            let applicant = BucketOwnershipRequest {
                url: broker.report.status().url,
                writer: BackupWriterRecord {
                    interval_ms: config.interval_ms,
                    ledger_end: broker.metadata(Table::Ledgers.all()).await?.1,
                    ..writer.clone()
                },
            };
            Box::pin(claim(client, broker, &applicant)).await
        };
        let outcome = attempt.await;
        let verdict = outcome.as_ref().map(drop).map_err(ObjectStoreError::clone);
        // Ignore a send error: startup may already have continued without this result.
        drop(first.take().map(|first| first.try_send(verdict)));
        match outcome {
            Ok(_) | Err(ObjectStoreError::Refused(_)) => return outcome,
            Err(_) if broker.has_stopped() => return outcome,
            // Startup logs this failure itself, so only update the status.
            Err(error) if is_start => broker
                .report
                .change(|it| it.failure = Some(error.to_string())),
            Err(error) => broker.report(|it| it.failure = Some(error.to_string())),
        }
        broker.wait(config.interval_ms).await;
    }
}
