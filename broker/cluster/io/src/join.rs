//! Finds or creates the cluster that the settings name.

use std::sync::Once;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ring::rand::{SystemRandom, generate};
use vela_base::format::Format;
use vela_cluster::format::{ClusterRecord, DEFAULT_SHARDS};
use vela_cluster::{NewClusterParams, create_or_read_cluster, test_store};
use vela_config::Settings;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};
use vela_object_store_io::BucketStatusHandle;

use crate::MetadataStore;
use crate::store::{BucketOrDatabaseClient, journal_bucket_url};

/// Delay between attempts to reach the metadata store and the buckets at startup.
const PAUSE: Duration = Duration::from_millis(500);

/// A cluster's two buckets, which may be the same: one for the shards' files, and one for the
/// brokers' write-ahead journals. A PostgreSQL `journalUrl` is not included, because it is opened
/// through the URL that the journals in the storage bucket record.
pub(crate) struct ClusterStorageBuckets {
    /// The bucket that stores the shards' files.
    pub(crate) storage: BucketClient<BucketOrDatabaseClient>,
    /// The bucket that stores the brokers' journals (write-ahead logs).
    pub(crate) journal: BucketClient<BucketOrDatabaseClient>,
    /// The URL of the bucket for the brokers' write-ahead journals, or empty if they are in the
    /// storage bucket.
    pub(crate) journal_url: String,
}

impl ClusterStorageBuckets {
    /// Creates the bucket clients for the current thread's runtime.
    pub(crate) fn open(settings: &Settings) -> Result<Self, ObjectStoreError> {
        let (storage, journal_url) = (
            BucketOrDatabaseClient::connect(settings)?,
            journal_bucket_url(settings)?,
        );
        let journal = BucketClient(storage.0.open(&journal_url)?);
        Ok(Self {
            storage,
            journal,
            journal_url,
        })
    }
}

fn random<const N: usize>() -> Result<[u8; N], ObjectStoreError>
where
    [u8; N]: ring::rand::RandomlyConstructable,
{
    let bytes = generate(&SystemRandom::new()).map_err(|_| {
        ObjectStoreError::Refused("the operating system's random number generator failed".into())
    })?;
    Ok(bytes.expose())
}

/// Returns the parameters for creating a new cluster with these settings, buckets and initial
/// metadata.
pub(crate) fn founding(
    settings: &Settings,
    buckets: &ClusterStorageBuckets,
    metadata: Vec<(String, Bytes)>,
) -> Result<NewClusterParams, ObjectStoreError> {
    let record = ClusterRecord {
        format: Format::NEWEST.number(),
        earlier_format: 0,
        id: u64::from_le_bytes(random()?),
        shards: Some(settings.shards)
            .filter(|shards| *shards > 0)
            .unwrap_or(DEFAULT_SHARDS),
        secret: random::<32>()?.to_vec().into(),
        migrating: false,
        journal_url: buckets.journal_url.clone(),
        generation: 0,
    };
    Ok(NewClusterParams { record, metadata })
}

/// Verifies that the `journalUrl` bucket can serve as a faster store for the brokers' write-ahead
/// journals. The storage bucket must support atomic creation, because the object that ends a failed
/// broker's journal is created there. The two URLs must also not be aliases: both stores use the
/// same object names, so a deletion in the faster store would delete the journal in the storage
/// bucket.
async fn test_detour(buckets: &ClusterStorageBuckets) -> Result<(), ObjectStoreError> {
    let (storage, journal) = (&buckets.storage, &buckets.journal);
    let nonce = u64::from_le_bytes(random()?);
    test_store(storage, nonce).await?;
    let name = format!("tests/{nonce:016x}");
    let names = std::slice::from_ref(&name);
    (journal.retry(async || journal.0.put(&name, vec![0].into(), false).await)).await?;
    let is_alias = storage.retry(async || storage.0.has(&name).await).await;
    (journal.retry(async || journal.0.delete(names).await)).await?;
    match is_alias? {
        true => Err(ObjectStoreError::Refused(
            "journalUrl is another name for storageUrl: leave it out, or give it another prefix"
                .into(),
        )),
        false => Ok(()),
    }
}

/// Tests the journal store, and returns the cluster record and the `BucketStatusHandle` that counts bucket
/// requests. A new cluster is initialized with `metadata`. Unavailable servers are retried while
/// `waits` returns true for the elapsed time.
///
/// # Errors
/// Returns a message for the operator.
pub fn read_cluster(
    settings: &Settings,
    metadata: Vec<(String, Bytes)>,
    waits: &dyn Fn(Duration) -> bool,
) -> Result<(ClusterRecord, BucketStatusHandle), String> {
    let began = Instant::now();
    let read = async {
        let (etcd, buckets) = (
            MetadataStore::new(settings).map_err(ObjectStoreError::Refused)?,
            ClusterStorageBuckets::open(settings)?,
        );
        let (founding, mut has_warned) = (founding(settings, &buckets, metadata)?, false);
        let versioned = Once::new();
        let attempt = async || {
            test_store(&buckets.journal, u64::from_le_bytes(random()?)).await?;
            if buckets.journal.0.is_versioned() {
                versioned.call_once(|| tracing::warn!(
                    "the journal's bucket has versioning on, so it keeps and bills every deleted object, and its lists get \
                     slower: turn versioning off, or let a lifecycle rule remove noncurrent versions and delete markers"
                ));
            }
            let record =
                create_or_read_cluster(&etcd, &buckets.storage, &buckets.journal, &founding)
                    .await?;
            if !buckets.journal_url.is_empty() && buckets.journal_url != record.journal_url {
                test_detour(&buckets).await?;
            }
            Ok::<_, ObjectStoreError>(record)
        };
        loop {
            match attempt().await {
                Err(
                    error @ (ObjectStoreError::Failed(_)
                    | ObjectStoreError::Database(..)
                    | ObjectStoreError::Local(_)),
                ) if waits(began.elapsed()) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!("the start waits: {error}");
                    }
                    tokio::time::sleep(PAUSE).await;
                }
                outcome => return Ok((outcome?, buckets.storage.0.report())),
            }
        }
    };
    let (record, report) = vela_object_store_io::run(read).map_err(|error| error.to_string())?;
    if record.migrating {
        return Err(
            "`vela migrate` or `vela restore --to` has begun to fill this cluster and has not finished: run it again".into(),
        );
    }
    if ![0, record.shards].contains(&settings.shards) {
        let (has, asked) = (vela_base::counted(record.shards, "shard"), settings.shards);
        return Err(format!(
            "the cluster has {has}, not {asked}: leave --shards out, or copy it with `vela restore --to`"
        ));
    }
    Ok((record, report))
}
