//! A new cluster as the target of a copy.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use prost::Message;
use vela_base::format::Format;
use vela_cluster::files::{Files, Lane};
use vela_cluster::format::{CLUSTER, ClusterRecord};
use vela_cluster::import::{self, Import};
use vela_cluster::store::CoordinationStore;
use vela_cluster::{found_or_read, test_store};
use vela_config::Settings;
use vela_log::stored::StoredShard;
use vela_log_io::reshard::{Floors, Plan, Progress, Staged, Summary};
use vela_object_store::{Bucket, Client, Error};
use vela_object_store_io::{connect, run};

use super::Failure;
use super::upload::Upload;
use crate::snapshot::Snapshot;
use crate::{Buckets, MetadataStore, founding};

/// Bytes of the cache through which a copy reads a cluster's files: that of the source, and that of the target.
pub(super) const CACHE_BYTES: usize = 64 << 20;

/// The token of the copy that has begun to fill the cluster of the settings; empty if there is none.
///
/// # Errors
/// If etcd has a cluster of this name that is in use, or does not answer.
pub fn unfinished_copy(settings: &Settings) -> Result<Bytes, Error> {
    run(async { import::unfinished(&MetadataStore::new(settings).map_err(Error::Refused)?).await })
}

async fn is_marked(bucket: &Client<impl Bucket>) -> Result<bool, Error> {
    bucket.retry(async || bucket.0.has(CLUSTER).await).await
}

/// Refuses prefixes that have objects and are no cluster's. [`open_target`] refuses those of another cluster.
///
/// # Errors
/// A text for the operator.
pub fn refuse_foreign_objects(settings: &Settings) -> Result<(), Error> {
    run(async {
        let buckets = Buckets::open(settings)?;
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
                // An interrupted run may have left those of `test_store`.
                if name.rsplit('/').nth(1) != Some("tests") {
                    foreign.get_or_insert_with(|| name.to_owned());
                }
            };
            bucket
                .retry(async || bucket.0.list("", &mut found).await)
                .await?;
            if let Some(name) = foreign {
                return Err(Error::Refused(format!(
                    "{url} is not empty: it has {name}. Give the new cluster an empty prefix"
                )));
            }
        }
        Ok(())
    })
}

/// The cluster that a copy is to fill with data of this format. It is made if it is new.
///
/// # Errors
/// etcd or a bucket cannot be used.
pub fn open_target(settings: &Settings, format: Format) -> Result<ClusterRecord, Failure> {
    let open = async {
        let etcd = MetadataStore::new(settings).map_err(Error::Refused)?;
        let buckets = Buckets::open(settings)?;
        check_prefix(settings, &etcd, &buckets).await?;
        let mut founding = founding(settings, &buckets, Vec::new())?;
        founding.record.migrating = true;
        founding.record.format = format.in_cluster();
        test_store(&buckets.journal, founding.record.id).await?;
        found_or_read(&etcd, &buckets.storage, &buckets.journal, &founding).await
    };
    let mut record = run(open)?;
    // An interrupted run may have copied a source of another format.
    record.format = format.in_cluster();
    Ok(record)
}

async fn check_prefix(
    settings: &Settings,
    etcd: &impl CoordinationStore,
    buckets: &Buckets,
) -> Result<(), Error> {
    // The shards that etcd records as done would be missing in this prefix.
    if !is_marked(&buckets.storage).await? && !import::unfinished(etcd).await?.is_empty() {
        return Err(Error::Refused(format!(
            "the metadata store has an unfinished copy whose objects are not at this prefix: \
                 give the prefix of that run, or delete the keys below /vela/{}/ to start over",
            settings.cluster_name
        )));
    }
    Ok(())
}

/// [`unfinished_copy`] without creating the tables of a database.
///
/// # Errors
/// As that.
pub fn check_unfinished_copy(settings: &Settings) -> Result<Bytes, Error> {
    run(async {
        let mut snapshot = Snapshot::take(settings).await?;
        snapshot.skips_initialize = true;
        import::unfinished(&snapshot).await
    })
}

