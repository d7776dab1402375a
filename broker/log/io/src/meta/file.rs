//! One redb file of the metadata store: its tables, and the classification of its errors.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend, Table, TableDefinition};

use super::super::regular;
use super::backend::{RedbBackendFlags, RedbFileBackend};
use super::{LocalMetadataError, VersionedValue};

type RedbStoredValue = (u64, &'static [u8]);
/// The redb table of metadata keys and values, open for writing.
pub(super) type RedbKeyValueTable<'a> = Table<'a, &'static str, RedbStoredValue>;

const ENTRIES: TableDefinition<'_, &str, RedbStoredValue> = TableDefinition::new("entries");
const COUNTERS: TableDefinition<'_, &str, u64> = TableDefinition::new("counters");
const REVISION: &str = "revision";
const EPOCH: &str = "epoch";
const COMMITS: &str = "commits";
/// Size of redb's page cache for each file, in bytes.
pub(super) const CACHE_BYTES: usize = 2 << 20;

/// The monotonically increasing counters of a metadata store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct MetadataStoreCounters {
    /// The highest version assigned to a value.
    pub(super) revision: u64,
    /// The highest epoch number assigned for opening a shard's log.
    pub(super) epoch: u64,
    /// Number of committed redb transactions, used to determine whether the metadata file or its
    /// redundant copy is newer. Storage formats 1 and 2 do not store it.
    pub(super) commits: u64,
}

/// An open redb file whose checksums have been verified. It must be dropped after any error,
/// because redb accepts no further calls.
#[derive(Debug)]
pub(super) struct MetadataDbFile {
    path: PathBuf,
    database: Database,
    counters: MetadataStoreCounters,
}

/// Converts a redb error into a `LocalMetadataError`, distinguishing a full disk and a damaged file from
/// other failures.
pub(super) fn classify(path: &Path, error: impl Into<redb::Error>) -> LocalMetadataError {
    let error = error.into();
    let text = format!("{}: {error}", path.display());
    match error {
        redb::Error::Io(error) => match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => LocalMetadataError::Full(text),
            ErrorKind::InvalidData | ErrorKind::UnexpectedEof => LocalMetadataError::Damaged(text),
            _ => LocalMetadataError::Unavailable(text),
        },
        redb::Error::Corrupted(_)
        | redb::Error::UpgradeRequired(_)
        | redb::Error::TableDoesNotExist(_) => LocalMetadataError::Damaged(text),
        _ => LocalMetadataError::Unavailable(text),
    }
}

/// Like [`classify`], for errors while verifying a file. An unreadable sector or a reference to a
/// page beyond the end of the file also counts as damage.
fn unverified(path: &Path, error: redb::Error) -> LocalMetadataError {
    match &error {
        redb::Error::Io(cause)
            if cause.raw_os_error() == Some(libc::EIO)
                || cause.kind() == ErrorKind::InvalidInput =>
        {
            LocalMetadataError::Damaged(format!("{}: {error}", path.display()))
        }
        _ => classify(path, error),
    }
}

fn database(backend: impl StorageBackend) -> Result<Database, redb::Error> {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES);
    // Always verify on open. Otherwise redb trusts a cleanly closed file, and may panic if that
    // file is damaged.
    builder.set_check_integrity_on_open(true);
    Ok(builder.create_with_backend(backend)?)
}

fn versioned((version, value): (u64, &[u8])) -> VersionedValue {
    VersionedValue {
        value: Bytes::copy_from_slice(value),
        version,
    }
}

impl MetadataDbFile {
    /// Verifies the file and opens it for writing. Returns `None` if the file does not exist.
    pub(super) fn open(
        path: &Path,
        control: &Arc<RedbBackendFlags>,
    ) -> Result<Option<Self>, LocalMetadataError> {
        Self::verify(path, || RedbFileBackend::open(path, control))
    }

    /// Loads and verifies an in-memory copy of the file, leaving the file unchanged. Returns `None`
    /// if the file does not exist.
    pub(super) fn load(path: &Path) -> Result<Option<Self>, LocalMetadataError> {
        Self::verify(path, || {
            let (bytes, image) = (fs::read(path)?, InMemoryBackend::new());
            image.set_len(bytes.len() as u64)?;
            image.write(0, &bytes)?;
            Ok(image)
        })
    }

    fn verify<B: StorageBackend>(
        path: &Path,
        backend: impl FnOnce() -> io::Result<B>,
    ) -> Result<Option<Self>, LocalMetadataError> {
        let open = || {
            regular::check(path)?;
            match fs::metadata(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                // Treat an empty file as damaged, because redb would initialize it as a new
                // database.
                Ok(metadata) if metadata.len() == 0 => {
                    return Err(redb::Error::Corrupted("the file is empty".into()));
                }
                other => other?,
            };
            let database = database(backend()?)?;
            let counters = read_counters(&database)?;
            Ok(Some(Self {
                path: path.to_path_buf(),
                database,
                counters,
            }))
        };
        open().map_err(|error| unverified(path, error))
    }

