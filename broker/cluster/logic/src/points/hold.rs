//! Holds: bucket objects with which a CLI command protects a restore point from deletion, without
//! needing the metadata store.
//!
//! The command stores a hold and then reads the restore point. The leader deletes restore points,
//! then lists the holds, and only then deletes files. So either the command finds the point
//! deleted, or the leader finds the hold. Clocks only determine when the leader removes an expired
//! hold, and the command detects that removal.

use std::convert::Infallible;
use std::fmt;
use std::pin::pin;

use futures_util::future::{Either, select};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

use super::{ClusterRestorePoint, RestorePointIdSequence, delete, has, list, numbers};

const HOLDS: &str = "holds";
/// How long a hold, which protects a restore point from deletion, lasts without renewal, in
/// milliseconds.
const HOLD_MS: u64 = 900_000;
/// Interval between renewals of a hold, which protects a restore point from deletion, in
/// milliseconds.
const RENEW_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct RestorePointLockName {
    from: RestorePointIdSequence,
    until_ms: u64,
    nonce: u64,
}

impl fmt::Display for RestorePointLockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RestorePointIdSequence { generation, number } = self.from;
        let (until_ms, nonce) = (self.until_ms, self.nonce);
        write!(f, "{HOLDS}/{generation:08}-{number:010}-{until_ms}-{nonce}")
    }
}

impl RestorePointLockName {
    fn parse(text: &str) -> Option<Self> {
        let [generation, number, until_ms, nonce] = numbers(text)?;
        let from = RestorePointIdSequence { generation, number };
        let name = Self {
            from,
            until_ms,
            nonce,
        };
        (name.to_string() == text).then_some(name)
    }
}

/// Returns the oldest restore point that a command's hold object protects from deletion. Expired
/// holds are deleted, but still count until they disappear from a bucket listing.
pub(super) async fn oldest(
    bucket: &BucketClient<impl Bucket>,
) -> Result<Option<RestorePointIdSequence>, ObjectStoreError> {
    let (holds, now) = (
        list(bucket, HOLDS, RestorePointLockName::parse).await?,
        bucket.0.wall_ms(),
    );
    delete(bucket, holds.iter().filter(|it| it.until_ms < now)).await?;
    Ok(holds.first().map(|it| it.from))
}

/// Protects a restore point from deletion while a command reads it. A hold that is dropped without
/// being released expires after 15 minutes.
#[derive(Debug)]
pub struct RestorePointDeletionLock {
    /// The oldest restore point that is protected from deletion, or `None` if all restore points
    /// and files are protected.
    point: Option<RestorePointId>,
    nonce: u64,
    /// The names of the bucket objects written by the latest renewals of this protection, oldest
    /// first. Two are kept, because a listing may miss both an object being created and an object
    /// being deleted.
    stored: Vec<RestorePointLockName>,
    tried_ms: u64,
    has_lapsed: bool,
}

impl RestorePointDeletionLock {
    fn new(point: Option<RestorePointId>, nonce: u64) -> Self {
        Self {
            point,
            nonce,
            stored: Vec::new(),
            tried_ms: 0,
            has_lapsed: false,
        }
    }

    /// Protects restore point `id` and all later points, and reads that point. `nonce` is a random
    /// number. If the hold cannot be stored, for example with read-only credentials, the command
    /// continues, but [`Self::release`] may then fail.
    ///
    /// # Errors
    /// Fails if the restore point cannot be read.
    pub async fn take(
        bucket: &BucketClient<impl Bucket>,
        id: RestorePointId,
        nonce: u64,
    ) -> Result<(Self, ClusterRestorePoint), ObjectStoreError> {
        let mut hold = Self::new(Some(id), nonce);
        if let Err(error) = hold.extend(bucket).await {
            tracing::warn!(%error, "{id} is not protected by a hold, and may expire while it is read");
        }
        match ClusterRestorePoint::load(bucket, id).await {
            Ok(point) => Ok((hold, point)),
            Err(error) => {
                hold.remove(bucket).await;
                Err(error)
            }
        }
    }

    /// Protects all restore points and all shard files, starting with the leader's next cleanup
    /// (sweep).
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub async fn all(
        bucket: &BucketClient<impl Bucket>,
        nonce: u64,
    ) -> Result<Self, ObjectStoreError> {
        let mut hold = Self::new(None, nonce);
        hold.extend(bucket).await.map(|()| hold)
    }

    async fn extend(&mut self, bucket: &BucketClient<impl Bucket>) -> Result<(), ObjectStoreError> {
        self.tried_ms = bucket.0.now_ms();
        let name = RestorePointLockName {
            from: self
                .point
                .map(RestorePointIdSequence::from)
                .unwrap_or_default(),
            until_ms: bucket.0.wall_ms() + HOLD_MS,
            nonce: self.nonce,
        };
        bucket.put_sealed(&name.to_string(), &(), false).await?;
        if let Some(last) = self.stored.last() {
            self.has_lapsed |= !has(bucket, &last.to_string()).await?;
        }
        self.stored.push(name);
        let surplus = self.stored.len().saturating_sub(2);
        delete(bucket, self.stored.drain(..surplus)).await.map(drop)
    }

    /// Renews the restore point's protection from deletion if a renewal is due. Call this often: it
    /// makes requests only once a minute.
    pub async fn renew(&mut self, bucket: &BucketClient<impl Bucket>) {
        let is_due = !self.stored.is_empty() && bucket.0.now_ms() >= self.tried_ms + RENEW_MS;
        if is_due && let Err(error) = self.extend(bucket).await {
            tracing::warn!(%error, "cannot renew the hold on a restore point, will retry");
        }
    }

    async fn remove(self, bucket: &BucketClient<impl Bucket>) {
        if let Err(error) = delete(bucket, self.stored).await {
            tracing::warn!(%error, "cannot release the hold on a restore point; it stays until it expires");
        }
    }

    /// Ends the restore point's protection from deletion.
    ///
    /// # Errors
    /// Returns `Refused` if objects may have been deleted despite the protection, or the error of a
    /// failed bucket request.
    pub async fn release(self, bucket: &BucketClient<impl Bucket>) -> Result<(), ObjectStoreError> {
        let own = self.stored.last().filter(|_| !self.has_lapsed);
        let witnesses = [
            own.map(RestorePointLockName::to_string),
            self.point.map(|it| it.to_string()),
        ];
        let mut was_kept = false;
        for name in witnesses.iter().flatten() {
            was_kept = was_kept || has(bucket, name).await?;
        }
        self.remove(bucket).await;
        let lapsed = "the restore point has expired while it was read, so what seemed lost may not be: run the command \
                      again, with credentials that may write to the bucket";
        (was_kept.then_some(())).ok_or_else(|| ObjectStoreError::Refused(lapsed.into()))
    }

    /// Keeps renewing the restore point's protection from deletion while `work` runs, and then ends
    /// it.
    ///
    /// # Errors
    /// Fails like [`Self::release`].
    pub async fn during<T>(
        mut self,
        bucket: &BucketClient<impl Bucket>,
        work: impl Future<Output = T>,
    ) -> Result<T, ObjectStoreError> {
        let output = match select(pin!(work), pin!(self.keep(bucket))).await {
            Either::Left((output, _)) => output,
            Either::Right((never, _)) => match never {},
        };
        self.release(bucket).await.map(|()| output)
    }

    /// Keeps renewing the restore point's protection from deletion until this future is dropped.
    pub async fn keep(&mut self, bucket: &BucketClient<impl Bucket>) -> Infallible {
        loop {
            bucket.0.sleep(RENEW_MS).await;
            self.renew(bucket).await;
        }
    }
}
