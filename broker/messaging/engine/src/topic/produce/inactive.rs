//! The producers that deduplication remembers and that are not connected, in the order in which they left.
//!
//! The order has to outlive the process. After a crash nobody is connected, and the producers that were are the ones
//! about to repeat their messages: they must be the last to be replaced. So a producer that has left gets the property
//! `left/NUMBER` of the topic, with its rank. Leaving itself writes nothing: ranks are stored with the next new name, or
//! by the periodic check. A producer without one counts as connected until the start.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf;
use vela_log::{SequenceId, TopicState};

use crate::commit::{Checkpointed, CommitLog};

const PROPERTY: &str = "left/";
/// The time within which a client reconnects, milliseconds.
const RECONNECT_MS: u64 = 60_000;

fn property(id: SequenceId) -> String {
    format!("{PROPERTY}{id}")
}

fn set_property(commits: &mut CommitLog, state: &mut Checkpointed, key: &str, value: &[u8]) {
    let state = state.change(&mut commits.checkpoint);
    commits.set_property(state, key, value);
}

fn stored_rank(state: &TopicState, id: SequenceId) -> Option<u64> {
    let mut value = state.properties.get(&property(id))?.as_slice();
    value.try_get_u64_le().ok()
}

/// Whether a name is that of the cluster with three or four numbers. No application starts again under such a one.
pub(super) fn is_generated(state: &TopicState, id: SequenceId, cluster: &str) -> bool {
    let numbers = state
        .sequences
        .name(id)
        .and_then(|it| it.strip_prefix(cluster)?.strip_prefix('-'));
    numbers.is_some_and(|it| {
        (3..=4).contains(&it.split('-').count())
            && it.split('-').all(|it| it.parse::<u64>().is_ok())
    })
}

#[derive(Default, Debug)]
pub(crate) struct InactiveProducers {
    /// The deadline of the periodic check, if it is set.
    pub(super) timer: Option<u64>,
    ranks: BTreeMap<SequenceId, u64>,
    /// By rank: since when each is known to be inactive, monotonic milliseconds.
    order: BTreeMap<u64, (u64, SequenceId)>,
    /// The ranks of those whose names the broker has generated.
    generated: BTreeSet<u64>,
    next_rank: u64,
    /// The ranks from here on are not in the log.
    unstored: u64,
}

impl InactiveProducers {
    /// Adds all producers of a topic that was loaded. Their timeouts begin anew, since none could connect meanwhile.
    pub(super) fn load(
        &mut self,
        commits: &mut CommitLog,
        state: &mut Checkpointed,
        cluster: &str,
        now_ms: u64,
    ) {
        let known = state.sequences.expiring();
        let mut known: Vec<_> = known.map(|id| (stored_rank(state, id), id)).collect();
        known.sort_unstable_by_key(|(rank, id)| (rank.is_none(), *rank, *id));
        for (rank, id) in known {
            self.next_rank = self.next_rank.max(rank.unwrap_or(0));
            self.put(id, is_generated(state, id, cluster), now_ms);
            if rank.is_some() {
                self.unstored = self.next_rank;
            }
        }
        // A release that knows no ranks leaves them behind when it forgets a producer.
        let ids = state
            .properties
            .keys()
            .filter_map(|key| key.strip_prefix(PROPERTY)?.parse().ok());
        let orphans: Vec<SequenceId> = ids.filter(|id| !self.ranks.contains_key(id)).collect();
        for id in orphans {
            set_property(commits, state, &property(id), &[]);
        }
    }

    /// A producer has left.
    pub(super) fn put(&mut self, id: SequenceId, is_generated: bool, now_ms: u64) {
        if let Some(before) = self.ranks.insert(id, self.next_rank) {
            self.order.remove(&before);
            self.generated.remove(&before);
        }
        self.order.insert(self.next_rank, (now_ms, id));
        self.generated
            .extend(is_generated.then_some(self.next_rank));
        self.next_rank = self.next_rank.saturating_add(1);
    }

    /// A producer is back, or forgotten.
    pub(super) fn take(
        &mut self,
        commits: &mut CommitLog,
        state: &mut Checkpointed,
        id: SequenceId,
    ) {
        if let Some(rank) = self.ranks.remove(&id) {
            self.order.remove(&rank);
            self.generated.remove(&rank);
            if rank < self.unstored {
                set_property(commits, state, &property(id), &[]);
            }
        }
    }

    /// Appends the ranks of the producers that have left since the last call.
    pub(crate) fn store(&mut self, commits: &mut CommitLog, state: &mut Checkpointed) {
        for (rank, (_, id)) in self.order.range(self.unstored..) {
            set_property(commits, state, &property(*id), &rank.to_le_bytes());
        }
        self.unstored = self.next_rank;
    }

    /// Since when each is inactive, by rank.
    pub(crate) fn times(&mut self) -> impl Iterator<Item = &mut u64> {
        self.order.values_mut().map(|(since, _)| since)
    }

    /// The one to forget for a new producer: the first with a generated name, or else the first.
    pub(super) fn expendable(&self, now_ms: u64) -> Option<SequenceId> {
        let generated = self
            .generated
            .first()
            .and_then(|rank| self.order.get(rank).copied());
        // Among many names of applications, one that has just left may be about to reconnect and repeat.
        let are_many = 10 * self.generated.len() >= self.order.len();
        generated
            .filter(|it| are_many || it.0 + RECONNECT_MS <= now_ms)
            .or(self.first())
            .map(|it| it.1)
    }

    /// Since when the producer that left first is inactive, and its number.
    pub(super) fn first(&self) -> Option<(u64, SequenceId)> {
        self.order.values().next().copied()
    }
}
