//! Implements the backup [`BackupSource`] trait for a running broker.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::{Notify, oneshot};
use vela_backup::format::{
    BackupFileEntry, BackupMetadataEntry, BackupWriterRecord, BucketOwnershipRecord, CHECKPOINT,
    MetadataStoreBackup, ObjectIdRange, ShardBackupSnapshot,
};
use vela_backup::{BackupDataDir, BackupSource, BucketStatus, DataDirSnapshot, ObjectStoreError};
use vela_base::format::Format;
use vela_log::sorted::ShardFileId;
use vela_log::stored::ReadOnlyShardStorage;
use vela_log::wal::WalError;
use vela_log_io::file::{LogBackupTracker, ShardSnapshotReader, random_nonce};
use vela_log_io::lock::{self, FormatVersionFile};
use vela_log_io::meta::{LocalMetadataRequest, LocalMetadataResponse, LocalMetadataService};
use vela_metadata::keys::{LEDGER_FLOOR, Table};
use vela_object_store_io::{BucketStatusHandle, blocking, local_error};

/// Minimum time between backup rounds when disk pressure requests them ahead of the regular
/// interval.
const ROUND_GAP: Duration = Duration::from_millis(100);

/// The metadata store of the broker.
pub type MetadataStoreHandle = Arc<LocalMetadataService>;

/// Signals from other threads and tasks to the backup loop.
#[derive(Debug, Default)]
pub(crate) struct BackupSignals {
    pub(crate) wants_round: Notify,
    pub(crate) has_stopped: AtomicBool,
}

/// The logs and metadata store of a running broker, as the source of its backup.
pub(crate) struct BrokerBackupSource {
    pub(crate) dir: PathBuf,
    pub(crate) format: Arc<FormatVersionFile>,
    pub(crate) mirrors: Vec<Arc<LogBackupTracker>>,
    pub(crate) meta: MetadataStoreHandle,
    pub(crate) binding: RefCell<BucketOwnershipRecord>,
    /// The log snapshots of the current backup round, by shard.
    pub(crate) snapshots: RefCell<BTreeMap<u32, Arc<ShardSnapshotReader>>>,
    /// Files (shard, file id) whose uploaded objects were found missing or damaged just before
    /// offloading.
    pub(crate) unverified: RefCell<Vec<(u32, u64)>>,
    pub(crate) signals: Arc<BackupSignals>,
    pub(crate) report: BucketStatusHandle,
}

/// Builds the bucket record that identifies this process, which holds the lock on `dir`, as the
/// backup's writer.
pub(crate) fn writer(dir: &Path) -> Result<BackupWriterRecord, ObjectStoreError> {
    let fail = |error| local_error(format!("{}: {error}", dir.display()));
    let (found, path) = (
        dir.metadata().map_err(fail)?,
        dir.canonicalize().map_err(fail)?,
    );
    // If the boot id is unavailable, use a random value, so that the writer record's `place` (the
    // identity of the locked directory) matches no other process.
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let boot = boot.unwrap_or_else(|_| random_nonce().to_string());
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    Ok(BackupWriterRecord {
        token: random_nonce(),
        place: format!("{}/{}/{}", boot.trim(), found.dev(), found.ino()),
        description: format!("{} on {host}", path.display()),
        ..BackupWriterRecord::default()
    })
}

/// Returns the exclusive upper bound of all ledger ids reserved in `metadata`.
fn ledger_end(metadata: &MetadataStoreBackup, shards: u32) -> u64 {
    let number = |key: &str| {
        let index = metadata.entries.binary_search_by_key(&key, |it| &it.key);
        let value = &metadata.entries.get(index.ok()?)?.value;
        std::str::from_utf8(value).ok()?.parse::<u64>().ok()
    };
    let reserved = (0..shards).filter_map(|shard| number(&Table::Ledgers.key(shard)));
    let ends = reserved.map(|end| end.saturating_mul(shards.into()));
    ends.chain(number(LEDGER_FLOOR)).max().unwrap_or(0)
}

impl BrokerBackupSource {
    /// Returns the metadata entries whose keys start with `prefix`, and the upper bound of the
    /// ledger ids that those entries reserve.
    pub(crate) async fn metadata(
        &self,
        prefix: &str,
    ) -> Result<(MetadataStoreBackup, u64), ObjectStoreError> {
        let (done, outcome) = oneshot::channel();
        let request = LocalMetadataRequest::List {
            prefix: prefix.to_owned(),
        };
        // Ignore a send error: the backup round may have been cancelled in the meantime.
        let answer = move |result| drop(done.send(result));
        (self.meta.request(request, answer)).map_err(local_error)?;
        let LocalMetadataResponse::List(found) =
            outcome.await.map_err(local_error)?.map_err(local_error)?
        else {
            return Err(local_error("the metadata store did not answer with a list"));
        };
        let entries = found.into_iter().map(|(key, found)| BackupMetadataEntry {
            key,
            value: found.value,
            version: found.version,
        });
        let metadata = MetadataStoreBackup {
            entries: entries.collect(),
        };
        let end = ledger_end(&metadata, self.mirrors.len() as u32);
        Ok((metadata, end))
    }

    fn mirror(&self, shard: u32) -> Result<Arc<LogBackupTracker>, ObjectStoreError> {
        let mirror = self.mirrors.get(shard as usize).cloned();
        mirror.ok_or_else(|| local_error(format!("there is no shard {shard}")))
    }

    async fn shard(&self, number: u32) -> Result<ShardBackupSnapshot, ObjectStoreError> {
        let mirror = self.mirror(number)?;
        let away = || local_error(format!("shard {number} is out of service"));
        let shard = mirror.snapshot().await.ok_or_else(away)?;
        let stored = ShardSnapshotReader::new(Arc::clone(&mirror), shard.clone());
        self.snapshots.borrow_mut().insert(number, Arc::new(stored));
        blocking(move || mirror.sync()).await.map(|()| shard)
    }

