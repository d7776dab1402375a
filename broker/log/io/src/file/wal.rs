//! Implements [`Wal`] for the file-based log. The validation, limits and accounting here run on the
//! event loop thread that uses the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;

use super::errors::{wal_error, was_not_tried};
use super::housekeeper::HousekeepingTask;
use super::manifest::{DroppedSegmentRange, LogEpochEndRecord};
use super::reader::BlockReadJob;
use super::segment::{BlockReadTarget, STEP, segment_path};
use super::source::cut_of;
use super::threads::DiskThreadJob;
use super::{FileWal, RetainedWalSegment, SyncMode};
use vela_log::block::{Block, BlockBuilder, BufferPool, PAGE};
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::{
    BlockFileWriteRequest, Checkpoint, DiskSpaceState, OffloadCandidates, Wal, WalError, WalEvent,
    WalSegment,
};

impl Wal for FileWal {
    fn epoch(&self) -> u64 {
        self.shared.epoch
    }

    fn shard(&self) -> u32 {
        self.shared.shard
    }

    fn next_seq(&self) -> u64 {
        self.pending.next_seq()
    }

    fn committed(&self) -> u64 {
        self.pending.committed()
    }

    fn synced(&self) -> u64 {
        match self.shared.options.sync {
            SyncMode::Always => self.pending.committed(),
            _ => self
                .shared
                .synced
                .load(Ordering::Acquire)
                .min(self.pending.committed()),
        }
    }

    fn room(&self) -> usize {
        self.shared
            .options
            .uncommitted_bytes_max
            .saturating_sub(self.pending.bytes())
    }

    fn block_len_max(&self) -> usize {
        self.shared.options.block_len_max()
    }

    fn submit(&mut self, block: Block) -> Result<(), WalError> {
        self.usable()?;
        let (header, len) = (*block.header(), block.bytes().len());
        let stream = (self.shared.shard, self.shared.epoch, self.nonce());
        if (header.shard, header.epoch, header.nonce) != stream {
            return Err(WalError::Fenced);
        }
        match header.seq.cmp(&self.pending.next_seq()) {
            std::cmp::Ordering::Less => return Err(WalError::Exists),
            std::cmp::Ordering::Greater => return Err(WalError::Absent),
            std::cmp::Ordering::Equal => {}
        }
        let max = self.block_len_max();
        if len > max {
            return Err(WalError::TooLarge { bytes: len, max });
        }
        if len > self.room() {
            return Err(WalError::Backpressure);
        }
        if len <= STEP {
            self.shared
                .options
                .neighbours
                .note_short_write(self.shared.shard, Instant::now());
        }
        self.shared.note_submitted(len);
        self.pending.push(block);
        self.place_and_write_blocks();
        Ok(())
    }

    fn poll(&mut self, events: &mut Vec<WalEvent>) {
        self.take_outcomes();
        events.append(&mut self.events);
    }

    fn take_writes(&mut self, writes: &mut Vec<BlockFileWriteRequest>) {
        writes.append(&mut self.handed);
    }

    fn wrote(&mut self, seq: u64, whole: bool) {
        match whole {
            true => self.on_written(seq),
            false => self.write_again(seq),
        }
    }

    fn write_failed(&mut self, seq: u64, error: &std::io::Error) {
        match wal_error("writing a block in", &self.shared.dir, error) {
            fatal if !fatal.is_transient() && !was_not_tried(error) => self.fail(fatal),
            // Retry the block write on a disk thread, which determines whether the error persists.
            _ => self.write_again(seq),
        }
    }

    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError> {
        if self.closed {
            return Err(WalError::Closed);
        }
        if seq > self.pending.committed() {
            return Err(WalError::Absent);
        }
        let known = self.find(seq).ok_or(WalError::Trimmed)?;
        if self.reads >= self.shared.options.reads_max {
            return Err(WalError::Backpressure);
        }
        let page = known.pages.get((seq - known.segment.first_seq) as usize);
        let offset = page.map(|p| u64::from(*p) * PAGE as u64);
        let segment = known.header;
        let cut = cut_of(&self.seals, segment.epoch, seq);
        let block = BlockReadTarget { segment, seq, cut };
        let job = BlockReadJob {
            token,
            block,
            offset,
        };
        self.shared
            .send(DiskThreadJob::Read(Arc::clone(&self.shared), job));
        self.reads += 1;
        Ok(())
    }

    fn space(&self) -> DiskSpaceState {
        self.space
    }

