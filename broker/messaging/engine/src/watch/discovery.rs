//! The topics that a connection's pattern consumers have just discovered.
//!
//! A SUBSCRIBE does not say that it comes from a pattern consumer. But a topic that a connection
//! finds in a list, after an earlier list lacked it, is younger than the consumer that asked. The
//! client then looks the topic up on the same connection, which [announces](super::expected) its
//! SUBSCRIBE. No clocks of different brokers are compared.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use vela_limiter::{Account, Charge, Kind, Owner};

use crate::base::cost;
use crate::name::{TopicName, base_of};

/// Time that a client has for its next step, from a list to the LOOKUP and from there to the
/// SUBSCRIBE, in milliseconds.
pub(super) const STEP_MS: u64 = 15_000;
/// For how long a new topic also counts as new in further lists, in milliseconds. Several consumers
/// may share a connection, and each polls on its own schedule, by default once a minute.
const SHARED_MS: u64 = 300_000;
/// For how long a list shows that a consumer is polling, in milliseconds. A list that follows later
/// is taken for the first one of a new consumer.
const POLL_MS: u64 = 3_600_000;
/// Time that a pattern consumer needs to find a new topic and subscribe, in milliseconds. Clients
/// poll once a minute by default.
pub(crate) const FINDING_MS: u64 = 60_000 + 2 * STEP_MS;
/// Number of slots of [`PolledNamespaces`].
const POLLED_SLOTS: usize = 1024;
/// Memory for remembering a list, without its topics and the name of its namespace.
pub(crate) const LIST_BYTES: u64 = 16 * cost::ITEM;

