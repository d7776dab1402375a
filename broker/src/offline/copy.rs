//! `vela restore` into a different deployment: a cluster's restore point into a data directory, or
//! any restore point into a new cluster.

use std::error::Error;
use std::path::Path;

use bytes::Bytes;
use jiff::Timestamp;
use vela_cluster_io::copy::{
    self, ClusterCopyOutcome, CopyTargetCluster, RestorePointSource, RestoreTimeArg,
    ShardCopyDestination,
};
use vela_config::Settings;
use vela_engine::name::shard_of_stored;
use vela_log_io::file::FileWal;
use vela_log_io::lock::CopyTargetDir;
use vela_log_io::meta::{self, LocalMetadataSnapshot, VersionedValue};
use vela_log_io::reshard::CopyProgressCallback;
use vela_metadata::keys::LEDGER_FLOOR;
use vela_runtime::DataVolume;

use super::migrate::{copied_keys, find_cluster, of_command, open_cluster};
use super::reshard::copy_options;

/// Creates the data directory from a restore point at `storageUrl`, or resumes an interrupted copy.
/// Returns report lines for the operator.
///
/// # Errors
/// Fails if the directory already has data, the restore point is incomplete, or a read or write
/// fails.
pub fn copy_to_directory(
    settings: &Settings,
    at: Option<&RestoreTimeArg>,
    progress: CopyProgressCallback<'_>,
) -> Result<Vec<String>, Box<dyn Error>> {
    let path = Path::new(&settings.data_dir);
    let source = RestorePointSource::open(settings, at, &CopyTargetDir::check(path)?)?;
    let shards = directory_shards(settings)?;
    // Lock last, because locking creates the staging folder, which blocks a start.
    let filling = CopyTargetDir::lock(path)?;
    let copied = fill(settings, filling, &source, shards, &|_| true, progress)?;
    let start = "Start a broker on it without metadataStoreUrl and journalUrl, and without storageUrl or with a new prefix.";
    Ok(report(&source, &settings.data_dir, shards, &copied, start))
}

/// Fills the data directory with a restore point's metadata and the topics that `is_wanted`
/// selects.
pub(super) fn fill(
    settings: &Settings,
    filling: CopyTargetDir,
    source: &RestorePointSource,
    shards: u32,
    is_wanted: &dyn Fn(&str) -> bool,
    progress: CopyProgressCallback<'_>,
) -> Result<ClusterCopyOutcome, Box<dyn Error>> {
    let dir = filling.begin(&[&source.token, shards.to_string().as_bytes()].concat())?;
    tracing::info!("copying the restore point of {}", time(source));
    vela_runtime::raise_open_files();
    let epochs = (0..shards).filter_map(|shard| FileWal::last_epoch(&dir, shard));
    let epoch = epochs.fold(source.floors.epoch, u64::max) + 2;
    let options = copy_options(settings, Path::new(&settings.data_dir), shards)?;
    let to = ShardCopyDestination::Directory(&dir, source.format(), [epoch - 1, epoch], &options);
    let copied = source.copy(
        shards,
        &|name| is_wanted(name).then(|| shard_of_stored(name, shards)),
        to,
        progress,
    )?;

    let mut keys = copied_keys(restored_keys(&source.metadata, source.floors.ledger), false);
    keys.push((LEDGER_FLOOR.into(), source.floors.ledger.to_string().into()));
    let entry = |(key, value)| (key, VersionedValue { value, version: 1 });
    let contents = LocalMetadataSnapshot {
        entries: keys.into_iter().map(entry).collect(),
        epoch,
        revision: 0,
    };
    meta::rebuild(&dir.join("meta.redb"), &contents)?;
    filling.finish(source.format(), shards)?;
    Ok(copied)
}

/// Creates a cluster at the object store URL `to` from a restore point at `storageUrl`, or resumes
/// an interrupted copy. `metadataStoreUrl`, `journalUrl` and `shards` refer to the new cluster.
/// Returns report lines for the operator.
///
/// # Errors
/// Fails if the new cluster's stores are in use, the restore point is incomplete, or a read or
/// write fails.
pub fn copy_to_cluster(
    settings: &Settings,
    at: Option<&RestoreTimeArg>,
    to: &str,
    progress: CopyProgressCallback<'_>,
) -> Result<Vec<String>, Box<dyn Error>> {
    let new = &new_cluster(settings, to)?;
    let source = RestorePointSource::open(settings, at, &copy::check_unfinished_copy(new)?)?;
    source.refuse_overlap(new)?;
    copy::refuse_foreign_objects(new)?;
    let metadata = &copied_keys(restored_keys(&source.metadata, source.floors.ledger), true);
    find_cluster(new, source.cluster_shards(), metadata, copy::check_target)?;
    let cluster = CopyTargetCluster {
        settings: new,
        record: open_cluster(new, source.format(), source.cluster_shards(), metadata)?,
        token: source.token.clone(),
        floors: source.floors,
        metadata,
    };
    cluster.begin()?;
    tracing::info!("copying the restore point of {}", time(&source));
    let shards = cluster.record.shards;
    let shard_of = |name: &str| Some(shard_of_stored(name, shards));
    let copied = source.copy(
        shards,
        &shard_of,
        ShardCopyDestination::Cluster(&cluster),
        progress,
    )?;
    let start = format!("Start its brokers with --storage-url {to} and this --metadata-store-url.");
    Ok(report(&source, to, shards, &copied, &start))
}

