//! Implements [`ReadOnlyShardStorage`] for a single broker's shard, whose files may be on disk, in a bucket,
//! or both.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use vela_backup::format::{BackupFileEntry, CHECKPOINT, ShardBackupSnapshot};
use vela_log::block::PAGE;
use vela_log::sorted::ShardFileId;
use vela_log::stored::{ReadOnlyShardStorage, SalvagedBytes, StoredLogSegmentList};
use vela_log::wal::{Checkpoint, WalError};

use super::errors::{is_disk_failure, wal_error};
use super::inspect::spans;
use super::manifest::LogManifest;
use super::recover::{RecoveredWalSegment, corrupt};
use super::segment::{SegmentHeader, read_at};
use super::{checkpoints, table_files};
use crate::regular;

const BAD_STUB: &str = "its stub does not match its checksum";

/// Blocking read access to files in a bucket. As with [`ReadOnlyShardStorage`], an error means that the
/// file's state is unknown; only a confirmed loss counts as damage.
pub trait OffloadedFileReader: Debug + Send + Sync {
    /// Reads a byte range of a file. Returns fewer bytes at the end of the file.
    fn read(&self, file: &BackupFileEntry, range: Range<u64>) -> Result<SalvagedBytes, WalError>;

    /// Returns a description of each missing or damaged object of a file.
    fn verify(&self, file: &BackupFileEntry) -> Result<Vec<String>, WalError>;

    /// Looks up a file in the data directory's newest restore point.
    fn find(&self, _shard: u32, _file: ShardFileId) -> Result<Option<BackupFileEntry>, WalError> {
        Ok(None)
    }

    /// Returns whether the whole bucket is lost, in which case all its files count as missing.
    fn is_lost(&self) -> bool {
        false
    }
}

/// The location of a shard's checkpoint. It is loaded on demand to save memory, because all shards
/// may be open at once.
#[derive(Debug)]
pub(super) enum CheckpointLocation {
    Disk(PathBuf),
    Bucket(BackupFileEntry),
}

/// Read-only access to a shard in a data directory or in a single broker's restore point. Its async
/// methods block and never return `Poll::Pending`.
#[derive(Debug)]
pub struct ReadOnlyShardFiles {
    /// The shard's directory, or an empty path for a restore point.
    pub(crate) dir: PathBuf,
    pub(super) inventory: StoredLogSegmentList,
    /// The newest checkpoint that is intact and could be decoded.
    pub(super) checkpoint: Option<CheckpointLocation>,
    /// The files that are only in the bucket. The value is `None` if it is unknown which objects
    /// store the file.
    pub(super) offloaded: BTreeMap<ShardFileId, Option<BackupFileEntry>>,
    /// The offloaded files whose local placeholders (stubs) are damaged.
    pub(super) bad_stubs: BTreeSet<ShardFileId>,
    /// The first damage found that would prevent a broker from opening the shard.
    pub(super) refusal: Option<WalError>,
    /// The highest segment id that any of the shard's files mentions.
    pub(super) last_id: u64,
    bucket: Option<Arc<dyn OffloadedFileReader>>,
    /// The most recently read local file, kept open.
    open: Mutex<Option<(ShardFileId, fs::File)>>,
}

/// Reads up to `len` bytes at `offset`, substituting zeros for pages that the disk cannot read.
pub(super) fn read_around_errors(
    file: &fs::File,
    offset: u64,
    len: usize,
) -> io::Result<SalvagedBytes> {
    let damage = match read_at(file, offset, len) {
        Err(error) if is_disk_failure(&error) => Some(format!("the disk cannot read it: {error}")),
        other => {
            return other.map(|bytes| SalvagedBytes {
                bytes,
                damage: None,
            });
        }
    };
    let mut raw = Vec::with_capacity(len);
    for at in (0..len).step_by(PAGE) {
        let len = PAGE.min(len - at);
        match read_at(file, offset + at as u64, len) {
            Err(error) if is_disk_failure(&error) => raw.resize(raw.len() + len, 0),
            page => raw.extend_from_slice(&page?),
        }
    }
    let bytes = raw.into();
    Ok(SalvagedBytes { bytes, damage })
}

