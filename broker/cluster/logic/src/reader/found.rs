//! The data of one shard that was found in a broker's write-ahead journal, and its conversion into
//! log segments and a shard manifest.

use std::collections::VecDeque;

use bytes::Bytes;
use vela_base::invariant;
use vela_object_store::{Bucket, ObjectStoreError};

use crate::files::BucketFileService;
use crate::format::ShardStorageManifest;

/// The data of one ownership epoch of a shard that was found in a journal. Methods that take a
/// `recorded` manifest use it if the journal has no manifest of the shard.
#[derive(Clone, Debug, Default)]
pub struct ShardDataInJournal {
    /// The shard's ownership epoch.
    pub epoch: u64,
    /// The shard's newest manifest (checkpoint and later log segments) in the broker's write-ahead
    /// journal.
    pub manifest: Option<ShardStorageManifest>,
    /// The log blocks that the shard's manifest does not cover yet, with their sequence numbers, in
    /// order and without padding. Some may be missing if journal objects were lost.
    pub blocks: VecDeque<(u64, Bytes)>,
}

impl ShardDataInJournal {
    pub(super) fn set_manifest(&mut self, manifest: &ShardStorageManifest) {
        let covered = self.blocks.partition_point(|it| it.0 <= manifest.last);
        self.blocks.drain(..covered);
        self.manifest = Some(ShardStorageManifest {
            // Copy the bytes, because a slice would keep the whole journal object in memory.
            ledger_mark: Bytes::copy_from_slice(&manifest.ledger_mark),
            ..manifest.clone()
        });
    }

    /// Merges in the shard's data from the low-latency journal store, such as PostgreSQL. Its log
    /// blocks may be interleaved with those from the bucket.
    pub(super) fn add_rows(&mut self, rows: &Self) {
        let uploaded = self.manifest.as_ref().map_or(0, |it| it.last);
        let later = rows.blocks.iter().filter(|(seq, _)| *seq > uploaded);
        let mut blocks = Vec::from_iter(self.blocks.drain(..).chain(later.cloned()));
        blocks.sort_by_key(|(seq, _)| *seq);
        blocks.dedup_by_key(|(seq, _)| *seq);
        self.blocks = blocks.into();
        // The manifest read so far can be ahead of the one from the low-latency store only if it
        // comes from a `JournalRecord` that `vela restore` left behind.
        if let Some(manifest) = rows.manifest.as_ref().filter(|it| it.last >= uploaded) {
            self.set_manifest(manifest);
        }
    }

    /// Returns the sequence number of the shard's last log block that is known to be committed.
    pub fn last(&self) -> u64 {
        let uploaded = self.manifest.as_ref().map_or(0, |it| it.last);
        uploaded.max(self.blocks.back().map_or(0, |(seq, _)| *seq))
    }

    /// Returns the shard's log blocks that follow sequence number `last` without a gap.
    fn consecutive(&self, last: u64) -> impl Iterator<Item = &Bytes> {
        let later = self.blocks.iter().filter(move |(seq, _)| *seq > last);
        let numbered = later.zip(last + 1..);
        numbered.map_while(|((seq, block), wanted)| (*seq == wanted).then_some(block))
    }

    /// Returns the sequence number of the shard's first missing log block, if a later block exists.
    pub fn missing_block(&self, recorded: &ShardStorageManifest) -> Option<u64> {
        let last = self.manifest.as_ref().unwrap_or(recorded).last;
        Some(last + self.consecutive(last).count() as u64 + 1).filter(|next| *next < self.last())
    }

    /// Uploads the blocks before the first gap as segments, and returns the manifest that includes
    /// them.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub async fn upload<B: Bucket + 'static>(
        &self,
        files: &BucketFileService<B>,
        recorded: &ShardStorageManifest,
        segment_bytes: u64,
    ) -> Result<ShardStorageManifest, ObjectStoreError> {
        let mut manifest = self.manifest.as_ref().unwrap_or(recorded).clone();
        let blocks = Vec::from_iter(self.consecutive(manifest.last).cloned());
        let (shard, first) = (manifest.shard, manifest.last + 1);
        let segments = (files.put_segments(shard, first, &blocks, segment_bytes)).await?;
        let last = manifest.last + blocks.len() as u64;
        let next = segments
            .iter()
            .try_fold(first, |next, it| (it.first == next).then_some(it.last + 1));
        if !invariant!(
            next == Some(last + 1),
            "blocks {first} to {last} of shard {shard} are uploaded as {segments:?}"
        ) {
            return Err(ObjectStoreError::Refused(
                "an invariant is broken; see the broker's log".into(),
            ));
        }
        manifest.last = last;
        manifest.namespaces = manifest.namespaces.and_then(|it| it.after(first, &blocks));
        manifest.segments.extend(segments);
        Ok(manifest)
    }
}
