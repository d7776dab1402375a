//! The scope of an admin operation: the tenant, namespace, topic or cluster that it changes.

use vela_engine::name::TopicName;
use vela_metadata::Table;

/// The tenant, namespace, topic or cluster that an admin operation changes, as the key under which
/// the operation (intent) is stored: `intent/TENANT/[NAMESPACE/[TOPIC/]]` or `intent//CLUSTER/`. A
/// scope contains every scope whose key starts with its own key.
pub struct AdminOperationScope(String);

impl AdminOperationScope {
    /// Returns the scope of a tenant or of `tenant/namespace`.
    pub fn named(name: &str) -> Self {
        Self(Table::Intent.below(name))
    }

    /// Returns the scope of a topic and its partitions. The persistent and non-persistent topics of
    /// one name share a scope, because they share a schema.
    pub fn topic(name: &TopicName) -> Self {
        let base = name.base();
        Self::named(base.split_once("://").map_or(base, |(_, path)| path))
    }

    /// Returns the scope of a local or remote cluster.
    pub fn cluster(name: &str) -> Self {
        Self::named(&format!("/{name}"))
    }

    pub(crate) fn of_key(key: String) -> Self {
        Self(key)
    }

    pub(crate) fn key(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_within(&self, key: &str) -> bool {
        self.0.starts_with(key)
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        key.starts_with(&self.0)
    }
}
