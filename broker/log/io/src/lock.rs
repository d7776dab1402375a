//! The data directory: its lock, its format version and its number of shards.

mod bucket;
mod filling;
pub(crate) mod format;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, flock};
use vela_base::format::Format;

pub use self::bucket::{RestoreTargetDir, bind};
pub use self::filling::CopyTargetDir;
use self::format::FORMAT;
pub use self::format::FormatVersionFile;
use super::{REMEDY, regular};

/// The first format version in which a data directory may have offloaded files.
const OFFLOAD_SINCE: u32 = 5;
const LOCK: &str = "LOCK";
/// The folder for authentication keys and tokens. The first start fills it before opening the data
/// directory.
pub const AUTH_FOLDER: &str = "auth";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock on the data directory.
    #[error(
        "the data directory {} is in use by process {pid}: stop that process or give this one another directory",
        dir.display()
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
        /// The id of the other process, or a placeholder if it is unknown.
        pid: String,
    },
    /// The data directory has a format version that this build cannot read.
    #[error(
        "the data directory {} has format version {found}, this build reads versions 1 to {}: \
         use the build that made it, or another directory",
        dir.display(),
        Format::NEWEST
    )]
    Version {
        /// The data directory.
        dir: PathBuf,
        /// The format version found in the directory.
        found: u32,
    },
    /// The data directory was created with a different number of shards.
    #[error(
        "the data directory {0} was made with {found} shards, {wanted} are asked for: leave the setting out, \
         set it to {found}, or run `vela reshard --data-dir {0} --shards {wanted}` first",
        .dir.display()
    )]
    Shards {
        /// The data directory.
        dir: PathBuf,
        /// The directory's number of shards.
        found: u32,
        /// The requested number of shards.
        wanted: u32,
    },
    /// The `format` file is missing or cannot be parsed.
    #[error("{} is damaged or missing ({what}). {REMEDY}", file.display())]
    Format {
        /// The path of the missing or unparsable `format` file.
        file: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// The path is not a directory.
    #[error(
        "the data directory {} cannot be used: it is not a directory. Name another one, or remove what is there",
        dir.display()
    )]
    NotADirectory {
        /// The path that was given as the data directory.
        dir: PathBuf,
    },
    /// The directory contains no broker data.
    #[error("{} is not a broker's data directory: check --data-dir", dir.display())]
    NoData {
        /// The path that was given as the data directory.
        dir: PathBuf,
    },
    /// The directory has offloaded files, which cannot be read without their bucket.
    #[error(
        "the data directory {} has files that are only in a bucket. A broker needs `--storage-url {url}` \
         for them. If the bucket is permanently lost, `vela repair --bucket-is-lost` gives them up",
        dir.display()
    )]
    Offloaded {
        /// The data directory.
        dir: PathBuf,
        /// The URL of the bucket and prefix that hold the offloaded files.
        url: String,
    },
    /// The `bucket` file, which binds the directory to its bucket prefix, is damaged.
    #[error(
        "{} is damaged. Use `vela restore`, or remove the file and give the broker a new prefix if nothing is offloaded",
        file.display()
    )]
    Binding {
        /// The path of the damaged `bucket` file.
        file: PathBuf,
    },
    /// A restore into the directory is in progress or has failed.
    #[error(
        "`vela restore` has not finished in {0}. Run it again, or remove {0}/restoring to begin without data",
        .dir.display()
    )]
    Restoring {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory is not empty, so a restore would overwrite data.
    #[error("{} is not empty: it has {}. Restore into a new directory", dir.display(), found.display())]
    NotEmpty {
        /// The data directory.
        dir: PathBuf,
        /// The name of one existing file or folder in the directory.
        found: PathBuf,
    },
    /// A file system operation failed.
    #[error(
        "the data directory cannot be used: {}: {error}. The broker needs to read and write it and all its files",
        path.display()
    )]
    Io {
        /// The directory or file on which the operation failed.
        path: PathBuf,
        /// The underlying IO error.
        error: io::Error,
    },
}

fn io_at(path: &Path) -> impl Fn(io::Error) -> DataDirError + Copy {
    move |error| DataDirError::Io {
        path: path.to_path_buf(),
        error,
    }
}

/// A data directory that this process holds an exclusive lock on. Dropping the value releases the
/// lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    shards: u32,
    /// The format version that the directory had when it was opened.
    version: u32,
    format: Arc<FormatVersionFile>,
    // The lock is held as long as this file stays open.
    _lock: Option<File>,
}

