//! `vela check --storage-url`: reads every object of a restore point, and replays its logs. It writes nothing to the bucket.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use vela_bucket::format::CHECKPOINT;
use vela_bucket::{Client, Error, Restore, choose};
use vela_config::Settings;
use vela_log::sorted::FileId;
use vela_log::{RecoverError, recover_shard};
use vela_s3::{Objects, local};
use vela_store::file::{FileOptions, FileWal, Mirror};

use crate::restore::{Mode, fetch};
use crate::{Progress, connect, run};

/// Objects that are read at once.
const READS_MAX: usize = 8;
/// Damaged objects after which a check ends.
const DAMAGE_MAX: usize = 100;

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

fn is_damage(error: &Error) -> bool {
    matches!(error, Error::Absent(_) | Error::Damaged(_))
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
    let (client, mut checked) = (connect(settings)?, Checked::default());
    let outcome = run(async {
        let restore = choose(&client, at).await?;
        checked.wall_ms = restore.id.wall_ms;
        read_objects(&client, &restore, &mut checked, progress).await?;
        if checked.damage.is_empty() {
            return replay(&client, &restore, &mut checked, progress).await;
        }
        match client.points().await?.contains(&restore.id) {
            true => Ok(()),
            false => Err(local("the restore point has expired during the check")),
        }
    });
    match outcome {
        Err(error) if is_damage(&error) => checked.damage.push(error.to_string()),
        other => other?,
    }
    Ok(checked)
}

async fn read_objects(
    client: &Client<Objects>,
    restore: &Restore,
    checked: &mut Checked,
    progress: Progress<'_>,
) -> Result<(), Error> {
    let all = restore.catalog.runs().map(|run| run.bytes).sum();
    let shards = (0..).zip(&restore.catalog.shards);
    let files = shards.flat_map(|(number, it)| it.files.iter().map(move |file| (number, file)));
    let objects = files.flat_map(|(number, file): (u32, _)| {
        let objects = file.runs.iter().flat_map(|run| run.objects());
        objects.map(move |chunk| (number, file.id, chunk))
    });
    let reads = stream::iter(objects).map(async |(shard, file, chunk)| {
        (shard, file, client.chunk(chunk).await.map(|_| chunk.len))
    });
    let mut outcomes = pin!(reads.buffered(READS_MAX));
    while checked.damage.len() < DAMAGE_MAX
        && let Some((shard, file, outcome)) = outcomes.next().await
    {
        match outcome {
            Err(error) if is_damage(&error) => checked.damage.push(match file {
                CHECKPOINT => format!("the checkpoint of shard {shard}: {error}"),
                id => format!("{} of shard {shard}: {error}", FileId(id)),
            }),
            read => checked.bytes += read?,
        }
        progress("reading", checked.bytes, all);
    }
    Ok(())
}

/// Does in a temporary directory what a restore and the start after it would.
async fn replay(
    client: &Client<Objects>,
    restore: &Restore,
    checked: &mut Checked,
    progress: Progress<'_>,
) -> Result<(), Error> {
    let dir = tempfile::tempdir().map_err(|e| local(format!("a temporary directory: {e}")))?;
    fetch(
        client,
        restore,
        dir.path(),
        Mode::TakeOver { force: false },
        progress,
    )
    .await?;
    for (number, shard) in (0..).zip(&restore.catalog.shards) {
        match entries(dir.path(), number, shard.epoch + 1) {
            Ok(entries) => checked.entries += entries,
            Err(RecoverError::Log(error)) if error.heals() => return Err(local(error)),
            Err(error) => checked
                .damage
                .push(format!("the log of shard {number}: {error}")),
        }
    }
    Ok(())
}

fn entries(data: &Path, shard: u32, epoch: u64) -> Result<u64, RecoverError> {
    let options = FileOptions {
        mirror: Some(Mirror::new(data, shard, Arc::new(drop))),
        // The log is not written, and needs no spare.
        segment_bytes: 0,
        ..FileOptions::default()
    };
    let (mut wal, mut recovery) = FileWal::open(data, shard, epoch, options)?;
    let (state, _) = recover_shard(&mut recovery)?;
    wal.keep_only(&state.tables)?;
    Ok(state.topics.values().map(|it| it.ledgers.entries()).sum())
}
