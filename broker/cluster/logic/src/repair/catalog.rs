//! Checks and repairs the objects that belong to no shard: the buckets' cluster markers, the
//! restore points, and closed journals.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};
use prost::Message;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId, object};

use super::folder::READS_AT_ONCE;
use super::{ClusterStorageClients, or_loss};
use crate::format::{
    BucketFileId, CLUSTER, JOURNAL, JournalObject, ShardStorageManifest, journal_name,
    parse_journal_name,
};
use crate::join::{read_id, read_record, restore_cluster_marker};
use crate::points::{
    ClusterRestorePoint, MetadataRangeId, RestorePointIdSequence, refuse_older_etcd,
};
use crate::replica::MetadataMirror;
use crate::store::CoordinationStore;
use crate::{BrokerId, generation, reader, rollback};

/// A lost or damaged object that belongs to no shard.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum DamagedClusterObject {
    StorageMark,
    JournalMark,
    /// These restore points cannot be restored. An empty list means that the cluster has no restore
    /// point.
    Points(Vec<RestorePointId>),
    /// One of the two copies of a stored range of a restore point's metadata keys.
    Copy(MetadataRangeId),
    /// An object in the write-ahead journal of a terminated broker. It may be the end marker
    /// (fence) that blocks further writes.
    Ended {
        in_storage: bool,
        place: (BrokerId, u64),
    },
}

type ClusterDamageList = Vec<(DamagedClusterObject, String)>;

/// Returns the newest readable restore point.
pub(super) async fn newest_point(
    storage: &BucketClient<impl Bucket>,
) -> Result<Option<ClusterRestorePoint>, ObjectStoreError> {
    for id in storage.points().await?.into_iter().rev() {
        if let Ok(point) = or_loss(ClusterRestorePoint::load(storage, id).await)? {
            return Ok(Some(point));
        }
    }
    Ok(None)
}

/// Returns a description of the problem with a bucket's cluster marker, if any. Fails with
/// `Refused` if the marker belongs to another cluster.
pub(super) async fn check_mark(
    bucket: &BucketClient<impl Bucket>,
    setting: &str,
    id: u64,
) -> Result<Option<String>, ObjectStoreError> {
    match or_loss(read_id(bucket).await)? {
        Ok(Some(found)) if found == id => Ok(None),
        Ok(Some(_)) => Err(ObjectStoreError::Refused(format!(
            "{setting} is the bucket of another cluster"
        ))),
        Ok(None) => Ok(Some(format!(
            "{setting}: {}",
            ObjectStoreError::Absent(CLUSTER.into())
        ))),
        Err(loss) => Ok(Some(format!("{setting}: {loss}"))),
    }
}

