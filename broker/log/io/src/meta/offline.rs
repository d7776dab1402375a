//! Checks and rebuilds the metadata store while the broker is stopped.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::file::{MetadataDbFile, MetadataStoreCounters, RedbKeyValueTable};
use super::redb::{copy_is_newer, files_of};
use super::{LocalMetadataError, VersionedValue};

/// The complete contents of a metadata store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalMetadataSnapshot {
    /// All keys with their values.
    pub entries: BTreeMap<String, VersionedValue>,
    /// The last epoch number that was assigned for opening a shard's log.
    pub epoch: u64,
    /// The last version number that was assigned to a metadata value.
    pub revision: u64,
}

/// A file of the metadata store that is missing or damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedMetadataFile {
    /// The path of the affected file.
    pub file: PathBuf,
    /// A description of the problem, including the file name.
    pub what: String,
}

/// The outcome of [`inspect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetadataInspectionResult {
    /// The metadata store's complete, verified contents, or `None` if neither its file nor the
    /// redundant copy is intact and no value can be trusted.
    pub contents: Option<LocalMetadataSnapshot>,
    /// The damaged files, if any. A missing copy does not count as damage, because the next start
    /// recreates it.
    pub damage: Vec<DamagedMetadataFile>,
}

/// Verifies the store at `path` and its copy without changing them. Both files are read into
/// memory.
///
/// # Errors
/// Returns `Unavailable` if a file cannot be read for a reason other than damage, such as its
/// permissions.
pub fn inspect(path: &Path) -> Result<MetadataInspectionResult, LocalMetadataError> {
    let (files, damage) = load(path)?;
    let contents = match newest(&files) {
        Some(file) => Some(LocalMetadataSnapshot {
            entries: file.list("")?.into_iter().collect(),
            epoch: file.counters().epoch,
            revision: file.counters().revision,
        }),
        None => None,
    };
    Ok(MetadataInspectionResult { contents, damage })
}

/// Replaces the store at `path` and its copy. A crash leaves either the old store or the new one.
///
/// The revision is raised to the highest version of the entries, and a version of 0 is stored as 1.
///
/// # Errors
/// `Full` or `Unavailable` if a file cannot be read or written.
pub fn rebuild(path: &Path, contents: &LocalMetadataSnapshot) -> Result<(), LocalMetadataError> {
    let (old, _) = load(path)?;
    let versions = contents.entries.values().map(|entry| entry.version.max(1));
    let counters = MetadataStoreCounters {
        revision: versions.fold(contents.revision, u64::max),
        epoch: contents.epoch,
        commits: newest(&old).map_or(0, |file| file.counters().commits) + 1,
    };
    let fill = |entries: &mut RedbKeyValueTable<'_>| {
        for (key, entry) in &contents.entries {
            entries.insert(&key[..], (entry.version.max(1), &entry.value[..]))?;
        }
        Ok(())
    };
    for file in files_of(path) {
        MetadataDbFile::create(&file, &Arc::default(), counters, fill)?;
    }
    Ok(())
}

fn newest(files: &[Option<MetadataDbFile>; 2]) -> Option<&MetadataDbFile> {
    let [first, copy] = files;
    if copy_is_newer(files) { copy } else { first }.as_ref()
}

/// Loads the store's two files. Returns the intact files, and a description of the damage to the
/// others.
fn load(
    path: &Path,
) -> Result<([Option<MetadataDbFile>; 2], Vec<DamagedMetadataFile>), LocalMetadataError> {
    let (mut files, mut damage) = ([None, None], Vec::new());
    for (file, slot) in files_of(path).into_iter().zip(&mut files) {
        let what = match MetadataDbFile::load(&file) {
            Ok(None) if file == path => format!("{} is missing", file.display()),
            Ok(loaded) => {
                *slot = loaded;
                continue;
            }
            Err(LocalMetadataError::Damaged(what)) => what,
            Err(error) => return Err(error),
        };
        damage.push(DamagedMetadataFile { file, what });
    }
    // The metadata store's redundant copy is always written second, so a newer copy indicates
    // damage rather than a crash.
    if files[0].is_some() && copy_is_newer(&files) {
        damage.push(DamagedMetadataFile {
            file: path.to_path_buf(),
            what: format!("{} lacks changes that its copy has", path.display()),
        });
    }
    Ok((files, damage))
}
