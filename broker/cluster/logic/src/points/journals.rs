//! Deletes the journal objects that a stored restore point does not need. No later restore point
//! and no takeover needs those objects, so deleting them is safe even for a stale leader.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use super::{ClusterRestorePoint, delete, intact, list, losses};
use crate::format::{
    JOURNAL, JournalObject, JournalObjectKind, JournalRecord, journal_name, parse_journal_name,
};
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::{BrokerId, reader};

/// Upper bound in bytes on the size of a fence, the object that marks the end of a broker's
/// write-ahead journal.
const FENCE_BYTES: u64 = 256;
/// Maximum number of objects in the write-ahead journals of terminated brokers that are inspected
/// concurrently.
const LOOKS_MAX: usize = 16;
/// Number of most recently terminated brokers for which the leader keeps a copy of the fence, the
/// object that marks the end of the broker's write-ahead journal.
const COPIES_MAX: usize = 64;

/// The position of an object in a broker's write-ahead journal: the broker id and the object
/// number.
type JournalObjectPosition = (BrokerId, u64);

/// The kind of store from which one task deletes obsolete journal objects. The tasks are separate
/// so that an unavailable database does not delay deletions in the buckets.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum JournalStoreKind {
    Buckets,
    /// Low-latency journal stores, such as PostgreSQL. A running broker deletes its own rows, so
    /// only the rows of terminated brokers remain to be deleted.
    Detours,
}

pub(super) struct JournalTrimmer<B> {
    kind: JournalStoreKind,
    /// The client and the deletion progress of each journal store, keyed by URL.
    stores: BTreeMap<String, (BucketClient<B>, JournalTrimProgress)>,
}

impl<B: Bucket> JournalTrimmer<B> {
    pub(super) fn new(kind: JournalStoreKind) -> Self {
        let stores = BTreeMap::new();
        Self { kind, stores }
    }

    /// Deletes the objects of the brokers' write-ahead journals that restore point `point` does not
    /// need. A store is listed only if `lists` is set or a journal has been opened or closed. A
    /// store that is no longer in use is trimmed one last time.
    pub(super) async fn trim<H: ClusterNodeEnvironment<Bucket = B>>(
        &mut self,
        node: &ClusterNode<H>,
        point: &ClusterRestorePoint,
        lists: bool,
    ) -> Result<(), ObjectStoreError> {
        let own = node.detour_url();
        let used: BTreeSet<&str> = match self.kind {
            JournalStoreKind::Buckets => ["", &*point.cluster.journal_url].into(),
            // Use only the `journalUrl` store in this broker's settings. In a cluster restored from
            // a copy of the bucket, the recorded URLs may belong to the original cluster.
            JournalStoreKind::Detours => own.as_deref().into_iter().collect(),
        };
        for &url in &used {
            if let Entry::Vacant(entry) = self.stores.entry(url.into()) {
                entry.insert((node.open(url)?, JournalTrimProgress::default()));
            }
        }
        let mut outcome = Ok(());
        for (url, (store, progress)) in &mut self.stores {
            let is_here = |it: &JournalRecord| {
                self.kind == JournalStoreKind::Buckets && it.bucket_url(&point.cluster) == url
            };
            let firsts = (point.journals.iter())
                .map(|(id, it)| (*id, if is_here(it) { it.first } else { 0 }));
            outcome = outcome.and(
                progress
                    .trim(node, store, point, firsts.collect(), lists)
                    .await,
            );
        }
        self.stores.retain(|url, _| used.contains(&**url));
        outcome
    }
}

/// Tracks how far the obsolete journal objects in one bucket or database have been deleted.
#[derive(Default)]
struct JournalTrimProgress {
    /// The highest broker id in the last restore point, and the first object that it needs from
    /// each broker's write-ahead journal. All earlier objects are deleted.
    trimmed: (BrokerId, BTreeMap<BrokerId, u64>),
    /// The number of fence objects (end markers) left in each closed journal. A different count
    /// reveals an object that a delayed request has added.
    cleared: BTreeMap<BrokerId, usize>,
    fences: BTreeMap<JournalObjectPosition, Bytes>,
}

