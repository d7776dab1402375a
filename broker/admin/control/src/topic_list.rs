//! Lists a namespace's topics page by page. In a cluster, the list includes the topics of all
//! brokers.
//!
//! Each page starts after the last name of the previous page. A topic that exists throughout is
//! therefore listed exactly once, regardless of concurrent creations, deletions and shard moves.

use crate::bundles::bundle_of;
use crate::host::AdminMemoryReservation;
use crate::{ControlPlane, Result};
use vela_engine::admin::transactions::COORDINATOR_TOPIC;
use vela_engine::admin::{ShardTopicList, TopicNameRange, TopicRequest};
use vela_engine::name::TopicName;

/// The topic domain used in the names of scalable topic segments. Topic lists returned to clients
/// omit segments.
pub const SEGMENTS: &str = "segment";
/// All topic domains that hold messages, including segments of scalable topics.
pub const WITH_SEGMENTS: [&str; 3] = ["persistent", "non-persistent", SEGMENTS];
/// Maximum total bytes of topic names per page, across all shards. Further names go on the next
/// page.
const PAGE_BYTES: usize = 512 << 10;

/// A paged iterator over a namespace's topics. Names are sorted within each domain.
pub struct PagedTopicIterator {
    control: ControlPlane,
    namespace: String,
    /// The range of topic names still to be listed in each unfinished topic domain, in reverse
    /// order.
    ranges: Vec<TopicNameRange>,
    /// Optional filter: the namespace's bundle boundaries, and the one bundle to list.
    bundle: Option<(Vec<String>, String)>,
    /// The memory reservation for the page last returned to the caller.
    lease: Option<Box<dyn AdminMemoryReservation>>,
}

impl PagedTopicIterator {
    /// Lists the topics of `tenant/namespace` in the given domains.
    pub fn new(control: &ControlPlane, namespace: &str, domains: &[&str]) -> Self {
        let range = |domain| TopicNameRange {
            prefix: format!("{domain}://{namespace}/"),
            after: String::new(),
            bytes: PAGE_BYTES.div_ceil(control.cores.routing.shards() as usize),
        };
        Self {
            control: control.clone(),
            namespace: namespace.to_owned(),
            ranges: domains.iter().rev().map(range).collect(),
            bundle: None,
            lease: None,
        }
    }

    /// Lists the segments of one scalable topic.
    pub(crate) fn segments_of(control: &ControlPlane, topic: &TopicName) -> Self {
        Self {
            namespace: topic.namespace().to_owned(),
            ..Self::new(control, topic.path(), &[SEGMENTS])
        }
    }

    pub(crate) fn in_bundle(mut self, boundaries: Vec<String>, bundle: &str) -> Self {
        self.bundle = Some((boundaries, bundle.to_owned()));
        self
    }

    /// Returns a second iterator over the topics that this one has not listed yet.
    pub(crate) fn fork(&self) -> Self {
        Self {
            control: self.control.clone(),
            namespace: self.namespace.clone(),
            ranges: self.ranges.clone(),
            bundle: self.bundle.clone(),
            lease: None,
        }
    }

    /// Returns the next page of names, which may be empty. Never fails for lack of memory, because
    /// deletions depend on listing.
    pub async fn next(&mut self) -> Result<Option<Vec<String>>> {
        let Some(mut range) = self.ranges.pop() else {
            return Ok(None);
        };
        let (host, owner) = (&self.control.host, self.control.owner());
        let mut lease = match self.lease.take() {
            Some(lease) => lease,
            None => host.lease(owner, PAGE_BYTES as u64).await,
        };
        let shards = self
            .control
            .cores
            .inventory(&self.namespace, &range)
            .await?;
        let (mut names, last) = merge(shards, &range);
        if let Some(last) = last {
            range.after = last;
            self.ranges.push(range);
        }
        if let Some((boundaries, bundle)) = &self.bundle {
            names.retain(|name| bundle_of(boundaries, name) == *bundle);
        }
        lease.set(size(&names) as u64);
        self.lease = Some(lease);
        Ok(Some(names))
    }

    /// Returns the next page as parsed topic names.
    pub async fn next_parsed(&mut self) -> Result<Option<Vec<TopicName>>> {
        Ok(self.next().await?.as_deref().map(parsed))
    }

    /// Reserves memory for a page up front, so that a memory shortage fails the listing before any
    /// name is returned.
    pub async fn reserve(&mut self) -> Result<()> {
        let lease = self
            .control
            .host
            .lease(self.control.owner(), PAGE_BYTES as u64)
            .await;
        self.lease.insert(lease).grow_to(PAGE_BYTES as u64)
    }

    /// Sends a modifying request to every listed topic that still exists.
    pub(crate) async fn change(mut self, request: fn() -> TopicRequest) -> Result<()> {
        while let Some(names) = self.next_parsed().await? {
            self.control.cores.change_topics(&names, request).await?;
        }
        Ok(())
    }

    /// Returns all names at once, sorted. Fails if the broker does not have enough memory.
    pub async fn collect(mut self) -> Result<Vec<String>> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        let mut lease = self.control.empty_lease().await;
        while let Some(names) = self.next().await? {
            bytes += size(&names) as u64;
            lease.grow_to(bytes)?;
            all.extend(names);
        }
        all.sort();
        Ok(all)
    }
}

/// Parses full topic names, skipping invalid names.
pub fn parsed(names: &[String]) -> Vec<TopicName> {
    names
        .iter()
        .filter_map(|name| TopicName::parse(name).ok())
        .collect()
}

/// Returns whether `full` is the name of a Pulsar system topic.
pub fn is_system(full: &str) -> bool {
    let local = full.rsplit('/').next().unwrap_or_default();
    let partition = full.strip_prefix(COORDINATOR_TOPIC);
    local.starts_with("__") || partition.is_some_and(|rest| rest.starts_with("-partition-"))
}

fn size(names: &[String]) -> usize {
    names.iter().map(|name| TopicNameRange::cost(name)).sum()
}

/// Merges the shards' pages of topic names into one sorted list, cut off at the first name after
/// which some shard may have more. Also returns that cutoff name, if there is one.
fn merge(shards: Vec<ShardTopicList>, range: &TopicNameRange) -> (Vec<String>, Option<String>) {
    let full = shards
        .iter()
        .filter(|shard| size(&shard.topics) >= range.bytes);
    let last = full.filter_map(|shard| shard.topics.last()).min().cloned();
    let mut names = Vec::from_iter(shards.into_iter().flat_map(|shard| shard.topics));
    names.retain(|name| last.as_ref().is_none_or(|last| name <= last));
    names.sort();
    (names, last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_where_the_first_shard_may_have_more() {
        let range = TopicNameRange {
            prefix: "p".into(),
            after: "p1".into(),
            bytes: 2 * TopicNameRange::cost("p1"),
        };
        let shard = |names: &str| ShardTopicList {
            shard: 0,
            topics: names.split(' ').map(str::to_owned).collect(),
            damage: None,
        };
        let (names, last) = merge(vec![shard("p3 p5"), shard("p2"), shard("p4 p7")], &range);
        assert_eq!(
            (names.join(" ").as_str(), last.as_deref()),
            ("p2 p3 p4 p5", Some("p5"))
        );
        assert_eq!(merge(vec![shard("p3"), shard("p2")], &range).1, None);
    }
}
