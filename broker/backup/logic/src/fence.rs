//! The right to write to a bucket, and the looks at whether a writer still has it.

use futures_util::{StreamExt, stream};
use vela_base::format::Format;

use crate::format::{Catalog, File, Run, Writer};
use crate::object_set::ObjectSet;
use crate::records::{Records, writer_name};
use crate::{Bucket, Client, Error, PointId};

/// Objects of a file, or writers, that are verified at once.
pub(crate) const VERIFIED_MAX: usize = 16;

/// The right to write.
#[derive(Copy, Clone, Debug)]
pub struct Fence {
    pub(crate) generation: u64,
    pub(crate) token: u64,
    /// What the writer has stated. It stores no point of a later format.
    pub(crate) format: Format,
}

fn taken_over(by: &str) -> Error {
    Error::Refused(format!(
        "another broker ({by}) has taken over the prefix, so this broker no longer makes backups"
    ))
}

impl Fence {
    /// To be called before a file leaves the disk: reads the end of each of its objects. False if one is missing or
    /// damaged.
    ///
    /// # Errors
    /// If a request fails, or the bucket is not this writer's.
    pub async fn verify(self, client: &Client<impl Bucket>, file: &File) -> Result<bool, Error> {
        Ok(self.unverified(client, file).await?.is_empty())
    }

    /// The objects for which [`Self::verify`] is false.
    pub(crate) async fn unverified(
        self,
        client: &Client<impl Bucket>,
        file: &File,
    ) -> Result<ObjectSet, Error> {
        let objects = stream::iter(file.runs.iter().flat_map(|run| run.objects()));
        let ends = objects.map(async |it| {
            (
                it.object,
                client.chunk(it.around(&(it.len - 1..it.len))).await,
            )
        });
        let (mut ends, mut lost) = (ends.buffer_unordered(VERIFIED_MAX), ObjectSet::default());
        while let Some((object, read)) = ends.next().await {
            match read {
                Err(Error::Absent(_) | Error::Damaged(_)) => lost.insert(object),
                read => drop(read?),
            }
        }
        // Afterwards, since a directory that was unmounted during an upload has been made anew by that.
        self.check(client).await.map(|()| lost)
    }

    /// Fails if this is not the last writer any more, or if the bucket is not the one that it has claimed.
    pub(crate) async fn check(self, client: &Client<impl Bucket>) -> Result<(), Error> {
        let next = client.writer(self.generation + 1);
        self.check_with(client, next).await.map(drop)
    }

    /// The same for a round, which deletes nothing, and so may overlook the next writer once. Returns this writer.
    pub(crate) async fn glance(self, client: &Client<impl Bucket>) -> Result<Writer, Error> {
        self.check_with(client, client.glance_at_writer(self.generation + 1))
            .await
    }

    /// All points, if this is still the last writer. They also show a later one whose object is lost.
    pub(crate) async fn points(self, client: &Client<impl Bucket>) -> Result<Vec<PointId>, Error> {
        let points = client.points().await?;
        self.check(client).await?;
        match points.last().filter(|it| it.generation > self.generation) {
            Some(later) => Err(taken_over(&format!("the writer of {later}"))),
            None => Ok(points),
        }
    }

    async fn check_with(
        self,
        client: &Client<impl Bucket>,
        next: impl Future<Output = Result<Option<Writer>, Error>>,
    ) -> Result<Writer, Error> {
        let (own, next) = futures_util::try_join!(client.writer(self.generation), next)?;
        // Whatever was uploaded may be gone, too.
        let last = next
            .or(own)
            .ok_or_else(|| Error::Absent(writer_name(self.generation)))?;
        match last.token == self.token {
            true => Ok(last),
            false => Err(taken_over(&last.description)),
        }
    }

    /// Stores this `writer` again if `error` says that its object is absent or damaged, and returns the name.
    ///
    /// An empty mount point lacks the object too. So the bucket must have a catalog that was stored before a look at the
    /// fence that succeeded.
    pub(crate) async fn put_back(
        self,
        client: &Client<impl Bucket>,
        writer: &Writer,
        (catalog, run): (&Catalog, Run),
        error: Error,
    ) -> Result<String, Error> {
        let name = writer_name(self.generation);
        if !matches!(&error, Error::Absent(it) | Error::Damaged(it) if *it == name) {
            return Err(error);
        }
        match client.load::<Catalog>(run).await {
            Ok(found) if found == *catalog => {}
            _ => return Err(error),
        }
        if let Some(later) = (client.last_generation().await?).filter(|it| *it > self.generation) {
            return Err(taken_over(&writer_name(later)));
        }
        match client
            .put_sealed(&name, writer, matches!(error, Error::Absent(_)))
            .await
        {
            // The next look says whose it is.
            Ok(()) | Err(Error::Exists(_)) => Ok(name),
            Err(error) => Err(error),
        }
    }
}
