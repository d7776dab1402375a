//! The housekeeper of a log, which performs all file maintenance other than reading and writing
//! blocks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::checkpoints::CheckpointFiles;
use super::errors::{is_disk_failure, is_full, wal_error};
use super::manifest::{DroppedSegmentRange, LogEpochEndRecord, LogManifest};
use super::segment::put_in_service;
use super::shared::{DiskIoCompletion, FileWalSharedState};
use super::spares::{RETRY, SpareSegmentPool, WalPreallocationLevel};
use super::threads::DiskThreadJob;
use super::{DiskOperation, SyncMode, stub};
use vela_log::sorted::ShardFileId;
use vela_log::wal::Checkpoint;

/// A request to open the log's next segment.
#[derive(Copy, Clone, Debug)]
pub(super) struct OpenSegmentRequest {
    pub(super) id: u64,
    pub(super) first_seq: u64,
    /// Size of the segment's first block, in bytes.
    pub(super) block_len: u64,
}

/// A file maintenance request for the log's housekeeper.
#[derive(Debug)]
pub(super) enum HousekeepingTask {
    Drop(DroppedSegmentRange),
    /// Remove the index files and sorted data files of sorted tables that are no longer needed.
    DropFiles(Vec<ShardFileId>),
    /// Replace an uploaded file with a stub that points to its objects in the bucket.
    Offload(ShardFileId),
    Checkpoint {
        token: u64,
        checkpoint: Checkpoint,
    },
    Seal(LogEpochEndRecord),
    /// Sync the log's committed blocks to disk.
    Sync,
    /// The log has become busy: keep a spare segment file ready from now on.
    KeepSpare,
    /// A write failed for lack of disk space or another resource: send [`DiskIoCompletion::Retry`] after
    /// a delay.
    RetryLater,
}

pub(super) struct LogFileHousekeeper {
    shared: Arc<FileWalSharedState>,
    manifest: LogManifest,
    spares: SpareSegmentPool,
    checkpoints: CheckpointFiles,
    /// A pending request for the next log segment file, which could not be opened yet.
    waiting: Option<OpenSegmentRequest>,
    /// Id and size of the newest log segment, until they are recorded in the shard's manifest file.
    opened: Option<(u64, u64)>,
    /// The number of the newest segment's first block.
    newest_seq: u64,
    retry_at: Option<Instant>,
    /// Dropped log segments that the shard's manifest file does not list as dropped yet.
    to_drop: Vec<DroppedSegmentRange>,
    /// Files that the log no longer needs, but whose deletion waits until the backup has read them.
    pinned: Vec<ShardFileId>,
    /// Whether a failure to write the shard's manifest file, or to copy the checkpoint before that,
    /// has already been logged.
    manifest_failed: bool,
    /// Whether a failure to write the stub (the local placeholder) of an offloaded file has already
    /// been logged.
    offload_failed: bool,
}

impl LogFileHousekeeper {
    pub(super) fn new(
        shared: Arc<FileWalSharedState>,
        manifest: LogManifest,
        spares: SpareSegmentPool,
        checkpoints: CheckpointFiles,
    ) -> Self {
        Self {
            shared,
            manifest,
            spares,
            checkpoints,
            waiting: None,
            opened: None,
            newest_seq: 0,
            retry_at: None,
            to_drop: Vec::new(),
            pinned: Vec::new(),
            manifest_failed: false,
            offload_failed: false,
        }
    }

    /// Runs one housekeeping step: the given requests or, if there are none, background
    /// maintenance. Returns when the next step is due. Files still awaiting removal when the log
    /// stops are removed at the next start.
    pub(super) fn work(&mut self, chores: Vec<HousekeepingTask>) -> Option<Instant> {
        let idle = chores.is_empty();
        let retry = self.retry_at.take_if(|at| *at <= Instant::now()).is_some();
        let drops = matches!(chores.first(), Some(HousekeepingTask::Drop(_)));
        chores.into_iter().for_each(|chore| self.do_chore(chore));
        if drops || retry {
            self.drop_segments();
        }
        if retry {
            let pinned = std::mem::take(&mut self.pinned);
            self.discard(pinned);
            self.shared.report(DiskIoCompletion::Retry);
            self.open_waiting();
        }
        if !idle {
            return Some(Instant::now());
        }
        self.record_opened();
        if self.shared.stopping() {
            return None;
        }
        let due = self.spares.maintain(self.waiting.is_none());
        due.into_iter().chain(self.retry_at).min()
    }

