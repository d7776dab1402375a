//! The bucket-related parts of a data directory: the `bucket` file, and the staging folder for a
//! restore.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{self, BucketOwnershipRecord};
use vela_base::format::Format;

use super::{
    AUTH_FOLDER, DataDir, DataDirError, LOCK, OFFLOAD_SINCE, io_at, lock, make_private,
    sync_ancestors,
};
use crate::file::{has_offloaded, write_atomically};
use crate::regular;

const BUCKET: &str = "bucket";
/// The name of the staging folder into which a restore downloads files.
pub(super) const STAGING: &str = "restoring";

/// Stores the data directory's record of its bucket prefix in the `bucket` file. The caller must
/// hold the directory's lock.
///
/// # Errors
/// Returns any file system error.
pub fn bind(dir: &Path, binding: &BucketOwnershipRecord) -> Result<(), DataDirError> {
    let stored = write_atomically(dir, BUCKET, &[&format::seal(BUCKET, binding)]);
    stored.map_err(io_at(&dir.join(BUCKET)))
}

impl DataDir {
    /// Reads the directory's record of the bucket prefix that it has claimed. Returns an empty
    /// record if the directory has never used a bucket.
    ///
    /// # Errors
    /// Fails if the `bucket` file is damaged or cannot be read.
    pub fn binding(&self) -> Result<BucketOwnershipRecord, DataDirError> {
        let path = self.path.join(BUCKET);
        match regular::read(&path) {
            Ok(raw) => {
                format::unseal(BUCKET, &raw).map_err(|_| DataDirError::Binding { file: path })
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BucketOwnershipRecord::default()),
            Err(error) => Err(DataDirError::Io { path, error }),
        }
    }

    /// Replaces the directory's record of the bucket prefix that it has claimed.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn rebind(&self, binding: &BucketOwnershipRecord) -> Result<(), DataDirError> {
        bind(&self.path, binding)
    }

    /// Returns whether a broker has ever used a bucket with this directory.
    pub fn has_used_bucket(&self) -> bool {
        self.path.join(BUCKET).exists()
    }

    /// Checks that the directory has no offloaded files, for operations that run without a bucket.
    ///
    /// # Errors
    /// Returns `Offloaded` if some files exist only in a bucket.
    pub fn check_nothing_offloaded(&self) -> Result<(), DataDirError> {
        let may_have = self.version >= OFFLOAD_SINCE || self.has_used_bucket();
        if !may_have || !has_offloaded(&self.path, self.shards).map_err(io_at(&self.path))? {
            return Ok(());
        }
        Err(DataDirError::Offloaded {
            dir: self.path.clone(),
            url: (self.binding().ok().map(|it| it.url))
                .filter(|it| !it.is_empty())
                .unwrap_or("URL".into()),
        })
    }
}

fn check_empty(path: &Path) -> Result<(), DataDirError> {
    let io = io_at(path);
    for entry in fs::read_dir(path).map_err(io)? {
        let name = entry.map_err(io)?.file_name();
        if ![LOCK, AUTH_FOLDER, STAGING, "lost+found"]
            .iter()
            .any(|it| name == *it)
        {
            let (dir, found) = (path.to_path_buf(), name.into());
            return Err(DataDirError::NotEmpty { dir, found });
        }
    }
    Ok(())
}

/// A locked, empty data directory that is the target of a restore.
#[derive(Debug)]
pub struct RestoreTargetDir {
    path: PathBuf,
    _lock: File,
}

impl RestoreTargetDir {
    /// Locks the directory, creating it if necessary, and discards any files left by an unfinished
    /// restore.
    ///
    /// # Errors
    /// Returns `NotEmpty` if the directory contains anything other than authentication keys.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        let io = io_at(path);
        fs::create_dir_all(path).map_err(io)?;
        check_empty(path)?;
        if !path.join(LOCK).exists() {
            make_private(path).map_err(io)?;
        }
        let vacancy = Self {
            _lock: lock(path)?,
            path: path.to_path_buf(),
        };
        let staging = vacancy.staging();
        if staging.exists() {
            fs::remove_dir_all(&staging).map_err(io_at(&staging))?;
        }
        fs::create_dir(&staging).map_err(io_at(&staging))?;
        Ok(vacancy)
    }

    /// Checks that the directory is missing or has no data, without creating or locking it.
    ///
    /// # Errors
    /// Returns `NotEmpty`, like [`Self::lock`].
    pub fn check(path: &Path) -> Result<(), DataDirError> {
        match path.try_exists().map_err(io_at(path))? {
            true => check_empty(path),
            false => Ok(()),
        }
    }

    /// Returns the staging folder into which the restored files are written.
    pub fn staging(&self) -> PathBuf {
        self.path.join(STAGING)
    }

    /// Completes the restore: syncs the staged files and moves them into the data directory.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn fill(
        &self,
        format: Format,
        shards: u32,
        binding: Option<&BucketOwnershipRecord>,
    ) -> Result<(), DataDirError> {
        let (io, staging) = (io_at(&self.path), self.staging());
        let move_up = || {
            sync_all_in(&staging)?;
            for entry in fs::read_dir(&staging)?.collect::<io::Result<Vec<_>>>()? {
                fs::rename(entry.path(), self.path.join(entry.file_name()))?;
            }
            fs::remove_dir(&staging)?;
            File::open(&self.path)?.sync_all()?;
            sync_ancestors(&self.path)
        };
        move_up().map_err(io)?;
        if let Some(binding) = binding {
            bind(&self.path, binding)?;
        }
        // Write the `format` file last, because a broker refuses to start on logs without it.
        super::format::write(&self.path, format, shards)
    }
}

/// Deletes the staged files of a failed restore. The empty staging folder remains, so that a broker
/// cannot start without the data.
impl Drop for RestoreTargetDir {
    fn drop(&mut self) {
        match fs::remove_dir_all(self.staging()).and_then(|()| fs::create_dir(self.staging())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!("{} could not be removed: {error}", self.staging().display());
            }
            _ => {}
        }
    }
}

fn sync_all_in(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => sync_all_in(&entry.path())?,
            false => File::open(entry.path())?.sync_all()?,
        }
    }
    File::open(dir)?.sync_all()
}
