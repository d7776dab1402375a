//! Connects `vela check` and `vela repair` to the stores of a cluster.

use std::rc::Rc;

use vela_cluster::format::CLUSTER;
use vela_cluster::repair::{
    ClusterIntegrityResult, ClusterStorageClients, RepairCommandHooks, check_point, read_record,
};
use vela_config::Settings;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use crate::{BucketOrDatabaseClient, ClusterStorageBuckets, MetadataStore};

/// Whether a command only checks the cluster's stores or also repairs them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CheckOrRepairMode {
    /// `vela check` writes nothing to the brokers' write-ahead journals, so it may read them from a
    /// database that cannot commit writes.
    Check,
    /// `vela repair` modifies the stores based on the data that it reads.
    Repair,
}

/// Runs `work` with the stores that the settings name. The cluster itself records where its
/// journals are, so `journalUrl` only provides access to them.
///
/// # Errors
/// Fails if the stores cannot be used, or if `journalUrl` does not match the cluster's.
pub fn with_cluster_stores<T>(
    settings: &Settings,
    purpose: CheckOrRepairMode,
    work: impl AsyncFnOnce(&ClusterStorageClients<BucketOrDatabaseClient, MetadataStore>) -> T,
) -> Result<T, ObjectStoreError> {
    // No client connects to this command, so the advertised address is a placeholder.
    let settings = Settings {
        advertised_address: Some("localhost".into()),
        ..settings.clone()
    };
    vela_object_store_io::run(async {
        let etcd = MetadataStore::new(&settings).map_err(ObjectStoreError::Refused)?;
        etcd.end_overdue_leases()
            .await
            .map_err(|error| ObjectStoreError::Local(error.to_string()))?;
        let recorded = read_record(&etcd).await?.journal_url;
        let ClusterStorageBuckets {
            storage,
            journal,
            journal_url,
        } = ClusterStorageBuckets::open(&settings)?;
        if purpose == CheckOrRepairMode::Check {
            storage.0.only_inspect();
        }
        let is_known = journal_url.is_empty() || journal_url == recorded;
        if !is_known && !journal.retry(async || journal.0.has(CLUSTER).await).await? {
            return Err(ObjectStoreError::Refused(
                "journalUrl is not that of this cluster: leave it out".into(),
            ));
        }
        let (journal, storage) = (BucketClient(storage.0.open(&recorded)?), Rc::new(storage));
        Ok(Box::pin(work(&ClusterStorageClients {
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
    command: &dyn RepairCommandHooks,
) -> Result<ClusterIntegrityResult, ObjectStoreError> {
    let storage = Rc::new(BucketOrDatabaseClient::connect(settings)?);
    vela_object_store_io::run(check_point(&storage, at, command))
}
