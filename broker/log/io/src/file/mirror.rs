//! State shared between a log and its backup: which files are uploaded, which are offloaded, and
//! which must stay on disk until the backup has read them.
//!
//! The thread that uses the log adds and drops files, the log's file maintenance deletes them, and
//! the backup thread uploads them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use futures_channel::oneshot;
use vela_backup::DiskPressureLevel;
use vela_backup::format::{BackupFileEntry, ObjectIdRange, ShardBackupSnapshot};
use vela_log::sorted::{ShardFileId, SortedTable};
use vela_log::wal::{
    LedgerOffloadWatermark, OffloadCandidates, OffloadState, WalError, WalSegment,
};

use super::chores::HousekeepingScheduler;
use super::housekeeper::HousekeepingTask;
use super::manifest::LogEpochEndRecord;
use super::shared::{DiskIoCompletion, FileWalSharedState};
use super::snapshot::{OpenedCheckpointFile, SnapshotFileGuard};

/// Maximum bytes offloaded in one step under disk pressure. A single larger file may exceed it.
const STEP_BYTES: u64 = 64 << 20;
/// Maximum number of files offloaded in one step.
const STEP_FILES: usize = 8;

/// A request to read an offloaded file from the bucket.
#[derive(Debug)]
pub struct OffloadedReadRequest {
    /// The number of the shard that owns the file.
    pub shard: u32,
    /// The offloaded file to read.
    pub file: Arc<BackupFileEntry>,
    /// The file that a sequential reader will probably read next, for read-ahead.
    pub next: Option<Arc<BackupFileEntry>>,
    /// The byte range to read, which may extend past the end of the file.
    pub range: Range<u64>,
    /// Channel that receives the bytes or an error message.
    pub done: oneshot::Sender<Result<Bytes, String>>,
}

/// Callback that submits reads of offloaded files. It never blocks; the shards limit the number of
/// reads.
pub type OffloadedReadSender = Arc<dyn Fn(OffloadedReadRequest) + Send + Sync>;

/// The files to offload next, and whether to start a backup now: the result of one
/// [`LogBackupTracker::offload`] call.
#[derive(Debug, Default)]
pub struct OffloadPlan {
    /// Files whose uploads are to be verified before they are removed from the disk. No further
    /// files are chosen for offloading until each of these is removed, kept or reported lost.
    pub leaving: Vec<BackupFileEntry>,
    /// Whether a backup round should start now, because disk space is low and a file still awaits
    /// upload.
    pub wants_round: bool,
}

/// A file that is completely uploaded and still on the local disk.
#[derive(Debug)]
struct OffloadCandidateFile {
    file: BackupFileEntry,
    /// The file's sequence number in upload order.
    serial: u64,
    /// Whether the file is being offloaded: its objects are being verified, or its local copy is
    /// queued for removal.
    is_leaving: bool,
}

#[derive(Default)]
pub(super) struct BackupTrackerState {
    log: Weak<FileWalSharedState>,
    chores: Weak<HousekeepingScheduler>,
    /// The last block of each earlier epoch of the log. A new epoch begins each time the log is
    /// opened.
    seals: Vec<LogEpochEndRecord>,
    /// The completed local files of sorted tables and of catalogs (stored idle topics), each with
    /// the values that identify its content to the backup.
    pub(super) tables: BTreeMap<ShardFileId, Vec<u64>>,
    pub(super) checkpoint: Option<OpenedCheckpointFile>,
    uploaded: BTreeMap<ShardFileId, OffloadCandidateFile>,
    uploads: u64,
    pub(super) offloaded: BTreeMap<ShardFileId, Arc<BackupFileEntry>>,
    offloaded_bytes: u64,
    /// The files that must stay on disk until the current backup round has read them.
    pub(super) pins: SnapshotFileGuard,
    /// The final backup snapshot of the log's files, taken when the log was closed.
    pub(super) last: Option<(ShardBackupSnapshot, SnapshotFileGuard)>,
    /// The log segment files on the local disk that are no longer appended to, each with the time
    /// at which the previous segment was closed.
    closed: BTreeMap<ShardFileId, u64>,
    /// The last block of the newest closed segment, and (`closed_ms`) its closing time in
    /// milliseconds since the Unix epoch.
    closed_block: u64,
    closed_ms: u64,
    offloadable: OffloadCandidates,
    /// Whether the log's files or sorted tables have changed since the offload progress
    /// ([`OffloadState::gone_through`]) was last computed.
    has_changed: bool,
    told: Option<OffloadState>,
    /// Whether the offload progress in `told` has changed since the log last fetched it.
    is_news: bool,
}

impl BackupTrackerState {
    pub(super) fn is_uploaded(&self, file: ShardFileId) -> bool {
        self.uploaded.contains_key(&file)
    }

