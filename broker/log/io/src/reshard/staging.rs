//! The directory `reshard/`, in which new logs are made, and the switch to them.
//!
//! One file in it holds the new number of shards. While it is called `copying` the old logs are valid. Renaming it to
//! `committed` is the switch: from then on, any process that opens the data directory first moves the new logs into
//! place.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use vela_base::format::Feature;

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

/// Refuses shards that an operator has put on other volumes.
///
/// # Errors
/// `Elsewhere`, or errors of the file system.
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

/// The directory for the new logs, with what an earlier run for as many shards has left.
pub(super) fn begin(data: &DataDir, shards: u32) -> io::Result<PathBuf> {
    // A build that does not know the staging directory must not change the old logs under it.
    data.store_format().map_err(io::Error::other)?;
    let dir = path(data);
    if shards_in(&dir.join(COPYING))? != Some(shards) {
        discard(data)?;
        fs::create_dir(&dir)?;
        // Versions of format 9 complete a switch before they look at the format, unless they cannot read this.
        let text = match data.format().allows(Feature::FormatCopies) {
            true => format!("{shards} in format {}", data.format()),
            false => shards.to_string(),
        };
        write_atomically(&dir, COPYING, &[text.as_bytes()])?;
        sync(data.path())?;
    }
    Ok(dir)
}

/// The random name of the copy in `dir`.
pub(super) fn token(dir: &Path) -> io::Result<bytes::Bytes> {
    if !dir.join(TOKEN).try_exists()? {
        write_atomically(dir, TOKEN, &[format!("{:016x}", random_nonce()).as_bytes()])?;
    }
    Ok(regular::read(&dir.join(TOKEN))?.into())
}

/// Whether there is a copy, finished or not.
pub fn exists(data: &DataDir) -> bool {
    path(data).join(COPYING).exists()
}

/// Whether a switch is unfinished, so that opening the data directory would change it.
pub fn is_committed(data: &Path) -> bool {
    data.join(STAGING).join(COMMITTED).exists()
}

/// Removes an unfinished copy. To be called before the old logs are changed, because the copy would be out of date.
///
/// # Errors
/// Errors of the file system.
pub fn discard(data: &DataDir) -> io::Result<()> {
    if exists(data) {
        tracing::warn!("discarding the copy of an unfinished `vela reshard` or `vela migrate`");
    }
    remove(data)
}

/// Removes the copy.
///
/// # Errors
/// Errors of the file system.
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

/// Completes a committed switch, if there is one, from whatever point it has reached. The caller has the lock.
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
    // The last one first, so that what a crash leaves is found again.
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

/// `None` if there is no such file.
fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
