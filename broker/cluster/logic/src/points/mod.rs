//! Restore points of a cluster, and the deletion of objects that no retained restore point needs.
//!
//! ```text
//! bucket  points/G-N-TIME       a ClusterRestorePoint: a snapshot of the metadata store at one revision
//!         metadata/G-N-I.COPY   a range of metadata keys, in two copies. Later points share it while it is unchanged
//!         inventories/G-R-B     the files that the shards of broker B still needed at revision R
//!         holds/G-N-UNTIL-NONCE protects point N from deletion while a command reads it
//! etcd    points                a RestorePointIdSequence
//! ```
//!
//! G is the restore generation (a counter of in-place restores), and N is the restore point's
//! number.

mod audit;
mod hold;
mod inventory;
mod journals;
mod keeper;
mod losses;
mod parts;
mod point;
mod sweep;
mod writer;

use std::collections::BTreeSet;

use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

pub(crate) use self::audit::audit;
pub use self::hold::RestorePointDeletionLock;
pub use self::keeper::RestorePointSchedule;
pub(crate) use self::keeper::{RestorePointManager, keep};
pub(crate) use self::parts::PARTS;
pub use self::parts::{MetadataRangeId, VersionedMetadataEntry};
pub use self::point::{COUNTER, ClusterRestorePoint, RestorePointIdSequence, choose, newest_after};
pub(crate) use self::point::{is_possible, read_replica, refuse_older_etcd};
pub(crate) use self::writer::{store, store_first, store_last};

/// Maximum number of objects per delete request.
const DELETIONS_MAX: usize = 1000;

/// Parses the numbers in an object name such as `folder/1-2.3`.
fn numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers = name.split_once('/')?.1.split(['-', '.']);
    let numbers: Option<Vec<_>> = numbers.map(|it| it.parse().ok()).collect();
    numbers?.try_into().ok()
}

/// Lists a bucket folder, and returns the parsed form of each name that `parse` accepts.
async fn list<T: Ord>(
    bucket: &BucketClient<impl Bucket>,
    folder: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<BTreeSet<T>, ObjectStoreError> {
    let mut all = BTreeSet::new();
    let mut found = |name: &str| all.extend(parse(name));
    (bucket.retry(async || bucket.0.list(folder, &mut found).await)).await?;
    Ok(all)
}

/// Deletes objects in batches, and returns the number of deleted objects.
pub(crate) async fn delete(
    bucket: &BucketClient<impl Bucket>,
    names: impl IntoIterator<Item = impl ToString>,
) -> Result<u64, ObjectStoreError> {
    let (mut names, mut count) = (names.into_iter().map(|it| it.to_string()).peekable(), 0);
    while names.peek().is_some() {
        let batch: Vec<_> = names.by_ref().take(DELETIONS_MAX).collect();
        bucket.retry(async || bucket.0.delete(&batch).await).await?;
        count += batch.len() as u64;
    }
    Ok(count)
}

async fn has(bucket: &BucketClient<impl Bucket>, name: &str) -> Result<bool, ObjectStoreError> {
    bucket.retry(async || bucket.0.has(name).await).await
}

/// Maps the error for a lost or damaged object to `Ok(None)`. Other errors are passed on, because
/// they say nothing about the object.
fn intact<T>(outcome: Result<T, ObjectStoreError>) -> Result<Option<T>, ObjectStoreError> {
    match outcome {
        Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}
