//! A bucket client that adds retries and checksum verification.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::format::{self, ObjectIdRange};
use crate::object::{self, DATA, FRAME_BYTES, OBJECT_BYTES, ObjectChunk, ObjectId, stored_len};
use crate::{Bucket, ObjectStoreError};

/// The backoff before each retry of a request, in milliseconds.
const PAUSES_MS: [u64; 3] = [100, 400, 1600];
/// Maximum number of objects that one download fetches concurrently.
const DOWNLOADS_MAX: usize = 8;
const POINTS: &str = "points";

/// The id of a restore point, which forms its object name. Ids sort in creation order, regardless
/// of the clocks.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RestorePointId {
    /// The generation of the backup writer that made the restore point: a number that increases
    /// whenever a process claims the bucket prefix.
    pub generation: u64,
    /// The restore point's sequence number among those made under the same claim of the bucket
    /// prefix (`generation`).
    pub number: u64,
    /// The restore point contains all data that the broker had confirmed to clients by this time,
    /// in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

impl RestorePointId {
    /// Returns the newest of the sorted `points`, or the newest one at or before time `at`.
    ///
    /// # Errors
    /// Returns `Refused` if there is no such restore point.
    pub fn choose(points: &[Self], at: Option<u64>) -> Result<Self, ObjectStoreError> {
        let is_early = |it: &Self| at.is_none_or(|at| it.wall_ms <= at);
        let too_early = "no restore point is as old as that time: `vela restore --list` shows them";
        (points.iter().copied().rfind(is_early))
            .ok_or_else(|| ObjectStoreError::Refused(too_early.into()))
    }

    /// Returns how many of the oldest restore `points` are expired for a retention period that
    /// starts at `since_ms`. The last restore point before that time is kept, because it holds the
    /// state at the start of the period.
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

impl fmt::Display for RestorePointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (generation, number, wall_ms) = (self.generation, self.number, self.wall_ms);
        write!(f, "{POINTS}/{generation:08}-{number:010}-{wall_ms}")
    }
}

/// Wraps a bucket to retry requests with backoff and to verify the checksums of responses.
#[derive(Debug)]
pub struct BucketClient<B>(pub B);

impl<B: Bucket> BucketClient<B> {
    /// Runs `request`, retrying with backoff until it gets a definite response or the retries are
    /// exhausted. All of Vela's requests are safe to repeat.
    ///
    /// # Errors
    /// Returns the error of the last attempt. `Damaged` is returned only if two attempts report it,
    /// because data can also be corrupted in transit.
    pub async fn retry<T>(
        &self,
        mut request: impl AsyncFnMut() -> Result<T, ObjectStoreError>,
    ) -> Result<T, ObjectStoreError> {
        let (mut pauses, mut damaged) = (PAUSES_MS.into_iter(), 0);
        loop {
            let outcome = request().await;
            if let Err(ObjectStoreError::Damaged(_)) = outcome {
                damaged += 1;
                self.0.note_damage();
            }
            match (&outcome, pauses.next()) {
                (
                    Err(
                        ObjectStoreError::Failed(_)
                        | ObjectStoreError::Database(..)
                        | ObjectStoreError::Damaged(_),
                    ),
                    Some(ms),
                ) => self.0.sleep(ms).await,
                (Err(ObjectStoreError::Damaged(name)), None) if damaged == 1 => {
                    return Err(ObjectStoreError::Failed(format!(
                        "{name} arrived damaged, and the other attempts to read it failed"
                    )));
                }
                _ => return outcome,
            }
        }
    }

    /// Makes a single attempt to read an object, or a range of it.
    ///
    /// # Errors
    /// Returns `Absent` only if a listing also lacks the object, because a proxy may return 404
    /// while its store is unavailable.
    pub async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, ObjectStoreError> {
        let outcome = self.0.get(name, range).await;
        match matches!(outcome, Err(ObjectStoreError::Absent(_))) && self.0.has(name).await? {
            true => Err(ObjectStoreError::Failed(format!(
                "{name} is listed, but was not found"
            ))),
            false => outcome,
        }
    }

    /// Reads and verifies a chunk (a byte range of an object). Returns its bytes as stored,
    /// including checksums, and its content.
    ///
    /// # Errors
    /// Returns the error of the last attempt, like all requests.
    pub async fn chunk(&self, chunk: ObjectChunk) -> Result<(Bytes, Bytes), ObjectStoreError> {
        let name = chunk.object.to_string();
        self.retry(async || {
            let stored = self.get(&name, Some(chunk.stored())).await?;
            let content = chunk.decode(&stored)?;
            Ok((stored, content))
        })
        .await
    }

