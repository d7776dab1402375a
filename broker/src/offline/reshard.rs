//! `vela reshard`: runs [`vela_log_io::reshard`] with the broker's settings and the engine's
//! mapping of topics to shards.

use std::cell::Cell;
use std::error::Error;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use vela_config::Settings;
use vela_engine::name::shard_of_stored;
use vela_log::REMEDY;
use vela_log_io::file::{DiskThreads, FileWal, FileWalOptions};
use vela_log_io::lock::{DataDir, DataDirError};
use vela_log_io::meta::{self, LocalMetadataSnapshot, RedbMetadataStore};
use vela_log_io::reshard::{ReshardPlan, ReshardSummary, staging};
use vela_runtime::{check_epoch, segment_bytes, shard_config, wal_options};

/// The interval between progress log lines.
const REPORT: Duration = Duration::from_secs(5);

/// Reshards the data directory to `settings.shards` shards. Returns a one-line summary.
///
/// # Errors
/// Fails if the directory does not exist, is in use by a broker, or cannot be read or written.
pub fn reshard(settings: &Settings) -> Result<String, Box<dyn Error>> {
    let (path, shards) = (Path::new(&settings.data_dir), wanted_shards(settings)?);
    let data = open_directory(path, shards)?;
    let before = data.shards();
    let number = vela_base::counted(shards, "shard");
    if before == shards {
        staging::discard(&data)?;
        return Ok(format!("{} has {number}", path.display()));
    }
    let (mut meta, options) = (open_metadata(&data)?, copy_options(settings, path, shards)?);
    let bucket = vela_backup_io::offloaded(settings, &data)?;
    let shard_of = |name: &str| shard_of_stored(name, shards);
    let plan = ReshardPlan::of_directory(&data, bucket.as_ref(), shards, &shard_of)?;
    let ReshardSummary { entries, copied } =
        plan.replace(data, &mut meta, &options, &log_progress())?;
    Ok(format!(
        "{} has {number} instead of {before}: {entries} entries, {copied} copied by this run",
        path.display()
    ))
}

/// Describes what [`reshard`] would do, for a dry run.
pub(crate) fn plan_reshard(settings: &Settings) -> Result<String, Box<dyn Error>> {
    let (dir, shards) = (&settings.data_dir, wanted_shards(settings)?);
    let data = inspect_directory(Path::new(dir))?;
    let (before, number) = (data.shards(), vela_base::counted(shards, "shard"));
    if before == shards {
        return Ok(match staging::exists(&data) {
            true => format!("{dir} has {number} already. This would discard an unfinished copy."),
            false => format!("{dir} has {number} already."),
        });
    }
    inspect_metadata(&data)?;
    let bucket = vela_backup_io::offloaded(settings, &data)?;
    let shard_of = |name: &str| shard_of_stored(name, shards);
    let plan = ReshardPlan::of_directory(&data, bucket.as_ref(), shards, &shard_of)?;
    staging::check(&data)?;
    let topics = vela_base::counted(plan.topic_count(), "topic");
    Ok(format!(
        "This would give {dir} {number} instead of {before}, and copy {topics}."
    ))
}

fn wanted_shards(settings: &Settings) -> Result<u32, &'static str> {
    match settings.shards {
        0 => Err("--shards must say how many shards the data directory is to have"),
        shards => Ok(shards),
    }
}

/// Like [`open_directory`], but writes nothing, for a dry run.
pub(crate) fn inspect_directory(path: &Path) -> Result<DataDir, Box<dyn Error>> {
    check_owner(path)?;
    if staging::is_committed(path) {
        return Err(
            "a `vela reshard` has not finished its last step: run it again without --dry-run"
                .into(),
        );
    }
    vela_runtime::raise_open_files();
    match DataDir::inspect(path, false)? {
        (data, None) => Ok(data),
        (_, Some(damage)) => Err(format!("{damage}. {REMEDY}").into()),
    }
}

/// Reads the metadata store for a dry run. [`open_metadata`] cannot be used, because opening the
/// store writes to its files.
pub(super) fn inspect_metadata(data: &DataDir) -> Result<LocalMetadataSnapshot, Box<dyn Error>> {
    let file = data.path().join("meta.redb");
    let Some(contents) = meta::inspect(&file)?.contents.filter(|_| file.exists()) else {
        return Err(format!("{} is damaged or missing. {REMEDY}", file.display()).into());
    };
    let mut epochs = (0..data.shards()).filter_map(|shard| FileWal::last_epoch(data.path(), shard));
    match epochs.any(|epoch| epoch > contents.epoch) {
        true => Err(format!("{} is older than the log. {REMEDY}", file.display()).into()),
        false => Ok(contents),
    }
}

/// Opens and locks an existing data directory.
pub(super) fn open_directory(path: &Path, shards: u32) -> Result<DataDir, Box<dyn Error>> {
    // Check first, because opening a missing directory would create it.
    if !DataDir::exists(path) {
        return Err(DataDirError::NoData { dir: path.into() }.into());
    }
    check_owner(path)?;
    vela_runtime::raise_open_files();
    Ok(DataDir::open(path, None, shards)?)
}

pub(super) fn open_metadata(data: &DataDir) -> Result<RedbMetadataStore, Box<dyn Error>> {
    let meta = RedbMetadataStore::open(&data.path().join("meta.redb"))?;
    check_epoch(&meta, data)?;
    Ok(meta)
}

pub(super) fn log_progress() -> impl Fn(&str, u64, u64) {
    let due = Cell::new(Instant::now());
    move |work, done, all| {
        if Instant::now() >= due.get() {
            due.set(Instant::now() + REPORT);
            tracing::info!("{work}: {} of {} MiB", done >> 20, all.div_ceil(1 << 20));
        }
    }
}

/// Returns the file options for writing `shards` new logs in a directory.
pub(super) fn copy_options(
    settings: &Settings,
    path: &Path,
    shards: u32,
) -> Result<FileWalOptions, Box<dyn Error>> {
    let config = shard_config(settings, shards);
    Ok(FileWalOptions {
        segment_bytes: segment_bytes(settings, path, shards, &config),
        threads: Some(DiskThreads::start(
            || {},
            vela_log_io::file::plain_threads(0),
        )?),
        ..wal_options(settings, &config)
    })
}

/// Fails unless the command runs as the broker's user, who must own the files that the command
/// writes.
pub(crate) fn check_owner(data: &Path) -> Result<(), String> {
    // Check the owner of a file inside, because the directory itself may be a volume owned by
    // another user.
    let mut files = ["lane-0", "meta.redb", "format"].iter();
    match files
        .find_map(|name| data.join(name).metadata().ok())
        .map(|file| file.uid())
    {
        Some(owner) if owner != rustix::process::geteuid().as_raw() => Err(format!(
            "run it as the broker's user (uid {owner}), who has to own the new files"
        )),
        _ => Ok(()),
    }
}
