//! Runs an in-place restore against the configured metadata store and buckets.

use vela_cluster::files::BucketFileService;
use vela_cluster::format::ClusterRecord;
use vela_cluster::restore::{self, ClusterRestoreOutcome, ClusterRestoreRequest};
use vela_cluster::test_store;
use vela_config::Settings;
use vela_object_store::ObjectStoreError;

use crate::snapshot::DryRunMetadataStore;
use crate::{ClusterStorageBuckets, MetadataStore, founding};

/// Returns whether `storageUrl` is the prefix of a cluster rather than of a single broker's backup.
///
/// # Errors
/// Fails if the bucket cannot be reached.
pub fn is_cluster_prefix(settings: &Settings) -> Result<bool, ObjectStoreError> {
    let storage = vela_object_store_io::connect(settings)?;
    vela_object_store_io::run(restore::is_cluster(&storage))
}

/// Restores the metadata store from the bucket. Only the fields `name_key`, `force` and `salvage`
/// of `request` are used.
///
/// # Errors
/// Fails like [`restore::restore`].
pub fn restore(
    settings: &Settings,
    request: ClusterRestoreRequest,
) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
    let settings = &of_command(settings);
    vela_object_store_io::run(async {
        let etcd = MetadataStore::new(settings).map_err(ObjectStoreError::Refused)?;
        let buckets = ClusterStorageBuckets::open(settings)?;
        let fresh = founding(settings, &buckets, Vec::new())?.record;
        test_store(&buckets.journal, fresh.id).await?;
        let request = completed(request, settings, fresh);
        let files = BucketFileService::new(buckets.storage.0, 0);
        restore::restore(&etcd, &files, &buckets.journal, &request).await
    })
}

/// Runs the read-only checks of [`restore()`]. Returns the number of keys in the metadata store
/// that the restore would replace.
///
/// # Errors
/// Fails like [`restore::restore`].
pub fn check_restore(
    settings: &Settings,
    request: ClusterRestoreRequest,
) -> Result<usize, ObjectStoreError> {
    let settings = &of_command(settings);
    vela_object_store_io::run(async {
        let (snapshot, buckets) = (
            DryRunMetadataStore::take(settings).await?,
            ClusterStorageBuckets::open(settings)?,
        );
        let fresh = founding(settings, &buckets, Vec::new())?.record;
        let request = completed(request, settings, fresh);
        let files = BucketFileService::new(buckets.storage.0, 0);
        // A restore initializes the metadata store before it writes to a bucket, so the read-only
        // snapshot of the metadata store stops the dry run before any write.
        snapshot.until_first_change(
            restore::restore(&snapshot, &files, &buckets.journal, &request).await,
        )?;
        Ok(snapshot.entries.len())
    })
}

fn of_command(settings: &Settings) -> Settings {
    // No client connects to this command, so the advertised address is a placeholder.
    Settings {
        advertised_address: Some("localhost".into()),
        ..settings.clone()
    }
}

fn completed(
    request: ClusterRestoreRequest,
    settings: &Settings,
    fresh: ClusterRecord,
) -> ClusterRestoreRequest {
    ClusterRestoreRequest {
        secret: fresh.secret,
        nonce: fresh.id,
        journal_url: fresh.journal_url,
        has_database: settings.journal_is_database(),
        shards: settings.shards,
        ..request
    }
}
