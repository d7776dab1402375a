//! Counts how many backlog entries wait for their delivery time, and how many wait for a consumer.
//!
//! An unacknowledged entry up to the read position is pending at a consumer, reserved by a
//! transaction, queued, or delayed. The number of delayed entries is found by subtraction: most of
//! them are not in memory, so a counter could not track the acknowledgments, expirations and trims
//! that remove them.

use vela_log::{Position, TopicState};

use super::Subscription;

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
        let replay = sub.replay.len() - sub.replay.range(..first).count();
        let (selected, is_wanted) = sub
            .selection
            .as_ref()
            .map_or((0, false), |it| it.backlog(first.before()));
        let queued =
            replay + selected + sub.delayed.due_from(first) + sub.dispatcher.aside_from(first);
        let mut delayed = 0;
        if !sub.delayed.is_empty() {
            let others = queued + sub.pending_acks.entries_from(first) + reserved(sub, state)
                - held_and_queued(sub, first);
            let read = acks.backlog(&state.ledgers, sub.read);
            delayed = read.saturating_sub(others as u64);
        }
        UndeliveredEntryCounts {
            delayed,
            queued: queued as u64,
            unselected: if is_wanted { 0 } else { selected as u64 },
        }
    }
}

/// Counts the batches at or after `first` that are partly pending at a consumer and partly queued.
fn held_and_queued(sub: &Subscription, first: Position) -> usize {
    sub.selection.as_ref().map_or(0, |selection| {
        let queued = selection
            .excerpted_entries()
            .filter(|at| selection.is_queued(*at) || sub.replay.contains(at));
        queued
            .filter(|at| *at >= first && sub.pending_acks.get(*at).is_some())
            .count()
    })
}

/// Counts the unacknowledged entries up to the read position that open transactions have fully
/// acknowledged (reserved) and that are not in flight.
fn reserved(sub: &Subscription, state: &TopicState) -> usize {
    let Some((transactions, cursor)) = state.transactions.as_ref().zip(sub.reserver) else {
        return 0;
    };
    let acks = sub.acks(state);
    let counts = |at: &Position| {
        !acks.is_acked(*at) && sub.is_reserved(state, *at) && !sub.is_in_flight(*at)
    };
    let entries = transactions.participant.reserved_entries(cursor);
    entries
        .take_while(|at| *at <= sub.read)
        .filter(counts)
        .count()
}
