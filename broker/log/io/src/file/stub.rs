//! The stub that stands for an offloaded file: `00000001.seg.offloaded` names the objects that have its bytes.
//!
//! A stub is synced before its file is removed, and counts if both exist: the file may have been recycled by then.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{self, File};
use vela_log::sorted::FileId;
use vela_log::wal::WalError;

use super::super::regular;
use super::errors::wal_error;
use super::manifest::write_atomically_with;
use super::recover::corrupt;
use super::segment::{Flush, SegmentHeader, numbered};

const SUFFIX: &str = ".offloaded";

fn name(file: FileId) -> String {
    format!("{file}{SUFFIX}")
}

/// What the checksum of a stub starts from, so that it passes in no other place.
fn place(dir: &Path, file: FileId) -> String {
    format!(
        "{}/{}",
        dir.file_name().unwrap_or_default().display(),
        name(file)
    )
}

pub(super) fn path(dir: &Path, file: FileId) -> PathBuf {
    dir.join(name(file))
}

/// The file that a stub of this name stands for.
fn parse(name: &str) -> Option<FileId> {
    let name = name.strip_suffix(SUFFIX)?;
    (numbered(name, ".seg").map(FileId::segment)).or_else(|| FileId::parse(name))
}

/// Whether this is the name of a stub that a crash has left unfinished.
pub(super) fn is_unfinished(name: &str) -> bool {
    name.strip_suffix(".tmp").and_then(parse).is_some()
}

pub(super) fn write(dir: &Path, file: &File, flush: Flush<'_>) -> io::Result<()> {
    let id = FileId(file.id);
    write_atomically_with(
        dir,
        &name(id),
        &[&format::seal(&place(dir, id), file)],
        flush,
    )
}

/// Removes the stub of a file. False if it has none. One that is left is removed at the next start.
pub(super) fn remove(dir: &Path, file: FileId) -> bool {
    match fs::remove_file(path(dir, file)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return false,
        Err(error) => {
            tracing::warn!(%file, %error, "a stub that is not needed could not be removed")
        }
        Ok(()) => {}
    }
    true
}

/// The offloaded files of a shard, in the order of their ids.
pub(super) fn list(dir: &Path) -> io::Result<Vec<FileId>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        files.extend(entry?.file_name().to_str().and_then(parse));
    }
    files.sort_unstable();
    Ok(files)
}

pub(super) fn load(dir: &Path, file: FileId) -> Result<File, WalError> {
    let path = path(dir, file);
    let raw = regular::read(&path).map_err(|e| wal_error("reading", &path, &e))?;
    format::unseal(&place(dir, file), &raw)
        .map_err(|_| corrupt(&path, 0, 0, "it does not match its checksum".into()))
}

/// The offloaded files of all shards of a data directory.
///
/// # Errors
/// If a stub is damaged or cannot be read.
pub fn offloaded_files(data: &Path, shards: u32) -> Result<Vec<File>, WalError> {
    let mut files = Vec::new();
    for dir in (0..shards).map(|shard| super::shard_dir(data, shard)) {
        for file in list(&dir).map_err(|e| wal_error("listing", &dir, &e))? {
            files.push(load(&dir, file)?);
        }
    }
    Ok(files)
}

impl SegmentHeader {
    /// The segment as a file of a snapshot, up to this block.
    pub(super) fn as_file(&self, last_seq: u64) -> File {
        File {
            id: self.id,
            identity: vec![self.epoch, self.nonce, self.first_seq],
            version: last_seq,
            runs: Vec::new(),
        }
    }

    /// The header of a file of a snapshot, if that is a segment.
    pub(super) fn of_file(shard: u32, file: &File) -> Option<Self> {
        let id = FileId(file.id).as_segment();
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
