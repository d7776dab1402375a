//! The metadata store in `meta.redb` and its redundant copy.
//!
//! Permissions and policies cannot be rebuilt from the logs, and redb mistakes a damaged last
//! commit for an unfinished one and silently rolls it back. Every change is therefore committed to
//! two files before it is confirmed. Each file contains all confirmed changes, and a file that is
//! damaged or rolled back is restored from the other.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::super::file::shard_dir;
use super::backend::RedbBackendFlags;
use super::file::{
    MetadataDbFile, MetadataStoreCounters, RedbKeyValueTable, classify, sync_parent,
};
use super::{
    KeyChange, KeyChangeResult, LocalMetadataError, LocalMetadataStore, VersionedValue, check_size,
    check_version,
};

/// The bytes of old and new values after which a commit takes no further change. The old values are
/// kept for a rollback.
const GROUP_BYTES: usize = 1 << 20;

/// Returns the paths of the store at `path` and of its copy, in the order in which they are
/// written.
pub fn files_of(path: &Path) -> [PathBuf; 2] {
    [path.to_path_buf(), path.with_extension("copy.redb")]
}

/// The embedded metadata store: `DATA/meta.redb` and `DATA/meta.copy.redb`.
///
/// A failed change is rolled back, and is not visible to reads in the meantime. It can persist only
/// if the process crashes before the rollback.
#[derive(Debug)]
pub struct RedbMetadataStore {
    paths: [PathBuf; 2],
    /// The open metadata file and its redundant copy. A file is closed at its first error, until
    /// [`LocalMetadataStore::recover`] reopens it.
    files: RefCell<[Option<MetadataDbFile>; 2]>,
    /// Whether the metadata store runs without its redundant copy because the disk was full. The
    /// next start tries again to create the copy.
    without_copy: bool,
    pub(super) control: Arc<RedbBackendFlags>,
    /// The metadata store's counters of value versions, log epochs and redb commits, as of the last
    /// successful change.
    counters: MetadataStoreCounters,
    /// The pending rollback of a failed change, which may or may not have reached the metadata file
    /// or its redundant copy.
    undo: Option<RedbWriteBatch>,
}

/// Keys and their values; `None` stands for a key that does not exist.
type MetadataValueUpdates = BTreeMap<String, Option<VersionedValue>>;

/// The key changes and new counters of one metadata transaction.
#[derive(Debug)]
struct RedbWriteBatch {
    values: MetadataValueUpdates,
    counters: MetadataStoreCounters,
}

impl RedbWriteBatch {
    fn commit(&self, file: &mut MetadataDbFile) -> Result<(), LocalMetadataError> {
        file.commit(self.counters, |entries| {
            for (key, value) in &self.values {
                match value {
                    Some(new) => entries.insert(&key[..], (new.version, &new.value[..]))?,
                    None => entries.remove(&key[..])?,
                };
            }
            Ok(())
        })
    }
}

impl RedbMetadataStore {
    /// Opens the store, or creates it if the data directory has no logs yet. The caller must hold
    /// the directory's lock.
    ///
    /// # Errors
    /// Returns `Damaged` if the file is missing, or if neither it nor its copy is intact. Returns
    /// `Full` or `Unavailable` if the files cannot be written.
    pub fn open(path: &Path) -> Result<Self, LocalMetadataError> {
        let mut meta = Self {
            paths: files_of(path),
            files: RefCell::default(),
            without_copy: false,
            control: Arc::default(),
            counters: MetadataStoreCounters::default(),
            undo: None,
        };
        let exists = |path: &Path| path.try_exists().map_err(|error| classify(path, error));
        if !exists(path)? {
            let first_log = shard_dir(path.parent().unwrap_or(path), 0);
            if exists(&meta.paths[1])? || exists(&first_log)? {
                return Err(LocalMetadataError::Damaged(format!(
                    "{} is missing, and a new one would be older than the log",
                    path.display()
                )));
            }
            let file = MetadataDbFile::create(path, &meta.control, meta.counters, |_| Ok(()))?;
            meta.files.get_mut()[0] = Some(file);
        }
        meta.recover()?;
        Ok(meta)
    }

    /// The last epoch number that was assigned for opening a shard's log.
    pub fn epoch(&self) -> u64 {
        self.counters.epoch
    }

