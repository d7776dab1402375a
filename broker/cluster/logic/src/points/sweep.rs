//! The bucket cleanup (sweep): deletes expired restore points, and then the objects that only those
//! points needed. Also checks the retained points for lost objects.
//!
//! Deletions are derived from the oldest restore point in the bucket, not from the leader's local
//! copy of the metadata. Neither a later point nor a metadata store that brokers accept can need a
//! deleted object again, so a leader may be stale or paused at any step. Only a restore or a repair
//! can revert to older files, and both invalidate the earlier inventories (lists of needed files).

use std::collections::{BTreeMap, BTreeSet};

use vela_object_store::{Bucket, BucketClient, ObjectStoreError, RestorePointId};

use super::inventory::{INVENTORIES, LiveShardFileList, LiveShardFileListId};
use super::keeper::report;
use super::parts::PARTS;
use super::{
    ClusterRestorePoint, MetadataRangeId, RestorePointIdSequence, delete, has, hold, intact, list,
    losses,
};
use crate::files::{BucketFileService, LiveShardFileSet, may_delete};
use crate::format::{BucketFileId, CLUSTER, SHARDS, ShardRecord};
use crate::host::ClusterNodeEnvironment;
use crate::join::{etcd_error, restore_cluster_marker};
use crate::node::ClusterNode;
use crate::replica::record;
use crate::store::CoordinationStore;

/// Maximum number of retained restore points that one bucket cleanup checks for lost objects. The
/// samples are evenly spaced.
const SAMPLES_MAX: usize = 32;
/// A restore point dated more than this many milliseconds in the future was stored with a wrong
/// clock.
const AHEAD_MS: u64 = 86_400_000;

/// Runs one cleanup of expired restore points and their objects as the leader, whose last two
/// restore points are `own`. Returns false if the cleanup was postponed.
pub(super) async fn sweep<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    own: [RestorePointId; 2],
) -> Result<bool, ObjectStoreError> {
    // Postpone the cleanup, and retry soon, while a CLI command protects all restore points from
    // deletion. Such a command may run on the same schedule as the cleanups.
    let held = (node.writes).run(async |files| hold::oldest(files.bucket()).await);
    if held.await? == Some(RestorePointIdSequence::default()) {
        return Ok(false);
    }
    let retention_ms = node.points.schedule.get().retention_ms;
    let begin = (node.writes).run(async move |files| {
        RestorePointCleanupState::begin(files.bucket(), own, retention_ms).await
    });
    let mut sweep = match begin.await? {
        Ok(sweep) => sweep,
        Err(lost) => {
            losses::found(node, &[lost.to_string()], "new points are stored");
            node.points.writer.forget();
            return Ok(false);
        }
    };
    // Read the shard records after listing the objects that protect restore points (holds), so that
    // a `vela repair` is visible either as a hold or in a shard record.
    let (entries, _) = node.etcd.read(SHARDS).await.map_err(etcd_error)?;
    let records = entries.iter().filter_map(record::<ShardRecord>);
    let repaired = BTreeMap::from_iter(records.map(|it| (it.manifest.shard, it.repaired)));
    let cluster = node.replica.borrow().cluster.0.clone();
    if restore_cluster_marker(&node.bucket, &cluster).await? {
        sweep.restored.push(CLUSTER.into());
    }
    let finish = node.writes.run(async move |files| {
        if restore_cluster_marker(files.bucket(), &cluster).await? {
            sweep.restored.push(CLUSTER.into());
        }
        sweep.metadata(files.bucket()).await?;
        sweep.shards(&files, &repaired).await?;
        Ok::<_, ObjectStoreError>(sweep)
    });
    let sweep = finish.await?;
    report(node, |status| status.swept_objects += sweep.deleted);
    losses::found(node, &sweep.restored, "it is stored again");
    if sweep.lacks_metadata {
        node.points.writer.forget();
    }
    node.points.losses.set_of_points(node, sweep.lack);
    Ok(true)
}

/// Returns the restore points that are not needed for a retention from `since_ms` to `now_ms`. A
/// point dated far in the future expires based on the times of its successors. Otherwise it would
/// block all deletion until its date.
fn expired(
    points: &[RestorePointId],
    since_ms: u64,
    now_ms: u64,
) -> impl Iterator<Item = &RestorePointId> {
    let mut dated = points.to_vec();
    dated.retain(|it| it.wall_ms <= now_ms + AHEAD_MS);
    let oldest = dated
        .get(RestorePointId::expired(&dated, since_ms))
        .copied();
    let oldest = oldest.filter(|it| it.wall_ms <= since_ms);
    points.iter().take_while(move |it| Some(**it) < oldest)
}

