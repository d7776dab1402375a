//! Chooses a restore point, and takes over the bucket from the broker that made it.

use std::collections::BTreeSet;

use vela_base::format::Format;

use crate::claim::{await_silence, create, damaged_generation};
use crate::format::{BackupCatalog, BackupWriterRecord, RestorePointRecord};
use crate::object::ObjectId;
use crate::records::BackupRecordReader;
use crate::{Bucket, BucketClient, LEDGER_MARGIN, ObjectStoreError, RestorePointId};

/// Backup interval in milliseconds to assume for an earlier broker whose writer record in the
/// bucket is lost. It equals the default backup interval.
const USUAL_INTERVAL_MS: u64 = 10_000;

/// A chosen restore point, with its file list and the ledger id and format that a restored broker
/// continues with.
#[derive(Clone, Debug)]
pub struct LoadedRestorePoint {
    /// The restore point's id, which is also its object name.
    pub id: RestorePointId,
    /// The record of the restore point, with the format in which its data is continued.
    pub point: RestorePointRecord,
    /// The list of files in the restore point.
    pub catalog: BackupCatalog,
    /// The first ledger id that is safe to use: neither it nor any higher id has been assigned.
    pub first_ledger: u64,
    /// The storage format of the backup as a whole. It is newer than the restore point's own format
    /// if the restore point predates `vela upgrade`.
    pub backup_format: Format,
}

/// Returns the newest restore point, or the newest one at or before time `at`.
///
/// # Errors
/// Returns `Refused` if there is no such point, and fails if a request fails.
pub async fn choose_restore_point(
    client: &BucketClient<impl Bucket>,
    at: Option<u64>,
) -> Result<LoadedRestorePoint, ObjectStoreError> {
    // A missing or damaged backup writer record must not make an intact restore point unusable.
    let writer = match client.last_writer().await {
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => None,
        writer => writer?,
    };
    let points = client.points().await?;
    if points.is_empty() {
        return Err(ObjectStoreError::Refused(
            "there is no backup at this prefix".into(),
        ));
    }
    let id = RestorePointId::choose(&points, at)?;
    let (mut point, catalog) = client.catalog(id).await?;
    if point.format == 0 && is_outdated(client, id).await? {
        point.format = Format::NEWEST.number();
    }
    let (_, writer) = writer.unwrap_or_default();
    let mut ledger_end = writer.ledger_end.max(point.ledger_end);
    let mut backup_format = writer.format().max(point.format());
    // Skip damaged newer restore points: that damage may be the reason for restoring an older one.
    for later in points.iter().rev().take_while(|it| **it > id) {
        match client.point(*later).await {
            Ok(later) => {
                ledger_end = ledger_end.max(later.ledger_end);
                backup_format = backup_format.max(later.format());
            }
            Err(ObjectStoreError::Damaged(_) | ObjectStoreError::Absent(_)) => continue,
            Err(error) => return Err(error),
        }
        break;
    }
    Ok(LoadedRestorePoint {
        id,
        point,
        catalog,
        first_ledger: ledger_end + LEDGER_MARGIN,
        backup_format,
    })
}