    fn has_tables(&self) -> bool {
        self.tables.keys().any(|file| !file.is_catalog())
    }

    /// Returns whether a file may be offloaded. Catalog files, which store the state of idle
    /// topics, never are, because startup reads them and must not wait for the bucket.
    fn can_leave(&self, file: ShardFileId) -> bool {
        !file.is_catalog()
            && (file.as_segment()).is_none_or(|id| id <= self.offloadable.sorted_through)
    }

    /// Returns the local files that offload policies select. The active segment is never included.
    fn wanted(&self) -> BTreeSet<ShardFileId> {
        let Some(mark) = self.offloadable.wanted else {
            return BTreeSet::new();
        };
        let tables = (self.offloadable.tables.iter()).take_while(|it| it.sorts.0 <= mark.sort);
        let files = tables.flat_map(|table| &table.sources).map(|it| it.file);
        let is_early = |file: &ShardFileId| {
            self.closed
                .get(file)
                .is_some_and(|it| *it <= mark.closed_ms)
        };
        files
            .filter(|file| is_early(file) || self.tables.contains_key(file))
            .collect()
    }

    fn gone_through(&self) -> Option<LedgerOffloadWatermark> {
        let tables = self.offloadable.tables.iter();
        let segments = tables.clone().flat_map(|table| &table.sources);
        let opened_ms = segments.filter_map(|it| self.closed.get(&it.file)).min();
        let is_here = |table: &SortedTable| {
            (table.sources.iter()).any(|it| self.tables.contains_key(&it.file))
        };
        Some(LedgerOffloadWatermark {
            sort: tables.take_while(|it| !is_here(it)).last()?.sorts.1,
            closed_ms: opened_ms.map_or(Some(u64::MAX), |it| it.checked_sub(1))?,
        })
    }

    /// Chooses the next files to offload: those selected by policies and, under disk pressure, the
    /// oldest ones.
    fn choose(
        &self,
        pressure: DiskPressureLevel,
        wanted: &BTreeSet<ShardFileId>,
    ) -> Vec<ShardFileId> {
        if self.uploaded.values().any(|it| it.is_leaving) {
            return Vec::new();
        }
        let is_index = |file: ShardFileId| file.as_part().is_some_and(|(_, part)| part == 0);
        let is_due = |file: ShardFileId| match pressure {
            DiskPressureLevel::None => wanted.contains(&file),
            DiskPressureLevel::Offload => !is_index(file),
            DiskPressureLevel::Hurry | DiskPressureLevel::Hold => true,
        };
        let mut files: Vec<_> = (self.uploaded.iter())
            .filter(|(file, _)| self.can_leave(**file) && is_due(**file))
            .collect();
        files.sort_by_key(|(file, it)| (!wanted.contains(file), is_index(**file), it.serial));
        let mut bytes = 0;
        files.truncate(STEP_FILES);
        let fits = |(file, it): &(&ShardFileId, &OffloadCandidateFile)| {
            let is_first = bytes == 0;
            bytes += it.file.bytes();
            is_first || (bytes <= STEP_BYTES && !is_index(**file))
        };
        files.into_iter().take_while(fits).map(|it| *it.0).collect()
    }
}

/// State shared between a shard's log and the backup thread. Tracks which files are uploaded, which
/// are offloaded, and which must stay on disk for the backup.
pub struct LogBackupTracker {
    pub(super) shard: u32,
    pub(super) dir: PathBuf,
    remote: OffloadedReadSender,
    state: Mutex<BackupTrackerState>,
    is_making_room: AtomicBool,
}

impl std::fmt::Debug for LogBackupTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mirror({})", self.dir.display())
    }
}

