//! The shards' files in the bucket: writing, reading through a cache, and deleting.
//!
//! This work is CPU-heavy and would delay journal writes and lease renewals. The cluster node
//! therefore sends it through a channel ([`ShardFileTaskSender`]) to the [`BucketFileService`] of another thread.

mod cache;
mod disk;
mod load;
mod offsets;
mod remains;
mod sweep;
mod uploads;

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use futures_util::future::{LocalBoxFuture, select, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_log::block::{BlockHeader, HEADER_LEN};
use vela_log::sorted::IndexPageCache;
use vela_log::wal::WalError;
use vela_object_store::salvage::DamagedObjectTracker;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, object};

use self::cache::ShardFileCache;
pub use self::disk::BucketShardStorage;
pub use self::load::{RecoveredBucketShardState, packed};
pub(crate) use self::load::{load_bytes, unpack};
use self::offsets::BlockOffsetCache;
pub(crate) use self::sweep::{LiveShardFileSet, may_delete};
use self::uploads::UploadLimiter;
use crate::format::{BucketFileId, CheckpointRef, SegmentRef, StoredCheckpoint};
use crate::node::record_retry_outcome;
use crate::tasks::LocalTaskSpawner;

/// Content size in bytes of each part (object) of a file. The last part may be smaller.
pub const PART_BYTES: u64 = 8 << 20;
/// Maximum number of parts of one file that are downloaded concurrently.
const DOWNLOADS_MAX: usize = 4;

type ShardFileIoTask<B> =
    Box<dyn FnOnce(Rc<BucketFileService<B>>) -> LocalBoxFuture<'static, ()> + Send>;

/// A channel that sends work to the [`BucketFileService`] of one or more other threads. The channel is
/// unbounded, so senders must limit their in-flight work.
pub struct ShardFileTaskSender<B>(Vec<mpsc::UnboundedSender<ShardFileIoTask<B>>>);

/// The receiving end of a [`ShardFileTaskSender`], to be passed to [`BucketFileService::serve`].
pub struct ShardFileTaskReceiver<B>(mpsc::UnboundedReceiver<ShardFileIoTask<B>>);

impl<B: 'static> ShardFileTaskSender<B> {
    /// Creates a work channel and its receiving end.
    pub fn new() -> (Self, ShardFileTaskReceiver<B>) {
        let (sender, receiver) = mpsc::unbounded();
        (Self(vec![sender]), ShardFileTaskReceiver(receiver))
    }

    /// Adds the worker threads of `other` to this channel.
    pub fn widen(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(crate) fn threads(&self) -> usize {
        self.0.len()
    }

    /// Runs `work` on the first worker thread. The work completes even if the returned future is
    /// dropped.
    pub(crate) fn run<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<BucketFileService<B>>) -> F + Send + 'static,
    ) -> impl Future<Output = T> {
        self.run_for(0, work)
    }

    /// Runs `work` on the worker thread that caches the files of `shard`. The work completes even
    /// if this future is dropped.
    pub(crate) async fn run_for<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        shard: u32,
        work: impl FnOnce(Rc<BucketFileService<B>>) -> F + Send + 'static,
    ) -> T {
        let (reply, outcome) = oneshot::channel();
        let task: ShardFileIoTask<B> =
            Box::new(|files| Box::pin(async { drop(reply.send(work(files).await)) }));
        // Select the thread by hash rather than modulo, because a broker may own exactly every
        // second shard.
        let index = (shard.wrapping_mul(0x9e37_79b9) as usize * self.0.len()) >> 32;
        // The worker thread exits only with the process, so a send error can be ignored.
        let _ = self.0.get(index).map(|it| it.unbounded_send(task));
        match outcome.await {
            Ok(output) => output,
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }
}

/// One thread's access to the files of all shards.
pub struct BucketFileService<B> {
    pub(crate) bucket: BucketClient<B>,
    /// The reader that CLI commands use instead of the cache to salvage damaged objects.
    pub(crate) salvage: vela_object_store::salvage::DamageTolerantObjectReader,
    cache: ShardFileCache,
    pages: IndexPageCache,
    offsets: BlockOffsetCache,
    losses: DamagedObjectTracker,
    uploads: UploadLimiter,
    tasks: LocalTaskSpawner,
    /// The error message of the last bucket read, if that read failed.
    read_error: RefCell<Option<String>>,
}

