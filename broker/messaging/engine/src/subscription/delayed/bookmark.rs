//! Bookmarks: the point at which a subscription with many delayed entries resumes reading after it
//! had no consumers, after a restart, or after its shard moved.
//!
//! Acknowledgments only accumulate, so an old bookmark stays valid until a seek or a repair undoes
//! some. A durable subscription stores its bookmark as an attribute, logged after the
//! acknowledgments that the bookmark relies on.

use vela_log::attributes::{Bookmark, SubscriptionAttribute};
use vela_log::{Position, TopicState};

use super::super::Subscription;
use super::super::entries::Queue;
use super::DelayedDeliveryConfig;
use super::queue::DelayedEntryQueue;
use super::stretches::DelayedEntryRange;
use crate::commit::{CommitLog, attributes};

/// Maximum number of unacknowledged entries listed in a bookmark (the resume point for delayed
/// delivery). The bookmark ends before the first entry that does not fit.
const OPEN_MAX: usize = 4096;
/// Interval in milliseconds at which a bookmark (the resume point for delayed delivery) is updated,
/// if any entry was delayed or dispatched.
const RENEW_MS: u64 = 60_000;
/// Number of delayed or dispatched entries after which a bookmark (the resume point for delayed
/// delivery) is updated early. The in-memory limit on delayed entries applies if it is lower.
const RENEW_ENTRIES: usize = 16_384;

/// Builds a resume point for delayed delivery from the subscription's current state. Returns
/// `None` while an entry whose delivery time was lost to damage is due.
fn of(sub: &Subscription, queue: &DelayedEntryQueue, state: &TopicState) -> Option<Bookmark> {
    let acks = sub.acks(state);
    let from = queue
        .least_key(|at| acks.is_acked(at))
        .filter(|key| key.0 > 0)?;
    // Sent entries are found again by their time, but later than the listed ones of their key.
    let in_flight = || {
        sub.entries.held().entries_from(Position::EARLIEST)
            + sub.entries.queued_from(Position::EARLIEST)
    };
    let lists_sent = sub.entries.keys().is_some() && in_flight() <= OPEN_MAX;
    let mut open = Vec::new();
    let mut list = |rising: &mut dyn Iterator<Item = Position>| {
        let read = rising.take_while(|at| *at <= sub.read);
        open.extend(
            read.filter(|at| lists_sent || !queue.sent.entries().contains_key(at))
                .take(OPEN_MAX + 1),
        );
    };
    list(&mut sub.entries.held().positions());
    for queue in [Queue::Returned, Queue::Parked, Queue::Unselected] {
        list(&mut sub.entries.queued(queue));
    }
    if let Some(chunks) = sub.entries.chunks() {
        list(&mut chunks.through(sub.read));
    }
    if let Some((transactions, cursor)) = state.transactions.as_ref().zip(sub.reserver) {
        list(&mut transactions.participant.reserved_entries(cursor));
    }
    open.extend(sub.selection.iter().flat_map(|it| it.rejected()));
    open.sort();
    open.dedup();
    let read = open.get(OPEN_MAX).map_or(sub.read, |at| at.before());
    open.truncate(OPEN_MAX);
    Some(Bookmark { read, from, open })
}

/// Returns the approximate memory of a bookmark in bytes, including its stored copy.
pub(super) fn memory(bookmark: &Bookmark) -> usize {
    2 * (size_of::<Bookmark>() + size_of_val(&*bookmark.open))
}

/// Counts the entries delayed or dispatched since the bookmark (the resume point for delayed
/// delivery) was last updated. After a crash, about that many entries are read again.
#[derive(Default)]
pub(super) struct DelayedCheckpointTracker {
    entries: usize,
    /// When the resume point for delayed delivery (the bookmark) was last updated, in monotonic
    /// milliseconds.
    at_ms: u64,
}

impl DelayedCheckpointTracker {
    /// Counts an entry that was delayed or dispatched.
    pub(super) fn note(&mut self) {
        self.entries += 1;
    }

    /// Returns whether the bookmark (the resume point for delayed delivery) should be updated now,
    /// and resets the entry count if so.
    pub(super) fn is_due(&mut self, rule: &DelayedDeliveryConfig, now_ms: u64) -> bool {
        let is_old = self.entries > 0 && now_ms >= self.at_ms + RENEW_MS;
        let is_due = is_old || self.entries > rule.limit.min(RENEW_ENTRIES);
        if is_due {
            (self.entries, self.at_ms) = (0, now_ms);
        }
        is_due
    }
}

/// Loads a subscription's stored bookmark (its resume point for delayed delivery).
pub(crate) fn load(sub: &mut Subscription, state: &TopicState) {
    let stored = |cursor| state.attributes.subscription(cursor).bookmark.clone();
    sub.entries.delayed.bookmark = sub.cursor.and_then(stored).map(Box::new);
}

/// Updates a subscription's bookmark (its resume point for delayed delivery). A subscription with
/// few delayed entries has none.
pub(crate) fn renew(sub: &mut Subscription, commits: &mut CommitLog, state: &mut TopicState) {
    let Some(queue) = sub.entries.delayed.queue().filter(|queue| queue.is_large()) else {
        return forget(sub, commits, state);
    };
    let old = sub.entries.delayed.bookmark.as_deref();
    let is_better = |new: &Bookmark| old.is_none_or(|old| old.read <= new.read && old != new);
    let Some(new) = of(sub, queue, state).filter(is_better) else {
        return;
    };
    if let Some(cursor) = sub.cursor
        && commits.refusal().is_none()
    {
        let stored = SubscriptionAttribute::Bookmark(Some(new.clone()));
        attributes::set(commits, state, (cursor, stored));
    }
    sub.entries.delayed.bookmark = Some(Box::new(new));
}

/// Deletes a subscription's bookmark (its resume point for delayed delivery). Must be called before
/// logging the record that resets the cursor.
pub(crate) fn forget(sub: &mut Subscription, commits: &mut CommitLog, state: &mut TopicState) {
    if sub.entries.delayed.bookmark.take().is_some()
        && let Some(cursor) = sub.cursor
    {
        attributes::set(
            commits,
            state,
            (cursor, SubscriptionAttribute::Bookmark(None)),
        );
    }
}

/// Moves a rewound subscription forward to its bookmark (its resume point for delayed delivery), if
/// the subscription type supports delayed delivery.
pub(crate) fn resume(sub: &mut Subscription, state: &TopicState) {
    let acks = sub.acks(state);
    if let Some(bookmark) = &sub.entries.delayed.bookmark
        && sub.dispatcher.tracks_pending()
        && let Some(first) = acks.next_unacked(&state.ledgers, sub.read)
        && first <= bookmark.read
    {
        let is_open =
            |at: &Position| *at >= first && !acks.is_acked(*at) && !sub.is_reserved(state, *at);
        let open: Vec<_> = bookmark.open.iter().copied().filter(is_open).collect();
        let (last, from) = (bookmark.read, bookmark.from);
        sub.read_past(last);
        open.into_iter().for_each(|at| sub.entries.give_back(at));
        let queue = &mut sub.entries.delayed.active.get_or_insert_default().queue;
        queue.far.insert(DelayedEntryRange { first, last, from });
    }
}
