//! The topic list watchers of one core: the namespaces that they watch, and each tenant's share of
//! the watcher limits.

use vela_limiter::{Account, FixedShares, Kind};
use vela_proto::ServerError;

use super::discovery::PolledNamespaces;
use super::expected::ExpectedSubscribers;
use super::{
    MAX_ALL_WATCHERS, MAX_NAMES, TopicListWatcher, TopicOrNamespaceWatcherIndex, TopicPattern,
};
use crate::client::ClientSessionRef;
use crate::cost;
use crate::error_code;

/// The topic list watchers of this core.
#[derive(Debug, Default)]
pub(crate) struct TopicListWatcherIndex {
    pub(crate) by_namespace: TopicOrNamespaceWatcherIndex,
    count: FixedShares<MAX_ALL_WATCHERS>,
    /// Number of topic names that the watchers track, plus their unsent changes.
    names: FixedShares<MAX_NAMES>,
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
        self.count.total()
    }

    /// Registers a session's topic list watcher `id`, if the core's limits allow it.
    pub(crate) fn add(
        &mut self,
        account: &Account,
        (session, id): (ClientSessionRef, u64),
        namespace: &str,
        pattern: TopicPattern,
    ) -> Result<TopicListWatcher, (ServerError, String)> {
        let owner = cost::owner_of(namespace);
        if !self.count.allows(owner, 1) || !self.names.allows(owner, 1) {
            let (count, names) = (self.count(), self.names.total());
            let text = format!(
                "The broker has {count} topic list watchers with {names} topics on this core; the limits are {MAX_ALL_WATCHERS} watchers and {MAX_NAMES} topics"
            );
            return Err((error_code::TEMPORARY, text));
        }
        let mut watcher = TopicListWatcher::new(namespace.to_owned(), pattern);
        let bytes = memory_of(&watcher);
        // A client without a watcher polls, so consumers need the memory more.
        if !account.has_spare_room(bytes) {
            let text = "The broker is short of memory for topic list watchers (memoryLimit)";
            return Err((error_code::TEMPORARY, text.to_owned()));
        }
        watcher.charge = account.charge(Kind::Watchers, owner, bytes);
        self.by_namespace.add(namespace, session, id);
        self.count.take(owner, 1);
        Ok(watcher)
    }

    /// Applies `change` to a watcher, and updates the accounting of its tracked names.
    pub(crate) fn change<R>(
        &mut self,
        watcher: &mut TopicListWatcher,
        change: impl FnOnce(&mut TopicListWatcher) -> R,
    ) -> R {
        let (owner, before) = (watcher.charge.owner(), watcher.weight());
        let result = change(watcher);
        if watcher.weight() != before {
            self.names.take(owner, watcher.weight());
            self.names.give_back(owner, before);
            watcher.charge.set_roughly(memory_of(watcher));
        }
        result
    }

    /// Returns whether a watcher's tenant tracks more than its share of the core's limit on watched
    /// topic names.
    pub(crate) fn is_over_share(&self, watcher: &TopicListWatcher) -> bool {
        !self.names.allows(watcher.charge.owner(), 0)
    }

    pub(crate) fn remove(
        &mut self,
        (session, id): (ClientSessionRef, u64),
        watcher: &TopicListWatcher,
    ) {
        let owner = watcher.charge.owner();
        self.by_namespace.remove(&watcher.namespace, session, id);
        self.count.give_back(owner, 1);
        self.names.give_back(owner, watcher.weight());
    }
}
