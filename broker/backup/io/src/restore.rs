//! `vela restore`: creates a data directory from a restore point.

use std::cell::Cell;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use vela_backup::format::{
    BackupFileEntry, BucketOwnershipRecord, CHECKPOINT, MetadataStoreBackup,
};
use vela_backup::{
    LoadedRestorePoint, ObjectStoreError, check_take_over, choose_restore_point, take_over,
};
use vela_base::format::Format;
use vela_config::Settings;
use vela_log::sorted::{ShardFileId, run_to_completion};
use vela_log::stored::ReadOnlyShardStorage;
use vela_log::wal::WalError;
use vela_log_io::file::RestoredShardDir;
use vela_log_io::lock::RestoreTargetDir;
use vela_log_io::meta::{self, LocalMetadataSnapshot, VersionedValue};
use vela_metadata::keys::{LEDGER_FLOOR, Table};
use vela_object_store_io::local_error;

use crate::source::writer;
use crate::{ProgressCallback, RestorePointReader, connect, run};

/// Number of restarts that the broker being replaced may have had after the restore point. Each
/// start uses a new log epoch number, and a restore skips this many because generated producer
/// names contain the epoch.
const LOST_STARTS: u64 = 16;
/// Number of bytes of a file that are downloaded in one step.
const STEP_BYTES: usize = 24 << 20;

/// The purpose of a restore, which determines the files that are downloaded.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum RestoreMode {
    /// The restored directory replaces the broker that made the backup. Old files stay in the
    /// bucket as offloaded files.
    TakeOver {
        /// Take over the bucket prefix even if the broker that made the backup is still running.
        force: bool,
    },
    /// Downloads all files. The restored directory is independent of the bucket afterwards.
    Copy,
    /// Like `Copy`, but fills missing objects with zeros and copies damaged objects unchanged.
    /// `vela repair` then discards the lost data.
    Salvage,
}

/// Summary of a completed restore.
#[derive(Copy, Clone, Debug)]
pub struct RestoreSummary {
    /// The time of the restore point, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Total size of the files downloaded to disk, in bytes.
    pub fetched: u64,
    /// Total size of the files left in the bucket as offloaded files, in bytes.
    pub offloaded: u64,
    /// Whether a shard was unreadable when the restore point was made, so that its data is older
    /// than that of the other shards.
    pub is_partial: bool,
    /// The storage format version of the restored directory.
    pub format: Format,
}

/// Returns the times of all restore points, oldest first, in milliseconds since the Unix epoch.
///
/// # Errors
/// Fails if the bucket is unreachable.
pub fn list(settings: &Settings) -> Result<Vec<u64>, ObjectStoreError> {
    let client = connect(settings)?;
    let points = run(client.points())?;
    Ok(points.iter().map(|point| point.wall_ms).collect())
}

/// Creates the configured data directory from the newest restore point, or the newest one at or
/// before time `at`.
///
/// # Errors
/// Fails if the directory already contains data, the restore point is incomplete, or a request or
/// write fails. The call is safe to retry.
pub fn restore(
    settings: &Settings,
    at: Option<u64>,
    mode: RestoreMode,
    progress: ProgressCallback<'_>,
) -> Result<RestoreSummary, ObjectStoreError> {
    let (url, dir) = (
        connect(settings)?.0.report().status().url,
        Path::new(&settings.data_dir),
    );
    // Locking creates the staging folder, which would block a start after a refused restore.
    check_restore(settings, at, mode)?;
    let vacancy = RestoreTargetDir::lock(dir).map_err(local_error)?;
    let writer = writer(dir)?;
    let binding = matches!(mode, RestoreMode::TakeOver { .. }).then(|| BucketOwnershipRecord {
        url,
        tokens: vec![writer.token],
        earlier: Vec::new(),
    });
    let point = RestorePointReader::of(settings, async move |client| match mode {
        RestoreMode::Copy => LoadedRestorePoint::whole(client, at).await,
        RestoreMode::Salvage => choose_restore_point(client, at).await,
        RestoreMode::TakeOver { force } => take_over(client, &writer, at, force).await,
    })?;
    let restored = run_to_completion(fetch(&point, &vacancy.staging(), mode, progress))?;
    let shards = point.restore.catalog.shards.len() as u32;
    vacancy
        .fill(restored.format, shards, binding.as_ref())
        .map_err(local_error)?;
    Ok(restored)
}

/// Runs only the read-only checks of [`restore`], and returns the restore point that would be used.
///
/// # Errors
/// Same as `restore`.
pub fn check_restore(
    settings: &Settings,
    at: Option<u64>,
    mode: RestoreMode,
) -> Result<LoadedRestorePoint, ObjectStoreError> {
    RestoreTargetDir::check(Path::new(&settings.data_dir)).map_err(local_error)?;
    let point = RestorePointReader::of(settings, async move |client| match mode {
        RestoreMode::Copy => LoadedRestorePoint::whole(client, at).await,
        RestoreMode::Salvage => choose_restore_point(client, at).await,
        RestoreMode::TakeOver { force } => {
            let note = tokio::task::spawn_local(async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                tracing::info!(
                    "the restore verifies the backup, and may wait to see whether its broker still runs"
                );
            });
            let checked = check_take_over(client, at, force).await;
            note.abort();
            Ok(checked?.0)
        }
    })?;
    point.metadata()?;
    Ok(point.restore)
}

