//! Deferred acknowledgments: acks of compacted entries that the cursor cannot record yet. See
//! [`super::compacted`].
//!
//! Acks that arrive in order are applied immediately and never stored. Each other ack is stored as
//! an attribute of the subscription, so it is as durable as any acknowledgment.

use std::collections::BTreeMap;

use super::TopicLogView;
use crate::commit::{CommitLog, attributes};
use crate::compaction::intersect;
use vela_log::attributes::SubscriptionAttribute::DeferredAck;
use vela_log::{CursorId, Position, TopicState};

/// Maximum number of acknowledgments of compacted entries per subscription that wait until the
/// cursor can record them. Further acks are rejected, and their messages are redelivered.
pub(super) const DEFERRED_MAX: usize = 16_384;
/// Approximate memory, in bytes, of one acknowledgment of a compacted entry that waits until the
/// cursor can record it, with a short ack set.
const ENTRY_BYTES: usize = 96;

/// Acknowledgments of compacted entries that the cursor cannot record yet: for each such entry, its
/// unacknowledged messages.
#[derive(Default)]
pub(super) struct DeferredCompactedEntryAcks {
    /// The subscription's cursor, or `None` if the subscription is not durable.
    cursor: Option<CursorId>,
    saved: BTreeMap<Position, Vec<i64>>,
    /// The acknowledgments of compacted entries from the ACK command being handled, which are not
    /// stored yet.
    new: BTreeMap<Position, Vec<i64>>,
}

impl DeferredCompactedEntryAcks {
    pub(super) fn load(state: &TopicState, cursor: Option<CursorId>) -> Self {
        let saved = cursor.map(|it| state.attributes.subscription(it).deferred_acks.clone());
        DeferredCompactedEntryAcks {
            cursor,
            saved: saved.unwrap_or_default(),
            new: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.saved.is_empty() && self.new.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.saved.len() * ENTRY_BYTES
    }

    pub(super) fn get(&self, at: Position) -> Option<&[i64]> {
        self.new.get(&at).or(self.saved.get(&at)).map(Vec::as_slice)
    }

    /// Returns whether all messages of a compacted entry are covered by an acknowledgment that the
    /// cursor cannot record yet.
    pub(super) fn is_whole(&self, at: Position) -> bool {
        self.get(at)
            .is_some_and(|open| open.iter().all(|word| *word == 0))
    }

    /// Returns the positions after `at` that have an acknowledgment which the cursor cannot record
    /// yet, possibly with duplicates.
    pub(super) fn after(&self, at: Position) -> impl Iterator<Item = Position> {
        let all = self.saved.keys().chain(self.new.keys()).copied();
        all.filter(move |position| *position > at)
    }

    /// Records an acknowledgment that leaves the messages in `open` unacknowledged; an empty set leaves none.
    pub(super) fn add(&mut self, at: Position, open: &[i64]) {
        let mut set = self.get(at).unwrap_or_default().to_vec();
        intersect(&mut set, if open.is_empty() { &[0] } else { open });
        if self.get(at) != Some(&set) {
            self.new.insert(at, set);
        }
    }

    /// Stores the new acknowledgments that the cursor still cannot record. Returns `false` if some
    /// were dropped because of [`DEFERRED_MAX`].
    pub(super) fn save(&mut self, log: &mut TopicLogView<'_>) -> bool {
        let mut all = true;
        while let Some((at, open)) = self.new.pop_first() {
            // Allow one extra ack at the front, for part of the first unacknowledged batch:
            // completing that batch frees the other deferred acks.
            let first = self.saved.keys().next().is_none_or(|first| at < *first);
            let limit = DEFERRED_MAX + usize::from(first);
            if self.saved.len() < limit || self.saved.contains_key(&at) {
                self.store(log.commits, log.state, at, Some(open.clone()));
                self.saved.insert(at, open);
            } else {
                all = false;
            }
        }
        all
    }

    /// Drops the acknowledgments up to and including `through` that were waiting until the cursor
    /// could record them.
    pub(super) fn forget(
        &mut self,
        commits: &mut CommitLog,
        state: &mut TopicState,
        through: Position,
    ) {
        self.new.retain(|at, _| *at > through);
        while let Some(first) = self
            .saved
            .first_entry()
            .filter(|first| *first.key() <= through)
        {
            let (at, _) = first.remove_entry();
            self.store(commits, state, at, None);
        }
    }

    fn store(
        &self,
        commits: &mut CommitLog,
        state: &mut TopicState,
        at: Position,
        open: Option<Vec<i64>>,
    ) {
        if let Some(cursor) = self.cursor {
            attributes::set(commits, state, (cursor, DeferredAck((at, open))));
        }
    }
}
