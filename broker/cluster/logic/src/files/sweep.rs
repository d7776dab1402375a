//! Which files a shard needs, and how a list of its folder differs from that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_base::invariant::invariant;
use vela_log::sorted::FileId;
use vela_object_store::{Bucket, Error};

use super::{Files, PART_BYTES};
use crate::format::{File, Manifest, SegmentRef, shard_folder};

/// A shard as its owner has it at one moment.
#[derive(Clone, PartialEq)]
pub(crate) struct Needed {
    pub(crate) manifest: Manifest,
    pub(crate) segments: Arc<Vec<SegmentRef>>,
    pub(crate) sizes: Arc<BTreeMap<FileId, u64>>,
    /// The tables that running jobs write.
    pub(crate) jobs: Vec<u64>,
}

/// The objects by which a shard's folder differs from what is expected.
pub(crate) struct Listing {
    pub(crate) missing: BTreeMap<String, File>,
    pub(crate) orphans: BTreeSet<String>,
}

impl Listing {
    /// Keeps the newest checkpoint among the orphans. A repair falls back on it if the current one is lost.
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
    /// Each file with its size.
    pub(crate) fn files(&self) -> impl Iterator<Item = (File, u64)> {
        let segments = self.segments.iter().map(|it| (File::from(*it), it.bytes));
        let tables = self
            .sizes
            .iter()
            .map(|(id, bytes)| (File::Table(*id), *bytes));
        self.manifest.files().chain(segments).chain(tables)
    }

    /// Whether a file was made before that moment and was not needed then. Later files have higher numbers, and nothing
    /// is needed again, so this holds however stale the one who sweeps may be.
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

/// To be asked before a file is deleted: a manifest's own files stay, and so do those that come after it.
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
    /// Lists a shard's folder. `expected` are files with their sizes.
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

    /// Deletes what earlier owners have left behind, in a cluster that has no points.
    pub(crate) async fn sweep(&self, needed: &Needed) -> Result<(), Error> {
        let shard = needed.manifest.shard;
        let is_orphan = |file| needed.is_orphan(file) && may_delete(&needed.manifest, file);
        let listing = self.compare(shard, std::iter::empty(), is_orphan).await?;
        self.delete_objects(shard, listing.orphans.into_iter().collect())
            .await;
        Ok(())
    }
}