    fn segments(&self) -> Vec<WalSegment> {
        self.segments.iter().map(|k| k.segment.clone()).collect()
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        if self.closed {
            return Err(WalError::Closed);
        }
        let at = self
            .segments
            .iter()
            .position(|k| k.segment.id == id)
            .ok_or(WalError::Absent)?;
        let dropped = self
            .segments
            .get(at)
            .map(|k| &k.segment)
            .ok_or(WalError::Absent)?;
        if dropped.open || dropped.last_seq > self.synced() {
            return Err(WalError::Backpressure);
        }
        let RetainedWalSegment { segment, .. } = self.segments.remove(at);
        self.shared
            .send(DiskThreadJob::Forget(segment_path(&self.shared.dir, id)));
        self.forget(&[ShardFileId::segment(id)]);
        let (first_seq, last_seq) = (segment.first_seq, segment.last_seq);
        self.chore(HousekeepingTask::Drop(DroppedSegmentRange {
            first_id: id,
            last_id: id,
            first_seq,
            last_seq,
        }));
        Ok(())
    }

    fn begin(&mut self, work: BackgroundIoTask) {
        self.begin_work(work);
    }

    fn drop_files(&mut self, files: Vec<ShardFileId>) {
        self.forget(&files);
        self.chore(HousekeepingTask::DropFiles(files));
    }

    fn offloadable(&mut self, files: OffloadCandidates) {
        if let Some(mirror) = &self.shared.options.mirror {
            mirror.set_offloadable(files);
        }
    }

    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError> {
        self.usable()?;
        if upto > self.pending.committed() {
            return Err(WalError::Absent);
        }
        if self.checkpointing {
            return Err(WalError::Backpressure);
        }
        self.checkpointing = true;
        self.chore(HousekeepingTask::Checkpoint {
            token,
            checkpoint: Checkpoint { upto, data },
        });
        Ok(())
    }

    fn close(&mut self) -> Result<(), WalError> {
        if self.closed {
            return Ok(());
        }
        let deadline = self.finish_writes();
        // A log without blocks needs no empty final block to mark a clean close, so do not create a
        // segment for one.
        self.sealed = self.pending.next_seq() == 1;
        if self.failed.is_none() && self.pending.is_empty() && !self.sealed {
            let pool =
                BufferPool::with_nonce(self.shared.epoch, self.nonce(), self.pending.next_seq(), 0);
            let last = BlockBuilder::new(&pool, PAGE).seal(
                self.shared.epoch,
                self.shared.shard,
                self.pending.next_seq(),
                self.synced(),
            );
            self.submit(last)?;
            self.wait(deadline, |w| w.pending.is_empty());
        }
        if self.failed.is_none() && self.pending.is_empty() && !self.sealed {
            self.chore(HousekeepingTask::Seal(LogEpochEndRecord {
                epoch: self.shared.epoch,
                last_seq: self.pending.committed(),
                cut: None,
            }));
            self.wait(deadline, |w| w.sealed);
        }
        if let Some(mirror) = self.shared.options.mirror.as_ref().filter(|_| self.sealed) {
            self.leave_last_snapshot(mirror);
        }
        self.stop(deadline);
        match &self.failed {
            Some(error) => Err(error.clone()),
            None if self.sealed => Ok(()),
            None => Err(WalError::Unavailable(
                "not all data could be written before the log was closed".into(),
            )),
        }
    }
}

impl FileWal {
    /// Excludes `files` from future backup snapshots.
    fn forget(&self, files: &[ShardFileId]) {
        if let Some(mirror) = &self.shared.options.mirror {
            files.iter().for_each(|file| mirror.forget(*file));
        }
    }

    /// Waits until all submitted blocks are committed or the close timeout expires. Returns the
    /// close deadline.
    fn finish_writes(&mut self) -> Instant {
        let deadline = Instant::now() + self.shared.options.close_wait;
        self.reclaim_caller_writes();
        self.wait(deadline, |w| w.pending.is_empty());
        deadline
    }

    /// Stops the log without recording a clean end, and without waiting for blocks that are stalled
    /// on disk space.
    pub(crate) fn abandon(&mut self) {
        self.stop(Instant::now() + self.shared.options.close_wait);
    }
}

impl Drop for FileWal {
    /// Finishes writing the submitted blocks within the close timeout, but does not record a clean
    /// end. The next start finds the end by scanning.
    fn drop(&mut self) {
        if !self.closed {
            let deadline = self.finish_writes();
            self.stop(deadline);
        }
    }
}
