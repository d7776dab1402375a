//! Writes a shard of a new cluster directly to the bucket, for `vela migrate` and `vela restore`.
//!
//! All attempts at the same copy write the same content to an object, so a delayed request from an
//! earlier attempt is harmless. An attempt that another copy has superseded detects this before its
//! next upload.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use ring::hmac;
use vela_cluster::files::{BucketFileService, BucketShardStorage, PART_BYTES, packed};
use vela_cluster::format::{SegmentRef, ShardStorageManifest, StoredCheckpoint};
use vela_cluster::import::ClusterDataImport;
use vela_log::block::{BLOCK_LEN_MAX, Block};
use vela_log::sorted::{NewSortedTableParams, ShardFileId, ShardFileSystem, SortedTableList};
use vela_log::wal::{Checkpoint, WalError};
use vela_log::{Format, checkpoint};
use vela_log_io::reshard::{CopyTargetShard, ReshardError, ShardFileWriteParams};
use vela_object_store_io::ObjectStoreBucket;

use super::target::CopyTargetCluster;
use crate::MetadataStore;

/// Maximum size of a log segment in bytes, unless a single log block is larger.
const SEGMENT_BYTES: usize = 4 << 20;
/// Size in bytes at which a data file of a sorted table is closed.
const FILE_BYTES: u64 = 64 << 20;
/// The ownership epoch of a new shard's log blocks and checkpoint, and the id of its sorted table.
const FIRST: u64 = 1;

pub(super) struct CopiedShardUploader<'a> {
    cluster: &'a CopyTargetCluster<'a>,
    import: &'a ClusterDataImport<'a, MetadataStore>,
    files: &'a Rc<BucketFileService<ObjectStoreBucket>>,
    shard: u32,
    segments: Vec<SegmentRef>,
    /// The log blocks buffered for the next log segment, and their total size in bytes.
    waiting: (Vec<Bytes>, usize),
}

impl<'a> CopiedShardUploader<'a> {
    pub(super) fn new(
        cluster: &'a CopyTargetCluster<'a>,
        import: &'a ClusterDataImport<'a, MetadataStore>,
        files: &'a Rc<BucketFileService<ObjectStoreBucket>>,
        shard: u32,
    ) -> Self {
        Self {
            cluster,
            import,
            files,
            shard,
            segments: Vec::new(),
            waiting: (Vec::new(), 0),
        }
    }

    fn last(&self) -> u64 {
        self.segments.last().map_or(0, |it| it.last)
    }

    async fn put_segment(&mut self) -> Result<(), vela_object_store::ObjectStoreError> {
        let (blocks, bytes) = std::mem::take(&mut self.waiting);
        if !blocks.is_empty() {
            self.import.check().await?;
            let put = self
                .files
                .put_segments(self.shard, self.last() + 1, &blocks, bytes as u64);
            self.segments.extend(put.await?);
        }
        Ok(())
    }

    fn stored(&self, tables: &SortedTableList) -> BucketShardStorage<ObjectStoreBucket> {
        let sizes = tables.sizes();
        let segments = Arc::new(self.segments.clone());
        BucketShardStorage::new(
            Rc::clone(self.files),
            self.shard,
            segments,
            Arc::new(sizes.collect()),
        )
    }
}

