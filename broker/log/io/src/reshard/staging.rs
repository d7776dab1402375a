//! The staging directory `reshard/`, in which the new logs are built, and the atomic switch to
//! them.
//!
//! A marker file in it holds the new number of shards. While the marker is named `copying`, the old
//! logs are valid. Renaming it to `committed` performs the switch: from then on, any process that
//! opens the data directory first moves the new logs into place.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::ReshardError;
use crate::file::{random_nonce, shard_dir, write_atomically};
use crate::lock::{DataDir, format};
use crate::regular;

const STAGING: &str = "reshard";
const COPYING: &str = "copying";
const COMMITTED: &str = "committed";
const TOKEN: &str = "token";

pub(super) fn path(data: &DataDir) -> PathBuf {
    data.path().join(STAGING)
}

/// Rejects a data directory whose shard folders are symlinks or are on other volumes.
///
/// # Errors
/// Returns `Elsewhere` or a file system error.
pub fn check(data: &DataDir) -> Result<(), ReshardError> {
    let device = data.path().metadata()?.dev();
    for dir in (0..data.shards()).map(|shard| shard_dir(data.path(), shard)) {
        if present(dir.symlink_metadata())?
            .is_some_and(|found| found.is_symlink() || found.dev() != device)
        {
            return Err(ReshardError::Elsewhere(dir));
        }
    }
    Ok(())
}

/// Returns the staging directory for the new logs. Keeps the files of an interrupted attempt with
/// the same shard count.
pub(super) fn begin(data: &DataDir, shards: u32) -> io::Result<PathBuf> {
    // Store the current format first, so that an older build that ignores the staging directory
    // cannot change the old logs.
    data.store_format().map_err(io::Error::other)?;
    let dir = path(data);
    if shards_in(&dir.join(COPYING))? != Some(shards) {
        discard(data)?;
        fs::create_dir(&dir)?;
        // Builds with storage format 9 would move the new shards into place before checking the
        // format. Adding text that they cannot parse to the marker file stops them.
        let text = format!("{shards} in format {}", data.format());
        write_atomically(&dir, COPYING, &[text.as_bytes()])?;
        sync(data.path())?;
    }
    Ok(dir)
}

/// Returns the random token that identifies the resharded copy in the staging directory `dir`,
/// creating it if necessary.
pub(super) fn token(dir: &Path) -> io::Result<bytes::Bytes> {
    if !dir.join(TOKEN).try_exists()? {
        write_atomically(dir, TOKEN, &[format!("{:016x}", random_nonce()).as_bytes()])?;
    }
    Ok(regular::read(&dir.join(TOKEN))?.into())
}

/// Returns whether the staging directory holds a resharded copy of the logs, finished or not.
pub fn exists(data: &DataDir) -> bool {
    path(data).join(COPYING).exists()
}

/// Returns whether a switch to new shards is committed but unfinished, so that opening the data
/// directory would modify it.
pub fn is_committed(data: &Path) -> bool {
    data.join(STAGING).join(COMMITTED).exists()
}

/// Discards an unfinished copy with a warning. Call this before changing the old logs, which would
/// make the copy outdated.
///
/// # Errors
/// Returns any file system error.
pub fn discard(data: &DataDir) -> io::Result<()> {
    if exists(data) {
        tracing::warn!("discarding the copy of an unfinished `vela reshard` or `vela migrate`");
    }
    remove(data)
}

/// Removes the staging directory, including the resharded copy of the logs in it.
///
/// # Errors
/// Returns any file system error.
pub fn remove(data: &DataDir) -> io::Result<()> {
    let dir = path(data);
    if present(fs::remove_file(dir.join(COPYING)))?.is_some() {
        sync(&dir)?;
    }
    present(fs::remove_dir_all(dir)).map(drop)
}

pub(super) fn commit(data: &Path) -> io::Result<()> {
    let dir = data.join(STAGING);
    sync(&dir)?;
    fs::rename(dir.join(COPYING), dir.join(COMMITTED))
}

/// Completes a committed switch to the new shards, if there is one, from wherever it was
/// interrupted. The caller must hold the directory's lock.
pub(crate) fn finish(data: &Path) -> io::Result<()> {
    let dir = data.join(STAGING);
    let Some(shards) = shards_in(&dir.join(COMMITTED))? else {
        return Ok(());
    };
    let format = format::of_directory(data).map_err(io::Error::other)?;
    sync(&dir)?;
    for shard in 0..shards {
        let (new, place) = (shard_dir(&dir, shard), shard_dir(data, shard));
        if new.try_exists()? {
            present(fs::remove_dir_all(&place))?;
            fs::rename(new, place)?;
        }
    }
    // Delete surplus shards from the highest number down, so that after a crash the remaining ones
    // are still contiguous and are found again.
    let surplus = (shards..)
        .map(|shard| shard_dir(data, shard))
        .take_while(|old| old.exists());
    surplus
        .collect::<Vec<_>>()
        .iter()
        .rev()
        .try_for_each(fs::remove_dir_all)?;
    format::write(data, format, shards).map_err(io::Error::other)?;
    fs::remove_dir_all(dir)?;
    sync(data)
}

fn shards_in(file: &Path) -> io::Result<Option<u32>> {
    let parse = |text: Vec<u8>| {
        let shards = String::from_utf8_lossy(&text)
            .split(' ')
            .next()
            .and_then(|it| it.parse().ok())
            .filter(|shards| *shards > 0);
        shards.ok_or_else(|| {
            io::Error::other(format!("{} holds no number of shards", file.display()))
        })
    };
    present(regular::read(file))?.map(parse).transpose()
}

/// Converts a `NotFound` error into `Ok(None)`.
fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
