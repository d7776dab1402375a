//! The files of shards in the bucket: writing, reading through a cache, deleting.
//!
//! This work takes CPU, which would delay the journal and the lease. So a node sends it down a [`Lane`] to the [`Files`]
//! of another thread.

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
use vela_log::sorted::PageCache;
use vela_log::wal::WalError;
use vela_object_store::salvage::Losses;
use vela_object_store::{Bucket, Client, Error, object};

use self::cache::Cache;
pub use self::disk::ShardDisk;
pub use self::load::{Recovered, packed};
pub(crate) use self::load::{load_bytes, unpack};
use self::offsets::Offsets;
pub(crate) use self::sweep::{Needed, may_delete};
use self::uploads::Uploads;
use crate::format::{CheckpointRef, File, SegmentRef, StoredCheckpoint};
use crate::node::note;
use crate::tasks::Spawner;

/// Bytes of content in a part of a file; the last one has fewer.
pub const PART_BYTES: u64 = 8 << 20;
/// Parts of one file that are downloaded at once.
const DOWNLOADS_MAX: usize = 4;

type Task<B> = Box<dyn FnOnce(Rc<Files<B>>) -> LocalBoxFuture<'static, ()> + Send>;

/// The way to the [`Files`] of one or more other threads. Whoever sends work bounds how much is under way.
pub struct Lane<B>(Vec<mpsc::UnboundedSender<Task<B>>>);

/// The end of a [`Lane`], for [`Files::serve`].
pub struct LaneEnd<B>(mpsc::UnboundedReceiver<Task<B>>);

impl<B: 'static> Lane<B> {
    /// A lane and its end.
    pub fn new() -> (Self, LaneEnd<B>) {
        let (sender, receiver) = mpsc::unbounded();
        (Self(vec![sender]), LaneEnd(receiver))
    }

    /// Adds the threads of another lane.
    pub fn widen(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub(crate) fn threads(&self) -> usize {
        self.0.len()
    }

    /// Has `work` done on the first thread. It is finished even if this future is dropped.
    pub(crate) fn run<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<Files<B>>) -> F + Send + 'static,
    ) -> impl Future<Output = T> {
        self.run_for(0, work)
    }

    /// The same on the thread whose caches have this shard's files.
    pub(crate) async fn run_for<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        shard: u32,
        work: impl FnOnce(Rc<Files<B>>) -> F + Send + 'static,
    ) -> T {
        let (reply, outcome) = oneshot::channel();
        let task: Task<B> =
            Box::new(|files| Box::pin(async { drop(reply.send(work(files).await)) }));
        // By a hash, since a broker may own just every second shard.
        let index = (shard.wrapping_mul(0x9e37_79b9) as usize * self.0.len()) >> 32;
        // The other thread ends only with the process.
        let _ = self.0.get(index).map(|it| it.unbounded_send(task));
        match outcome.await {
            Ok(output) => output,
            Err(oneshot::Canceled) => std::future::pending().await,
        }
    }
}

/// One thread's access to the files of all shards.
pub struct Files<B> {
    pub(crate) bucket: Client<B>,
    /// Only commands read through it, in place of the cache.
    pub(crate) salvage: vela_object_store::salvage::Reader,
    cache: Cache,
    pages: PageCache,
    offsets: Offsets,
    losses: Losses,
    uploads: Uploads,
    tasks: Spawner,
    /// Why the bucket has failed the last read.
    read_error: RefCell<Option<String>>,
}