    fn do_chore(&mut self, chore: HousekeepingTask) {
        match chore {
            HousekeepingTask::Drop(hole) => {
                self.manifest.drop_segments(hole);
                self.to_drop.push(hole);
            }
            HousekeepingTask::DropFiles(files) => self.discard(files),
            HousekeepingTask::Offload(file) => self.offload(file),
            HousekeepingTask::Sync => {
                // `sync_dirty` reports any failure to the log itself.
                let _ = self.shared.sync_dirty();
            }
            HousekeepingTask::Checkpoint { token, checkpoint } => {
                // Sync the covered blocks first, because recovery treats a checkpoint that is ahead
                // of the log as data loss.
                let result = self.shared.sync_dirty().and_then(|()| {
                    let stored = self.store_checkpoint(&checkpoint);
                    stored.map_err(|e| self.shared.classify("writing a checkpoint in", &e))
                });
                self.shared
                    .report(DiskIoCompletion::Checkpoint { token, result });
            }
            HousekeepingTask::Seal(seal) => {
                let result = self.shared.sync_dirty().and_then(|()| {
                    self.manifest.seal(seal);
                    let stored = self.store_manifest();
                    stored.map_err(|e| wal_error("sealing the shard in", &self.shared.dir, &e))
                });
                self.shared.report(DiskIoCompletion::Sealed { result });
            }
            HousekeepingTask::KeepSpare => self.spares.raise_demand(WalPreallocationLevel::Busy),
            HousekeepingTask::RetryLater => {
                self.retry_at = Some(Instant::now() + RETRY);
                self.spares.make_room();
            }
        }
    }

    fn retry_later(&mut self) {
        self.retry_at.get_or_insert(Instant::now() + RETRY);
    }

    fn store_checkpoint(&mut self, checkpoint: &Checkpoint) -> io::Result<()> {
        let shared = &self.shared;
        let write = |checkpoints: &mut CheckpointFiles| {
            shared.inject_fault(DiskOperation::Checkpoint)?;
            checkpoints.store(checkpoint, &|file| shared.flush(file))
        };
        match self.spares.with_reserve(|| write(&mut self.checkpoints)) {
            // The disk is full, and a large checkpoint may exceed the space set aside for this
            // case. Removing the older checkpoint frees about as much space as the new one needs.
            Err(e) if is_full(&e) => match self.checkpoints.make_room() {
                Ok(true) => write(&mut self.checkpoints),
                Err(worse) if is_disk_failure(&worse) => Err(worse),
                Ok(false) | Err(_) => Err(e),
            },
            other => other,
        }
    }

    fn store_manifest(&mut self) -> io::Result<()> {
        let shared = &self.shared;
        self.spares.with_reserve(|| {
            shared.inject_fault(DiskOperation::Manifest)?;
            self.manifest
                .store_with(&shared.dir, &|file| shared.flush(file))
        })
    }

    /// Opens the next segment and reports the result to the log. After a transient error, retries
    /// every second.
    pub(super) fn open(&mut self, next: OpenSegmentRequest) {
        let shared = &self.shared;
        let header = shared.segment_header(next.id, next.first_seq);
        let dsync = shared.options.sync == SyncMode::Always;
        // Without synced writes, the page cache accepts data faster than the disk. Sync here so
        // that send receipts are at most two segments ahead of the disk.
        if !dsync
            && shared.synced.load(Ordering::Acquire) + 1 < self.newest_seq
            && let Err(error) = shared.sync_dirty()
        {
            return shared.report(DiskIoCompletion::OpenFailed { error });
        }
        let opened = self.spares.take(next.block_len).and_then(|(path, len)| {
            let put = || put_in_service(&shared.dir, &path, &header, dsync);
            let file = shared
                .inject_fault(DiskOperation::UseSegment)
                .and_then(|()| shared.flushing(put));
            file.map(|file| (Arc::new(file), len))
                .inspect_err(|_| self.spares.give_back(path, len))
        });
        match opened {
            Ok((file, len)) => {
                let id = next.id;
                shared.report(DiskIoCompletion::Opened { id, len, file });
                self.spares.opened(next.first_seq, len);
                (self.opened, self.newest_seq) = (Some((id, len)), next.first_seq);
            }
            Err(e) => {
                let error = wal_error("making a segment in", &shared.dir, &e);
                if error.is_transient() {
                    self.waiting = Some(next);
                    self.retry_later();
                }
                self.shared.report(DiskIoCompletion::OpenFailed { error });
            }
        }
    }

    fn open_waiting(&mut self) {
        if let Some(next) = self.waiting.take() {
            self.open(next);
        }
    }

