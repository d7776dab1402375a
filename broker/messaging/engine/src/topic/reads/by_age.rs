//! Finds the expired prefix of a backlog, for TTLs, age-based backlog quotas and `expireMessages`.
//!
//! Publish times come from producers' clocks, so they need not increase, and a binary search could
//! mistake fresh messages for old ones. The search instead reads the entries in order and stops at
//! the first fresh one. Entries that the broker itself stored before the cutoff are skipped without
//! reading: they are old whatever their publish time, so a producer clock that runs ahead cannot
//! retain them. With `ttlFromDeliveryTime` those entries must be read too.

use vela_log::sorted::EntryLookupTarget;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::{PendingReadStatus, READS_PER_ROUND, publish_time};
use crate::subscription::content::delivery_time;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext};

/// Returns the last entry that is known from in-memory data to have been stored before `before_ms`.
/// The on-disk index of the sorted tables may know a later one.
pub(super) fn stored_before(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    before_ms: u64,
) -> Option<Position> {
    let (commits, now, ledgers) = (&mut *cx.commits, cx.now, &topic.state.ledgers);
    let closed = ledgers
        .ledgers()
        .take_while(|ledger| (1..before_ms).contains(&ledger.closed_ms))
        .last();
    // Record when the latest log block was known to be written: a shard without writes since the
    // broker started would have no such record.
    commits.write_times.note(commits.log.committed(), now.ms);
    let age_ms = now.wall_ms.saturating_sub(before_ms);
    let block = commits
        .write_times
        .written_before(now.ms.saturating_sub(age_ms));
    let written = block.and_then(|block| ledgers.written_through(block));
    Some(
        written
            .max(closed.map(|ledger| ledger.last()))?
            .min(topic.confirmed),
    )
}

/// The state of a search for backlog entries older than a cutoff time.
pub(crate) struct BacklogAgeSearchState {
    /// The cutoff: entries from before this time are old. In milliseconds since the Unix epoch.
    before_ms: u64,
    /// The backlog begins after this position.
    pub(crate) from: Position,
    /// Entries up to this position need not be read to know that they are older than the cutoff.
    known: Position,
    /// Entries up to here were found old by an earlier search, so they need not be read even with
    /// `ttlFromDeliveryTime`.
    resumed: Position,
    /// Whether the on-disk index of the sorted tables must still be consulted, because it may show
    /// that more entries are old without reading them.
    asks_index: bool,
    /// The last entry that was checked.
    at: Position,
    hint: SequentialReadHint,
    /// The backlog is older than the cutoff up to and including this entry.
    pub(crate) old: Option<Position>,
    /// When the first entry of the backlog was published, once it was read.
    pub(crate) first_ms: Option<u64>,
    /// Whether an entry that is old by its publish time has a delivery time after the cutoff.
    has_delayed: bool,
}

impl BacklogAgeSearchState {
    /// Searches for the entries after `from` that are from before `before_ms`.
    pub(crate) fn new(
        topic: &Topic,
        cx: &mut TopicContext<'_>,
        from: Position,
        before_ms: u64,
    ) -> Self {
        let ledgers = &topic.state.ledgers;
        let known = stored_before(topic, cx, before_ms).unwrap_or(from);
        BacklogAgeSearchState {
            before_ms,
            from,
            known,
            asks_index: ledgers.last_sorted() > Some(known.max(from)),
            at: from,
            resumed: from,
            hint: SequentialReadHint::default(),
            old: None,
            first_ms: None,
            has_delayed: false,
        }
    }

    /// Skips the entries up to `old`, which an earlier search has already found too old.
    pub(crate) fn resume(&mut self, old: Position) {
        self.known = self.known.max(old);
        self.resumed = old;
    }

    /// Records for the diagnosis whether delayed messages are known to be among the old entries
    /// that are about to be discarded.
    pub(crate) fn note_early_expiry(&self, topic: &mut Topic, cx: &TopicContext<'_>) {
        let waits = |old| {
            topic
                .subs
                .values(roles::durable)
                .any(|it| it.entries.delayed.waits_within(old))
        };
        if !cx.engine.settings.ttl_from_delivery_time
            && (self.has_delayed || self.old.is_some_and(waits))
        {
            topic.counters.expired_early_ms = Some(cx.now.wall_ms);
        }
    }

    /// Continues the search for backlog entries older than the cutoff.
    pub(crate) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> PendingReadStatus {
        let (id, ledgers) = (topic.state.id, &topic.state.ledgers);
        if self.asks_index {
            let stored = EntryLookupTarget::Stored(self.before_ms);
            let Some(piece) = cx.commits.log.find_piece(ledgers, id, stored) else {
                return PendingReadStatus::Waiting;
            };
            self.known = piece.map_or(self.known, |piece| self.known.max(piece.end.before()));
            self.asks_index = false;
        }
        for _ in 0..READS_PER_ROUND {
            let from_delivery = cx.engine.settings.ttl_from_delivery_time;
            let Some(at) = ledgers.next(self.at).filter(|at| *at <= topic.confirmed) else {
                return PendingReadStatus::Done;
            };
            let (published, due) = match cx.commits.log.read_entry(ledgers, id, at, &mut self.hint)
            {
                LogEntryReadResult::Entry(data) => (publish_time(&data), delivery_time(&data)),
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => (None, None),
                LogEntryReadResult::Miss => return PendingReadStatus::Waiting,
            };
            let is_known = at <= self.known;
            let published = match is_known {
                true => published.map(|time| time.min(self.before_ms)),
                false => published,
            };
            // Ignore the delivery time of a delayed message that all subscriptions have
            // acknowledged (cancelled), so that it does not hold back expiry.
            let due = due.filter(|_| {
                topic
                    .subs
                    .values(roles::with_backlog)
                    .any(|it| !it.acks(&topic.state).is_acked(at))
            });
            let (is_delayed, published) = (
                due >= Some(self.before_ms),
                published.max(due.filter(|_| from_delivery)),
            );
            if self.at == self.from {
                let time = published.unwrap_or(u64::MAX).min(cx.now.wall_ms);
                topic.residence.oldest = Some((at, time));
            }
            self.first_ms = self.first_ms.or(published);
            self.at = at.max(if from_delivery {
                self.resumed
            } else {
                self.known
            });
            match published {
                _ if is_delayed && from_delivery => return PendingReadStatus::Done,
                Some(time) if !is_known && time >= self.before_ms => {
                    return PendingReadStatus::Done;
                }
                // An entry whose time cannot be read is as old as the next one.
                None if !is_known => {}
                _ => (self.old, self.has_delayed) = (Some(self.at), self.has_delayed || is_delayed),
            }
        }
        topic.mark_dirty(cx.dirty);
        PendingReadStatus::Waiting
    }
}
