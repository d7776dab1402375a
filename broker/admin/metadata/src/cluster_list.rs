//! The list of clusters between which a namespace or a topic is replicated.
//!
//! Earlier versions stored these lists without acting on them. This version therefore stores a
//! confirmed copy next to each list that it has validated, and replicates only to the clusters that
//! are in both.

use serde_json::{Map, Value};

/// The policy field that holds a namespace's replication clusters.
pub const OF_NAMESPACE: &str = "replication_clusters";
/// The policy field that holds a topic's replication clusters, in its local or global policies.
pub const OF_TOPIC: &str = "replicationClusters";
/// The policy field that holds the validated copy of a cluster list. Clients can neither see nor
/// set it.
pub const CONFIRMED: &str = "confirmed_clusters";

/// A stored list of replication clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationClusterList {
    /// The cluster names, sorted and without duplicates.
    names: Vec<String>,
    /// The subset of `names` that is also in the list's validated copy (the [`CONFIRMED`] policy
    /// field).
    confirmed: Vec<String>,
}

impl ReplicationClusterList {
    /// Reads the cluster list from a namespace's policies.
    pub fn of_namespace(policies: &Map<String, Value>) -> Option<Self> {
        Self::read(policies, OF_NAMESPACE)
    }

    /// Reads the replication cluster list from a topic's policies. A topic's list overrides the
    /// namespace's, even if it has not been validated and so is inactive.
    pub fn of_topic(policies: &Map<String, Value>) -> Option<Self> {
        Self::read(policies, OF_TOPIC)
    }

    fn read(policies: &Map<String, Value>, field: &str) -> Option<Self> {
        let list = policies.get(field)?;
        let names = list.as_array()?.iter().filter_map(Value::as_str);
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort_unstable();
        names.dedup();
        let copy = policies.get(CONFIRMED).and_then(Value::as_array);
        let mut confirmed = names.clone();
        confirmed.retain(|name| copy.is_some_and(|copy| copy.iter().any(|it| it == name)));
        (!names.is_empty()).then_some(Self { names, confirmed })
    }

    /// Returns the clusters to which the local cluster `own` replicates. The result is empty if the
    /// list has not been validated (see [`CONFIRMED`]) or omits `own`.
    pub fn targets<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a str> {
        let acts = self.confirms(own);
        let names = self.confirmed.iter().map(String::as_str);
        names.filter(move |name| acts && *name != own)
    }

    /// Returns whether the list names a cluster other than `own` that receives nothing until the
    /// list is set again. A list with a single name requests no replication, because that may be an
    /// earlier name of the local cluster.
    pub fn awaits_confirmation(&self, own: &str) -> bool {
        self.names.len() > 1 && !(self.confirms(own) && self.confirmed == self.names)
    }

    /// Returns whether `cluster` is in both the replication cluster list and its validated copy
    /// (the [`CONFIRMED`] policy field).
    pub fn confirms(&self, cluster: &str) -> bool {
        self.confirmed.iter().any(|name| name == cluster)
    }
}