    /// Allocates `count` log epoch numbers in one redb transaction. Equivalent to calling
    /// [`LocalMetadataStore::new_epoch`] `count` times.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn new_epochs(&mut self, count: u32) -> Result<Range<u64>, LocalMetadataError> {
        self.recover()?;
        let mut counters = self.counters;
        let first = counters.epoch + 1;
        counters.epoch += u64::from(count);
        self.write(
            MetadataValueUpdates::new(),
            MetadataValueUpdates::new(),
            counters,
        )?;
        Ok(first..counters.epoch + 1)
    }

    /// Sets several keys in one transaction, regardless of their current versions.
    ///
    /// # Errors
    /// Fails if a key or value is too large, or on a storage error. No key is changed in that case.
    pub fn put_all(&mut self, entries: Vec<(String, Bytes)>) -> Result<(), LocalMetadataError> {
        self.recover()?;
        let (mut new, mut old, mut counters) = (
            MetadataValueUpdates::new(),
            MetadataValueUpdates::new(),
            self.counters,
        );
        for (key, value) in entries {
            check_size(&key, &value)?;
            counters.revision += 1;
            let version = counters.revision;
            old.insert(key.clone(), self.get(&key)?);
            new.insert(key, Some(VersionedValue { value, version }));
        }
        self.write(new, old, counters)
    }

    fn change(
        &mut self,
        key: &str,
        value: Option<&Bytes>,
        expected: Option<u64>,
    ) -> KeyChangeResult {
        let outcomes = self.change_all(&[KeyChange {
            key,
            value,
            expected,
        }])?;
        outcomes.into_iter().sum()
    }

    /// Runs `read` on the metadata file or, if that is closed, on its redundant copy. Closes the
    /// file if the read fails.
    fn read<R>(
        &self,
        read: impl Fn(&MetadataDbFile) -> Result<R, LocalMetadataError>,
    ) -> Result<R, LocalMetadataError> {
        for slot in self.files.borrow_mut().iter_mut() {
            if let Some(file) = slot {
                return read(file).inspect_err(|_| *slot = None);
            }
        }
        let path = self.paths[0].display();
        Err(LocalMetadataError::Unavailable(format!(
            "{path} could not be opened again after an error"
        )))
    }

    /// Returns the keys affected by a failed change, with their previous values.
    fn reverted(&self) -> impl Iterator<Item = (&String, &Option<VersionedValue>)> {
        self.undo.iter().flat_map(|undo| &undo.values)
    }

    /// Commits a change to the metadata file and its redundant copy. `old` holds the current values
    /// of the keys in `values`, for rollback.
    fn write(
        &mut self,
        values: MetadataValueUpdates,
        old: MetadataValueUpdates,
        mut counters: MetadataStoreCounters,
    ) -> Result<(), LocalMetadataError> {
        counters.commits += 1;
        let change = RedbWriteBatch { values, counters };
        let adds_key = old.values().any(Option::is_none);
        self.control.adds_key.store(adds_key, Ordering::Relaxed);
        let mut failure = None;
        for slot in self.files.get_mut() {
            if let Some(Err(error)) = slot.as_mut().map(|file| change.commit(file)) {
                failure = Some((slot, error));
                break;
            }
        }
        self.control.adds_key.store(false, Ordering::Relaxed);
        let Some((slot, error)) = failure else {
            self.counters = counters;
            return Ok(());
        };
        *slot = None;
        counters.commits += 1;
        self.undo = Some(RedbWriteBatch {
            values: old,
            counters,
        });
        Err(error)
    }

    /// Reopens and verifies the closed files. Returns the opened files, and descriptions of any
    /// damage.
    fn reopen(&mut self) -> Result<([Option<MetadataDbFile>; 2], Vec<String>), LocalMetadataError> {
        let (mut opened, mut damage) = ([None, None], Vec::new());
        let files = self.paths.iter().zip(self.files.get_mut());
        for ((path, open), opened) in files.zip(&mut opened) {
            if open.is_none() {
                match MetadataDbFile::open(path, &self.control) {
                    Ok(file) => *opened = file,
                    Err(LocalMetadataError::Damaged(what)) => damage.push(what),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok((opened, damage))
    }

    /// Makes the file at `path` equal to `source`: in place if the file is intact, and otherwise by
    /// creating a new file.
    fn restore(
        &self,
        path: &Path,
        intact: Option<MetadataDbFile>,
        source: &MetadataDbFile,
    ) -> Result<Option<MetadataDbFile>, LocalMetadataError> {
        let fill = |entries: &mut RedbKeyValueTable<'_>| source.copy_to(entries);
        if let Some(mut file) = intact {
            file.commit(source.counters(), fill)?;
            return Ok(Some(file));
        }
        match MetadataDbFile::create(path, &self.control, source.counters(), fill) {
            Err(LocalMetadataError::Full(what)) if path == self.paths[1] => {
                tracing::warn!("the metadata has no copy until the next start: {what}");
                // Delete the metadata file's outdated redundant copy, which must never be used once
                // it misses changes.
                if path.exists() {
                    let removed = fs::remove_file(path).and_then(|()| sync_parent(path));
                    removed.map_err(|error| classify(path, error))?;
                }
                Ok(None)
            }
            created => created.map(Some),
        }
    }
}

/// Fails if a key that has the value `before` may not be changed in this way.
fn check_change(
    change: &KeyChange<'_>,
    before: Option<&VersionedValue>,
) -> Result<(), LocalMetadataError> {
    if let Some(value) = change.value {
        check_size(change.key, value)?;
    }
    check_version(
        change.key,
        before.map_or(0, |it| it.version),
        change.expected,
    )?;
    match change.value.is_none() && before.is_none() {
        true => Err(LocalMetadataError::Absent(change.key.into())),
        false => Ok(()),
    }
}

/// Returns whether the copy has more commits than `meta.redb`. The file with more commits is
/// authoritative, and `meta.redb` wins a tie.
pub(super) fn copy_is_newer(files: &[Option<MetadataDbFile>; 2]) -> bool {
    let commits = |file: &Option<MetadataDbFile>| file.as_ref().map(|file| file.counters().commits);
    commits(&files[1]) > commits(&files[0])
}

impl LocalMetadataStore for RedbMetadataStore {
    fn get(&self, key: &str) -> Result<Option<VersionedValue>, LocalMetadataError> {
        match self.reverted().find(|(reverted, _)| *reverted == key) {
            Some((_, old)) => Ok(old.clone()),
            None => self.read(|file| file.get(key)),
        }
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        let mut found = self.read(|file| file.list(prefix))?;
        for (key, old) in self.reverted().filter(|(key, _)| key.starts_with(prefix)) {
            found.retain(|(other, _)| other != key);
            found.extend(old.clone().map(|old| (key.clone(), old)));
            found.sort_by(|a, b| a.0.cmp(&b.0));
        }
        Ok(found)
    }

    fn list_keys(&self, prefix: &str) -> Result<Vec<(String, VersionedValue)>, LocalMetadataError> {
        match self.reverted().any(|(key, _)| key.starts_with(prefix)) {
            true => self.list(prefix),
            false => self.read(|file| file.list_up_to(prefix, 0)),
        }
    }

    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        expected: Option<u64>,
    ) -> Result<u64, LocalMetadataError> {
        self.change(key, Some(&value), expected)
    }

    fn delete(&mut self, key: &str, expected: Option<u64>) -> Result<(), LocalMetadataError> {
        self.change(key, None, expected).map(drop)
    }

    fn change_all(
        &mut self,
        changes: &[KeyChange<'_>],
    ) -> Result<Vec<KeyChangeResult>, LocalMetadataError> {
        self.recover()?;
        let (mut new, mut old) = (MetadataValueUpdates::new(), MetadataValueUpdates::new());
        let (mut counters, mut outcomes, mut bytes) = (self.counters, Vec::new(), 0);
        for change in changes {
            if bytes >= GROUP_BYTES {
                break;
            }
            let before = match new.get(change.key) {
                Some(changed) => changed.clone(),
                None => self.get(change.key)?,
            };
            bytes += before.as_ref().map_or(0, |it| it.value.len());
            bytes += change.value.map_or(0, Bytes::len);
            outcomes.push(check_change(change, before.as_ref()).map(|()| {
                counters.revision += u64::from(change.value.is_some());
                let after = change.value.cloned().map(|value| VersionedValue {
                    value,
                    version: counters.revision,
                });
                let version = after.as_ref().map_or(0, |it| it.version);
                old.entry(change.key.to_owned()).or_insert(before);
                new.insert(change.key.to_owned(), after);
                version
            }));
        }
        if !new.is_empty() {
            self.write(new, old, counters)?;
        }
        Ok(outcomes)
    }

    fn new_epoch(&mut self) -> Result<u64, LocalMetadataError> {
        self.new_epochs(1).map(|epochs| epochs.start)
    }

    fn recover(&mut self) -> Result<(), LocalMetadataError> {
        let [first, copy] = self.files.get_mut();
        if first.is_some() && (copy.is_some() || self.without_copy) && self.undo.is_none() {
            return Ok(());
        }
        let (mut files, mut damage) = self.reopen()?;
        // A file that stayed open is known to be correct, and continues to serve reads if the rest
        // of the recovery fails.
        let open = self.files.get_mut();
        let from_copy = open[0].is_none() && (open[1].is_some() || copy_is_newer(&files));
        for (file, open) in files.iter_mut().zip(open) {
            *file = file.take().or(open.take());
        }
        let [first, copy] = files;
        let (source, other) = if from_copy {
            (copy, first)
        } else {
            (first, copy)
        };
        let Some(mut source) = source.filter(|f| f.counters().commits >= self.counters.commits)
        else {
            damage.push(format!("{} has no intact copy", self.paths[0].display()));
            return Err(LocalMetadataError::Damaged(damage.join("; ")));
        };
        if let Some(undo) = &self.undo
            && source.counters() != self.counters
        {
            undo.commit(&mut source)?;
        }
        self.counters = source.counters();
        let [first, copy] = &self.paths;
        let path = if from_copy { first } else { copy };
        let (other, outcome) = match self.restore(path, other, &source) {
            Ok(other) => (other, Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.undo.take_if(|_| outcome.is_ok());
        self.without_copy = outcome.is_ok() && other.is_none();
        for what in damage.iter().filter(|_| other.is_some()) {
            tracing::warn!("a damaged metadata file was restored from the other one: {what}");
        }
        *self.files.get_mut() = if from_copy {
            [other, Some(source)]
        } else {
            [Some(source), other]
        };
        outcome
    }
}
