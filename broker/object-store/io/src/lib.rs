//! The client of S3, Google Cloud Storage, Azure Blob Storage and `file://` buckets.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod amazon;
mod carriers;
mod keys;
mod location;
mod objects;
mod transport;

use std::fmt::Display;

use vela_config::Settings;
use vela_object_store::{Client, Error};

pub use self::amazon::JOURNAL_VARIABLES;
pub use self::carriers::spread_connections;
use self::location::Role;
pub use self::location::prepare;
pub use self::objects::{Objects, Report};

/// Threads for reading and writing files, and for looking up names.
const BLOCKING_THREADS: usize = 4;

/// The client of the bucket that the settings name.
///
/// # Errors
/// `Refused` if the URL or the credentials cannot be used.
pub fn connect(settings: &Settings) -> Result<Client<Objects>, Error> {
    let url = location::url(settings).map_err(Error::Refused)?;
    location::open(url, Role::Storage, settings)
        .map(|it| Client(it.opening_by(settings)))
        .map_err(Error::Refused)
}

/// The client of a bucket that has journals of the cluster with these settings. An empty URL stands for `storageUrl`.
///
/// # Errors
/// As [`connect`].
pub fn connect_journal(settings: &Settings, url: &str) -> Result<Client<Objects>, Error> {
    let (url, role) = location::of_journal(url, settings).map_err(Error::Refused)?;
    location::open(url, role, settings)
        .map(|it| Client(it.opening_by(settings)))
        .map_err(Error::Refused)
}

/// Runs requests on the calling thread.
///
/// # Errors
/// Those of `work`, and `Local` if its runtime cannot be made.
pub fn run<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let builder = builder.enable_all().thread_name("vela-bucket-io");
    let runtime = builder.max_blocking_threads(BLOCKING_THREADS).build();
    let runtime = runtime.map_err(local)?;
    runtime.spawn(vela_system::stalls::heartbeat());
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, work);
    // A call that hangs on a network file system must not keep the process.
    runtime.shutdown_background();
    outcome
}

/// An error of this machine.
pub fn local(error: impl Display) -> Error {
    Error::Local(error.to_string())
}

/// Makes a call that waits for the disk.
///
/// # Errors
/// `Local`, with that of the call.
pub async fn blocking<T: Send + 'static, E: Display + Send + 'static>(
    call: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    let outcome = tokio::task::spawn_blocking(call).await;
    outcome.map_err(local)?.map_err(local)
}
