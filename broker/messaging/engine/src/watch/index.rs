//! The topic list watchers of one core: the namespaces that they watch, and their memory.

use std::sync::Arc;

use vela_base::invariant::subtract;
use vela_limiter::{Account, Kind, OutOfMemory};

use super::changes::TopicChangeQueue;
use super::discovery::PolledNamespaces;
use super::expected::ExpectedSubscribers;
use super::{TopicListWatcher, TopicOrNamespaceWatcherIndex, TopicPattern};
use crate::base::client::ClientSessionRef;
use crate::base::cost;

/// The topic list watchers of this core.
#[derive(Default)]
pub(crate) struct TopicListWatcherIndex {
    pub(crate) by_namespace: TopicOrNamespaceWatcherIndex,
    count: usize,
    pub(crate) changes: TopicChangeQueue,
    /// Sessions with topic list changes to send before the event loop iteration ends.
    pub(crate) dirty: Vec<ClientSessionRef>,
    pub(crate) expected: ExpectedSubscribers,
    pub(crate) polled: PolledNamespaces,
}

fn memory_of(watcher: &TopicListWatcher) -> u64 {
    (watcher.pattern().bytes() + watcher.namespace.len() + watcher.own_text()) as u64
        + watcher.weight() as u64 * cost::ITEM / 2
}

impl TopicListWatcherIndex {
    /// The number of watchers.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Registers a session's topic list watcher `id`, if there is memory for it. A client without a
    /// watcher polls, so producers and consumers need the memory more.
    pub(crate) fn add(
        &mut self,
        account: &Account,
        (session, id): (ClientSessionRef, u64),
        namespace: &str,
        pattern: TopicPattern,
    ) -> Result<TopicListWatcher, OutOfMemory> {
        let mut watcher = TopicListWatcher::new(namespace.to_owned(), pattern);
        let (owner, bytes) = (cost::owner_of(namespace), memory_of(&watcher));
        account.admit_optional(Kind::Watchers, owner, bytes)?;
        watcher.charge = account.charge(Kind::Watchers, owner, bytes);
        self.by_namespace.add(namespace, session, id);
        self.count += 1;
        Ok(watcher)
    }

    /// Queues the creation or deletion of a topic for the watchers of its namespace.
    pub(crate) fn topic_changed(
        &mut self,
        account: &Account,
        namespace: &str,
        name: &Arc<str>,
        created: bool,
    ) {
        if self.by_namespace.has(namespace) {
            self.changes.push(account, namespace, name, created);
        }
    }

    /// Returns the next watcher, with the topic that it must see and whether that was created.
    pub(crate) fn next_change(&mut self) -> Option<((ClientSessionRef, u64), Arc<str>, bool)> {
        self.changes.next(&self.by_namespace)
    }

    pub(crate) fn remove(
        &mut self,
        (session, id): (ClientSessionRef, u64),
        watcher: &TopicListWatcher,
    ) {
        self.by_namespace.remove(&watcher.namespace, session, id);
        subtract!(self.count, 1, "topic list watchers");
    }
}

impl TopicListWatcher {
    /// Applies `change`, and updates the memory that is charged for the watcher's names.
    pub(crate) fn change<R>(&mut self, change: impl FnOnce(&mut Self) -> R) -> R {
        let before = self.weight();
        let result = change(self);
        if self.weight() != before {
            self.charge.set_roughly(memory_of(self));
        }
        result
    }

    /// Sets the initial list, and checks that there was memory for it.
    pub(crate) fn admit_list(
        &mut self,
        account: &Account,
        names: impl Iterator<Item = Arc<str>>,
    ) -> Result<(), OutOfMemory> {
        self.begin(names);
        let (bytes, owner) = (memory_of(self), self.charge.owner());
        let more = bytes.saturating_sub(self.charge.bytes());
        account.admit_optional(Kind::Watchers, owner, more)?;
        self.charge.set(bytes);
        Ok(())
    }

    /// Checks that the watcher may stay after it has grown. Ending it costs the client its
    /// connection, so that is done only if watchers are a main cause of full memory.
    pub(crate) fn admit_growth(&self, account: &Account) -> Result<(), OutOfMemory> {
        if account.held(Kind::Watchers) <= account.headroom() / 4 {
            return Ok(());
        }
        account.admit(Kind::Watchers, self.charge.owner(), 0)
    }
}
