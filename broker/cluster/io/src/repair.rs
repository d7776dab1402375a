//! Connects `vela check` and `vela repair` to the stores of a cluster.

use std::rc::Rc;

use vela_cluster::format::CLUSTER;
use vela_cluster::repair::{Access, Command, Findings, check_point, read_record};
use vela_config::Settings;
use vela_object_store::{Bucket, Client, Error};

use crate::{Buckets, MetadataStore, Store};

/// Whether a command only checks the cluster's stores or also repairs them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Purpose {
    /// A check changes no journal, so it may read journals from a database that cannot commit
    /// writes.
    Check,
    /// A repair modifies the stores based on the data that it reads.
    Repair,
}

/// Runs `work` with the stores that the settings name. The cluster itself records where its
/// journals are, so `journalUrl` only provides access to them.
///
/// # Errors
/// Fails if the stores cannot be used, or if `journalUrl` does not match the cluster's.
pub fn with_access<T>(
    settings: &Settings,
    purpose: Purpose,
    work: impl AsyncFnOnce(&Access<Store, MetadataStore>) -> T,
) -> Result<T, Error> {
    // No client connects to this command, so the advertised address is a placeholder.
    let settings = Settings {
        advertised_address: Some("localhost".into()),
        ..settings.clone()
    };
    vela_object_store_io::run(async {
        let etcd = MetadataStore::new(&settings).map_err(Error::Refused)?;
        etcd.end_overdue_leases()
            .await
            .map_err(|error| Error::Local(error.to_string()))?;
        let recorded = read_record(&etcd).await?.journal_url;
        let Buckets {
            storage,
            journal,
            journal_url,
        } = Buckets::open(&settings)?;
        match purpose {
            Purpose::Check => storage.0.only_inspect(),
            Purpose::Repair => storage.0.create_missing_tables(),
        }
        let is_known = journal_url.is_empty() || journal_url == recorded;
        if !is_known && !journal.retry(async || journal.0.has(CLUSTER).await).await? {
            return Err(Error::Refused(
                "journalUrl is not that of this cluster: leave it out".into(),
            ));
        }
        let (journal, storage) = (Client(storage.0.open(&recorded)?), Rc::new(storage));
        Ok(Box::pin(work(&Access {
            etcd,
            storage,
            journal,
        }))
        .await)
    })
}

/// Checks a restore point, using only the bucket.
///
/// # Errors
/// Fails like [`check_point`].
pub fn check_restore_point(
    settings: &Settings,
    at: Option<u64>,
    command: &dyn Command,
) -> Result<Findings, Error> {
    let storage = Rc::new(Store::connect(settings)?);
    vela_object_store_io::run(check_point(&storage, at, command))
}
