//! A restore point, and the counter that numbers restore points.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

use super::parts::{self, MetadataRangeId, PARTS_AT_ONCE, VersionedMetadataEntry};
use crate::BrokerId;
use crate::format::{CLUSTER, ClusterRecord, JournalRecord, ShardRecord};
use crate::join::etcd_error;
use crate::replica::{MetadataMirror, record};
use crate::rollback::{RollbackCheckError, stale_store_message};
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};

/// The metadata store key of the restore point [`RestorePointIdSequence`].
pub const COUNTER: &str = "points";

/// The last number assigned to a restore point. A writer copies the keys, increments the counter by
/// compare-and-set, and then stores the point. Each point therefore includes all changes of earlier
/// points, and so does any metadata store whose counter has reached that number.
#[derive(Clone, Copy, Eq, Message, Ord, PartialEq, PartialOrd)]
pub struct RestorePointIdSequence {
    /// The restore generation: a counter that increases with each in-place `vela restore`.
    #[prost(uint64, tag = 1)]
    pub generation: u64,
    /// The sequence number, which increases with each attempt to store a restore point.
    #[prost(uint64, tag = 2)]
    pub number: u64,
}

impl From<RestorePointId> for RestorePointIdSequence {
    fn from(id: RestorePointId) -> Self {
        let (generation, number) = (id.generation, id.number);
        Self { generation, number }
    }
}

impl RestorePointIdSequence {
    /// Reads the restore point counter from the metadata store. Returns zero if the key does not
    /// exist.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn read(etcd: &impl CoordinationStore) -> Result<Self, ObjectStoreError> {
        let (entries, _) = etcd.read(COUNTER).await.map_err(etcd_error)?;
        let entry = entries.iter().find(|it| it.key == COUNTER);
        Ok(entry.and_then(record).unwrap_or_default())
    }

    /// Returns the operation that writes this counter to the metadata store.
    pub fn put(self) -> MetadataTxnOp {
        MetadataTxnOp::Put(COUNTER.into(), self.encode_to_vec().into(), None)
    }

    /// Returns the id of the restore point with this number and the time `wall_ms`, in milliseconds
    /// since the Unix epoch.
    pub fn at(self, wall_ms: u64) -> RestorePointId {
        RestorePointId {
            generation: self.generation,
            number: self.number,
            wall_ms,
        }
    }

    pub(super) fn next(self) -> Self {
        let number = self.number + 1;
        Self { number, ..self }
    }
}

/// A restore point: a snapshot of the metadata store at one revision. It can be restored without
/// any journal, but then lacks the log blocks since each broker last uploaded log segments.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct ClusterRestorePoint {
    /// The cluster's record, without the secret.
    #[prost(message, required, tag = 1)]
    pub cluster: ClusterRecord,
    /// The metadata store revision of the snapshot.
    #[prost(uint64, tag = 2)]
    pub revision: u64,
    /// The highest broker id that had been assigned.
    #[prost(uint64, tag = 3)]
    pub starts: BrokerId,
    /// All shards, indexed by number, each with its newest manifest.
    #[prost(message, repeated, tag = 4)]
    pub shards: Vec<ShardRecord>,
    /// The broker journals that hold writes made after this restore point, in addition to the
    /// journals of brokers that started later. Empty if all brokers had stopped.
    #[prost(btree_map = "uint64, message", tag = 5)]
    pub journals: BTreeMap<BrokerId, JournalRecord>,
    /// The stored key ranges that make up the restore point's metadata, in key order.
    #[prost(message, repeated, tag = 6)]
    pub parts: Vec<MetadataRangeId>,
}

pub(crate) async fn read_replica(
    etcd: &impl CoordinationStore,
) -> Result<MetadataMirror, ObjectStoreError> {
    let (entries, revision) = etcd.read("").await.map_err(etcd_error)?;
    let cluster = entries.iter().find(|it| it.key == CLUSTER);
    let unknown =
        "the metadata store does not know this cluster: check metadataStoreUrl and clusterName";
    let cluster: ClusterRecord =
        (cluster.and_then(record)).ok_or_else(|| ObjectStoreError::Refused(unknown.into()))?;
    let mut replica = MetadataMirror::new(cluster.shards);
    entries.iter().for_each(|entry| replica.apply(entry));
    replica.revision = revision;
    Ok(replica)
}

