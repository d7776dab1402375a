//! A core's per-namespace state: the number of topics, the topic list watchers, and traffic
//! counters.
//!
//! The topic count enforces `maxTopicsPerNamespace`. It includes persistent topics, counting each
//! partition separately and each scalable topic once, and excludes system topics. Each core
//! announces its own count whenever that changes. Cores that create topics at the same moment may
//! therefore exceed the limit by a few, as several Apache Pulsar brokers may. In a cluster, the
//! topics of other brokers also count, as of the last periodic poll (census).

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;
use vela_base::invariant::subtract;

use crate::admin::{PerCoreTrafficTotals, TrafficTotals};
use crate::context::EngineContext;
use crate::message::{CoreId, CpuCoreMessage};
use crate::name::{TopicDomain, TopicName};
use crate::watch::{TopicSetDigest, is_system_topic};

/// The error text at `maxTopicsPerNamespace`, in Pulsar's words.
pub const TOO_MANY: &str = "Exceed maximum number of topics in namespace.";

/// A pseudo core id under which the topics of all other brokers are stored in the per-core topic
/// counts.
pub(crate) const OTHER_BROKERS: CoreId = CoreId::MAX;

/// A number for each namespace and core. Zeros are not stored.
type NamespaceCountsPerCore<T> = FxHashMap<String, BTreeMap<CoreId, T>>;

#[derive(Default)]
pub(crate) struct NamespaceTopicAndTrafficStats {
    topics: NamespaceCountsPerCore<TopicSetDigest>,
    watchers: NamespaceCountsPerCore<u32>,
    /// The cumulative traffic of the core. It outlives subscriptions, unloads and topics, so it
    /// never decreases.
    total: TrafficTotals,
    /// Cumulative traffic on this core, for each existing namespace that has had any.
    totals: BTreeMap<String, TrafficTotals>,
}

/// Applies `change` to the value for one namespace and core, and returns the new value.
fn update<T: Copy + Default + Eq>(
    numbers: &mut NamespaceCountsPerCore<T>,
    namespace: &str,
    core: CoreId,
    change: impl FnOnce(&mut T),
) -> T {
    let cores = numbers.entry(namespace.to_owned()).or_default();
    let mut number = cores.remove(&core).unwrap_or_default();
    change(&mut number);
    if number != T::default() {
        cores.insert(core, number);
    } else if cores.is_empty() {
        numbers.remove(namespace);
    }
    number
}

fn is_counted(name: &TopicName) -> bool {
    name.domain() == TopicDomain::Persistent
        && name.segment().is_none()
        && !is_system_topic(name.local())
}

impl NamespaceTopicAndTrafficStats {
    /// A topic of this core was created, or deleted.
    pub(crate) fn topic_changed(
        &mut self,
        cx: &mut EngineContext,
        name: &TopicName,
        created: bool,
    ) {
        if !is_counted(name) {
            return;
        }
        self.count(cx, [name], created);
        let watchers = self.watchers.get(name.namespace());
        for core in watchers.into_iter().flat_map(BTreeMap::keys) {
            let (namespace, name) = (name.namespace().to_owned(), name.shared());
            let message = CpuCoreMessage::TopicChanged {
                namespace,
                name,
                created,
            };
            cx.post(*core, message);
        }
    }

    /// Whether a client of this broker has a topic list watcher for the namespace.
    pub(crate) fn is_watched(&self, namespace: &str) -> bool {
        self.watchers.contains_key(namespace)
    }

