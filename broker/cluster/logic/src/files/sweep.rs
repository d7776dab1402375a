//! Determines which files a shard needs, and compares them with a listing of the shard's folder in
//! the bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_base::invariant::invariant;
use vela_log::sorted::FileId;
use vela_object_store::{Bucket, Error};

use super::{Files, PART_BYTES};
use crate::format::{File, Manifest, SegmentRef, shard_folder};

/// A snapshot of the files that a shard's owner needs at one point in time.
#[derive(Clone, PartialEq)]
pub(crate) struct Needed {
    pub(crate) manifest: Manifest,
    pub(crate) segments: Arc<Vec<SegmentRef>>,
    pub(crate) sizes: Arc<BTreeMap<FileId, u64>>,
    /// The ids of the tables that running jobs are writing.
    pub(crate) jobs: Vec<u64>,
}

/// The missing and the orphaned objects in a shard's folder.
pub(crate) struct Listing {
    pub(crate) missing: BTreeMap<String, File>,
    pub(crate) orphans: BTreeSet<String>,
}

impl Listing {
    /// Removes the newest checkpoint from the orphans to delete, because a repair falls back on it
    /// if the current checkpoint is lost.
    pub(crate) fn spare_a_checkpoint(mut self, shard: u32) -> Self {
        let files = self
            .orphans
            .iter()
            .filter_map(|name| File::parse(shard, name));
        let spared = files.filter(|it| matches!(it, File::Checkpoint(..))).max();
        self.orphans
            .retain(|name| File::parse(shard, name) != spared);
        self
    }
}

impl Needed {
    /// Returns each needed file with its size in bytes.
    pub(crate) fn files(&self) -> impl Iterator<Item = (File, u64)> {
        let segments = self.segments.iter().map(|it| (File::from(*it), it.bytes));
        let tables = self
            .sizes
            .iter()
            .map(|(id, bytes)| (File::Table(*id), *bytes));
        self.manifest.files().chain(segments).chain(tables)
    }

    /// Returns whether `file` was created before this snapshot and is not needed by it. Later files
    /// have higher numbers and an unneeded file is never needed again, so the result is valid even
    /// if the snapshot is stale.
    pub(crate) fn is_orphan(&self, file: File) -> bool {
        let manifest = &self.manifest;
        match file {
            File::Segment(first, last) => {
                let listed = self
                    .segments
                    .binary_search_by_key(&(first, last), |it| (it.first, it.last));
                last <= manifest.last && listed.is_err()
            }
            File::Checkpoint(epoch, _) => {
                let newest = manifest.checkpoint.map(File::from);
                Some(file) < newest || (epoch < manifest.epoch && Some(file) != newest)
            }
            File::Table(id) => {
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
pub(crate) fn may_delete(manifest: &Manifest, file: File) -> bool {
    let is_past = match file {
        File::Segment(_, last) => {
            last <= manifest.last && manifest.segments.iter().all(|it| File::from(*it) != file)
        }
        File::Checkpoint(epoch, _) => {
            epoch <= manifest.epoch && manifest.checkpoint.map(File::from) != Some(file)
        }
        File::Table(id) => id
            .as_part()
            .is_some_and(|(table, _)| table <= manifest.last_table),
    };
    invariant!(
        is_past,
        "{file:?} is to be deleted in spite of {manifest:?}"
    )
}

impl<B: Bucket + 'static> Files<B> {
    /// Lists a shard's folder and returns the missing and orphaned objects. `expected` yields the
    /// needed files with their sizes.
    pub(crate) async fn compare(
        &self,
        shard: u32,
        expected: impl Iterator<Item = (File, u64)>,
        is_orphan: impl Fn(File) -> bool,
    ) -> Result<Listing, Error> {
        let parts = |(file, bytes): (File, u64)| {
            (0..bytes.div_ceil(PART_BYTES)).map(move |part| (file.name(shard, part), file))
        };
        let mut missing = BTreeMap::from_iter(expected.flat_map(parts));
        let (bucket, folder, mut orphans) = (&self.bucket, shard_folder(shard), BTreeSet::new());
        let mut found = |name: &str| {
            missing.remove(name);
            if File::parse(shard, name).is_some_and(&is_orphan) {
                orphans.insert(name.to_owned());
            }
        };
        (bucket.retry(async || bucket.0.list(&folder, &mut found).await)).await?;
        Ok(Listing { missing, orphans })
    }

    /// Deletes the orphaned files of a shard's previous owners. Used only in a cluster without
    /// restore points.
    pub(crate) async fn sweep(&self, needed: &Needed) -> Result<(), Error> {
        let shard = needed.manifest.shard;
        let is_orphan = |file| needed.is_orphan(file) && may_delete(&needed.manifest, file);
        let listing = self.compare(shard, std::iter::empty(), is_orphan).await?;
        self.delete_objects(shard, listing.orphans.into_iter().collect())
            .await;
        Ok(())
    }
}