    /// Creates a file under a temporary name and renames it to `path`, so that a crash leaves no
    /// partly written file.
    pub(super) fn create(
        path: &Path,
        control: &Arc<RedbBackendFlags>,
        counters: MetadataStoreCounters,
        fill: impl FnOnce(&mut RedbKeyValueTable<'_>) -> Result<(), redb::Error>,
    ) -> Result<Self, LocalMetadataError> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);
        let begin = || {
            regular::check(&temporary)?;
            File::create(&temporary)?;
            database(RedbFileBackend::open(&temporary, control)?)
        };
        let create = || {
            let mut file = Self {
                path: path.to_path_buf(),
                database: begin().map_err(|error| classify(&temporary, error))?,
                counters,
            };
            file.commit(counters, fill)?;
            let renamed = fs::rename(&temporary, path).and_then(|()| sync_parent(path));
            renamed.map_err(|error| classify(path, error))?;
            Ok(file)
        };
        create().inspect_err(|_| {
            // Free the disk space. A failure is harmless, because the next attempt overwrites the
            // file.
            let _ = fs::remove_file(&temporary);
        })
    }

    pub(super) fn counters(&self) -> MetadataStoreCounters {
        self.counters
    }

    pub(super) fn get(&self, key: &str) -> Result<Option<VersionedValue>, LocalMetadataError> {
        let get = || -> Result<_, redb::Error> {
            let entries = self.database.begin_read()?.open_table(ENTRIES)?;
            Ok(entries.get(key)?.map(|entry| versioned(entry.value())))
        };
        get().map_err(|error| classify(&self.path, error))
    }

    pub(super) fn list(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        self.list_up_to(prefix, usize::MAX)
    }

    /// Lists the entries whose keys start with `prefix`, truncating each value to `length` bytes.
    pub(super) fn list_up_to(
        &self,
        prefix: &str,
        length: usize,
    ) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        let list = || -> Result<_, redb::Error> {
            let entries = self.database.begin_read()?.open_table(ENTRIES)?;
            let mut found = Vec::new();
            for entry in entries.range(prefix..)? {
                let (key, value) = entry?;
                if !key.value().starts_with(prefix) {
                    break;
                }
                let (version, bytes) = value.value();
                let bytes = bytes.get(..length).unwrap_or(bytes);
                found.push((key.value().to_owned(), versioned((version, bytes))));
            }
            Ok(found)
        };
        list().map_err(|error| classify(&self.path, error))
    }

    /// Changes metadata entries and counters in one synced redb transaction.
    pub(super) fn commit(
        &mut self,
        counters: MetadataStoreCounters,
        change: impl FnOnce(&mut RedbKeyValueTable<'_>) -> Result<(), redb::Error>,
    ) -> Result<(), LocalMetadataError> {
        let commit = || -> Result<(), redb::Error> {
            let transaction = self.database.begin_write()?;
            change(&mut transaction.open_table(ENTRIES)?)?;
            let mut table = transaction.open_table(COUNTERS)?;
            table.insert(REVISION, counters.revision)?;
            table.insert(EPOCH, counters.epoch)?;
            table.insert(COMMITS, counters.commits)?;
            drop(table);
            Ok(transaction.commit()?)
        };
        commit().map_err(|error| classify(&self.path, error))?;
        self.counters = counters;
        Ok(())
    }

    /// Makes `target` equal to this file's entries. Only differences are written, so little disk space is needed.
    pub(super) fn copy_to(&self, target: &mut RedbKeyValueTable<'_>) -> Result<(), redb::Error> {
        let source = self.database.begin_read()?.open_table(ENTRIES)?;
        let mut removed = Vec::new();
        for entry in target.iter()? {
            let (key, _) = entry?;
            if source.get(key.value())?.is_none() {
                removed.push(key.value().to_owned());
            }
        }
        for key in removed {
            target.remove(key.as_str())?;
        }
        for entry in source.iter()? {
            let (key, value) = entry?;
            let (key, value) = (key.value(), value.value());
            if target.get(key)?.is_none_or(|old| old.value() != value) {
                target.insert(key, value)?;
            }
        }
        Ok(())
    }
}

fn read_counters(database: &Database) -> Result<MetadataStoreCounters, redb::Error> {
    let table = database.begin_read()?.open_table(COUNTERS)?;
    let read = |name| table.get(name).map(|n| n.map_or(0, |n| n.value()));
    Ok(MetadataStoreCounters {
        revision: read(REVISION)?,
        epoch: read(EPOCH)?,
        commits: read(COMMITS)?,
    })
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}
