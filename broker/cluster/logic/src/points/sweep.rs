//! Deletes expired points, and then what only they needed. It also looks for objects that the kept points have lost.
//!
//! What is deleted follows from the oldest point in the bucket, not from the leader's replica. Later points never need
//! it again, and neither does an etcd that brokers accept, so a leader may be stale or paused at any step. Only a restore
//! or a repair can go back to older files, and each makes the inventories before it void.

use std::collections::{BTreeMap, BTreeSet};

use vela_object_store::{Bucket, Client, Error, PointId};

use super::inventory::{INVENTORIES, Inventory, InventoryId};
use super::keeper::report;
use super::parts::PARTS;
use super::{Counter, Part, Point, delete, has, hold, intact, list, losses};
use crate::files::{Files, Needed, may_delete};
use crate::format::{CLUSTER, SHARDS, ShardRecord};
use crate::host::Host;
use crate::join::{etcd_error, restore_mark};
use crate::node::Node;
use crate::replica::record;
use crate::store::CoordinationStore;

/// Kept points whose objects one sweep looks for, evenly spread.
const SAMPLES_MAX: usize = 32;
/// A point that is dated further ahead than this was stored with a wrong clock, milliseconds.
const AHEAD_MS: u64 = 86_400_000;

/// One sweep by a leader whose last two points are `own`. False if it is put off.
pub(super) async fn sweep<H: Host>(node: &Node<H>, own: [PointId; 2]) -> Result<bool, Error> {
    // A command that holds everything may run as regularly as sweeps do.
    let held = (node.writes).run(async |files| hold::oldest(files.bucket()).await);
    if held.await? == Some(Counter::default()) {
        return Ok(false);
    }
    let retention_ms = node.points.schedule.get().retention_ms;
    let begin =
        (node.writes).run(async move |files| Sweep::begin(files.bucket(), own, retention_ms).await);
    let mut sweep = match begin.await? {
        Ok(sweep) => sweep,
        Err(lost) => {
            losses::found(node, &[lost.to_string()], "new points are stored");
            node.points.writer.forget();
            return Ok(false);
        }
    };
    // After the holds were listed, so that a repair shows in one or the other.
    let (entries, _) = node.etcd.read(SHARDS).await.map_err(etcd_error)?;
    let records = entries.iter().filter_map(record::<ShardRecord>);
    let repaired = BTreeMap::from_iter(records.map(|it| (it.manifest.shard, it.repaired)));
    let cluster = node.replica.borrow().cluster.0.clone();
    if restore_mark(&node.bucket, &cluster).await? {
        sweep.restored.push(CLUSTER.into());
    }
    let finish = node.writes.run(async move |files| {
        if restore_mark(files.bucket(), &cluster).await? {
            sweep.restored.push(CLUSTER.into());
        }
        sweep.metadata(files.bucket()).await?;
        sweep.shards(&files, &repaired).await?;
        Ok::<_, Error>(sweep)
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

/// The points that a retention from `since_ms` to `now_ms` does not need. One that is dated far ahead expires by the
/// times of those after it, or it would stop all deleting until its date.
fn expired(points: &[PointId], since_ms: u64, now_ms: u64) -> impl Iterator<Item = &PointId> {
    let mut dated = points.to_vec();
    dated.retain(|it| it.wall_ms <= now_ms + AHEAD_MS);
    let oldest = dated.get(PointId::expired(&dated, since_ms)).copied();
    let oldest = oldest.filter(|it| it.wall_ms <= since_ms);
    points.iter().take_while(move |it| Some(**it) < oldest)
}

#[derive(Default)]
struct Sweep {
    generation: u64,
    /// The oldest point, if what it does not need may be deleted.
    floor: Option<(PointId, Point)>,
    /// Newest first.
    samples: Vec<(PointId, Point)>,
    deleted: u64,
    /// Objects that were lost, and are stored again.
    restored: Vec<String>,
    /// The newest sample that lacks an object, and that object.
    lack: Option<(PointId, String)>,
    /// The newest point has lost both copies of a part.
    lacks_metadata: bool,
}

impl Sweep {
    /// Deletes the expired points. If one of the two newest is lost or damaged, it returns that one instead.
    async fn begin(
        bucket: &Client<impl Bucket>,
        [before, last]: [PointId; 2],
        retention_ms: u64,
    ) -> Result<Result<Self, PointId>, Error> {
        let newest = [before, last].into_iter();
        for id in newest.filter(|it| it.number + 1 >= last.number) {
            let is_lost = intact(Point::load(bucket, id).await)?.is_none();
            if is_lost && bucket.points_after(last).await?.is_empty() {
                return Ok(Err(id));
            }
        }
        let (generation, mut points) = (last.generation, bucket.points().await?);
        if points.last().is_some_and(|it| it.generation > generation) {
            let text = "the cluster was restored into another metadata store: stop this broker";
            return Err(Error::Refused(text.into()));
        }
        let now_ms = bucket.0.wall_ms();
        let since_ms = now_ms.saturating_sub(retention_ms);
        let kept = hold::oldest(bucket)
            .await?
            .map_or(before, |it| it.at(0).min(before));
        let expired = expired(&points, since_ms, now_ms);
        if delete(bucket, expired.filter(|it| **it < kept)).await? > 0 {
            // A deletion takes a 404 for success.
            points = bucket.points().await?;
        }
        let held = hold::oldest(bucket).await?;
        let is_floor = |id: &&PointId| {
            id.wall_ms <= since_ms && held.is_none_or(|it| it >= Counter::from(**id))
        };
        let mut sweep = Self {
            generation,
            ..Self::default()
        };
        // A damaged one only delays deleting, until it expires.
        if let Some(&id) = points.first().filter(is_floor) {
            sweep.floor = intact(Point::load(bucket, id).await)?.map(|it| (id, it));
        }
        let step = points.len().div_ceil(SAMPLES_MAX).max(1);
        for &id in points.iter().rev().step_by(step) {
            match intact(Point::load(bucket, id).await)? {
                Some(point) => sweep.samples.push((id, point)),
                None => sweep.lack = sweep.lack.max(Some((id, id.to_string()))),
            }
        }
        Ok(Ok(sweep))
    }

    /// Deletes the parts that only expired points had, and replaces a lost copy of a part with the other one.
    async fn metadata(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        let parse = |name: &str| Some((Part::parse(name)?, name.to_owned()));
        let listed = list(bucket, PARTS, parse).await?;
        if let Some((id, point)) = &self.floor {
            let is_past = |part: &Part| part.point < (*id).into() && !point.parts.contains(part);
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

    /// Deletes the files that the inventories up to the oldest point rule out, and then those inventories. `repaired` has
    /// the shards whose records can be read, each with the epoch of its last repair.
    async fn shards<B: Bucket + 'static>(
        &mut self,
        files: &Files<B>,
        repaired: &BTreeMap<u32, u64>,
    ) -> Result<(), Error> {
        let (bucket, generation) = (files.bucket(), self.generation);
        let floor = self
            .floor
            .take()
            .filter(|(id, _)| id.generation == generation);
        let floor = floor.map(|(_, point)| point).unwrap_or_default();
        let mut due = list(bucket, INVENTORIES, InventoryId::parse).await?;
        due.retain(|it| (it.generation, it.revision) <= (generation, floor.revision));
        let mut newest = BTreeMap::<u32, Needed>::new();
        for id in due.iter().filter(|it| it.generation == generation) {
            let inventory = intact(bucket.get_sealed(&id.to_string()).await)?;
            for needed in inventory.into_iter().flat_map(Inventory::into_shards) {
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
            // Revisions begin anew if the keys of a stopped cluster are copied to another etcd. Epochs do not.
            let rule = rule.filter(|(needed, kept)| needed.manifest.epoch <= kept.manifest.epoch);
            let is_orphan = |file| {
                rule.is_some_and(|(needed, kept)| {
                    needed.is_orphan(file) && may_delete(&kept.manifest, file)
                })
            };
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
            let expected = users.iter().map(|(file, (bytes, _))| (*file, *bytes));
            let listing = files.compare(shard, expected, is_orphan).await?;
            let listing = listing.spare_a_checkpoint(shard);
            self.deleted += delete(bucket, listing.orphans).await?;
            let lacks = listing.missing.into_iter();
            let lacks = lacks.filter_map(|(name, file)| Some((users.get(&file)?.1, name)));
            self.lack = self.lack.take().max(lacks.max());
        }
        // Another leader may have let the point expire meanwhile.
        if let Some((id, _)) = &self.lack
            && !has(bucket, &id.to_string()).await?
        {
            self.lack = None;
        }
        delete(bucket, due).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::{AHEAD_MS, PointId, expired};

    #[test]
    fn a_point_that_is_dated_far_ahead_expires_with_those_after_it() {
        let count = |times: &[u64]| {
            let point = |(number, &wall_ms): (u64, &u64)| PointId {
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
