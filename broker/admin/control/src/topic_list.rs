//! The topics of a namespace, page by page. In a cluster they are those of all brokers.
//!
//! A page begins after the last name of the previous one, so a topic that exists throughout is listed exactly once,
//! whatever is created, deleted or moved meanwhile.

use crate::bundles::bundle_of;
use crate::host::MemoryLease;
use crate::{Control, Result};
use vela_engine::admin::transactions::COORDINATOR_TOPIC;
use vela_engine::admin::{NameRange, ShardInventory, TopicRequest};
use vela_engine::name::TopicName;

/// What stands for the domain in the names of segments. Lists for clients leave them out.
pub const SEGMENTS: &str = "segment";
/// All that holds messages.
pub const WITH_SEGMENTS: [&str; 3] = ["persistent", "non-persistent", SEGMENTS];
/// Bytes of the names in a page, of all shards together. Further names are on the next page.
const PAGE_BYTES: usize = 512 << 10;

/// The rest of a list. The names of each domain are sorted.
pub struct TopicList {
    control: Control,
    namespace: String,
    /// One for each domain that is not finished, the next one last.
    ranges: Vec<NameRange>,
    /// The boundaries of the namespace's bundles, and the only bundle that is listed.
    bundle: Option<(Vec<String>, String)>,
    /// For the page that the caller has.
    lease: Option<Box<dyn MemoryLease>>,
}

impl TopicList {
    /// The topics of `tenant/namespace` in these domains.
    pub fn new(control: &Control, namespace: &str, domains: &[&str]) -> Self {
        let range = |domain| NameRange {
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

    /// The segments of one scalable topic.
    pub(crate) fn segments_of(control: &Control, topic: &TopicName) -> Self {
        Self {
            namespace: topic.namespace().to_owned(),
            ..Self::new(control, topic.path(), &[SEGMENTS])
        }
    }

    pub(crate) fn in_bundle(mut self, boundaries: Vec<String>, bundle: &str) -> Self {
        self.bundle = Some((boundaries, bundle.to_owned()));
        self
    }

    /// The next page, which may be empty. It is never refused for lack of memory, because deletions need it.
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

    /// The same as parsed names.
    pub async fn next_parsed(&mut self) -> Result<Option<Vec<TopicName>>> {
        Ok(self.next().await?.as_deref().map(parsed))
    }

    /// Charges a page now, so that the list fails before its first name if memory is short.
    pub async fn reserve(&mut self) -> Result<()> {
        let lease = self
            .control
            .host
            .lease(self.control.owner(), PAGE_BYTES as u64)
            .await;
        self.lease.insert(lease).grow_to(PAGE_BYTES as u64)
    }

    /// Applies a change to all topics that still exist.
    pub async fn change(mut self, request: fn() -> TopicRequest) -> Result<()> {
        while let Some(names) = self.next_parsed().await? {
            self.control.cores.change_topics(&names, request).await?;
        }
        Ok(())
    }

    /// All names at once, sorted. Fails if the broker does not have the memory.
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

/// The valid ones of these full names.
pub fn parsed(names: &[String]) -> Vec<TopicName> {
    names
        .iter()
        .filter_map(|name| TopicName::parse(name).ok())
        .collect()
}

/// Whether a name is that of one of Pulsar's system topics.
pub fn is_system(full: &str) -> bool {
    let local = full.rsplit('/').next().unwrap_or_default();
    let partition = full.strip_prefix(COORDINATOR_TOPIC);
    local.starts_with("__") || partition.is_some_and(|rest| rest.starts_with("-partition-"))
}

fn size(names: &[String]) -> usize {
    names.iter().map(|name| NameRange::cost(name)).sum()
}

/// The sorted names up to the first place where a shard may have more, and the last of them if there is such a place.
fn merge(mut shards: Vec<ShardInventory>, range: &NameRange) -> (Vec<String>, Option<String>) {
    for shard in &mut shards {
        // A broker of an earlier version sends the whole namespace.
        shard
            .topics
            .retain(|name| name.starts_with(&range.prefix) && *name > range.after);
    }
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
        let range = NameRange {
            prefix: "p".into(),
            after: "p1".into(),
            bytes: 2 * NameRange::cost("p1"),
        };
        let shard = |names: &str| ShardInventory {
            shard: 0,
            topics: names.split(' ').map(str::to_owned).collect(),
            damage: None,
        };
        let of_earlier_version = shard("p0 p1 p4 p7 p8 n1");
        let (names, last) = merge(
            vec![shard("p3 p5"), shard("p2"), of_earlier_version],
            &range,
        );
        assert_eq!(
            (names.join(" ").as_str(), last.as_deref()),
            ("p2 p3 p4 p5", Some("p5"))
        );
        assert_eq!(merge(vec![shard("p3"), shard("p2")], &range).1, None);
    }
}
