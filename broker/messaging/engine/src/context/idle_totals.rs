//! Aggregated statistics of a shard's unloaded (idle) topics. They are maintained incrementally, so
//! that metrics scrapes, topic counts and diagnosis need not visit each topic.

mod scrapes;

use std::collections::{BTreeMap, BTreeSet};

use vela_base::invariant::{broken, subtract};
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::TopicId;
use vela_log::idle::{IdleTopic, IdleTopics, TopicIds};

use self::scrapes::{IdleTopicMetricDeltas, PaginatedMetricsScrapes};
use crate::admin::MetricValues;
use crate::name::split_stored;
use crate::watch::{TopicSetDigest, is_system_topic};

/// Minimum backlog, in entries, at which an unloaded topic is ranked by backlog size.
pub(crate) const NOTABLE_BACKLOG: u64 = 1000;

type IdleTopicCounters<T = u64> = [T; 8];

#[derive(Debug, Default)]
struct NamespaceIdleTopicStats {
    /// Totals in this order: topics, subscriptions, stored bytes, backlog entries, backlog bytes,
    /// topics with a replication backlog, memory of the topics' names and summaries, memory of
    /// their serialized states.
    sums: IdleTopicCounters,
    /// The namespace's topic count, excluding system topics.
    tally: TopicSetDigest,
    charges: [Charge; 2],
}

impl NamespaceIdleTopicStats {
    fn settle(&mut self) {
        let ([.., records, states], [for_records, for_states]) = (self.sums, &mut self.charges);
        for_records.set_roughly(records);
        for_states.set_roughly(states);
    }
}

/// Per-namespace totals of a shard's unloaded (idle) topics. Moves between cores with the shard.
#[derive(Debug, Default)]
pub(crate) struct ShardIdleTopicStats {
    namespaces: BTreeMap<String, NamespaceIdleTopicStats>,
    notable: BTreeSet<(u64, TopicId)>,
    /// The unloaded topics whose backlog is too small to be ranked by size (below
    /// `NOTABLE_BACKLOG`).
    small: TopicIds,
    /// The unloaded topics with a replication backlog.
    behind: TopicIds,
    pub(crate) scrapes: PaginatedMetricsScrapes,
    account: Option<Account>,
}

fn charges(account: &Account, namespace: &str) -> [Charge; 2] {
    let tenant = namespace.split('/').next().unwrap_or_default();
    [Kind::IdleTopics, Kind::PackedTopics]
        .map(|kind| account.charge(kind, Owner::tenant(tenant), 0))
}

/// Returns a topic's namespace, and the topic's contribution to that namespace's totals and topic
/// count.
fn share_of(topic: &IdleTopic) -> (&str, IdleTopicCounters, TopicSetDigest) {
    let (name, it) = (topic.name(), topic.summary());
    let (namespace, local) = split_stored(name);
    let sums = [
        1,
        it.cursors,
        it.bytes,
        it.backlog,
        it.backlog_bytes,
        it.is_behind.into(),
        topic.record_bytes() as u64,
        topic.state_bytes() as u64,
    ];
    match is_system_topic(local) || name.starts_with(crate::name::SEGMENT_SCHEME) {
        true => (namespace, sums, TopicSetDigest::default()),
        false => (namespace, sums, TopicSetDigest::of(name)),
    }
}

impl ShardIdleTopicStats {
    pub(crate) fn of(topics: &IdleTopics) -> Self {
        let mut this = Self::default();
        topics.ids_from(0).for_each(|topic| this.add(topic));
        this
    }

    /// Starts charging the memory of unloaded topics to their tenants in `account`.
    pub(crate) fn charge_to(&mut self, account: &Account) {
        for (name, namespace) in &mut self.namespaces {
            namespace.charges = charges(account, name);
            namespace.settle();
        }
        self.account = Some(account.clone());
    }