    /// Runs the query `ask` about a local file against a shard's backup snapshot, on a thread that
    /// may block.
    async fn stored<T: Send + 'static>(
        &self,
        shard: u32,
        ask: impl AsyncFnOnce(&ShardSnapshotReader) -> Result<Option<T>, WalError> + Send + 'static,
    ) -> Result<T, ObjectStoreError> {
        let gone = || {
            local_error(format!(
                "a file of shard {shard} was removed from the disk during the backup round"
            ))
        };
        let stored = self
            .snapshots
            .borrow()
            .get(&shard)
            .cloned()
            .ok_or_else(gone)?;
        let answer = blocking(move || ask(&stored).now_or_never().unwrap_or(Ok(None)));
        answer.await?.ok_or_else(gone)
    }
}

impl BackupSource for BrokerBackupSource {
    async fn snapshot(
        &self,
        known_metadata: Option<u64>,
    ) -> Result<DataDirSnapshot, ObjectStoreError> {
        let shards = join_all((0..self.mirrors.len() as u32).map(|it| self.shard(it))).await;
        // Read the metadata store's change counter before its keys, so that a concurrent change
        // causes another read in the next backup.
        let metadata_version = self.meta.status().changes;
        let metadata = match known_metadata == Some(metadata_version) {
            true => None,
            false => Some(self.metadata("").await?),
        };
        Ok(DataDirSnapshot {
            shards,
            metadata_version,
            metadata,
            format: self.format.get(),
        })
    }

    async fn length(&self, shard: u32, file: &BackupFileEntry) -> Result<u64, ObjectStoreError> {
        let file = ShardFileId(file.id);
        self.stored(shard, async move |it| it.size(file).await)
            .await
    }

    async fn read(
        &self,
        shard: u32,
        file: u64,
        range: Range<u64>,
    ) -> Result<Bytes, ObjectStoreError> {
        let len = (range.end - range.start) as usize;
        let read = self.stored(shard, async move |it| {
            let read = it.read(ShardFileId(file), range.start, len).await?;
            Ok(Some(read.bytes).filter(|it| it.len() == len))
        });
        read.await
    }

    fn uploaded(&self, shard: u32, file: &BackupFileEntry) {
        let mirror = self.mirrors.get(shard as usize);
        mirror.iter().for_each(|mirror| mirror.uploaded(file));
    }

    fn take_unverified(&self) -> Vec<(u32, u64)> {
        self.unverified.take()
    }

    fn lost(&self, shard: u32, file: u64) {
        let name = match file {
            CHECKPOINT => "the checkpoint".to_owned(),
            id => ShardFileId(id).to_string(),
        };
        match (self.mirrors.get(shard as usize)).is_some_and(|it| it.lost(file)) {
            true => tracing::error!(
                shard,
                "the bucket has lost a part of {name}, which is offloaded"
            ),
            false => tracing::warn!(
                shard,
                "the bucket has lost a part of {name}, which is uploaded again"
            ),
        }
    }

    fn release(&self) {
        self.snapshots.take();
        self.mirrors.iter().for_each(|mirror| mirror.release());
    }

    async fn wait(&self, ms: u64) {
        let sooner = async {
            tokio::time::sleep(ROUND_GAP).await;
            self.signals.wants_round.notified().await;
        };
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(ms)) => {}
            () = sooner => {}
        }
    }

    fn has_stopped(&self) -> bool {
        self.signals.has_stopped.load(Ordering::Acquire)
    }

    fn report(&self, change: impl FnOnce(&mut BucketStatus)) {
        let failures = |it: &BucketStatus| [it.failure.clone(), it.sweep_failure.clone()];
        let (before, after) = self.report.change(|status| {
            let (before, had_point) = (failures(status), status.backed_up_ms > 0);
            let loss = status.loss.clone();
            change(status);
            match status.loss.as_ref().filter(|_| status.loss != loss) {
                Some(loss) if status.missing_objects > 0 => tracing::error!("{loss}"),
                Some(loss) => tracing::warn!("{loss}"),
                None => {}
            }
            if !had_point && status.backed_up_ms > 0 {
                tracing::info!("the backup at {} has a new restore point", status.url);
            }
            (before, failures(status))
        });
        let what = ["the backup", "deleting old backups"];
        for ((before, after), what) in before.into_iter().zip(after).zip(what) {
            match (before, after) {
                (None, Some(why)) => tracing::warn!("{what} has failed, will retry: {why}"),
                (Some(_), None) => tracing::info!("{what} works again"),
                _ => {}
            }
        }
    }
}

impl BackupDataDir for BrokerBackupSource {
    fn format(&self) -> Format {
        self.format.get()
    }

    fn binding(&self) -> BucketOwnershipRecord {
        self.binding.borrow().clone()
    }

    async fn bind(&self, binding: BucketOwnershipRecord) -> Result<(), ObjectStoreError> {
        let (dir, stored) = (self.dir.clone(), binding.clone());
        blocking(move || lock::bind(&dir, &stored)).await?;
        self.binding.replace(binding);
        Ok(())
    }

    fn has_offloaded(&self) -> bool {
        self.mirrors.iter().any(|it| it.offloaded_bytes() > 0)
    }

    fn offloaded(&self) -> Vec<ObjectIdRange> {
        self.mirrors
            .iter()
            .flat_map(|it| it.offloaded_runs())
            .collect()
    }

    fn lacks(&self, shard: u32, epoch: u64, block: u64) -> bool {
        let mirror = self.mirrors.get(shard as usize);
        mirror.is_some_and(|mirror| mirror.lacks(epoch, block))
    }
}
