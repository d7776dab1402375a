//! Counts the delayed entries of a backlog by delivery time. This needs no consumer and changes no
//! state.
//!
//! The first rows of the sorted tables' delivery-time indexes (schedules) are checked against the
//! cursor, and the remaining rows are only counted. Entries that no such index covers are read.

use vela_log::sorted::{DelayIndexLookup, DeliveryTimeKey};
use vela_log::{AckState, LogEntryRead, Position, SequentialReadHint, ShardLog, TopicState};

use super::READS_PER_ROUND;
use crate::admin::{AdminResponse, DelayedEntrySummary, ScheduledEntry};
use crate::keys::SubscriptionKey;
use crate::subscription::content::delivery_time;
use crate::topic::{Topic, TopicContext};

/// Maximum number of time boundaries in one request to count delayed entries, and of entries listed
/// in its response.
const LISTED_MAX: usize = 100;
/// Maximum number of batches of delivery-time index rows that are checked against the cursor.
const BATCHES_MAX: usize = 32;
/// Maximum duration of a request to count delayed entries, in milliseconds. It then returns a
/// partial count.
const READ_MS: u64 = 3000;

/// The partial result of counting delayed entries.
struct DelayedEntryTally {
    /// Entries with an earlier delivery time are already due and are not counted.
    from_ms: u64,
    bounds_ms: Vec<u64>,
    listed: usize,
    found: DelayedEntrySummary,
}

impl DelayedEntryTally {
    /// Counts an unacknowledged entry, unless it is due or aborted.
    fn add(&mut self, state: &TopicState, deliver_at_ms: u64, position: Position) {
        let transactions = state.transactions.as_ref();
        if deliver_at_ms < self.from_ms
            || transactions.is_some_and(|it| it.participant.is_aborted(position))
        {
            return;
        }
        self.count(deliver_at_ms, 1);
        let entry = ScheduledEntry {
            deliver_at_ms,
            position,
        };
        let next = &mut self.found.next;
        next.insert(next.partition_point(|it| *it < entry), entry);
        next.truncate(self.listed);
    }

    fn count(&mut self, at_ms: u64, entries: u64) {
        let period = self.bounds_ms.partition_point(|bound| *bound <= at_ms);
        if let Some(count) = self.found.counts.get_mut(period) {
            *count += entries;
        }
    }
}

#[derive(Copy, Clone)]
enum LookAheadStage {
    /// Reading rows of the delivery-time indexes from this key on, in at most this many more
    /// batches.
    Rows(DeliveryTimeKey, usize),
    /// Counting rows of the delivery-time indexes from this time on. Also holds the previous time
    /// boundary and its count, if any.
    Counts(u64, Option<(u64, u64)>),
    Scan,
    Done,
}

/// The state of a request that counts a subscription's delayed entries.
pub(crate) struct DelayedLookAhead {
    subscription: SubscriptionKey,
    tally: DelayedEntryTally,
    stage: LookAheadStage,
    /// The delivery time of the last row read from a delivery-time index, and the number of rows
    /// read with that time.
    ties: (u64, u64),
    /// The entries after this position must still be scanned. Before the scan starts, this is the
    /// last position that a delivery-time index covers.
    after: Position,
    last: Position,
    deadline_ms: u64,
    hint: SequentialReadHint,
}

impl DelayedLookAhead {
    pub(crate) fn new(
        topic: &Topic,
        cx: &TopicContext<'_>,
        subscription: SubscriptionKey,
        bounds_ms: Vec<u64>,
        listed: usize,
    ) -> Result<Box<Self>, String> {
        if !bounds_ms.is_sorted() || bounds_ms.len().max(listed) > LISTED_MAX {
            return Err(format!(
                "at most {LISTED_MAX} times in increasing order and {LISTED_MAX} entries can be asked for"
            ));
        }
        let found = DelayedEntrySummary {
            counts: vec![0; bounds_ms.len() + 1],
            next: Vec::new(),
            exact: true,
        };
        let from_ms = cx.now.wall_ms + 1;
        let through = cx
            .commits
            .log
            .indexed_through(&topic.state.ledgers, topic.state.id);
        let rows = LookAheadStage::Rows((from_ms, Position::EARLIEST), BATCHES_MAX);
        Ok(Box::new(DelayedLookAhead {
            subscription,
            tally: DelayedEntryTally {
                from_ms,
                bounds_ms,
                listed,
                found,
            },
            stage: through.map_or(LookAheadStage::Scan, |_| rows),
            ties: (0, 0),
            after: through
                .unwrap_or(Position::EARLIEST)
                .min(topic.last_readable()),
            last: topic.last_readable(),
            deadline_ms: cx.now.ms + READ_MS,
            hint: SequentialReadHint::default(),
        }))
    }

