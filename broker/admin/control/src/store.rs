//! The client of the metadata store.

use crate::host::Versioned;
use crate::partitioned::Partitions;
use crate::{ControlError, ErrorKind, Host, Refusal, Result, error};
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::{Map, Value};
use std::sync::Arc;
use vela_engine::metadata::{Metadata, PartitionedTopic, footprint};
use vela_engine::name::TopicName;
use vela_limiter::Account;
use vela_metadata::keys::KeySet;
use vela_metadata::{Document, Table};

/// Attempts of a conditional write that conflicts with other writers.
pub(crate) const TRIES: usize = 16;
/// Keys of one call that are deleted at once. In a cluster each waits for the journal.
const AT_ONCE: usize = 32;
/// The usual reason for a missing namespace.
pub const NO_NAMESPACE: &str = "Namespace does not exist";

/// Reads and changes the metadata store: raw keys, and the documents that several resources share.
#[derive(Clone)]
pub struct StoreClient {
    host: Arc<dyn Host>,
    account: Account,
    /// Its changes are steps of a call that was admitted as a whole.
    is_admitted: bool,
}

impl StoreClient {
    pub(crate) fn new(host: Arc<dyn Host>, account: Account) -> Self {
        Self {
            host,
            account,
            is_admitted: false,
        }
    }

    /// A client whose changes are never refused for lack of memory.
    pub(crate) fn admitted(&self) -> Self {
        Self {
            is_admitted: true,
            ..self.clone()
        }
    }

    /// The value of a key.
    pub async fn get(&self, key: String) -> Result<Option<Versioned>> {
        self.host.get(key).await
    }

    /// All keys that begin with `prefix`.
    pub async fn list(&self, prefix: String) -> Result<Vec<(String, Versioned)>> {
        self.host.list(prefix, true).await
    }

    /// The keys that begin with `prefix`, without it.
    pub async fn names(&self, prefix: &str) -> Result<Vec<String>> {
        let found = self.host.list(prefix.to_owned(), false).await?;
        let names = found.iter().filter_map(|(key, _)| key.strip_prefix(prefix));
        Ok(names.map(str::to_owned).collect())
    }

    /// Refuses a value for which there is no memory.
    pub(crate) async fn admit(&self, key: &str, value: &[u8]) -> Result<()> {
        if !self.is_admitted && !footprint::has_room(&self.account, key, value) {
            let before = self.get(key.to_owned()).await?.map(|it| it.value.len());
            footprint::admit(&self.account, key, before, value)?;
        }
        Ok(())
    }

    /// Sets a key, if it has the version `expected` or none is expected. False on a conflict.
    pub async fn put(
        &self,
        key: String,
        value: impl Into<Bytes>,
        expected: Option<u64>,
    ) -> Result<bool> {
        let value = value.into();
        self.admit(&key, &value).await?;
        Ok(self.host.put(key, value, expected).await?.is_some())
    }

    /// Deletes a key. False if it did not exist.
    pub async fn delete(&self, key: String) -> Result<bool> {
        self.host.delete(key).await
    }

    /// Those of the keys that exist.
    pub(crate) async fn existing(&self, keys: KeySet) -> Result<Vec<String>> {
        let found = match keys {
            KeySet::One(key) => self
                .get(key.clone())
                .await
                .map(|it| Vec::from_iter(it.map(|_| key))),
            KeySet::Below(prefix) => {
                let found = self.host.list(prefix, false).await;
                found.map(|all| all.into_iter().map(|(key, _)| key).collect())
            }
        };
        match found {
            // The store has no such long key, and refuses to look for one.
            Err(error) if error.kind() == ErrorKind::Refused(Refusal::TooLarge) => Ok(Vec::new()),
            found => found,
        }
    }

