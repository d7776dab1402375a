//! Lists and reads all objects in a shard's folder, whether or not a manifest references them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_log::checkpoint;
use vela_log::wal::Checkpoint;
use vela_object_store::salvage::{FilePartObject, content_len};
use vela_object_store::{Bucket, ObjectStoreError};

use super::frames;
use crate::files::{BucketFileService, PART_BYTES};
use crate::format::{BucketFileId, SegmentRef, StoredCheckpoint, shard_folder};

/// Number of log block sequence numbers that a repair skips, so that an earlier owner of the shard
/// that is still writing never reaches the numbers of the repair's log segments. The repair's
/// checkpoint takes its number from the repair's first block.
pub(super) const BLOCKS_SKIPPED: u64 = 1 << 32;
/// Number of objects that are read concurrently.
pub(super) const READS_AT_ONCE: usize = 8;

/// A shard's checkpoint, and the log segments that it lists.
pub(super) type CheckpointWithSegments = (Checkpoint, Vec<SegmentRef>);

/// A listing of a shard's folder in the bucket.
pub(super) struct ShardFolderListing<B> {
    pub(super) files: Rc<BucketFileService<B>>,
    pub(super) shard: u32,
    /// Each listed file, with the number of the last object (part) in which it is stored.
    listed: BTreeMap<BucketFileId, u64>,
}

impl<B: Bucket + 'static> ShardFolderListing<B> {
    pub(super) async fn list(
        files: Rc<BucketFileService<B>>,
        shard: u32,
    ) -> Result<Self, ObjectStoreError> {
        let (bucket, folder) = (&files.bucket, shard_folder(shard));
        let mut listed = BTreeMap::<BucketFileId, u64>::new();
        let mut found = |name: &str| {
            let part = name
                .rsplit('.')
                .next()
                .and_then(|it| it.parse::<u16>().ok());
            if let Some((file, part)) = BucketFileId::parse(shard, name).zip(part) {
                let last = listed.entry(file).or_default();
                *last = u64::from(part).max(*last);
            }
        };
        (bucket.retry(async || bucket.0.list(&folder, &mut found).await)).await?;
        Ok(Self {
            files,
            shard,
            listed,
        })
    }

    pub(super) fn has(&self, file: BucketFileId) -> bool {
        self.listed.contains_key(&file)
    }

    /// Returns all listed files in sorted order.
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = BucketFileId> {
        self.listed.keys().copied()
    }

    /// Returns the objects (parts) that make up a file of `bytes` bytes.
    pub(super) fn parts(&self, file: BucketFileId, bytes: u64) -> Vec<FilePartObject> {
        let part = |number| FilePartObject {
            name: file.name(self.shard, number),
            len: PART_BYTES.min(bytes - number * PART_BYTES),
        };
        (0..bytes.div_ceil(PART_BYTES)).map(part).collect()
    }

    /// Determines the size of a file whose size is not recorded anywhere, by downloading its last
    /// part.
    pub(super) async fn measure(&self, file: BucketFileId) -> Result<u64, ObjectStoreError> {
        let Some(&last) = self.listed.get(&file) else {
            return Ok(0);
        };
        let len = content_len(&self.files.bucket, &file.name(self.shard, last), PART_BYTES).await?;
        Ok(last * PART_BYTES + len.unwrap_or(0))
    }

    /// Selects non-overlapping log segments that contain the log blocks `blocks`. If a takeover has
    /// uploaded blocks again, its log segments are the longer ones and are preferred. For an
    /// unbounded range, those of unfinished repairs are skipped.
    pub(super) async fn segments(
        &self,
        blocks: RangeInclusive<u64>,
    ) -> Result<Vec<SegmentRef>, ObjectStoreError> {
        let (mut chosen, (mut next, end)) = (Vec::new(), blocks.into_inner());
        let mut later = self.listed.range(BucketFileId::Segment(next, 0)..);
        while let Some((&BucketFileId::Segment(first, last), _)) = later.next()
            && first <= end
            && (end < u64::MAX || first.saturating_sub(next) < BLOCKS_SKIPPED / 2)
        {
            if (first..=end).contains(&last)
                && (chosen.pop_if(|(it, _)| *it == first).is_some() || first >= next)
            {
                chosen.push((first, last));
                next = last.saturating_add(1);
            }
        }
        let measured = stream::iter(chosen).map(async |(first, last)| {
            let bytes = self.measure(BucketFileId::Segment(first, last)).await?;
            Ok(SegmentRef { first, last, bytes })
        });
        measured.buffered(READS_AT_ONCE).try_collect().await
    }

    /// Reads a checkpoint. Returns the checkpoint if it is usable, and any damage that was found.
    pub(super) async fn checkpoint(
        &self,
        file: BucketFileId,
        bytes: u64,
    ) -> Result<(Option<CheckpointWithSegments>, Option<ObjectStoreError>), ObjectStoreError> {
        let (bucket, mut content, mut damage) = (&self.files.bucket, Vec::new(), None);
        for part in self.parts(file, bytes) {
            let parts = std::slice::from_ref(&part);
            let (mut read, loss) = self
                .files
                .salvage
                .read(bucket, parts, &[], 0..part.len)
                .await?;
            if loss.is_some() {
                let left = frames::read(bucket, &part.name, part.len).await?;
                if !left.is_whole || left.content.len() != read.len() {
                    return Ok((None, loss));
                }
                (read, damage) = (left.content, loss);
            }
            content.extend_from_slice(&read);
        }
        let stored = StoredCheckpoint::decode(bytes::Bytes::from(content)).ok();
        let base = stored.and_then(|StoredCheckpoint { segments, data }| {
            let upto = checkpoint::verify(&data).ok()?;
            Some((Checkpoint { upto, data }, segments))
        });
        let undecoded = base
            .is_none()
            .then(|| ObjectStoreError::Damaged(file.name(self.shard, 0)));
        Ok((base, damage.or(undecoded)))
    }
}
