//! The fencing token that proves a broker's right to write its backup to a bucket prefix, and the
//! checks that no other writer has taken over.

use futures_util::{StreamExt, stream};
use vela_base::format::Format;

use crate::format::{BackupCatalog, BackupFileEntry, BackupWriterRecord, ObjectIdRange};
use crate::object_set::ObjectIdSet;
use crate::records::{BackupRecordReader, writer_name};
use crate::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

/// Maximum number of concurrent requests when verifying a file's objects or the writer records.
pub(crate) const VERIFIED_MAX: usize = 16;

/// Proof that this process has claimed the bucket prefix and may write to it.
#[derive(Copy, Clone, Debug)]
pub struct BackupFencingToken {
    pub(crate) generation: u64,
    pub(crate) token: u64,
    /// The storage format that the backup writer declared when it claimed the bucket prefix. It
    /// stores no restore point in a newer format.
    pub(crate) format: Format,
}

fn taken_over(by: &str) -> ObjectStoreError {
    ObjectStoreError::Refused(format!(
        "another broker ({by}) has taken over the prefix, so this broker no longer makes backups"
    ))
}

impl BackupFencingToken {
    /// Verifies a file's uploaded copy before offloading, by reading the last checksummed part of
    /// each of its objects. Returns false if an object is missing or damaged.
    ///
    /// # Errors
    /// Fails if a request fails, or if this writer no longer owns the bucket.
    pub async fn verify(
        self,
        client: &BucketClient<impl Bucket>,
        file: &BackupFileEntry,
    ) -> Result<bool, ObjectStoreError> {
        Ok(self.unverified(client, file).await?.is_empty())
    }

    /// Returns the objects of `file` that fail [`Self::verify`].
    pub(crate) async fn unverified(
        self,
        client: &BucketClient<impl Bucket>,
        file: &BackupFileEntry,
    ) -> Result<ObjectIdSet, ObjectStoreError> {
        let objects = stream::iter(file.runs.iter().flat_map(|run| run.objects()));
        let ends = objects.map(async |it| {
            (
                it.object,
                client.chunk(it.around(&(it.len - 1..it.len))).await,
            )
        });
        let (mut ends, mut lost) = (ends.buffer_unordered(VERIFIED_MAX), ObjectIdSet::default());
        while let Some((object, read)) = ends.next().await {
            match read {
                Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => {
                    lost.insert(object)
                }
                read => drop(read?),
            }
        }
        // Check the bucket's ownership last: if the bucket's folder was unmounted during an upload,
        // that upload has recreated it on the wrong file system.
        self.check(client).await.map(|()| lost)
    }

    /// Fails if a newer writer has claimed the bucket, or if the bucket is not the one that this
    /// writer claimed.
    pub(crate) async fn check(
        self,
        client: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        let next = client.writer(self.generation + 1);
        self.check_with(client, next).await.map(drop)
    }

    /// Checks that this process is still the bucket's writer, with fewer requests than
    /// [`Self::check`], and returns its writer record. It may miss a newer writer once, so it suits
    /// only backup rounds, which delete nothing.
    pub(crate) async fn glance(
        self,
        client: &BucketClient<impl Bucket>,
    ) -> Result<BackupWriterRecord, ObjectStoreError> {
        self.check_with(client, client.glance_at_writer(self.generation + 1))
            .await
    }

    /// Lists all restore points and checks that this process is still the newest backup writer. The
    /// list also reveals a newer writer whose own record in the bucket is lost.
    pub(crate) async fn points(
        self,
        client: &BucketClient<impl Bucket>,
    ) -> Result<Vec<RestorePointId>, ObjectStoreError> {
        let points = client.points().await?;
        self.check(client).await?;
        match points.last().filter(|it| it.generation > self.generation) {
            Some(later) => Err(taken_over(&format!("the writer of {later}"))),
            None => Ok(points),
        }
    }

    async fn check_with(
        self,
        client: &BucketClient<impl Bucket>,
        next: impl Future<Output = Result<Option<BackupWriterRecord>, ObjectStoreError>>,
    ) -> Result<BackupWriterRecord, ObjectStoreError> {
        let (own, next) = futures_util::try_join!(client.writer(self.generation), next)?;
        // If this backup writer's own record is missing, report that: the uploaded data may be gone
        // too.
        let last = next
            .or(own)
            .ok_or_else(|| ObjectStoreError::Absent(writer_name(self.generation)))?;
        match last.token == self.token {
            true => Ok(last),
            false => Err(taken_over(&last.description)),
        }
    }

    /// Uploads this `writer` record again if `error` reports its object as missing or damaged, and
    /// returns the object name.
    ///
    /// An empty mount point also lacks the object. To rule that out, the bucket must contain a
    /// restore point's file list that was stored before a successful check of the bucket's
    /// ownership.
    pub(crate) async fn put_back(
        self,
        client: &BucketClient<impl Bucket>,
        writer: &BackupWriterRecord,
        (catalog, run): (&BackupCatalog, ObjectIdRange),
        error: ObjectStoreError,
    ) -> Result<String, ObjectStoreError> {
        let name = writer_name(self.generation);
        if !matches!(&error, ObjectStoreError::Absent(it) | ObjectStoreError::Damaged(it) if *it == name)
        {
            return Err(error);
        }
        match client.load::<BackupCatalog>(run).await {
            Ok(found) if found == *catalog => {}
            _ => return Err(error),
        }
        if let Some(later) = (client.last_generation().await?).filter(|it| *it > self.generation) {
            return Err(taken_over(&writer_name(later)));
        }
        match client
            .put_sealed(&name, writer, matches!(error, ObjectStoreError::Absent(_)))
            .await
        {
            // If the writer record already exists, the next check of the bucket's ownership
            // determines which process created it.
            Ok(()) | Err(ObjectStoreError::Exists(_)) => Ok(name),
            Err(error) => Err(error),
        }
    }
}
