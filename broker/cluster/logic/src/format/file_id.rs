//! The identifiers of a shard's files in the bucket, and their object names.

use vela_log::sorted::ShardFileId;

use super::{CheckpointRef, SegmentRef, shard_folder};

/// Identifies a file of a shard in the bucket. A file is stored as one or more objects, called parts.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum BucketFileId {
    /// A log segment, identified by the sequence numbers of its first and last log block.
    Segment(u64, u64),
    /// A shard checkpoint, identified by its ownership epoch and its number within the epoch.
    Checkpoint(u64, u64),
    /// An index file or data file of a sorted table, or a catalog file of idle topics.
    Table(ShardFileId),
}

impl BucketFileId {
    /// Returns the object name of one part of this file.
    pub fn name(self, shard: u32, part: u64) -> String {
        let folder = shard_folder(shard);
        match self {
            Self::Segment(first, last) => format!("{folder}/{first:012}-{last:012}.segment.{part}"),
            Self::Checkpoint(epoch, n) => format!("{folder}/{epoch:08}-{n:08}.checkpoint.{part}"),
            Self::Table(file) => format!("{folder}/{file}.{part}"),
        }
    }

    /// Returns the file of `shard` that the object `name` is a part of, or `None` for any other name.
    pub fn parse(shard: u32, name: &str) -> Option<Self> {
        let (whole, part) = name.rsplit('/').next()?.rsplit_once('.')?;
        let pair = |text: &str| {
            let (a, b) = text.split_once('-')?;
            Some((a.parse().ok()?, b.parse().ok()?))
        };
        let file = match whole.rsplit_once('.')? {
            (numbers, "segment") => pair(numbers).map(|(a, b)| Self::Segment(a, b)),
            (numbers, "checkpoint") => pair(numbers).map(|(a, b)| Self::Checkpoint(a, b)),
            _ => ShardFileId::parse(whole).map(Self::Table),
        }?;
        (file.name(shard, part.parse().ok()?) == name).then_some(file)
    }
}

impl From<SegmentRef> for BucketFileId {
    fn from(segment: SegmentRef) -> Self {
        Self::Segment(segment.first, segment.last)
    }
}

impl From<CheckpointRef> for BucketFileId {
    fn from(checkpoint: CheckpointRef) -> Self {
        Self::Checkpoint(checkpoint.epoch, checkpoint.number)
    }
}
