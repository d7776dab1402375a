//! Writes the objects of a repaired shard, using higher ids and sequence numbers than any that may
//! be in use.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use vela_log::LedgerIdAllocator;
use vela_log::block::Block;
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::repair::ShardRepairDestination;
use vela_object_store::{Bucket, ObjectStoreError};

use super::create_only::files;
use super::examine::{InspectedBucketShard, ShardIntegrityChecker};
use super::folder::BLOCKS_SKIPPED;
use super::{ShardManifestAndJournalBlocks, local};
use crate::files::{BucketFileService, BucketShardStorage, packed};
use crate::format::{BucketFileId, SegmentRef, ShardStorageManifest, StoredCheckpoint};

/// Number of sorted table ids that a repair skips, because a sort or merge job of the shard's
/// earlier owner may still be writing.
const TABLES_SKIPPED: u64 = 1 << 20;
/// Number of ownership epochs that a repair skips if a newer manifest of the shard may have been
/// lost.
const EPOCHS_SKIPPED: u64 = 1 << 10;
/// Number of ledger ids that a repair skips, across all shards, if a newer shard manifest may have
/// been lost.
const LEDGERS_SKIPPED: u64 = 1 << 24;
/// Approximate size in bytes of a log segment that a repair writes.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Returns the initial manifest of the repaired shard, before any file is written.
fn beginning<B: Bucket + 'static>(
    examined: &InspectedBucketShard<B>,
    log: &ShardManifestAndJournalBlocks,
    shards: u32,
) -> ShardStorageManifest {
    let (old, checked) = (&log.manifest, &examined.checked);
    let (mut epoch, mut last, mut table) = (old.epoch, checked.next_seq(), old.last_table);
    for file in examined.stored.listed() {
        match file {
            BucketFileId::Segment(_, end) => last = last.max(end),
            BucketFileId::Checkpoint(of, number) => {
                (epoch, last) = (epoch.max(of), last.max(number))
            }
            BucketFileId::Table(id) => {
                table = table.max(id.as_part().map_or(0, |(table, _)| table))
            }
        }
    }
    let floor = checked
        .topics()
        .map(|it| it.ledgers.end().ledger + 1)
        .max()
        .unwrap_or(0);
    // Each topic may have opened ledgers whose records were lost.
    let ledgers = LEDGERS_SKIPPED / u64::from(shards) + 4 * checked.topics().count() as u64;
    let (epochs, ledgers) = if log.is_open_ended {
        (EPOCHS_SKIPPED, ledgers)
    } else {
        (0, 0)
    };
    ShardStorageManifest {
        shard: old.shard,
        epoch: epoch + epochs + 1,
        last: last + BLOCKS_SKIPPED,
        ledger_mark: LedgerIdAllocator::begin(
            old.shard,
            shards,
            Some(&old.ledger_mark),
            floor,
            ledgers,
        )
        .1,
        last_table: table + TABLES_SKIPPED,
        ..ShardStorageManifest::default()
    }
}

/// Uploads a repaired shard's log blocks as log segments, and adds those to the shard's manifest.
struct RepairSegmentUploader<'a, B> {
    files: &'a BucketFileService<B>,
    manifest: &'a mut ShardStorageManifest,
    waiting: Vec<Bytes>,
    /// The memory used by the buffered log blocks, in bytes.
    bytes: u64,
}

impl<B: Bucket + 'static> RepairSegmentUploader<'_, B> {
    async fn append(&mut self, block: Block) -> Result<(), ObjectStoreError> {
        if self.bytes + block.bytes().len() as u64 > SEGMENT_BYTES {
            self.flush().await?;
        }
        self.bytes += block.bytes().len() as u64;
        self.waiting.push(packed(&block));
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), ObjectStoreError> {
        let (manifest, blocks) = (&mut *self.manifest, std::mem::take(&mut self.waiting));
        let put =
            self.files
                .put_segments(manifest.shard, manifest.last + 1, &blocks, SEGMENT_BYTES);
        manifest.segments.extend(put.await?);
        manifest.last += blocks.len() as u64;
        self.bytes = 0;
        Ok(())
    }
}

/// Writes the repaired shard's files, and returns the manifest that commits the repair. The
/// manifest has been verified by loading it once.
pub(super) async fn rewrite<B: Bucket + 'static>(
    examiner: &ShardIntegrityChecker<'_, B>,
    examined: InspectedBucketShard<B>,
    log: &ShardManifestAndJournalBlocks,
) -> Result<ShardStorageManifest, ObjectStoreError> {
    let (files, mut manifest) = (
        files(examiner.storage, examiner.command.memory()),
        beginning(&examined, log, examiner.shards),
    );
    let (shard, epoch, first_seq) = (manifest.shard, manifest.epoch, manifest.last + 1);
    let to = ShardRepairDestination {
        tables: &BucketShardStorage::new(Rc::clone(&files), shard, Arc::default(), Arc::default()),
        epoch,
        nonce: examiner.command.random(),
        first_seq,
        first_table: manifest.last_table + 1,
    };
    let mut new = RepairSegmentUploader {
        files: &files,
        manifest: &mut manifest,
        waiting: Vec::new(),
        bytes: 0,
    };
    let append = async |block| new.append(block).await.map_err(io::Error::other);
    let InspectedBucketShard {
        stored, checked, ..
    } = examined;
    let repair = examiner.with_context(shard, async |cx| {
        checked.repair(&stored, to, append, cx).await
    });
    let repaired = repair.await.map_err(local)?;
    new.flush().await?;

    manifest.last_table = manifest.last_table.max(repaired.tables.last_id());
    drop(stored);
    let kept = repaired.kept.iter().map(|it| SegmentRef {
        first: it.first_seq,
        last: it.last_seq,
        bytes: it.bytes,
    });
    let checkpoint = StoredCheckpoint {
        segments: kept.chain(manifest.segments.drain(..)).collect(),
        data: repaired.checkpoint.data,
    };
    manifest.checkpoint = Some(
        files
            .put_checkpoint(shard, (epoch, first_seq), checkpoint)
            .await?,
    );
    files
        .load(&manifest, RecoveryMemoryLimits::ALL)
        .await
        .map_err(local)?;
    Ok(manifest)
}
