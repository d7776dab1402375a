//! Monitors free disk space and drives the offloading of log files to the bucket.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::spawn_local;
use vela_backup::format::BackupFileEntry;
use vela_backup::{
    BackupFencingToken, BucketClient, DiskPressureLevel, ObjectStoreError, OffloadThresholds,
};
use vela_base::invariant::invariant;
use vela_log_io::file::LogBackupTracker;
use vela_object_store_io::{ObjectStoreBucket, local_error};

use crate::source::BrokerBackupSource;

/// Interval between checks of the free disk space, with (`BUSY_STEP`) and without (`CALM_STEP`)
/// disk pressure.
const BUSY_STEP: Duration = Duration::from_millis(25);
const CALM_STEP: Duration = Duration::from_millis(100);
/// Delay before a file is considered for offloading again after its uploaded copy in the object
/// store could not be verified.
const RETRY: Duration = Duration::from_secs(2);

/// Returns the total and free bytes of the volume that holds `dir`. A volume that reports no size
/// is treated as unlimited.
pub(crate) fn room(dir: &Path) -> Result<(u64, u64), ObjectStoreError> {
    let found =
        rustix::fs::statvfs(dir).map_err(|e| local_error(format!("{}: {e}", dir.display())))?;
    Ok(match found.f_blocks.saturating_mul(found.f_frsize) {
        0 => (u64::MAX, u64::MAX),
        size => (size, found.f_bavail.saturating_mul(found.f_frsize)),
    })
}

/// Runs the disk space monitor forever. Files are offloaded only after the broker has become the
/// object store prefix's only writer and stored the proof of that in `fence`.
pub(crate) async fn watch<T>(
    client: &Rc<BucketClient<ObjectStoreBucket>>,
    broker: &Rc<BrokerBackupSource>,
    fence: &Cell<Option<BackupFencingToken>>,
    volume: OffloadThresholds,
    cache_bytes: u64,
) -> T {
    let mut has_warned = false;
    loop {
        let status = broker.report.status();
        let free = room(&broker.dir).map_or_else(
            |error| {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!("the free disk space is unknown, so only policies trigger offloading: {error}");
                }
                volume.size
            },
            // Count the disk cache for offloaded files at its full size, which it may reach at any
            // time.
            |(_, free)| free.saturating_sub(cache_bytes.saturating_sub(status.cache_bytes)),
        );
        let fence = (fence.get()).filter(|_| !(status.has_ended || status.is_distrusted));
        let can_move = fence.is_some() && broker.mirrors.iter().any(|it| it.has_movable());
        let pressure = volume.pressure(free, can_move, &status);
        for (shard, mirror) in (0..).zip(&broker.mirrors) {
            let step = mirror.offload(pressure, fence.is_some(), status.failure.is_none());
            if step.wants_round {
                broker.signals.wants_round.notify_one();
            }
            if let Some(fence) = fence.filter(|_| !step.leaving.is_empty()) {
                let (client, broker, mirror) = (client.clone(), broker.clone(), mirror.clone());
                spawn_local(async move {
                    let each = |file| leave(&client, &broker, fence, (shard, &mirror), file);
                    join_all(step.leaving.into_iter().map(each)).await;
                });
            }
        }
        let offloaded = broker.mirrors.iter().map(|it| it.offloaded_bytes()).sum();
        if status.offloaded_bytes == 0 && offloaded > 0 {
            tracing::info!(
                "old messages have been offloaded: the data directory now depends on its bucket"
            );
        }
        broker.report.change(|status| {
            if std::mem::replace(&mut status.offloaded_bytes, offloaded) < offloaded {
                status.progress_ms = status.now_ms;
            }
            status.holds_publishes = pressure == DiskPressureLevel::Hold;
        });
        let is_calm = pressure < DiskPressureLevel::Hurry;
        tokio::time::sleep(if is_calm { CALM_STEP } else { BUSY_STEP }).await;
    }
}

/// Removes the local copy of an uploaded file after verifying that its objects are still in the
/// bucket.
async fn leave(
    client: &BucketClient<ObjectStoreBucket>,
    broker: &BrokerBackupSource,
    fence: BackupFencingToken,
    (shard, mirror): (u32, &LogBackupTracker),
    file: BackupFileEntry,
) {
    if !invariant!(
        file.bytes() > 0,
        "file {:#x} of shard {shard} is to leave the disk, and has no objects",
        file.id
    ) {
        return mirror.keep(&file);
    }
    match fence.verify(client, &file).await {
        Ok(true) => mirror.remove(&file),
        Ok(false) => broker.unverified.borrow_mut().push((shard, file.id)),
        // The next backup round reports this error to the operator.
        Err(error) => {
            tracing::debug!(
                shard,
                "cannot offload a file yet, so it stays on the disk: {error}"
            );
            tokio::time::sleep(RETRY).await;
            mirror.keep(&file);
        }
    }
}
