//! Salvages data from damaged and missing bucket objects, for one read or background job of the
//! broker that owns the shard.
//!
//! Log records have their own checksums, so the bytes of an object frame that fails its checksum
//! are returned unchanged, and lost bytes are returned as zeros.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use vela_log::wal::WalError;
use vela_object_store::{Bucket, ObjectStoreError};

use super::cache::CHUNK_BYTES;
use super::{BucketFileService, PART_BYTES, log_error};
use crate::format::BucketFileId;

/// A byte range of a bucket object, and the damage found while reading it, if any.
struct SalvagedObjectChunk {
    name: String,
    start: u64,
    content: Bytes,
    loss: Option<ObjectStoreError>,
}

/// A reader that salvages data from damaged bucket objects. It keeps the byte range that it read
/// last, because the read cache does not store damaged data.
#[derive(Default)]
pub(super) struct DamagedObjectReader(RefCell<Option<SalvagedObjectChunk>>);

impl DamagedObjectReader {
    /// Returns whether the last read found the object `name` missing.
    pub(super) fn is_absent(&self, name: &str) -> bool {
        matches!(&*self.0.borrow(), Some(SalvagedObjectChunk { loss: Some(ObjectStoreError::Absent(it)), .. }) if it == name)
    }

    /// Reads a range of a file of `size` bytes, salvaging damaged data.
    pub(super) async fn read<B: Bucket + 'static>(
        &self,
        files: &BucketFileService<B>,
        (shard, file, size): (u32, BucketFileId, u64),
        range: Range<u64>,
    ) -> Result<Bytes, WalError> {
        let mut content = Vec::with_capacity((range.end - range.start) as usize);
        for offset in
            (range.start / CHUNK_BYTES * CHUNK_BYTES..range.end).step_by(CHUNK_BYTES as usize)
        {
            let (name, start) = (file.name(shard, offset / PART_BYTES), offset % PART_BYTES);
            let len = CHUNK_BYTES.min(size - offset);
            let wanted =
                range.start.saturating_sub(offset) as usize..len.min(range.end - offset) as usize;
            if self.is_absent(&name) {
                content.resize(content.len() + wanted.len(), 0);
                continue;
            }
            let chunk = match self
                .0
                .take()
                .filter(|it| it.name == name && it.start == start)
            {
                Some(chunk) => chunk,
                None => fetch(files, name, start..start + len).await?,
            };
            content.extend_from_slice(&chunk.content.slice(wanted));
            self.0.replace(Some(chunk));
        }
        Ok(content.into())
    }
}

/// Returns whether `range` overlaps an object that was damaged or missing when last read.
pub(super) fn is_known<B>(
    files: &BucketFileService<B>,
    shard: u32,
    file: BucketFileId,
    range: &Range<u64>,
) -> bool {
    let mut parts = range.start / PART_BYTES..range.end.div_ceil(PART_BYTES);
    !files.losses.is_empty() && parts.any(|part| files.losses.has(&file.name(shard, part)))
}

async fn fetch<B: Bucket + 'static>(
    files: &BucketFileService<B>,
    name: String,
    range: Range<u64>,
) -> Result<SalvagedObjectChunk, WalError> {
    let (start, is_new) = (range.start, !files.losses.has(&name));
    let (content, loss) = files
        .losses
        .read(&files.bucket, &name, range)
        .await
        .map_err(log_error)?;
    if let Some(loss) = loss.as_ref().filter(|_| is_new) {
        tracing::warn!("only the intact records of a file are read: {loss}");
    }
    Ok(SalvagedObjectChunk {
        name,
        start,
        content,
        loss,
    })
}
