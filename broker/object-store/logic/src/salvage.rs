//! Reads files that are stored as objects while tolerating lost or damaged objects, for the
//! commands that check, repair or copy.
//!
//! An object consists of frames: 64 KiB of content, each with a checksum. A damaged frame is
//! returned unchanged, because the log records in it have their own checksums, and a lost frame
//! reads as zeros. Read-ahead happens only as part of a read that must wait anyway, so no request
//! is in flight between calls.

mod losses;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::hash::BuildHasher;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use rustc_hash::{FxBuildHasher, FxHashMap};

pub use self::losses::DamagedObjectTracker;
use crate::cache::{InMemoryObjectChunkCache, ReadAheadTracker};
use crate::object::{self, CHUNK_BYTES, FRAME_BYTES, stored_len};
use crate::{Bucket, BucketClient, ObjectStoreError};

/// Maximum number of concurrent object store requests for one read. Each request fetches at most 1
/// MiB (one chunk).
const REQUESTS_MAX: usize = 24;

/// An object that holds one part of a file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FilePartObject {
    /// The object's name.
    pub name: String,
    /// The object's content size, in bytes.
    pub len: u64,
}

/// The known integrity of one checksummed 64 KiB frame of an object.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum FrameIntegrityStatus {
    Unread,
    Intact,
    Damaged,
    Absent,
}

impl FrameIntegrityStatus {
    fn loss(self, part: &FilePartObject) -> Option<ObjectStoreError> {
        match self {
            Self::Unread | Self::Intact => None,
            Self::Damaged => Some(ObjectStoreError::Damaged(part.name.clone())),
            Self::Absent => Some(ObjectStoreError::Absent(part.name.clone())),
        }
    }
}

#[derive(Clone, Copy)]
struct ChecksummedObjectFrame<'a> {
    part: &'a FilePartObject,
    /// The frame's index within its object.
    number: u64,
    /// The offset of the frame's content in the file.
    offset: u64,
}

impl ChecksummedObjectFrame<'_> {
    fn key(&self) -> (String, u64) {
        (self.part.name.clone(), self.number)
    }

    /// Returns the range of the frame's content within its object.
    fn content(&self) -> Range<u64> {
        self.number * FRAME_BYTES..self.part.len.min((self.number + 1) * FRAME_BYTES)
    }

    /// Verifies the frame's `stored` bytes, and returns its integrity and whatever content remains.
    fn salvage(&self, stored: &[u8]) -> (FrameIntegrityStatus, Bytes) {
        let len = (self.content().end - self.content().start) as usize;
        match object::decode(&self.part.name, self.number, stored) {
            Ok(content) if content.len() == len => (FrameIntegrityStatus::Intact, content),
            _ => (
                FrameIntegrityStatus::Damaged,
                Bytes::copy_from_slice(stored.get(..len).unwrap_or(stored)),
            ),
        }
    }
}

/// Returns the checksummed 64 KiB frames that cover `range` of the file made up of the objects
/// `parts`.
fn frames<'a>(
    parts: impl IntoIterator<Item = &'a FilePartObject>,
    range: Range<u64>,
) -> Vec<ChecksummedObjectFrame<'a>> {
    let (mut frames, mut start) = (Vec::new(), 0);
    for part in parts {
        let [from, to] = [range.start, range.end].map(|at| at.saturating_sub(start).min(part.len));
        let numbers = (from / FRAME_BYTES..to.div_ceil(FRAME_BYTES)).filter(|_| from < to);
        frames.extend(numbers.map(|number| ChecksummedObjectFrame {
            part,
            number,
            offset: start + number * FRAME_BYTES,
        }));
        start += part.len;
    }
    frames
}

/// A damage-tolerant reader of files stored as objects. Besides its cache, it keeps one byte of
/// state per checksummed 64 KiB frame of each object read.
#[derive(Debug)]
pub struct DamageTolerantObjectReader {
    cache: InMemoryObjectChunkCache<(String, u64)>,
    ahead: RefCell<ReadAheadTracker>,
    states: RefCell<FxHashMap<String, Vec<FrameIntegrityStatus>>>,
}