impl ClusterRestorePoint {
    /// Creates a restore point from the local copy of the cluster metadata, without the stored
    /// ranges of metadata keys (`parts`).
    pub(super) fn of(replica: &MetadataMirror) -> Result<Self, ObjectStoreError> {
        let journals = replica.journals.iter();
        let journals = BTreeMap::from_iter(journals.map(|(id, (it, _))| (*id, it.clone())));
        let shard = |number| match replica.shard(number) {
            Some((record, _)) => Ok(ShardRecord {
                manifest: record.newest(journals.get(&record.owner)).clone(),
                ..record.clone()
            }),
            None => Err(ObjectStoreError::Refused(format!(
                "the record of shard {number} in the metadata store is damaged: run `vela repair`"
            ))),
        };
        let shards = (0..replica.shards.len() as u32).map(shard);
        Ok(Self {
            cluster: ClusterRecord {
                secret: Bytes::new(),
                ..replica.cluster.0.clone()
            },
            revision: replica.revision,
            starts: replica.starts,
            shards: shards.collect::<Result<_, _>>()?,
            journals,
            parts: Vec::new(),
        })
    }

    /// Returns whether `broker` had already left the cluster at this restore point. A shard's owner
    /// never counts as having left, even if its journal record is lost.
    pub(crate) fn has_ended(&self, broker: BrokerId) -> bool {
        broker <= self.starts
            && !self.journals.contains_key(&broker)
            && self.shards.iter().all(|it| it.owner != broker)
    }

    pub(super) fn has_state_of(&self, other: &Self) -> bool {
        let revision = self.revision;
        *self
            == Self {
                revision,
                ..other.clone()
            }
    }

    /// Reads the current state of the metadata store as a restore point. Also returns the metadata,
    /// sorted by key.
    ///
    /// # Errors
    /// Returns `Refused` if the store has no cluster or a shard record is damaged, or the error of
    /// a failed request.
    pub async fn read(
        etcd: &impl CoordinationStore,
    ) -> Result<(Self, Vec<VersionedMetadataEntry>), ObjectStoreError> {
        let replica = read_replica(etcd).await?;
        let metadata = replica
            .metadata
            .iter()
            .map(VersionedMetadataEntry::of)
            .collect();
        Ok((Self::of(&replica)?, metadata))
    }

