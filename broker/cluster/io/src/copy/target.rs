//! A new cluster as the target into which `vela migrate` or `vela restore` copies data.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use prost::Message;
use vela_base::format::Format;
use vela_cluster::files::{BucketFileService, ShardFileTaskSender};
use vela_cluster::format::{CLUSTER, ClusterRecord};
use vela_cluster::import::{self, ClusterDataImport};
use vela_cluster::store::CoordinationStore;
use vela_cluster::{create_or_read_cluster, test_store};
use vela_config::Settings;
use vela_log::stored::ReadOnlyShardStorage;
use vela_log_io::reshard::{
    CopyProgressCallback, MinEpochAndLedgerId, ReshardPlan, ReshardSummary, StagedReshardOutput,
};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};
use vela_object_store_io::{connect, run};

use super::DataCopyError;
use super::upload::CopiedShardUploader;
use crate::snapshot::DryRunMetadataStore;
use crate::{ClusterStorageBuckets, MetadataStore, founding};

/// Size in bytes of each read cache that a copy uses for cluster files: one for the source and one
/// for the target.
pub(super) const CACHE_BYTES: usize = 64 << 20;

async fn is_marked(bucket: &BucketClient<impl Bucket>) -> Result<bool, ObjectStoreError> {
    bucket.retry(async || bucket.0.has(CLUSTER).await).await
}

/// Rejects bucket prefixes that contain objects but belong to no cluster. [`open_target`] rejects
/// the prefixes of another cluster.
///
/// # Errors
/// Returns a message for the operator.
pub fn refuse_foreign_objects(settings: &Settings) -> Result<(), ObjectStoreError> {
    run(async {
        let buckets = ClusterStorageBuckets::open(settings)?;
        let storage_url = buckets.storage.0.report().status().url;
        for (bucket, url) in [
            (&buckets.storage, &storage_url),
            (&buckets.journal, &buckets.journal_url),
        ] {
            if url.is_empty() || is_marked(bucket).await? {
                continue;
            }
            let mut foreign = None;
            let mut found = |name: &str| {
                // Ignore the objects of `test_store`, which an interrupted run may have left
                // behind.
                if name.rsplit('/').nth(1) != Some("tests") {
                    foreign.get_or_insert_with(|| name.to_owned());
                }
            };
            bucket
                .retry(async || bucket.0.list("", &mut found).await)
                .await?;
            if let Some(name) = foreign {
                return Err(ObjectStoreError::Refused(format!(
                    "{url} is not empty: it has {name}. Give the new cluster an empty prefix"
                )));
            }
        }
        Ok(())
    })
}

/// Returns the record of the cluster that a copy will fill with data in `format`. Creates the
/// cluster if it does not exist.
///
/// # Errors
/// Fails if the metadata store or a bucket cannot be used.
pub fn open_target(settings: &Settings, format: Format) -> Result<ClusterRecord, DataCopyError> {
    let open = async {
        let etcd = MetadataStore::new(settings).map_err(ObjectStoreError::Refused)?;
        let buckets = ClusterStorageBuckets::open(settings)?;
        check_prefix(settings, &etcd, &buckets).await?;
        let mut founding = founding(settings, &buckets, Vec::new())?;
        founding.record.migrating = true;
        founding.record.format = format.number();
        test_store(&buckets.journal, founding.record.id).await?;
        create_or_read_cluster(&etcd, &buckets.storage, &buckets.journal, &founding).await
    };
    let mut record = run(open)?;
    // An interrupted run may have copied a source of another format.
    record.format = format.number();
    Ok(record)
}

async fn check_prefix(
    settings: &Settings,
    etcd: &impl CoordinationStore,
    buckets: &ClusterStorageBuckets,
) -> Result<(), ObjectStoreError> {
    // Shards that the metadata store records as copied would be missing under a bucket prefix that
    // has no cluster marker.
    if !is_marked(&buckets.storage).await? && !import::unfinished(etcd).await?.is_empty() {
        return Err(ObjectStoreError::Refused(format!(
            "the metadata store has an unfinished copy whose objects are not at this prefix: \
                 give the prefix of that run, or delete the keys below /vela/{}/ to start over",
            settings.cluster_name
        )));
    }
    Ok(())
}

/// Returns the resume token of the unfinished copy into the configured cluster, or empty bytes if
/// there is no such copy. Does not create the tables of a PostgreSQL metadata store.
///
/// # Errors
/// Fails if the metadata store is unavailable or already has an active cluster of this name.
pub fn check_unfinished_copy(settings: &Settings) -> Result<Bytes, ObjectStoreError> {
    run(async {
        let mut snapshot = DryRunMetadataStore::take(settings).await?;
        snapshot.skips_initialize = true;
        import::unfinished(&snapshot).await
    })
}

