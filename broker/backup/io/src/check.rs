//! `vela check --storage-url`: reads every object of a restore point, and replays its logs. It writes nothing to the bucket.

use vela_backup::Error;
use vela_config::Settings;
use vela_log::repair::{self, Context, Report};
use vela_log::sorted::complete;
use vela_log::stored::StoredShard;
use vela_object_store_io::local;

use crate::{Progress, StoredPoint};

/// The outcome of a check.
#[derive(Debug, Default)]
pub struct Checked {
    /// The time of the restore point, milliseconds since 1970; 0 if it cannot be read.
    pub wall_ms: u64,
    /// What is damaged or missing, a line each.
    pub damage: Vec<String>,
    /// Bytes of the files that were verified.
    pub bytes: u64,
    /// Entries that the logs have.
    pub entries: u64,
}

/// Checks the newest restore point, or the last one up to `at`.
///
/// # Errors
/// If there is none, or if it cannot be read for another reason than damage.
pub fn check(
    settings: &Settings,
    at: Option<u64>,
    progress: Progress<'_>,
) -> Result<Checked, Error> {
    check_with(settings, at, progress, &mut |_, _| {})
}

/// As [`check`]. `damaged` also gets the number of each damaged shard, and the rest of its report: the lost
/// entries and what else a repair would change.
///
/// # Errors
/// As `check`.
pub fn check_with(
    settings: &Settings,
    at: Option<u64>,
    progress: Progress<'_>,
    damaged: &mut dyn FnMut(u32, Report),
) -> Result<Checked, Error> {
    let mut checked = Checked::default();
    let Some(point) = checked.note(StoredPoint::open(settings, at))? else {
        return Ok(checked);
    };
    checked.wall_ms = point.restore.id.wall_ms;
    checked.bytes = point.restore.catalog.runs().map(|run| run.bytes).sum();
    checked.note(point.metadata())?;
    for shard in 0..point.restore.catalog.shards.len() as u32 {
        let cx = Context {
            now_ms: checked.wall_ms,
            memory: crate::command_memory(settings),
            shard_of: &|_| shard,
            progress: &|work, done, all| progress(&format!("shard {shard}, {work}"), done, all),
        };
        let mut report = complete(check_shard(&point.shard(shard).map_err(local)?, &cx))?;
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

impl Checked {
    /// `None` if the outcome is damage, which is noted.
    fn note<T>(&mut self, outcome: Result<T, Error>) -> Result<Option<T>, Error> {
        if let Err(error @ (Error::Absent(_) | Error::Damaged(_))) = &outcome {
            self.damage.push(error.to_string());
            return Ok(None);
        }
        outcome.map(Some)
    }
}

async fn check_shard(stored: &impl StoredShard, cx: &Context<'_>) -> Result<Report, Error> {
    let mut report = repair::check(stored, cx).await.map_err(local)?.report;
    // A restore also fetches the files that no table names.
    for file in stored.table_files().await.map_err(local)? {
        for what in stored.verify(file).await.map_err(local)? {
            let line = format!("{}: {what}", stored.name(file));
            if !report.damage.contains(&line) {
                report.damage.push(line);
            }
        }
    }
    Ok(report)
}
