//! `vela restore`: a data directory from a restore point.

use std::cell::Cell;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use vela_backup::format::{Binding, CHECKPOINT, File, Metadata};
use vela_backup::{Error, Restore, check_take_over, choose, take_over};
use vela_base::format::Format;
use vela_config::Settings;
use vela_log::sorted::{FileId, complete};
use vela_log::stored::StoredShard;
use vela_log::wal::WalError;
use vela_log_io::file::RestoredShard;
use vela_log_io::lock::Vacancy;
use vela_log_io::meta::{self, Contents, Versioned};
use vela_metadata::keys::{LEDGER_FLOOR, Table};
use vela_object_store_io::local;

use crate::source::writer;
use crate::{Progress, StoredPoint, connect, run};

/// Starts of the lost broker whose epochs are not used again. Generated producer names have the epoch in them.
const LOST_STARTS: u64 = 16;
/// Bytes of a file that are fetched together.
const STEP_BYTES: usize = 24 << 20;

/// What a restored directory is for.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum Mode {
    /// It takes the place of the broker that has made the backup, and leaves old files in the bucket.
    TakeOver {
        /// Even if that broker is running.
        force: bool,
    },
    /// It gets all files, and has nothing to do with the bucket afterwards.
    Copy,
    /// As `Copy`, with zeros for missing objects, and damaged ones as they are. `vela repair` then gives up what is lost.
    Salvage,
}

/// What was restored.
#[derive(Copy, Clone, Debug)]
pub struct Restored {
    /// The time of the restore point, milliseconds since 1970.
    pub wall_ms: u64,
    /// Bytes of files that are on the disk.
    pub fetched: u64,
    /// Bytes of files that stay in the bucket.
    pub offloaded: u64,
    /// A shard could not be read when the point was made, and is older than the others.
    pub is_partial: bool,
    /// The format of the directory.
    pub format: Format,
}

/// The times of all restore points, oldest first, in milliseconds since 1970.
///
/// # Errors
/// If the bucket cannot be reached.
pub fn list(settings: &Settings) -> Result<Vec<u64>, Error> {
    let client = connect(settings)?;
    let points = run(client.points())?;
    Ok(points.iter().map(|point| point.wall_ms).collect())
}

/// Makes the data directory of the settings from the newest restore point, or the last one up to `at`.
///
/// # Errors
/// If the directory has data, if the point is not whole, or if a request or a write fails. The call may be repeated.
pub fn restore(
    settings: &Settings,
    at: Option<u64>,
    mode: Mode,
    progress: Progress<'_>,
) -> Result<Restored, Error> {
    let (url, dir) = (
        connect(settings)?.0.report().status().url,
        Path::new(&settings.data_dir),
    );
    let vacancy = Vacancy::lock(dir).map_err(local)?;
    let writer = writer(dir)?;
    let binding = matches!(mode, Mode::TakeOver { .. }).then(|| Binding {
        url,
        tokens: vec![writer.token],
        earlier: Vec::new(),
    });
    let point = StoredPoint::of(settings, async move |client| match mode {
        Mode::Copy => Restore::whole(client, at).await,
        Mode::Salvage => choose(client, at).await,
        Mode::TakeOver { force } => {
            let note = tokio::task::spawn_local(async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                tracing::info!(
                    "the restore verifies the backup, and may wait to see whether its broker still runs"
                );
            });
            let restore = take_over(client, &writer, at, force).await;
            note.abort();
            restore
        }
    })?;
    let restored = complete(fetch(&point, &vacancy.staging(), mode, progress))?;
    let shards = point.restore.catalog.shards.len() as u32;
    vacancy
        .fill(restored.format, shards, binding.as_ref())
        .map_err(local)?;
    Ok(restored)
}

/// The read-only checks of [`restore`]. Returns the point that it would use.
///
/// # Errors
/// As `restore`.
pub fn check_restore(settings: &Settings, at: Option<u64>, mode: Mode) -> Result<Restore, Error> {
    Vacancy::check(Path::new(&settings.data_dir)).map_err(local)?;
    let point = StoredPoint::of(settings, async move |client| match mode {
        Mode::Copy => Restore::whole(client, at).await,
        Mode::Salvage => choose(client, at).await,
        Mode::TakeOver { force } => Ok(check_take_over(client, at, force).await?.0),
    })?;
    point.metadata()?;
    Ok(point.restore)
}

fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| local(format!("{}: {error}", path.display()))
}

/// Writes the metadata and the shards of a point into `dir`: all files, or those that a start needs.
async fn fetch(
    point: &StoredPoint,
    dir: &Path,
    mode: Mode,
    progress: Progress<'_>,
) -> Result<Restored, Error> {
    let restore = &point.restore;
    let contents = contents(point.metadata()?, restore);
    meta::rebuild(&dir.join("meta.redb"), &contents).map_err(local)?;
    let (mut wanted, mut offloaded, mut checkpoints) = (Vec::new(), 0, 0);
    for (number, shard) in (0..).zip(&restore.catalog.shards) {
        let stored = Rc::new(point.shard(number).map_err(failed)?);
        let restored = RestoredShard::create(dir, number, shard).map_err(at(dir))?;
        if let Some(file) = restored.checkpoint() {
            download(&*stored, file, &restored.path(file), mode, &|_| {}).await?;
            checkpoints += file.bytes();
        }
        let only = matches!(mode, Mode::TakeOver { .. }).then(|| restored.unsorted_segments());
        let only = only.transpose().map_err(at(dir))?;
        for file in shard.files.iter().filter(|file| file.id != CHECKPOINT) {
            if FileId(file.id).is_catalog() || only.as_ref().is_none_or(|it| it.contains(&file.id))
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
    Ok(Restored {
        wall_ms: restore.id.wall_ms,
        fetched: checkpoints + bytes,
        offloaded,
        is_partial: restore.point.is_partial,
        format: match mode {
            Mode::TakeOver { .. } => restore.backup_format,
            Mode::Copy | Mode::Salvage => restore.point.format(),
        },
    })
}

async fn download(
    stored: &impl StoredShard,
    file: &File,
    path: &Path,
    mode: Mode,
    count: &dyn Fn(u64),
) -> Result<(), Error> {
    let mut out = fs::File::create_new(path).map_err(at(path))?;
    let id = FileId(file.id);
    for offset in (0..file.bytes()).step_by(STEP_BYTES) {
        let read = stored.read(id, offset, STEP_BYTES).await.map_err(failed)?;
        if let Some(damage) = read.damage.filter(|_| mode != Mode::Salvage) {
            return Err(loss(file, &damage));
        }
        count(read.bytes.len() as u64);
        out.write_all(&read.bytes).map_err(at(path))?;
    }
    for damage in stored.verify(id).await.map_err(failed)? {
        tracing::warn!("{} gets zeros or wrong bytes: {damage}", path.display());
    }
    Ok(())
}

fn failed(error: WalError) -> Error {
    match error {
        WalError::Bucket(why) => Error::Failed(why),
        other => local(other),
    }
}

/// The error for the object that the `damage` of a file names.
fn loss(file: &File, damage: &str) -> Error {
    let objects = file.runs.iter().flat_map(|run| run.objects());
    let names = objects.map(|it| it.object.to_string());
    let mut losses = names.flat_map(|it| [Error::Absent(it.clone()), Error::Damaged(it)]);
    (losses.find(|it| it.to_string() == damage)).unwrap_or_else(|| local(damage))
}

/// The metadata store of the restored directory: ledger ids and epochs continue above all that may have been used.
fn contents(metadata: Metadata, restore: &Restore) -> Contents {
    let shards = &restore.catalog.shards;
    let count = shards.len().max(1) as u64;
    let epoch = shards.iter().map(|shard| shard.epoch).max().unwrap_or(0);
    let entries = metadata.entries.into_iter().map(|entry| {
        let changed =
            vela_metadata::restored::value(&entry.key, &entry.value, restore.first_ledger);
        let (value, version) = (changed.map_or(entry.value, Into::into), entry.version);
        (entry.key, Versioned { value, version })
    });
    let mut contents = Contents {
        entries: entries.collect(),
        epoch: epoch + LOST_STARTS * count,
        revision: 0,
    };
    let first = restore.first_ledger;
    let marks = (0..count as u32).map(|shard| (Table::Ledgers.key(shard), first.div_ceil(count)));
    for (key, number) in marks.chain([(LEDGER_FLOOR.to_owned(), first)]) {
        let (value, version) = (number.to_string().into(), 1);
        contents.entries.insert(key, Versioned { value, version });
    }
    contents
}
