//! The clusters between which a namespace or a topic is replicated.
//!
//! Earlier versions stored these lists without acting on them. So this version stores a copy beside each list that it
//! has checked, and only the clusters that both name are targets.

use serde_json::{Map, Value};

/// The field of a namespace's list.
pub const OF_NAMESPACE: &str = "replication_clusters";
/// The field of a topic's list, local or global.
pub const OF_TOPIC: &str = "replicationClusters";
/// The field of the copy. Clients neither see nor set it.
pub const CONFIRMED: &str = "confirmed_clusters";

/// A stored list of clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterList {
    /// Sorted, without duplicates.
    names: Vec<String>,
    /// Those of them that the copy has.
    confirmed: Vec<String>,
}

impl ClusterList {
    /// The list in a namespace's document.
    pub fn of_namespace(policies: &Map<String, Value>) -> Option<Self> {
        Self::read(policies, OF_NAMESPACE)
    }

    /// The list among a topic's policies. It replaces the namespace's, even if it is not confirmed.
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

    /// The clusters to which the cluster `own` sends. None if the list is not confirmed, or lacks `own`.
    pub fn targets<'a>(&'a self, own: &'a str) -> impl Iterator<Item = &'a str> {
        let acts = self.confirms(own);
        let names = self.confirmed.iter().map(String::as_str);
        names.filter(move |name| acts && *name != own)
    }

    /// Whether the list names another cluster than `own` that gets nothing until the list is set again. A single name
    /// asks for no replication: it may be an earlier name of this cluster.
    pub fn awaits_confirmation(&self, own: &str) -> bool {
        self.names.len() > 1 && !(self.confirms(own) && self.confirmed == self.names)
    }

    /// Whether both the list and its copy name a cluster.
    pub fn confirms(&self, cluster: &str) -> bool {
        self.confirmed.iter().any(|name| name == cluster)
    }
}
