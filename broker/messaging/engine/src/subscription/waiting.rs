//! Counts how many backlog entries wait for their delivery time, and how many wait for a consumer.
//!
//! An unacknowledged entry up to the read position is pending at a consumer, reserved by a
//! transaction, queued, or delayed. The number of delayed entries is found by subtraction: most of
//! them are not in memory, so a counter could not track the acknowledgments, expirations and trims
//! that remove them.

use vela_log::{Position, TopicState};

use super::Subscription;
use super::entries::EntryState;

/// Counts of the entries that a subscription has read but that are not pending at any consumer.
#[derive(Copy, Clone, Default, Debug)]
pub(crate) struct UndeliveredEntryCounts {
    /// Entries that wait for their delivery time.
    pub(crate) delayed: u64,
    /// Entries that wait for a consumer: redeliveries, due delayed entries, and entries that the
    /// dispatcher keeps for a particular consumer.
    pub(crate) queued: u64,
    /// The queued entries that wait because they match no connected consumer's selector.
    pub(crate) unselected: u64,
}

impl UndeliveredEntryCounts {
    pub(crate) fn of(sub: &Subscription, state: &TopicState) -> Self {
        let acks = sub.acks(state);
        // The queues keep entries that have expired or were trimmed until dispatch reaches them.
        let Some(first) = acks.next_unacked(&state.ledgers, acks.mark_delete()) else {
            return UndeliveredEntryCounts::default();
        };
        let (queued, passed) = (sub.entries.queued_from(first), first.before());
        let unselected = sub.entries.unselected();
        let unwanted = unselected.filter(|it| it.heads(passed, |_| true).is_none());
        let mut delayed = 0;
        if !sub.entries.delayed.is_empty() {
            let others = queued
                + sub.entries.held().entries_from(first)
                + reserved(sub, state)
                + gathered(sub, state)
                - held_and_queued(sub, first);
            let read = acks.backlog(&state.ledgers, sub.read);
            delayed = read.saturating_sub(others as u64);
        }
        UndeliveredEntryCounts {
            delayed,
            queued: queued as u64,
            unselected: unwanted.map_or(0, |it| it.entries().len_after(passed) as u64),
        }
    }
}

/// Counts the unacknowledged chunks up to the read position that only follow their last chunks.
fn gathered(sub: &Subscription, state: &TopicState) -> usize {
    let chunks = sub.entries.chunks().into_iter();
    let read = chunks.flat_map(|it| it.through(sub.read));
    read.filter(|at| sub.state_of(state, *at) == EntryState::Gathered)
        .count()
}

/// Counts the batches at or after `first` that are partly pending at a consumer and partly queued.
fn held_and_queued(sub: &Subscription, first: Position) -> usize {
    let split = sub
        .entries
        .excerpts()
        .into_iter()
        .flat_map(|it| it.entries());
    let held = split.filter(|at| *at >= first && sub.entries.held().get(*at).is_some());
    held.filter(|at| sub.entries.queue_of(*at).is_some())
        .count()
}

/// Counts the unacknowledged entries up to the read position that open transactions have fully
/// acknowledged (reserved) and that are not in flight.
fn reserved(sub: &Subscription, state: &TopicState) -> usize {
    let Some((transactions, cursor)) = state.transactions.as_ref().zip(sub.reserver) else {
        return 0;
    };
    let entries = transactions.participant.reserved_entries(cursor);
    entries
        .take_while(|at| *at <= sub.read)
        .filter(|at| sub.state_of(state, *at) == EntryState::Reserved)
        .count()
}
