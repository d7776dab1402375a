//! Stub files for offloaded files. For example, `00000001.seg.offloaded` lists the bucket objects
//! that store that segment.
//!
//! A stub is synced before the original file is removed. If both exist, the stub takes precedence,
//! because the file may already have been recycled.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{self, BackupFileEntry};
use vela_log::sorted::ShardFileId;
use vela_log::wal::WalError;

use super::super::regular;
use super::errors::wal_error;
use super::manifest::write_atomically_with;
use super::recover::corrupt;
use super::segment::{SegmentHeader, SyncFileFn, numbered};

const SUFFIX: &str = ".offloaded";

fn name(file: ShardFileId) -> String {
    format!("{file}{SUFFIX}")
}

/// Returns the string that seeds the checksum of an offloaded file's stub (local placeholder), so
/// that a stub moved to another name or shard fails verification.
fn place(dir: &Path, file: ShardFileId) -> String {
    format!(
        "{}/{}",
        dir.file_name().unwrap_or_default().display(),
        name(file)
    )
}

pub(super) fn path(dir: &Path, file: ShardFileId) -> PathBuf {
    dir.join(name(file))
}

/// Parses a stub's file name and returns the id of the offloaded file.
fn parse(name: &str) -> Option<ShardFileId> {
    let name = name.strip_suffix(SUFFIX)?;
    (numbered(name, ".seg").map(ShardFileId::segment)).or_else(|| ShardFileId::parse(name))
}

/// Returns whether `name` is the half-written placeholder (stub) of an offloaded file, left behind
/// by a crash.
pub(super) fn is_unfinished(name: &str) -> bool {
    name.strip_suffix(".tmp").and_then(parse).is_some()
}

pub(super) fn write(dir: &Path, file: &BackupFileEntry, flush: SyncFileFn<'_>) -> io::Result<()> {
    let id = ShardFileId(file.id);
    write_atomically_with(
        dir,
        &name(id),
        &[&format::seal(&place(dir, id), file)],
        flush,
    )
}

/// Deletes the stub (local placeholder) of an offloaded file. Returns false if there is no stub. If
/// deletion fails, the next start deletes the stub.
pub(super) fn remove(dir: &Path, file: ShardFileId) -> bool {
    match fs::remove_file(path(dir, file)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return false,
        Err(error) => {
            tracing::warn!(%file, %error, "a stub that is not needed could not be removed")
        }
        Ok(()) => {}
    }
    true
}

/// Lists the offloaded files of a shard, sorted by id.
pub(super) fn list(dir: &Path) -> io::Result<Vec<ShardFileId>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.extend(entry?.file_name().to_str().and_then(parse));
    }
    files.sort_unstable();
    Ok(files)
}

pub(super) fn load(dir: &Path, file: ShardFileId) -> Result<BackupFileEntry, WalError> {
    let path = path(dir, file);
    let raw = regular::read(&path).map_err(|e| wal_error("reading", &path, &e))?;
    format::unseal(&place(dir, file), &raw)
        .map_err(|_| corrupt(&path, 0, 0, "it does not match its checksum".into()))
}

/// Loads the local placeholders (stubs) of all offloaded files in a data directory.
///
/// # Errors
/// Fails if a stub is damaged or cannot be read.
pub fn offloaded_files(data: &Path, shards: u32) -> Result<Vec<BackupFileEntry>, WalError> {
    let mut files = Vec::new();
    for dir in (0..shards).map(|shard| super::shard_dir(data, shard)) {
        for file in list(&dir).map_err(|e| wal_error("listing", &dir, &e))? {
            files.push(load(&dir, file)?);
        }
    }
    Ok(files)
}

impl SegmentHeader {
    /// Describes the segment, up to block `last_seq`, as a file in a backup snapshot.
    pub(super) fn as_file(&self, last_seq: u64) -> BackupFileEntry {
        BackupFileEntry {
            id: self.id,
            identity: vec![self.epoch, self.nonce, self.first_seq],
            version: last_seq,
            runs: Vec::new(),
        }
    }

    /// Reconstructs the segment header from a file in a backup snapshot. Returns `None` if the file
    /// is not a segment.
    pub(super) fn of_file(shard: u32, file: &BackupFileEntry) -> Option<Self> {
        let id = ShardFileId(file.id).as_segment();
        let id = id.filter(|id| *id != format::CHECKPOINT)?;
        let &[epoch, nonce, first_seq] = &file.identity[..] else {
            return None;
        };
        Some(Self {
            shard,
            id,
            epoch,
            first_seq,
            nonce,
        })
    }
}
