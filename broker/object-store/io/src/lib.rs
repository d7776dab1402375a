//! The object store client for S3, Google Cloud Storage, Azure Blob Storage and `file://` buckets.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod amazon;
mod carriers;
mod keys;
mod location;
mod objects;
mod transport;
mod trust;

use std::fmt::Display;

use vela_config::Settings;
use vela_object_store::{BucketClient, ObjectStoreError};

pub use self::amazon::JOURNAL_VARIABLES;
pub use self::carriers::spread_connections;
use self::location::BucketSettingsSource;
pub use self::location::prepare;
pub use self::objects::{BucketStatusHandle, ObjectStoreBucket};

/// Maximum number of blocking threads for file IO and DNS lookups.
const BLOCKING_THREADS: usize = 4;

/// Creates a client for the bucket configured in `settings`.
///
/// # Errors
/// Returns `Refused` if the URL or the credentials are unusable.
pub fn connect(settings: &Settings) -> Result<BucketClient<ObjectStoreBucket>, ObjectStoreError> {
    let url = location::url(settings).map_err(ObjectStoreError::Refused)?;
    location::open(url, BucketSettingsSource::Storage, settings)
        .map(|it| BucketClient(it.opening_by(settings)))
        .map_err(ObjectStoreError::Refused)
}

/// Creates a client for a bucket that holds the cluster's journals, the objects to which brokers
/// write new log blocks. An empty `url` means `storageUrl`.
///
/// # Errors
/// Same as [`connect`].
pub fn connect_journal(
    settings: &Settings,
    url: &str,
) -> Result<BucketClient<ObjectStoreBucket>, ObjectStoreError> {
    let (url, role) = location::of_journal(url, settings).map_err(ObjectStoreError::Refused)?;
    location::open(url, role, settings)
        .map(|it| BucketClient(it.opening_by(settings)))
        .map_err(ObjectStoreError::Refused)
}

/// Runs `work` to completion on a new single-threaded runtime on the calling thread.
///
/// # Errors
/// Returns any error of `work`, or `Local` if the runtime cannot be created.
pub fn run<T>(
    work: impl Future<Output = Result<T, ObjectStoreError>>,
) -> Result<T, ObjectStoreError> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let builder = builder.enable_all().thread_name("vela-bucket-io");
    let runtime = builder.max_blocking_threads(BLOCKING_THREADS).build();
    let runtime = runtime.map_err(local_error)?;
    runtime.spawn(vela_system::stalls::heartbeat());
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, work);
    // Do not wait for blocking tasks: a call that hangs on a network file system must not keep the
    // process alive.
    runtime.shutdown_background();
    outcome
}

/// Wraps `error` as an `ObjectStoreError::Local`, meaning a failure on this machine rather than in the bucket.
pub fn local_error(error: impl Display) -> ObjectStoreError {
    ObjectStoreError::Local(error.to_string())
}

/// Runs a blocking disk call on the runtime's blocking thread pool.
///
/// # Errors
/// Returns the call's error as `Local`.
pub async fn blocking<T: Send + 'static, E: Display + Send + 'static>(
    call: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, ObjectStoreError> {
    let outcome = tokio::task::spawn_blocking(call).await;
    outcome.map_err(local_error)?.map_err(local_error)
}