impl DamageTolerantObjectReader {
    /// Creates a reader with a cache of `cache_bytes` bytes.
    pub fn new(cache_bytes: usize) -> Self {
        Self {
            cache: InMemoryObjectChunkCache::new(cache_bytes),
            ahead: RefCell::new(ReadAheadTracker::new(cache_bytes as u64)),
            states: RefCell::default(),
        }
    }

    /// Reads a range of the file made up of `parts`, or less at the end of the file. Also returns
    /// the first confirmed loss in the range (`Absent` or `Damaged`). Read-ahead may extend into
    /// the `following` parts.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn read(
        &self,
        client: &BucketClient<impl Bucket>,
        parts: &[FilePartObject],
        following: &[FilePartObject],
        range: Range<u64>,
    ) -> Result<(Bytes, Option<ObjectStoreError>), ObjectStoreError> {
        let end = range.end.min(parts.iter().map(|it| it.len).sum());
        let start = range.start.min(end);
        let id =
            |parts: &[FilePartObject]| parts.first().map(|it| FxBuildHasher.hash_one(&it.name));
        let ahead =
            (self.ahead.borrow_mut()).note(0, id(parts).unwrap_or(0), id(following), start..end);
        let mut content = vec![0; (end - start) as usize];
        let mut take = |frame: &ChecksummedObjectFrame<'_>, bytes: &[u8]| {
            let (from, to) = (
                start.max(frame.offset),
                end.min(frame.offset + bytes.len() as u64),
            );
            let within = |base: u64| (from - base) as usize..to.saturating_sub(base) as usize;
            if let Some((target, source)) = content
                .get_mut(within(start))
                .zip(bytes.get(within(frame.offset)))
            {
                target.copy_from_slice(source);
            }
        };
        let (wanted, mut missing) = (frames(parts, start..end), Vec::new());
        for frame in &wanted {
            match self.cache.get(&frame.key()) {
                Some(bytes) => take(frame, &bytes),
                None => missing.push(*frame),
            }
        }
        if !missing.is_empty() {
            let later = frames(parts.iter().chain(following), end..end + ahead).into_iter();
            missing.extend(later.filter(|it| it.offset >= end && !self.cache.has(&it.key())));
            self.load(client, missing, take).await?;
        }
        let loss = wanted.iter().find_map(|it| self.state(it).loss(it.part));
        Ok((content.into(), loss))
    }

    /// Verifies `parts`, and returns an error for each part that is missing or damaged. Only frames
    /// that no earlier read has checked are fetched.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn verify(
        &self,
        client: &BucketClient<impl Bucket>,
        parts: &[FilePartObject],
    ) -> Result<Vec<ObjectStoreError>, ObjectStoreError> {
        let mut unread = frames(parts, 0..u64::MAX);
        unread.retain(|it| self.state(it) == FrameIntegrityStatus::Unread);
        self.load(client, unread, |_, _| {}).await?;
        let states = self.states.borrow();
        let loss = |part: &FilePartObject| states.get(&part.name)?.iter().max()?.loss(part);
        Ok(parts.iter().filter_map(loss).collect())
    }

    fn state(&self, frame: &ChecksummedObjectFrame<'_>) -> FrameIntegrityStatus {
        let states = self.states.borrow();
        let known = states
            .get(&frame.part.name)
            .and_then(|it| it.get(frame.number as usize));
        known.copied().unwrap_or(FrameIntegrityStatus::Unread)
    }

    fn note(&self, frame: &ChecksummedObjectFrame<'_>, state: FrameIntegrityStatus) {
        let mut states = self.states.borrow_mut();
        let states = states.entry(frame.part.name.clone()).or_default();
        let count = frame.part.len.div_ceil(FRAME_BYTES) as usize;
        states.resize(count.max(states.len()), FrameIntegrityStatus::Unread);
        match states.get_mut(frame.number as usize) {
            Some(known) if state != FrameIntegrityStatus::Absent => *known = state,
            _ => states.fill(state),
        }
    }

    /// Fetches the given 64 KiB object `frames`, which must be in order, and passes each to the
    /// cache and to `take`.
    async fn load(
        &self,
        client: &BucketClient<impl Bucket>,
        mut frames: Vec<ChecksummedObjectFrame<'_>>,
        mut take: impl FnMut(&ChecksummedObjectFrame<'_>, &[u8]),
    ) -> Result<(), ObjectStoreError> {
        frames.retain(|it| self.state(it) != FrameIntegrityStatus::Absent);
        let runs = frames.chunk_by(|a, b| a.part == b.part && a.number + 1 == b.number);
        let runs = runs.flat_map(|run| run.chunks((CHUNK_BYTES / FRAME_BYTES) as usize));
        let mut answers = stream::iter(runs)
            .map(|run| fetch(client, run))
            .buffered(REQUESTS_MAX);
        let mut frames = frames.iter();
        while let Some(answer) = answers.try_next().await? {
            for ((state, bytes), frame) in answer.into_iter().zip(&mut frames) {
                take(frame, &bytes);
                self.note(frame, state);
                self.cache.insert(frame.key(), bytes);
            }
        }
        Ok(())
    }
}