impl LogBackupTracker {
    /// Creates the shared backup state for a shard whose log is about to be opened.
    pub fn new(data: &std::path::Path, shard: u32, remote: OffloadedReadSender) -> Arc<Self> {
        Arc::new(Self {
            shard,
            dir: super::shard_dir(data, shard),
            remote,
            state: Mutex::default(),
            is_making_room: AtomicBool::new(false),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BackupTrackerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn log(&self) -> Option<Arc<FileWalSharedState>> {
        self.lock().log.upgrade()
    }

    /// Attaches the log once it is fully recovered, which enables backup snapshots.
    pub(super) fn attach(
        &self,
        log: &Arc<FileWalSharedState>,
        chores: &Arc<HousekeepingScheduler>,
        seals: Vec<LogEpochEndRecord>,
    ) {
        let mut state = self.lock();
        (state.log, state.chores) = (Arc::downgrade(log), Arc::downgrade(chores));
        state.seals = seals;
    }

    /// Returns whether the log ended before `block` in `epoch` (one period between opening and
    /// closing the log). One missing block is tolerated, because recovery may discard the empty
    /// block that a clean close appends.
    pub fn lacks(&self, epoch: u64, block: u64) -> bool {
        let state = self.lock();
        (state.seals.iter()).any(|seal| seal.epoch == epoch && seal.last_seq + 1 < block)
    }

    /// Returns the total size in bytes of the offloaded files.
    pub fn offloaded_bytes(&self) -> u64 {
        self.lock().offloaded_bytes
    }

    /// Returns the ranges of consecutive bucket objects that store the offloaded files.
    pub fn offloaded_runs(&self) -> Vec<ObjectIdRange> {
        let state = self.lock();
        let runs = state.offloaded.values().flat_map(|file| &file.runs);
        runs.copied().collect()
    }

    /// Records that a file of the current backup snapshot has been uploaded, so that the backup no
    /// longer delays its deletion.
    pub fn uploaded(&self, file: &BackupFileEntry) {
        let mut state = self.lock();
        if state.pins.files.remove(&ShardFileId(file.id)) == Some(true) {
            state.uploads += 1;
            let uploaded = OffloadCandidateFile {
                file: file.clone(),
                serial: state.uploads,
                is_leaving: false,
            };
            state.uploaded.insert(ShardFileId(file.id), uploaded);
        }
    }

    /// Releases the current backup snapshot, so that it no longer delays the deletion of its files.
    pub fn release(&self) {
        self.lock().pins = SnapshotFileGuard::default();
    }

    /// Returns whether any local file could be offloaded once a sorted table indexes its entries
    /// and it is uploaded.
    pub fn has_movable(&self) -> bool {
        let state = self.lock();
        !state.closed.is_empty() || state.has_tables()
    }

    /// Returns whether any files of sorted tables are on the local disk.
    pub(super) fn has_tables(&self) -> bool {
        self.lock().has_tables()
    }

    /// Runs one offload step: chooses files to offload if the bucket `is_trusted`, and publishes
    /// the offload progress to the shard. Jobs that build sorted tables rely on offloading to free
    /// space only if the backup `is_working`.
    pub fn offload(
        &self,
        pressure: DiskPressureLevel,
        is_trusted: bool,
        is_working: bool,
    ) -> OffloadPlan {
        let mut state = self.lock();
        let Some(log) = state.log.upgrade() else {
            return OffloadPlan::default();
        };
        let wanted = if is_trusted {
            state.wanted()
        } else {
            BTreeSet::new()
        };
        let leaving = match pressure == DiskPressureLevel::None && wanted.is_empty() {
            true => Vec::new(),
            false => state.choose(pressure, &wanted),
        };
        let mark = |file| {
            let uploaded = state.uploaded.get_mut(&file)?;
            uploaded.is_leaving = true;
            Some(uploaded.file.clone())
        };
        let leaving = leaving.into_iter().filter_map(mark).collect();
        let is_hurried = pressure >= DiskPressureLevel::Hurry;
        let has_unsorted =
            (state.closed.keys().next_back()).is_some_and(|it| !state.can_leave(*it));
        let wants_round = is_hurried
            && is_working
            && state.uploaded.len() < state.closed.len() + state.tables.len();
        let gone_through = match (std::mem::take(&mut state.has_changed), state.told) {
            (false, Some(told)) => told.gone_through,
            _ => state.gone_through(),
        };
        let sorts = (is_hurried && has_unsorted) || wanted.iter().any(|it| !state.can_leave(*it));
        let now = OffloadState {
            sort_through: if sorts { state.closed_block } else { 0 },
            holds: pressure == DiskPressureLevel::Hold,
            makes_room: is_hurried && is_working,
            gone_through,
        };
        let is_news = state.told.replace(now) != Some(now) || sorts;
        let is_news = is_news && !std::mem::replace(&mut state.is_news, true);
        drop(state);
        self.is_making_room.store(now.makes_room, Ordering::Relaxed);
        if is_news {
            log.report(DiskIoCompletion::Offload);
        }
        OffloadPlan {
            leaving,
            wants_round,
        }
    }

    /// Schedules the local removal of a file from an [`OffloadPlan`], after the file was verified
    /// in the bucket.
    pub fn remove(&self, file: &BackupFileEntry) {
        let chores = self.lock().chores.upgrade();
        (chores.iter()).for_each(|it| it.push(HousekeepingTask::Offload(ShardFileId(file.id))));
    }

    /// Cancels the offloading of a file from an [`OffloadPlan`], so that the file stays on disk for
    /// now.
    pub fn keep(&self, file: &BackupFileEntry) {
        (self.lock().uploaded.entry(ShardFileId(file.id))).and_modify(|it| it.is_leaving = false);
    }

    /// Records that the bucket has lost part of a file. Returns true if the file is offloaded, in
    /// which case no local copy remains.
    pub fn lost(&self, file: u64) -> bool {
        let mut state = self.lock();
        state.uploaded.remove(&ShardFileId(file));
        state.offloaded.contains_key(&ShardFileId(file))
    }

    /// Returns the latest offload progress for the log to report to its shard, and marks it as
    /// fetched.
    pub(super) fn take_news(&self) -> Option<OffloadState> {
        let mut state = self.lock();
        state.is_news = false;
        state.told
    }

    /// Returns whether files are being offloaded as fast as possible, so that a background job that
    /// writes a sorted table may wait for disk space instead of failing.
    pub(super) fn is_making_room(&self) -> bool {
        self.is_making_room.load(Ordering::Relaxed)
    }

    pub(super) fn set_offloadable(&self, mut offloadable: OffloadCandidates) {
        let mut state = self.lock();
        let sorted_through = &mut offloadable.sorted_through;
        *sorted_through = state.offloadable.sorted_through.max(*sorted_through);
        (state.offloadable, state.has_changed) = (offloadable, true);
    }

    /// Records that a local segment was closed at time `at`.
    pub(super) fn closed(&self, segment: &WalSegment, at: SystemTime) {
        let mut state = self.lock();
        let since = at
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let opened_ms = std::mem::replace(&mut state.closed_ms, since.as_millis() as u64);
        state
            .closed
            .insert(ShardFileId::segment(segment.id), opened_ms);
        (state.closed_block, state.has_changed) = (segment.last_seq, true);
    }

    /// Stops tracking a file that the log no longer needs.
    pub(super) fn forget(&self, file: ShardFileId) {
        let mut state = self.lock();
        state.tables.remove(&file);
        state.closed.remove(&file);
        state.uploaded.remove(&file);
        state.pins.files.entry(file).and_modify(|it| *it = false);
        state.offloaded_bytes -= state.offloaded.remove(&file).map_or(0, |it| it.bytes());
    }

    /// Schedules the removal of a failed background job's output file. If the log is closed, its
    /// final backup snapshot may include the file, so the next start removes it instead.
    pub(super) fn discard(&self, file: ShardFileId) {
        self.forget(file);
        let chores = self.lock().chores.upgrade();
        (chores.iter()).for_each(|it| it.push(HousekeepingTask::DropFiles(vec![file])));
    }

    /// Returns whether the current backup snapshot still needs to read the file.
    pub(super) fn is_pinned(&self, file: ShardFileId) -> bool {
        self.lock().pins.files.contains_key(&file)
    }

    /// Returns the contents for the stub (local placeholder) that replaces an offloaded file, or
    /// `None` if the file was dropped in the meantime.
    pub(super) fn stub_of(&self, file: ShardFileId) -> Option<BackupFileEntry> {
        Some(self.lock().uploaded.get(&file)?.file.clone())
    }

    /// Records that the stub (local placeholder) of an offloaded file is written, so that reads of
    /// the file go to the bucket. A file dropped in the meantime is ignored.
    pub(super) fn has_stub(&self, file: BackupFileEntry) {
        let (mut state, id) = (self.lock(), ShardFileId(file.id));
        state.uploaded.remove(&id);
        if state.closed.contains_key(&id) || state.tables.contains_key(&id) {
            add_offloaded(&mut state, file);
        }
    }

    /// Registers an offloaded file whose local placeholder (stub) was found at startup.
    pub(super) fn found_offloaded(&self, file: BackupFileEntry) {
        add_offloaded(&mut self.lock(), file);
    }

    /// Starts reading a range of an offloaded file from the bucket. Returns `None` if the file is
    /// not offloaded.
    pub(super) fn read_remote(
        &self,
        id: ShardFileId,
        range: Range<u64>,
    ) -> Option<impl Future<Output = Result<Bytes, WalError>> + use<>> {
        let state = self.lock();
        let file = Arc::clone(state.offloaded.get(&id)?);
        let kind = |file: &ShardFileId| file.as_part().map(|(_, part)| (part == 0, part % 2));
        let later = (state.offloaded).range((Bound::Excluded(id), Bound::Unbounded));
        let next = later.take(4).find(|(other, _)| kind(other) == kind(&id));
        let next = next.map(|(_, file)| Arc::clone(file));
        drop(state);
        let (done, outcome) = oneshot::channel();
        let shard = self.shard;
        (self.remote)(OffloadedReadRequest {
            shard,
            file,
            next,
            range,
            done,
        });
        Some(async move {
            let outcome = outcome.await.map_err(|_| WalError::Closed)?;
            outcome.map_err(|why| WalError::Bucket(format!("{id} of shard {shard}: {why}")))
        })
    }
}

fn add_offloaded(state: &mut BackupTrackerState, file: BackupFileEntry) {
    state.tables.remove(&ShardFileId(file.id));
    state.closed.remove(&ShardFileId(file.id));
    state.offloaded_bytes += file.bytes();
    state.offloaded.insert(ShardFileId(file.id), Arc::new(file));
    state.has_changed = true;
}