impl DataDir {
    /// Locks the data directory, creating it if necessary. A new directory gets `shards` shards, or
    /// `shards_default` if `shards` is `None` (at least 1). An existing directory keeps its shard
    /// count, which must match `shards` if given.
    pub fn open(
        path: &Path,
        shards: Option<u32>,
        shards_default: u32,
    ) -> Result<Self, DataDirError> {
        let io = io_at(path);
        if path.exists() && !path.is_dir() {
            return Err(DataDirError::NotADirectory {
                dir: path.to_path_buf(),
            });
        }
        if path.join(bucket::STAGING).exists() {
            let dir = path.to_path_buf();
            return Err(DataDirError::Restoring { dir });
        }
        fs::create_dir_all(path).map_err(io)?;
        make_private(path).map_err(io)?;
        let lock = lock(path)?;
        super::reshard::staging::finish(path).map_err(io)?;
        let (version, shards) = match (format::read(path)?, shards) {
            (Some((_, found)), Some(wanted)) if found != wanted => {
                let dir = path.to_path_buf();
                return Err(DataDirError::Shards { dir, found, wanted });
            }
            (Some(found), _) => found,
            (None, _) => {
                let shards = shards.unwrap_or(shards_default).max(1);
                sync_ancestors(path).map_err(io)?;
                format::write(path, Format::NEWEST, shards)?;
                (Format::NEWEST.number(), shards)
            }
        };
        Ok(Self {
            path: path.to_path_buf(),
            shards,
            version,
            format: FormatVersionFile::new(path, format::of_directory(path)?, shards).into(),
            _lock: Some(lock),
        })
    }

    /// Locks an existing directory without writing to it, unless `to_write` is set or a
    /// `vela reshard` must be completed. If the `format` file is damaged, the second return value
    /// describes the damage, the shard count is derived from the shard folders, and
    /// [`Self::store_format`] rewrites the file.
    pub fn inspect(path: &Path, to_write: bool) -> Result<(Self, Option<String>), DataDirError> {
        let io = io_at(path);
        let no_data = || DataDirError::NoData {
            dir: path.to_path_buf(),
        };
        if !path.try_exists().map_err(io)? {
            return Err(no_data());
        }
        let names = fs::read_dir(path).map_err(io)?;
        let names = names.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>().map_err(io)?;
        let held = match regular::open(&path.join(LOCK)) {
            Ok(file) => Some(take_lock(path, file)?),
            // A copy of a data directory may lack the lock file and may be read-only, so continue
            // without a lock.
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(io(e)),
        };
        super::reshard::staging::finish(path).map_err(io)?;
        let folders = names
            .iter()
            .filter_map(|name| name.to_str()?.strip_prefix("lane-")?.parse::<u16>().ok());
        let ((version, shards), damage) = match (format::read(path), folders.max()) {
            (Ok(Some(found)), _) => (found, None),
            (Err(DataDirError::Format { file, what }), Some(last)) => {
                let damage = format!("{} is damaged or missing: {what}", file.display());
                ((0, u32::from(last) + 1), Some(damage))
            }
            (Err(error), _) => return Err(error),
            (Ok(None), _) => return Err(no_data()),
        };
        let _lock = match held {
            None if to_write => Some(lock(path)?),
            held => held,
        };
        let data = Self {
            path: path.to_path_buf(),
            format: FormatVersionFile::new(path, format::of_directory(path)?, shards).into(),
            shards,
            version,
            _lock,
        };
        Ok((data, damage))
    }

    /// Writes [`Self::format`] to disk if the stored version is older, so that older builds reject
    /// the directory with a clear error. Call this before writing records or checkpoints. No data
    /// is converted, because a newer format only extends the older one.
    pub fn store_format(&self) -> Result<(), DataDirError> {
        let (from, to) = (self.version, self.format());
        if from < to.number() {
            format::write(&self.path, to, self.shards)?;
            if from > 0 {
                tracing::info!("the data directory was upgraded from format {from} to {to}");
            }
        } else {
            format::write_copy(&self.path, to, self.shards);
        }
        Ok(())
    }

    /// Returns the storage format version that may be written to the directory.
    pub fn format(&self) -> Format {
        self.format.get()
    }

    /// Returns a shared handle to the directory's format version, through which the broker's
    /// threads can read or raise it.
    pub fn format_file(&self) -> Arc<FormatVersionFile> {
        Arc::clone(&self.format)
    }

    /// Returns whether a broker has initialized `path` as its data directory.
    pub fn exists(path: &Path) -> bool {
        path.join(FORMAT).exists()
    }