/// Describes what [`copy_to_cluster`] would do, or [`copy_to_directory`] if `to` is `None`.
pub(crate) fn plan_copy(
    settings: &Settings,
    at: Option<&RestoreTimeArg>,
    to: Option<&str>,
) -> Result<String, Box<dyn Error>> {
    let (source, shards) = match to {
        None => {
            let token = CopyTargetDir::check(Path::new(&settings.data_dir))?;
            (
                RestorePointSource::open(settings, at, &token)?,
                directory_shards(settings)?,
            )
        }
        Some(to) => {
            let new = &new_cluster(settings, to)?;
            let source =
                RestorePointSource::open(settings, at, &copy::check_unfinished_copy(new)?)?;
            source.refuse_overlap(new)?;
            copy::refuse_foreign_objects(new)?;
            let keys = copied_keys(restored_keys(&source.metadata, source.floors.ledger), true);
            let record = find_cluster(new, source.cluster_shards(), &keys, copy::check_target)?;
            (source, record.shards)
        }
    };
    let mut topics = 0_u64;
    source.visit_topics(&|_, _| true, &mut |_| topics += 1)?;
    Ok(format!(
        "This would restore {} as of {}: {} in {}.",
        to.unwrap_or(&settings.data_dir),
        time(&source),
        vela_base::counted(topics, "topic"),
        vela_base::counted(shards, "shard")
    ))
}

fn directory_shards(settings: &Settings) -> Result<u32, Box<dyn Error>> {
    let cores = u16::try_from(vela_runtime::cpus(settings.cores)?.len()).unwrap_or(u16::MAX);
    Ok(match settings.shards {
        0 => DataVolume::of(Path::new(&settings.data_dir)).shards(cores),
        asked => asked,
    })
}

/// Returns the settings of the new cluster at the object store URL `to`.
fn new_cluster(settings: &Settings, to: &str) -> Result<Settings, Box<dyn Error>> {
    let new = Settings {
        storage_url: Some(to.into()),
        ..of_command(settings)
    };
    if !new.is_cluster() {
        return Err(
            "--to makes a cluster: name its metadata store with --metadata-store-url".into(),
        );
    }
    vela_object_store_io::connect(&new).map_err(|error| format!("--to: {error}"))?;
    Ok(new)
}

fn time(source: &RestorePointSource) -> String {
    let time = Timestamp::from_millisecond(source.id.wall_ms.cast_signed());
    time.map_or_else(|_| source.id.to_string(), |time| format!("{time:.3}"))
}

fn report(
    source: &RestorePointSource,
    target: &str,
    shards: u32,
    ClusterCopyOutcome { summary, .. }: &ClusterCopyOutcome,
    start: &str,
) -> Vec<String> {
    let (time, entries, copied) = (time(source), summary.entries, summary.copied);
    let rest = match source.has_everything() {
        Ok(true) => "The source was shut down cleanly and has stored nothing since, so the copy has everything.".into(),
        Ok(false) if source.cluster_shards().is_some() => {
            "The source's journals and later points may hold more: the copy lacks all that happened after that time, and \
             the messages and acknowledgments of up to about 30 s before it. For a copy of everything, stop all its \
             brokers with SIGTERM (after a crash, first start one and wait until it serves every shard), and copy without --at."
                .into()
        }
        Ok(false) => "The source may hold more: the copy lacks all that happened after that time.".into(),
        Err(error) => format!("The source was shut down cleanly, but may hold more by now: {error}."),
    };
    let shards = vela_base::counted(shards, "shard");
    vec![
        format!("{target} is restored as of {time}: {entries} entries in {shards}, {copied} copied by this run."),
        rest,
        source.format().describe(),
        start.into(),
        "Give it the source's clusterName, keys and other settings, which are not part of a restore point.".into(),
        "If the source still replicates, start the copy with --replication-enabled=false, or it sends to the same targets.".into(),
    ]
}

fn restored_keys(keys: &[(String, Bytes)], floor: i64) -> impl Iterator<Item = (String, Bytes)> {
    keys.iter().cloned().map(move |(key, value)| {
        let changed = vela_metadata::restored::value(&key, &value, floor.unsigned_abs());
        (key, changed.map_or(value, Into::into))
    })
}
