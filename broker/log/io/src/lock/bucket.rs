//! What a data directory has to do with a bucket: the file `bucket`, and the place for a restore.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use vela_backup::format::{self, Binding};
use vela_base::format::Format;

use super::{
    AUTH_FOLDER, DataDir, DataDirError, LOCK, OFFLOAD_SINCE, io_at, lock, make_private,
    sync_ancestors,
};
use crate::file::{has_offloaded, write_atomically};
use crate::regular;

const BUCKET: &str = "bucket";
/// The folder that a restore fills.
pub(super) const STAGING: &str = "restoring";

/// Stores what a directory remembers of its bucket. The caller holds the directory's lock.
///
/// # Errors
/// Those of the file system.
pub fn bind(dir: &Path, binding: &Binding) -> Result<(), DataDirError> {
    let stored = write_atomically(dir, BUCKET, &[&format::seal(BUCKET, binding)]);
    stored.map_err(io_at(&dir.join(BUCKET)))
}

impl DataDir {
    /// What the directory remembers of a bucket; nothing if it never had one.
    ///
    /// # Errors
    /// If the file is damaged or cannot be read.
    pub fn binding(&self) -> Result<Binding, DataDirError> {
        let path = self.path.join(BUCKET);
        match regular::read(&path) {
            Ok(raw) => {
                format::unseal(BUCKET, &raw).map_err(|_| DataDirError::Binding { file: path })
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Binding::default()),
            Err(error) => Err(DataDirError::Io { path, error }),
        }
    }

    /// Replaces that.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn rebind(&self, binding: &Binding) -> Result<(), DataDirError> {
        bind(&self.path, binding)
    }

    /// Whether a broker has had a bucket with this directory.
    pub fn has_used_bucket(&self) -> bool {
        self.path.join(BUCKET).exists()
    }

    /// For work that has no bucket.
    ///
    /// # Errors
    /// `Offloaded` if some files are only in a bucket.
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

/// A locked directory without data, which a restore is to fill.
#[derive(Debug)]
pub struct Vacancy {
    path: PathBuf,
    _lock: File,
}

impl Vacancy {
    /// Locks the directory, making it if need be, and discards what an unfinished restore has left in it.
    ///
    /// # Errors
    /// `NotEmpty` if it has anything else than keys.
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
    /// `NotEmpty`, as [`Self::lock`].
    pub fn check(path: &Path) -> Result<(), DataDirError> {
        match path.try_exists().map_err(io_at(path))? {
            true => check_empty(path),
            false => Ok(()),
        }
    }

    /// The folder for the files.
    pub fn staging(&self) -> PathBuf {
        self.path.join(STAGING)
    }

    /// Syncs the files, and makes them those of a data directory.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn fill(
        &self,
        format: Format,
        shards: u32,
        binding: Option<&Binding>,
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
        // Last: a start refuses logs without the file `format`.
        super::format::write(&self.path, format, shards)
    }
}

/// A restore that has failed gives its room back. The empty folder keeps a broker from starting without the data.
impl Drop for Vacancy {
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
