//! The two checkpoint files of a shard: the newest, and an older fallback in case the newest is
//! damaged.
//!
//! The older checkpoint is usable only while all blocks after it exist. Before any of those blocks
//! is dropped, the older checkpoint is replaced by a copy of the newest.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::super::regular;
use super::errors::{is_disk_failure, wal_error};
use super::manifest::{SYNC_STEP, write_atomically_with, write_pieces};
use super::mirror::LogBackupTracker;
use super::segment::{SyncFileFn, numbered, read_at};
use vela_log::block::{put_at, u32_at, u64_at};
use vela_log::wal::{Checkpoint, WalError};

const MAGIC: u32 = u32::from_le_bytes(*b"VCKP");
const VERSION: u32 = 1;
const SUFFIX: &str = ".checkpoint";

/// The checkpoint files of one shard.
#[derive(Debug)]
pub(super) struct CheckpointFiles {
    dir: PathBuf,
    shard: u32,
    /// The number in the name of the next checkpoint file.
    next: u64,
    /// The path of the newest intact checkpoint, and the last block that it covers.
    newest: Option<(PathBuf, u64)>,
    /// The last log block that the older, fallback checkpoint is known to cover.
    older_upto: u64,
    /// The state shared with the backup, which is notified of each new checkpoint.
    mirror: Option<Arc<LogBackupTracker>>,
}

impl CheckpointFiles {
    /// Scans `dir` for the next free checkpoint number, without loading or verifying any
    /// checkpoint.
    pub(super) fn new(dir: &Path, shard: u32) -> io::Result<Self> {
        let last = files(dir)?.first().map_or(0, |(number, _)| *number);
        Ok(Self {
            dir: dir.to_path_buf(),
            shard,
            next: last.saturating_add(1),
            newest: None,
            older_upto: 0,
            mirror: None,
        })
    }

    /// Loads the newest intact checkpoint, skipping damaged ones.
    ///
    /// A checkpoint covers only synced blocks, so the log must extend at least that far; see
    /// `recover::open`.
    pub(super) fn load(
        dir: &Path,
        shard: u32,
        mirror: Option<Arc<LogBackupTracker>>,
    ) -> Result<(Self, Option<Checkpoint>), WalError> {
        let fail = |path: &Path, e: io::Error| wal_error("reading", path, &e);
        let mut all = Self::new(dir, shard).map_err(|e| fail(dir, e))?;
        all.mirror = mirror;
        for (_, path) in files(dir).map_err(|e| fail(dir, e))? {
            let raw = match regular::read(&path) {
                Err(e) if is_disk_failure(&e) => Vec::new(),
                read => read.map_err(|e| fail(&path, e))?,
            };
            let Some(checkpoint) = decode(raw.into(), shard) else {
                tracing::warn!(file = %path.display(), "checkpoint is damaged and is not used");
                continue;
            };
            all.tell_mirror(&path).map_err(|e| fail(&path, e))?;
            all.newest = Some((path, checkpoint.upto));
            return Ok((all, Some(checkpoint)));
        }
        Ok((all, None))
    }

    fn tell_mirror(&self, path: &Path) -> io::Result<()> {
        self.mirror
            .iter()
            .try_for_each(|it| it.set_checkpoint(path))
    }

    /// Returns the path of the newest intact checkpoint, and the last block that it covers.
    pub(super) fn newest(&self) -> Option<(&Path, u64)> {
        let (path, upto) = self.newest.as_ref()?;
        Some((path, *upto))
    }