/// Returns the record of the cluster that [`open_target`] would find or create, without writing
/// anything.
///
/// # Errors
/// Fails like `open_target`, except that the id of an existing cluster is not compared with the id
/// in the buckets.
pub fn check_target(settings: &Settings) -> Result<ClusterRecord, DataCopyError> {
    let check = async {
        let (mut snapshot, buckets) = (
            DryRunMetadataStore::take(settings).await?,
            ClusterStorageBuckets::open(settings)?,
        );
        snapshot.skips_initialize = true;
        check_prefix(settings, &snapshot, &buckets).await?;
        // If the cluster record exists, `create_or_read_cluster` would write the cluster id to the buckets,
        // so return early.
        if let Some(found) = snapshot.entries.iter().find(|it| it.key == CLUSTER) {
            return ClusterRecord::decode(found.value.clone().unwrap_or_default())
                .map_err(vela_object_store_io::local_error);
        }
        let mut founding = founding(settings, &buckets, Vec::new())?;
        founding.record.migrating = true;
        snapshot.until_first_change(
            create_or_read_cluster(&snapshot, &buckets.storage, &buckets.journal, &founding).await,
        )?;
        Ok(founding.record)
    };
    Ok(run(check)?)
}

/// The result of copying data into a new cluster.
#[derive(Debug)]
pub struct ClusterCopyOutcome {
    /// Statistics about the copied entries.
    pub summary: ReshardSummary,
    /// The number of shards that this invocation of the command has finished copying.
    pub shards: u32,
}

/// A target cluster from [`open_target`], with the metadata and initial counters that a copy stores
/// in addition to the shards.
pub struct CopyTargetCluster<'a> {
    /// The settings that name the cluster's bucket and metadata store.
    pub settings: &'a Settings,
    /// The cluster's record in the metadata store.
    pub record: ClusterRecord,
    /// The resume token, which identifies the source of the copy. Running the command again with
    /// the same token resumes after the last complete shard. With another token it starts over.
    pub token: Bytes,
    /// The initial values of the cluster's shard ownership epochs and ledger ids.
    pub floors: MinEpochAndLedgerId,
    /// The metadata keys and values to store in the new cluster, sorted by key.
    pub metadata: &'a [(String, Bytes)],
}

impl CopyTargetCluster<'_> {
    /// Stores the token that lets an interrupted copy resume, before [`Self::fill`] is called.
    ///
    /// # Errors
    /// Fails like [`ClusterDataImport::begin`].
    pub fn begin(&self) -> Result<(), ObjectStoreError> {
        run(async {
            let etcd = MetadataStore::new(self.settings).map_err(ObjectStoreError::Refused)?;
            ClusterDataImport::begin(&etcd, &connect(self.settings)?, self.token.clone())
                .await
                .map(drop)
        })
    }

    /// Uploads the shards, stores the metadata and the first restore point, and then allows brokers
    /// to join the cluster.
    ///
    /// # Errors
    /// Returns the error of the step that failed.
    pub async fn fill(
        &self,
        plan: ReshardPlan<impl ReadOnlyShardStorage>,
        progress: CopyProgressCallback<'_>,
    ) -> Result<ClusterCopyOutcome, DataCopyError> {
        let (etcd, storage) = (MetadataStore::new(self.settings)?, connect(self.settings)?);
        let import = ClusterDataImport::begin(&etcd, &storage, self.token.clone()).await?;
        let (files, (_lane, end)) = (
            BucketFileService::new(connect(self.settings)?.0, CACHE_BYTES),
            ShardFileTaskSender::new(),
        );
        let lacking = |shard| import.as_ref().filter(|it| !it.done.contains(&shard));
        let shards = (0..plan.shards()).filter_map(lacking).count() as u32;
        let open = |shard| {
            Ok(lacking(shard).map(|import| CopiedShardUploader::new(self, import, &files, shard)))
        };
        // `serve` runs the read-ahead tasks, and returns only when the work channel (`ShardFileTaskSender`) is
        // dropped.
        let serve = Rc::clone(&files).serve(end);
        let summary = match select(Box::pin(plan.copy(open, progress)), Box::pin(serve)).await {
            Either::Left((outcome, _)) => outcome?,
            Either::Right(_) => return Err("the uploads have ended early".into()),
        };
        if let Some(import) = import {
            import
                .finish_with_point(&storage, self.record.clone(), self.metadata)
                .await?;
        }
        Ok(ClusterCopyOutcome { summary, shards })
    }
}

/// Runs [`CopyTargetCluster::fill`] with shards that are staged in a data directory. Returns the number of
/// shards that this run uploaded.
///
/// # Errors
/// Returns the error of the step that failed. A rerun resumes after the last complete shard.
pub fn migrate(
    settings: &Settings,
    record: ClusterRecord,
    staged: &StagedReshardOutput,
    metadata: &[(String, Bytes)],
) -> Result<u32, DataCopyError> {
    let fill = async {
        let mut plan = ReshardPlan::new(record.shards);
        for shard in 0..record.shards {
            plan.add(staged.stored(shard)?, &|_| shard).await?;
        }
        let (token, epoch, ledger) = (staged.token.clone(), staged.epoch, staged.ledger_floor);
        let cluster = CopyTargetCluster {
            settings,
            record,
            token,
            floors: MinEpochAndLedgerId { epoch, ledger },
            metadata,
        };
        Ok(cluster.fill(plan, &|_, _, _| {}).await?.shards)
    };
    run(async { Ok(fill.await) })?
}
