//! In-place `vela restore`: rebuilds the metadata store from the newest restore point and the
//! journals written after it.
//!
//! A restore claims the next restore generation (a counter of restores), fences and replays the
//! journals, stores the result as a restore point, and only then writes to the metadata store. It
//! deletes no object, and each attempt uses a new generation, so it can be interrupted at any step.

mod replay;
mod source;
mod target;

use std::ops::Range;

use bytes::Bytes;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

use self::replay::{ReplayedClusterState, replay};
use self::source::BaseRestorePoint;
pub use self::source::is_cluster;
use self::target::{MetadataBeforeRestore, RestoreTargetMetadataStore};
use crate::files::BucketFileService;
use crate::format::ClusterRecord;
use crate::generation;
use crate::join::{etcd_error, restore_cluster_marker};
use crate::points::RestorePointIdSequence;
use crate::reader::JournalBuckets;
use crate::store::CoordinationStore;

/// Number of broker ids that a restore skips. The lost metadata store may have assigned ids to
/// brokers that have written nothing yet.
const STARTS_MARGIN: u64 = 10_000;
/// Number of identical restore points that a restored cluster starts with, so that one may be lost.
const FIRST_POINTS: u64 = 2;
/// Number of brokers whose write-ahead journals are replayed concurrently. Each needs about as much
/// memory as it used in its broker.
const JOURNALS_AT_ONCE: usize = 4;
/// Approximate number of bytes that are downloaded concurrently per journal.
const READ_BYTES: u64 = 64 << 20;
/// The CLI flag that sets [`ClusterRestoreRequest::salvage`].
const SALVAGE: &str = "--salvage";

/// The parameters of an in-place cluster restore.
#[derive(Clone, Default)]
pub struct ClusterRestoreRequest {
    /// The new secret of the cluster.
    pub secret: Bytes,
    /// A random number that identifies this restore attempt when it claims the next restore
    /// generation.
    pub nonce: u64,
    /// The URL of the journal bucket, in the form of [`ClusterRecord::journal_url`].
    pub journal_url: String,
    /// Whether `journalUrl` is a database. If the cluster still has a separate bucket for
    /// write-ahead journals, that bucket's URL is then taken from the restore point.
    pub has_database: bool,
    /// The number of shards that the cluster is expected to have, or 0 to accept any number.
    pub shards: u32,
    /// A key that must exist in the restored metadata if `clusterName` is correct.
    pub name_key: Option<String>,
    /// Whether to replace existing keys of the cluster in the metadata store, and to block the
    /// writes of brokers that are still running.
    pub force: bool,
    /// Whether to continue even if the bucket or database that holds the brokers' write-ahead
    /// journals is lost.
    pub salvage: bool,
}

/// The result of an in-place cluster restore.
#[derive(Clone, Debug)]
pub struct ClusterRestoreOutcome {
    /// The restore point that the restore started from.
    pub point: RestorePointId,
    /// The number of brokers whose write-ahead journals were replayed.
    pub journals: usize,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// The number of restored metadata keys.
    pub keys: usize,
    /// The reasons why newer restore points were skipped.
    pub skipped: Vec<String>,
    /// Descriptions of the data that is missing from the journals.
    pub losses: Vec<String>,
    /// The revisions of the lost metadata store whose changes are in no journal, although later
    /// changes are.
    pub lost_revisions: Option<Range<u64>>,
    /// The shards that are not served until `vela repair` has run.
    pub waiting: Vec<u32>,
}

/// The stores from which a restore reads the journals.
struct RestoreJournalSources<'a, B> {
    buckets: JournalBuckets<'a, B>,
    /// False if the bucket of the brokers' write-ahead journals is lost.
    has_journals: bool,
    salvages: bool,
}

fn refuse<T>(text: impl Into<String>) -> Result<T, ObjectStoreError> {
    Err(ObjectStoreError::Refused(text.into()))
}

fn overtaken<T>() -> Result<T, ObjectStoreError> {
    refuse(
        "another `vela restore` of this cluster has started in the meantime, and supersedes this one",
    )
}