/// Describes a shard's log files in a backup snapshot or restore point. `size` returns an upper
/// bound for each segment's size.
pub(super) fn inventory_of(
    number: u32,
    shard: &ShardBackupSnapshot,
    size: impl Fn(&BackupFileEntry) -> u64,
) -> Result<StoredLogSegmentList, WalError> {
    let name = format!("shard {number}");
    let manifest = LogManifest::decode(&shard.manifest)
        .ok_or_else(|| corrupt(name.as_ref(), 0, 0, "its manifest cannot be read".into()))?;
    let segment = |file: &BackupFileEntry| {
        Some(RecoveredWalSegment {
            header: SegmentHeader::of_file(number, file)?,
            last_seq: file.version,
            len: size(file),
            is_offloaded: false,
        })
    };
    let mut live: Vec<_> = shard.files.iter().filter_map(segment).collect();
    live.retain(|it| !manifest.dropped(it.id));
    Ok(StoredLogSegmentList {
        shard: number,
        name,
        spans: spans(&live, Some(&manifest)),
        epoch: manifest.epoch,
        proven: manifest.sealed_upto().max(manifest.dropped_upto()),
        dropped_upto: manifest.dropped_upto(),
        ..StoredLogSegmentList::default()
    })
}

pub(super) fn nothing(why: &str) -> SalvagedBytes {
    SalvagedBytes {
        bytes: Bytes::new(),
        damage: Some(why.to_owned()),
    }
}

impl ReadOnlyShardFiles {
    pub(super) fn new(
        dir: PathBuf,
        shard: u32,
        bucket: Option<Arc<dyn OffloadedFileReader>>,
    ) -> Self {
        Self {
            inventory: StoredLogSegmentList {
                shard,
                name: dir.display().to_string(),
                ..StoredLogSegmentList::default()
            },
            dir,
            checkpoint: None,
            offloaded: BTreeMap::new(),
            bad_stubs: BTreeSet::new(),
            refusal: None,
            last_id: 0,
            bucket,
            open: Mutex::default(),
        }
    }

    /// Opens a shard of the data directory `data` read-only. The caller must hold the directory's
    /// lock. An incomplete write at the end of the log is ignored.
    ///
    /// # Errors
    /// Returns `Corrupt` if a broker would refuse to open the shard, and another error if its files
    /// cannot be read.
    pub fn open(
        data: &Path,
        shard: u32,
        bucket: Option<Arc<dyn OffloadedFileReader>>,
    ) -> Result<Self, WalError> {
        let mut files =
            Self::inspect(data, shard, bucket).map_err(|e| wal_error("opening", data, &e))?;
        files.refusal.take().map_or(Ok(files), Err)
    }

    /// Opens shard `number` of a restore point. A lost checkpoint is recorded as damage in
    /// [`ReadOnlyShardStorage::inventory`]. The checkpoint can also be read as the file [`CHECKPOINT`].
    ///
    /// # Errors
    /// Fails if the bucket cannot be read, or the restore point has no manifest for the shard.
    pub fn of_point(
        number: u32,
        shard: &ShardBackupSnapshot,
        bucket: Arc<dyn OffloadedFileReader>,
    ) -> Result<Self, WalError> {
        let mut files = Self::new(PathBuf::new(), number, Some(Arc::clone(&bucket)));
        files.inventory = inventory_of(number, shard, BackupFileEntry::bytes)?;
        for file in &shard.files {
            files
                .offloaded
                .insert(ShardFileId(file.id), Some(file.clone()));
            if file.id != CHECKPOINT {
                continue;
            }
            let read = bucket.read(file, 0..file.bytes())?;
            let found = checkpoints::decode(read.bytes, number);
            let is_intact = found.is_some_and(|it| vela_log::checkpoint::verify(&it.data).is_ok());
            files.checkpoint = is_intact.then(|| CheckpointLocation::Bucket(file.clone()));
            let damage = read
                .damage
                .or_else(|| (!is_intact).then(|| "it is damaged".into()));
            let line = |what| format!("the checkpoint of shard {number}: {what}");
            files.inventory.damage.extend(damage.map(line));
        }
        Ok(files)
    }