    /// Adds topics to this core's counts, or removes them, and announces the new counts to the other cores.
    pub(crate) fn count<'a>(
        &mut self,
        cx: &mut EngineContext,
        names: impl IntoIterator<Item = &'a TopicName>,
        added: bool,
    ) {
        let mut changes = BTreeMap::<&str, TopicSetDigest>::new();
        for name in names.into_iter().filter(|name| is_counted(name)) {
            let change = changes.entry(name.namespace()).or_default();
            *change = change.plus(TopicSetDigest::of(name.as_str()));
        }
        self.count_tallies(cx, changes, added);
    }

    /// Adds topics to this core's counts or removes them, like `count`, but takes counts that are
    /// already aggregated by namespace.
    pub(crate) fn count_tallies<'a>(
        &mut self,
        cx: &mut EngineContext,
        changes: impl IntoIterator<Item = (&'a str, TopicSetDigest)>,
        added: bool,
    ) {
        let from = cx.core;
        for (namespace, change) in changes {
            let tally = update(&mut self.topics, namespace, from, |tally| match added {
                true => *tally = tally.plus(change),
                false => {
                    subtract!(tally.count, change.count, "topics of a namespace");
                    tally.sum = tally.sum.wrapping_sub(change.sum);
                }
            });
            for core in (0..cx.cores).filter(|core| *core != from) {
                let message = CpuCoreMessage::TopicCount {
                    from,
                    namespace: namespace.to_owned(),
                    tally,
                };
                cx.post(core, message);
            }
        }
    }

    /// Stores the topic count that another core has announced for a namespace.
    pub(crate) fn set_count(&mut self, core: CoreId, namespace: &str, tally: TopicSetDigest) {
        update(&mut self.topics, namespace, core, |old| *old = tally);
    }

    /// Returns the count and checksum of a namespace's topics on all cores of this broker.
    pub(crate) fn of_this_broker(&self, namespace: &str) -> TopicSetDigest {
        let cores = self.topics.get(namespace).into_iter().flatten();
        let own = cores.filter(|(core, _)| **core != OTHER_BROKERS);
        own.fold(TopicSetDigest::default(), |sum, (_, tally)| {
            sum.plus(*tally)
        })
    }

    /// Returns the count of a namespace's topics on all other brokers, as of the last periodic poll
    /// of those brokers.
    pub(crate) fn of_other_brokers(&self, namespace: &str) -> TopicSetDigest {
        let cores = self.topics.get(namespace);
        let others = cores.and_then(|cores| cores.get(&OTHER_BROKERS));
        others.copied().unwrap_or_default()
    }

    /// Returns whether creating `name` as `more` topics would exceed its namespace's topic limit.
    /// Always false for a single partition, which was counted when its partitioned topic was
    /// created.
    pub(crate) fn is_full(&self, cx: &EngineContext, name: &TopicName, more: u32) -> bool {
        if !is_counted(name) || name.partition() >= 0 {
            return false;
        }
        let limit = cx.policies(name).max_topics;
        let cores = self.topics.get(name.namespace());
        let counts = cores.into_iter().flat_map(BTreeMap::values);
        let count: u64 = counts.map(|tally| u64::from(tally.count)).sum();
        let scalable = || cx.metadata.scalable_topics(name.namespace()).count() as u64;
        limit > 0 && count + scalable() + u64::from(more) > u64::from(limit)
    }

    /// Adds or removes one topic list watcher of a namespace on `core`.
    pub(crate) fn watch(&mut self, core: CoreId, namespace: &str, on: bool) {
        update(&mut self.watchers, namespace, core, |count| match on {
            true => *count += 1,
            false => *count = count.saturating_sub(1),
        });
    }

    /// Adds traffic of a topic. Topics report it when metrics are scraped, and before their counters are reset.
    pub(crate) fn add_traffic(&mut self, topic: &TopicName, traffic: TrafficTotals) {
        if traffic != TrafficTotals::default() {
            self.total.add(traffic);
            self.totals
                .entry(topic.namespace().to_owned())
                .or_default()
                .add(traffic);
        }
    }

    pub(crate) fn totals(&self) -> PerCoreTrafficTotals {
        PerCoreTrafficTotals {
            core: self.total,
            namespaces: self.totals.clone(),
        }
    }

    /// Drops the counters of a deleted namespace. Its traffic remains in the core's totals.
    pub(crate) fn forget(&mut self, namespace: &str) {
        self.totals.remove(namespace);
        self.set_count(OTHER_BROKERS, namespace, TopicSetDigest::default());
    }
}
