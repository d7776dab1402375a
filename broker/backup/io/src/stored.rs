//! Read-only access to a single broker's data in a bucket, for offline commands: either the
//! offloaded files of a data directory, or a restore point.

use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use url::Url;
use vela_backup::format::{BackupFileEntry, BucketOwnershipRecord, MetadataStoreBackup};
use vela_backup::{
    BucketClient, BucketReachabilityMarker, LoadedRestorePoint, ObjectStoreError, check_origin,
    choose_restore_point,
};
use vela_config::Settings;
use vela_log::stored::SalvagedBytes;
use vela_log::wal::WalError;
use vela_log_io::file::{OffloadedFileReader, ReadOnlyShardFiles, has_offloaded};
use vela_log_io::lock::DataDir;
use vela_object_store_io::{ObjectStoreBucket, connect, local_error};

use crate::remote::{BlockingObjectStoreReader, ObjectLossConfirmationPolicy};

const REMEDY: &str = "If the bucket is permanently lost, `vela repair --bucket-is-lost` gives up the data that it held";

/// Placeholder for a permanently lost bucket. Every read reports the file as damaged.
#[derive(Debug)]
struct LostObjectStorePlaceholder;

impl OffloadedFileReader for LostObjectStorePlaceholder {
    fn read(&self, _: &BackupFileEntry, _: Range<u64>) -> Result<SalvagedBytes, WalError> {
        Ok(SalvagedBytes {
            damage: Some("it was offloaded to a bucket that is lost".into()),
            ..SalvagedBytes::default()
        })
    }

    fn verify(&self, _: &BackupFileEntry) -> Result<Vec<String>, WalError> {
        Ok(Vec::new())
    }

    fn is_lost(&self) -> bool {
        true
    }
}

/// Opens the offloaded files of a data directory, or returns `None` if there are none. The files
/// are read from the configured `storageUrl`, which may be omitted for a `file://` bucket. Nothing
/// is written to the bucket, and another broker may own the prefix by now.
///
/// # Errors
/// Fails if the bucket is unreachable, is empty, or never belonged to this directory.
pub fn offloaded(
    settings: &Settings,
    data: &DataDir,
) -> Result<Option<Arc<dyn OffloadedFileReader>>, ObjectStoreError> {
    offloaded_or_lost(settings, data, false)
}

/// Like [`offloaded`]. If `is_lost` is set, the operator has declared the bucket permanently lost,
/// and its files count as missing unless they turn out to be readable.
///
/// # Errors
/// Same as `offloaded`. With `is_lost`, fails only if the configured prefix differs from the
/// directory's prefix.
pub fn offloaded_or_lost(
    settings: &Settings,
    data: &DataDir,
    is_lost: bool,
) -> Result<Option<Arc<dyn OffloadedFileReader>>, ObjectStoreError> {
    if !has_offloaded(data.path(), data.shards()).map_err(local_error)? {
        return Ok(None);
    }
    let binding = data.binding().map_err(local_error)?;
    let named = settings
        .storage_url
        .is_some()
        .then(|| connect(settings))
        .transpose()?;
    let is_own = named.is_none_or(|it| it.0.report().status().url == binding.url);
    let own = binding.url.clone();
    match reach(settings, data, binding, is_lost) {
        Ok(bucket) => Ok(Some(bucket)),
        Err(error) if !is_own => Err(ObjectStoreError::Refused(format!(
            "{} has offloaded its files to {own}: {error}",
            data.path().display()
        ))),
        Err(error) if is_lost => {
            tracing::warn!("the bucket is treated as lost: {error}");
            Ok(Some(Arc::new(LostObjectStorePlaceholder)))
        }
        Err(error) => Err(ObjectStoreError::Refused(format!(
            "the offloaded files of {} cannot be read: {error}. {REMEDY}",
            data.path().display()
        ))),
    }
}

