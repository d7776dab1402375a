//! Startup checks before a broker joins: the object store must support atomic creation, and the
//! metadata store and the buckets must belong to the same cluster.

use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, object};

use crate::format::{CLUSTER, ClusterRecord, JOURNAL, META, SHARD_FOLDERS, STARTS, parse_starts};
use crate::store::{CoordinationStore, CoordinationStoreError, MetadataTxnCheck, MetadataTxnOp};
use crate::{generation, points, rollback};

/// The number of object names that the atomic-create test uses, and the number of concurrent
/// writers per name.
const RACES: u64 = 4;
const RACERS: u8 = 4;
/// The bucket folder in which a single broker's backup records the processes that have written to
/// it.
const BACKUP_WRITERS: &str = "writers";
const MARK_REMEDY: &str =
    "`vela repair --storage-url URL --metadata-store-url ETCD` stores it again";
/// The error message for a startup where the metadata store has no record of the bucket's cluster.
const UNKNOWN: &str = "the bucket belongs to a cluster that the metadata store does not know: check metadataStoreUrl and clusterName, \
                       or give a new cluster an empty prefix. If the metadata store has lost its data, fill it with `vela restore`";

/// The parameters for creating the cluster if it does not exist yet.
#[derive(Clone, Debug)]
pub struct NewClusterParams {
    /// The record of the new cluster.
    pub record: ClusterRecord,
    /// The initial metadata keys and values.
    pub metadata: Vec<(String, Bytes)>,
}

/// Tests that conditional creation is atomic, by letting concurrent writers create the same
/// objects. `nonce` makes the object names unique to this startup.
///
/// # Errors
/// Returns `Refused` if more than one writer succeeds, because fencing would be unsafe in that
/// store. Otherwise returns the error of a failed request.
pub async fn test_store(
    bucket: &BucketClient<impl Bucket>,
    nonce: u64,
) -> Result<(), ObjectStoreError> {
    let names: Vec<_> = (0..RACES)
        .map(|race| format!("tests/{nonce:016x}-{race}"))
        .collect();
    let create = async |name: &str, racer: u8| match bucket
        .retry(async || bucket.0.put(name, vec![racer].into(), true).await)
        .await
    {
        Err(ObjectStoreError::Exists(_)) => Ok(0),
        outcome => outcome.map(|()| 1),
    };
    let race = async |name: &String| {
        let winners: u8 = try_join_all((0..RACERS).map(|racer| create(name, racer)))
            .await?
            .iter()
            .sum();
        Ok::<_, ObjectStoreError>(winners.max(1) + create(name, RACERS).await?)
    };
    let winners = try_join_all(names.iter().map(race)).await?;
    bucket.retry(async || bucket.0.delete(&names).await).await?;
    match winners.iter().all(|winners| *winners == 1) {
        true => Ok(()),
        false => Err(ObjectStoreError::Refused(
            "the store of the journal lets several writers create the same object (If-None-Match), so acknowledged \
             messages could be lost: use a store with atomic conditional writes"
                .into(),
        )),
    }
}

pub(crate) fn etcd_error(error: CoordinationStoreError) -> ObjectStoreError {
    match error {
        CoordinationStoreError::Refused(_) => ObjectStoreError::Refused(error.to_string()),
        CoordinationStoreError::Uninitialized(_) => {
            ObjectStoreError::Refused(format!("{UNKNOWN} ({error})"))
        }
        CoordinationStoreError::Unavailable(_)
        | CoordinationStoreError::Compacted
        | CoordinationStoreError::ServerChanged => ObjectStoreError::Local(error.to_string()),
    }
}

pub(crate) async fn read_key(
    etcd: &impl CoordinationStore,
    key: &str,
) -> Result<Option<Bytes>, ObjectStoreError> {
    let (entries, _) = etcd.read(key).await.map_err(etcd_error)?;
    Ok(entries
        .into_iter()
        .find(|entry| entry.key == key)
        .and_then(|entry| entry.value))
}

async fn has_cluster(etcd: &impl CoordinationStore) -> Result<bool, ObjectStoreError> {
    match etcd.read(CLUSTER).await {
        Err(CoordinationStoreError::Uninitialized(_)) => Ok(false),
        found => Ok(found
            .map_err(etcd_error)?
            .0
            .iter()
            .any(|it| it.key == CLUSTER)),
    }
}

pub(crate) async fn read_starts(etcd: &impl CoordinationStore) -> Result<u64, ObjectStoreError> {
    let value = read_key(etcd, STARTS).await?;
    Ok(value.and_then(|value| parse_starts(&value)).unwrap_or(0))
}

/// Reads the cluster's record from the metadata store.
///
/// # Errors
/// Returns `Refused` if there is no record, or if this build does not support its format.
pub async fn read_record(etcd: &impl CoordinationStore) -> Result<ClusterRecord, ObjectStoreError> {
    match read_key(etcd, CLUSTER).await?.map(ClusterRecord::decode) {
        Some(Ok(record)) => record.check_known().map(|()| record),
        _ => Err(ObjectStoreError::Refused(UNKNOWN.into())),
    }
}

pub(crate) async fn has_objects(
    bucket: &BucketClient<impl Bucket>,
    folder: &str,
) -> Result<bool, ObjectStoreError> {
    let mut has_any = false;
    (bucket.retry(async || bucket.0.list(folder, &mut |_| has_any = true).await)).await?;
    Ok(has_any)
}