    pub(crate) fn add(&mut self, topic: &IdleTopic) {
        let (name, share @ [_, _, _, backlog, ..], tally) = share_of(topic);
        self.scrapes.note(topic.name(), share, 1);
        let namespace = match self.namespaces.get_mut(name) {
            Some(namespace) => namespace,
            None => self
                .namespaces
                .entry(name.to_owned())
                .or_insert(NamespaceIdleTopicStats {
                    charges: (self.account.as_ref())
                        .map_or_else(Default::default, |it| charges(it, name)),
                    ..NamespaceIdleTopicStats::default()
                }),
        };
        for (sum, own) in namespace.sums.iter_mut().zip(share) {
            *sum = sum.saturating_add(own);
        }
        namespace.tally = namespace.tally.plus(tally);
        namespace.settle();
        if backlog > 0 && topic.summary().is_behind {
            self.behind.insert(topic.id());
        }
        if backlog >= NOTABLE_BACKLOG {
            self.notable.insert((backlog, topic.id()));
        } else if backlog > 0 {
            self.small.insert(topic.id());
        }
    }

    pub(crate) fn remove(&mut self, topic: &IdleTopic) {
        let (name, share @ [_, _, _, backlog, ..], tally) = share_of(topic);
        self.scrapes.note(topic.name(), share, -1);
        let Some(namespace) = self.namespaces.get_mut(name) else {
            return broken!("idle topic {} was not counted", topic.name());
        };
        for (sum, own) in namespace.sums.iter_mut().zip(share) {
            subtract!(*sum, own, "a sum of idle topics");
        }
        subtract!(namespace.tally.count, tally.count, "idle topics");
        namespace.tally.sum = namespace.tally.sum.wrapping_sub(tally.sum);
        match namespace.sums {
            [0, ..] => drop(self.namespaces.remove(name)),
            _ => namespace.settle(),
        }
        self.notable.remove(&(backlog, topic.id()));
        self.small.remove(topic.id());
        self.behind.remove(topic.id());
    }

    /// Returns the unloaded topics with a replication backlog.
    pub(crate) fn behind(&self) -> &TopicIds {
        &self.behind
    }

    /// Returns, for each namespace, the count of unloaded topics that count against
    /// `maxTopicsPerNamespace`.
    pub(crate) fn tallies(&self) -> impl Iterator<Item = (&str, TopicSetDigest)> {
        (self.namespaces.iter()).map(|(name, it)| (name.as_str(), it.tally))
    }

    /// Returns the per-namespace metrics of unloaded topics at the end of a metrics scrape,
    /// corrected for topics that were loaded or unloaded during the scrape.
    pub(crate) fn metrics(
        &self,
        mut all: IdleTopicMetricDeltas,
    ) -> impl ExactSizeIterator<Item = (String, MetricValues)> {
        for (name, namespace) in &self.namespaces {
            for (sum, own) in all
                .entry(name.clone())
                .or_default()
                .iter_mut()
                .zip(namespace.sums)
            {
                *sum = sum.saturating_add_unsigned(own);
            }
        }
        all.into_iter().map(|(name, sums)| {
            let [
                topics,
                subscriptions,
                storage_size,
                backlog,
                backlog_size,
                idle_behind,
                ..,
            ] = sums.map(|sum| u64::try_from(sum).unwrap_or(0));
            let values = MetricValues {
                topics,
                subscriptions,
                storage_size,
                backlog,
                backlog_size,
                idle_behind,
                ..MetricValues::default()
            };
            (name, values)
        })
    }

    /// Returns the unloaded topics with a backlog: large backlogs first in descending order, then
    /// the small backlogs.
    pub(crate) fn largest_backlogs(&self) -> impl Iterator<Item = TopicId> {
        (self.notable.iter().rev().map(|(_, id)| *id)).chain(&self.small)
    }

    /// Returns whether these totals match `topics`. This visits every topic, so it is meant for
    /// tests.
    pub(crate) fn agrees_with(&self, topics: &IdleTopics) -> bool {
        let other = Self::of(topics);
        let sums = |it: &NamespaceIdleTopicStats| it.sums;
        (self.namespaces.values().map(sums)).eq(other.namespaces.values().map(sums))
            && self.tallies().eq(other.tallies())
            && self.notable == other.notable
            && self.small == other.small
            && self.behind == other.behind
    }
}
