//! Fills the metadata store during a restore. Until the restore completes, the store has the key
//! `restore` instead of `cluster`, so no broker can start.

use prost::Message;
use vela_object_store::ObjectStoreError;

use super::{overtaken, refuse};
use crate::format::{CLUSTER, ClusterRecord, JOURNALS, META, SHARDS, STARTS, key};
use crate::generation::ended_key;
use crate::import::transactions;
use crate::join::etcd_error;
use crate::points::{ClusterRestorePoint, RestorePointIdSequence, VersionedMetadataEntry};
use crate::replica::record;
use crate::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
};

/// The key that holds the [`ClusterRecord`] while a restore is in progress.
const RESTORE: &str = "restore";
/// Number of metadata store transactions between progress log lines.
const PROGRESS_EVERY: usize = 256;

fn put(key: impl Into<String>, record: &impl Message) -> MetadataTxnOp {
    MetadataTxnOp::Put(key.into(), record.encode_to_vec().into(), None)
}

/// The state of the metadata store before a restore.
pub(super) struct MetadataBeforeRestore {
    /// False if the keys could not be read because the database tables do not exist.
    pub(super) is_initialized: bool,
    is_vacant: bool,
    generation: u64,
    /// Metadata store transaction checks that hold until a restore begins or ends.
    unchanged: [MetadataTxnCheck; 2],
}

impl MetadataBeforeRestore {
    /// Reads the store's state. Fails with `Refused` if the store has a cluster with an id other
    /// than `id`.
    pub(super) async fn read(
        etcd: &impl CoordinationStore,
        id: u64,
    ) -> Result<Self, ObjectStoreError> {
        let (entries, is_initialized) = match etcd.read("").await {
            Err(CoordinationStoreError::Uninitialized(_)) => (Vec::new(), false),
            read => (read.map_err(etcd_error)?.0, true),
        };
        let find = |key| entries.iter().find(|it| it.key == key);
        let cluster: Option<ClusterRecord> = find(CLUSTER).or(find(RESTORE)).and_then(record);
        if cluster.as_ref().is_some_and(|it| it.id != id) {
            return refuse(
                "the metadata store has another cluster of this clusterName: check storageUrl and metadataStoreUrl, or use an empty metadata store",
            );
        }
        let revision = |key| find(key).map_or(0, |it: &KeyValueEntry| it.revision);
        Ok(Self {
            is_initialized,
            is_vacant: entries.is_empty() || find(RESTORE).is_some(),
            generation: cluster.map_or(0, |it| it.generation),
            unchanged: [CLUSTER, RESTORE]
                .map(|key| MetadataTxnCheck::Revision(key.into(), revision(key))),
        })
    }

    /// Returns whether the metadata store is empty or contains only the remains of an interrupted
    /// restore.
    pub(super) fn is_vacant(&self) -> bool {
        self.is_vacant
    }
}

/// A metadata store to which one restore has exclusive access.
pub(super) struct RestoreTargetMetadataStore<'a, E> {
    etcd: &'a E,
    /// A transaction check that fails once a later restore has taken over the metadata store.
    guard: [MetadataTxnCheck; 1],
}

impl<'a, E: CoordinationStore> RestoreTargetMetadataStore<'a, E> {
    /// Takes exclusive access to the metadata store: locks out earlier restores and brokers, and
    /// deletes their keys.
    pub(super) async fn seize(
        etcd: &'a E,
        cluster: &ClusterRecord,
    ) -> Result<Self, ObjectStoreError> {
        let ops = [put(RESTORE, cluster), MetadataTxnOp::Delete(CLUSTER.into())];
        // The loop repeats only if an earlier restore has changed the metadata store concurrently.
        let seized = loop {
            let occupant = MetadataBeforeRestore::read(etcd, cluster.id).await?;
            if occupant.generation > cluster.generation {
                return overtaken();
            }
            if let Some(revision) = etcd
                .commit(&occupant.unchanged, &ops)
                .await
                .map_err(etcd_error)?
            {
                break revision;
            }
        };
        let guard = [MetadataTxnCheck::Revision(RESTORE.into(), seized)];
        let (target, ended) = (
            Self { etcd, guard },
            Vec::from_iter((0..cluster.generation).map(ended_key)),
        );
        target
            .commit_all(ended.iter().map(|key| put(key, &())))
            .await?;
        let (entries, _) = etcd.read("").await.map_err(etcd_error)?;
        let keys = entries.into_iter().map(|it| it.key);
        let stale = keys.filter(|key| key != RESTORE && !ended.contains(key));
        target.commit_all(stale.map(MetadataTxnOp::Delete)).await?;
        Ok(target)
    }

    async fn commit(&self, ops: &[MetadataTxnOp]) -> Result<(), ObjectStoreError> {
        match self
            .etcd
            .commit(&self.guard, ops)
            .await
            .map_err(etcd_error)?
        {
            Some(_) => Ok(()),
            None => overtaken(),
        }
    }

    async fn commit_all(
        &self,
        ops: impl Iterator<Item = MetadataTxnOp>,
    ) -> Result<(), ObjectStoreError> {
        let mut done = 0;
        for (number, ops) in (1..).zip(transactions(ops)) {
            self.commit(&ops).await?;
            done += ops.len();
            if number % PROGRESS_EVERY == 0 {
                tracing::info!(done, "changing keys in the metadata store");
            }
        }
        Ok(())
    }

    /// Writes the keys of a restore point to the metadata store.
    pub(super) async fn fill(
        &self,
        point: &ClusterRestorePoint,
        counter: RestorePointIdSequence,
        metadata: Vec<VersionedMetadataEntry>,
    ) -> Result<(), ObjectStoreError> {
        tracing::info!(keys = metadata.len(), "filling the metadata store");
        let starts = MetadataTxnOp::Put(STARTS.into(), point.starts.to_string().into(), None);
        let shards = (point.shards.iter()).map(|it| put(key(SHARDS, it.manifest.shard), it));
        let journals = (point.journals.iter()).map(|(id, it)| put(key(JOURNALS, *id), it));
        let metadata = metadata.into_iter();
        let metadata =
            metadata.map(|it| MetadataTxnOp::Put(format!("{META}{}", it.key), it.value, None));
        let ops = journals.chain(shards).chain(metadata);
        self.commit_all(ops.chain([starts, counter.put()])).await
    }

    /// Completes the restore, which allows brokers to join.
    pub(super) async fn open(self, cluster: &ClusterRecord) -> Result<(), ObjectStoreError> {
        self.commit(&[put(CLUSTER, cluster), MetadataTxnOp::Delete(RESTORE.into())])
            .await
    }
}