    /// Downloads the objects in `runs`, each a range of consecutively numbered objects, and passes
    /// their content to `take` in order.
    ///
    /// # Errors
    /// Fails if a request or `take` fails.
    pub async fn download(
        &self,
        runs: &[ObjectIdRange],
        mut take: impl FnMut(Bytes) -> Result<(), ObjectStoreError>,
    ) -> Result<(), ObjectStoreError> {
        let objects = stream::iter(runs.iter().flat_map(|run| run.objects()));
        let mut contents = objects.map(|it| self.chunk(it)).buffered(DOWNLOADS_MAX);
        while let Some((_, content)) = contents.try_next().await? {
            take(content)?;
        }
        Ok(())
    }

    /// Downloads the consecutively numbered objects in `run` and decodes their joined content as a
    /// protobuf message.
    ///
    /// # Errors
    /// Fails if a request fails or the content is damaged.
    pub async fn load<M: Message + Default>(
        &self,
        run: ObjectIdRange,
    ) -> Result<M, ObjectStoreError> {
        let mut content = Vec::new();
        let append = |part: Bytes| {
            content.extend_from_slice(&part);
            Ok(())
        };
        self.download(&[run], append).await?;
        let first = run.objects().next().map(|it| it.object.to_string());
        format::parse(&first.unwrap_or_default(), content.into())
    }

    /// Adds checksums to `content` and stores it as a data object.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn put_object(&self, id: ObjectId, content: Bytes) -> Result<(), ObjectStoreError> {
        let name = id.to_string();
        let stored = object::encode(&name, &content);
        drop(content);
        self.put_frames(&name, stored).await
    }

    /// Stores an object whose bytes already include their checksums, one per 64 KiB.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn put_frames(&self, name: &str, stored: Bytes) -> Result<(), ObjectStoreError> {
        self.retry(async || self.0.put(name, stored.clone(), false).await)
            .await
    }

    /// Splits `content` into the consecutively numbered objects that `run` names, and stores them.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn put_run(
        &self,
        run: ObjectIdRange,
        mut content: Bytes,
    ) -> Result<(), ObjectStoreError> {
        for chunk in run.objects() {
            let part = content.split_to(content.len().min(OBJECT_BYTES as usize));
            self.put_object(chunk.object, part).await?;
        }
        Ok(())
    }

    /// Stores a protobuf message with checksums as a single object. With `only_new`, returns
    /// `Exists` if the name is taken.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn put_sealed(
        &self,
        name: &str,
        message: &impl Message,
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        let stored = format::seal(name, message);
        self.retry(async || self.0.put(name, stored.clone(), only_new).await)
            .await
    }

    /// Reads and verifies a message stored by [`Self::put_sealed`].
    ///
    /// # Errors
    /// Fails if a request fails or the object is damaged.
    pub async fn get_sealed<M: Message + Default>(
        &self,
        name: &str,
    ) -> Result<M, ObjectStoreError> {
        self.retry(async || format::unseal(name, &self.sealed_bytes(name).await?))
            .await
    }

    /// Reads a whole object that holds one protobuf message. One larger than [`crate::WHOLE_MAX`]
    /// needs a range request, whose length is taken from the object's verified first 64 KiB.
    async fn sealed_bytes(&self, name: &str) -> Result<Bytes, ObjectStoreError> {
        match self.get(name, None).await {
            Err(ObjectStoreError::Damaged(_)) => {}
            small => return small,
        }
        let first_frame = self.get(name, Some(0..stored_len(FRAME_BYTES))).await?;
        let len = format::sealed_len(name, &first_frame)?;
        // The object's first checksummed frame is read again, so that all frames come from one
        // version of the object.
        self.get(name, Some(0..len)).await
    }

    /// Lists all restore points, oldest first.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn points(&self) -> Result<Vec<RestorePointId>, ObjectStoreError> {
        let mut points = BTreeSet::new();
        let mut found = |name: &str| points.extend(RestorePointId::parse(name));
        self.retry(async || self.0.list(POINTS, &mut found).await)
            .await?;
        Ok(points.into_iter().collect())
    }

    /// Lists the restore points after `id`, oldest first.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn points_after(
        &self,
        id: RestorePointId,
    ) -> Result<Vec<RestorePointId>, ObjectStoreError> {
        let (after, mut points) = (id.to_string(), BTreeSet::new());
        let mut found =
            |name: &str| points.extend(RestorePointId::parse(name).filter(|it| *it > id));
        self.retry(async || self.0.list_after(POINTS, &after, &mut found).await)
            .await?;
        Ok(points.into_iter().collect())
    }

    /// Returns the objects that are missing from the bucket's listing, among the ranges of
    /// consecutively numbered objects in `runs`.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn missing(
        &self,
        runs: impl Iterator<Item = ObjectIdRange>,
    ) -> Result<BTreeSet<ObjectId>, ObjectStoreError> {
        let objects = runs.flat_map(ObjectIdRange::objects);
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
