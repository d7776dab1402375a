//! One topic list watcher: its topic names, and the changes that its client has not been sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_limiter::Charge;

use super::{TopicPattern, TopicPatternError, topics_hash};
use crate::name::base_of;

/// Maximum size of the topic names in one update, in bytes. Larger changes are split into several
/// updates.
const UPDATE_BYTES: usize = 1 << 20;
/// After sending an update, a topic list watcher pauses for one millisecond per this many topic
/// names, multiplied by the number of watchers on the core. Each update hashes the whole list, so
/// long lists that change often could otherwise monopolize the core.
const NAMES_PER_MS: usize = 500;

/// The content of a WATCH_TOPIC_UPDATE.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct TopicListUpdate {
    pub(crate) new: Vec<String>,
    pub(crate) deleted: Vec<String>,
    pub(crate) hash: String,
}

/// A topic list watcher, created by a session's WATCH_TOPIC_LIST command.
#[derive(Debug)]
pub(crate) struct TopicListWatcher {
    pub(crate) namespace: String,
    pattern: TopicPattern,
    /// The last topic name tested against the pattern, and the result. This is cached because the
    /// topic's other partitions are likely to follow.
    last_tried: Option<(Arc<str>, bool)>,
    names: BTreeSet<Arc<str>>,
    /// The created (`true`) and deleted topics that the client has not been told about yet.
    unsent: BTreeMap<Arc<str>, bool>,
    /// Topic creations and deletions that arrived before the initial topic list. `None` once that
    /// list is complete.
    early: Option<Vec<(Arc<str>, bool)>>,
    /// The earliest time at which the next topic list update may be sent, in monotonic
    /// milliseconds.
    rests_until: u64,
    /// The number of names in the initial list, and their mean length.
    initial: (usize, usize),
    /// The memory of the watcher's pattern and names, charged to the tenant of its namespace.
    pub(super) charge: Charge,
}

impl TopicListWatcher {
    pub(crate) fn new(namespace: String, pattern: TopicPattern) -> Self {
        TopicListWatcher {
            namespace,
            pattern,
            last_tried: None,
            names: BTreeSet::new(),
            unsent: BTreeMap::new(),
            early: Some(Vec::new()),
            rests_until: 0,
            initial: (0, 0),
            charge: Charge::default(),
        }
    }

    pub(crate) fn pattern(&self) -> &TopicPattern {
        &self.pattern
    }

    /// Returns the number of topic names that the watcher holds in memory, including duplicates.
    pub(crate) fn weight(&self) -> usize {
        self.names.len() + self.unsent.len() + self.early.as_ref().map_or(0, Vec::len)
    }

    /// Returns the approximate bytes of the topic names that the watcher owns. Names of topics
    /// created later are shared with other watchers.
    pub(super) fn own_text(&self) -> usize {
        self.initial.0.min(self.names.len()) * self.initial.1
    }

    /// Records that a topic of the namespace was created or deleted. Returns `true` if there are
    /// changes to send. After an error, the watcher's list may be incomplete.
    pub(crate) fn changed(
        &mut self,
        name: &Arc<str>,
        created: bool,
    ) -> Result<bool, TopicPatternError> {
        let matches = match &self.last_tried {
            Some((last, matches)) if base_of(last) == base_of(name) => *matches,
            _ => self.pattern.matches(name)?,
        };
        self.last_tried = Some((Arc::clone(name), matches));
        if !matches {
            return Ok(false);
        }
        if let Some(early) = &mut self.early {
            early.push((Arc::clone(name), created));
            return Ok(false);
        }
        let news = if created {
            self.names.insert(Arc::clone(name))
        } else {
            self.names.remove(name)
        };
        if news && self.unsent.remove(name).is_none() {
            self.unsent.insert(Arc::clone(name), created);
        }
        Ok(!self.unsent.is_empty())
    }

    /// Sets the initial list: the matching topics at the time of the request.
    pub(crate) fn begin(&mut self, all: impl Iterator<Item = Arc<str>>) {
        self.names = all.collect();
        let bytes: usize = self.names.iter().map(|name| name.len()).sum();
        self.initial = (self.names.len(), bytes / self.names.len().max(1));
        for (name, created) in self.early.take().unwrap_or_default() {
            if created {
                self.names.insert(name);
            } else {
                self.names.remove(&name);
            }
        }
    }

    /// Returns all matching topic names and their hash, and discards the unsent changes that this
    /// snapshot covers.
    pub(crate) fn snapshot(&mut self) -> (Vec<String>, String) {
        self.unsent.clear();
        let names = self.names.iter().map(|name| name.to_string()).collect();
        (names, topics_hash(self.names.iter()))
    }

    /// Returns the new topics that the client has not been told about.
    pub(crate) fn untold(&self) -> Vec<Arc<str>> {
        let created = self.unsent.iter().filter(|(_, created)| **created);
        created.map(|(name, _)| Arc::clone(name)).collect()
    }

    /// When the next update may be sent, in monotonic milliseconds. `None` if there are no changes.
    pub(crate) fn due(&self) -> Option<u64> {
        (!self.unsent.is_empty()).then_some(self.rests_until)
    }