    /// Records the newly opened log segment in the shard's manifest file. No send receipt depends
    /// on this write, so it does not use the space set aside for a full disk.
    fn record_opened(&mut self) {
        let Some((id, len)) = self.opened.take() else {
            return;
        };
        self.manifest.opened = Some((id, len));
        let shared = &self.shared;
        // Only `drop_segments` may write the manifest file while log segments await deletion.
        if self.to_drop.is_empty()
            && let Err(e) = self
                .manifest
                .store_with(&shared.dir, &|file| shared.flush(file))
        {
            let error = shared.classify("writing the manifest in", &e);
            tracing::debug!(shard = shared.shard, "it lacks segment {id}: {error}");
        }
    }

    /// Deletes or recycles the log segments that are queued for dropping. Writes the shard's
    /// manifest file first, so that after a crash a leftover file is recognized as dropped.
    fn drop_segments(&mut self) {
        // First sync the records that made the segments obsolete, such as copies of their entries.
        // `sync_dirty` reports any failure to the log.
        if self.to_drop.is_empty() || self.shared.sync_dirty().is_err() {
            return;
        }
        let upto = self.manifest.dropped_upto();
        if let Err(e) = self
            .checkpoints
            .prepare_drop(upto, &|file| self.shared.flush(file))
        {
            let error = self.shared.classify("copying the checkpoint in", &e);
            if !std::mem::replace(&mut self.manifest_failed, true) {
                tracing::warn!(shard = self.shared.shard, "{error}");
            }
            if !error.is_transient() {
                // The older checkpoint may be the only intact one, and needs the log segments to be
                // dropped.
                return self.retry_later();
            }
        }
        if let Err(e) = self.store_manifest() {
            let error = self.shared.classify("writing the manifest in", &e);
            if !std::mem::replace(&mut self.manifest_failed, true) {
                tracing::warn!(
                    shard = self.shared.shard,
                    "cannot delete dropped log segments yet: {error}"
                );
            }
            return self.retry_later();
        }
        self.manifest_failed = false;
        let holes = self.to_drop.drain(..);
        let ids = holes.flat_map(|hole| hole.first_id..=hole.last_id);
        let segments = ids.map(ShardFileId::segment).collect();
        self.discard(segments);
        self.open_waiting();
    }

    /// Deletes files that are no longer needed. For an offloaded file this deletes its local
    /// placeholder (stub). Deletion is deferred while the backup is reading the file.
    fn discard(&mut self, mut files: Vec<ShardFileId>) {
        if let Some(mirror) = &self.shared.options.mirror {
            (self.pinned).extend(files.extract_if(.., |file| mirror.is_pinned(*file)));
            files.retain(|file| !stub::remove(&self.shared.dir, *file));
        }
        if !self.pinned.is_empty() {
            self.retry_later();
        }
        self.spares.discard(&files);
    }

    fn offload(&mut self, file: ShardFileId) {
        let shared = Arc::clone(&self.shared);
        let Some((mirror, stub)) =
            (shared.options.mirror.as_ref()).and_then(|it| Some((it, it.stub_of(file)?)))
        else {
            return;
        };
        let flush = |open: &std::fs::File| shared.flush(open);
        // Before removing an offloaded segment's local file, sync the log records that made its
        // blocks obsolete, and ensure that no checkpoint needs those blocks.
        let stored = shared.sync_dirty().and_then(|()| {
            let last_block = file.as_segment().map_or(0, |_| stub.version);
            let write = || stub::write(&shared.dir, &stub, &flush);
            (self.checkpoints.prepare_drop(last_block, &flush))
                .or_else(|e| if is_full(&e) { Ok(()) } else { Err(e) })
                .and_then(|()| self.spares.with_reserve(write))
                .map_err(|e| shared.classify("offloading a file of", &e))
        });
        match stored {
            Ok(()) => mirror.has_stub(stub),
            Err(_) => mirror.keep(&stub),
        }
        let is_new = !std::mem::replace(&mut self.offload_failed, stored.is_err());
        match stored {
            Ok(()) => {
                shared.send(DiskThreadJob::Forget(shared.dir.join(file.to_string())));
                self.spares.discard(&[file]);
                // Remove the file immediately, because the free space determines whether the next
                // file is offloaded.
                self.spares.finish_removals();
            }
            Err(error) if is_new => tracing::warn!(
                shard = shared.shard,
                "cannot offload {file} yet, so it stays on the disk: {error}"
            ),
            Err(_) => {}
        }
    }
}