/// Returns whether a bucket without a cluster marker still belongs to this cluster. In the wrong
/// bucket, all objects would appear lost.
async fn is_recognised(
    storage: &BucketClient<impl Bucket>,
    replica: &MetadataMirror,
) -> Result<bool, ObjectStoreError> {
    if let Some(point) = newest_point(storage).await? {
        return Ok(point.cluster.id == replica.cluster.0.id);
    }
    for manifest in replica.records().map(|(it, _)| &it.manifest) {
        let file = manifest
            .checkpoint
            .map(BucketFileId::from)
            .or(manifest.segments.last().map(|it| (*it).into()));
        if let Some(name) = file.map(|it| it.name(manifest.shard, 0))
            && storage.retry(async || storage.0.has(&name).await).await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects a storage bucket that does not belong to the cluster. Otherwise returns the problem with
/// its cluster marker, if any.
pub(super) async fn check_storage(
    storage: &BucketClient<impl Bucket>,
    replica: &MetadataMirror,
) -> Result<Option<String>, ObjectStoreError> {
    let mark = check_mark(storage, "storageUrl", replica.cluster.0.id).await?;
    match mark.is_none() || is_recognised(storage, replica).await? {
        true => Ok(mark),
        false => Err(ObjectStoreError::Refused(
            "storageUrl is not the bucket of the cluster that the metadata store knows".into(),
        )),
    }
}

/// Returns whether the bucket lacks the last two restore points that the metadata store has
/// counted. One missing restore point is normal, because it may still be uploading.
pub(super) async fn is_behind(
    storage: &BucketClient<impl Bucket>,
    replica: &MetadataMirror,
) -> Result<bool, ObjectStoreError> {
    let mut next = storage
        .points()
        .await?
        .pop()
        .map(RestorePointIdSequence::from)
        .unwrap_or_default();
    next.number += 1;
    Ok(next < replica.counter.0)
}

/// Returns the newest manifest of a shard in the metadata store.
fn published(replica: &MetadataMirror, shard: u32) -> Option<&ShardStorageManifest> {
    let (record, _) = replica.shard(shard)?;
    Some(record.newest(replica.journals.get(&record.owner).map(|(it, _)| it)))
}

/// Rejects a bucket that has none of the checkpoints that shard owners stored between two reads of
/// the metadata store. Such a bucket is a stale copy: it has the cluster's marker, but all newer
/// objects would appear lost.
pub(super) async fn refuse_copy(
    storage: &BucketClient<impl Bucket>,
    before: &MetadataMirror,
    after: &MetadataMirror,
) -> Result<(), ObjectStoreError> {
    let mut lacking = None;
    for new in (0..after.cluster.0.shards).filter_map(|shard| published(after, shard)) {
        let old = published(before, new.shard);
        if old.is_some_and(|old| old.epoch == new.epoch && old.checkpoint != new.checkpoint)
            && let Some(name) = new
                .checkpoint
                .map(|it| BucketFileId::from(it).name(new.shard, 0))
        {
            if storage.retry(async || storage.0.has(&name).await).await? {
                return Ok(());
            }
            lacking = Some(name);
        }
    }
    lacking.map_or(Ok(()), |name| {
        Err(ObjectStoreError::Refused(format!(
            "storageUrl lacks {name}, which a broker has just stored: name the brokers' own bucket, not a copy of it"
        )))
    })
}

/// Rejects stores that do not belong to the same cluster. Otherwise returns the problems with the
/// buckets' cluster markers.
pub(super) async fn check_stores(
    access: &ClusterStorageClients<impl Bucket, impl CoordinationStore>,
    replica: &MetadataMirror,
) -> Result<ClusterDamageList, ObjectStoreError> {
    let (cluster, storage) = (&replica.cluster.0, &*access.storage);
    let refuse = |text: &str| Err(ObjectStoreError::Refused(text.into()));
    if cluster.migrating {
        return refuse(
            "a command has begun to fill this cluster and has not finished: run that again",
        );
    }
    let mark = check_storage(storage, replica).await?;
    let mut flaws = Vec::from_iter(mark.map(|it| (DamagedClusterObject::StorageMark, it)));
    if !cluster.journal_url.is_empty() {
        let mark = check_mark(&access.journal, "journalUrl", cluster.id).await?;
        flaws.extend(mark.map(|it| (DamagedClusterObject::JournalMark, it)));
    }
    generation::check(storage, cluster.generation).await?;
    rollback::check_journals(&access.etcd, &access.journal).await?;
    refuse_older_etcd(&access.etcd, storage).await?;
    Ok(flaws)
}

/// Verifies the restore points `ids`, including both copies of their metadata.
pub(super) async fn check_points(
    storage: &BucketClient<impl Bucket>,
    ids: &[RestorePointId],
) -> Result<ClusterDamageList, ObjectStoreError> {
    let (mut found, mut parts) = (
        Vec::new(),
        BTreeMap::<MetadataRangeId, Vec<RestorePointId>>::new(),
    );
    let loads =
        stream::iter(ids).map(async |id| (*id, ClusterRestorePoint::load(storage, *id).await));
    let mut loads = loads.buffered(READS_AT_ONCE);
    while let Some((id, outcome)) = loads.next().await {
        match or_loss(outcome)? {
            Ok(point) => (point.parts.iter()).for_each(|it| parts.entry(*it).or_default().push(id)),
            Err(loss) => found.push((Some(id), DamagedClusterObject::Points(vec![id]), loss)),
        }
    }
    for (part, users) in parts {
        let mut losses = Vec::new();
        for name in part.names() {
            losses.extend(or_loss(storage.get_sealed::<()>(&name).await)?.err());
        }
        let last = users.last().copied();
        match losses.as_slice() {
            [] => {}
            [one] => found.push((last, DamagedClusterObject::Copy(part), one.clone())),
            both => {
                let what = format!(
                    "{} restore points lack their metadata: {}",
                    users.len(),
                    both.join(", and ")
                );
                found.push((last, DamagedClusterObject::Points(users), what));
            }
        }
    }
    // Ignore restore points that have expired during the check.
    let kept = storage.points().await?;
    found.retain(|(id, ..)| id.is_some_and(|id| kept.contains(&id)));
    Ok(found
        .into_iter()
        .map(|(_, flaw, what)| (flaw, what))
        .collect())
}

/// Verifies all restore points, and the remains of the write-ahead journals of terminated brokers.
pub(super) async fn check_history(
    access: &ClusterStorageClients<impl Bucket, impl CoordinationStore>,
    replica: &MetadataMirror,
) -> Result<ClusterDamageList, ObjectStoreError> {
    let points = access.storage.points().await?;
    let mut flaws = check_points(&access.storage, &points).await?;
    // The first restore point may still be uploading.
    if points.is_empty() && replica.counter.0.number > 1 {
        flaws.push((
            DamagedClusterObject::Points(points),
            "the bucket has no restore point".into(),
        ));
    }
    flaws.extend(check_ended(access, replica).await?);
    Ok(flaws)
}

/// Verifies the remaining objects in the write-ahead journals of terminated brokers, which no
/// longer have a record in the metadata store.
pub(super) async fn check_ended(
    access: &ClusterStorageClients<impl Bucket, impl CoordinationStore>,
    replica: &MetadataMirror,
) -> Result<ClusterDamageList, ObjectStoreError> {
    let mut flaws = Vec::new();
    for bucket in access.buckets(&replica.cluster.0).all() {
        flaws.extend(check_ended_in(bucket, replica).await?);
    }
    Ok(flaws)
}

async fn check_ended_in(
    (bucket, in_storage): (&BucketClient<impl Bucket>, bool),
    replica: &MetadataMirror,
) -> Result<ClusterDamageList, ObjectStoreError> {
    let (mut ended, mut flaws) = (BTreeSet::new(), Vec::new());
    let has_ended =
        |(id, _): &(BrokerId, u64)| *id <= replica.starts && !replica.journals.contains_key(id);
    let mut found = |name: &str| ended.extend(parse_journal_name(name).filter(has_ended));
    (bucket.retry(async || bucket.0.list(JOURNAL, &mut found).await)).await?;
    let read = async |place @ (id, number)| {
        (
            DamagedClusterObject::Ended { in_storage, place },
            reader::get(bucket, id, number).await,
        )
    };
    let mut reads = stream::iter(ended).map(read).buffered(READS_AT_ONCE);
    while let Some((flaw, outcome)) = reads.next().await {
        // A missing object is normal: the leader keeps only a journal's end markers.
        if !matches!(outcome, Err(ObjectStoreError::Absent(_))) {
            flaws.extend(or_loss(outcome)?.err().map(|loss| (flaw, loss)));
        }
    }
    Ok(flaws)
}

/// Replaces or deletes a damaged object that belongs to no shard. The restore points that a restore
/// would use must be newer than the check that found the damage.
pub(super) async fn fix_damaged_object(
    access: &ClusterStorageClients<impl Bucket, impl CoordinationStore>,
    flaw: &DamagedClusterObject,
) -> Result<(), ObjectStoreError> {
    let (storage, journal) = (&*access.storage, &access.journal);
    let mark = async |bucket| {
        let record = read_record(&access.etcd).await?;
        restore_cluster_marker(bucket, &record).await.map(drop)
    };
    match flaw {
        DamagedClusterObject::StorageMark => mark(storage).await,
        DamagedClusterObject::JournalMark => mark(journal).await,
        DamagedClusterObject::Points(ids) => crate::points::delete(storage, ids).await.map(drop),
        DamagedClusterObject::Copy(part) => part.put(storage, part.load(storage).await?).await,
        DamagedClusterObject::Ended {
            in_storage,
            place: (id, number),
        } => {
            let (name, fence) = (journal_name(*id, *number), JournalObject::fence(0, 0));
            let bucket = if *in_storage { storage } else { journal };
            bucket
                .put_frames(&name, object::encode(&name, &fence.encode_to_vec()))
                .await
        }
    }
}
