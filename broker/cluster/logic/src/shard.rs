//! The storage state of a shard that this broker owns: its files in the bucket, and the log blocks
//! that so far exist only in the broker's write-ahead journal.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_channel::mpsc;
use vela_base::invariant::{broken, invariant};
use vela_log::ShardState;
use vela_log::block::Block;
use vela_log::sorted::{
    BackgroundIoResult, BackgroundIoTask, NewSortedTableParams, ShardFileId, SortedTableJob,
};
use vela_log::wal::{WalError, WalEvent, WalWaker};
use vela_object_store::ObjectStoreError;

use crate::files::{BucketFileService, BucketShardStorage, LiveShardFileSet, may_delete, unpack};
use crate::format::{BucketFileId, SegmentRef, ShardStorageManifest, StoredCheckpoint};
use crate::host::ClusterNodeEnvironment;
use crate::journal;
use crate::node::ClusterNode;
use crate::tasks::LocalSemaphore;
use crate::wal::{BucketWalNotification, BucketWalRequest};

/// Number of log segments since a shard's last checkpoint at which a new checkpoint is due:
/// `SEGMENTS_MIN` if the checkpoint is small, `SEGMENTS_MAX` regardless of its size. A new owner
/// must read all these log segments.
const SEGMENTS_MIN: usize = 8;
const SEGMENTS_MAX: usize = 64;
/// The cost for a shard's new owner of requesting one log segment from the bucket, expressed as the
/// equivalent number of bytes read.
const REQUEST_BYTES: u64 = 128 << 10;
/// Maximum number of concurrent background sort jobs and table merges per broker, unless the broker
/// has more worker threads than that. Jobs of further shards wait.
const SORTS_MAX: usize = 4;
const MERGES_MAX: usize = 2;
/// The size of a sorted table's data file, as a multiple of the log segment size.
const SORTED_SEGMENTS: u64 = 4;

struct OwnedTopicShardState {
    manifest: ShardStorageManifest,
    /// All log segments of the shard that have not been dropped, oldest first.
    segments: Arc<Vec<SegmentRef>>,
    /// The sizes in bytes of the files of sorted tables, and of the catalog files that store idle
    /// topics.
    sizes: Arc<BTreeMap<ShardFileId, u64>>,
    /// The log segments that were unreferenced when the shard was loaded. A previous owner may
    /// already have deleted them.
    unused: BTreeSet<u64>,
    /// The ids of the sorted tables that running sort and merge jobs are writing.
    jobs: Vec<u64>,
    /// The committed log blocks that are not yet uploaded as log segments. The `JournalWriter`
    /// accounts for and limits their memory.
    pending: VecDeque<Bytes>,
    /// The sequence number of the last log block whose commit has been reported to the shard's
    /// `BucketWal`.
    reported: u64,
    submitted: u64,
    checkpoints: u64,
    wake: Option<WalWaker>,
}

impl OwnedTopicShardState {
    fn committed(&self) -> u64 {
        self.manifest.last + self.pending.len() as u64
    }

    /// Returns whether a committed log block is still in memory or in one of the shard's log
    /// segments.
    fn has_block(&self, seq: u64) -> bool {
        let index = self.segments.partition_point(|it| it.last < seq);
        seq > self.manifest.last || self.segments.get(index).is_some_and(|it| it.first <= seq)
    }
}

fn unused_segments(segments: &[SegmentRef], state: &ShardState) -> BTreeSet<u64> {
    let mut unused = BTreeSet::from_iter(segments.iter().map(|it| it.first));
    let in_memory = state.unsorted_blocks();
    for seq in in_memory.chain(state.tables.files().filter_map(ShardFileId::as_segment)) {
        if let Some(segment) = segments.get(segments.partition_point(|it| it.last < seq)) {
            unused.remove(&segment.first);
        }
    }
    unused
}

pub(crate) struct OwnedTopicShard {
    pub(crate) number: u32,
    state: RefCell<OwnedTopicShardState>,
    notices: mpsc::UnboundedSender<BucketWalNotification>,
    uploads: LocalSemaphore,
    /// Whether the shard's log is closed.
    closed: Arc<AtomicBool>,
    /// Bytes of log blocks committed since the shard's write rate was last measured.
    pub(crate) written: Cell<u64>,
}