    /// Takes the next update, of at most about 1 MiB. The pause after it grows with `watchers`, the
    /// number of watchers on this core, so that all of them together use no more CPU time than a
    /// single watcher.
    pub(crate) fn take_update(&mut self, now_ms: u64, watchers: usize) -> Option<TopicListUpdate> {
        if self.unsent.is_empty() || self.rests_until > now_ms {
            return None;
        }
        let mut update = TopicListUpdate {
            new: Vec::new(),
            deleted: Vec::new(),
            hash: topics_hash(self.names.iter()),
        };
        let mut bytes = 0;
        while bytes < UPDATE_BYTES
            && let Some((name, created)) = self.unsent.pop_first()
        {
            bytes += name.len();
            let names = if created {
                &mut update.new
            } else {
                &mut update.deleted
            };
            names.push(name.to_string());
        }
        if self.unsent.is_empty() {
            let names = self.names.len().saturating_mul(watchers.max(1));
            self.rests_until = now_ms + (names / NAMES_PER_MS) as u64;
        }
        Some(update)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn name(local: &str) -> Arc<str> {
        Arc::from(format!("persistent://t/n/{local}"))
    }

    fn watcher(names: &[&str]) -> TopicListWatcher {
        let pattern = TopicPattern::parse("persistent://t/n/a.*").unwrap();
        let mut watcher = TopicListWatcher::new("t/n".into(), pattern);
        let names = names.iter().map(|local| name(local));
        let meant: Vec<_> = names
            .filter(|name| watcher.pattern().matches(name).unwrap())
            .collect();
        watcher.begin(meant.into_iter());
        watcher
    }

    #[test]
    fn only_what_the_pattern_means_is_told_and_only_once() {
        let mut watcher = watcher(&["a1", "b1"]);
        let one = topics_hash([name("a1")].iter());
        assert_eq!(watcher.snapshot(), (vec![name("a1").to_string()], one));
        assert!(!watcher.changed(&name("b2"), true).unwrap());
        assert!(
            !watcher.changed(&name("a1"), true).unwrap(),
            "it is there already"
        );
        assert!(
            !watcher.changed(&name("a9"), false).unwrap(),
            "it was never there"
        );
        assert!(watcher.changed(&name("a2"), true).unwrap());
        assert!(watcher.changed(&name("a1"), false).unwrap());
        let update = watcher.take_update(0, 1).unwrap();
        assert_eq!(update.new, [name("a2").to_string()]);
        assert_eq!(update.deleted, [name("a1").to_string()]);
        assert_eq!(update.hash, topics_hash([name("a2")].iter()));
        assert_eq!(watcher.take_update(0, 1), None);
    }

    #[test]
    fn what_comes_and_goes_between_two_updates_is_not_told() {
        let mut watcher = watcher(&["a1"]);
        assert!(watcher.changed(&name("a2"), true).unwrap());
        assert!(!watcher.changed(&name("a2"), false).unwrap());
        assert!(watcher.changed(&name("a1"), false).unwrap());
        assert!(!watcher.changed(&name("a1"), true).unwrap());
        assert_eq!(watcher.take_update(0, 1), None);
        assert_eq!(watcher.weight(), 1);
    }

    #[test]
    fn changes_before_the_list_is_whole_are_applied_to_it() {
        let pattern = TopicPattern::parse("t/n/a.*").unwrap();
        let mut watcher = TopicListWatcher::new("t/n".into(), pattern);
        watcher.changed(&name("a3"), true).unwrap();
        watcher.changed(&name("a1"), false).unwrap();
        watcher.changed(&name("b"), true).unwrap();
        assert_eq!(watcher.weight(), 2);
        watcher.begin([name("a1"), name("a2")].into_iter());
        let (names, _) = watcher.snapshot();
        assert_eq!(names, [name("a2").to_string(), name("a3").to_string()]);
        assert_eq!(watcher.take_update(0, 1), None);
    }

    #[test]
    fn large_changes_come_in_parts_and_long_lists_rest_between_updates() {
        let mut watcher = watcher(&[]);
        let long = "x".repeat(1000);
        for n in 0..3000 {
            watcher
                .changed(&name(&format!("a{long}{n:04}")), true)
                .unwrap();
        }
        let mut told = 0;
        let mut parts = 0;
        while let Some(update) = watcher.take_update(10, 1) {
            told += update.new.len();
            parts += 1;
        }
        assert_eq!((told, parts), (3000, 3));
        watcher.changed(&name("a"), true).unwrap();
        assert_eq!(watcher.due(), Some(16));
        assert_eq!(watcher.take_update(15, 1), None);
        assert!(watcher.take_update(16, 1).is_some());
        assert_eq!(watcher.due(), None);
    }

    /// Without the shared pause, 256 watchers of one long list would hash it 256 times as often as
    /// a single watcher.
    #[test]
    fn watchers_rest_for_each_other() {
        let mut watcher = watcher(&[]);
        for n in 0..3000 {
            watcher.changed(&name(&format!("a{n}")), true).unwrap();
        }
        assert!(watcher.take_update(10, 256).is_some());
        watcher.changed(&name("a"), true).unwrap();
        assert_eq!(watcher.due(), Some(10 + 3000 * 256 / 500));
    }
}
