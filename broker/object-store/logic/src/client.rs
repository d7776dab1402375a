//! Requests with retries and checksums.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{self, Run};
use crate::object::{self, Chunk, DATA, FRAME_BYTES, OBJECT_BYTES, ObjectId, stored_len};
use crate::{Bucket, Error};

/// The pauses between the attempts at a request, milliseconds.
const PAUSES_MS: [u64; 3] = [100, 400, 1600];
/// Objects that a download has under way.
const DOWNLOADS_MAX: usize = 8;
const POINTS: &str = "points";

/// The name of a restore point. The order is that in which they were made, whatever the clocks said.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PointId {
    /// The number of the writer.
    pub generation: u64,
    /// The point's number among those of its writer.
    pub number: u64,
    /// The point has all that was confirmed by this time, milliseconds since 1970.
    pub wall_ms: u64,
}

impl PointId {
    /// The newest of `points`, which are in order, or the last one whose time is not after `at`.
    ///
    /// # Errors
    /// `Refused` if there is none.
    pub fn choose(points: &[Self], at: Option<u64>) -> Result<Self, Error> {
        let is_early = |it: &Self| at.is_none_or(|at| it.wall_ms <= at);
        let too_early = "no restore point is as old as that time: `vela restore --list` shows them";
        (points.iter().copied().rfind(is_early)).ok_or_else(|| Error::Refused(too_early.into()))
    }

    /// How many of the oldest `points` a retention that begins at `since_ms` does not need. The last point before that
    /// time stays: it is the state at the beginning.
    pub fn expired(points: &[Self], since_ms: u64) -> usize {
        let earlier = points.iter().take_while(|it| it.wall_ms <= since_ms);
        earlier.count().saturating_sub(1)
    }

    fn parse(name: &str) -> Option<Self> {
        let mut numbers = name.strip_prefix("points/")?.split('-').map(str::parse);
        let mut next = || numbers.next()?.ok();
        let id = Self {
            generation: next()?,
            number: next()?,
            wall_ms: next()?,
        };
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for PointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (generation, number, wall_ms) = (self.generation, self.number, self.wall_ms);
        write!(f, "{POINTS}/{generation:08}-{number:010}-{wall_ms}")
    }
}

/// A bucket whose requests are repeated with back-off, and whose answers are verified.
#[derive(Debug)]
pub struct Client<B>(pub B);

impl<B: Bucket> Client<B> {
    /// Makes a request until it has an answer or the pauses are used up. Every request of ours may be repeated.
    ///
    /// # Errors
    /// That of the last attempt. `Damaged` only if two attempts say so, since bytes are also damaged on their way.
    pub async fn retry<T>(
        &self,
        mut request: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (mut pauses, mut damaged) = (PAUSES_MS.into_iter(), 0);
        loop {
            let outcome = request().await;
            if let Err(Error::Damaged(_)) = outcome {
                damaged += 1;
                self.0.note_damage();
            }
            match (&outcome, pauses.next()) {
                (Err(Error::Failed(_) | Error::Database(..) | Error::Damaged(_)), Some(ms)) => {
                    self.0.sleep(ms).await
                }
                (Err(Error::Damaged(name)), None) if damaged == 1 => {
                    return Err(Error::Failed(format!(
                        "{name} arrived damaged, and the other attempts to read it failed"
                    )));
                }
                _ => return outcome,
            }
        }
    }

