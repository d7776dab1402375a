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

pub use self::bucket::{Vacancy, bind};
pub use self::filling::Filling;
use self::format::FORMAT;
pub use self::format::FormatFile;
use super::{REMEDY, regular};

/// From this format on a directory may have offloaded files.
const OFFLOAD_SINCE: u32 = 5;
const LOCK: &str = "LOCK";
/// The folder of keys and tokens, which a first start fills before it opens the directory.
pub const AUTH_FOLDER: &str = "auth";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error(
        "the data directory {} is in use by process {pid}: stop that process or give this one another directory",
        dir.display()
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The other process, as far as it is known.
        pid: String,
    },
    /// The directory was made by another version.
    #[error(
        "the data directory {} has format version {found}, this build reads versions 1 to {}: \
         use the build that made it, or another directory",
        dir.display(),
        Format::NEWEST
    )]
    Version {
        /// The directory.
        dir: PathBuf,
        /// The directory's version.
        found: u32,
    },
    /// The directory was made for another number of shards.
    #[error(
        "the data directory {0} was made with {found} shards, {wanted} are asked for: leave the setting out, \
         set it to {found}, or run `vela reshard --data-dir {0} --shards {wanted}` first",
        .dir.display()
    )]
    Shards {
        /// The directory.
        dir: PathBuf,
        /// The directory's number of shards.
        found: u32,
        /// The requested number.
        wanted: u32,
    },
    /// The file `format` is missing or cannot be understood.
    #[error("{} is damaged or missing ({what}). {REMEDY}", file.display())]
    Format {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The path is not a directory.
    #[error(
        "the data directory {} cannot be used: it is not a directory. Name another one, or remove what is there",
        dir.display()
    )]
    NotADirectory {
        /// The path.
        dir: PathBuf,
    },
    /// No broker has used the directory.
    #[error("{} is not a broker's data directory: check --data-dir", dir.display())]
    NoData {
        /// The path.
        dir: PathBuf,
    },
    /// Some of its files are only in a bucket.
    #[error(
        "the data directory {} has files that are only in a bucket. A broker needs `--storage-url {url}` \
         for them. If the bucket is permanently lost, `vela repair --bucket-is-lost` gives them up",
        dir.display()
    )]
    Offloaded {
        /// The directory.
        dir: PathBuf,
        /// The bucket and the prefix.
        url: String,
    },
    /// The file `bucket` is damaged.
    #[error(
        "{} is damaged. Use `vela restore`, or remove the file and give the broker a new prefix if nothing is offloaded",
        file.display()
    )]
    Binding {
        /// The file.
        file: PathBuf,
    },
    /// A restore is running, or has failed.
    #[error(
        "`vela restore` has not finished in {0}. Run it again, or remove {0}/restoring to begin without data",
        .dir.display()
    )]
    Restoring {
        /// The directory.
        dir: PathBuf,
    },
    /// A restore would overwrite something.
    #[error("{} is not empty: it has {}. Restore into a new directory", dir.display(), found.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
        /// The name of something in it.
        found: PathBuf,
    },
    /// The file system refused.
    #[error(
        "the data directory cannot be used: {}: {error}. The broker needs to read and write it and all its files",
        path.display()
    )]
    Io {
        /// The directory, or the file in it.
        path: PathBuf,
        /// The error.
        error: io::Error,
    },
}

fn io_at(path: &Path) -> impl Fn(io::Error) -> DataDirError + Copy {
    move |error| DataDirError::Io {
        path: path.to_path_buf(),
        error,
    }
}

/// A data directory in use by this process alone, until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    shards: u32,
    /// The format that it had when it was opened.
    version: u32,
    format: Arc<FormatFile>,
    // The lock lives as long as the open file.
    _lock: Option<File>,
}

impl DataDir {
    /// Locks the directory, making it if need be. A new one gets `shards`, or `shards_default` when none are requested
    /// (at least 1); an existing one keeps its own and must match `shards` if given.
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
            format: FormatFile::new(path, format::of_directory(path)?, shards).into(),
            _lock: Some(lock),
        })
    }

    /// Locks an existing directory without writing to it, unless `to_write` or a `vela reshard` has to be completed. If
    /// its file `format` is damaged, the second value says how, the shards are counted by their folders, and
    /// [`Self::store_format`] writes the file anew.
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
            // A copy may lack the file, and may be read-only.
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
            format: FormatFile::new(path, format::of_directory(path)?, shards).into(),
            shards,
            version,
            _lock,
        };
        Ok((data, damage))
    }

    /// Stores [`Self::format`] if the directory has an older one, so that older builds refuse it by name. To be called
    /// before records or checkpoints are written. Nothing else changes: a newer format only adds to the older.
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

    /// What may be written to the directory.
    pub fn format(&self) -> Format {
        self.format.get()
    }

    /// The same for the threads of a broker, which may raise it.
    pub fn format_file(&self) -> Arc<FormatFile> {
        Arc::clone(&self.format)
    }

    /// Whether a broker has made `path` its data directory.
    pub fn exists(path: &Path) -> bool {
        path.join(FORMAT).exists()
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The number of shards.
    pub fn shards(&self) -> u32 {
        self.shards
    }
}

/// Restricts an empty directory to its owner. A directory with contents keeps its mode, on which a backup may depend,
/// and so does a volume of another user.
fn make_private(dir: &Path) -> io::Result<()> {
    let is_empty =
        fs::read_dir(dir)?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == AUTH_FOLDER));
    let mode = fs::metadata(dir)?.permissions().mode() & 0o777;
    let private = fs::Permissions::from_mode(mode & 0o700);
    let closed = is_empty && fs::set_permissions(dir, private).is_ok();
    if !closed && mode & 0o007 != 0 {
        // Not mode 700: Kubernetes needs the group's bits on a volume with `fsGroup`, or it changes every file's mode.
        tracing::warn!(
            "the data directory {} has mode {mode:o}, which gives every user \
             of this machine access: have its owner run `chmod o-rwx` on it",
            dir.display()
        );
    }
    Ok(())
}

/// Makes the name of a new directory durable, and those of the directories that were made for it.
fn sync_ancestors(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = dir.metadata()?.dev();
    for ancestor in dir.ancestors().skip(1) {
        match File::open(ancestor) {
            // Neither a mount point nor a directory that it cannot read was made by this process.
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
            // Only for the message.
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
        // A second open file has its own lock, as in another process.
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