    /// Continues the count. Returns `None` while it waits for a read, or has yielded and scheduled
    /// the topic to be polled again.
    pub(crate) fn poll(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Option<AdminResponse> {
        let Some(sub) = topic.subs.find(self.subscription) else {
            return Some(AdminResponse::NoSubscription);
        };
        let (state, acks) = (&*topic.state, sub.acks(&topic.state));
        let log = &mut cx.commits.log;
        self.stage = match self.stage {
            LookAheadStage::Done => {
                return Some(AdminResponse::Scheduled(std::mem::take(
                    &mut self.tally.found,
                )));
            }
            _ if cx.now.ms >= self.deadline_ms => {
                self.tally.found.exact = false;
                LookAheadStage::Done
            }
            // Half of the request's time is kept for counting the remaining rows of the
            // delivery-time indexes.
            LookAheadStage::Rows((from_ms, _), _)
                if cx.now.ms + READ_MS / 2 >= self.deadline_ms =>
            {
                LookAheadStage::Counts(from_ms, None)
            }
            LookAheadStage::Rows(from, batches) => {
                self.read_rows(log, state, acks, from, batches)?
            }
            LookAheadStage::Counts(from_ms, previous) => {
                self.count_rows(log, state, from_ms, previous)?
            }
            LookAheadStage::Scan => self.scan(log, state, acks)?,
        };
        topic.mark_dirty(cx.dirty);
        None
    }

    fn read_rows(
        &mut self,
        log: &mut ShardLog,
        state: &TopicState,
        acks: &AckState,
        from: DeliveryTimeKey,
        batches: usize,
    ) -> Option<LookAheadStage> {
        if acks.mark_delete() >= self.after {
            return Some(LookAheadStage::Scan);
        }
        let batch = match log.due_rows(
            &state.ledgers,
            state.id,
            from,
            Position::EARLIEST,
            self.after,
        ) {
            DelayIndexLookup::Ready(batch) => batch,
            DelayIndexLookup::Miss => return None,
            DelayIndexLookup::Unindexed => return Some(self.start_over()),
        };
        for row in batch.rows {
            self.ties = (row.at_ms, self.ties_at(row.at_ms) + 1);
            if !acks.is_acked(row.position) && state.ledgers.contains(row.position) {
                self.tally.add(state, row.at_ms, row.position);
            }
        }
        Some(match batch.next {
            None => LookAheadStage::Scan,
            Some(next) if batches > 1 => LookAheadStage::Rows(next, batches - 1),
            Some((next_ms, _)) => LookAheadStage::Counts(next_ms, None),
        })
    }

    fn ties_at(&self, at_ms: u64) -> u64 {
        if self.ties.0 == at_ms { self.ties.1 } else { 0 }
    }

    fn count_rows(
        &mut self,
        log: &mut ShardLog,
        state: &TopicState,
        from_ms: u64,
        previous: Option<(u64, u64)>,
    ) -> Option<LookAheadStage> {
        self.tally.found.exact = false;
        let rows = match log.due_from(&state.ledgers, state.id, from_ms, self.after) {
            DelayIndexLookup::Ready(rows) => rows.saturating_sub(self.ties_at(from_ms)),
            DelayIndexLookup::Miss => return None,
            DelayIndexLookup::Unindexed => return Some(self.start_over()),
        };
        if let Some((at_ms, more)) = previous {
            self.tally.count(at_ms, more.saturating_sub(rows));
        }
        if let Some(next_ms) = self.tally.bounds_ms.iter().find(|it| **it > from_ms) {
            return Some(LookAheadStage::Counts(*next_ms, Some((from_ms, rows))));
        }
        self.tally.count(from_ms, rows);
        Some(LookAheadStage::Scan)
    }

    /// Restarts the count as a full scan, because the delivery-time indexes cannot be read.
    fn start_over(&mut self) -> LookAheadStage {
        let found = &mut self.tally.found;
        found.counts.fill(0);
        found.next.clear();
        (found.exact, self.after) = (true, Position::EARLIEST);
        LookAheadStage::Scan
    }

    fn scan(
        &mut self,
        log: &mut ShardLog,
        state: &TopicState,
        acks: &AckState,
    ) -> Option<LookAheadStage> {
        for _ in 0..READS_PER_ROUND {
            let next = acks.next_unacked(&state.ledgers, self.after);
            let Some(at) = next.filter(|at| *at <= self.last) else {
                return Some(LookAheadStage::Done);
            };
            match log.read_skipping_lost(state, at, &mut self.hint) {
                LogEntryRead::Entry(data) => {
                    self.tally.add(state, delivery_time(&data).unwrap_or(0), at)
                }
                LogEntryRead::Miss => return None,
                LogEntryRead::Gone | LogEntryRead::Corrupt => self.tally.found.exact = false,
            }
            self.after = at;
        }
        Some(LookAheadStage::Scan)
    }
}
