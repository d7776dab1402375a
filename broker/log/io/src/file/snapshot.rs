//! Crash-consistent snapshots of a running log, and reads of their files for backup uploads.
//!
//! The thread that uses the log takes the snapshot between two events. Checkpoints and sorted
//! tables are immutable, a log segment only grows, and nothing is deleted before a checkpoint
//! allows it. A snapshot therefore consists of just a list of files and the last block number.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use vela_backup::format::{BackupFileEntry, CHECKPOINT, ShardBackupSnapshot};
use vela_log::block::PAGE;
use vela_log::sorted::ShardFileId;
use vela_log::wal::WalError;

use super::super::regular;
use super::FileWal;
use super::errors::wal_error;
use super::manifest::{DroppedSegmentRange, LogEpochEndRecord, LogManifest};
use super::mirror::{BackupTrackerState, LogBackupTracker};
use super::recover::corrupt;
use super::segment::{SEGMENT_HEADER_LEN, STEP, SegmentHeader, find_block};
use super::shared::DiskIoCompletion;

/// An open checkpoint file, which stays readable even after it is deleted.
#[derive(Clone, Debug)]
pub(super) struct OpenedCheckpointFile {
    file: Arc<fs::File>,
    /// The values by which the backup recognizes this checkpoint file: its size and its header,
    /// which includes the last block and the checksum.
    identity: Vec<u64>,
}

/// The state that keeps a snapshot's files readable until they are uploaded.
#[derive(Clone, Debug, Default)]
pub(super) struct SnapshotFileGuard {
    /// The files that are not uploaded yet. The value is true if the upload will cover the whole
    /// file and the log still needs the file.
    pub(super) files: BTreeMap<ShardFileId, bool>,
    checkpoint: Option<OpenedCheckpointFile>,
    /// The size in bytes of each segment in the snapshot, if the log knows it without a scan.
    ends: BTreeMap<ShardFileId, u64>,
}

/// Returns a file's backup identity: its size and modification time, which no earlier file of the
/// same name has had.
fn identity_of(path: &Path) -> io::Result<Vec<u64>> {
    let found = fs::metadata(path)?;
    let time = [found.mtime(), found.mtime_nsec()].map(i64::cast_unsigned);
    Ok([found.len()].into_iter().chain(time).collect())
}

impl LogBackupTracker {
    /// Registers the log's new checkpoint for future backup snapshots. If this fails, nothing that
    /// the previous checkpoint needs may be deleted.
    pub(super) fn set_checkpoint(&self, path: &Path) -> io::Result<()> {
        let (file, mut head) = (regular::open(path)?, [[0; 8]; 4]);
        file.read_exact_at(head.as_flattened_mut(), 0)?;
        let mut identity = vec![file.metadata()?.len()];
        identity.extend(head.map(u64::from_le_bytes));
        let file = Arc::new(file);
        self.lock().checkpoint = Some(OpenedCheckpointFile { file, identity });
        Ok(())
    }

    /// Registers a completed file of a sorted table for future backup snapshots.
    pub(super) fn add_table_file(&self, file: ShardFileId) -> io::Result<()> {
        let identity = identity_of(&self.dir.join(file.to_string()))?;
        self.lock().tables.insert(file, identity);
        Ok(())
    }

    /// Takes a snapshot of the committed data. The caller must then call [`Self::sync`]. Returns
    /// `None` if the log is out of service.
    pub async fn snapshot(&self) -> Option<ShardBackupSnapshot> {
        let (reply, snapshot) = oneshot::channel();
        if let Some(log) = self.log() {
            log.report(DiskIoCompletion::Snapshot(reply));
        } else {
            drop(reply);
        }
        match snapshot.await {
            Ok(snapshot) => Some(snapshot),
            // The log is closed and its files no longer change, so use the snapshot that it left
            // when closing.
            Err(oneshot::Canceled) => {
                let mut state = self.lock();
                let (snapshot, pins) = state.last.clone()?;
                state.pins = pins;
                Some(snapshot)
            }
        }
    }

    /// Syncs the log blocks of the backup snapshot, so that the backup is never ahead of the disk.
    /// Blocks on disk IO.
    ///
    /// # Errors
    /// Fails if any sync of the log has failed.
    pub fn sync(&self) -> Result<(), WalError> {
        self.log().map_or(Ok(()), |log| log.sync_dirty())
    }

    /// Returns the size in bytes of a file in the snapshot. A segment counts only up to its last
    /// block in the snapshot. Blocks on disk IO.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain that block.
    pub fn length(&self, file: &BackupFileEntry) -> Result<u64, WalError> {
        let Some(header) = SegmentHeader::of_file(self.shard, file) else {
            return Ok(file.identity.first().copied().unwrap_or(0));
        };
        let (path, last) = (
            self.dir.join(ShardFileId(file.id).to_string()),
            file.version,
        );
        let known = self.lock().pins.ends.get(&ShardFileId(file.id)).copied();
        if let Some(end) = known {
            return Ok(end);
        }
        let from = file.bytes().max(SEGMENT_HEADER_LEN as u64);
        let found = regular::open(&path).and_then(|open| {
            let len = open.metadata()?.len();
            find_block(&open, &header, len, from, last)
        });
        match found.map_err(|e| wal_error("reading", &path, &e))? {
            (offset, Some(block)) => Ok(offset + block.padded_len() as u64),
            (offset, None) => Err(corrupt(&path, offset, last, "the block is missing".into())),
        }
    }

