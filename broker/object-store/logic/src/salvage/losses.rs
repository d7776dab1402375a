//! Damage-tolerant reads for a running broker, which must notice when a lost object is restored.
//!
//! Damaged bytes are therefore never cached, and each read goes to the bucket. Only the first
//! confirmation of damage takes several attempts with backoff; afterwards a response is accepted if
//! it equals the confirmed one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Range;

use bytes::Bytes;
use rustc_hash::FxBuildHasher;

use super::{ChecksummedObjectFrame, FilePartObject, FrameIntegrityStatus, fetch, frames};
use crate::object::{FRAME_BYTES, stored_len};
use crate::{Bucket, BucketClient, ObjectStoreError};

/// Maximum number of objects whose damage is remembered. A full list is cleared, and the next read
/// confirms the damage again.
const LOSSES_MAX: usize = 1024;

/// The damaged byte ranges (chunks) of objects that reads have found. Maps each object name and
/// chunk offset to a hash of the remaining content.
#[derive(Debug, Default)]
pub struct DamagedObjectTracker(RefCell<BTreeMap<String, BTreeMap<u64, u64>>>);

impl DamagedObjectTracker {
    /// Returns whether an object was last found damaged or missing, so that a normal read would
    /// fail.
    pub fn has(&self, name: &str) -> bool {
        self.0.borrow().contains_key(name)
    }

    /// Returns whether no object is known to be damaged or missing.
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Reads a range of an object that consists of whole checksummed frames, along with any
    /// confirmed loss: `Damaged` with the bytes unchanged, or `Absent` with zeros.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn read(
        &self,
        client: &BucketClient<impl Bucket>,
        name: &str,
        chunk: Range<u64>,
    ) -> Result<(Bytes, Option<ObjectStoreError>), ObjectStoreError> {
        let (start, len) = (chunk.start, chunk.end);
        let part = FilePartObject {
            name: name.to_owned(),
            len,
        };
        let frames = frames([&part], chunk);
        let known = self
            .0
            .borrow()
            .get(name)
            .and_then(|it| it.get(&start).copied());
        if known.is_some() {
            let (content, loss) = join(&frames, ask_once(client, name, &frames, start..len).await?);
            if loss.is_some() && known == Some(FxBuildHasher.hash_one(&content)) {
                return Ok((content, loss));
            }
        }
        let (content, loss) = join(&frames, fetch(client, &frames).await?);
        let mut all = self.0.borrow_mut();
        if all.len() >= LOSSES_MAX {
            all.clear();
        }
        if loss.is_some() {
            all.entry(name.to_owned())
                .or_default()
                .insert(start, FxBuildHasher.hash_one(&content));
        } else if known.is_some() {
            all.remove(name);
        }
        Ok((content, loss))
    }
}

async fn ask_once(
    client: &BucketClient<impl Bucket>,
    name: &str,
    frames: &[ChecksummedObjectFrame<'_>],
    chunk: Range<u64>,
) -> Result<Vec<(FrameIntegrityStatus, Bytes)>, ObjectStoreError> {
    let range = stored_len(chunk.start)..stored_len(chunk.end);
    let stored = match client.get(name, Some(range)).await {
        Err(ObjectStoreError::Absent(_)) => {
            return Ok(vec![
                (FrameIntegrityStatus::Absent, Bytes::new());
                frames.len()
            ]);
        }
        Err(ObjectStoreError::Damaged(_)) => Bytes::new(),
        stored => stored?,
    };
    let mut stored = stored.chunks(stored_len(FRAME_BYTES) as usize);
    Ok(frames
        .iter()
        .map(|it| it.salvage(stored.next().unwrap_or_default()))
        .collect())
}

fn join(
    frames: &[ChecksummedObjectFrame<'_>],
    found: Vec<(FrameIntegrityStatus, Bytes)>,
) -> (Bytes, Option<ObjectStoreError>) {
    let (mut content, mut loss) = (Vec::new(), None);
    for (frame, (state, bytes)) in frames.iter().zip(found) {
        let end = content.len() + (frame.content().end - frame.content().start) as usize;
        content.extend_from_slice(&bytes);
        content.resize(end, 0);
        loss = loss.or(state.loss(frame.part));
    }
    (content.into(), loss)
}
