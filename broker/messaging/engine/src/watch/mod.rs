//! Topic lists as clients see them: patterns, the hash of a list, and watchers of changes (PIP-145).

mod changes;
pub(crate) mod discovery;
mod expected;
mod index;
mod tally;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

pub(crate) use vela_topic_pattern::{TopicPattern, TopicPatternError};

pub use self::expected::SubscriberAnnouncement;
pub(crate) use self::index::TopicListWatcherIndex;
pub use self::tally::TopicSetDigest;
pub(crate) use self::watchers::TopicListWatcher;
pub use super::name::is_system_topic;
use crate::base::client::ClientSessionRef;

/// Maximum number of topic names that a core returns per page of a listing. The next page is
/// requested once these are filtered.
const PAGE_NAMES: usize = 4096;
/// Total size of topic names, in bytes, after which a listing page ends.
const PAGE_BYTES: usize = 256 << 10;

/// The sessions on this core that watch each topic or namespace name, with the watch ids that their
/// clients chose.
#[derive(Debug, Default)]
pub(crate) struct TopicOrNamespaceWatcherIndex(BTreeMap<String, BTreeSet<(ClientSessionRef, u64)>>);

impl TopicOrNamespaceWatcherIndex {
    /// Registers a session's watch of `name`. Returns `true` if the watch is new.
    pub(crate) fn add(&mut self, name: &str, session: ClientSessionRef, id: u64) -> bool {
        let followers = self.0.entry(name.to_owned()).or_default();
        followers.insert((session, id))
    }

    /// Removes a session's watch of `name`. Returns `true` if the watch existed.
    pub(crate) fn remove(&mut self, name: &str, session: ClientSessionRef, id: u64) -> bool {
        let followers = self.0.get_mut(name);
        let known = followers.is_some_and(|followers| followers.remove(&(session, id)));
        if self.0.get(name).is_some_and(BTreeSet::is_empty) {
            self.0.remove(name);
        }
        known
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Returns the watch of `name` that follows `last`, or the first one.
    fn after(
        &self,
        name: &str,
        last: Option<(ClientSessionRef, u64)>,
    ) -> Option<(ClientSessionRef, u64)> {
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        self.0
            .get(name)?
            .range((start, Bound::Unbounded))
            .next()
            .copied()
    }

    pub(crate) fn of(&self, name: &str) -> Vec<(ClientSessionRef, u64)> {
        self.0.get(name).into_iter().flatten().copied().collect()
    }
}

/// Returns whether a listing page with this many names and bytes is full, so that another page may
/// follow.
pub(crate) fn is_full_page(names: usize, bytes: usize) -> bool {
    names >= PAGE_NAMES || bytes >= PAGE_BYTES
}

/// The hash of a topic list: CRC-32C over the names in order, joined by commas, as hex digits of its little-endian
/// bytes. `names` must be sorted.
pub fn topics_hash<'a>(names: impl Iterator<Item = &'a Arc<str>>) -> String {
    let mut crc = 0;
    for (index, name) in names.enumerate() {
        if index > 0 {
            crc = crc32c::crc32c_append(crc, b",");
        }
        crc = crc32c::crc32c_append(crc, name.as_bytes());
    }
    format!("{:08x}", crc.swap_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(names: &[&str]) -> String {
        let names: Vec<Arc<str>> = names.iter().map(|name| Arc::from(*name)).collect();
        topics_hash(names.iter())
    }

    /// The expected hashes were produced by Apache Pulsar 5.0.1.
    #[test]
    fn lists_have_the_hashes_that_clients_know() {
        assert_eq!(hash(&[]), "00000000");
        assert_eq!(hash(&["persistent://public/default/a"]), "e4a876e3");
        assert_eq!(
            hash(&[
                "persistent://public/default/a",
                "persistent://public/default/b"
            ]),
            "c7559e98"
        );
    }

    #[test]
    fn system_topics_are_known_by_their_exact_names() {
        for name in [
            "__change_events",
            "__change_events-partition-3",
            "__transaction_log_7",
            "t-sub__transaction_pending_ack",
            "transaction_coordinator_assign-partition-0",
        ] {
            assert!(is_system_topic(name), "{name}");
        }
        for name in ["__foo", "a__change_events", "__change_events2", "t"] {
            assert!(!is_system_topic(name), "{name}");
        }
    }
}