    /// Reads a byte range from a file in the snapshot. Blocks on disk IO.
    ///
    /// # Errors
    /// Fails if the range cannot be read.
    pub fn read(&self, file: u64, range: Range<u64>) -> Result<Bytes, WalError> {
        let len = (range.end - range.start) as usize;
        if file != CHECKPOINT {
            let path = self.dir.join(ShardFileId(file).to_string());
            let read = match read_pages(&path, libc::O_DIRECT, range.start, len) {
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                    read_pages(&path, 0, range.start, len)
                }
                read => read,
            };
            return read.map_err(|e| wal_error("reading", &path, &e));
        }
        let open = self.lock().pins.checkpoint.clone();
        let mut bytes = vec![0; len];
        (open.ok_or(WalError::Absent)?.file)
            .read_exact_at(&mut bytes, range.start)
            .map_err(|e| wal_error("reading the checkpoint in", &self.dir, &e))?;
        Ok(bytes.into())
    }
}

/// Reads a range in short requests, so that the log's writes can use the disk in between. With
/// direct IO, pages that the log has yet to write stay out of the page cache.
fn read_pages(path: &Path, flags: i32, offset: u64, len: usize) -> io::Result<Bytes> {
    regular::check(path)?;
    let file = fs::File::options()
        .read(true)
        .custom_flags(flags)
        .open(path)?;
    let mut buffer = vec![0; len + PAGE];
    let start = buffer.as_ptr().align_offset(PAGE);
    let pages = buffer.get_mut(start..start + len).unwrap_or_default();
    for (at, step) in (offset..).step_by(STEP).zip(pages.chunks_mut(STEP)) {
        file.read_exact_at(step, at)?;
    }
    Ok(Bytes::from(buffer).slice(start..start + len))
}

impl FileWal {
    /// Lists the log's files as of the last committed block, and protects those that are not
    /// uploaded yet from deletion.
    pub(super) fn snapshot(&self, mirror: &LogBackupTracker) -> ShardBackupSnapshot {
        let mut state = mirror.lock();
        let (snapshot, pins) = self.list(&state);
        state.pins = pins;
        snapshot
    }

    /// Stores a final snapshot for the backup round that runs after the log is closed. A round in
    /// progress keeps its own snapshot.
    pub(super) fn leave_last_snapshot(&self, mirror: &LogBackupTracker) {
        let mut state = mirror.lock();
        state.last = Some(self.list(&state));
    }

    fn list(&self, state: &BackupTrackerState) -> (ShardBackupSnapshot, SnapshotFileGuard) {
        let last_block = self.pending.committed();
        let mut pins = SnapshotFileGuard {
            checkpoint: state.checkpoint.clone(),
            ..SnapshotFileGuard::default()
        };
        let mut files = Vec::from_iter(state.checkpoint.as_ref().map(|open| BackupFileEntry {
            id: CHECKPOINT,
            identity: open.identity.clone(),
            ..BackupFileEntry::default()
        }));
        let begun = self.segments.iter();
        for known in begun.take_while(|it| it.segment.first_seq <= last_block) {
            let (id, segment) = (ShardFileId::segment(known.segment.id), &known.segment);
            if state.offloaded.contains_key(&id) {
                continue;
            }
            let last = segment.last_seq.min(last_block);
            files.push(known.header.as_file(last));
            if !state.is_uploaded(id) {
                pins.files
                    .insert(id, !segment.open && last == segment.last_seq);
            }
            let next = known.pages.get((last + 1 - segment.first_seq) as usize);
            let end = match next {
                Some(page) => Some(u64::from(*page) * PAGE as u64),
                // The end of a segment that was written before the log was last opened is found by
                // scanning its file.
                None => (known.header.epoch == self.shared.epoch && last == segment.last_seq)
                    .then_some(SEGMENT_HEADER_LEN as u64 + segment.bytes),
            };
            pins.ends.extend(end.map(|end| (id, end)));
        }
        for (id, identity) in &state.tables {
            files.push(BackupFileEntry {
                id: id.0,
                identity: identity.clone(),
                ..BackupFileEntry::default()
            });
            if !state.is_uploaded(*id) {
                pins.files.insert(*id, true);
            }
        }
        files.extend(
            state
                .offloaded
                .values()
                .map(|file| BackupFileEntry::clone(file)),
        );
        files.sort_by_key(|file| file.id);
        let snapshot = ShardBackupSnapshot {
            epoch: self.shared.epoch,
            last_block,
            manifest: self.manifest_through(last_block).encode().into(),
            files,
        };
        (snapshot, pins)
    }

    /// Builds the manifest file that the log would have if it were closed after block `last_seq`,
    /// with all pending segment deletions applied.
    fn manifest_through(&self, last_seq: u64) -> LogManifest {
        let mut manifest = LogManifest::new(self.shared.shard);
        manifest.epoch = self.shared.epoch;
        manifest.seals.clone_from(&self.seals);
        let (mut next_id, mut next_seq) = (1, 1);
        let segments = self.segments.iter().map(|known| &known.segment);
        let starts = segments.map(|it| (it.id, it.first_seq, it.last_seq));
        for (id, first, last) in starts.chain([(self.next_id, last_seq + 1, last_seq)]) {
            if id > next_id {
                manifest.holes.push(DroppedSegmentRange {
                    first_id: next_id,
                    last_id: id - 1,
                    first_seq: next_seq,
                    last_seq: first - 1,
                });
            }
            if last >= last_seq {
                break;
            }
            (next_id, next_seq) = (id + 1, last + 1);
        }
        manifest.seal(LogEpochEndRecord {
            epoch: self.shared.epoch,
            last_seq,
            cut: None,
        });
        manifest
    }
}
