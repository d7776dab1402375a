//! What an admin call is about.

use vela_engine::name::TopicName;
use vela_metadata::Table;

/// A tenant, namespace, topic or cluster, as the key of its intent: `intent/TENANT/[NAMESPACE/[TOPIC/]]` or
/// `intent//CLUSTER/`. A scope contains those whose keys begin with its own.
pub struct Scope(String);

impl Scope {
    /// A tenant, or `tenant/namespace`.
    pub fn named(name: &str) -> Self {
        Self(Table::Intent.below(name))
    }

    /// A topic with its partitions, in both domains, because they share a schema.
    pub fn topic(name: &TopicName) -> Self {
        let base = name.base();
        Self::named(base.split_once("://").map_or(base, |(_, path)| path))
    }

    /// Another cluster, or this one.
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