impl CopyTargetShard for CopiedShardUploader<'_> {
    fn layout(&self) -> ShardFileWriteParams {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.cluster.record.secret);
        let tag = hmac::sign(
            &key,
            &[b"salts of a copy ", &self.cluster.token[..]].concat(),
        );
        let mut random = tag.as_ref();
        ShardFileWriteParams {
            epoch: FIRST,
            nonce: random.get_u64(),
            next_seq: 1,
            block_len_max: BLOCK_LEN_MAX,
            last_entry: None,
            table: NewSortedTableParams {
                table: FIRST,
                salt: random.get_u32(),
                file_bytes: FILE_BYTES,
            },
        }
    }

    fn format(&self) -> Format {
        self.cluster.record.written_format()
    }

    async fn append(&mut self, block: Block) -> Result<u64, ReshardError> {
        // Copy the bytes, because a short block may keep a large buffer alive.
        let bytes = Bytes::copy_from_slice(&packed(&block));
        if self.waiting.1 + bytes.len() > SEGMENT_BYTES {
            self.put_segment().await.map_err(io::Error::other)?;
        }
        self.waiting.1 += bytes.len();
        self.waiting.0.push(bytes);
        Ok(block.seq())
    }

    async fn end_log(&mut self, mut take: impl FnMut(&Block)) -> Result<(), ReshardError> {
        self.put_segment().await.map_err(io::Error::other)?;
        let stored = self.stored(&SortedTableList::default());
        for seq in 1..=self.last() {
            take(&stored.block(seq).await.map_err(of_target)?);
        }
        Ok(())
    }

    fn earlier_tables(&mut self) -> Result<Option<SortedTableList>, ReshardError> {
        Ok(None)
    }

    fn disk(&self, tables: &SortedTableList) -> impl ShardFileSystem {
        FencedImportShardStorage(self.stored(tables), self.import)
    }

    async fn commit(self, Checkpoint { upto, data }: Checkpoint) -> Result<(), ReshardError> {
        let (shard, CopyTargetCluster { floors, record, .. }) = (self.shard, self.cluster);
        self.import.check().await.map_err(io::Error::other)?;
        let stored = StoredCheckpoint {
            segments: self.segments,
            data: data.clone(),
        };
        let put = self.files.put_checkpoint(shard, (FIRST, 1), stored);
        let mark = floors.ledger.unsigned_abs().div_ceil(record.shards.into());
        let mut manifest = ShardStorageManifest {
            shard,
            epoch: floors.epoch,
            last: upto,
            checkpoint: Some(put.await.map_err(io::Error::other)?),
            ledger_mark: mark.to_string().into(),
            last_table: FIRST,
            ..ShardStorageManifest::default()
        };
        let state = self
            .files
            .recover(&manifest)
            .await
            .map_err(io::Error::other)?
            .state;
        let (tables, topics) = (&state.tables, state.topics.values());
        manifest.last_table = tables.last_id().max(FIRST);
        if checkpoint::encode_as(
            record.written_format(),
            upto,
            state.next_topic,
            tables,
            topics,
        ) != data
        {
            return Err(ReshardError::Mismatch(format!("shard {shard}")));
        }
        Ok(self
            .import
            .add_shard(manifest)
            .await
            .map_err(io::Error::other)?)
    }
}

/// Converts a corruption error from the new cluster, so that it is not mistaken for corruption in
/// the source.
fn of_target(error: WalError) -> WalError {
    match error {
        WalError::Corrupt { file, what, .. } => {
            WalError::Bucket(format!("{} as it was uploaded: {what}", file.display()))
        }
        error => error,
    }
}

/// The files of a new shard, with a check before uploads that no other copy has taken over the
/// target cluster.
struct FencedImportShardStorage<'a>(
    BucketShardStorage<ObjectStoreBucket>,
    &'a ClusterDataImport<'a, MetadataStore>,
);

impl FencedImportShardStorage<'_> {
    async fn check(&self) -> Result<(), WalError> {
        let outcome = self.1.check().await;
        outcome.map_err(|error| WalError::Unavailable(error.to_string()))
    }
}

impl ShardFileSystem for FencedImportShardStorage<'_> {
    fn shard(&self) -> u32 {
        self.0.shard()
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.0.read(file, offset, len).await.map_err(of_target)
    }

    async fn append(&self, file: ShardFileId, offset: u64, data: &[u8]) -> Result<(), WalError> {
        if offset % PART_BYTES + data.len() as u64 >= PART_BYTES {
            self.check().await?;
        }
        self.0.append(file, offset, data).await
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        self.check().await?;
        self.0.finish(file).await
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        of_target(self.0.damage(file, offset, what))
    }
}