#[derive(Default)]
struct RestorePointCleanupState {
    generation: u64,
    /// The oldest restore point, if the objects that it does not need may be deleted.
    floor: Option<(RestorePointId, ClusterRestorePoint)>,
    /// The restore points to check for lost objects, newest first.
    samples: Vec<(RestorePointId, ClusterRestorePoint)>,
    deleted: u64,
    /// The names of lost objects that this bucket cleanup has stored again.
    restored: Vec<String>,
    /// The newest sampled restore point that lacks an object, and the name of that object.
    lack: Option<(RestorePointId, String)>,
    /// Whether the newest restore point has lost both copies of one of its metadata key ranges.
    lacks_metadata: bool,
}

impl RestorePointCleanupState {
    /// Starts a bucket cleanup by deleting the expired restore points. If one of the two newest
    /// points is lost or damaged, returns `Err` with its id instead.
    async fn begin(
        bucket: &BucketClient<impl Bucket>,
        [before, last]: [RestorePointId; 2],
        retention_ms: u64,
    ) -> Result<Result<Self, RestorePointId>, ObjectStoreError> {
        let newest = [before, last].into_iter();
        for id in newest.filter(|it| it.number + 1 >= last.number) {
            let is_lost = intact(ClusterRestorePoint::load(bucket, id).await)?.is_none();
            if is_lost && bucket.points_after(last).await?.is_empty() {
                return Ok(Err(id));
            }
        }
        let (generation, mut points) = (last.generation, bucket.points().await?);
        if points.last().is_some_and(|it| it.generation > generation) {
            let text = "the cluster was restored into another metadata store: stop this broker";
            return Err(ObjectStoreError::Refused(text.into()));
        }
        let now_ms = bucket.0.wall_ms();
        let since_ms = now_ms.saturating_sub(retention_ms);
        let kept = hold::oldest(bucket)
            .await?
            .map_or(before, |it| it.at(0).min(before));
        let expired = expired(&points, since_ms, now_ms);
        if delete(bucket, expired.filter(|it| **it < kept)).await? > 0 {
            // List the restore points again, because a delete request treats a 404 response as
            // success and so proves nothing.
            points = bucket.points().await?;
        }
        let held = hold::oldest(bucket).await?;
        let is_floor = |id: &&RestorePointId| {
            id.wall_ms <= since_ms && held.is_none_or(|it| it >= RestorePointIdSequence::from(**id))
        };
        let mut sweep = Self {
            generation,
            ..Self::default()
        };
        // A damaged oldest restore point only delays deletion until it expires.
        if let Some(&id) = points.first().filter(is_floor) {
            sweep.floor = intact(ClusterRestorePoint::load(bucket, id).await)?.map(|it| (id, it));
        }
        let step = points.len().div_ceil(SAMPLES_MAX).max(1);
        for &id in points.iter().rev().step_by(step) {
            match intact(ClusterRestorePoint::load(bucket, id).await)? {
                Some(point) => sweep.samples.push((id, point)),
                None => sweep.lack = sweep.lack.max(Some((id, id.to_string()))),
            }
        }
        Ok(Ok(sweep))
    }

    /// Deletes the stored metadata key ranges that only expired restore points used, and restores a
    /// lost copy of a range from the other copy.
    async fn metadata(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        let parse = |name: &str| Some((MetadataRangeId::parse(name)?, name.to_owned()));
        let listed = list(bucket, PARTS, parse).await?;
        if let Some((id, point)) = &self.floor {
            let is_past =
                |part: &MetadataRangeId| part.point < (*id).into() && !point.parts.contains(part);
            let past = listed.iter().filter(|(part, _)| is_past(part));
            self.deleted += delete(bucket, past.map(|(_, name)| name)).await?;
        }
        let mut seen = BTreeSet::new();
        for (age, (id, point)) in self.samples.iter().enumerate() {
            for &part in point.parts.iter().filter(|it| seen.insert(**it)) {
                let is_lost = |name: &String| !listed.contains(&(part, name.clone()));
                let Some(name) = part.names().into_iter().find(is_lost) else {
                    continue;
                };
                if let Some(keys) = intact(part.load(bucket).await)? {
                    part.put(bucket, keys).await?;
                    self.restored.push(name);
                } else {
                    self.lack = self.lack.take().max(Some((*id, name)));
                    self.lacks_metadata |= age == 0;
                }
            }
        }
        Ok(())
    }

