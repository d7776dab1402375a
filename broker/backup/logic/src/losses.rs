//! Tracks the objects that a bucket should contain, and detects lost ones.
//!
//! Each backup round records the objects that it stored. Garbage collection (the sweep) compares
//! them with the bucket listings that it needs anyway, and the next round uploads lost objects
//! again where possible. An object is restored under its old name with its old content, which also
//! repairs earlier restore points.

use std::cell::{Cell, RefCell};

use crate::format::{BackupCatalog, ObjectIdRange, RestorePointRecord, ShardBackupSnapshot};
use crate::object::ObjectId;
use crate::object_set::{ObjectIdSet, summarize_names};
use crate::{BucketStatus, ObjectStoreError, RestorePointId};

/// Tracks the objects that the bucket should contain, and those that it has lost. Shared by a
/// broker's backup rounds and its garbage collection of the bucket.
#[derive(Debug, Default)]
pub(crate) struct LostObjectTracker {
    /// The objects referenced by the restore points that this process made, until they become
    /// garbage.
    named: RefCell<ObjectIdSet>,
    /// The numbers of the restore points that this process made, until they expire.
    points: RefCell<ObjectIdSet>,
    /// The objects that store the newest restore point's file list and its copy of the metadata
    /// store.
    heads: Cell<[ObjectIdRange; 2]>,
    lost: RefCell<ObjectIdSet>,
    /// The subset of `lost` that was detected by a failed read. These objects may exist but be
    /// damaged, so a listing does not prove that they are restored.
    unverified: RefCell<ObjectIdSet>,
    /// Number of lost objects not yet added to the backup status.
    uncounted: Cell<u64>,
}

/// A comparison of the expected objects with a bucket listing. It starts before the listing, so
/// that objects uploaded meanwhile are not reported as lost.
#[derive(Debug)]
pub(crate) struct LostObjectAudit {
    unseen: ObjectIdSet,
    was_lost: ObjectIdSet,
    damaged: ObjectIdSet,
}

impl LostObjectAudit {
    pub(crate) fn require(&mut self, objects: &ObjectIdSet) {
        self.unseen.add_all(objects);
    }

    /// Records the object as lost if `error` reports a missing or damaged data object. Returns any
    /// other error.
    pub(crate) fn absorb(&mut self, error: ObjectStoreError) -> Result<(), ObjectStoreError> {
        let (ObjectStoreError::Absent(name) | ObjectStoreError::Damaged(name)) = &error else {
            return Err(error);
        };
        let id = ObjectId::parse(name).ok_or(error)?;
        self.unseen.insert(id);
        self.damaged.insert(id);
        Ok(())
    }

    pub(crate) fn see(&mut self, id: ObjectId) {
        if !self.damaged.has(id) {
            self.unseen.remove(id);
        }
    }

    pub(crate) fn has_seen_all(&self) -> bool {
        self.unseen.is_empty()
    }
}

fn number(point: &RestorePointId) -> ObjectId {
    let (generation, serial) = (point.generation, point.number);
    ObjectId { generation, serial }
}

impl LostObjectTracker {
    pub(crate) fn stored_point(
        &self,
        id: RestorePointId,
        point: &RestorePointRecord,
        catalog: &BackupCatalog,
    ) {
        self.points.borrow_mut().insert(number(&id));
        self.heads.set([point.catalog, point.metadata]);
        let mut named = self.named.borrow_mut();
        (catalog.runs().chain(self.heads.get())).for_each(|run| named.add(run));
    }

    pub(crate) fn heads(&self) -> [ObjectIdRange; 2] {
        self.heads.get()
    }

    /// Awaits a listing of the restore points, and counts this backup writer's restore points that
    /// are missing from it as lost.
    pub(crate) async fn audit_points(
        &self,
        list: impl Future<Output = Result<Vec<RestorePointId>, ObjectStoreError>>,
    ) -> Result<Vec<RestorePointId>, ObjectStoreError> {
        let mut unseen = self.points.borrow().clone();
        let listed = list.await?;
        listed.iter().for_each(|it| unseen.remove(number(it)));
        (unseen.iter()).for_each(|it| self.points.borrow_mut().remove(it));
        let name = |it: ObjectId| format!("points/{:08}-{:010}-*", it.generation, it.serial);
        self.count(
            unseen.iter().map(name),
            "`vela restore --list` shows the restore points that are left",
        );
        Ok(listed)
    }

