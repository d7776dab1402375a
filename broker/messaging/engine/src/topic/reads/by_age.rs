//! The start of a backlog that is too old, for TTLs, quotas by age and `expireMessages`.
//!
//! Publish times come from producers' clocks, so they need not rise and a binary search would take fresh messages for
//! old ones. The search reads the entries in order instead, and stops at the first fresh one. It passes without
//! reading those that the broker itself stored before the time: they are old whatever they say, so a clock that is
//! ahead keeps nothing either. With `ttlFromDeliveryTime` it has to read those too.

use vela_log::sorted::Target;
use vela_log::{Position, Read, ReadHint};

use super::{Progress, READS_PER_ROUND, publish_time};
use crate::subscription::content::delivery_time;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext};

/// The last entry of which memory tells that the broker had stored it before a time. The index of the sorted entries may know of a
/// later one.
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
    // A shard that was not written to since the start has no sample otherwise.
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

/// A running search.
pub(crate) struct AgeSearch {
    /// Entries from before this time are old; milliseconds since the Unix epoch.
    before_ms: u64,
    /// The backlog begins after this position.
    pub(crate) from: Position,
    /// Entries up to here need not be read to know that they are old.
    known: Position,
    /// The same with `ttlFromDeliveryTime`.
    resumed: Position,
    /// The index of the sorted entries may know of later ones.
    asks_index: bool,
    /// The last entry that was checked.
    at: Position,
    hint: ReadHint,
    /// The backlog is old up to and including this entry.
    pub(crate) old: Option<Position>,
    /// When the first entry of the backlog was published, once it was read.
    pub(crate) first_ms: Option<u64>,
    /// An old entry is not old by its delivery time.
    has_delayed: bool,
}

impl AgeSearch {
    /// Searches for the entries after `from` that are from before `before_ms`.
    pub(crate) fn new(
        topic: &Topic,
        cx: &mut TopicContext<'_>,
        from: Position,
        before_ms: u64,
    ) -> Self {
        let ledgers = &topic.state.ledgers;
        let known = stored_before(topic, cx, before_ms).unwrap_or(from);
        AgeSearch {
            before_ms,
            from,
            known,
            asks_index: ledgers.last_sorted() > Some(known.max(from)),
            at: from,
            resumed: from,
            hint: ReadHint::default(),
            old: None,
            first_ms: None,
            has_delayed: false,
        }
    }

    /// An earlier search has found the entries up to `old` to be too old.
    pub(crate) fn resume(&mut self, old: Position) {
        self.known = self.known.max(old);
        self.resumed = old;
    }

    /// The old entries are about to be discarded. Notes for diagnoses if delayed messages are known to be among them.
    pub(crate) fn note_early_expiry(&self, topic: &mut Topic, cx: &TopicContext<'_>) {
        let waits = |old| {
            topic
                .subs
                .values(roles::durable)
                .any(|it| it.delayed.waits_within(old))
        };
        if !cx.engine.settings.ttl_from_delivery_time
            && (self.has_delayed || self.old.is_some_and(waits))
        {
            topic.counters.expired_early_ms = Some(cx.now.wall_ms);
        }
    }

    /// Continues the search.
    pub(crate) fn poll(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) -> Progress {
        let (id, ledgers) = (topic.state.id, &topic.state.ledgers);
        if self.asks_index {
            let stored = Target::Stored(self.before_ms);
            let Some(piece) = cx.commits.log.find_piece(ledgers, id, stored) else {
                return Progress::Waiting;
            };
            self.known = piece.map_or(self.known, |piece| self.known.max(piece.end.before()));
            self.asks_index = false;
        }
        for _ in 0..READS_PER_ROUND {
            let from_delivery = cx.engine.settings.ttl_from_delivery_time;
            let Some(at) = ledgers.next(self.at).filter(|at| *at <= topic.confirmed) else {
                return Progress::Done;
            };
            let (published, due) = match cx.commits.log.read_entry(ledgers, id, at, &mut self.hint)
            {
                Read::Entry(data) => (publish_time(&data), delivery_time(&data)),
                Read::Gone | Read::Corrupt => (None, None),
                Read::Miss => return Progress::Waiting,
            };
            let is_known = at <= self.known;
            let published = match is_known {
                true => published.map(|time| time.min(self.before_ms)),
                false => published,
            };
            // A cancelled job keeps nothing from expiring.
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
                _ if is_delayed && from_delivery => return Progress::Done,
                Some(time) if !is_known && time >= self.before_ms => return Progress::Done,
                // An entry whose time cannot be read is as old as the next one.
                None if !is_known => {}
                _ => (self.old, self.has_delayed) = (Some(self.at), self.has_delayed || is_delayed),
            }
        }
        topic.mark_dirty(cx.dirty);
        Progress::Waiting
    }
}
