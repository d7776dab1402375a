//! Reusable buffers for uploads.
//!
//! Each object is assembled in one buffer from short reads, and the buffer is reused for the next
//! object. Allocating and freeing buffers of this size would leave the allocator holding about
//! twice the memory that is ever in use.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;

use crate::object::{FRAME_BYTES, OBJECT_BYTES, ObjectId, append_frames, stored_len};
use crate::{Bucket, BucketClient, ObjectStoreError};

/// Number of bytes read from a file at a time.
const READ_BYTES: u64 = 4 * FRAME_BYTES;

/// Pool of idle upload buffers. Its size never exceeds the peak number of concurrent uploads.
#[derive(Debug, Default)]
pub(crate) struct UploadBufferPool(RefCell<Vec<Vec<u8>>>);

impl UploadBufferPool {
    /// Uploads `range` of a file as one object, calling `read` for each part of the range.
    pub(crate) async fn upload<R: Future<Output = Result<Bytes, ObjectStoreError>>>(
        &self,
        client: &BucketClient<impl Bucket>,
        object: ObjectId,
        range: Range<u64>,
        read: impl Fn(Range<u64>) -> R,
    ) -> Result<(), ObjectStoreError> {
        let name = object.to_string();
        if range.end - range.start <= READ_BYTES {
            return client.put_object(object, read(range).await?).await;
        }
        let idle = self.0.borrow_mut().pop();
        let mut stored =
            idle.unwrap_or_else(|| Vec::with_capacity(stored_len(OBJECT_BYTES) as usize));
        for start in range.clone().step_by(READ_BYTES as usize) {
            let content = read(start..range.end.min(start + READ_BYTES)).await?;
            append_frames(&name, &content, &mut stored);
        }
        let stored = Bytes::from(stored);
        let outcome = client.put_frames(&name, stored.clone()).await;
        // Reuse the buffer only if it is unshared: a request that timed out may still reference it.
        if let Ok(mut idle) = stored.try_into_mut() {
            idle.clear();
            self.0.borrow_mut().push(idle.into());
        }
        outcome
    }
}
