//! The records of a cluster that a migration is filling. No broker joins it until [`Import::finish`].

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use vela_base::invariant::invariant;
use vela_objects::{Bucket, Client, Error};

use crate::etcd::{Check, Entry, Etcd, Op, TRANSACTION_OPS_MAX};
use crate::format::{
    CLUSTER, ClusterRecord, META, Manifest, SHARD_FOLDERS, SHARDS, STARTS, ShardRecord, key,
};
use crate::join::etcd_error;
use crate::metadata::{BYTES_MAX, ENTRY_BYTES_MAX, KEYS_MAX};
use crate::replica::record;

/// The key with the token of the copy that the cluster is filled from.
const MIGRATION: &str = "migration";

/// A cluster that is being filled from one copy of a data directory.
pub struct Import<'a, E> {
    etcd: &'a E,
    /// Fails once another run has begun with another copy, or any has finished.
    guard: [Check; 2],
    /// The shards that an earlier run has stored and verified.
    pub done: BTreeSet<u32>,
}

/// Divides changes into transactions that etcd takes.
pub(crate) fn transactions(ops: impl Iterator<Item = Op>) -> impl Iterator<Item = Vec<Op>> {
    let mut ops = ops.peekable();
    let len = |op: &Op| match op {
        Op::Put(key, value, _) => key.len() + value.len(),
        Op::Delete(key) => key.len(),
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

/// Refuses metadata that a cluster cannot hold.
///
/// # Errors
/// A text for the operator.
pub fn check_metadata(metadata: &[(String, Bytes)]) -> Result<(), String> {
    let size = |(key, value): &(String, Bytes)| key.len() + value.len();
    if let Some(entry) = metadata.iter().find(|entry| size(entry) > ENTRY_BYTES_MAX) {
        let (key, bytes) = (&entry.0, size(entry));
        return Err(format!(
            "{key:?} has {bytes} bytes, and a cluster takes {ENTRY_BYTES_MAX}: delete that first"
        ));
    }
    let (keys, bytes) = (
        metadata.len(),
        metadata.iter().map(size).sum::<usize>() as u64,
    );
    match keys <= KEYS_MAX && bytes <= BYTES_MAX {
        true => Ok(()),
        false => Err(format!(
            "the metadata has {keys} keys of {bytes} bytes, and a cluster takes {KEYS_MAX} and {BYTES_MAX}"
        )),
    }
}

impl<'a, E: Etcd> Import<'a, E> {
    /// Continues with the copy that has this token. What was stored of another copy is deleted. `None` if the migration
    /// of this copy has ended.
    ///
    /// # Errors
    /// `Refused` if the cluster is in use; otherwise those of the requests.
    pub async fn begin(
        etcd: &'a E,
        storage: &Client<impl Bucket>,
        token: Bytes,
    ) -> Result<Option<Self>, Error> {
        let (entries, _) = etcd.read("").await.map_err(etcd_error)?;
        let find = |key| entries.iter().find(|entry| entry.key == key);
        let is_same = find(MIGRATION).is_some_and(|entry| entry.value.as_ref() == Some(&token));
        let Some(cluster) =
            find(CLUSTER).filter(|it| record::<ClusterRecord>(it).is_some_and(|it| it.migrating))
        else {
            let refusal = "the cluster exists already: migrate into a new prefix of the bucket, and another etcd";
            return is_same
                .then_some(None)
                .ok_or_else(|| Error::Refused(refusal.into()));
        };
        let guard = |token: Option<&Entry>| {
            let token = Check::Revision(MIGRATION.into(), token.map_or(0, |entry| entry.revision));
            [token, Check::Revision(CLUSTER.into(), cluster.revision)]
        };
        let mut import = Self {
            etcd,
            guard: guard(find(MIGRATION)),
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
            return Err(Error::Refused(
                "brokers have used this cluster, so it is not emptied".into(),
            ));
        }
        let stale = entries
            .iter()
            .filter(|it| it.key.starts_with(SHARDS) || it.key.starts_with(META));
        import
            .commit_all(stale.map(|entry| Op::Delete(entry.key.clone())))
            .await?;
        let mut names = Vec::new();
        storage
            .retry(async || {
                storage
                    .0
                    .list(SHARD_FOLDERS, &mut |name| names.push(name.to_owned()))
                    .await
            })
            .await?;
        storage
            .retry(async || storage.0.delete(&names).await)
            .await?;
        let revision = import
            .commit(&[Op::Put(MIGRATION.into(), token, None)])
            .await?;
        import.guard = guard(Some(&Entry {
            revision,
            ..cluster.clone()
        }));
        Ok(Some(import))
    }

    async fn commit(&self, ops: &[Op]) -> Result<u64, Error> {
        let outcome = self
            .etcd
            .commit(&self.guard, ops)
            .await
            .map_err(etcd_error)?;
        outcome
            .ok_or_else(|| Error::Refused("another `vela migrate` is filling this cluster".into()))
    }

    /// In as many transactions as it takes.
    async fn commit_all(&self, ops: impl Iterator<Item = Op>) -> Result<(), Error> {
        for part in transactions(ops) {
            self.commit(&part).await?;
        }
        Ok(())
    }

    /// Records a shard whose files are in the bucket.
    ///
    /// # Errors
    /// Those of the request.
    pub async fn add_shard(&self, manifest: Manifest) -> Result<(), Error> {
        let (key, record) = (
            key(SHARDS, manifest.shard),
            ShardRecord {
                manifest,
                ..ShardRecord::default()
            },
        );
        self.commit(&[Op::Put(key, record.encode_to_vec().into(), None)])
            .await
            .map(drop)
    }

    /// Stores the metadata, reads it back, and opens the cluster to brokers.
    ///
    /// # Errors
    /// Those of the requests.
    pub async fn finish(
        self,
        record: ClusterRecord,
        metadata: &[(String, Bytes)],
    ) -> Result<(), Error> {
        let put =
            |(key, value): &(String, Bytes)| Op::Put(format!("{META}{key}"), value.clone(), None);
        self.commit_all(metadata.iter().map(put)).await?;
        let (stored, _) = self.etcd.read(META).await.map_err(etcd_error)?;
        let stored = stored
            .iter()
            .map(|entry| (entry.key.strip_prefix(META), entry.value.as_ref()));
        if !stored.eq(metadata
            .iter()
            .map(|(key, value)| (Some(key.as_str()), Some(value))))
        {
            return Err(Error::Local(
                "etcd does not have the metadata that was written to it".into(),
            ));
        }
        let record = ClusterRecord {
            migrating: false,
            ..record
        };
        self.commit(&[Op::Put(CLUSTER.into(), record.encode_to_vec().into(), None)])
            .await
            .map(drop)
    }
}
