//! Checks that an offline command makes on a bucket prefix before it treats missing objects as
//! lost.

use crate::format::{BackupCatalog, BucketOwnershipRecord};
use crate::records::{BackupRecordReader, writer_name};
use crate::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

/// The name of an object whose presence proves that a prefix is reachable. With an unmounted file
/// system or a wrong endpoint, every object appears to be missing.
#[derive(Clone, Debug)]
pub struct BucketReachabilityMarker(String);

impl BucketReachabilityMarker {
    /// Uses a restore point's own object to prove that the prefix is reachable. That object is
    /// deleted before any object that the restore point needs.
    pub fn of_point(id: RestorePointId) -> Self {
        Self(id.to_string())
    }

    /// Finds an object that proves the prefix reachable: an intact backup writer record (those are
    /// never deleted), or else a restore point. Returns `None` if the prefix has neither.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn find(
        client: &BucketClient<impl Bucket>,
    ) -> Result<Option<Self>, ObjectStoreError> {
        let writers = client.last_generation().await?.into_iter().chain([1]);
        let points = client.points().await?.into_iter().rev().map(Self::of_point);
        for witness in writers.map(|it| Self(writer_name(it))).chain(points) {
            if witness.is_there(client).await? {
                return Ok(Some(witness));
            }
        }
        Ok(None)
    }

    /// Returns whether the probe object can be read, which proves that the prefix is reachable.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn is_there(
        &self,
        client: &BucketClient<impl Bucket>,
    ) -> Result<bool, ObjectStoreError> {
        Ok(unless_lost(client.get_sealed::<()>(&self.0).await)?.is_some())
    }
}

fn unless_lost<T>(outcome: Result<T, ObjectStoreError>) -> Result<Option<T>, ObjectStoreError> {
    match outcome {
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the file list of the newest restore point made since the data directory's last start, or
/// an empty list if it cannot be read.
///
/// # Errors
/// Fails if a request fails.
pub async fn own_catalog(
    client: &BucketClient<impl Bucket>,
    binding: &BucketOwnershipRecord,
) -> Result<BackupCatalog, ObjectStoreError> {
    let mut points = client.points().await?;
    points.reverse();
    points.dedup_by_key(|it| it.generation);
    for id in points {
        let writer = unless_lost(client.writer(id.generation).await)?.flatten();
        if writer.is_some_and(|it| binding.tokens.contains(&it.token)) {
            return Ok(unless_lost(client.catalog(id).await)?.unwrap_or_default().1);
        }
    }
    Ok(BackupCatalog::default())
}