    /// Stops expecting the given restore points in bucket listings. Call this before deleting them,
    /// so that they are not reported as lost.
    pub(crate) fn expire(&self, points: &[RestorePointId]) {
        (points.iter()).for_each(|it| self.points.borrow_mut().remove(number(it)));
    }

    /// Stops expecting an object in bucket listings. Call this before deleting it, so that it is
    /// not reported as lost.
    pub(crate) fn discard(&self, id: ObjectId) {
        self.named.borrow_mut().remove(id);
        self.replaced(id);
    }

    pub(crate) fn begin_audit(&self) -> LostObjectAudit {
        let (mut unseen, was_lost) = (self.named.borrow().clone(), self.lost());
        unseen.add_all(&was_lost);
        LostObjectAudit {
            unseen,
            was_lost,
            damaged: self.unverified.borrow().clone(),
        }
    }

    /// Records the expected objects that a bucket listing lacked as lost. Call this once the
    /// listing is complete and is known to come from this backup writer's bucket.
    pub(crate) fn end_audit(
        &self,
        audit: &LostObjectAudit,
        is_garbage: impl Fn(&ObjectId) -> bool,
    ) {
        let back = audit.was_lost.iter().filter(|id| !audit.unseen.has(*id));
        back.for_each(|id| self.replaced(id));
        (audit.unseen.iter().filter(&is_garbage)).for_each(|id| self.discard(id));
        self.found((audit.unseen.iter()).filter(|id| !is_garbage(id) && !audit.was_lost.has(*id)));
    }

    /// Records data objects as lost (missing or damaged).
    pub(crate) fn found(&self, objects: impl IntoIterator<Item = ObjectId>) {
        let mut lost = self.lost.borrow_mut();
        let new: ObjectIdSet = objects.into_iter().filter(|id| !lost.has(*id)).collect();
        lost.add_all(&new);
        self.count(
            new.iter(),
            "the files that are still on the disk are uploaded again",
        );
    }

    /// Records uploaded objects as lost because they failed the verification before offloading,
    /// while their source file is still on disk.
    pub(crate) fn found_unverified(&self, objects: &ObjectIdSet) {
        self.unverified.borrow_mut().add_all(objects);
        self.found(objects.iter());
    }

    /// Counts and logs lost objects of any kind.
    pub(crate) fn count(&self, objects: impl IntoIterator<Item = impl ToString>, then: &str) {
        let objects = (objects.into_iter()).inspect(|_| self.uncounted.update(|n| n + 1));
        if let Some(names) = summarize_names(objects) {
            tracing::warn!("the bucket has lost {names}: {then}");
        }
    }

    pub(crate) fn take_count(&self) -> u64 {
        self.uncounted.take()
    }

    /// Records that a lost object is present in the bucket again.
    pub(crate) fn replaced(&self, id: ObjectId) {
        self.lost.borrow_mut().remove(id);
        self.unverified.borrow_mut().remove(id);
    }

    pub(crate) fn lost(&self) -> ObjectIdSet {
        self.lost.borrow().clone()
    }
}

/// Updates `status` with the objects that are still `lost` after a backup round has uploaded
/// `shards`.
pub(crate) fn describe(
    lost: &ObjectIdSet,
    shards: &[Result<ShardBackupSnapshot, ObjectStoreError>],
    status: &mut BucketStatus,
) {
    let files = shards.iter().flatten().flat_map(|it| &it.files);
    let missing = lost.within(files.flat_map(|it| &it.runs));
    status.missing_objects = missing.iter().count() as u64;
    status.loss = match summarize_names(missing.iter()) {
        Some(names) => Some(format!(
            "the bucket has lost {names}, which offloaded files need. To give up their messages, stop the broker and run \
             `vela repair` with its --data-dir and --storage-url"
        )),
        None => summarize_names(lost.iter()).map(|names| {
            format!(
                "the bucket has lost {names}, which earlier restore points need until they expire. \
                 `vela check --storage-url {} --at TIME` says whether a restore point is intact",
                status.url
            )
        }),
    };
}