/// Fetches consecutive checksummed frames of one object, and returns the integrity and remaining
/// content of each. Damage counts as real, rather than as corruption in transit, only if the last
/// two responses agree.
async fn fetch(
    client: &BucketClient<impl Bucket>,
    run: &[ChecksummedObjectFrame<'_>],
) -> Result<Vec<(FrameIntegrityStatus, Bytes)>, ObjectStoreError> {
    let Some((first, last)) = run.first().zip(run.last()) else {
        return Ok(Vec::new());
    };
    let name = &first.part.name;
    let range = stored_len(first.content().start)..stored_len(last.content().end);
    let (mut found, mut is_repeated) = (Vec::new(), false);
    let attempt = async || {
        let stored = match client.get(name, Some(range.clone())).await {
            // The object ends before the requested range, so treat its frames as empty.
            Err(ObjectStoreError::Damaged(_)) => Bytes::new(),
            stored => stored?,
        };
        let mut stored = stored.chunks(stored_len(FRAME_BYTES) as usize);
        let answer = Vec::from_iter(
            run.iter()
                .map(|it| it.salvage(stored.next().unwrap_or_default())),
        );
        (is_repeated, found) = (answer == found, answer);
        let loss = found.iter().find_map(|(state, _)| state.loss(first.part));
        loss.map_or(Ok(()), Err)
    };
    let state = match client.retry(attempt).await {
        Ok(()) => return Ok(found),
        Err(ObjectStoreError::Damaged(_)) if is_repeated => return Ok(found),
        Err(ObjectStoreError::Damaged(_)) => {
            return Err(ObjectStoreError::Failed(format!(
                "repeated reads of {name} returned different results"
            )));
        }
        Err(ObjectStoreError::Absent(_)) => FrameIntegrityStatus::Absent,
        // Stores reject a range that starts beyond the end of the object, so check whether the
        // object is truncated.
        Err(error) => match size(client, name, range.end).await {
            Ok(size) if size <= range.start => FrameIntegrityStatus::Damaged,
            _ => return Err(error),
        },
    };
    Ok(vec![(state, Bytes::new()); run.len()])
}

/// Returns the stored size of an object, or a value of at least `most` if it is that large. Needs
/// up to two requests, because an empty object cannot be read with a range and a large one cannot
/// be read without one.
async fn size(
    client: &BucketClient<impl Bucket>,
    name: &str,
    most: u64,
) -> Result<u64, ObjectStoreError> {
    let stored = match client.get(name, None).await {
        Err(ObjectStoreError::Damaged(_)) => client.get(name, Some(0..most)).await,
        small => small,
    };
    Ok(stored?.len() as u64)
}

/// Downloads an object with at most `most` bytes of content, and returns its content size, or
/// `None` if it is missing.
///
/// # Errors
/// Fails if a request fails.
pub async fn content_len(
    client: &BucketClient<impl Bucket>,
    name: &str,
    most: u64,
) -> Result<Option<u64>, ObjectStoreError> {
    let stored = match client
        .retry(async || size(client, name, stored_len(most)).await)
        .await
    {
        Err(ObjectStoreError::Absent(_)) => return Ok(None),
        stored => stored?,
    };
    let frame = stored_len(FRAME_BYTES);
    let checksums = stored.div_ceil(frame) * (frame - FRAME_BYTES);
    Ok(Some(stored.saturating_sub(checksums).min(most)))
}
