//! Manages the disk space that a log holds besides its segments: spare (preallocated) segment
//! files, the reserve file that sets space aside for a full disk, and files queued for removal.
//!
//! A log takes more space as its usage grows; see [`WalPreallocationLevel`]. A new spare is allocated in
//! full and then zeroed in slices, so it can become a segment at any time.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::errors::is_full;
use super::need::{SPARES_MIN, SpareSegmentDemandEstimator};
use super::recover::{reserve_path, spare_path};
use super::removal::FileRemovalQueue;
use super::segment::{SEGMENT_HEADER_LEN, allocate, segment_path, write_zeros};
use super::shared::{DiskIoCompletion, FileWalSharedState};
use super::streaming::LargeBlockWorkloadDetector;
use super::zeroing::SegmentZeroFillThrottle;
use super::{DiskOperation, SyncMode};
use vela_log::sorted::ShardFileId;
use vela_log::wal::DiskSpaceState;

/// Interval for retrying on a full disk, and for checking the spare segments while any of them may
/// need to change.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// Size in bytes of the reserve file, which holds space for checkpoints, the manifest and short
/// segments when other programs fill the disk.
const RESERVE: u64 = 8 << 20;
/// Disk space in bytes that a log without blocks sets aside for a full disk: enough for the shard's
/// manifest file, which every start writes.
const RESERVE_UNWRITTEN: u64 = 16 << 10;
/// On a full disk, the log continues in short segment files, each about `1 / SHORT_SHARE` of the
/// space set aside in [`RESERVE`]. The rest is needed for the next segment and a checkpoint, before
/// a short segment can be deleted.
const SHORT_SHARE: u64 = 4;
/// Size in bytes of the first segment created after the log is opened (the starter segment), if no
/// spare segment file exists.
const STARTER: u64 = 4 << 20;
/// The log counts as busy, and prepares a full-size spare segment, after writing this many bytes to
/// a segment. The rest of the small first segment leaves time to zero that spare.
pub(super) const BUSY_AFTER: u64 = STARTER / 8;

/// A log's usage level, which determines how much disk space it preallocates. The level never
/// decreases while the log is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WalPreallocationLevel {
    /// No block was ever written. The log sets only a minimal amount of space aside for a full
    /// disk.
    Unwritten,
    /// The log sets the full [`RESERVE`] aside for a full disk, and begins with a small segment
    /// file each time it is opened.
    Light,
    /// As for `Light`, and the log also keeps a full-size spare segment file ready.
    Busy,
}

pub(super) struct SpareSegmentPool {
    shared: Arc<FileWalSharedState>,
    demand: WalPreallocationLevel,
    /// Spare segment files that are ready for use, newest last.
    ready: Vec<PathBuf>,
    /// The spare segment file that is allocated but not yet filled with zeros, and the offset at
    /// which zeroing continues.
    unzeroed: Option<(PathBuf, u64)>,
    zeroing: SegmentZeroFillThrottle,
    streaming: LargeBlockWorkloadDetector,
    need: SpareSegmentDemandEstimator,
    removals: FileRemovalQueue,
    /// The number used in the most recent spare file name.
    last_name: u64,
    /// The last reported disk space state. Never `Full`, because only the `FileWal` knows whether
    /// blocks are waiting for space.
    space: DiskSpaceState,
    /// Whether the last attempt to create a spare segment failed and the failure has been logged.
    failed: bool,
}

impl SpareSegmentPool {
    pub(super) fn new(
        shared: Arc<FileWalSharedState>,
        ready: Vec<PathBuf>,
        demand: WalPreallocationLevel,
    ) -> Self {
        Self {
            demand,
            // Initialize the estimated demand for spare segments from the existing ones, which the
            // log chose to keep when it was last open.
            need: SpareSegmentDemandEstimator::new(
                ready.len(),
                Instant::now(),
                shared.options.spares_half_life,
            ),
            ready,
            unzeroed: None,
            zeroing: SegmentZeroFillThrottle::default(),
            streaming: LargeBlockWorkloadDetector::new(shared.options.streaming_within),
            removals: FileRemovalQueue::default(),
            last_name: 0,
            space: DiskSpaceState::Ok,
            failed: false,
            shared,
        }
    }

    pub(super) fn raise_demand(&mut self, demand: WalPreallocationLevel) {
        self.demand = self.demand.max(demand);
    }

