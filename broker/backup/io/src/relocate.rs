//! `vela relocate`: moves a stopped broker's backup and offloaded files to another bucket prefix.

use std::cell::RefCell;
use std::path::Path;

use vela_backup::format::{BackupFileEntry, BucketOwnershipRecord, ObjectIdRange};
use vela_backup::{
    BackupDataDir, BucketMigrationSummary, BucketOwnershipRequest, BucketPrefixMigration,
    ObjectStoreError,
};
use vela_base::format::Format;
use vela_config::Settings;
use vela_log_io::file::offloaded_files;
use vela_log_io::lock::DataDir;
use vela_object_store_io::{connect, local_error, prepare, run};

use crate::ProgressCallback;
use crate::source::writer;

struct OfflineDataDirectory {
    data: DataDir,
    binding: RefCell<BucketOwnershipRecord>,
    offloaded: Vec<BackupFileEntry>,
}

impl BackupDataDir for OfflineDataDirectory {
    fn format(&self) -> Format {
        self.data.format()
    }

    fn binding(&self) -> BucketOwnershipRecord {
        self.binding.borrow().clone()
    }

    async fn bind(&self, binding: BucketOwnershipRecord) -> Result<(), ObjectStoreError> {
        self.data.rebind(&binding).map_err(local_error)?;
        self.binding.replace(binding);
        Ok(())
    }

    fn has_offloaded(&self) -> bool {
        !self.offloaded.is_empty()
    }

    fn offloaded(&self) -> Vec<ObjectIdRange> {
        let runs = self.offloaded.iter().flat_map(|file| &file.runs);
        runs.copied().collect()
    }

    /// Never reports that a shard's log lacks blocks of the backup, because the logs are not open
    /// here. The next broker start compares them with the backup.
    fn lacks(&self, _: u32, _: u64, _: u64) -> bool {
        false
    }
}

/// Binds the configured data directory to the configured bucket prefix. Offloaded files are copied
/// from `from` (a copy of the old prefix) if given, and otherwise from the old prefix. If
/// `salvages` is set, lost objects are skipped.
///
/// # Errors
/// Same as [`BucketPrefixMigration::run`]. Also fails if the directory is in use or damaged.
pub fn relocate(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
    progress: ProgressCallback<'_>,
) -> Result<BucketMigrationSummary, ObjectStoreError> {
    move_directory(settings, from, salvages, false, progress)
}

/// Performs a dry run of [`relocate`]. The caller must have checked that no `vela reshard` is
/// unfinished.
///
/// # Errors
/// Same as `relocate`.
pub fn check_relocation(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
) -> Result<BucketMigrationSummary, ObjectStoreError> {
    move_directory(settings, from, salvages, true, &|_, _, _| {})
}

fn move_directory(
    settings: &Settings,
    from: Option<&str>,
    salvages: bool,
    is_dry_run: bool,
    progress: ProgressCallback<'_>,
) -> Result<BucketMigrationSummary, ObjectStoreError> {
    let (to, dir) = (connect(settings)?, Path::new(&settings.data_dir));
    let (data, damage) = DataDir::inspect(dir, !is_dry_run).map_err(local_error)?;
    if let Some(damage) = damage {
        return Err(local_error(format!("{damage}. Run `vela repair` first")));
    }
    let binding = data.binding().map_err(local_error)?;
    let offloaded = offloaded_files(dir, data.shards()).map_err(local_error)?;
    if binding.url.is_empty() && !offloaded.is_empty() {
        return Err(local_error(
            "the data directory has lost the file `bucket`, which says whose objects its offloaded files are. Use `vela restore`",
        ));
    }
    let mut old = settings.clone();
    if !offloaded.is_empty() {
        old.storage_url = Some(from.unwrap_or(&binding.url).to_owned());
    }
    let from = connect(&old)?;
    let (url, writer) = (to.0.report().status().url, writer(dir)?);
    let is_new = url != binding.url;
    let binding = RefCell::new(binding);
    let relocation = BucketPrefixMigration {
        directory: &OfflineDataDirectory {
            data,
            binding,
            offloaded,
        },
        from: (&from, &from.0.report().status().url),
        to: &to,
        applicant: &BucketOwnershipRequest { url, writer },
        salvages,
    };
    let planned = run(relocation.dry_run())?;
    if is_dry_run {
        return Ok(planned);
    }
    if is_new {
        prepare(settings, dir).map_err(ObjectStoreError::Refused)?;
    }
    run(relocation.run(|done, all| progress("copying", done, all)))
}