impl<B: Bucket + 'static> BucketFileService<B> {
    /// Creates the file accessor with a read cache of `cache_bytes` bytes.
    pub fn new(bucket: B, cache_bytes: usize) -> Rc<Self> {
        Rc::new(Self {
            bucket: BucketClient(bucket),
            salvage: vela_object_store::salvage::DamageTolerantObjectReader::new(cache_bytes),
            cache: ShardFileCache::new(cache_bytes),
            pages: IndexPageCache::new(cache_bytes / 8),
            offsets: BlockOffsetCache::default(),
            losses: DamagedObjectTracker::default(),
            uploads: UploadLimiter::default(),
            tasks: LocalTaskSpawner::default(),
            read_error: RefCell::default(),
        })
    }

    pub(crate) fn bucket(&self) -> &BucketClient<B> {
        &self.bucket
    }

    /// Executes the work received on `lane` until the sending side is dropped.
    pub async fn serve(self: Rc<Self>, lane: ShardFileTaskReceiver<B>) {
        let accept = lane
            .0
            .for_each(async |task| self.tasks.spawn(task(Rc::clone(&self))));
        select(Box::pin(accept), Box::pin(self.tasks.run())).await;
    }

    async fn put_part(
        &self,
        name: &str,
        content: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), ObjectStoreError> {
        let stored = object::encode_pieces(name, content);
        let put = async || self.bucket.0.put_pieces(name, &stored, false).await;
        self.bucket.retry(put).await
    }

    /// Reads a range of one part (object) of a file. The range must start at the boundary of a
    /// checksummed frame, and is truncated at the end of the part.
    async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, ObjectStoreError> {
        let stored = object::stored_len(range.start)..object::stored_len(range.end);
        let get = async || {
            let bytes = self.bucket.get(name, Some(stored.clone())).await?;
            object::decode(name, range.start / object::FRAME_BYTES, &bytes)
        };
        let outcome = self.bucket.retry(get).await;
        let failure = outcome
            .as_ref()
            .err()
            .filter(|it| matches!(it, ObjectStoreError::Failed(_)));
        record_retry_outcome(
            &mut self.read_error.borrow_mut(),
            "read from the bucket",
            failure.map(ObjectStoreError::to_string),
        );
        outcome
    }

    /// Downloads a whole file of `bytes` bytes.
    async fn download(
        &self,
        shard: u32,
        file: BucketFileId,
        bytes: u64,
    ) -> Result<Bytes, WalError> {
        let get = async |part| {
            let (name, len) = (
                file.name(shard, part),
                PART_BYTES.min(bytes - part * PART_BYTES),
            );
            let content = self.get_range(&name, 0..len).await.map_err(log_error)?;
            match content.len() as u64 == len {
                true => Ok(content),
                false => Err(log_error(ObjectStoreError::Damaged(name))),
            }
        };
        let parts = stream::iter(0..bytes.div_ceil(PART_BYTES)).map(get);
        let mut parts = parts.buffered(DOWNLOADS_MAX);
        if bytes <= PART_BYTES {
            return Ok(parts.try_next().await?.unwrap_or_default());
        }
        let mut whole = Vec::new();
        while let Some(part) = parts.try_next().await? {
            whole.extend_from_slice(&part);
        }
        Ok(whole.into())
    }

    /// Uploads consecutive committed log blocks of a shard, which have no padding, as log segments
    /// of about `segment_bytes`.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request. Some of the segments may have been stored.
    pub async fn put_segments(
        &self,
        shard: u32,
        first: u64,
        blocks: &[Bytes],
        segment_bytes: u64,
    ) -> Result<Vec<SegmentRef>, ObjectStoreError> {
        let mut groups: Vec<(SegmentRef, Vec<Bytes>)> = Vec::new();
        for (seq, block) in (first..).zip(blocks) {
            let bytes = block.len() as u64;
            match groups.last_mut() {
                Some((open, group)) if open.bytes + bytes <= segment_bytes => {
                    (open.last, open.bytes) = (seq, open.bytes + bytes);
                    group.push(block.clone());
                }
                _ => {
                    let (first, last) = (seq, seq);
                    groups.push((SegmentRef { first, last, bytes }, vec![block.clone()]));
                }
            }
        }
        let put = async |(segment, group): (SegmentRef, Vec<Bytes>)| {
            for (part, content) in (0..).zip(object::split(group, PART_BYTES as usize)) {
                self.put_part(&BucketFileId::from(segment).name(shard, part), content)
                    .await?;
            }
            Ok(segment)
        };
        try_join_all(
            groups
                .into_iter()
                .map(|it| self.uploads.run(&self.bucket.0, it.0.bytes, put(it))),
        )
        .await
    }

    /// Uploads a shard's checkpoint, which is identified by `epoch` and `number`.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub async fn put_checkpoint(
        &self,
        shard: u32,
        (epoch, number): (u64, u64),
        checkpoint: StoredCheckpoint,
    ) -> Result<CheckpointRef, ObjectStoreError> {
        let content = Bytes::from(checkpoint.encode_to_vec());
        drop(checkpoint);
        let put = async |(part, content): (u64, Vec<Bytes>)| {
            let name = BucketFileId::Checkpoint(epoch, number).name(shard, part);
            let bytes = content.iter().map(|it| it.len() as u64).sum();
            let put = self.put_part(&name, content);
            self.uploads.run(&self.bucket.0, bytes, put).await
        };
        let parts = (0..).zip(object::split([content.clone()], PART_BYTES as usize));
        try_join_all(parts.map(put)).await?;
        let bytes = content.len() as u64;
        Ok(CheckpointRef {
            epoch,
            number,
            bytes,
        })
    }

    /// Deletes a shard's files, each given with an upper bound on its size. Objects that cannot be
    /// deleted are left for the leader's cleanup of orphaned files.
    pub(crate) async fn delete(&self, shard: u32, files: &[(BucketFileId, u64)]) {
        let parts = |&(file, bytes): &(BucketFileId, u64)| {
            (0..bytes.div_ceil(PART_BYTES)).map(move |part| file.name(shard, part))
        };
        let names = Vec::from_iter(files.iter().flat_map(parts));
        let delete = async || self.bucket.0.delete(&names).await;
        if !names.is_empty()
            && let Err(error) = self.bucket.retry(delete).await
        {
            tracing::warn!(shard, %error, "{} objects stay in the bucket until a later sweep", names.len());
        }
    }
}

/// Converts a bucket error into the log error that the engine expects.
fn log_error(error: ObjectStoreError) -> WalError {
    match error {
        ObjectStoreError::Absent(name) => damage(name, 0, "the bucket has no such object"),
        ObjectStoreError::Damaged(name) => damage(name, 0, "it does not match its checksum"),
        error => WalError::Bucket(format!("a shard's file: {error}")),
    }
}

fn damage(name: String, offset: u64, what: &str) -> WalError {
    WalError::Corrupt {
        file: PathBuf::from(name),
        offset,
        seq: 0,
        what: what.into(),
    }
}

/// Returns the length of a log block in bytes, without its padding.
fn packed_len(header: &BlockHeader) -> usize {
    HEADER_LEN + header.payload_len as usize
}
