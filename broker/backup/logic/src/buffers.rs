//! The memory of uploads.
//!
//! An object is put together in one buffer from short reads, and the buffer serves the next object too. Buffers of this
//! size that come and go leave the allocator with about twice as much memory as is ever in use.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;

use crate::object::{FRAME_BYTES, OBJECT_BYTES, ObjectId, append_frames, stored_len};
use crate::{Bucket, Client, Error};

/// Bytes of a file that are read at a time.
const READ_BYTES: u64 = 4 * FRAME_BYTES;

/// The idle buffers: no more than there have been uploads at the same time.
#[derive(Debug, Default)]
pub(crate) struct Buffers(RefCell<Vec<Vec<u8>>>);

impl Buffers {
    /// Stores a range of a file, whose parts `read` returns, as an object.
    pub(crate) async fn upload<R: Future<Output = Result<Bytes, Error>>>(
        &self,
        client: &Client<impl Bucket>,
        object: ObjectId,
        range: Range<u64>,
        read: impl Fn(Range<u64>) -> R,
    ) -> Result<(), Error> {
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
        // A request that has timed out may still have it.
        if let Ok(mut idle) = stored.try_into_mut() {
            idle.clear();
            self.0.borrow_mut().push(idle.into());
        }
        outcome
    }
}
