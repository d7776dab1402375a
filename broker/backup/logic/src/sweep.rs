//! Garbage collection (sweep) of a backup: deletes expired restore points and the objects that no
//! remaining restore point needs. The bucket listings also reveal lost objects.
//!
//! The order of steps makes this safe against a concurrent restore that takes over the bucket,
//! however long either process is paused. The sweep deletes restore points, then checks that this
//! process is still the bucket's writer, and then deletes objects. A new writer first claims the
//! bucket and then chooses a restore point. Any restore point that it can choose is therefore
//! deleted only after its claim, and the sweep that deletes it stops at the ownership check.

use std::collections::{BTreeMap, BTreeSet};

use vela_base::invariant::{broken, invariant};

use crate::format::ObjectIdRange;
use crate::losses::{LostObjectAudit, LostObjectTracker};
use crate::object::{DATA, ObjectId};
use crate::object_set::ObjectIdSet;
use crate::records::BackupRecordReader;
use crate::{BackupFencingToken, Bucket, BucketClient, ObjectStoreError, RestorePointId};

/// Maximum number of objects deleted by one garbage collection. If more remain, the next one starts
/// immediately.
pub(crate) const SWEEP_MAX: usize = 100_000;
/// Maximum number of objects in one delete request.
const DELETE_BATCH: usize = 1000;

/// The objects that the retained restore points need.
#[derive(Debug, Default)]
struct RetainedBackupObjects {
    /// The objects of the oldest retained restore point of each process that has written the
    /// backup.
    objects: ObjectIdSet,
    /// For each backup writer generation, the object serial number from which all objects are kept,
    /// because later restore points may need them.
    from: BTreeMap<u64, u64>,
    /// Whether a backup writer's oldest restore point is unreadable, or carries over a shard from
    /// an earlier one. Any object may then be needed until that restore point expires.
    is_unknown: bool,
    /// The error from a restore point whose own object is damaged.
    damage: Option<ObjectStoreError>,
}

impl RetainedBackupObjects {
    async fn read(
        client: &BucketClient<impl Bucket>,
        kept: &[RestorePointId],
        audit: &mut LostObjectAudit,
    ) -> Result<Self, ObjectStoreError> {
        let mut needed = Self::default();
        let writers = kept.chunk_by(|a, b| a.generation == b.generation);
        for oldest in writers.filter_map(<[RestorePointId]>::first) {
            match client.catalog(*oldest).await {
                Ok((point, catalog)) => {
                    let runs = catalog.runs().chain([point.catalog, point.metadata]);
                    runs.for_each(|run| needed.objects.add(run));
                    needed.from.insert(oldest.generation, point.next_serial);
                    needed.is_unknown |= point.is_partial;
                }
                Err(error @ (ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_))) => {
                    needed.damage = needed.damage.or(audit.absorb(error).err());
                    needed.is_unknown = true;
                }
                Err(error) => return Err(error),
            }
        }
        audit.require(&needed.objects);
        Ok(needed)
    }

    fn has(&self, id: ObjectId) -> bool {
        let is_later = (self.from.get(&id.generation)).is_some_and(|from| id.serial >= *from);
        self.is_unknown || is_later || self.objects.has(id)
    }
}

/// Runs one garbage collection of the bucket. This process must already have made a restore point.
/// Returns the number of data objects deleted.
pub(crate) async fn sweep(
    client: &BucketClient<impl Bucket>,
    fence: BackupFencingToken,
    retention_ms: u64,
    losses: &LostObjectTracker,
) -> Result<usize, ObjectStoreError> {
    let (generation, mut points) = (
        fence.generation,
        losses.audit_points(fence.points(client)).await?,
    );
    let Some(own) = points.iter().rposition(|it| it.generation == generation) else {
        return Ok(0);
    };
    let since = client.0.wall_ms().saturating_sub(retention_ms);
    let kept = points.split_off(RestorePointId::expired(&points, since).min(own));
    let Some(newest) = kept.iter().rfind(|it| it.generation == generation) else {
        broken!("a sweep keeps no point of generation {generation}");
        return Err(refuse());
    };
    losses.expire(&points);
    delete_points(client, &points).await?;
    fence.check(client).await?;

    let mut audit = losses.begin_audit();
    // Verify the newest restore point's file list and metadata copy: many restore points share
    // them, and nothing else reads them before a restore.
    if let Err(error) = client.download(&losses.heads(), |_| Ok(())).await {
        audit.absorb(error)?;
    }
    let needed = RetainedBackupObjects::read(client, &kept, &mut audit).await?;
    let is_garbage = |id: &ObjectId| id.generation <= generation && !needed.has(*id);
    let mut garbage = BTreeSet::new();
    let mut found = |name: &str| {
        let Some(id) = ObjectId::parse(name) else {
            return;
        };
        audit.see(id);
        if garbage.len() < SWEEP_MAX && is_garbage(&id) {
            garbage.insert(id);
        }
    };
    (client.retry(async || client.0.list(DATA, &mut found).await)).await?;
    if !audit.has_seen_all() {
        // Before reporting losses, rule out an unmounted file system or a garbage collection by a
        // newer writer.
        fence.check(client).await?;
    }
    losses.end_audit(&audit, is_garbage);
    needed.damage.map_or(Ok(()), Err)?;
    if !garbage.is_empty() {
        check_spared(client, *newest, &garbage).await?;
    }
    garbage.iter().for_each(|id| losses.discard(*id));
    delete(client, garbage.iter()).await?;
    Ok(garbage.len())
}

fn refuse() -> ObjectStoreError {
    ObjectStoreError::Local(
        "the sweep would delete objects that are still needed; this is a bug in Vela".into(),
    )
}

/// Checks that `garbage` contains no object of the newest restore point. This is an independent
/// check, because the garbage was computed from the oldest restore points.
async fn check_spared(
    client: &BucketClient<impl Bucket>,
    newest: RestorePointId,
    garbage: &BTreeSet<ObjectId>,
) -> Result<(), ObjectStoreError> {
    let (point, catalog) = client.catalog(newest).await?;
    let runs = catalog.runs().chain([point.catalog, point.metadata]);
    let needed = runs
        .flat_map(ObjectIdRange::objects)
        .find(|it| garbage.contains(&it.object));
    let holds = invariant!(
        needed.is_none(),
        "{needed:?} of {newest} is taken for garbage"
    );
    holds.then_some(()).ok_or_else(refuse)
}

/// Deletes restore points and verifies that they are no longer listed. A delete request treats 404
/// as success, but a point's objects must stay as long as a restore can choose that point.
async fn delete_points(
    client: &BucketClient<impl Bucket>,
    points: &[RestorePointId],
) -> Result<(), ObjectStoreError> {
    if points.is_empty() {
        return Ok(());
    }
    delete(client, points.iter()).await?;
    let left = client.points().await?;
    match left.iter().find(|it| points.binary_search(it).is_ok()) {
        Some(point) => Err(ObjectStoreError::Failed(format!(
            "{point} is listed after its deletion"
        ))),
        None => Ok(()),
    }
}

async fn delete(
    client: &BucketClient<impl Bucket>,
    objects: impl Iterator<Item = impl ToString>,
) -> Result<(), ObjectStoreError> {
    let mut names = objects.map(|it| it.to_string()).peekable();
    while names.peek().is_some() {
        let batch: Vec<_> = names.by_ref().take(DELETE_BATCH).collect();
        (client.retry(async || client.0.delete(&batch).await)).await?;
    }
    Ok(())
}
