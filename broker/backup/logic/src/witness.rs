//! What a command needs to know of a prefix before it gives up objects of it as lost.

use crate::format::{Binding, Catalog};
use crate::records::{Records, writer_name};
use crate::{Bucket, Client, Error, PointId};

/// An object that shows that a prefix is within reach. A file system that is not mounted denies every object, and so
/// does the wrong endpoint.
#[derive(Clone, Debug)]
pub struct Witness(String);

impl Witness {
    /// The object of a restore point, which is deleted before anything that the point needs.
    pub fn of_point(id: PointId) -> Self {
        Self(id.to_string())
    }

    /// An intact writer, since those are never deleted, or else a restore point. `None` if the prefix has neither.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn find(client: &Client<impl Bucket>) -> Result<Option<Self>, Error> {
        let writers = client.last_generation().await?.into_iter().chain([1]);
        let points = client.points().await?.into_iter().rev().map(Self::of_point);
        for witness in writers.map(|it| Self(writer_name(it))).chain(points) {
            if witness.is_there(client).await? {
                return Ok(Some(witness));
            }
        }
        Ok(None)
    }

    /// Whether the object can be read.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn is_there(&self, client: &Client<impl Bucket>) -> Result<bool, Error> {
        Ok(unless_lost(client.get_sealed::<()>(&self.0).await)?.is_some())
    }
}

fn unless_lost<T>(outcome: Result<T, Error>) -> Result<Option<T>, Error> {
    match outcome {
        Err(Error::Absent(_) | Error::Damaged(_)) => Ok(None),
        other => other.map(Some),
    }
}

/// The files of the newest restore point that a directory's last start has made; none if that cannot be read.
///
/// # Errors
/// If a request fails.
pub async fn own_catalog(
    client: &Client<impl Bucket>,
    binding: &Binding,
) -> Result<Catalog, Error> {
    let mut points = client.points().await?;
    points.reverse();
    points.dedup_by_key(|it| it.generation);
    for id in points {
        let writer = unless_lost(client.writer(id.generation).await)?.flatten();
        if writer.is_some_and(|it| binding.tokens.contains(&it.token)) {
            return Ok(unless_lost(client.catalog(id).await)?.unwrap_or_default().1);
        }
    }
    Ok(Catalog::default())
}
