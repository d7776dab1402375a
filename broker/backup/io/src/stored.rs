//! Opens what a single broker has in a bucket, for the commands that only read it: the offloaded files of a data
//! directory, or a restore point.

use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use url::Url;
use vela_backup::format::{Binding, File, Metadata};
use vela_backup::{Client, Error, Restore, Witness, check_origin, choose};
use vela_config::Settings;
use vela_log::stored::Salvaged;
use vela_log::wal::WalError;
use vela_log_io::file::{Offloaded, StoredFiles, has_offloaded};
use vela_log_io::lock::DataDir;
use vela_object_store_io::{Objects, connect, local};

use crate::remote::{Remote, Trust};

const REMEDY: &str = "If the bucket is permanently lost, `vela repair --bucket-is-lost` gives up the data that it held";

/// Stands for a bucket that is gone for good.
#[derive(Debug)]
struct LostBucket;

impl Offloaded for LostBucket {
    fn read(&self, _: &File, _: Range<u64>) -> Result<Salvaged, WalError> {
        Ok(Salvaged {
            damage: Some("it was offloaded to a bucket that is lost".into()),
            ..Salvaged::default()
        })
    }

    fn verify(&self, _: &File) -> Result<Vec<String>, WalError> {
        Ok(Vec::new())
    }

    fn is_lost(&self) -> bool {
        true
    }
}

/// The offloaded files of a data directory; `None` if it has none. They are read at the `storageUrl` of the settings,
/// which may be left out for a `file://` bucket. Nothing is written there, and another broker may own the prefix by now.
///
/// # Errors
/// If the bucket cannot be reached, is empty, or never was this directory's.
pub fn offloaded(settings: &Settings, data: &DataDir) -> Result<Option<Arc<dyn Offloaded>>, Error> {
    offloaded_or_lost(settings, data, false)
}

/// As [`offloaded`]. With `is_lost` the operator has said that the bucket is gone for good: its files count as missing
/// unless they can be read after all.
///
/// # Errors
/// As `offloaded`. With `is_lost`, only if the settings name another prefix than the directory's.
pub fn offloaded_or_lost(
    settings: &Settings,
    data: &DataDir,
    is_lost: bool,
) -> Result<Option<Arc<dyn Offloaded>>, Error> {
    if !has_offloaded(data.path(), data.shards()).map_err(local)? {
        return Ok(None);
    }
    let binding = data.binding().map_err(local)?;
    let named = settings
        .storage_url
        .is_some()
        .then(|| connect(settings))
        .transpose()?;
    let is_own = named.is_none_or(|it| it.0.report().status().url == binding.url);
    let own = binding.url.clone();
    match reach(settings, data, binding, is_lost) {
        Ok(bucket) => Ok(Some(bucket)),
        Err(error) if !is_own => Err(Error::Refused(format!(
            "{} has offloaded its files to {own}: {error}",
            data.path().display()
        ))),
        Err(error) if is_lost => {
            tracing::warn!("the bucket is treated as lost: {error}");
            Ok(Some(Arc::new(LostBucket)))
        }
        Err(error) => Err(Error::Refused(format!(
            "the offloaded files of {} cannot be read: {error}. {REMEDY}",
            data.path().display()
        ))),
    }
}

fn reach(
    settings: &Settings,
    data: &DataDir,
    binding: Binding,
    is_lost: bool,
) -> Result<Arc<dyn Offloaded>, Error> {
    let (own, mut settings) = (binding.url.clone(), settings.clone());
    let folder = Url::parse(&own).ok().filter(|it| it.scheme() == "file");
    let folder = folder.and_then(|it| it.to_file_path().ok());
    // Any other bucket also needs an endpoint and credentials, which a directory does not remember.
    if settings.storage_url.is_none() && folder.is_none() {
        return Err(local(format!("add `--storage-url {own}`")));
    }
    settings.storage_url.get_or_insert_with(|| own.clone());
    let client = connect(&settings)?;
    let url = client.0.report().status().url;
    if url == own && folder.is_some_and(|it| is_deleted(&it, data.path())) {
        tracing::warn!("the bucket is treated as lost: {url} does not exist");
        return Ok(Arc::new(LostBucket));
    }
    let remote = Remote::start(client, binding.clone(), &settings)?;
    remote.call(async move |session| {
        let empty = || {
            local(format!(
                "{url} is empty. Check the endpoint, or mount its file system"
            ))
        };
        let witness = Witness::find(&session.client).await?.ok_or_else(empty)?;
        check_origin(&session.client, &url, &binding).await?;
        session.trust = match url == own || is_lost {
            true => Trust::While(witness, format!("{url} has become unreachable")),
            false => Trust::Never(format!(
                "{url} may be an incomplete copy of {own}. {REMEDY}"
            )),
        };
        Ok(())
    })?;
    Ok(Arc::new(remote))
}

/// Whether the folder of a bucket was beside the data directory, and is not there. The file system that had it is
/// mounted then. Anywhere else, a folder that is missing may be on one that is not.
fn is_deleted(folder: &Path, data: &Path) -> bool {
    let parent = folder.parent().and_then(|it| it.canonicalize().ok());
    let is_beside = |data: PathBuf| {
        // A data directory that is a mount point, as in a container, says nothing about its neighbours.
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

/// A restore point of a single broker. That broker deletes it in time, and reads fail from then on.
#[derive(Debug)]
pub struct StoredPoint {
    /// The point and its files.
    pub restore: Restore,
    remote: Arc<Remote>,
}

impl StoredPoint {
    /// The newest point, or the last one up to `at`.
    ///
    /// # Errors
    /// As [`choose`].
    pub fn open(settings: &Settings, at: Option<u64>) -> Result<Self, Error> {
        Self::of(settings, async move |client| choose(client, at).await)
    }

    /// The point that `find` gives.
    ///
    /// # Errors
    /// Those of `find`, or if the settings name no bucket.
    pub fn of(
        settings: &Settings,
        find: impl AsyncFnOnce(&Client<Objects>) -> Result<Restore, Error> + Send + 'static,
    ) -> Result<Self, Error> {
        let remote = Arc::new(Remote::start(
            connect(settings)?,
            Binding::default(),
            settings,
        )?);
        let restore = remote.call(async move |session| {
            let restore = find(&session.client).await?;
            let expired = "the restore point has expired meanwhile".into();
            session.trust = Trust::While(Witness::of_point(restore.id), expired);
            Ok(restore)
        })?;
        Ok(Self { restore, remote })
    }

    /// One of its shards.
    ///
    /// # Errors
    /// As [`StoredFiles::of_point`]; `Absent` if it has no such shard.
    pub fn shard(&self, number: u32) -> Result<StoredFiles, WalError> {
        let shard = self.restore.catalog.shards.get(number as usize);
        StoredFiles::of_point(number, shard.ok_or(WalError::Absent)?, self.remote.clone())
    }

    /// Its copy of the metadata store.
    ///
    /// # Errors
    /// Those of the requests.
    pub fn metadata(&self) -> Result<Metadata, Error> {
        let run = self.restore.point.metadata;
        self.remote.call(async move |it| it.metadata(run).await)
    }
}
