//! Selects the restore point that a restore starts from, and checks the buckets before anything is
//! changed.
//!
//! The brokers' writes are not blocked yet, so a leader may still store newer restore points and
//! delete objects that the selected one needs. A check therefore reports a loss only after listing
//! the restore points again.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use vela_base::counted;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

use super::{
    ClusterRestoreRequest, JOURNALS_AT_ONCE, READ_BYTES, SALVAGE, STARTS_MARGIN, overtaken, refuse,
};
use crate::format::{CLUSTER, ClusterRecord, JournalObjectKind, JournalRecord};
use crate::journal::PROBE_MS;
use crate::points::{ClusterRestorePoint, PARTS, VersionedMetadataEntry};
use crate::reader::{JournalBuckets, JournalReader};
use crate::{BrokerId, join, reader};

/// How long the bucket is observed for writes of running brokers, in milliseconds. A broker that
/// has lost its metadata store writes even when idle.
const WATCH_MS: u64 = 2 * PROBE_MS + 500;
/// Number of bucket folders that are listed concurrently.
pub(super) const LISTS_AT_ONCE: usize = 16;

/// Returns whether a bucket prefix belongs to a cluster rather than to a single broker's backup.
///
/// # Errors
/// Returns the error of a failed bucket request.
pub async fn is_cluster(storage: &BucketClient<impl Bucket>) -> Result<bool, ObjectStoreError> {
    Ok(join::has_objects(storage, PARTS).await? || read_mark(storage).await?.is_some())
}

/// Reads the id of the cluster that a bucket belongs to. Returns `None` if the bucket's cluster
/// marker is lost or damaged.
async fn read_mark(bucket: &BucketClient<impl Bucket>) -> Result<Option<u64>, ObjectStoreError> {
    match join::read_id(bucket).await {
        Err(ObjectStoreError::Damaged(_)) => Ok(None),
        outcome => outcome,
    }
}

/// The newest readable restore point, which a restore starts from.
pub(super) struct BaseRestorePoint {
    pub(super) id: RestorePointId,
    pub(super) point: ClusterRestorePoint,
    pub(super) metadata: Vec<VersionedMetadataEntry>,
    /// The newest restore point in the bucket listing, readable or not.
    pub(super) newest: RestorePointId,
    /// The reason why each newer restore point could not be read.
    pub(super) skipped: Vec<String>,
}

impl BaseRestorePoint {
    pub(super) async fn newest(
        storage: &BucketClient<impl Bucket>,
    ) -> Result<Self, ObjectStoreError> {
        loop {
            let points = storage.points().await?;
            match Self::newest_of(storage, &points).await {
                Err(ObjectStoreError::Refused(_))
                    if storage.points().await?.last() > points.last() => {}
                outcome => return outcome,
            }
        }
    }

