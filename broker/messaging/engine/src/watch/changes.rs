//! Created and deleted topics that have not been shown to every watcher of their namespace yet.
//!
//! Only memory limits the number of watchers, so one change may need several event loop iterations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use vela_limiter::{Account, Charge, Kind};

use super::TopicOrNamespaceWatcherIndex;
use crate::base::client::ClientSessionRef;
use crate::base::cost;

struct TopicChange {
    name: Arc<str>,
    created: bool,
    /// The last watcher that has seen the change.
    last: Option<(ClientSessionRef, u64)>,
    /// A tenant whose changes pile up runs out of memory for new topics.
    _charge: Charge,
}

/// The changes of each namespace, in order. Namespaces take turns, one watcher at a time.
#[derive(Default)]
pub(crate) struct TopicChangeQueue {
    by_namespace: BTreeMap<Arc<str>, VecDeque<TopicChange>>,
    /// The keys of `by_namespace`.
    turns: VecDeque<Arc<str>>,
}

impl TopicChangeQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(super) fn push(
        &mut self,
        account: &Account,
        namespace: &str,
        name: &Arc<str>,
        created: bool,
    ) {
        let bytes = 2 * cost::ITEM + name.len() as u64;
        let change = TopicChange {
            name: Arc::clone(name),
            created,
            last: None,
            _charge: account.charge(Kind::Watchers, cost::owner_of(namespace), bytes),
        };
        if let Some(changes) = self.by_namespace.get_mut(namespace) {
            return changes.push_back(change);
        }
        let namespace = Arc::<str>::from(namespace);
        self.turns.push_back(Arc::clone(&namespace));
        self.by_namespace
            .insert(namespace, VecDeque::from([change]));
    }

    /// Returns the next watcher, with the topic that it must see and whether that was created.
    pub(super) fn next(
        &mut self,
        watchers: &TopicOrNamespaceWatcherIndex,
    ) -> Option<((ClientSessionRef, u64), Arc<str>, bool)> {
        while let Some(namespace) = self.turns.pop_front() {
            let changes = self.by_namespace.get_mut(&namespace)?;
            while let Some(change) = changes.front_mut() {
                change.last = watchers.after(&namespace, change.last);
                if let Some(watcher) = change.last {
                    self.turns.push_back(namespace);
                    return Some((watcher, Arc::clone(&change.name), change.created));
                }
                changes.pop_front();
            }
            self.by_namespace.remove(&namespace);
        }
        None
    }
}
