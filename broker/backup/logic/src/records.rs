//! Reads the restore points and writer records of a backup.

use vela_base::format::Format;

use crate::format::{Catalog, Point, Writer};
use crate::{Bucket, Client, Error, PointId};

const WRITERS: &str = "writers";

pub(crate) fn writer_name(generation: u64) -> String {
    format!("{WRITERS}/{generation:08}")
}

fn check_known(stored: u32) -> Result<(), Error> {
    match Format::is_known_in_backup(stored) {
        true => Ok(()),
        false => Err(Error::Refused(format!(
            "the bucket has format {stored}, which is not among those that this build reads: use the build that wrote it"
        ))),
    }
}

pub(crate) trait Records {
    async fn point(&self, id: PointId) -> Result<Point, Error>;

    async fn catalog(&self, id: PointId) -> Result<(Point, Catalog), Error>;

    /// Returns the writer record of `generation`, if it exists.
    async fn writer(&self, generation: u64) -> Result<Option<Writer>, Error>;

    /// Like `writer`, but avoids the cost of a list request and may therefore miss an existing
    /// record. Use it for a writer that is expected to be absent.
    async fn glance_at_writer(&self, generation: u64) -> Result<Option<Writer>, Error>;

    /// Returns the generation of the newest writer, if any. Restore points are consulted too, in
    /// case the writer record is lost.
    async fn last_generation(&self) -> Result<Option<u64>, Error>;

    /// Returns the newest writer's generation and record, if there has ever been a writer.
    async fn last_writer(&self) -> Result<Option<(u64, Writer)>, Error>;
}

impl<B: Bucket> Records for Client<B> {
    async fn point(&self, id: PointId) -> Result<Point, Error> {
        let point: Point = self.get_sealed(&id.to_string()).await?;
        check_known(point.format().in_backup()).map(|()| point)
    }

    async fn catalog(&self, id: PointId) -> Result<(Point, Catalog), Error> {
        let point = self.point(id).await?;
        let catalog = self.load(point.catalog).await?;
        Ok((point, catalog))
    }

    async fn writer(&self, generation: u64) -> Result<Option<Writer>, Error> {
        match self.get_sealed::<Writer>(&writer_name(generation)).await {
            Ok(writer) => check_known(writer.format).map(|()| Some(writer)),
            Err(Error::Absent(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn glance_at_writer(&self, generation: u64) -> Result<Option<Writer>, Error> {
        let name = writer_name(generation);
        match self.retry(async || self.0.get(&name, None).await).await {
            Ok(_) => self.writer(generation).await,
            Err(Error::Absent(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn last_generation(&self) -> Result<Option<u64>, Error> {
        let mut last = None;
        let mut found = |name: &str| {
            let number = name.rsplit('/').next().and_then(|it| it.parse().ok());
            last = last.max(number.filter(|it| writer_name(*it) == name));
        };
        self.retry(async || self.0.list(WRITERS, &mut found).await)
            .await?;
        // Also consider restore points: reusing a generation would write different content under
        // existing object names.
        Ok(last.max(self.points().await?.last().map(|it| it.generation)))
    }

    async fn last_writer(&self) -> Result<Option<(u64, Writer)>, Error> {
        let Some(generation) = self.last_generation().await? else {
            return Ok(None);
        };
        let writer = self.writer(generation).await?;
        let writer = writer.ok_or_else(|| Error::Absent(writer_name(generation)))?;
        Ok(Some((generation, writer)))
    }
}