/// Restores the metadata store `etcd` of the cluster whose shards are in `files`.
///
/// # Errors
/// Returns `Refused` with a message for the operator, or the error of a failed request. The call
/// may be repeated.
pub async fn restore<B: Bucket + 'static>(
    etcd: &impl CoordinationStore,
    files: &BucketFileService<B>,
    journal: &BucketClient<B>,
    request: &ClusterRestoreRequest,
) -> Result<ClusterRestoreOutcome, ObjectStoreError> {
    let storage = &files.bucket;
    // Run all checks first: a restore that cannot succeed must not block any broker's writes.
    let planned = BaseRestorePoint::newest(storage).await?;
    planned.check(storage, request).await?;
    let (recorded, mut request) = (&planned.point.cluster.journal_url, request.clone());
    // Any other `journalUrl` is a low-latency store, whose URL the write-ahead journals themselves
    // record.
    let journal = match recorded.is_empty() || request.has_database {
        true => {
            request.journal_url.clone_from(recorded);
            &BucketClient(journal.0.open(recorded)?)
        }
        false => journal,
    };
    let sources = RestoreJournalSources {
        buckets: JournalBuckets::new(&planned.point.cluster, storage, journal),
        has_journals: planned.has_journals(journal, &request).await?,
        salvages: request.salvage,
    };
    let generation = claim(etcd, storage, planned, &sources.buckets, &request).await?;

    let ReplayedClusterState {
        mut point,
        metadata,
        report,
    } = replay_newest(files, &sources).await?;
    point.cluster = ClusterRecord {
        generation,
        migrating: false,
        // The journals may already contain data in the new storage format, so any pending format
        // upgrade counts as complete.
        earlier_format: 0,
        journal_url: request.journal_url.clone(),
        secret: request.secret.clone(),
        ..point.cluster
    };
    tracing::info!(generation, "storing the result as a restore point");
    let counter = |number| RestorePointIdSequence { generation, number };
    for number in 1..=FIRST_POINTS {
        let id = counter(number).at(storage.0.wall_ms());
        point.clone().store(storage, id, metadata.clone()).await?;
    }
    // Write the cluster markers only after the restore points, because an empty journal store with
    // a marker no longer counts as lost.
    restore_cluster_marker(storage, &point.cluster).await?;
    restore_cluster_marker(journal, &point.cluster).await?;

    let target = RestoreTargetMetadataStore::seize(etcd, &point.cluster).await?;
    target.fill(&point, counter(FIRST_POINTS), metadata).await?;
    // A restore that starts after this check will find the restore points stored above.
    if generation::last(storage).await? > generation {
        return overtaken();
    }
    target.open(&point.cluster).await?;
    Ok(report)
}

/// Runs the final checks, and claims the next restore generation.
async fn claim<B: Bucket>(
    etcd: &impl CoordinationStore,
    storage: &BucketClient<B>,
    planned: BaseRestorePoint,
    buckets: &JournalBuckets<'_, B>,
    request: &ClusterRestoreRequest,
) -> Result<u64, ObjectStoreError> {
    let last = generation::last(storage).await?;
    planned.check_lineage(storage, buckets, last).await?;
    let check_occupant = async || {
        let occupant = MetadataBeforeRestore::read(etcd, planned.point.cluster.id).await?;
        if !request.force && !occupant.is_vacant() && !planned.is_unused(buckets).await? {
            return refuse(
                "the metadata store has keys of this cluster. If they are out of date, stop all brokers and add --force to replace them",
            );
        }
        Ok(occupant)
    };
    let occupant = check_occupant().await?;
    if !request.force {
        planned.await_silence(storage, buckets).await?;
    }
    if !request.salvage {
        Box::pin(planned.check_detours(storage, buckets)).await?;
    }
    // Create the database tables only once the restore is accepted. Brokers that are waiting for
    // their tables to be copied back would stop if they found empty tables.
    etcd.initialize().await.map_err(etcd_error)?;
    // Check again, because a missing table does not prove that there are no keys: a database
    // restore may have brought the keys back in the meantime.
    if !occupant.is_initialized {
        check_occupant().await?;
    }
    let generation = last.max(planned.newest.generation) + 1;
    if !generation::claim(storage, generation, request.nonce).await? {
        return overtaken();
    }
    Ok(generation)
}

async fn replay_newest<B: Bucket + 'static>(
    files: &BucketFileService<B>,
    sources: &RestoreJournalSources<'_, B>,
) -> Result<ReplayedClusterState, ObjectStoreError> {
    // The loop repeats only if a leader that is still running has stored a restore point, and so
    // may have trimmed the journals.
    loop {
        let base = BaseRestorePoint::newest(&files.bucket).await?;
        let newest = base.newest;
        let replayed = replay(base, files, sources).await?;
        if replayed.report.losses.is_empty() || files.bucket.points().await?.last() == Some(&newest)
        {
            return Ok(replayed);
        }
    }
}