    /// Returns whether [`Self::open`] would create a new data directory at `path`.
    pub fn is_vacant(path: &Path) -> bool {
        let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
        let signs = [
            path.join(FORMAT),
            path.join(bucket::STAGING),
            crate::file::shard_dir(path, 0),
        ];
        (path.is_dir() || is_missing(path)) && signs.iter().all(|it| !it.exists())
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The number of shards.
    pub fn shards(&self) -> u32 {
        self.shards
    }
}

/// Restricts an empty directory's permissions to its owner. A non-empty directory keeps its mode,
/// because an external backup may depend on it. A volume owned by another user also keeps its mode.
fn make_private(dir: &Path) -> io::Result<()> {
    let is_empty =
        fs::read_dir(dir)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == AUTH_FOLDER));
    let mode = fs::metadata(dir)?.permissions().mode() & 0o777;
    let private = fs::Permissions::from_mode(mode & 0o700);
    let closed = is_empty && fs::set_permissions(dir, private).is_ok();
    if !closed && mode & 0o007 != 0 {
        // Do not suggest mode 700: on a volume with `fsGroup`, Kubernetes needs the group bits or
        // it changes the mode of every file.
        tracing::warn!(
            "the data directory {} has mode {mode:o}, which gives every user \
             of this machine access: have its owner run `chmod o-rwx` on it",
            dir.display()
        );
    }
    Ok(())
}

/// Syncs the ancestors of a new directory, so that it and any parent directories created with it
/// survive a crash.
fn sync_ancestors(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = dir.metadata()?.dev();
    for ancestor in dir.ancestors().skip(1) {
        match File::open(ancestor) {
            // Stop at a mount point or an unreadable directory, because this process cannot have
            // created either.
            Ok(file) if file.metadata()?.dev() != device => break,
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => break,
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File, DataDirError> {
    let path = dir.join(LOCK);
    let io = io_at(&path);
    regular::check(&path).map_err(io)?;
    let mut options = OpenOptions::new();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(io)?;
    let mut file = take_lock(dir, file)?;
    file.set_len(0).map_err(io)?;
    file.rewind().map_err(io)?;
    writeln!(file, "{}", std::process::id()).map_err(io)?;
    Ok(file)
}

fn take_lock(dir: &Path, mut file: File) -> Result<File, DataDirError> {
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            // The process id is used only in the error message, so ignore a failed read.
            let _ = file.read_to_string(&mut pid);
            let pid = pid
                .trim()
                .parse::<u32>()
                .map_or("(unknown)".into(), |p| p.to_string());
            Err(DataDirError::InUse {
                dir: dir.to_path_buf(),
                pid,
            })
        }
        Err(e) => Err(io_at(&dir.join(LOCK))(e.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_user_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), None, 4).unwrap();
        // Opening the lock file again conflicts with the first lock, just as it would from another
        // process.
        let error = DataDir::open(dir.path(), None, 4).unwrap_err().to_string();
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        assert!(error.contains(dir.path().to_str().unwrap()), "{error}");
        drop(first);
        DataDir::open(dir.path(), None, 4).unwrap();
    }

    #[test]
    fn the_number_of_shards_is_fixed_at_creation() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("new");
        assert_eq!(DataDir::open(&dir, Some(3), 9).unwrap().shards(), 3);
        assert_eq!(DataDir::open(&dir, None, 9).unwrap().shards(), 3);
        let error = DataDir::open(&dir, Some(5), 9).unwrap_err().to_string();
        assert!(
            error.contains("made with 3 shards") && error.contains("5 are asked"),
            "{error}"
        );
    }

    #[test]
    fn no_flipped_bit_of_the_format_file_goes_unnoticed() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), Some(3), 1).unwrap());
        let file = dir.path().join(FORMAT);
        let intact = fs::read(&file).unwrap();
        for bit in 0..8 * intact.len() {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, damaged).unwrap();
            let opened = DataDir::open(dir.path(), None, 1);
            assert!(matches!(opened, Err(DataDirError::Format { .. })), "{bit}");
        }
    }

    #[test]
    fn other_formats_and_damage_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), Some(2), 1).unwrap());
        let file = dir.path().join(FORMAT);
        let refusal = || DataDir::open(dir.path(), None, 1).unwrap_err();
        fs::write(&file, "version=99\nshards=2\n").unwrap();
        assert!(matches!(refusal(), DataDirError::Version { found: 99, .. }));
        for damaged in [
            &b"version=1\n"[..],
            b"\xff\xfe",
            b"",
            b"version=1\nshards=0\n",
        ] {
            fs::write(&file, damaged).unwrap();
            assert!(matches!(refusal(), DataDirError::Format { .. }));
        }
        fs::remove_file(&file).unwrap();
        fs::create_dir(dir.path().join("lane-0")).unwrap();
        assert!(matches!(refusal(), DataDirError::Format { .. }));
    }
}