impl OwnedTopicShard {
    pub(crate) fn new(
        found: &LiveShardFileSet,
        loaded: &ShardState,
        notices: mpsc::UnboundedSender<BucketWalNotification>,
    ) -> Self {
        let manifest = found.manifest.clone();
        Self {
            number: manifest.shard,
            state: RefCell::new(OwnedTopicShardState {
                segments: Arc::clone(&found.segments),
                sizes: Arc::clone(&found.sizes),
                unused: unused_segments(&found.segments, loaded),
                jobs: Vec::new(),
                pending: VecDeque::new(),
                reported: manifest.last,
                submitted: manifest.last,
                checkpoints: 0,
                wake: None,
                manifest,
            }),
            notices,
            uploads: LocalSemaphore::default(),
            closed: Arc::default(),
            written: Cell::new(0),
        }
    }

    pub(crate) fn manifest(&self) -> ShardStorageManifest {
        self.state.borrow().manifest.clone()
    }

    /// Returns a snapshot of the files that the shard needs. Returns `None` once the shard is
    /// closed, because the manifest that is handed over may lack later changes.
    pub(crate) fn needed(&self) -> Option<LiveShardFileSet> {
        let state = self.state.borrow();
        (!self.is_closed()).then(|| LiveShardFileSet {
            manifest: state.manifest.clone(),
            segments: Arc::clone(&state.segments),
            sizes: Arc::clone(&state.sizes),
            jobs: state.jobs.clone(),
        })
    }

    /// Returns whether the shard currently needs `file` to exist in the bucket.
    pub(crate) fn needs(&self, file: BucketFileId) -> bool {
        let state = self.state.borrow();
        let is_read = match file {
            BucketFileId::Segment(first, _) => {
                state.has_block(first) && !state.unused.contains(&first)
            }
            BucketFileId::Table(id) => state.sizes.contains_key(&id),
            BucketFileId::Checkpoint(..) => false,
        };
        !self.is_closed() && (is_read || state.manifest.files().any(|(it, _)| it == file))
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Returns whether all log blocks that the shard has submitted are committed.
    pub(crate) fn is_quiet(&self) -> bool {
        let state = self.state.borrow();
        state.committed() == state.submitted
    }

    /// Records that the shard's next log block has been committed to the broker's write-ahead
    /// journal.
    pub(crate) fn commit(&self, block: Bytes) {
        self.written.update(|written| written + block.len() as u64);
        self.state.borrow_mut().pending.push_back(block);
    }

    pub(crate) fn report_commits(&self) {
        let upto = self.state.borrow().committed();
        if std::mem::replace(&mut self.state.borrow_mut().reported, upto) < upto {
            self.report(WalEvent::Committed { upto });
        }
    }

    pub(crate) fn report(&self, event: WalEvent) {
        self.notify(BucketWalNotification::Event(event));
    }

    fn notify(&self, notice: BucketWalNotification) {
        // Sending fails only if the log was dropped, in which case the notice is not needed.
        if self.notices.unbounded_send(notice).is_ok()
            && let Some(wake) = &self.state.borrow().wake
        {
            wake();
        }
    }

    pub(crate) fn ask_for_checkpoint_if_due(&self) {
        if is_checkpoint_due(&self.state.borrow().manifest) {
            self.ask_for_checkpoint();
        }
    }

    /// Asks the engine to write a checkpoint from memory, unless a checkpoint is already in
    /// progress.
    pub(crate) fn ask_for_checkpoint(&self) {
        self.report(WalEvent::CheckpointDue);
    }

    /// Returns a closure that gives another thread read access to the shard's current files.
    fn disk<B: vela_object_store::Bucket + 'static>(
        &self,
    ) -> impl FnOnce(Rc<BucketFileService<B>>) -> BucketShardStorage<B> + Send + use<B> {
        let (state, number, closed) = (self.state.borrow(), self.number, Arc::clone(&self.closed));
        let (segments, sizes) = (Arc::clone(&state.segments), Arc::clone(&state.sizes));
        move |files| {
            let mut disk = BucketShardStorage::new(files, number, segments, sizes).salvaging();
            disk.abandoned = closed;
            disk
        }
    }
}