impl<B: Bucket + 'static> Files<B> {
    /// With so many bytes of memory for what it has read.
    pub fn new(bucket: B, cache_bytes: usize) -> Rc<Self> {
        Rc::new(Self {
            bucket: Client(bucket),
            salvage: vela_object_store::salvage::Reader::new(cache_bytes),
            cache: Cache::new(cache_bytes),
            pages: PageCache::new(cache_bytes / 8),
            offsets: Offsets::default(),
            losses: Losses::default(),
            uploads: Uploads::default(),
            tasks: Spawner::default(),
            read_error: RefCell::default(),
        })
    }

    pub(crate) fn bucket(&self) -> &Client<B> {
        &self.bucket
    }

    /// Does the work of a lane, until that is dropped.
    pub async fn serve(self: Rc<Self>, lane: LaneEnd<B>) {
        let accept = lane
            .0
            .for_each(async |task| self.tasks.spawn(task(Rc::clone(&self))));
        select(Box::pin(accept), Box::pin(self.tasks.run())).await;
    }

    async fn put_part(
        &self,
        name: &str,
        content: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), Error> {
        let stored = object::encode_pieces(name, content);
        let put = async || self.bucket.0.put_pieces(name, &stored, false).await;
        self.bucket.retry(put).await
    }

    /// A range of a part that begins with a frame; less at the end of the part.
    async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let stored = object::stored_len(range.start)..object::stored_len(range.end);
        let get = async || {
            let bytes = self.bucket.get(name, Some(stored.clone())).await?;
            object::decode(name, range.start / object::FRAME_BYTES, &bytes)
        };
        let outcome = self.bucket.retry(get).await;
        let failure = outcome
            .as_ref()
            .err()
            .filter(|it| matches!(it, Error::Failed(_)));
        note(
            &mut self.read_error.borrow_mut(),
            "read from the bucket",
            failure.map(Error::to_string),
        );
        outcome
    }

    /// The whole of a file that has so many bytes.
    async fn download(&self, shard: u32, file: File, bytes: u64) -> Result<Bytes, WalError> {
        let get = async |part| {
            let (name, len) = (
                file.name(shard, part),
                PART_BYTES.min(bytes - part * PART_BYTES),
            );
            let content = self.get_range(&name, 0..len).await.map_err(log_error)?;
            match content.len() as u64 == len {
                true => Ok(content),
                false => Err(log_error(Error::Damaged(name))),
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

    /// Uploads consecutive committed blocks of a shard, which have no padding, as segments of about `segment_bytes`.
    ///
    /// # Errors
    /// That of a request. Some of the segments may have been stored.
    pub async fn put_segments(
        &self,
        shard: u32,
        first: u64,
        blocks: &[Bytes],
        segment_bytes: u64,
    ) -> Result<Vec<SegmentRef>, Error> {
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
                self.put_part(&File::from(segment).name(shard, part), content)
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

    /// Uploads checkpoint `number` of an epoch.
    ///
    /// # Errors
    /// That of a request.
    pub async fn put_checkpoint(
        &self,
        shard: u32,
        (epoch, number): (u64, u64),
        checkpoint: StoredCheckpoint,
    ) -> Result<CheckpointRef, Error> {
        let content = Bytes::from(checkpoint.encode_to_vec());
        drop(checkpoint);
        let put = async |(part, content): (u64, Vec<Bytes>)| {
            let name = File::Checkpoint(epoch, number).name(shard, part);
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

    /// Deletes files, each of which has at most so many bytes. What stays is left to the next owner's sweep.
    pub(crate) async fn delete(&self, shard: u32, files: &[(File, u64)]) {
        let parts = |&(file, bytes): &(File, u64)| {
            (0..bytes.div_ceil(PART_BYTES)).map(move |part| file.name(shard, part))
        };
        self.delete_objects(shard, files.iter().flat_map(parts).collect())
            .await;
    }

    async fn delete_objects(&self, shard: u32, names: Vec<String>) {
        let delete = async || self.bucket.0.delete(&names).await;
        if !names.is_empty()
            && let Err(error) = self.bucket.retry(delete).await
        {
            tracing::warn!(shard, %error, "{} objects stay in the bucket until the shard moves", names.len());
        }
    }
}

/// The error of a request, as the engine is to see it.
fn log_error(error: Error) -> WalError {
    match error {
        Error::Absent(name) => damage(name, 0, "the bucket has no such object"),
        Error::Damaged(name) => damage(name, 0, "it does not match its checksum"),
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

/// Bytes of a block without its padding.
fn packed_len(header: &BlockHeader) -> usize {
    HEADER_LEN + header.payload_len as usize
}