fn at(path: &Path) -> impl Fn(io::Error) -> ObjectStoreError {
    move |error| local_error(format!("{}: {error}", path.display()))
}

/// Writes the metadata and shards of a restore point into `dir`. Depending on `mode`, downloads all
/// files or only those needed to start.
async fn fetch(
    point: &RestorePointReader,
    dir: &Path,
    mode: RestoreMode,
    progress: ProgressCallback<'_>,
) -> Result<RestoreSummary, ObjectStoreError> {
    let restore = &point.restore;
    let contents = contents(point.metadata()?, restore);
    meta::rebuild(&dir.join("meta.redb"), &contents).map_err(local_error)?;
    let (mut wanted, mut offloaded, mut checkpoints) = (Vec::new(), 0, 0);
    for (number, shard) in (0..).zip(&restore.catalog.shards) {
        let stored = Rc::new(point.shard(number).map_err(failed)?);
        let restored = RestoredShardDir::create(dir, number, shard).map_err(at(dir))?;
        if let Some(file) = restored.checkpoint() {
            download(&*stored, file, &restored.path(file), mode, &|_| {}).await?;
            checkpoints += file.bytes();
        }
        let only =
            matches!(mode, RestoreMode::TakeOver { .. }).then(|| restored.unsorted_segments());
        let only = only.transpose().map_err(at(dir))?;
        for file in shard.files.iter().filter(|file| file.id != CHECKPOINT) {
            if ShardFileId(file.id).is_catalog()
                || only.as_ref().is_none_or(|it| it.contains(&file.id))
            {
                wanted.push((Rc::clone(&stored), file, restored.path(file)));
            } else {
                restored.leave_offloaded(file).map_err(at(dir))?;
                offloaded += file.bytes();
            }
        }
    }
    let (done, bytes) = (
        Cell::new(0),
        wanted.iter().map(|(_, it, _)| it.bytes()).sum(),
    );
    let count = |more: u64| {
        done.update(|done| done + more);
        progress("fetching", done.get(), bytes);
    };
    for (stored, file, path) in wanted {
        download(&*stored, file, &path, mode, &count).await?;
    }
    Ok(RestoreSummary {
        wall_ms: restore.id.wall_ms,
        fetched: checkpoints + bytes,
        offloaded,
        is_partial: restore.point.is_partial,
        format: match mode {
            RestoreMode::TakeOver { .. } => restore.backup_format,
            RestoreMode::Copy | RestoreMode::Salvage => restore.point.format(),
        },
    })
}

async fn download(
    stored: &impl ReadOnlyShardStorage,
    file: &BackupFileEntry,
    path: &Path,
    mode: RestoreMode,
    count: &dyn Fn(u64),
) -> Result<(), ObjectStoreError> {
    let mut out = fs::File::create_new(path).map_err(at(path))?;
    let id = ShardFileId(file.id);
    for offset in (0..file.bytes()).step_by(STEP_BYTES) {
        let read = stored.read(id, offset, STEP_BYTES).await.map_err(failed)?;
        if let Some(damage) = read.damage.filter(|_| mode != RestoreMode::Salvage) {
            return Err(ObjectStoreError::Incomplete(damage));
        }
        count(read.bytes.len() as u64);
        out.write_all(&read.bytes).map_err(at(path))?;
    }
    for damage in stored.verify(id).await.map_err(failed)? {
        tracing::warn!("{} gets zeros or wrong bytes: {damage}", path.display());
    }
    Ok(())
}

fn failed(error: WalError) -> ObjectStoreError {
    match error {
        WalError::Bucket(why) => ObjectStoreError::Failed(why),
        other => local_error(other),
    }
}

/// Builds the contents of the restored metadata store. Ledger ids and log epoch numbers continue
/// above any that the broker being replaced may have used.
fn contents(metadata: MetadataStoreBackup, restore: &LoadedRestorePoint) -> LocalMetadataSnapshot {
    let shards = &restore.catalog.shards;
    let count = shards.len().max(1) as u64;
    let epoch = shards.iter().map(|shard| shard.epoch).max().unwrap_or(0);
    let entries = metadata.entries.into_iter().map(|entry| {
        let changed =
            vela_metadata::restored::value(&entry.key, &entry.value, restore.first_ledger);
        let (value, version) = (changed.map_or(entry.value, Into::into), entry.version);
        (entry.key, VersionedValue { value, version })
    });
    let mut contents = LocalMetadataSnapshot {
        entries: entries.collect(),
        epoch: epoch + LOST_STARTS * count,
        revision: 0,
    };
    let first = restore.first_ledger;
    let marks = (0..count as u32).map(|shard| (Table::Ledgers.key(shard), first.div_ceil(count)));
    for (key, number) in marks.chain([(LEDGER_FLOOR.to_owned(), first)]) {
        let (value, version) = (number.to_string().into(), 1);
        contents
            .entries
            .insert(key, VersionedValue { value, version });
    }
    contents
}
