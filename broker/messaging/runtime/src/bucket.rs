//! Starts a standalone broker's backup and offload service, if the settings name an object store
//! bucket.

use std::path::Path;

use vela_backup_io::{BackupLimits, BackupService};
use vela_config::{OffloadPolicy, Settings};
use vela_log_io::lock::DataDir;

use super::error::StartError;
use super::shards::{segment_bytes, shard_config, share};
use super::volume::DataVolume;

/// Maximum memory for uploads to the object store, in bytes. Read-ahead of offloaded files may use
/// the same amount.
const MEMORY_MAX: u64 = 40 << 20;
/// Number of log segment files that must fit on the disk in addition to one per shard. Otherwise
/// publishes wait for offloading.
const MARGIN_SEGMENTS: u64 = 3;

pub(super) fn refusal(error: impl ToString) -> StartError {
    StartError::Bucket(error.to_string())
}

/// Rejects a startup that cannot use its bucket, or needs one and has none. `data` is `None` if the
/// data directory has yet to be created.
pub(super) fn check(settings: &Settings, data: Option<&DataDir>) -> Result<(), StartError> {
    if settings.storage_url.is_none() {
        return Ok(data.map_or(Ok(()), DataDir::check_nothing_offloaded)?);
    }
    OffloadPolicy::of(settings).map_err(refusal)?;
    vela_backup_io::check_start(settings, data).map_err(refusal)
}

/// Starts the backup and offload thread. Must be called before the logs are opened.
pub(super) fn start(
    settings: &Settings,
    data: &DataDir,
) -> Result<Option<BackupService>, StartError> {
    if settings.storage_url.is_none() {
        if data.has_used_bucket() {
            tracing::warn!(
                "this data directory had a backup, which is not continued without --storage-url"
            );
        } else if settings.managed_ledger_offload_driver.is_some() {
            tracing::warn!(
                "managedLedgerOffloadDriver has no effect without `--storage-url offload`"
            );
        }
        return Ok(None);
    }
    let (dir, shards): (&Path, _) = (data.path(), data.shards());
    let segment = segment_bytes(settings, dir, shards, &shard_config(settings, shards)) as u64;
    let headroom = DataVolume::of(dir).headroom(segment, shards);
    let limits = BackupLimits {
        memory: share(settings, 8, 1, 0, MEMORY_MAX) as u64,
        margin: headroom + (u64::from(shards) + MARGIN_SEGMENTS) * segment,
        headroom,
    };
    BackupService::start(settings, data, limits)
        .map(Some)
        .map_err(refusal)
}