    /// Performs a bounded amount of work to create, zero or remove spare segment files. If
    /// `prepare` is false, only removes files. Returns when to call again, or `None` if only a new
    /// file maintenance request can create more work.
    pub(super) fn maintain(&mut self, prepare: bool) -> Option<Instant> {
        let settled = !prepare || self.make_reserve() & self.prepare_spare();
        let zeroing = prepare && self.zero_slice();
        if self.ready.len() > SPARES_MIN {
            self.shed(self.worth_keeping());
        }
        if let Some(due) = self.removals.due(&self.shared) {
            // When disk space is low, delete the queued files immediately, because another shard
            // may be about to run out.
            if self.space != DiskSpaceState::Ok
                || self.shared.free_bytes() < self.shared.segment_len
            {
                self.removals.finish();
            } else if due <= Instant::now() {
                self.removals.step(&self.shared);
            }
        }
        let (now, removal) = (Instant::now(), self.removals.due(&self.shared));
        let quiet = settled && self.unzeroed.is_none() && self.ready.len() <= SPARES_MIN;
        let zeroing = zeroing.then(|| self.zeroing.due(now));
        match removal.into_iter().chain(zeroing).min() {
            Some(due) => Some(due.min(now + RETRY)),
            None => (!quiet).then(|| now + RETRY),
        }
    }

    /// Disposes of files that the log no longer needs: queues sorted table files for removal, and
    /// keeps log segment files for reuse.
    pub(super) fn discard(&mut self, files: &[ShardFileId]) {
        for file in files.iter().filter(|file| file.as_part().is_some()) {
            self.removals.push(self.shared.dir.join(file.to_string()));
        }
        if files.iter().any(|file| file.as_segment().is_some()) {
            self.recycle(files.iter().filter_map(|file| file.as_segment()));
        }
    }

    /// Immediately deletes all files that are queued for removal.
    pub(super) fn finish_removals(&mut self) {
        self.removals.finish();
    }

    /// Queues the oldest spare segments for removal until `kept` remain.
    fn shed(&mut self, kept: usize) {
        for spare in self.ready.drain(..self.ready.len().saturating_sub(kept)) {
            self.removals.push(spare);
        }
    }

    /// Frees disk space by immediately deleting all files queued for removal and all spare segment
    /// files beyond the minimum. Returns false if there were none.
    pub(super) fn make_room(&mut self) -> bool {
        self.shed(SPARES_MIN);
        self.removals.finish()
    }

    /// Runs `work`. If the disk is full, calls [`Self::make_room`] and retries once.
    fn with_room<T>(&mut self, mut work: impl FnMut(&mut Self) -> io::Result<T>) -> io::Result<T> {
        match work(self) {
            Err(e) if is_full(&e) && self.make_room() => work(self),
            other => other,
        }
    }

    /// Like [`Self::with_room`], with a final retry after deleting the file that sets space aside
    /// for a full disk. Log segments can be freed only after a checkpoint and the manifest file are
    /// written, so those writes must not depend on freed segments.
    pub(super) fn with_reserve(
        &mut self,
        mut write: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        match self.with_room(|_| write()) {
            Err(e) if is_full(&e) && fs::remove_file(reserve_path(&self.shared.dir)).is_ok() => {
                write()
            }
            other => other,
        }
    }

    /// Creates the reserve file, which sets space aside for a full disk, if there is enough space.
    /// Returns whether the log has that file.
    fn make_reserve(&mut self) -> bool {
        let path = reserve_path(&self.shared.dir);
        let len = match self.demand {
            WalPreallocationLevel::Unwritten => RESERVE_UNWRITTEN,
            WalPreallocationLevel::Light | WalPreallocationLevel::Busy => RESERVE,
        };
        let len = len.min(self.shared.segment_len);
        if fs::metadata(&path).is_ok_and(|found| !found.is_file() || found.len() >= len) {
            return true;
        }
        if !self.shared.has_room_for(len)
            || self.shared.inject_fault(DiskOperation::NewSegment).is_err()
        {
            return false;
        }
        let unfinished = path.with_extension("tmp");
        let made = self.with_room(|spares| make_file(&spares.shared, &unfinished, &path, len));
        if let Err(e) = &made {
            let error = self.shared.classify("making the reserve in", e);
            tracing::debug!(shard = self.shared.shard, "no reserve yet: {error}");
        }
        made.is_ok()
    }