    /// One attempt to read an object, or a range of it.
    ///
    /// # Errors
    /// `Absent` only if a list lacks the object too, since a proxy answers 404 while its store is away.
    pub async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        let outcome = self.0.get(name, range).await;
        match matches!(outcome, Err(Error::Absent(_))) && self.0.has(name).await? {
            true => Err(Error::Failed(format!(
                "{name} is listed, but was not found"
            ))),
            false => outcome,
        }
    }

    /// The verified frames of a chunk, and their content.
    ///
    /// # Errors
    /// That of the last attempt, as with all requests.
    pub async fn chunk(&self, chunk: Chunk) -> Result<(Bytes, Bytes), Error> {
        let name = chunk.object.to_string();
        self.retry(async || {
            let stored = self.get(&name, Some(chunk.stored())).await?;
            let content = chunk.decode(&stored)?;
            Ok((stored, content))
        })
        .await
    }

    /// Hands the content of runs to `take`, in order.
    ///
    /// # Errors
    /// Those of the requests and of `take`.
    pub async fn download(
        &self,
        runs: &[Run],
        mut take: impl FnMut(Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let objects = stream::iter(runs.iter().flat_map(|run| run.objects()));
        let mut contents = objects.map(|it| self.chunk(it)).buffered(DOWNLOADS_MAX);
        while let Some((_, content)) = contents.try_next().await? {
            take(content)?;
        }
        Ok(())
    }

    /// The message in a run.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn load<M: Message + Default>(&self, run: Run) -> Result<M, Error> {
        let mut content = Vec::new();
        let append = |part: Bytes| {
            content.extend_from_slice(&part);
            Ok(())
        };
        self.download(&[run], append).await?;
        let first = run.objects().next().map(|it| it.object.to_string());
        format::parse(&first.unwrap_or_default(), content.into())
    }

    /// Stores a data object with this content.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn put_object(&self, id: ObjectId, content: Bytes) -> Result<(), Error> {
        let name = id.to_string();
        let stored = object::encode(&name, &content);
        drop(content);
        self.put_frames(&name, stored).await
    }

    /// Stores an object whose bytes have their checksums already.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn put_frames(&self, name: &str, stored: Bytes) -> Result<(), Error> {
        self.retry(async || self.0.put(name, stored.clone(), false).await)
            .await
    }

    /// Stores the objects of a run.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn put_run(&self, run: Run, mut content: Bytes) -> Result<(), Error> {
        for chunk in run.objects() {
            let part = content.split_to(content.len().min(OBJECT_BYTES as usize));
            self.put_object(chunk.object, part).await?;
        }
        Ok(())
    }

    /// Stores a message by itself. With `only_new`, `Exists` if the name is taken.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn put_sealed(
        &self,
        name: &str,
        message: &impl Message,
        only_new: bool,
    ) -> Result<(), Error> {
        let stored = format::seal(name, message);
        self.retry(async || self.0.put(name, stored.clone(), only_new).await)
            .await
    }

    /// A message from [`Self::put_sealed`].
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn get_sealed<M: Message + Default>(&self, name: &str) -> Result<M, Error> {
        self.retry(async || format::unseal(name, &self.sealed_bytes(name).await?))
            .await
    }

    /// An object above [`crate::WHOLE_MAX`] needs a range. Its length is taken from its verified first frame.
    async fn sealed_bytes(&self, name: &str) -> Result<Bytes, Error> {
        match self.get(name, None).await {
            Err(Error::Damaged(_)) => {}
            small => return small,
        }
        let first_frame = self.get(name, Some(0..stored_len(FRAME_BYTES))).await?;
        let len = format::sealed_len(name, &first_frame)?;
        // The first frame is read again, so that all frames come from one version of the object.
        self.get(name, Some(0..len)).await
    }

    /// All restore points, oldest first.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn points(&self) -> Result<Vec<PointId>, Error> {
        let mut points = BTreeSet::new();
        let mut found = |name: &str| points.extend(PointId::parse(name));
        self.retry(async || self.0.list(POINTS, &mut found).await)
            .await?;
        Ok(points.into_iter().collect())
    }

    /// The restore points after this one, oldest first.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn points_after(&self, id: PointId) -> Result<Vec<PointId>, Error> {
        let (after, mut points) = (id.to_string(), BTreeSet::new());
        let mut found = |name: &str| points.extend(PointId::parse(name).filter(|it| *it > id));
        self.retry(async || self.0.list_after(POINTS, &after, &mut found).await)
            .await?;
        Ok(points.into_iter().collect())
    }

    /// The objects of these runs that the bucket does not list.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn missing(
        &self,
        runs: impl Iterator<Item = Run>,
    ) -> Result<BTreeSet<ObjectId>, Error> {
        let objects = runs.flat_map(Run::objects);
        let mut missing: BTreeSet<_> = objects.map(|chunk| chunk.object).collect();
        let mut found = |name: &str| {
            if let Some(id) = ObjectId::parse(name) {
                missing.remove(&id);
            }
        };
        (self.retry(async || self.0.list(DATA, &mut found).await)).await?;
        Ok(missing)
    }
}
