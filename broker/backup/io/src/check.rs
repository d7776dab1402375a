//! `vela check --storage-url`: reads every object of a restore point, and replays its logs. It writes nothing to the bucket.

use vela_backup::ObjectStoreError;
use vela_config::Settings;
use vela_log::repair::{self, ShardIntegrityReport, ShardRepairContext};
use vela_log::sorted::run_to_completion;
use vela_log::stored::ReadOnlyShardStorage;
use vela_object_store_io::local_error;

use crate::{ProgressCallback, RestorePointReader};

/// The result of checking a restore point.
#[derive(Debug, Default)]
pub struct RestorePointCheckResult {
    /// The time of the restore point in milliseconds since the Unix epoch, or 0 if the point cannot
    /// be read.
    pub wall_ms: u64,
    /// One line of text for each damaged or missing part of the restore point.
    pub damage: Vec<String>,
    /// Total size of the verified files, in bytes.
    pub bytes: u64,
    /// Number of entries in the shards' logs.
    pub entries: u64,
}

/// Checks the newest restore point, or the newest one at or before time `at`.
///
/// # Errors
/// Fails if there is no such restore point, or if it cannot be read for a reason other than damage.
pub fn check(
    settings: &Settings,
    at: Option<u64>,
    progress: ProgressCallback<'_>,
) -> Result<RestorePointCheckResult, ObjectStoreError> {
    check_with(settings, at, progress, &mut |_, _| {})
}

/// Like [`check`], but also calls `damaged` with each damaged shard's number and the rest of that
/// shard's check report: the lost entries and any other changes that a repair would make.
///
/// # Errors
/// Same as `check`.
pub fn check_with(
    settings: &Settings,
    at: Option<u64>,
    progress: ProgressCallback<'_>,
    damaged: &mut dyn FnMut(u32, ShardIntegrityReport),
) -> Result<RestorePointCheckResult, ObjectStoreError> {
    let mut checked = RestorePointCheckResult::default();
    let Some(point) = checked.note(RestorePointReader::open(settings, at))? else {
        return Ok(checked);
    };
    checked.wall_ms = point.restore.id.wall_ms;
    checked.bytes = point.restore.catalog.runs().map(|run| run.bytes).sum();
    checked.note(point.metadata())?;
    for shard in 0..point.restore.catalog.shards.len() as u32 {
        let cx = ShardRepairContext {
            now_ms: checked.wall_ms,
            memory: crate::command_memory(settings),
            shard_of: &|_| shard,
            progress: &|work, done, all| progress(&format!("shard {shard}, {work}"), done, all),
        };
        let mut report =
            run_to_completion(check_shard(&point.shard(shard).map_err(local_error)?, &cx))?;
        checked.entries += report.entries;
        if !report.is_sound() {
            let unexplained = || format!("the log of shard {shard} cannot be replayed");
            checked
                .damage
                .extend(report.damage.is_empty().then(unexplained));
            checked.damage.append(&mut report.damage);
            damaged(shard, report);
        }
    }
    Ok(checked)
}

impl RestorePointCheckResult {
    /// Records a missing or damaged object in `damage` and returns `None` for it. Other results
    /// pass through.
    fn note<T>(
        &mut self,
        outcome: Result<T, ObjectStoreError>,
    ) -> Result<Option<T>, ObjectStoreError> {
        if let Err(error @ (ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_))) = &outcome
        {
            self.damage.push(error.to_string());
            return Ok(None);
        }
        outcome.map(Some)
    }
}

async fn check_shard(
    stored: &impl ReadOnlyShardStorage,
    cx: &ShardRepairContext<'_>,
) -> Result<ShardIntegrityReport, ObjectStoreError> {
    let mut report = repair::check(stored, cx).await.map_err(local_error)?.report;
    // A restore downloads every sorted table file, even an unreferenced one, so verify them all.
    for file in stored.table_files().await.map_err(local_error)? {
        for what in stored.verify(file).await.map_err(local_error)? {
            let line = format!("{}: {what}", stored.name(file));
            if !report.damage.contains(&line) {
                report.damage.push(line);
            }
        }
    }
    Ok(report)
}
