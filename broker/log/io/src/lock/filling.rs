//! The data directory into which a broker's or cluster's data is copied. The copy can be
//! interrupted and resumed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use vela_base::format::Format;

use super::bucket::STAGING;
use super::{DataDirError, FORMAT, RestoreTargetDir, format, io_at, lock, sync_ancestors};
use crate::file::write_atomically;
use crate::regular;

/// The name of the file in the staging folder that identifies the source of the copy.
const TOKEN: &str = "token";

/// A locked target directory of a resumable copy. No broker can start on it before
/// [`Self::finish`]. Unlike a [`RestoreTargetDir`], it keeps its files when an attempt fails.
#[derive(Debug)]
pub struct CopyTargetDir {
    path: PathBuf,
    token: Option<Vec<u8>>,
    _lock: File,
}

impl CopyTargetDir {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    /// Returns `NotEmpty` if the directory contains anything other than authentication keys and an
    /// unfinished copy.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        let (staging, io) = (path.join(STAGING), io_at(path));
        let file = staging.join(TOKEN);
        if !file.exists() {
            drop(RestoreTargetDir::lock(path)?);
        }
        let _lock = lock(path)?;
        let token = file.exists().then(|| regular::read(&file));
        let token = token.transpose().map_err(io)?;
        if token.is_some() {
            // The previous attempt may have been interrupted in `finish`, so move any files back
            // into the staging folder.
            move_data(path, &staging).map_err(io)?;
        }
        let path = path.to_path_buf();
        Ok(Self { path, token, _lock })
    }

    /// Reads the token that identifies the source of an earlier, unfinished copy into the
    /// directory, without creating or locking the directory. Returns an empty token if there is
    /// none.
    ///
    /// # Errors
    /// Returns `NotEmpty`, like [`Self::lock`].
    pub fn check(path: &Path) -> Result<Vec<u8>, DataDirError> {
        let file = path.join(STAGING).join(TOKEN);
        match file.exists() {
            true => regular::read(&file).map_err(io_at(path)),
            false => RestoreTargetDir::check(path).map(|()| Vec::new()),
        }
    }

    /// Returns the token that identifies the source of an earlier, unfinished copy into this
    /// directory.
    pub fn token(&self) -> Option<&[u8]> {
        self.token.as_deref()
    }

    /// Returns the staging folder for the shards and the metadata. The folder is emptied unless its
    /// files belong to the copy identified by `token`.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn begin(&self, token: &[u8]) -> Result<PathBuf, DataDirError> {
        let staging = self.path.join(STAGING);
        let begin = || {
            // Clear the token that identifies the copy's source first, so that after a crash no
            // attempt resumes with partly deleted files.
            write_atomically(&staging, TOKEN, &[])?;
            for path in data_in(&staging)? {
                match path.is_dir() {
                    true => fs::remove_dir_all(path)?,
                    false => fs::remove_file(path)?,
                }
            }
            sync(&staging)?;
            write_atomically(&staging, TOKEN, &[token])?;
            sync_ancestors(&staging)
        };
        if self.token() != Some(token) {
            begin().map_err(io_at(&staging))?;
        }
        Ok(staging)
    }

    /// Completes the copy by moving the staged files, which must already be synced, into the data
    /// directory.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn finish(self, format: Format, shards: u32) -> Result<(), DataDirError> {
        let (staging, io) = (self.path.join(STAGING), io_at(&self.path));
        format::write(&staging, format, shards)?;
        move_data(&staging, &self.path).map_err(io)?;
        // One atomic rename of the staging folder both allows brokers to start and removes the
        // token file that marks an unfinished copy.
        let ended = staging.with_extension("done");
        fs::rename(&staging, &ended).map_err(io)?;
        fs::remove_dir_all(ended).map_err(io)?;
        sync(&self.path).map_err(io)
    }
}

/// Lists the shard folders, metadata files and format files that a copy has created in `dir`.
fn data_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let begins = |start: &str| name.as_encoded_bytes().starts_with(start.as_bytes());
        if begins("lane-") || begins("meta") || begins(FORMAT) {
            found.push(dir.join(name));
        }
    }
    Ok(found)
}

fn move_data(from: &Path, to: &Path) -> io::Result<()> {
    for path in data_in(from)? {
        fs::rename(&path, to.join(path.file_name().unwrap_or_default()))?;
    }
    sync(to)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::DataDir;

    const FILES: [&str; 4] = ["lane-0", FORMAT, "meta.redb", "lane-1"];

    fn half_made() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let staging = CopyTargetDir::lock(dir.path())
            .unwrap()
            .begin(b"a")
            .unwrap();
        for name in FILES {
            fs::write(staging.join(name), name).unwrap();
        }
        (dir, staging)
    }

    #[test]
    fn a_copy_that_is_cut_short_lets_no_broker_in_and_is_continued() {
        for moved in 0..=FILES.len() {
            let (dir, staging) = half_made();
            let path = dir.path();
            for name in &FILES[..moved] {
                fs::rename(staging.join(name), path.join(name)).unwrap();
            }
            let opened = DataDir::open(path, None, 1);
            assert!(matches!(opened, Err(DataDirError::Restoring { .. })));
            let filling = CopyTargetDir::lock(path).unwrap();
            assert_eq!(filling.token(), Some(&b"a"[..]));
            assert_eq!(data_in(&filling.begin(b"a").unwrap()).unwrap().len(), 4);
            filling.finish(Format::NEWEST, 2).unwrap();
            assert_eq!(DataDir::open(path, None, 1).unwrap().shards(), 2);
            assert!(matches!(
                CopyTargetDir::lock(path),
                Err(DataDirError::NotEmpty { .. })
            ));
            assert!(FILES.iter().all(|name| path.join(name).exists()));
        }
    }

    #[test]
    fn another_copy_begins_with_no_files() {
        let (dir, staging) = half_made();
        CopyTargetDir::lock(dir.path())
            .unwrap()
            .begin(b"b")
            .unwrap();
        assert!(data_in(&staging).unwrap().is_empty());
    }
}