/// Reads the id of the cluster that a bucket belongs to. Returns `None` if the bucket has no
/// cluster marker.
pub(crate) async fn read_id(
    bucket: &BucketClient<impl Bucket>,
) -> Result<Option<u64>, ObjectStoreError> {
    let get = async || {
        let content = object::decode(CLUSTER, 0, &bucket.get(CLUSTER, None).await?)?;
        ClusterRecord::decode(content).map_err(|_| ObjectStoreError::Damaged(CLUSTER.into()))
    };
    match bucket.retry(get).await {
        Err(ObjectStoreError::Absent(_)) => Ok(None),
        outcome => outcome.map(|record| Some(record.id)),
    }
}

/// Writes the cluster's marker object to a bucket, unless the bucket already has a marker.
async fn mark(
    bucket: &BucketClient<impl Bucket>,
    record: &ClusterRecord,
) -> Result<(), ObjectStoreError> {
    let public = ClusterRecord {
        secret: Bytes::new(),
        migrating: false,
        ..record.clone()
    };
    let stored = object::encode(CLUSTER, &public.encode_to_vec());
    match bucket
        .retry(async || bucket.0.put(CLUSTER, stored.clone(), true).await)
        .await
    {
        Err(ObjectStoreError::Exists(_)) => Ok(()),
        outcome => outcome,
    }
}

/// Rewrites a bucket's cluster marker if the marker is lost or damaged. Returns whether it was
/// rewritten.
pub(crate) async fn restore_cluster_marker(
    bucket: &BucketClient<impl Bucket>,
    record: &ClusterRecord,
) -> Result<bool, ObjectStoreError> {
    match read_id(bucket).await {
        Ok(Some(_)) => return Ok(false),
        Ok(None) => {}
        Err(ObjectStoreError::Damaged(_)) => bucket.0.delete(&[CLUSTER.into()]).await?,
        Err(error) => return Err(error),
    }
    mark(bucket, record).await.map(|()| true)
}

/// Creates the cluster, unless the buckets contain data of an existing cluster whose marker objects
/// are lost.
async fn found<B: Bucket>(
    etcd: &impl CoordinationStore,
    storage: &BucketClient<B>,
    journal: &BucketClient<B>,
    founding: &NewClusterParams,
) -> Result<(), ObjectStoreError> {
    if has_objects(journal, JOURNAL).await? || has_objects(storage, SHARD_FOLDERS).await? {
        return Ok(());
    }
    if has_objects(storage, BACKUP_WRITERS).await? {
        return Err(ObjectStoreError::Refused(
            "storageUrl has the backup of a single broker: give the cluster another prefix".into(),
        ));
    }
    etcd.initialize().await.map_err(etcd_error)?;
    let metadata = founding
        .metadata
        .iter()
        .map(|(key, value)| MetadataTxnOp::Put(format!("{META}{key}"), value.clone(), None));
    let record = MetadataTxnOp::Put(CLUSTER.into(), founding.record.encode_to_vec().into(), None);
    let ops: Vec<_> = metadata.chain([record]).collect();
    etcd.commit(&[MetadataTxnCheck::Revision(CLUSTER.into(), 0)], &ops)
        .await
        .map(drop)
        .map_err(etcd_error)
}

/// Returns the cluster's record, and first creates the cluster if the metadata store and the
/// buckets are new.
///
/// # Errors
/// Returns `Refused` if the stores belong to different clusters, `Local` if the metadata store is
/// unavailable, or the error of a bucket request.
pub async fn create_or_read_cluster<B: Bucket>(
    etcd: &impl CoordinationStore,
    storage: &BucketClient<B>,
    journal: &BucketClient<B>,
    founding: &NewClusterParams,
) -> Result<ClusterRecord, ObjectStoreError> {
    // Read the buckets first: a cluster is recorded in the metadata store before its marker object
    // is written to the buckets.
    let read = async |bucket| match read_id(bucket).await {
        Err(error @ ObjectStoreError::Damaged(_)) => {
            Err(ObjectStoreError::Refused(format!("{error}: {MARK_REMEDY}")))
        }
        outcome => outcome,
    };
    let mut ids = [read(storage).await?, read(journal).await?];
    let refuse = |text: &str| Err(ObjectStoreError::Refused(text.into()));
    if ids == [None; 2] && !has_cluster(etcd).await? {
        found(etcd, storage, journal, founding).await?;
    }
    let record = read_record(etcd).await?;
    generation::check(storage, record.generation).await?;
    let starts = read_starts(etcd).await?;
    let is_changed = record.journal_url != founding.record.journal_url;
    for (id, bucket) in ids.iter_mut().zip([storage, journal]) {
        // A broker registers only after seeing the cluster's marker object in both buckets, so a
        // marker is missing legitimately only before the first registration.
        if id.is_none() && starts == 0 {
            mark(bucket, &record).await?;
        }
        if id.is_none() {
            *id = read_id(bucket).await?;
        }
    }
    if is_changed && ids == [Some(record.id), None] {
        mark(journal, &record).await?;
        ids = [Some(record.id), read_id(journal).await?];
    }
    let if_lost = match ids.contains(&None) {
        true => format!(". If the URL is right, its object {CLUSTER} is lost: {MARK_REMEDY}"),
        false => String::new(),
    };
    let url = Some(&*record.journal_url).filter(|url| !url.is_empty());
    let url = url.unwrap_or("not set");
    match ids.map(|id| id == Some(record.id)) {
        [false, _] => refuse(&format!(
            "storageUrl is not the bucket of the cluster that the metadata store knows: give every broker the same one{if_lost}"
        )),
        [_, false] if is_changed => {
            refuse("journalUrl belongs to another cluster: give it an empty prefix")
        }
        [_, false] => refuse(&format!(
            "journalUrl of this cluster is {url}, but that store does not have this cluster's mark{if_lost}"
        )),
        _ => {
            rollback::check_start(etcd, journal, &record, &founding.record.journal_url).await?;
            points::refuse_older_etcd(etcd, storage).await?;
            Ok(record)
        }
    }
}
