//! Writes the metadata store records of a new cluster that a migration or restore is filling. No
//! broker can join until [`ClusterDataImport::finish`].

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use vela_base::invariant::invariant;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use crate::format::{
    CLUSTER, ClusterRecord, META, SHARD_FOLDERS, SHARDS, STARTS, ShardRecord, ShardStorageManifest,
    key,
};
use crate::join::etcd_error;
use crate::metadata::{BYTES_MAX, ENTRY_BYTES_MAX, KEYS_MAX};
use crate::points::{ClusterRestorePoint, RestorePointIdSequence};
use crate::replica::record;
use crate::store::{
    CoordinationStore, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp, TRANSACTION_OPS_MAX,
};

/// The key that identifies the source of the `vela migrate` or `vela restore` run that fills the
/// cluster, so that an interrupted run can resume.
const MIGRATION: &str = "migration";
/// The bucket folders that a copy writes to. Restore points are listed first, so that they are
/// deleted before their files.
const FOLDERS: [&str; 3] = ["points", "metadata", SHARD_FOLDERS];
/// The error message for an attempt to fill a cluster that already exists.
pub const EXISTS: &str = "the cluster exists already in this metadata store. If an earlier run has made it, that copy is complete; \
                          else give the new cluster an empty prefix, and a metadata store that has no keys of this clusterName";

/// An import in progress, which fills a new cluster from a data directory or a restore point.
pub struct ClusterDataImport<'a, E> {
    etcd: &'a E,
    /// Metadata store transaction checks that fail once another process has started a different
    /// copy into this cluster, or any process has finished the import.
    guard: [MetadataTxnCheck; 2],
    /// The shards that an earlier, interrupted attempt at this import has stored and verified.
    pub done: BTreeSet<u32>,
}

/// Splits `ops` into metadata store transactions that stay within etcd's size limits.
pub(crate) fn transactions(
    ops: impl Iterator<Item = MetadataTxnOp>,
) -> impl Iterator<Item = Vec<MetadataTxnOp>> {
    let mut ops = ops.peekable();
    let len = |op: &MetadataTxnOp| match op {
        MetadataTxnOp::Put(key, value, _) => key.len() + value.len(),
        MetadataTxnOp::Delete(key) => key.len(),
    };
    std::iter::from_fn(move || {
        let first = ops.next()?;
        let (mut bytes, mut part) = (len(&first), vec![first]);
        while part.len() < TRANSACTION_OPS_MAX / 2
            && let Some(op) = ops.next_if(|op| bytes + len(op) <= ENTRY_BYTES_MAX)
        {
            bytes += len(&op);
            part.push(op);
        }
        Some(part)
    })
}

/// Rejects metadata that exceeds a cluster's size limits.
///
/// # Errors
/// Returns a message for the operator.
pub fn check_metadata(metadata: &[(String, Bytes)]) -> Result<(), String> {
    let size = |(key, value): &(String, Bytes)| key.len() + value.len();
    if let Some(entry) = metadata.iter().find(|entry| size(entry) > ENTRY_BYTES_MAX) {
        let (key, bytes) = (&entry.0, size(entry));
        return Err(format!(
            "{key:?} has {bytes} bytes, and a cluster allows at most {ENTRY_BYTES_MAX}: delete it first"
        ));
    }
    let (keys, bytes) = (
        metadata.len(),
        metadata.iter().map(size).sum::<usize>() as u64,
    );
    match keys <= KEYS_MAX && bytes <= BYTES_MAX {
        true => Ok(()),
        false => Err(format!(
            "the metadata has {keys} keys of {bytes} bytes, and a cluster allows at most {KEYS_MAX} keys and {BYTES_MAX} bytes"
        )),
    }
}

fn is_being_filled(cluster: &KeyValueEntry) -> bool {
    record::<ClusterRecord>(cluster).is_some_and(|it| it.migrating)
}

