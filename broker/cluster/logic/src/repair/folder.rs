//! The objects of a shard, whether a manifest names them or not.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_log::checkpoint;
use vela_log::wal::Checkpoint;
use vela_object_store::salvage::{Part, content_len};
use vela_object_store::{Bucket, Error};

use super::frames;
use crate::files::{Files, PART_BYTES};
use crate::format::{File, SegmentRef, StoredCheckpoint, shard_folder};

/// A repair leaves out so many block numbers, so that no owner reaches its segments by counting. Its checkpoint has the
/// number of its first block.
pub(super) const BLOCKS_SKIPPED: u64 = 1 << 32;
/// Objects that are read at once.
pub(super) const READS_AT_ONCE: usize = 8;

/// A checkpoint, and the segments that it lists.
pub(super) type Base = (Checkpoint, Vec<SegmentRef>);

/// A shard's folder as it was listed.
pub(super) struct Folder<B> {
    pub(super) files: Rc<Files<B>>,
    pub(super) shard: u32,
    /// Each file with the number of its last part.
    listed: BTreeMap<File, u64>,
}

impl<B: Bucket + 'static> Folder<B> {
    pub(super) async fn list(files: Rc<Files<B>>, shard: u32) -> Result<Self, Error> {
        let (bucket, folder) = (&files.bucket, shard_folder(shard));
        let mut listed = BTreeMap::<File, u64>::new();
        let mut found = |name: &str| {
            let part = name
                .rsplit('.')
                .next()
                .and_then(|it| it.parse::<u16>().ok());
            if let Some((file, part)) = File::parse(shard, name).zip(part) {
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

    pub(super) fn has(&self, file: File) -> bool {
        self.listed.contains_key(&file)
    }

    /// In order.
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = File> {
        self.listed.keys().copied()
    }

    /// The objects of a file that has so many bytes.
    pub(super) fn parts(&self, file: File, bytes: u64) -> Vec<Part> {
        let part = |number| Part {
            name: file.name(self.shard, number),
            len: PART_BYTES.min(bytes - number * PART_BYTES),
        };
        (0..bytes.div_ceil(PART_BYTES)).map(part).collect()
    }

    /// The size of a file that nothing records. This downloads its last part.
    pub(super) async fn measure(&self, file: File) -> Result<u64, Error> {
        let Some(&last) = self.listed.get(&file) else {
            return Ok(0);
        };
        let len = content_len(&self.files.bucket, &file.name(self.shard, last), PART_BYTES).await?;
        Ok(last * PART_BYTES + len.unwrap_or(0))
    }

    /// Segments that have these blocks and do not overlap. A take-over may have uploaded blocks again, and then its
    /// segments are the longer ones. Without an end, the segments of unfinished repairs are left out.
    pub(super) async fn segments(
        &self,
        blocks: RangeInclusive<u64>,
    ) -> Result<Vec<SegmentRef>, Error> {
        let (mut chosen, (mut next, end)) = (Vec::new(), blocks.into_inner());
        let mut later = self.listed.range(File::Segment(next, 0)..);
        while let Some((&File::Segment(first, last), _)) = later.next()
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
            let bytes = self.measure(File::Segment(first, last)).await?;
            Ok(SegmentRef { first, last, bytes })
        });
        measured.buffered(READS_AT_ONCE).try_collect().await
    }

    /// Reads a checkpoint. Returns it if it can be used, and what is wrong with it.
    pub(super) async fn checkpoint(
        &self,
        file: File,
        bytes: u64,
    ) -> Result<(Option<Base>, Option<Error>), Error> {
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
            .then(|| Error::Damaged(file.name(self.shard, 0)));
        Ok((base, damage.or(undecoded)))
    }
}