    /// Deletes sets of keys in this order.
    pub(crate) async fn delete_all(&self, sets: Vec<KeySet>) -> Result<()> {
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

    /// Changes the policies of `tenant/namespace`, and keeps fields that this version does not know.
    /// `absent` is the reason for a missing namespace.
    pub(crate) async fn try_change_policies<E: From<ControlError>>(
        &self,
        name: &str,
        absent: &str,
        change: impl Fn(&mut Document) -> Result<(), E>,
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

    /// The same for a change that cannot fail.
    pub(crate) async fn change_policies(
        &self,
        name: &str,
        change: impl Fn(&mut Document),
    ) -> Result<()> {
        let change = |policies: &mut Document| {
            change(policies);
            Ok(())
        };
        self.try_change_policies(name, NO_NAMESPACE, change).await
    }

    /// The policies of `tenant/namespace`, which must exist.
    pub async fn policies_of(&self, name: &str) -> Result<Document> {
        self.namespace(name)
            .await?
            .ok_or_else(|| error::not_found(NO_NAMESPACE))
    }

    /// The same by the two parts of its name.
    pub async fn policies(&self, tenant: &str, name: &str) -> Result<Document> {
        self.policies_of(&format!("{tenant}/{name}")).await
    }

    /// The JSON object that a key holds.
    pub async fn document(&self, key: String) -> Result<Option<Document>> {
        Ok(self.get(key).await?.as_ref().map(document))
    }

    /// Sets a key to a JSON object, whatever its version.
    pub(crate) async fn set(&self, key: String, document: Document) -> Result<bool> {
        self.put(key, Value::Object(document).to_string(), None)
            .await
    }

    /// The policies of a topic's namespace; none if that is missing or being deleted.
    pub async fn namespace_of(&self, topic: &TopicName) -> Result<Document> {
        Ok(self.namespace(topic.namespace()).await?.unwrap_or_default())
    }

    /// The document of a tenant.
    pub async fn tenant(&self, name: &str) -> Result<Option<Map<String, Value>>> {
        self.document(Table::Tenant.key(name)).await
    }

    /// The policies of the namespace `tenant/namespace`; `None` if it is missing or being deleted.
    pub async fn namespace(&self, name: &str) -> Result<Option<Document>> {
        let stored = self.document(Table::Namespace.key(name)).await?;
        Ok(stored.filter(|stored| stored.get("deleted") != Some(&Value::Bool(true))))
    }

    /// Sets or clears the mark of a namespace that is being deleted. No client creates a topic in a marked namespace.
    /// Returns false if the namespace is missing.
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

    /// The partitioned topic of this name, if there is one.
    pub async fn partitions(&self, name: &TopicName) -> Result<Option<Partitions>> {
        self.partitions_of(name.as_str()).await
    }

    /// The partitions of a topic, which must be a partitioned one.
    pub(crate) async fn partition_names(&self, name: &TopicName) -> Result<Vec<TopicName>> {
        let names = self
            .partitions(name)
            .await?
            .map(|stored| stored.names(name));
        names.ok_or_else(|| error::missing(name.as_str()))
    }

    async fn partitions_of(&self, full: &str) -> Result<Option<Partitions>> {
        let key = Table::Partitioned.topic_key(full);
        let found = self.get(key).await?;
        Ok(found.and_then(|stored| {
            Some(Partitions {
                topic: PartitionedTopic::read(&stored.value)?,
                version: stored.version,
            })
        }))
    }

    /// The partitioned topic that `name` is a partition of, judging by the form of the name.
    pub async fn parent(&self, name: &TopicName) -> Result<Option<Partitions>> {
        if name.partition() < 0 {
            return Ok(None);
        }
        self.partitions_of(name.base()).await
    }

    /// Whether `name` is a partition after the last one of its topic. Such a partition is never created.
    pub async fn is_beyond(&self, name: &TopicName) -> Result<bool> {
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
        let (key, _) = Metadata::partitioned_entry(name, topic.count);
        self.put(key, topic.write(), Some(expected)).await
    }

    /// Full names of the partitioned topics of a namespace.
    pub async fn partitioned_of(&self, domain: &str, namespace: &str) -> Result<Vec<String>> {
        let prefix = Table::Partitioned.below(format!("{domain}/{namespace}"));
        let full = |local| format!("{domain}://{namespace}/{local}");
        Ok(self.names(&prefix).await?.iter().map(full).collect())
    }
}

/// The JSON object that a key holds; empty if it holds anything else.
pub fn document(stored: &Versioned) -> Map<String, Value> {
    match serde_json::from_slice(&stored.value) {
        Ok(Value::Object(document)) => document,
        _ => Map::new(),
    }
}