/// Returns the resume token of the unfinished copy into the cluster, or empty bytes if there is no
/// such copy.
///
/// # Errors
/// Returns `Refused` if the metadata store has keys that belong to no unfinished copy, or the error
/// of a failed request.
pub async fn unfinished(etcd: &impl CoordinationStore) -> Result<Bytes, ObjectStoreError> {
    etcd.initialize().await.map_err(etcd_error)?;
    let (entries, _) = etcd.read("").await.map_err(etcd_error)?;
    let find = |key| entries.iter().find(|entry| entry.key == key);
    match entries.is_empty() || find(CLUSTER).is_some_and(is_being_filled) {
        true => Ok(find(MIGRATION)
            .and_then(|it| it.value.clone())
            .unwrap_or_default()),
        false => Err(ObjectStoreError::Refused(EXISTS.into())),
    }
}

impl<'a, E: CoordinationStore> ClusterDataImport<'a, E> {
    /// Starts or resumes the copy identified by `token`, and deletes any data of a different copy.
    /// Returns `None` if this copy has already finished.
    ///
    /// # Errors
    /// Returns `Refused` if the cluster is in use, or the error of a failed request.
    pub async fn begin(
        etcd: &'a E,
        storage: &BucketClient<impl Bucket>,
        token: Bytes,
    ) -> Result<Option<Self>, ObjectStoreError> {
        etcd.initialize().await.map_err(etcd_error)?;
        let (entries, _) = etcd.read("").await.map_err(etcd_error)?;
        let find = |key| entries.iter().find(|entry| entry.key == key);
        let is_same = find(MIGRATION).is_some_and(|entry| entry.value.as_ref() == Some(&token));
        let Some(cluster) = find(CLUSTER).filter(|it| is_being_filled(it)) else {
            return is_same
                .then_some(None)
                .ok_or_else(|| ObjectStoreError::Refused(EXISTS.into()));
        };
        let revision = find(MIGRATION).map_or(0, |entry| entry.revision);
        let mut import = Self {
            etcd,
            guard: [
                MetadataTxnCheck::Revision(MIGRATION.into(), revision),
                MetadataTxnCheck::Revision(CLUSTER.into(), cluster.revision),
            ],
            done: BTreeSet::new(),
        };
        if is_same {
            import.done.extend(
                entries
                    .iter()
                    .filter_map(|it| it.key.strip_prefix(SHARDS)?.parse::<u32>().ok()),
            );
            return Ok(Some(import));
        }
        if !invariant!(
            find(STARTS).is_none(),
            "a broker has joined a cluster that is being filled"
        ) {
            return Err(ObjectStoreError::Refused(
                "brokers have used this cluster, so it is not emptied".into(),
            ));
        }
        // Invalidate the other copy's resume token first, so that the other copy stops writing and
        // is not resumed with some of its files deleted.
        import.set_token(Bytes::from_static(b"none")).await?;
        import.empty(storage).await?;
        import.set_token(token).await?;
        Ok(Some(import))
    }

    async fn set_token(&mut self, token: Bytes) -> Result<(), ObjectStoreError> {
        let revision = self
            .commit(&[MetadataTxnOp::Put(MIGRATION.into(), token, None)])
            .await?;
        self.guard[0] = MetadataTxnCheck::Revision(MIGRATION.into(), revision);
        Ok(())
    }

    async fn empty(&self, storage: &BucketClient<impl Bucket>) -> Result<(), ObjectStoreError> {
        for prefix in [SHARDS, META] {
            let (stale, _) = self.etcd.read(prefix).await.map_err(etcd_error)?;
            self.commit_all(stale.into_iter().map(|it| MetadataTxnOp::Delete(it.key)))
                .await?;
        }
        // A copy increments the restore point counter before it stores a restore point.
        let has_point =
            RestorePointIdSequence::read(self.etcd).await? != RestorePointIdSequence::default();
        for folder in FOLDERS
            .into_iter()
            .filter(|it| has_point || *it == SHARD_FOLDERS)
        {
            let mut names = Vec::new();
            let mut found = |name: &str| names.push(name.to_owned());
            storage
                .retry(async || storage.0.list(folder, &mut found).await)
                .await?;
            self.check().await?;
            storage
                .retry(async || storage.0.delete(&names).await)
                .await?;
        }
        Ok(())
    }