    /// Creates a spare segment if a busy log has none. For other logs, only checks that a segment
    /// would fit. Returns false on failure.
    fn prepare_spare(&mut self) -> bool {
        let outcome = match self.demand {
            _ if !self.ready.is_empty() => Ok(()),
            WalPreallocationLevel::Busy => self
                .with_room(Self::make_spare)
                .map(|path| self.ready.push(path)),
            WalPreallocationLevel::Unwritten | WalPreallocationLevel::Light => self.check_room(),
        };
        match &outcome {
            Ok(()) => {
                self.failed = false;
                self.announce(DiskSpaceState::Ok);
            }
            Err(cause) => self.on_no_spare(cause),
        }
        outcome.is_ok()
    }

    fn check_room(&self) -> io::Result<()> {
        if self.shared.has_room_for(self.shared.segment_len) {
            return Ok(());
        }
        let text = format!(
            "it would leave less than {} MiB free",
            self.shared.options.headroom >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Handles a failure to create a full-size segment: logs it once and reports low disk space.
    fn on_no_spare(&mut self, cause: &io::Error) {
        let shared = &self.shared;
        if shared.stopping() {
            return;
        }
        let error = shared.classify("making a spare segment in", cause);
        if !std::mem::replace(&mut self.failed, true) {
            tracing::warn!(
                shard = shared.shard,
                "cannot create the next log segment yet: {error}"
            );
        }
        if is_full(cause) {
            // If the free space suggests that a log segment should fit, the write must have hit a
            // disk quota, and the remaining quota is unknown.
            let copies = shared.segment_len * 7 / 8..shared.segment_len + shared.options.headroom;
            self.announce(match copies.contains(&shared.free_bytes()) {
                true => DiskSpaceState::Low,
                false => DiskSpaceState::Scarce,
            });
        }
    }

    fn announce(&mut self, space: DiskSpaceState) {
        if self.space != space {
            self.space = space;
            self.shared.report(DiskIoCompletion::Space(space));
        }
    }

    /// Zeroes the next slice of the new spare segment file when it is due, unless the log is
    /// writing large blocks. Returns whether zeroing should continue.
    fn zero_slice(&mut self) -> bool {
        self.unzeroed
            .take_if(|(path, _)| !self.ready.contains(path));
        let now = Instant::now();
        self.zeroing
            .observe(self.shared.submitted(), self.shared.segment_len, now);
        if now < self.zeroing.due(now) {
            return self.unzeroed.is_some();
        }
        let calm = !self.streaming.is_on(self.shared.submitted(), now);
        let Some((path, from)) = self.unzeroed.take_if(|_| calm) else {
            return false;
        };
        let shared = &self.shared;
        let to = (from + self.zeroing.step(now)).min(shared.segment_len);
        let zeroed = shared.inject_fault(DiskOperation::Zero).and_then(|()| {
            let file = write_zeros(&path, from..to, &shared.stop)?;
            match to < shared.segment_len {
                true => self.unzeroed = Some((path, to)),
                false => shared.flush(&file)?,
            }
            Ok(())
        });
        if let Err(e) = zeroed {
            let error = shared.classify("zeroing a spare segment in", &e);
            tracing::debug!(
                shard = shared.shard,
                "the spare segment is used without zeroing: {error}"
            );
        }
        self.unzeroed.is_some()
    }

    /// Returns the number of spare segments to keep now.
    fn worth_keeping(&self) -> usize {
        let shared = &self.shared;
        if self.space != DiskSpaceState::Ok {
            // When disk space is low, keeping the configured amount of disk space free takes
            // priority over keeping spare segments.
            return if shared.has_room_for(0) {
                SPARES_MIN
            } else {
                0
            };
        }
        let (max, free) = (shared.options.spares_max(), || shared.free_bytes());
        self.need
            .spares(Instant::now(), max, free, shared.segment_len)
    }

    /// Returns an unused path for a spare segment file.
    fn free_name(&mut self) -> PathBuf {
        loop {
            self.last_name += 1;
            let path = spare_path(&self.shared.dir, self.last_name);
            if !path.exists() {
                return path;
            }
        }
    }

    /// Creates a spare segment, reusing a file that is queued for removal if possible.
    fn make_spare(&mut self) -> io::Result<PathBuf> {
        let (path, len) = (self.free_name(), self.shared.segment_len);
        if let Some(whole) = self.removals.take_whole(len) {
            match fs::rename(&whole, &path) {
                Ok(()) => return Ok(path),
                Err(_) => self.removals.push(whole),
            }
        }
        self.shared.inject_fault(DiskOperation::NewSegment)?;
        self.check_room()?;
        make_file(&self.shared, &path.with_extension("zeroing"), &path, len)?;
        // Only synced writes benefit from a zeroed file.
        self.unzeroed = (self.shared.options.sync == SyncMode::Always).then(|| (path.clone(), 0));
        Ok(path)
    }

    /// Creates the file for a small segment (the first after opening the log, or one on a full
    /// disk), under a temporary name that the next start would remove.
    fn make_small(&mut self, len: u64) -> io::Result<(PathBuf, u64)> {
        let (path, shared) = (
            self.free_name().with_extension("zeroing"),
            Arc::clone(&self.shared),
        );
        self.with_reserve(|| {
            shared.inject_fault(DiskOperation::NewSegment)?;
            make_file(&shared, &path, &path, len)
        })?;
        Ok((path, len))
    }

    /// Returns the path and size of a file for the next segment, whose first block has `block_len`
    /// bytes.
    pub(super) fn take(&mut self, block_len: u64) -> io::Result<(PathBuf, u64)> {
        let (len, header) = (self.shared.segment_len, SEGMENT_HEADER_LEN as u64);
        // Skip any spare file that has disappeared or has the wrong size.
        while let Some(path) = self.ready.pop() {
            if fs::metadata(&path).is_ok_and(|m| m.len() == len) {
                return Ok((path, len));
            }
        }
        let starter = STARTER.max(header + block_len);
        if self.demand < WalPreallocationLevel::Busy && starter < len && self.check_room().is_ok() {
            match self.make_small(starter) {
                Err(e) if is_full(&e) => {}
                made => return made,
            }
        }
        match self.with_room(Self::make_spare) {
            // The disk is full, so continue in a short segment. Old segments are deleted only after
            // the records that make them obsolete are written, so a stopped log could never free
            // space.
            Err(e) if is_full(&e) => {
                self.on_no_spare(&e);
                let blocks = RESERVE.min(len) / SHORT_SHARE / block_len.max(1);
                self.make_small(header + blocks.max(1) * block_len)
            }
            made => Ok((made?, len)),
        }
    }

    /// Returns a file obtained from [`Self::take`] that could not be turned into a segment.
    pub(super) fn give_back(&mut self, path: PathBuf, len: u64) {
        if len != self.shared.segment_len {
            self.removals.push(path);
        } else if path.exists() {
            // Keep the file as a spare. If `path` no longer exists, the file has already been
            // renamed to a segment.
            self.ready.push(path);
        }
    }

    /// Records that a segment of `len` bytes was opened, starting with block `first_seq`.
    pub(super) fn opened(&mut self, first_seq: u64, len: u64) {
        let now = Instant::now();
        self.need.opened(now, self.shared.options.spares_max());
        self.zeroing.opened(first_seq, len, now);
        self.raise_demand(WalPreallocationLevel::Light);
        if len == self.shared.segment_len {
            self.raise_demand(WalPreallocationLevel::Busy);
        }
    }

    /// Keeps the files of deleted log segments as spares for reuse, and queues any surplus for
    /// removal.
    fn recycle(&mut self, ids: impl Iterator<Item = u64>) {
        let kept = self.worth_keeping();
        for id in ids {
            let path = segment_path(&self.shared.dir, id);
            let fits = fs::metadata(&path).is_ok_and(|m| m.len() == self.shared.segment_len);
            if fits && self.ready.len() < kept {
                let spare = self.free_name();
                let renamed = self.shared.inject_fault(DiskOperation::Recycle);
                if renamed.and_then(|()| fs::rename(&path, &spare)).is_ok() {
                    self.ready.push(spare);
                    continue;
                }
            }
            self.removals.push(path);
        }
        if self.space != DiskSpaceState::Ok {
            self.removals.finish();
        }
    }
}

/// Allocates a file of `len` bytes at `unfinished`, syncs it and renames it to `path`.
fn make_file(
    shared: &FileWalSharedState,
    unfinished: &Path,
    path: &Path,
    len: u64,
) -> io::Result<()> {
    allocate(unfinished, len, &shared.stop)
        .and_then(|file| shared.flush(&file))
        .and_then(|()| fs::rename(unfinished, path))
        .inspect_err(|_| {
            // Free the disk space. If this fails, the next start removes the file.
            let _ = fs::remove_file(unfinished);
        })
}