    fn is_point(&self) -> bool {
        self.dir.as_os_str().is_empty()
    }

    pub(super) fn is_bucket_lost(&self) -> bool {
        self.bucket.as_ref().is_some_and(|it| it.is_lost())
    }

    /// Returns the bucket from which to read an offloaded file, or an error if none is configured.
    pub(super) fn bucket(&self, file: ShardFileId) -> Result<&dyn OffloadedFileReader, WalError> {
        let lacking = || WalError::Bucket(format!("{}: none is named", self.name(file)));
        self.bucket.as_deref().ok_or_else(lacking)
    }

    /// Runs `call` on a local file. Returns `None` if the file does not exist on disk.
    fn with_file<T>(
        &self,
        id: ShardFileId,
        call: impl FnOnce(&fs::File) -> io::Result<T>,
    ) -> Result<Option<T>, WalError> {
        let path = || self.dir.join(id.to_string());
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let file = match open.take() {
            _ if self.is_point() => return Ok(None),
            Some((last, file)) if last == id => Ok(file),
            _ => regular::open(&path()),
        };
        match file.and_then(|file| call(&open.insert((id, file)).1)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            outcome => outcome
                .map(Some)
                .map_err(|e| wal_error("reading", &path(), &e)),
        }
    }
}

impl ReadOnlyShardStorage for ReadOnlyShardFiles {
    fn inventory(&self) -> &StoredLogSegmentList {
        &self.inventory
    }

    fn name(&self, file: ShardFileId) -> String {
        match self.is_point() {
            true => format!("{file} of {}", self.inventory.name),
            false => format!("{}/{file}", self.inventory.name),
        }
    }

    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError> {
        let raw = match &self.checkpoint {
            None => return Ok(None),
            Some(CheckpointLocation::Disk(path)) => regular::read(path)
                .map_err(|e| wal_error("reading", path, &e))?
                .into(),
            Some(CheckpointLocation::Bucket(file)) => {
                self.bucket(ShardFileId(file.id))?
                    .read(file, 0..file.bytes())?
                    .bytes
            }
        };
        let StoredLogSegmentList { shard, name, .. } = &self.inventory;
        let changed = || {
            WalError::Unavailable(format!(
                "the checkpoint of {name} was readable once, but a second read failed"
            ))
        };
        checkpoints::decode(raw, *shard)
            .map(Some)
            .ok_or_else(changed)
    }

    async fn table_files(&self) -> Result<Vec<ShardFileId>, WalError> {
        let mut files = match (!self.is_point()).then(|| table_files(&self.dir)) {
            None => Vec::new(),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Some(listed) => listed.map_err(|e| wal_error("listing", &self.dir, &e))?,
        };
        files.extend(self.offloaded.keys().filter(|it| it.as_part().is_some()));
        files.sort_unstable();
        files.dedup();
        Ok(files)
    }

    async fn size(&self, file: ShardFileId) -> Result<Option<u64>, WalError> {
        match self.offloaded.get(&file) {
            Some(_) if self.is_bucket_lost() => Ok(None),
            Some(stored) => Ok(stored.as_ref().map(BackupFileEntry::bytes)),
            None => self.with_file(file, |open| Ok(open.metadata()?.len())),
        }
    }

    async fn read(
        &self,
        file: ShardFileId,
        offset: u64,
        len: usize,
    ) -> Result<SalvagedBytes, WalError> {
        match self.offloaded.get(&file) {
            Some(Some(stored)) => self.bucket(file)?.read(stored, offset..offset + len as u64),
            Some(None) => Ok(nothing(BAD_STUB)),
            None => {
                let read = self.with_file(file, |open| read_around_errors(open, offset, len))?;
                Ok(read.unwrap_or_else(|| nothing("the file does not exist")))
            }
        }
    }

    async fn verify(&self, file: ShardFileId) -> Result<Vec<String>, WalError> {
        let mut found = match self.offloaded.get(&file) {
            Some(Some(stored)) => self.bucket(file)?.verify(stored)?,
            _ => Vec::new(),
        };
        found.extend(self.bad_stubs.contains(&file).then(|| BAD_STUB.into()));
        Ok(found)
    }
}