    /// Stores the current state of the metadata store as the next restore point, whether or not
    /// brokers are running. Returns `None` if the cluster does not support restore points yet
    /// because it is being upgraded.
    ///
    /// # Errors
    /// Fails like [`Self::read`], or with the error of a bucket request. Returns `Refused` if the
    /// metadata store is older than the bucket.
    pub async fn store_now(
        etcd: &impl CoordinationStore,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<Option<RestorePointId>, ObjectStoreError> {
        // The loop repeats only if the leader has stored a restore point concurrently.
        loop {
            refuse_older_etcd(etcd, bucket).await?;
            let replica = read_replica(etcd).await?;
            if !is_possible(&replica) {
                return Ok(None);
            }
            let (point, (counter, revision)) = (Self::of(&replica)?, replica.counter);
            let id = counter.next().at(bucket.0.wall_ms());
            let unchanged = MetadataTxnCheck::Revision(COUNTER.into(), revision);
            let outcome = etcd.commit(&[unchanged], &[counter.next().put()]).await;
            if outcome.map_err(etcd_error)?.is_some() {
                let metadata = replica
                    .metadata
                    .iter()
                    .map(VersionedMetadataEntry::of)
                    .collect();
                return point.store(bucket, id, metadata).await.map(|()| Some(id));
            }
        }
    }

    /// Stores the restore point with `metadata`, which must be sorted by key.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request.
    pub async fn store(
        mut self,
        bucket: &BucketClient<impl Bucket>,
        id: RestorePointId,
        metadata: Vec<VersionedMetadataEntry>,
    ) -> Result<(), ObjectStoreError> {
        let new = parts::divide(id.into(), 0, metadata);
        self.cluster.secret.clear();
        self.parts = new.iter().map(|(part, _)| *part).collect();
        self.put(bucket, id, new).await
    }

    /// Stores the `new` ranges of metadata keys, and then the restore point itself.
    pub(super) async fn put(
        &self,
        bucket: &BucketClient<impl Bucket>,
        id: RestorePointId,
        new: Vec<(MetadataRangeId, Vec<VersionedMetadataEntry>)>,
    ) -> Result<(), ObjectStoreError> {
        let puts = stream::iter(new).map(|(part, keys)| part.put(bucket, keys));
        puts.buffered(PARTS_AT_ONCE).try_collect::<()>().await?;
        bucket.put_sealed(&id.to_string(), self, false).await
    }

    /// Loads a restore point from the bucket.
    ///
    /// # Errors
    /// Returns `Refused` if this build does not support the point's format, or the error of a
    /// failed bucket request.
    pub async fn load(
        bucket: &BucketClient<impl Bucket>,
        id: RestorePointId,
    ) -> Result<Self, ObjectStoreError> {
        let point: Self = bucket.get_sealed(&id.to_string()).await?;
        point.cluster.check_known().map(|()| point)
    }

    /// Loads the metadata of a stored restore point, sorted by key.
    ///
    /// # Errors
    /// Returns the error of a failed bucket request. Returns `Absent` or `Damaged` only if both
    /// copies of a part are unusable.
    pub async fn metadata(
        &self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<Vec<VersionedMetadataEntry>, ObjectStoreError> {
        let parts = stream::iter(&self.parts).map(|part| part.load(bucket));
        parts.buffered(PARTS_AT_ONCE).try_concat().await
    }
}

/// Returns whether a restore point can be stored, which requires that the files of all shard
/// manifests in the metadata store are kept. In storage format 1, shard owners delete those files.
pub(crate) fn is_possible(replica: &MetadataMirror) -> bool {
    replica.cluster.0.format > 1
        && replica
            .journals
            .values()
            .all(|(it, _)| it.keeps_files || it.restored)
}

/// Returns the newest restore point, or the last point whose time is not after `at`.
///
/// # Errors
/// Returns `Refused` if there is no such point, or the error of a failed bucket request.
pub async fn choose(
    bucket: &BucketClient<impl Bucket>,
    at: Option<u64>,
) -> Result<RestorePointId, ObjectStoreError> {
    let none = "the cluster has no restore point: it stores them once all its brokers are upgraded";
    match bucket.points().await?.as_slice() {
        [] => Err(ObjectStoreError::Refused(none.into())),
        points => RestorePointId::choose(points, at),
    }
}

/// Returns the newest restore point in the bucket, if its number is above `counter`.
///
/// # Errors
/// Returns the error of a failed bucket request.
pub async fn newest_after(
    bucket: &BucketClient<impl Bucket>,
    counter: RestorePointIdSequence,
) -> Result<Option<RestorePointId>, ObjectStoreError> {
    let points = bucket.points_after(counter.at(0)).await?;
    Ok((points.last().copied()).filter(|id| RestorePointIdSequence::from(*id) > counter))
}

/// Fails with `RolledBack` if the bucket has a restore point beyond the metadata store's counter,
/// which means that the store was rolled back.
pub(crate) async fn refuse_older_etcd(
    etcd: &impl CoordinationStore,
    bucket: &BucketClient<impl Bucket>,
) -> Result<(), RollbackCheckError> {
    match newest_after(bucket, RestorePointIdSequence::read(etcd).await?).await? {
        Some(id) if RestorePointIdSequence::read(etcd).await? < id.into() => {
            Err(RollbackCheckError::RolledBack(unknown_point(id)))
        }
        _ => Ok(()),
    }
}

pub(super) fn unknown_point(id: RestorePointId) -> String {
    stale_store_message(&format!("it does not know the restore point {id}"))
}