/// Returns the hash under which a topic or a pattern is remembered.
pub(crate) fn fingerprint(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// The namespaces that clients have listed in the last [`SHARED_MS`]. Clients choose the names, so
/// the table has a fixed size, and a namespace may be taken for another one with the same slot.
#[derive(Debug, Default)]
pub(crate) struct PolledNamespaces {
    /// Deadlines in monotonic milliseconds; empty before the first list.
    until: Vec<u64>,
}

impl PolledNamespaces {
    fn slot(namespace: &str) -> usize {
        fingerprint(namespace) as usize % POLLED_SLOTS
    }

    pub(crate) fn note(&mut self, namespace: &str, now_ms: u64) {
        self.until.resize(POLLED_SLOTS, 0);
        if let Some(until) = self.until.get_mut(Self::slot(namespace)) {
            *until = now_ms + SHARED_MS;
        }
    }

    pub(crate) fn contains(&self, namespace: &str, now_ms: u64) -> bool {
        (self.until.get(Self::slot(namespace))).is_some_and(|until| now_ms < *until)
    }
}

#[derive(Debug, Default)]
struct DiscoveredTopic {
    /// Until when a LOOKUP counts as a pattern consumer's, in monotonic milliseconds.
    awaited_until: u64,
    /// Until when the topic counts as new in each list that names it.
    shared_until: u64,
}

impl DiscoveredTopic {
    fn sight(&mut self, now_ms: u64) {
        self.awaited_until = now_ms + STEP_MS;
    }
}

#[derive(Debug, Default)]
struct NamespaceDiscoveries {
    /// The time and the sorted topics of the last list, for each pattern that the connection polls with.
    lists: BTreeMap<u64, (u64, Vec<u64>)>,
    /// The number of topics in `lists`.
    listed: usize,
    topics: BTreeMap<u64, DiscoveredTopic>,
    charge: Charge,
}

/// A request for a topic list, as far as it tells which topics are new to its client.
#[derive(Copy, Clone, Debug)]
pub(crate) struct TopicListQuestion {
    /// The [`fingerprint`] of the pattern.
    pub(crate) pattern: u64,
    /// Whether the list equals the one that the client has. `None` if it has sent no hash.
    pub(crate) is_known: Option<bool>,
    /// Whether the client learns of later topics from a watcher, and not from further lists.
    pub(crate) watches: bool,
}

/// What one connection has been told about each namespace. Partitions count as their topic.
#[derive(Debug, Default)]
pub(crate) struct TopicDiscoveries(BTreeMap<String, NamespaceDiscoveries>);

fn fingerprints(names: &[impl AsRef<str>]) -> Vec<u64> {
    let mut all = Vec::from_iter(names.iter().map(|it| fingerprint(base_of(it.as_ref()))));
    all.sort_unstable();
    all.dedup();
    all.shrink_to_fit();
    all
}

impl TopicDiscoveries {
    /// Records the answer to a request for a list of persistent topics.
    pub(crate) fn listed(
        &mut self,
        account: &Account,
        (namespace, question): (&str, TopicListQuestion),
        names: &[impl AsRef<str>],
        now_ms: u64,
    ) {
        self.change(account, namespace, now_ms, |all| {
            let (before, topics) = (all.lists.remove(&question.pattern), fingerprints(names));
            all.listed -= before.as_ref().map_or(0, |(_, topics)| topics.len());
            let before = before.and_then(|(ms, topics)| (now_ms < ms + POLL_MS).then_some(topics));
            for key in topics.iter().filter(|_| question.is_known != Some(true)) {
                let is_new = match &before {
                    Some(before) => before.binary_search(key).is_err(),
                    // A client that got its list on an earlier connection has already subscribed
                    // to the topics in it, so all others are new.
                    None => question.is_known.is_some(),
                };
                if is_new {
                    let topic = all.topics.entry(*key).or_default();
                    if before.is_some() && !question.watches {
                        topic.shared_until = now_ms + SHARED_MS;
                    }
                    topic.sight(now_ms);
                } else if let Some(topic) = all.topics.get_mut(key)
                    && topic.shared_until > now_ms
                {
                    topic.sight(now_ms);
                }
            }
            if !question.watches {
                all.listed += topics.len();
                all.lists.insert(question.pattern, (now_ms, topics));
            }
        });
    }

    /// Records the new topics that a watcher is told about.
    pub(crate) fn told(
        &mut self,
        account: &Account,
        namespace: &str,
        new: &[impl AsRef<str>],
        now_ms: u64,
    ) {
        self.change(account, namespace, now_ms, |all| {
            for key in fingerprints(new) {
                all.topics.entry(key).or_default().sight(now_ms);
            }
        });
    }

    /// Returns whether the discovery of this topic may have led to a LOOKUP.
    pub(crate) fn looked_up(&mut self, name: &TopicName, now_ms: u64) -> bool {
        let topics = self.0.get_mut(name.namespace()).map(|it| &mut it.topics);
        let topic = topics.and_then(|it| it.get_mut(&fingerprint(base_of(name.as_str()))));
        // The client repeats its LOOKUP if the SUBSCRIBE fails, so each one extends the time.
        let awaited = topic.filter(|it| it.awaited_until > now_ms);
        awaited.map(|it| it.sight(now_ms)).is_some()
    }

    /// The memory needs no admission: the list's own reservation, or the watcher's, is larger.
    fn change(
        &mut self,
        account: &Account,
        namespace: &str,
        now_ms: u64,
        change: impl FnOnce(&mut NamespaceDiscoveries),
    ) {
        let owner = Owner::consumers_of(cost::tenant_of(namespace));
        let all = self.0.entry(namespace.to_owned());
        let all = all.or_insert_with(|| NamespaceDiscoveries {
            charge: account.charge(Kind::Consumers, owner, 0),
            ..NamespaceDiscoveries::default()
        });
        (all.topics).retain(|_, it| it.awaited_until.max(it.shared_until) > now_ms);
        change(all);
        let text = namespace.len() + all.listed * size_of::<u64>();
        let lists = all.lists.len().max(1) as u64 * LIST_BYTES;
        (all.charge).set(text as u64 + lists + all.topics.len() as u64 * cost::ITEM);
        if all.lists.is_empty() && all.topics.is_empty() {
            self.0.remove(namespace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_new_only_against_a_list_of_the_last_hour()
    -> Result<(), Box<dyn std::error::Error>> {
        let topic = TopicName::parse("persistent://t/n/new")?;
        let question = TopicListQuestion {
            pattern: 0,
            is_known: None,
            watches: false,
        };
        for (later_ms, is_new) in [(POLL_MS - 1, true), (POLL_MS, false)] {
            let (account, mut all) = (Account::default(), TopicDiscoveries::default());
            all.listed(&account, ("t/n", question), &["persistent://t/n/old"], 0);
            all.listed(&account, ("t/n", question), &[topic.as_str()], later_ms);
            assert_eq!(all.looked_up(&topic, later_ms), is_new);
        }
        Ok(())
    }
}