    /// Writes a new checkpoint, keeps the previous one as a fallback, and removes all others.
    pub(super) fn store(
        &mut self,
        checkpoint: &Checkpoint,
        flush: SyncFileFn<'_>,
    ) -> io::Result<()> {
        let mut head = Vec::new();
        [MAGIC, VERSION, 0, self.shard]
            .iter()
            .for_each(|v| head.extend_from_slice(&v.to_le_bytes()));
        head.extend_from_slice(&checkpoint.upto.to_le_bytes());
        head.extend_from_slice(&(checkpoint.data.len() as u64).to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&head), &checkpoint.data);
        put_at(&mut head, 8, &crc.to_le_bytes());
        self.add(checkpoint.upto, |dir, name| {
            write_atomically_with(dir, name, &[&head, &checkpoint.data], flush)
        })
    }

    fn add(
        &mut self,
        upto: u64,
        write: impl FnOnce(&Path, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        let name = name(self.next);
        self.next += 1;
        write(&self.dir, &name)?;
        let path = self.dir.join(name);
        let older = self.newest.replace((path.clone(), upto));
        self.older_upto = older.as_ref().map_or(0, |(_, upto)| *upto);
        let older = older.map(|(path, _)| path);
        self.tell_mirror(&path)?;
        self.remove_all_but(&[Some(path), older]).map(drop)
    }

    /// Prepares for deleting the log blocks up to `seq`. If recovery from the older, fallback
    /// checkpoint needs those blocks, replaces it with a copy of the newest checkpoint.
    pub(super) fn prepare_drop(&mut self, seq: u64, flush: SyncFileFn<'_>) -> io::Result<()> {
        if self.older_upto >= seq || self.newest().is_none_or(|(_, upto)| upto < seq) {
            return Ok(());
        }
        let (path, upto) = self.verify_newest()?;
        // Remove the older checkpoint first, so that the copy needs no additional disk space.
        self.remove_older()?;
        self.add(upto, |dir, name| {
            write_pieces(dir, name, pieces(&path)?, flush)
        })
    }

    /// Frees disk space by removing all checkpoints but the newest, provided that the newest is
    /// intact. Returns false if there was nothing to remove.
    pub(super) fn make_room(&mut self) -> io::Result<bool> {
        self.verify_newest()?;
        self.remove_older()
    }

    /// Returns [`Self::newest`] after verifying the file's checksum.
    fn verify_newest(&self) -> io::Result<(PathBuf, u64)> {
        let (path, upto) = self.newest().ok_or(io::ErrorKind::NotFound)?;
        let (mut stated, mut crc) = (None, 0);
        for piece in pieces(path)? {
            let mut piece = Vec::from(piece?);
            if stated.is_none() && piece.len() >= 32 {
                stated = Some(u32_at(&piece, 8));
                put_at(&mut piece, 8, &[0; 4]);
            }
            crc = crc32c::crc32c_append(crc, &piece);
        }
        match stated == Some(crc) {
            true => Ok((path.to_path_buf(), upto)),
            false => Err(io::Error::other(format!("{} is damaged", path.display()))),
        }
    }

    fn remove_older(&mut self) -> io::Result<bool> {
        self.older_upto = 0;
        self.remove_all_but(&[self.newest().map(|(path, _)| path.to_path_buf())])
    }

    fn remove_all_but(&self, kept: &[Option<PathBuf>]) -> io::Result<bool> {
        let mut others = files(&self.dir)?;
        others.retain(|(_, path)| kept.iter().flatten().all(|kept| kept != path));
        others
            .iter()
            .try_for_each(|(_, path)| fs::remove_file(path))?;
        Ok(!others.is_empty())
    }
}

/// Reads a file in pieces, because the checkpoint of a shard with many topics can be tens of MiB.
fn pieces(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Bytes>>> {
    let file = regular::open(path)?;
    let offsets = (0..file.metadata()?.len()).step_by(SYNC_STEP);
    Ok(offsets.map(move |offset| read_at(&file, offset, SYNC_STEP)))
}

/// Returns the file name of the checkpoint with the given number.
pub(super) fn name(number: u64) -> String {
    format!("{number:08}{SUFFIX}")
}

/// Decodes a checkpoint file. Returns `None` if the file is damaged or belongs to another shard.
pub(super) fn decode(raw: Bytes, shard: u32) -> Option<Checkpoint> {
    let head = raw.get(..32)?;
    let mut zeroed = head.to_vec();
    put_at(&mut zeroed, 8, &[0; 4]);
    let data = raw.slice(32..);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&zeroed), &data);
    let known = u32_at(head, 0) == MAGIC && u32_at(head, 4) == VERSION && u32_at(head, 12) == shard;
    let whole = crc == u32_at(head, 8) && u64_at(head, 24) == data.len() as u64;
    (known && whole).then(|| Checkpoint {
        upto: u64_at(head, 16),
        data,
    })
}

/// Lists the checkpoint files in `dir` with their numbers, newest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(files),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(|n| numbered(n, SUFFIX)) {
            files.push((number, entry.path()));
        }
    }
    files.sort_by(|a, b| b.cmp(a));
    Ok(files)
}
