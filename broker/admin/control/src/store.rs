//! The client of the metadata store.

use crate::change_lock::ChangeLock;
use crate::host::VersionedBytes;
use crate::partitioned::StoredPartitionedTopic;
use crate::{
    AdminRejectionReason, ControlPlaneEnvironment, ControlPlaneError, ControlPlaneErrorKind,
    Result, error,
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::{Map, Value};
use std::sync::Arc;
use vela_engine::metadata::{PartitionedTopic, PerCoreMetadataCache, footprint};
use vela_engine::name::TopicName;
use vela_limiter::Account;
use vela_metadata::keys::MetadataKeySet;
use vela_metadata::{JsonDocument, Table};

/// Maximum number of attempts of a conditional write that conflicts with other writers.
pub(crate) const TRIES: usize = 16;
/// Number of metadata keys that one call deletes concurrently, so that they share commits.
const AT_ONCE: usize = 64;
/// The standard error message for a namespace that does not exist.
pub const NO_NAMESPACE: &str = "Namespace does not exist";

/// Reads and writes the metadata store, both as raw keys and as the JSON documents that several
/// admin resources share.
#[derive(Clone)]
pub struct MetadataStoreClient {
    host: Arc<dyn ControlPlaneEnvironment>,
    account: Account,
    /// After a failed write, whose outcome is unknown, no further call may share the current lock.
    /// Acquiring the lock again brings this broker's copy of the metadata up to date.
    change_lock: Arc<ChangeLock>,
    /// True if writes skip the check against the broker's memory limit, because the whole admin
    /// operation has already passed that check.
    is_admitted: bool,
}

impl MetadataStoreClient {
    pub(crate) fn new(
        host: Arc<dyn ControlPlaneEnvironment>,
        account: Account,
        change_lock: Arc<ChangeLock>,
    ) -> Self {
        Self {
            host,
            account,
            change_lock,
            is_admitted: false,
        }
    }

    /// Returns a client whose writes are never rejected for lack of memory.
    pub(crate) fn without_memory_check(&self) -> Self {
        Self {
            is_admitted: true,
            ..self.clone()
        }
    }

    /// Returns the value of a key, if it exists.
    pub async fn get(&self, key: String) -> Result<Option<VersionedBytes>> {
        self.host.get(key).await
    }

    /// Returns all keys that start with `prefix`, with their values.
    pub async fn list(&self, prefix: String) -> Result<Vec<(String, VersionedBytes)>> {
        self.host.list(prefix, true).await
    }

    /// Returns the keys that start with `prefix`, with the prefix removed.
    pub async fn names(&self, prefix: &str) -> Result<Vec<String>> {
        let found = self.host.list(prefix.to_owned(), false).await?;
        let names = found.iter().filter_map(|(key, _)| key.strip_prefix(prefix));
        Ok(names.map(str::to_owned).collect())
    }

    /// Fails if there is not enough memory to store `value` under `key`.
    pub(crate) async fn admit(&self, key: &str, value: &[u8]) -> Result<()> {
        if !self.is_admitted && !footprint::has_room(&self.account, key, value) {
            let before = self.get(key.to_owned()).await?.map(|it| it.value.len());
            footprint::admit(&self.account, key, before, value)?;
        }
        Ok(())
    }

    /// Writes a key. If `expected` is given, the key must have that version. Returns false on a
    /// version conflict.
    pub async fn put(
        &self,
        key: String,
        value: impl Into<Bytes>,
        expected: Option<u64>,
    ) -> Result<bool> {
        let value = value.into();
        self.admit(&key, &value).await?;
        let version = self.host.put(key, value, expected).await;
        Ok((version.inspect_err(|_| self.change_lock.close_group())?).is_some())
    }

    /// Deletes a key. Returns false if the key did not exist.
    pub async fn delete(&self, key: String) -> Result<bool> {
        (self.host.delete(key).await).inspect_err(|_| self.change_lock.close_group())
    }

    /// Returns the keys in `keys` that exist in the store.
    pub(crate) async fn existing(&self, keys: MetadataKeySet) -> Result<Vec<String>> {
        let found = match keys {
            MetadataKeySet::One(key) => self
                .get(key.clone())
                .await
                .map(|it| Vec::from_iter(it.map(|_| key))),
            MetadataKeySet::Below(prefix) => {
                let found = self.host.list(prefix, false).await;
                found.map(|all| all.into_iter().map(|(key, _)| key).collect())
            }
        };
        match found {
            // The store rejects lookups of keys that are too long. No such key can exist.
            Err(error)
                if error.kind()
                    == ControlPlaneErrorKind::Refused(AdminRejectionReason::TooLarge) =>
            {
                Ok(Vec::new())
            }
            found => found,
        }
    }

    /// Deletes the given sets of keys, in order.
    pub(crate) async fn delete_all(&self, sets: Vec<MetadataKeySet>) -> Result<()> {
        for keys in sets {
            for some in self.existing(keys).await?.chunks(AT_ONCE) {
                try_join_all(Vec::from_iter(
                    some.iter().map(|key| self.delete(key.clone())),
                ))
                .await?;
            }
        }
        Ok(())
    }

    /// Modifies the policies of `tenant/namespace`, preserving fields that this version does not
    /// know. `absent` is the error message for a missing namespace.
    pub(crate) async fn try_change_policies<E: From<ControlPlaneError>>(
        &self,
        name: &str,
        absent: &str,
        change: impl Fn(&mut JsonDocument) -> Result<(), E>,
    ) -> Result<(), E> {
        let key = Table::Namespace.key(name);
        for _ in 0..TRIES {
            let found = self
                .get(key.clone())
                .await?
                .ok_or_else(|| error::not_found(absent))?;
            let mut policies = document(&found);
            change(&mut policies)?;
            let text = Value::Object(policies).to_string();
            if self.put(key.clone(), text, Some(found.version)).await? {
                return Ok(());
            }
        }
        Err(error::concurrent_modification().into())
    }

    /// Modifies the policies of `tenant/namespace` with a `change` that cannot fail.
    pub(crate) async fn change_policies(
        &self,
        name: &str,
        change: impl Fn(&mut JsonDocument),
    ) -> Result<()> {
        let change = |policies: &mut JsonDocument| {
            change(policies);
            Ok(())
        };
        self.try_change_policies(name, NO_NAMESPACE, change).await
    }

    /// Returns the policies of `tenant/namespace`. Fails if the namespace does not exist.
    pub async fn policies_of(&self, name: &str) -> Result<JsonDocument> {
        self.namespace(name)
            .await?
            .ok_or_else(|| error::not_found(NO_NAMESPACE))
    }

    /// Like [`Self::policies_of`], with the tenant and the namespace as separate arguments.
    pub async fn policies(&self, tenant: &str, name: &str) -> Result<JsonDocument> {
        self.policies_of(&format!("{tenant}/{name}")).await
    }

    /// Returns the JSON object stored under a key, if the key exists.
    pub async fn document(&self, key: String) -> Result<Option<JsonDocument>> {
        Ok(self.get(key).await?.as_ref().map(document))
    }

    /// Writes a JSON object to a key, without a version check.
    pub(crate) async fn set(&self, key: String, document: JsonDocument) -> Result<bool> {
        self.put(key, Value::Object(document).to_string(), None)
            .await
    }

    /// Returns the policies of a topic's namespace, or empty policies if the namespace is missing
    /// or being deleted.
    pub async fn namespace_of(&self, topic: &TopicName) -> Result<JsonDocument> {
        Ok(self.namespace(topic.namespace()).await?.unwrap_or_default())
    }

    /// Returns a tenant's stored metadata, if the tenant exists.
    pub async fn tenant(&self, name: &str) -> Result<Option<Map<String, Value>>> {
        self.document(Table::Tenant.key(name)).await
    }

    /// Returns the policies of `tenant/namespace`, or `None` if the namespace is missing or being
    /// deleted.
    pub async fn namespace(&self, name: &str) -> Result<Option<JsonDocument>> {
        let stored = self.document(Table::Namespace.key(name)).await?;
        Ok(stored.filter(|stored| stored.get("deleted") != Some(&Value::Bool(true))))
    }

    /// Sets or clears a namespace's "being deleted" flag. Clients cannot create topics in a flagged
    /// namespace. Returns false if the namespace does not exist.
    pub(crate) async fn mark_deleted(&self, name: &str, deleted: bool) -> Result<bool> {
        let key = Table::Namespace.key(name);
        let Some(found) = self.get(key.clone()).await? else {
            return Ok(false);
        };
        let mut stored = document(&found);
        match deleted {
            true => stored.insert("deleted".into(), Value::Bool(true)),
            false => stored.remove("deleted"),
        };
        let text = Value::Object(stored).to_string();
        match self.put(key, text, Some(found.version)).await? {
            true => Ok(true),
            false => Err(error::unavailable("The namespace was changed meanwhile")),
        }
    }

    /// Returns the metadata of the partitioned topic `name`, if there is one.
    pub async fn partitions(&self, name: &TopicName) -> Result<Option<StoredPartitionedTopic>> {
        self.partitions_of(name.as_str()).await
    }

    /// Returns the names of a topic's partitions. Fails if the topic is not partitioned.
    pub(crate) async fn partition_names(&self, name: &TopicName) -> Result<Vec<TopicName>> {
        let names = self
            .partitions(name)
            .await?
            .map(|stored| stored.names(name));
        names.ok_or_else(|| error::missing(name.as_str()))
    }

    async fn partitions_of(&self, full: &str) -> Result<Option<StoredPartitionedTopic>> {
        let key = Table::Partitioned.topic_key(full);
        let found = self.get(key).await?;
        Ok(found.and_then(|stored| {
            Some(StoredPartitionedTopic {
                topic: PartitionedTopic::read(&stored.value)?,
                version: stored.version,
            })
        }))
    }

    /// Returns the partitioned topic of which `name` is a partition, based on the name's
    /// `-partition-N` suffix.
    pub async fn parent(&self, name: &TopicName) -> Result<Option<StoredPartitionedTopic>> {
        if name.partition() < 0 {
            return Ok(None);
        }
        self.partitions_of(name.base()).await
    }

    /// Returns whether `name` is a partition whose index is beyond its topic's partition count.
    /// Such a partition is never created.
    pub async fn is_partition_out_of_range(&self, name: &TopicName) -> Result<bool> {
        let parent = self.parent(name).await?;
        Ok(parent
            .is_some_and(|parent| i64::from(name.partition()) >= i64::from(parent.topic.count)))
    }

    pub(crate) async fn put_partitions(
        &self,
        name: &TopicName,
        topic: &PartitionedTopic,
        expected: u64,
    ) -> Result<bool> {
        let (key, _) = PerCoreMetadataCache::partitioned_entry(name, topic.count);
        self.put(key, topic.write(), Some(expected)).await
    }

    /// Returns the full names of a namespace's partitioned topics.
    pub async fn partitioned_of(&self, domain: &str, namespace: &str) -> Result<Vec<String>> {
        let prefix = Table::Partitioned.below(format!("{domain}/{namespace}"));
        let full = |local| format!("{domain}://{namespace}/{local}");
        Ok(self.names(&prefix).await?.iter().map(full).collect())
    }
}

/// Parses a stored value as a JSON object. Returns an empty object for any other value.
pub fn document(stored: &VersionedBytes) -> Map<String, Value> {
    match serde_json::from_slice(&stored.value) {
        Ok(Value::Object(document)) => document,
        _ => Map::new(),
    }
}
