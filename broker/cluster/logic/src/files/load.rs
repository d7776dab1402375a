//! Recovery of a shard from the bucket.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use prost::Message;
use vela_log::block::{Block, BlockError, BlockHeader, padded};
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::recover::{recover_packing, replay, replay_damaged};
use vela_log::wal::WalError;
use vela_log::{ShardRecoveryError, ShardState};
use vela_object_store::Bucket;

use super::{BucketFileService, BucketShardStorage, damage, packed_len};
use crate::format::{BucketFileId, SegmentRef, ShardStorageManifest, StoredCheckpoint};

/// Number of log segments that one shard recovery downloads concurrently.
const SEGMENTS_AHEAD: usize = 4;

/// The recovered state of a shard, as of its last log block that was uploaded to the bucket.
#[derive(Debug)]
pub struct RecoveredBucketShardState {
    /// The shard's topics and sorted tables.
    pub state: ShardState,
    /// All log segments of the shard, oldest first.
    pub segments: Vec<SegmentRef>,
}

/// Returns an upper bound on the bytes that a shard's recovery holds downloaded but not yet
/// replayed.
pub(crate) fn load_bytes(manifest: &ShardStorageManifest) -> u64 {
    let sizes = manifest.segments.iter().map(|it| it.bytes);
    let ahead = SEGMENTS_AHEAD as u64 * sizes.clone().max().unwrap_or(0);
    ahead
        .min(sizes.sum())
        .max(manifest.checkpoint.map_or(0, |it| it.bytes))
}

/// Returns the bytes of a log block without its padding.
pub fn packed(block: &Block) -> Bytes {
    block.bytes().slice(..packed_len(block.header()))
}

/// Parses and verifies a log block from its bytes without padding. The inverse of [`packed`].
pub(crate) fn unpack(packed: &[u8]) -> Result<Block, BlockError> {
    let mut bytes = Vec::with_capacity(padded(packed.len()));
    bytes.extend_from_slice(packed);
    bytes.resize(padded(packed.len()), 0);
    let parsed = Block::parse(bytes.into())?;
    parsed
        .damage
        .map_or(Ok(parsed.block), |damage| Err(damage.what))
}

impl<B: Bucket + 'static> BucketFileService<B> {
    /// Recovers a shard: reads the checkpoint that its manifest names, and replays the log blocks
    /// after it. Does not read any catalog file (stored idle topics).
    ///
    /// # Errors
    /// Fails if the bucket is unavailable, or if an object is damaged or missing.
    pub async fn recover(
        &self,
        manifest: &ShardStorageManifest,
    ) -> Result<RecoveredBucketShardState, ShardRecoveryError> {
        self.replay_all(
            manifest,
            RecoveryMemoryLimits::NONE,
            async |_, _, _, error| Err(error.into()),
        )
        .await
    }

    /// Like [`Self::recover`], but for the shard's new owner: also encodes idle topics compactly in
    /// memory, reads the directories of the catalog files (stored idle topics), and tolerates
    /// damage that affects only entry data.
    pub(crate) async fn load(
        self: &Rc<Self>,
        manifest: &ShardStorageManifest,
        packing: RecoveryMemoryLimits,
    ) -> Result<RecoveredBucketShardState, ShardRecoveryError> {
        let shard = manifest.shard;
        let salvage = async |state: &mut ShardState,
                             last: &mut u64,
                             segment: SegmentRef,
                             error: WalError| {
            let disk = BucketShardStorage::new(
                Rc::clone(self),
                shard,
                Arc::new(vec![segment]),
                Arc::default(),
            )
            .salvaging();
            let stored = disk.segment(&segment);
            let mut scan = stored.scan(*last + 1);
            while let Some(block) = scan.next().await? {
                for (topic, position) in
                    replay_damaged(state, last, &block).ok_or_else(|| error.clone())?
                {
                    let loaded = state.topics.get(&topic).map(|it| it.name.as_str());
                    let topic = loaded.or_else(|| Some(state.idle.get(topic)?.name()));
                    let object = BucketFileId::from(segment).name(shard, 0);
                    tracing::error!(shard, topic, %position, object, "an entry is damaged: its subscriptions will stop there");
                }
            }
            Ok(())
        };
        let mut found = self.replay_all(manifest, packing, salvage).await?;
        let sizes = Arc::new(found.state.tables.catalogs().collect());
        let disk =
            BucketShardStorage::new(Rc::clone(self), shard, Arc::default(), sizes).salvaging();
        Box::pin(found.state.read_directories(&disk)).await?;
        Ok(found)
    }

    /// Replays the checkpoint and the log segments of a shard's `manifest`. Calls `salvage` for
    /// each damaged or missing log segment.
    async fn replay_all(
        &self,
        manifest: &ShardStorageManifest,
        packing: RecoveryMemoryLimits,
        mut salvage: impl AsyncFnMut(
            &mut ShardState,
            &mut u64,
            SegmentRef,
            WalError,
        ) -> Result<(), ShardRecoveryError>,
    ) -> Result<RecoveredBucketShardState, ShardRecoveryError> {
        let (shard, mut checkpoint) = (manifest.shard, None);
        if let Some(stored) = manifest.checkpoint {
            let bytes = self.download(shard, stored.into(), stored.bytes).await?;
            let broken = |e: prost::DecodeError| {
                damage(BucketFileId::from(stored).name(shard, 0), 0, &e.to_string())
            };
            checkpoint = Some(StoredCheckpoint::decode(bytes).map_err(broken)?);
        }
        let (mut state, mut last) =
            recover_packing(checkpoint.as_ref().map(|it| &*it.data), [], packing)?;
        let mut segments = checkpoint.map(|it| it.segments).unwrap_or_default();
        segments.extend(&manifest.segments);
        let covered = segments.partition_point(|segment| segment.last <= last);
        let download = async |segment: &SegmentRef| {
            let bytes = self
                .download(shard, BucketFileId::from(*segment), segment.bytes)
                .await;
            (*segment, bytes)
        };
        let mut downloads = stream::iter(segments.iter().skip(covered))
            .map(download)
            .buffered(SEGMENTS_AHEAD);
        while let Some((segment, bytes)) = downloads.next().await {
            let mut bytes = match bytes {
                Err(error @ WalError::Corrupt { .. }) => {
                    salvage(&mut state, &mut last, segment, error).await?;
                    continue;
                }
                bytes => bytes?,
            };
            while !bytes.is_empty() {
                let offset = segment.bytes - bytes.len() as u64;
                let broken = |e: BlockError| {
                    damage(
                        BucketFileId::from(segment).name(shard, 0),
                        offset,
                        &e.to_string(),
                    )
                };
                let header = BlockHeader::decode(&bytes).map_err(broken)?;
                let block = bytes.split_to(packed_len(&header).min(bytes.len()));
                if header.seq > last {
                    replay(&mut state, &mut last, &unpack(&block).map_err(broken)?)?;
                }
            }
        }
        drop(downloads);
        match last == manifest.last {
            true => Ok(RecoveredBucketShardState { state, segments }),
            false => Err(ShardRecoveryError::Gap {
                expected: last + 1,
                found: manifest.last + 1,
            }),
        }
    }
}
