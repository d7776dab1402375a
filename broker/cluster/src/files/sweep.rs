//! Deletes what earlier owners of a shard have left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_base::invariant::invariant;
use vela_log::sorted::FileId;
use vela_objects::{Bucket, Error};

use super::Files;
use crate::format::{File, Manifest, SegmentRef, shard_folder};

/// A shard as an owner has got it.
pub(crate) struct Needed {
    pub(crate) manifest: Manifest,
    pub(crate) segments: Arc<Vec<SegmentRef>>,
    pub(crate) sizes: Arc<BTreeMap<FileId, u64>>,
}

impl Needed {
    /// Whether a file is of an earlier owner and was not needed then. This owner and later ones use higher numbers, and
    /// nothing is ever needed again, so this holds however stale the one who sweeps may be.
    fn is_orphan(&self, file: File) -> bool {
        let manifest = &self.manifest;
        match file {
            File::Segment(first, last) => {
                let listed = self
                    .segments
                    .binary_search_by_key(&(first, last), |it| (it.first, it.last));
                last <= manifest.last && listed.is_err()
            }
            File::Checkpoint(epoch, _) => {
                epoch < manifest.epoch && manifest.checkpoint.map(File::from) != Some(file)
            }
            File::Table(id) => {
                let is_earlier = id
                    .as_part()
                    .is_some_and(|(table, _)| table <= manifest.last_table);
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
    pub(crate) async fn sweep(&self, needed: &Needed) -> Result<(), Error> {
        let (shard, mut orphans) = (needed.manifest.shard, BTreeSet::new());
        let mut found = |name: &str| {
            let orphan = File::parse(shard, name).filter(|file| needed.is_orphan(*file));
            if orphan.is_some_and(|file| may_delete(&needed.manifest, file)) {
                orphans.insert(name.to_owned());
            }
        };
        let folder = shard_folder(shard);
        (self
            .bucket
            .retry(async || self.bucket.0.list(&folder, &mut found).await))
        .await?;
        self.delete_objects(shard, orphans.into_iter().collect())
            .await;
        Ok(())
    }
}
