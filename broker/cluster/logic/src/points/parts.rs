//! The metadata of restore points, stored as key ranges called parts. Many restore points share a
//! part, so each part is stored twice.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use super::{RestorePointIdSequence, intact, numbers};
use crate::replica::{MetadataMirror, RecordWithRevision};

/// The bucket folder that contains the metadata parts of all restore points.
pub(crate) const PARTS: &str = "metadata";
/// Approximate size in bytes of one stored range of a restore point's metadata keys (a part).
const PART_BYTES: usize = 512 << 10;
/// Number of a restore point's metadata key ranges (parts) that are stored or read concurrently.
pub(super) const PARTS_AT_ONCE: usize = 8;

/// A metadata key with its value and version, as stored in a restore point.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct VersionedMetadataEntry {
    /// The key, without its prefix in the metadata store.
    #[prost(string, tag = 1)]
    pub key: String,
    /// The key's value.
    #[prost(bytes = "bytes", tag = 2)]
    pub value: Bytes,
    /// The revision of the key's last change.
    #[prost(uint64, tag = 3)]
    pub version: u64,
}

impl VersionedMetadataEntry {
    pub(super) fn of((key, (value, version)): (&String, &RecordWithRevision<Bytes>)) -> Self {
        Self {
            key: key.clone(),
            value: value.clone(),
            version: *version,
        }
    }
}

#[derive(Message)]
struct MetadataKeyRangeSnapshot {
    #[prost(message, repeated, tag = 1)]
    keys: Vec<VersionedMetadataEntry>,
}

/// Identifies a stored range of metadata keys.
#[derive(Clone, Copy, Eq, Message, Ord, PartialEq, PartialOrd)]
pub struct MetadataRangeId {
    /// The first restore point that contained this range of metadata keys.
    #[prost(message, required, tag = 1)]
    pub(super) point: RestorePointIdSequence,
    #[prost(uint64, tag = 2)]
    index: u64,
}

impl MetadataRangeId {
    /// Returns the object names of the two copies of this range of metadata keys.
    pub fn names(&self) -> [String; 2] {
        let (RestorePointIdSequence { generation, number }, index) = (self.point, self.index);
        [0, 1].map(|copy| format!("{PARTS}/{generation:08}-{number:010}-{index}.{copy}"))
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let [generation, number, index, _] = numbers(name)?;
        let point = RestorePointIdSequence { generation, number };
        Some(Self { point, index }).filter(|part| part.names().iter().any(|it| it == name))
    }

    pub(crate) async fn put(
        self,
        bucket: &BucketClient<impl Bucket>,
        keys: Vec<VersionedMetadataEntry>,
    ) -> Result<(), ObjectStoreError> {
        let (content, names) = (MetadataKeyRangeSnapshot { keys }, self.names());
        let puts = names
            .iter()
            .map(|it| bucket.put_sealed(it, &content, false));
        try_join_all(puts).await.map(drop)
    }

    pub(crate) async fn load(
        self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<Vec<VersionedMetadataEntry>, ObjectStoreError> {
        let [first, second] = self.names();
        match intact(bucket.get_sealed::<MetadataKeyRangeSnapshot>(&first).await)? {
            Some(content) => Ok(content.keys),
            None => Ok(bucket
                .get_sealed::<MetadataKeyRangeSnapshot>(&second)
                .await?
                .keys),
        }
    }
}

/// Splits metadata keys into new key ranges (parts) of about equal size, numbered from `first`.
pub(super) fn divide(
    point: RestorePointIdSequence,
    first: u64,
    keys: Vec<VersionedMetadataEntry>,
) -> Vec<(MetadataRangeId, Vec<VersionedMetadataEntry>)> {
    let total: usize = keys.iter().map(VersionedMetadataEntry::encoded_len).sum();
    let most = total.div_ceil(total.div_ceil(PART_BYTES).max(1));
    let (mut parts, mut bytes) = (
        Vec::<(MetadataRangeId, Vec<VersionedMetadataEntry>)>::new(),
        0,
    );
    for key in keys {
        let (index, len) = (first + parts.len() as u64, key.encoded_len());
        match parts.last_mut().filter(|_| bytes < most) {
            Some((_, open)) => open.push(key),
            None => {
                parts.push((MetadataRangeId { point, index }, vec![key]));
                bytes = 0;
            }
        }
        bytes += len;
    }
    parts
}

#[derive(Clone)]
struct MetadataKeyRange {
    first: String,
    keys: usize,
    part: MetadataRangeId,
}

/// The partitioning of a restore point's metadata into key ranges.
pub(super) struct MetadataKeyRanges {
    revision: u64,
    all: Vec<MetadataKeyRange>,
}

impl MetadataKeyRanges {
    /// Computes the key ranges for a restore point of `replica`, the local copy of the cluster
    /// metadata. Also returns the ranges that must be stored because they changed since `known`.
    pub(super) fn of(
        replica: &MetadataMirror,
        point: RestorePointIdSequence,
        known: Option<&Self>,
    ) -> (Self, Vec<(MetadataRangeId, Vec<VersionedMetadataEntry>)>) {
        let (revision, old) = known.map_or((0, &[][..]), |it| (it.revision, &it.all));
        let (mut all, mut new, mut changed) = (Vec::new(), Vec::new(), Vec::new());
        let mut flush = |all: &mut Vec<MetadataKeyRange>, changed: Vec<VersionedMetadataEntry>| {
            for (part, keys) in divide(point, new.len() as u64, changed) {
                let first = keys.first().map(|it| it.key.clone()).unwrap_or_default();
                all.push(MetadataKeyRange {
                    first,
                    keys: keys.len(),
                    part,
                });
                new.push((part, keys));
            }
        };
        if old.is_empty() {
            changed.extend(replica.metadata.iter().map(VersionedMetadataEntry::of));
        }
        for (index, range) in old.iter().enumerate() {
            let start = if index == 0 { "" } else { &range.first };
            let end = old
                .get(index + 1)
                .map_or(Unbounded, |it| Excluded(&*it.first));
            let keys = replica.metadata.range::<str, _>((Included(start), end));
            let is_same =
                keys.clone().count() == range.keys && keys.clone().all(|(_, it)| it.1 <= revision);
            // A key range that has shrunk is merged with the next range, so that the number of
            // ranges stays proportional to the total size of the metadata.
            let is_small = || {
                (1..PART_BYTES / 4).contains(
                    &changed
                        .iter()
                        .map(VersionedMetadataEntry::encoded_len)
                        .sum::<usize>(),
                )
            };
            if is_same && !is_small() {
                flush(&mut all, std::mem::take(&mut changed));
                all.push(range.clone());
            } else {
                changed.extend(keys.map(VersionedMetadataEntry::of));
            }
        }
        flush(&mut all, changed);
        let revision = replica.revision;
        (Self { revision, all }, new)
    }

    pub(super) fn parts(&self) -> Vec<MetadataRangeId> {
        self.all.iter().map(|it| it.part).collect()
    }
}