    async fn newest_of(
        storage: &BucketClient<impl Bucket>,
        points: &[RestorePointId],
    ) -> Result<Self, ObjectStoreError> {
        let mut skipped = Vec::new();
        let Some(&newest) = points.last() else {
            return refuse(
                "the cluster has no restore point, so the bucket alone cannot restore it. A cluster of format 1 gets its \
                 first point when all its brokers are upgraded, and needs its metadata store until then. One that has never served \
                 has no data: give it an empty prefix",
            );
        };
        for &id in points.iter().rev() {
            let load = async {
                let point = ClusterRestorePoint::load(storage, id).await?;
                Ok((point.metadata(storage).await?, point))
            };
            match load.await {
                Ok((metadata, point)) => {
                    return Ok(Self {
                        id,
                        point,
                        metadata,
                        newest,
                        skipped,
                    });
                }
                Err(error @ (ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_))) => {
                    skipped.push(error.to_string())
                }
                Err(error) => return Err(error),
            }
        }
        let first = skipped.first().map_or("", String::as_str);
        refuse(format!("no restore point can be read: {first}"))
    }

    /// Rejects the restore if the restore point does not belong to the cluster that the operator
    /// specified.
    pub(super) async fn check(
        &self,
        storage: &BucketClient<impl Bucket>,
        request: &ClusterRestoreRequest,
    ) -> Result<(), ObjectStoreError> {
        let ClusterRecord { id, shards, .. } = self.point.cluster;
        let is_unknown = |key: &String| self.metadata.iter().all(|it| it.key != *key);
        if read_mark(storage).await?.is_some_and(|it| it != id) {
            refuse(format!(
                "the objects {CLUSTER} and {} of storageUrl belong to different clusters",
                self.id
            ))
        } else if ![0, shards].contains(&request.shards) {
            refuse(format!(
                "the cluster has {}, not {}: leave --shards out, or make a new cluster with --to",
                counted(shards, "shard"),
                request.shards
            ))
        } else if !request.force && request.name_key.as_ref().is_some_and(is_unknown) {
            refuse(
                "the cluster does not know this clusterName: give the one that its brokers have, or add --force if it is right",
            )
        } else {
            Ok(())
        }
    }

    /// Returns false if the journal bucket is lost. The operator must confirm that with
    /// `--salvage`, because a wrong URL looks the same.
    pub(super) async fn has_journals(
        &self,
        journal: &BucketClient<impl Bucket>,
        request: &ClusterRestoreRequest,
    ) -> Result<bool, ObjectStoreError> {
        let (cluster, mark) = (&self.point.cluster, read_mark(journal).await?);
        let (url, remedy) = (
            &*cluster.journal_url,
            "If the journals are permanently lost, add --salvage",
        );
        let is_same = url == request.journal_url;
        if mark.is_some_and(|id| id != cluster.id) {
            refuse("journalUrl belongs to another cluster")
        } else if is_same && (url.is_empty() || mark.is_some()) {
            Ok(true)
        } else if request.salvage {
            Ok(false)
        } else if !is_same {
            refuse(format!(
                "journalUrl of this cluster is {url}: give it as --journal-url. {remedy}"
            ))
        } else if reader::brokers_after(journal, 0).await?.is_empty() {
            refuse(format!("journalUrl {url} is empty. {remedy}"))
        } else {
            Ok(true)
        }
    }

    /// Fails if a broker's write-ahead journal needs rows from a low-latency store (such as
    /// PostgreSQL) that is empty or unavailable.
    pub(super) async fn check_detours<B: Bucket>(
        &self,
        storage: &BucketClient<B>,
        buckets: &JournalBuckets<'_, B>,
    ) -> Result<(), ObjectStoreError> {
        let check = async |(broker, record): (BrokerId, JournalRecord)| {
            let bucket = buckets.of(record.in_storage);
            let numbers = reader::list(bucket, broker, record.first)
                .await?
                .into_iter()
                .rev();
            let last = reader::find(bucket, broker, numbers, |it| {
                it.kind() == JournalObjectKind::Data
            })
            .await?;
            let mut reader =
                JournalReader::new(broker, &record, READ_BYTES).with_waiver(SALVAGE, false);
            if last.is_some_and(|it| it.detour.is_some()) {
                reader.read(bucket).await?;
            }
            if let Some(url) = reader.empty_detour()
                && !Self::newest(storage).await?.point.has_ended(broker)
            {
                return refuse(format!(
                    "{url} has no row of journal {broker}. If its data is permanently lost, add {SALVAGE}"
                ));
            }
            Ok(())
        };
        let checks = stream::iter(self.journals(buckets).await?).map(check);
        checks.buffered(JOURNALS_AT_ONCE).try_collect().await
    }

    /// Rejects replaying journals that were written after a later `vela restore` onto this restore
    /// point, because their revisions refer to a different metadata store.
    pub(super) async fn check_lineage<B: Bucket>(
        &self,
        storage: &BucketClient<B>,
        buckets: &JournalBuckets<'_, B>,
        last_generation: u64,
    ) -> Result<(), ObjectStoreError> {
        let known = self.point.starts + STARTS_MARGIN;
        if self.id.generation < last_generation && !buckets.after(known).await?.is_empty() {
            if Self::newest(storage).await?.id.generation > self.id.generation {
                return overtaken();
            }
            return refuse(
                "all restore points since the last `vela restore` are lost or damaged: make a new cluster from an earlier \
                 one, with --at and --to",
            );
        }
        Ok(())
    }

    /// Returns whether this restore point was stored by a restore and no broker has run since.
    pub(super) async fn is_unused(
        &self,
        buckets: &JournalBuckets<'_, impl Bucket>,
    ) -> Result<bool, ObjectStoreError> {
        let is_restored = self.id.generation > 0 && self.point.revision == 0;
        Ok(is_restored && buckets.after(self.point.starts).await?.is_empty())
    }

    /// Returns the records of the journals that hold writes made after this restore point.
    pub(super) async fn journals(
        &self,
        buckets: &JournalBuckets<'_, impl Bucket>,
    ) -> Result<BTreeMap<BrokerId, JournalRecord>, ObjectStoreError> {
        let mut journals = self.point.journals.clone();
        journals.extend(buckets.after(self.point.starts).await?);
        let owners = self.point.shards.iter().map(|it| it.owner);
        for owner in BTreeSet::from_iter(owners.filter(|it| *it != 0 && !journals.contains_key(it)))
        {
            let record = buckets.rebuild_record(&self.point.cluster, owner).await?;
            journals.extend(record.map(|it| (owner, it)));
        }
        Ok(journals)
    }

    /// Rejects the restore if brokers are still writing. An idle cluster is indistinguishable from
    /// a dead cluster, and blocking its writes is harmless.
    pub(super) async fn await_silence<B: Bucket>(
        &self,
        storage: &BucketClient<B>,
        buckets: &JournalBuckets<'_, B>,
    ) -> Result<(), ObjectStoreError> {
        let end = async |(broker, record): (BrokerId, JournalRecord)| {
            let last = reader::list(buckets.of(record.in_storage), broker, record.first)
                .await?
                .pop_last();
            Ok::<_, ObjectStoreError>((broker, last))
        };
        let look = async || {
            let ends = stream::iter(self.journals(buckets).await?).map(&end);
            let ends: Vec<_> = ends.buffered(LISTS_AT_ONCE).try_collect().await?;
            Ok::<_, ObjectStoreError>((ends, storage.points().await?.pop()))
        };
        tracing::info!("watching whether brokers still write to the bucket");
        let before = look().await?;
        storage.0.sleep(WATCH_MS).await;
        match look().await? == before {
            true => Ok(()),
            false => refuse(
                "brokers of this cluster are writing to the bucket: stop them, or add --force to fence them",
            ),
        }
    }
}