/// Returns whether replaying the log segments since the shard's last checkpoint would cost a new
/// owner more than reading a checkpoint.
fn is_checkpoint_due(manifest: &ShardStorageManifest) -> bool {
    let segments = &manifest.segments;
    let replayed: u64 = segments.iter().map(|it| it.bytes + REQUEST_BYTES).sum();
    let is_outweighed = manifest.checkpoint.is_none_or(|it| it.bytes <= replayed);
    segments.len() >= SEGMENTS_MAX || (segments.len() >= SEGMENTS_MIN && is_outweighed)
}

/// Executes a request from the log of shard `number`.
pub(crate) fn call<H: ClusterNodeEnvironment>(
    node: &Rc<ClusterNode<H>>,
    number: u32,
    call: BucketWalRequest,
) {
    let Some(shard) = node.shards.borrow().get(&number).cloned() else {
        return broken!(
            "the log of shard {number} is used, and this broker does not have the shard"
        );
    };
    match call {
        BucketWalRequest::Write(block) => write(node, shard, block),
        BucketWalRequest::Read { token, seq } => node.spawn(|node| read(node, shard, token, seq)),
        BucketWalRequest::Work(
            work @ (BackgroundIoTask::Read(_)
            | BackgroundIoTask::Ranges(_)
            | BackgroundIoTask::Load(_)),
        ) => node.spawn(async move |node| {
            let disk = shard.disk();
            let done = node
                .reads
                .run_for(number, |files| {
                    disk(files).run(work, NewSortedTableParams::default())
                })
                .await;
            shard.report(WalEvent::Done(Box::new(done)));
        }),
        BucketWalRequest::Work(job) => node.spawn(async move |node| {
            let (limit, most) = match job {
                BackgroundIoTask::Job(SortedTableJob::Sort(_), _) => (&node.sorts, SORTS_MAX),
                _ => (&node.merges, MERGES_MAX),
            };
            let most = most.max(node.writes.threads());
            limit.run(most, run_job(&node, &shard, job)).await;
        }),
        BucketWalRequest::Checkpoint { token, data } => node.spawn(async move |node| {
            let result = put_checkpoint(&node, &shard, data)
                .await
                .map_err(bucket_error);
            shard.report(WalEvent::Checkpoint { token, result });
        }),
        BucketWalRequest::DropSegment(id) => drop_segment(&shard, id),
        BucketWalRequest::DropFiles(files) => drop_files(&shard, files),
        BucketWalRequest::ReserveLedgers(mark) => {
            shard.state.borrow_mut().manifest.ledger_mark = mark;
            node.journal.note_manifests([number]);
        }
        BucketWalRequest::SetWaker(wake) => {
            wake();
            shard.state.borrow_mut().wake = Some(wake);
        }
        BucketWalRequest::Close => {
            shard.closed.store(true, Ordering::Relaxed);
            node.changed.notify();
        }
    }
}

/// Removes the log segment that begins with block `id` from a shard. Its objects are kept for the
/// restore points, and the leader deletes them later.
fn drop_segment(shard: &OwnedTopicShard, id: u64) {
    let mut state = shard.state.borrow_mut();
    if let Ok(index) = state
        .segments
        .binary_search_by_key(&id, |segment| segment.first)
    {
        let segment = Arc::make_mut(&mut state.segments).remove(index);
        check_unneeded(&state, segment.into());
    }
}

/// Removes files of sorted tables from a shard. The leader deletes their objects later.
fn drop_files(shard: &OwnedTopicShard, files: Vec<ShardFileId>) {
    let mut state = shard.state.borrow_mut();
    for file in files {
        if Arc::make_mut(&mut state.sizes).remove(&file).is_some() {
            check_unneeded(&state, BucketFileId::Table(file));
        }
    }
}

/// Reports a broken invariant if the shard's manifest still needs a file that was dropped.
fn check_unneeded(state: &OwnedTopicShardState, file: BucketFileId) {
    may_delete(&state.manifest, file);
}