    /// Verifies that this process still owns the import. Must be called before an upload, because
    /// another copy writes different content under the same object names.
    ///
    /// # Errors
    /// Returns `Refused` if another process has taken over or finished the import, or the error of
    /// a failed request.
    pub async fn check(&self) -> Result<(), ObjectStoreError> {
        self.commit(&[]).await.map(drop)
    }

    async fn commit(&self, ops: &[MetadataTxnOp]) -> Result<u64, ObjectStoreError> {
        let outcome = self
            .etcd
            .commit(&self.guard, ops)
            .await
            .map_err(etcd_error)?;
        outcome.ok_or_else(|| {
            ObjectStoreError::Refused(
                "another `vela migrate` or `vela restore` is filling this cluster".into(),
            )
        })
    }

    /// Commits `ops`, split into as many metadata store transactions as needed.
    async fn commit_all(
        &self,
        ops: impl Iterator<Item = MetadataTxnOp>,
    ) -> Result<(), ObjectStoreError> {
        for part in transactions(ops) {
            self.commit(&part).await?;
        }
        Ok(())
    }

    /// Records a shard whose files have been uploaded to the bucket.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn add_shard(&self, manifest: ShardStorageManifest) -> Result<(), ObjectStoreError> {
        let (key, record) = (
            key(SHARDS, manifest.shard),
            ShardRecord {
                manifest,
                ..ShardRecord::default()
            },
        );
        self.commit(&[MetadataTxnOp::Put(key, record.encode_to_vec().into(), None)])
            .await
            .map(drop)
    }

    /// Stores the metadata, reads it back to verify it, and allows brokers to join the cluster.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn finish(
        self,
        record: ClusterRecord,
        metadata: &[(String, Bytes)],
    ) -> Result<(), ObjectStoreError> {
        self.put_metadata(metadata).await?;
        self.open(record).await
    }

    /// Like [`Self::finish`], but first stores restore points, so that the cluster can be restored
    /// from the bucket alone as soon as brokers may join.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn finish_with_point(
        self,
        storage: &BucketClient<impl Bucket>,
        record: ClusterRecord,
        metadata: &[(String, Bytes)],
    ) -> Result<(), ObjectStoreError> {
        self.put_metadata(metadata).await?;
        let (mut point, keys) = ClusterRestorePoint::read(self.etcd).await?;
        let lacking = point
            .shards
            .iter()
            .find(|it| it.manifest.checkpoint.is_none());
        if !invariant!(lacking.is_none(), "{record:?} would open with {lacking:?}") {
            return Err(ObjectStoreError::Local(
                "not every shard was uploaded".into(),
            ));
        }
        point.cluster.format = record.format;
        point.cluster.migrating = false;
        let mut counter = RestorePointIdSequence::read(self.etcd).await?;
        // Store two restore points, the minimum that a cluster keeps, so that losing one object
        // does not lose everything.
        for _ in 0..2 {
            counter.number += 1;
            self.commit(&[counter.put()]).await?;
            let id = counter.at(storage.0.wall_ms());
            point.clone().store(storage, id, keys.clone()).await?;
        }
        self.open(record).await
    }

    async fn put_metadata(&self, metadata: &[(String, Bytes)]) -> Result<(), ObjectStoreError> {
        let put = |(key, value): &(String, Bytes)| {
            MetadataTxnOp::Put(format!("{META}{key}"), value.clone(), None)
        };
        self.commit_all(metadata.iter().map(put)).await?;
        let (stored, _) = self.etcd.read(META).await.map_err(etcd_error)?;
        let stored = stored
            .iter()
            .map(|entry| (entry.key.strip_prefix(META), entry.value.as_ref()));
        if !stored.eq(metadata
            .iter()
            .map(|(key, value)| (Some(key.as_str()), Some(value))))
        {
            return Err(ObjectStoreError::Local(
                "the metadata store does not have the metadata that was written to it".into(),
            ));
        }
        Ok(())
    }

    async fn open(self, record: ClusterRecord) -> Result<(), ObjectStoreError> {
        let record = ClusterRecord {
            migrating: false,
            ..record
        };
        self.commit(&[MetadataTxnOp::Put(
            CLUSTER.into(),
            record.encode_to_vec().into(),
            None,
        )])
        .await
        .map(drop)
    }
}