    /// Deletes the shard files that are obsolete according to the inventories (lists of needed
    /// files) up to the oldest restore point, and then deletes those inventories. `repaired` maps
    /// each shard with a readable record to the ownership epoch of its last repair.
    async fn shards<B: Bucket + 'static>(
        &mut self,
        files: &BucketFileService<B>,
        repaired: &BTreeMap<u32, u64>,
    ) -> Result<(), ObjectStoreError> {
        let (bucket, generation) = (files.bucket(), self.generation);
        let floor = self
            .floor
            .take()
            .filter(|(id, _)| id.generation == generation);
        let floor = floor.map(|(_, point)| point).unwrap_or_default();
        let mut due = list(bucket, INVENTORIES, LiveShardFileListId::parse).await?;
        due.retain(|it| (it.generation, it.revision) <= (generation, floor.revision));
        let mut newest = BTreeMap::<u32, LiveShardFileSet>::new();
        for id in due.iter().filter(|it| it.generation == generation) {
            let inventory = intact(bucket.get_sealed(&id.to_string()).await)?;
            for needed in inventory
                .into_iter()
                .flat_map(LiveShardFileList::into_shards)
            {
                let (shard, epoch) = (needed.manifest.shard, needed.manifest.epoch);
                if newest
                    .get(&shard)
                    .is_none_or(|it| it.manifest.epoch <= epoch)
                {
                    newest.insert(shard, needed);
                }
            }
        }
        for (&shard, &repaired) in repaired {
            let needed = newest
                .remove(&shard)
                .filter(|it| it.manifest.epoch >= repaired);
            let rule = needed.as_ref().zip(floor.shards.get(shard as usize));
            // Also compare the shard's ownership epochs: revisions restart if the keys of a stopped
            // cluster are copied to another etcd, but epochs do not.
            let rule = rule.filter(|(needed, kept)| needed.manifest.epoch <= kept.manifest.epoch);
            let is_orphan = |file| {
                rule.is_some_and(|(needed, kept)| {
                    needed.is_orphan(file) && may_delete(&kept.manifest, file)
                })
            };
            let users = self.file_users(shard);
            let expected = users.iter().map(|(file, (bytes, _))| (*file, *bytes));
            let listing = files.compare(shard, expected, is_orphan).await?;
            let listing = listing.spare_a_checkpoint(shard);
            self.deleted += delete(bucket, listing.orphans).await?;
            let lacks = listing.missing.into_iter();
            let lacks = lacks.filter_map(|(name, file)| Some((users.get(&file)?.1, name)));
            self.lack = self.lack.take().max(lacks.max());
        }
        // Another leader may have deleted the restore point as expired in the meantime.
        if let Some((id, _)) = &self.lack
            && !has(bucket, &id.to_string()).await?
        {
            self.lack = None;
        }
        delete(bucket, due).await.map(drop)
    }

    /// Returns the files of a shard that the sampled restore points name, each with its size and the
    /// newest of those restore points.
    fn file_users(&self, shard: u32) -> BTreeMap<BucketFileId, (u64, RestorePointId)> {
        let mut users = BTreeMap::new();
        for (id, point) in self.samples.iter().rev() {
            let named = point
                .shards
                .get(shard as usize)
                .map(|it| it.manifest.files());
            users.extend(
                named
                    .into_iter()
                    .flatten()
                    .map(|(file, bytes)| (file, (bytes, *id))),
            );
        }
        users
    }
}

#[cfg(test)]
mod tests {
    use super::{AHEAD_MS, RestorePointId, expired};

    #[test]
    fn a_point_that_is_dated_far_ahead_expires_with_those_after_it() {
        let count = |times: &[u64]| {
            let point = |(number, &wall_ms): (u64, &u64)| RestorePointId {
                generation: 0,
                number,
                wall_ms,
            };
            let points = Vec::from_iter((1..).zip(times).map(point));
            expired(&points, 100, 200).count()
        };
        let wrong = 2 * AHEAD_MS;
        assert_eq!(count(&[10, 20, 150]), 1);
        assert_eq!(count(&[10, wrong, 20, 150]), 2);
        assert_eq!(count(&[10, wrong, 150]), 0);
        assert_eq!(count(&[wrong, 150]), 0);
        assert_eq!(count(&[150, 10, 20]), 0);
    }
}