/// The cluster that [`open_target`] would find or create. Nothing is written.
///
/// # Errors
/// As `open_target`, but the id of an existing cluster is not compared with that in the buckets.
pub fn check_target(settings: &Settings) -> Result<ClusterRecord, Failure> {
    let check = async {
        let (mut snapshot, buckets) = (Snapshot::take(settings).await?, Buckets::open(settings)?);
        snapshot.skips_initialize = true;
        check_prefix(settings, &snapshot, &buckets).await?;
        // With a record, `found_or_read` would mark the buckets.
        if let Some(found) = snapshot.entries.iter().find(|it| it.key == CLUSTER) {
            return ClusterRecord::decode(found.value.clone().unwrap_or_default())
                .map_err(vela_object_store_io::local);
        }
        let mut founding = founding(settings, &buckets, Vec::new())?;
        founding.record.migrating = true;
        snapshot.until_first_change(
            found_or_read(&snapshot, &buckets.storage, &buckets.journal, &founding).await,
        )?;
        Ok(founding.record)
    };
    Ok(run(check)?)
}

/// What a copy has done.
#[derive(Debug)]
pub struct Copied {
    /// Its entries.
    pub summary: Summary,
    /// The shards that this run has completed.
    pub shards: u32,
}

/// A cluster from [`open_target`], and what it gets beside its shards.
pub struct NewCluster<'a> {
    /// They name its bucket and its etcd.
    pub settings: &'a Settings,
    /// Its record.
    pub record: ClusterRecord,
    /// Names what is copied. A run with the same token continues after the last whole shard, and any other begins anew.
    pub token: Bytes,
    /// Where its numbers begin.
    pub floors: Floors,
    /// In the order of the keys.
    pub metadata: &'a [(String, Bytes)],
}

impl NewCluster<'_> {
    /// Stores the token ahead of [`Self::fill`].
    ///
    /// # Errors
    /// As [`Import::begin`].
    pub fn begin(&self) -> Result<(), Error> {
        run(async {
            let etcd = MetadataStore::new(self.settings).map_err(Error::Refused)?;
            Import::begin(&etcd, &connect(self.settings)?, self.token.clone())
                .await
                .map(drop)
        })
    }

    /// Uploads the shards, stores the metadata and the first restore point, and opens the cluster to brokers.
    ///
    /// # Errors
    /// Whatever has failed.
    pub async fn fill(
        &self,
        plan: Plan<impl StoredShard>,
        progress: Progress<'_>,
    ) -> Result<Copied, Failure> {
        let (etcd, storage) = (MetadataStore::new(self.settings)?, connect(self.settings)?);
        let import = Import::begin(&etcd, &storage, self.token.clone()).await?;
        let (files, (_lane, end)) = (
            Files::new(connect(self.settings)?.0, CACHE_BYTES),
            Lane::new(),
        );
        let lacking = |shard| import.as_ref().filter(|it| !it.done.contains(&shard));
        let shards = (0..plan.shards()).filter_map(lacking).count() as u32;
        let open =
            |shard| Ok(lacking(shard).map(|import| Upload::new(self, import, &files, shard)));
        // Serving runs what reads ahead, and ends only with the lane.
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
        Ok(Copied { summary, shards })
    }
}

/// [`NewCluster::fill`] with shards that are staged in a data directory. Returns how many this run has uploaded.
///
/// # Errors
/// Whatever has failed. Running it again continues after the last whole shard.
pub fn migrate(
    settings: &Settings,
    record: ClusterRecord,
    staged: &Staged,
    metadata: &[(String, Bytes)],
) -> Result<u32, Failure> {
    let fill = async {
        let mut plan = Plan::new(record.shards);
        for shard in 0..record.shards {
            plan.add(staged.stored(shard)?, &|_| shard).await?;
        }
        let (token, epoch, ledger) = (staged.token.clone(), staged.epoch, staged.ledger_floor);
        let cluster = NewCluster {
            settings,
            record,
            token,
            floors: Floors { epoch, ledger },
            metadata,
        };
        Ok(cluster.fill(plan, &|_, _, _| {}).await?.shards)
    };
    run(async { Ok(fill.await) })?
}
