//! Determines which files a shard needs, and compares them with a listing of the shard's folder in
//! the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_base::invariant::invariant;
use vela_log::sorted::ShardFileId;
use vela_object_store::{Bucket, ObjectStoreError};

use super::{BucketFileService, PART_BYTES};
use crate::format::{BucketFileId, SegmentRef, ShardStorageManifest, shard_folder};

/// A snapshot of the files that a shard's owner needs at one point in time.
#[derive(Clone, PartialEq)]
pub(crate) struct LiveShardFileSet {
    pub(crate) manifest: ShardStorageManifest,
    pub(crate) segments: Arc<Vec<SegmentRef>>,
    pub(crate) sizes: Arc<BTreeMap<ShardFileId, u64>>,
    /// The ids of the sorted tables that running sort and merge jobs are writing.
    pub(crate) jobs: Vec<u64>,
}

/// The missing and the orphaned objects in a shard's folder.
pub(crate) struct MissingAndOrphanedObjects {
    pub(crate) missing: BTreeMap<String, BucketFileId>,
    pub(crate) orphans: BTreeSet<String>,
}

impl MissingAndOrphanedObjects {
    /// Removes the newest checkpoint from the orphaned files to delete, because `vela repair` falls
    /// back on it if the current checkpoint is lost.
    pub(crate) fn spare_a_checkpoint(mut self, shard: u32) -> Self {
        let files = self
            .orphans
            .iter()
            .filter_map(|name| BucketFileId::parse(shard, name));
        let spared = files
            .filter(|it| matches!(it, BucketFileId::Checkpoint(..)))
            .max();
        self.orphans
            .retain(|name| BucketFileId::parse(shard, name) != spared);
        self
    }
}

impl LiveShardFileSet {
    /// Returns each needed file with its size in bytes.
    pub(crate) fn files(&self) -> impl Iterator<Item = (BucketFileId, u64)> {
        let segments = self
            .segments
            .iter()
            .map(|it| (BucketFileId::from(*it), it.bytes));
        let tables = self
            .sizes
            .iter()
            .map(|(id, bytes)| (BucketFileId::Table(*id), *bytes));
        self.manifest.files().chain(segments).chain(tables)
    }

    /// Returns whether `file` was created before this list of needed files and is not in it. Later
    /// files have higher numbers and an unneeded file is never needed again, so the result is valid
    /// even if the list is stale.
    pub(crate) fn is_orphan(&self, file: BucketFileId) -> bool {
        let manifest = &self.manifest;
        match file {
            BucketFileId::Segment(first, last) => {
                let listed = self
                    .segments
                    .binary_search_by_key(&(first, last), |it| (it.first, it.last));
                last <= manifest.last && listed.is_err()
            }
            BucketFileId::Checkpoint(epoch, _) => {
                let newest = manifest.checkpoint.map(BucketFileId::from);
                Some(file) < newest || (epoch < manifest.epoch && Some(file) != newest)
            }
            BucketFileId::Table(id) => {
                let is_earlier = id.as_part().is_some_and(|(table, _)| {
                    table <= manifest.last_table && !self.jobs.contains(&table)
                });
                is_earlier && !self.sizes.contains_key(&id)
            }
        }
    }
}

/// Safety check before deleting a file. Returns false for files that `manifest` references and for
/// files newer than `manifest`.
pub(crate) fn may_delete(manifest: &ShardStorageManifest, file: BucketFileId) -> bool {
    let is_past = match file {
        BucketFileId::Segment(_, last) => {
            last <= manifest.last
                && manifest
                    .segments
                    .iter()
                    .all(|it| BucketFileId::from(*it) != file)
        }
        BucketFileId::Checkpoint(epoch, _) => {
            epoch <= manifest.epoch && manifest.checkpoint.map(BucketFileId::from) != Some(file)
        }
        BucketFileId::Table(id) => id
            .as_part()
            .is_some_and(|(table, _)| table <= manifest.last_table),
    };
    invariant!(
        is_past,
        "{file:?} is to be deleted in spite of {manifest:?}"
    )
}

impl<B: Bucket + 'static> BucketFileService<B> {
    /// Lists a shard's folder and returns the missing and orphaned objects. `expected` yields the
    /// needed files with their sizes.
    pub(crate) async fn compare(
        &self,
        shard: u32,
        expected: impl Iterator<Item = (BucketFileId, u64)>,
        is_orphan: impl Fn(BucketFileId) -> bool,
    ) -> Result<MissingAndOrphanedObjects, ObjectStoreError> {
        let parts = |(file, bytes): (BucketFileId, u64)| {
            (0..bytes.div_ceil(PART_BYTES)).map(move |part| (file.name(shard, part), file))
        };
        let mut missing = BTreeMap::from_iter(expected.flat_map(parts));
        let (bucket, folder, mut orphans) = (&self.bucket, shard_folder(shard), BTreeSet::new());
        let mut found = |name: &str| {
            missing.remove(name);
            if BucketFileId::parse(shard, name).is_some_and(&is_orphan) {
                orphans.insert(name.to_owned());
            }
        };
        (bucket.retry(async || bucket.0.list(&folder, &mut found).await)).await?;
        Ok(MissingAndOrphanedObjects { missing, orphans })
    }
}