fn reach(
    settings: &Settings,
    data: &DataDir,
    binding: BucketOwnershipRecord,
    is_lost: bool,
) -> Result<Arc<dyn OffloadedFileReader>, ObjectStoreError> {
    let (own, mut settings) = (binding.url.clone(), settings.clone());
    let folder = Url::parse(&own).ok().filter(|it| it.scheme() == "file");
    let folder = folder.and_then(|it| it.to_file_path().ok());
    // A non-local bucket also needs an endpoint and credentials, which the data directory does not
    // store.
    if settings.storage_url.is_none() && folder.is_none() {
        return Err(local_error(format!("add `--storage-url {own}`")));
    }
    settings.storage_url.get_or_insert_with(|| own.clone());
    let client = connect(&settings)?;
    let url = client.0.report().status().url;
    if url == own && folder.is_some_and(|it| is_deleted(&it, data.path())) {
        tracing::warn!("the bucket is treated as lost: {url} does not exist");
        return Ok(Arc::new(LostObjectStorePlaceholder));
    }
    let remote = BlockingObjectStoreReader::start(client, binding.clone(), &settings)?;
    remote.call(async move |session| {
        let empty = || {
            local_error(format!(
                "{url} is empty. Check the endpoint, or mount its file system"
            ))
        };
        let witness = BucketReachabilityMarker::find(&session.client)
            .await?
            .ok_or_else(empty)?;
        check_origin(&session.client, &url, &binding).await?;
        session.trust = match url == own || is_lost {
            true => ObjectLossConfirmationPolicy::While(
                witness,
                format!("{url} has become unreachable"),
            ),
            false => ObjectLossConfirmationPolicy::Never(format!(
                "{url} may be an incomplete copy of {own}. {REMEDY}"
            )),
        };
        Ok(())
    })?;
    Ok(Arc::new(remote))
}

/// Returns whether a `file://` bucket's folder was definitely deleted: it is missing and was a
/// sibling of the data directory, so its file system must be mounted. A missing folder elsewhere
/// might just be on an unmounted file system.
fn is_deleted(folder: &Path, data: &Path) -> bool {
    let parent = folder.parent().and_then(|it| it.canonicalize().ok());
    let is_beside = |data: PathBuf| {
        // If the data directory is itself a mount point, as in a container, it proves nothing about
        // its sibling folders.
        data.parent() == parent.as_deref() && device(&data) == data.parent().and_then(device)
    };
    data.canonicalize().is_ok_and(is_beside)
        && folder
            .symlink_metadata()
            .is_err_and(|it| it.kind() == ErrorKind::NotFound)
}

fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|it| it.dev())
}

/// An open restore point of a single broker. Reads fail once the broker has expired and deleted the
/// restore point.
#[derive(Debug)]
pub struct RestorePointReader {
    /// The restore point and its list of files.
    pub restore: LoadedRestorePoint,
    remote: Arc<BlockingObjectStoreReader>,
}

impl RestorePointReader {
    /// Opens the newest restore point, or the newest one at or before time `at`.
    ///
    /// # Errors
    /// Same as [`choose_restore_point`].
    pub fn open(settings: &Settings, at: Option<u64>) -> Result<Self, ObjectStoreError> {
        Self::of(settings, async move |client| {
            choose_restore_point(client, at).await
        })
    }

    /// Opens the restore point that `find` selects.
    ///
    /// # Errors
    /// Returns any error of `find`, and fails if no bucket is configured.
    pub fn of(
        settings: &Settings,
        find: impl AsyncFnOnce(
            &BucketClient<ObjectStoreBucket>,
        ) -> Result<LoadedRestorePoint, ObjectStoreError>
        + Send
        + 'static,
    ) -> Result<Self, ObjectStoreError> {
        let remote = Arc::new(BlockingObjectStoreReader::start(
            connect(settings)?,
            BucketOwnershipRecord::default(),
            settings,
        )?);
        let restore = remote.call(async move |session| {
            let restore = find(&session.client).await?;
            let expired = "the restore point has expired meanwhile".into();
            session.trust = ObjectLossConfirmationPolicy::While(
                BucketReachabilityMarker::of_point(restore.id),
                expired,
            );
            Ok(restore)
        })?;
        Ok(Self { restore, remote })
    }

    /// Opens the files of shard `number` in this restore point.
    ///
    /// # Errors
    /// Same as [`ReadOnlyShardFiles::of_point`]. Returns `Absent` if the restore point has no such shard.
    pub fn shard(&self, number: u32) -> Result<ReadOnlyShardFiles, WalError> {
        let shard = self.restore.catalog.shards.get(number as usize);
        ReadOnlyShardFiles::of_point(number, shard.ok_or(WalError::Absent)?, self.remote.clone())
    }

    /// Downloads the restore point's copy of the metadata store.
    ///
    /// # Errors
    /// Fails if a request to the bucket fails.
    pub fn metadata(&self) -> Result<MetadataStoreBackup, ObjectStoreError> {
        let run = self.restore.point.metadata;
        self.remote.call(async move |it| it.metadata(run).await)
    }
}