/// Appends a log block to the broker's write-ahead journal. It must be the shard's next block,
/// because commits are reported by counting, and a takeover finds blocks by ownership epoch and
/// sequence number.
fn write<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    shard: Rc<OwnedTopicShard>,
    block: Block,
) {
    let (mut state, header) = (shard.state.borrow_mut(), block.header());
    let found = (header.shard, header.epoch, header.seq);
    let next = (shard.number, state.manifest.epoch, state.submitted + 1);
    if !invariant!(
        found == next,
        "the journal gets the shard, epoch and block {found:?}, not {next:?}"
    ) {
        return journal::give_up(node);
    }
    state.submitted += 1;
    drop(state);
    node.journal.append(shard, block);
    node.journal.report_journal_full(node);
}

fn bucket_error(error: ObjectStoreError) -> WalError {
    WalError::Bucket(format!("an answer: {error}"))
}

async fn read<H: ClusterNodeEnvironment>(
    node: Rc<ClusterNode<H>>,
    shard: Rc<OwnedTopicShard>,
    token: u64,
    seq: u64,
) {
    let pending = {
        let state = shard.state.borrow();
        let index = seq.checked_sub(state.manifest.last + 1);
        index.and_then(|index| state.pending.get(index as usize).cloned())
    };
    let disk = shard.disk();
    let read = async move |files| match pending {
        Some(block) => unpack(&block)
            .map_err(|error| WalError::Unavailable(format!("block {seq} in memory: {error}"))),
        None => disk(files).block(seq).await,
    };
    let mut result = node.reads.run_for(shard.number, read).await;
    // A log segment that was deleted while it was being read is not damaged.
    if matches!(result, Err(WalError::Corrupt { .. })) && !shard.state.borrow().has_block(seq) {
        result = Err(WalError::Trimmed);
    }
    shard.report(WalEvent::Read { token, seq, result });
}

/// Uploads the shard's committed log blocks that exist only in the write-ahead journal as log
/// segments. The shard's in-memory manifest then includes them, but is not committed yet.
pub(crate) async fn upload<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    shard: &OwnedTopicShard,
) -> Result<(), ObjectStoreError> {
    let upload = async {
        let (number, segment_bytes) = (shard.number, node.config.segment_bytes);
        let (first, blocks) = {
            let state = shard.state.borrow();
            (
                state.manifest.last + 1,
                Vec::from_iter(state.pending.iter().cloned()),
            )
        };
        let count = blocks.len();
        if count == 0 {
            return Ok(());
        }
        let namespaces = shard.state.borrow().manifest.namespaces.clone();
        let put = async move |files: Rc<BucketFileService<_>>| {
            let segments = files
                .put_segments(number, first, &blocks, segment_bytes)
                .await?;
            Ok::<_, ObjectStoreError>((
                segments,
                namespaces.and_then(|it| it.after(first, &blocks)),
            ))
        };
        let (segments, namespaces) = node.writes.run_for(number, put).await?;
        let mut state = shard.state.borrow_mut();
        state.pending.drain(..count);
        state.manifest.last += count as u64;
        state.manifest.namespaces = namespaces;
        state.manifest.segments.extend(&segments);
        Arc::make_mut(&mut state.segments).extend(segments);
        drop(state);
        shard.ask_for_checkpoint_if_due();
        Ok(())
    };
    shard.uploads.run(1, upload).await
}