impl JournalTrimProgress {
    async fn trim<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
        store: &BucketClient<H::Bucket>,
        point: &ClusterRestorePoint,
        firsts: BTreeMap<BrokerId, u64>,
        lists: bool,
    ) -> Result<(), ObjectStoreError> {
        let (starts, before) = &self.trimmed;
        if lists || *starts != point.starts || !before.keys().eq(firsts.keys()) {
            let is_early =
                |(id, number): &JournalObjectPosition| firsts.get(id).is_some_and(|it| number < it);
            let needless = |name: &str| {
                parse_journal_name(name).filter(|it| is_early(it) || point.has_ended(it.0))
            };
            let listed = list(store, JOURNAL, needless).await?;
            let (early, ended): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_early);
            delete(store, early.iter().map(name)).await?;
            self.restore_fences(node, store, &ended).await?;
            self.clear(store, &ended).await?;
        } else {
            let ranges = before.iter().zip(firsts.values());
            let early =
                ranges.flat_map(|((id, from), to)| (*from..*to).map(|it| journal_name(*id, it)));
            delete(store, early).await?;
        }
        self.trimmed = (point.starts, firsts);
        Ok(())
    }

    /// Deletes the write-ahead journals of terminated brokers, except for the end markers (fences)
    /// that block further writes. These are kept forever, because a suspended broker may resume at
    /// any time.
    async fn clear(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
        ended: &[JournalObjectPosition],
    ) -> Result<(), ObjectStoreError> {
        for (age, journal) in ended.chunk_by(|a, b| a.0 == b.0).rev().enumerate() {
            let (id, _) = journal.first().copied().unwrap_or_default();
            // The last object left of a terminated broker's journal is its end marker.
            if self.cleared.get(&id) == Some(&journal.len())
                || (age >= COPIES_MAX && journal.len() == 1)
            {
                continue;
            }
            let journal = delete_committed(bucket, journal).await?;
            let unknown = journal.iter().filter(|it| !self.fences.contains_key(it));
            let looks = stream::iter(unknown).map(|place| look(bucket, *place));
            let found: Vec<_> = looks.buffered(LOOKS_MAX).try_collect().await?;
            let mut data = Vec::new();
            for (place, fence) in found.into_iter().flatten() {
                match fence {
                    Some(stored) => drop(self.fences.insert(place, stored)),
                    None => data.push(place),
                }
            }
            let left = self.fences.range((id, 0)..(id + 1, 0)).count();
            delete(bucket, data.iter().map(name)).await?;
            self.cleared.insert(id, left);
        }
        let mut latest = ended.chunk_by(|a, b| a.0 == b.0).rev();
        if let Some([(id, _), ..]) = latest.nth(COPIES_MAX) {
            self.fences.retain(|(of, _), _| of > id);
        }
        Ok(())
    }

    async fn restore_fences<H: ClusterNodeEnvironment>(
        &self,
        node: &ClusterNode<H>,
        store: &BucketClient<H::Bucket>,
        ended: &[JournalObjectPosition],
    ) -> Result<(), ObjectStoreError> {
        let listed = BTreeSet::from_iter(ended.iter().map(|(id, _)| id));
        for (place, stored) in self
            .fences
            .iter()
            .filter(|((id, _), _)| !listed.contains(id))
        {
            store.put_frames(&name(place), stored.clone()).await?;
            losses::found(node, &[name(place)], "the fence is stored again");
        }
        Ok(())
    }
}

/// For a long write-ahead journal, deletes the objects that its last object records as committed.
/// They need no inspection, because none can be an end marker (fence), which must be kept. Returns
/// the remaining objects.
async fn delete_committed<'a>(
    store: &BucketClient<impl Bucket>,
    journal: &'a [JournalObjectPosition],
) -> Result<&'a [JournalObjectPosition], ObjectStoreError> {
    let Some(&(id, last)) = journal.last().filter(|_| journal.len() > 2 * LOOKS_MAX) else {
        return Ok(journal);
    };
    let committed = intact(reader::get(store, id, last).await)?.map_or(0, |it| it.committed);
    let (data, rest) = journal.split_at(journal.partition_point(|it| it.1 < committed));
    delete(store, data.iter().map(name)).await.map(|_| rest)
}

fn name(&(broker, number): &JournalObjectPosition) -> String {
    journal_name(broker, number)
}

/// Inspects an object of a broker's write-ahead journal. Returns its position, and also its bytes
/// if it is an end marker (fence). Returns `None` if the object is missing or may be a damaged end
/// marker.
async fn look(
    bucket: &BucketClient<impl Bucket>,
    place: JournalObjectPosition,
) -> Result<Option<(JournalObjectPosition, Option<Bytes>)>, ObjectStoreError> {
    let name = name(&place);
    let get = async || {
        let stored = bucket.get(&name, Some(0..FENCE_BYTES)).await?;
        let is_fence = (stored.len() as u64) < FENCE_BYTES
            && JournalObject::read(&name, &stored)?.kind() == JournalObjectKind::Fence;
        Ok((place, is_fence.then(|| Bytes::copy_from_slice(&stored))))
    };
    intact(bucket.retry(get).await)
}
