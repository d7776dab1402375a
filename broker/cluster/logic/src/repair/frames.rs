//! Reads a bucket object in which some of the separately checksummed frames are damaged, and
//! corrects single-byte errors.

use bytes::Bytes;
use vela_log::block::salvage::correct;
use vela_object_store::object::{self, FRAME_BYTES, stored_len};
use vela_object_store::salvage::content_len;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

/// The salvaged content of a damaged object.
pub(super) struct RepairedBucketObject {
    pub(super) content: Bytes,
    /// Whether every damaged checksummed frame of the object was fixed by correcting one byte.
    /// Other damage is mistaken for a single-byte error in at most 1 of 1,000 cases.
    pub(super) is_whole: bool,
}

/// Reads and corrects an object with at most `most` bytes of content. A missing object yields empty
/// content.
pub(super) async fn read(
    bucket: &BucketClient<impl Bucket>,
    name: &str,
    most: u64,
) -> Result<RepairedBucketObject, ObjectStoreError> {
    let get = async || bucket.get(name, Some(0..stored_len(most))).await;
    let stored = match content_len(bucket, name, most).await? {
        Some(1..) => bucket.retry(get).await?,
        _ => Bytes::new(),
    };
    Ok(corrected(name, &stored))
}

/// Splits a stored object into the content and the checksum of each frame.
fn frames(stored: &[u8]) -> impl Iterator<Item = (&[u8], u32)> {
    let frames = stored.chunks(stored_len(FRAME_BYTES) as usize);
    let frames = frames.filter_map(<[u8]>::split_last_chunk);
    frames.map(|(content, sum)| (content, u32::from_le_bytes(*sum)))
}

fn corrected(name: &str, stored: &[u8]) -> RepairedBucketObject {
    let mut content = Vec::from_iter(frames(stored).map(|(content, _)| content)).concat();
    let (encoded, mut is_whole) = (object::encode(name, &content), !content.is_empty());
    let sums = frames(&encoded).zip(frames(stored));
    for (frame, (computed, stored)) in content.chunks_mut(FRAME_BYTES as usize).zip(sums) {
        is_whole &= correct(frame, computed.1, stored.1).is_some();
    }
    let content = content.into();
    RepairedBucketObject { content, is_whole }
}