/// Uploads a checkpoint. Returns only after the manifest that references the checkpoint is
/// committed, because the engine then deletes the data that the checkpoint covers.
async fn put_checkpoint<H: ClusterNodeEnvironment>(
    node: &Rc<ClusterNode<H>>,
    shard: &OwnedTopicShard,
    data: Bytes,
) -> Result<(), ObjectStoreError> {
    // A block that is committed during the upload can free a log segment. The manifest ends before
    // that block, so a restore point, which has no journal, still needs the segment.
    let (mut segments, uploaded) = {
        let state = shard.state.borrow();
        (state.segments.to_vec(), state.manifest.last)
    };
    upload(node, shard).await?;
    let (number, name, last) = {
        let mut state = shard.state.borrow_mut();
        state.checkpoints += 1;
        segments.extend(state.segments.iter().filter(|it| it.first > uploaded));
        let name = (state.manifest.epoch, state.checkpoints);
        (shard.number, name, state.manifest.last)
    };
    let checkpoint = StoredCheckpoint { segments, data };
    let put = async move |files: Rc<BucketFileService<_>>| {
        files.put_checkpoint(number, name, checkpoint).await
    };
    let stored = node.writes.run_for(number, put).await?;
    // The manifest of a shard that is being handed over must not change. The next owner deletes the
    // orphaned checkpoint.
    if shard.is_closed() {
        return Ok(());
    }
    let replaced = {
        let manifest = &mut shard.state.borrow_mut().manifest;
        manifest.segments.retain(|segment| segment.first > last);
        manifest.checkpoint.replace(stored)
    };
    node.journal.commit_manifests([number]).await;
    if let Some(replaced) = replaced {
        check_unneeded(&shard.state.borrow(), replaced.into());
    }
    let segments = shard
        .state
        .borrow()
        .segments
        .iter()
        .map(SegmentRef::segment)
        .collect();
    shard.notify(BucketWalNotification::Segments(segments));
    Ok(())
}

/// Runs a background job that sorts entries into a sorted table or merges sorted tables. The job
/// starts only after the write-ahead journal has committed the new table's id, so that no later
/// owner reuses the id, and the log segments that the table may reference.
async fn run_job<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    shard: &OwnedTopicShard,
    job: BackgroundIoTask,
) {
    if matches!(job, BackgroundIoTask::Job(SortedTableJob::Sort(_), _))
        && let Err(error) = upload(node, shard).await
    {
        return shard.report(WalEvent::Done(Box::new(job.fail(bucket_error(error)))));
    }
    let table = {
        let manifest = &mut shard.state.borrow_mut().manifest;
        manifest.last_table += 1;
        manifest.last_table
    };
    shard.state.borrow_mut().jobs.push(table);
    let disk = shard.disk();
    if !shard.is_closed() {
        node.journal.commit_manifests([shard.number]).await;
    }
    // Skip the sort or merge job, because the manifest that was handed to the shard's next owner
    // may lack the id of the job's sorted table.
    if shard.is_closed() {
        return;
    }
    let (salt, file_bytes) = (
        node.config.salt,
        SORTED_SEGMENTS * node.config.segment_bytes,
    );
    let output = NewSortedTableParams {
        table,
        salt,
        file_bytes,
    };
    let done = node
        .writes
        .run_for(shard.number, move |files| disk(files).run(job, output))
        .await;
    shard.state.borrow_mut().jobs.retain(|it| *it != table);
    if let BackgroundIoResult::Sorted(Ok(report)) | BackgroundIoResult::Merged(Ok(report)) = &done {
        let tables = report
            .changes
            .iter()
            .filter_map(|change| change.added.as_deref());
        Arc::make_mut(&mut shard.state.borrow_mut().sizes).extend(
            tables
                .flat_map(BucketShardStorage::<H::Bucket>::sizes_of)
                .chain(report.catalog_file()),
        );
    }
    shard.report(WalEvent::Done(Box::new(done)));
}

#[cfg(test)]
mod tests {
    use super::is_checkpoint_due;
    use crate::format::{CheckpointRef, SegmentRef, ShardStorageManifest};

    fn segments_between(checkpoint_bytes: u64, bytes: u64) -> usize {
        let checkpoint = Some(CheckpointRef {
            bytes: checkpoint_bytes,
            ..CheckpointRef::default()
        });
        let mut manifest = ShardStorageManifest {
            checkpoint,
            ..ShardStorageManifest::default()
        };
        while !is_checkpoint_due(&manifest) {
            manifest.segments.push(SegmentRef {
                bytes,
                ..SegmentRef::default()
            });
        }
        manifest.segments.len()
    }

    #[test]
    fn a_large_checkpoint_waits_for_segments_of_its_size() {
        assert_eq!(segments_between(1 << 20, 100), 8);
        assert_eq!(segments_between(32 << 20, 4 << 20), 8);
        assert_eq!(segments_between(32 << 20, 1 << 20), 29);
        assert_eq!(segments_between(32 << 20, 100), 64);
    }
}
