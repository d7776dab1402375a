//! Reads a backup's restore points, and the records of the processes that have written it.

use vela_base::format::Format;

use crate::format::{BackupCatalog, BackupWriterRecord, RestorePointRecord};
use crate::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

const WRITERS: &str = "writers";

pub(crate) fn writer_name(generation: u64) -> String {
    format!("{WRITERS}/{generation:08}")
}

fn check_known(stored: u32) -> Result<(), ObjectStoreError> {
    match Format::is_known_in_backup(stored) {
        true => Ok(()),
        false => Err(ObjectStoreError::Refused(format!(
            "the bucket has format {stored}, which is not among those that this build reads: use the build that wrote it"
        ))),
    }
}

pub(crate) trait BackupRecordReader {
    async fn point(&self, id: RestorePointId) -> Result<RestorePointRecord, ObjectStoreError>;

    async fn catalog(
        &self,
        id: RestorePointId,
    ) -> Result<(RestorePointRecord, BackupCatalog), ObjectStoreError>;

    /// Returns the record of the backup writer with number `generation`, if it exists.
    async fn writer(&self, generation: u64)
    -> Result<Option<BackupWriterRecord>, ObjectStoreError>;

    /// Like [`Self::writer`], but saves a list request to the object store and may therefore miss
    /// an existing record. Use it for a backup writer that is expected to be absent.
    async fn glance_at_writer(
        &self,
        generation: u64,
    ) -> Result<Option<BackupWriterRecord>, ObjectStoreError>;

    /// Returns the generation (sequence number) of the newest backup writer, if any. Restore points
    /// are consulted too, in case the writer record is lost.
    async fn last_generation(&self) -> Result<Option<u64>, ObjectStoreError>;

    /// Returns the newest backup writer's generation (sequence number) and record, if there has
    /// ever been a writer.
    async fn last_writer(&self) -> Result<Option<(u64, BackupWriterRecord)>, ObjectStoreError>;
}

impl<B: Bucket> BackupRecordReader for BucketClient<B> {
    async fn point(&self, id: RestorePointId) -> Result<RestorePointRecord, ObjectStoreError> {
        let point: RestorePointRecord = self.get_sealed(&id.to_string()).await?;
        check_known(point.format().number()).map(|()| point)
    }

    async fn catalog(
        &self,
        id: RestorePointId,
    ) -> Result<(RestorePointRecord, BackupCatalog), ObjectStoreError> {
        let point = self.point(id).await?;
        let catalog = self.load(point.catalog).await?;
        Ok((point, catalog))
    }

    async fn writer(
        &self,
        generation: u64,
    ) -> Result<Option<BackupWriterRecord>, ObjectStoreError> {
        match self
            .get_sealed::<BackupWriterRecord>(&writer_name(generation))
            .await
        {
            Ok(writer) => check_known(writer.format).map(|()| Some(writer)),
            Err(ObjectStoreError::Absent(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn glance_at_writer(
        &self,
        generation: u64,
    ) -> Result<Option<BackupWriterRecord>, ObjectStoreError> {
        let name = writer_name(generation);
        match self.retry(async || self.0.get(&name, None).await).await {
            Ok(_) => self.writer(generation).await,
            Err(ObjectStoreError::Absent(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn last_generation(&self) -> Result<Option<u64>, ObjectStoreError> {
        let mut last = None;
        let mut found = |name: &str| {
            let number = name.rsplit('/').next().and_then(|it| it.parse().ok());
            last = last.max(number.filter(|it| writer_name(*it) == name));
        };
        self.retry(async || self.0.list(WRITERS, &mut found).await)
            .await?;
        // A backup writer whose record is lost may still have restore points, so count their
        // generation numbers as used. Reusing one would write different content under existing
        // object names.
        Ok(last.max(self.points().await?.last().map(|it| it.generation)))
    }

    async fn last_writer(&self) -> Result<Option<(u64, BackupWriterRecord)>, ObjectStoreError> {
        let Some(generation) = self.last_generation().await? else {
            return Ok(None);
        };
        let writer = self.writer(generation).await?;
        let writer = writer.ok_or_else(|| ObjectStoreError::Absent(writer_name(generation)))?;
        Ok(Some((generation, writer)))
    }
}