/// Returns whether a restore point is older than format 9. Such a point states no
/// format, so only the record of its writer tells.
async fn is_outdated(
    client: &BucketClient<impl Bucket>,
    id: RestorePointId,
) -> Result<bool, ObjectStoreError> {
    match client.writer(id.generation).await {
        Ok(writer) => Ok(writer.is_some_and(|it| Format::is_outdated_backup(it.format))),
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

impl LoadedRestorePoint {
    /// Returns the objects that the restore point needs but that are missing from the bucket's
    /// listing.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn missing(
        &self,
        client: &BucketClient<impl Bucket>,
    ) -> Result<BTreeSet<ObjectId>, ObjectStoreError> {
        let runs = self.catalog.runs().chain([self.point.metadata]);
        client.missing(runs).await
    }

    /// Like [`choose_restore_point`], but also verifies that all objects of the restore point
    /// exist.
    ///
    /// # Errors
    /// Same as `choose_restore_point`. Returns `Absent` if an object is missing.
    pub async fn whole(
        client: &BucketClient<impl Bucket>,
        at: Option<u64>,
    ) -> Result<Self, ObjectStoreError> {
        let restore = choose_restore_point(client, at).await?;
        match restore.missing(client).await?.first() {
            Some(object) => Err(ObjectStoreError::Absent(object.to_string())),
            None => Ok(restore),
        }
    }
}

/// Runs the read-only checks of [`take_over`]. Returns the chosen restore point, and the last
/// backup writer's generation number and record.
///
/// # Errors
/// Same as `take_over`.
pub async fn check_take_over(
    client: &BucketClient<impl Bucket>,
    at: Option<u64>,
    force: bool,
) -> Result<(LoadedRestorePoint, Option<(u64, BackupWriterRecord)>), ObjectStoreError> {
    let planned = LoadedRestorePoint::whole(client, at).await?;
    let last = match client.last_writer().await {
        Err(ObjectStoreError::Damaged(_)) if force => Some((
            damaged_generation(client).await?,
            BackupWriterRecord::default(),
        )),
        Err(ObjectStoreError::Absent(_)) => {
            let lost = BackupWriterRecord {
                interval_ms: USUAL_INTERVAL_MS,
                description: "unknown".into(),
                ..BackupWriterRecord::default()
            };
            Some((damaged_generation(client).await?, lost))
        }
        Err(error @ ObjectStoreError::Damaged(_)) => {
            return Err(ObjectStoreError::Refused(format!(
                "{error}, so the last broker may still be running. Stop it, and add --force"
            )));
        }
        last => last?,
    };
    if let Some((generation, last)) = last.as_ref().filter(|_| !force) {
        await_silence(client, *generation, last).await?;
    }
    Ok((planned, last))
}

/// Claims the bucket for `writer` and stores the chosen restore point again as the newest one.
/// Unless `force` is set, the previous writer must have stopped.
///
/// # Errors
/// Same as [`LoadedRestorePoint::whole`]. Returns `Refused` if another process is writing. The call may be
/// retried with a new token.
pub async fn take_over(
    client: &BucketClient<impl Bucket>,
    writer: &BackupWriterRecord,
    at: Option<u64>,
    force: bool,
) -> Result<LoadedRestorePoint, ObjectStoreError> {
    // Run all checks first, so that a restore that cannot succeed locks out no running broker.
    let (planned, last) = check_take_over(client, at, force).await?;
    let (generation, last) = last.unwrap_or_default();
    let writer = BackupWriterRecord {
        // Carry over the previous backup writer's upper bound of ledger ids, which the next restore
        // attempt needs if this one is interrupted.
        ledger_end: last.ledger_end.max(planned.first_ledger - LEDGER_MARGIN),
        interval_ms: 0,
        ..writer.clone()
    };
    let format = planned.backup_format.max(last.format());
    let created = create(client, generation + 1, &writer, format).await?;
    if created.is_none() {
        let text = "another process has just begun to write to this prefix. Stop it first";
        return Err(ObjectStoreError::Refused(text.into()));
    }
    // Choose the restore point again, because the previous backup writer may have created or
    // deleted restore points before this process claimed the bucket.
    let restore = LoadedRestorePoint::whole(client, at).await?;
    let point = RestorePointRecord {
        next_serial: 0,
        is_partial: false,
        is_last: true,
        // Record the new upper bound of ledger ids now: the restored broker may start and assign
        // ids while the bucket is unavailable.
        ledger_end: restore.first_ledger,
        ..restore.point
    };
    let id = RestorePointId {
        generation: generation + 1,
        number: 0,
        wall_ms: client.0.wall_ms(),
    };
    client.put_sealed(&id.to_string(), &point, false).await?;
    Ok(restore)
}
