//! Counts the delayed entries of a backlog by delivery time. This needs no consumer and changes no
//! state.
//!
//! The first rows of the sorted tables' delivery-time indexes (schedules) are checked against the
//! cursor, and the remaining rows are only counted. Entries that no such index covers are read.

use vela_log::sorted::{DelayIndexLookupResult, DeliveryTimeKey};
use vela_log::{
    CursorAckState, LogEntryReadResult, Position, SequentialReadHint, ShardLog, TopicState,
};

use super::READS_PER_ROUND;
use crate::admin::{AdminResponse, DelayedEntrySummary, UpcomingDelayedEntry};
use crate::base::keys::SubscriptionKey;
use crate::subscription::content::delivery_time;
use crate::topic::{Topic, TopicContext};

/// Maximum number of time boundaries in one request to count delayed entries, and of entries listed
/// in its response.
const LISTED_MAX: usize = 100;
/// Maximum number of batches of rows from the on-disk delivery-time indexes that a count of delayed
/// entries checks against the cursor.
const BATCHES_MAX: usize = 32;
/// Maximum duration of a request to count delayed entries, in milliseconds. It then returns a
/// partial count.
const READ_MS: u64 = 3000;

/// The partial result of counting delayed entries.
struct DelayedEntryCountProgress {
    /// Entries with an earlier delivery time are already due and are not counted.
    from_ms: u64,
    bounds_ms: Vec<u64>,
    listed: usize,
    found: DelayedEntrySummary,
}

impl DelayedEntryCountProgress {
    /// Counts an unacknowledged entry, unless it is due or aborted.
    fn add(&mut self, state: &TopicState, deliver_at_ms: u64, position: Position) {
        let transactions = state.transactions.as_ref();
        if deliver_at_ms < self.from_ms
            || transactions.is_some_and(|it| it.participant.is_aborted(position))
        {
            return;
        }
        self.count(deliver_at_ms, 1);
        let entry = UpcomingDelayedEntry {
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
enum DelayedEntryCountStage {
    /// Reading rows of the on-disk delivery-time indexes, from this delivery time and position on,
    /// in at most this many more batches.
    Rows(DeliveryTimeKey, usize),
    /// Counting rows of the delivery-time indexes from this time on. Also holds the previous time
    /// boundary and its count, if any.
    Counts(u64, Option<(u64, u64)>),
    Scan,
    Done,
}

/// The state of a request that counts a subscription's delayed entries.
pub(crate) struct DelayedEntryCountTask {
    subscription: SubscriptionKey,
    tally: DelayedEntryCountProgress,
    stage: DelayedEntryCountStage,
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

impl DelayedEntryCountTask {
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
        let rows = DelayedEntryCountStage::Rows((from_ms, Position::EARLIEST), BATCHES_MAX);
        Ok(Box::new(DelayedEntryCountTask {
            subscription,
            tally: DelayedEntryCountProgress {
                from_ms,
                bounds_ms,
                listed,
                found,
            },
            stage: through.map_or(DelayedEntryCountStage::Scan, |_| rows),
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
            DelayedEntryCountStage::Done => {
                return Some(AdminResponse::Scheduled(std::mem::take(
                    &mut self.tally.found,
                )));
            }
            _ if cx.now.ms >= self.deadline_ms => {
                self.tally.found.exact = false;
                DelayedEntryCountStage::Done
            }
            // Half of the request's time is kept for counting the remaining rows of the
            // delivery-time indexes.
            DelayedEntryCountStage::Rows((from_ms, _), _)
                if cx.now.ms + READ_MS / 2 >= self.deadline_ms =>
            {
                DelayedEntryCountStage::Counts(from_ms, None)
            }
            DelayedEntryCountStage::Rows(from, batches) => {
                self.read_rows(log, state, acks, from, batches)?
            }
            DelayedEntryCountStage::Counts(from_ms, previous) => {
                self.count_rows(log, state, from_ms, previous)?
            }
            DelayedEntryCountStage::Scan => self.scan(log, state, acks)?,
        };
        topic.mark_dirty(cx.dirty);
        None
    }

    fn read_rows(
        &mut self,
        log: &mut ShardLog,
        state: &TopicState,
        acks: &CursorAckState,
        from: DeliveryTimeKey,
        batches: usize,
    ) -> Option<DelayedEntryCountStage> {
        if acks.mark_delete() >= self.after {
            return Some(DelayedEntryCountStage::Scan);
        }
        let batch = match log.due_rows(
            &state.ledgers,
            state.id,
            from,
            Position::EARLIEST,
            self.after,
        ) {
            DelayIndexLookupResult::Ready(batch) => batch,
            DelayIndexLookupResult::Miss => return None,
            DelayIndexLookupResult::Unindexed => return Some(self.start_over()),
        };
        for row in batch.rows {
            self.ties = (row.at_ms, self.ties_at(row.at_ms) + 1);
            if !acks.is_acked(row.position) && state.ledgers.contains(row.position) {
                self.tally.add(state, row.at_ms, row.position);
            }
        }
        Some(match batch.next {
            None => DelayedEntryCountStage::Scan,
            Some(next) if batches > 1 => DelayedEntryCountStage::Rows(next, batches - 1),
            Some((next_ms, _)) => DelayedEntryCountStage::Counts(next_ms, None),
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
    ) -> Option<DelayedEntryCountStage> {
        self.tally.found.exact = false;
        let rows = match log.due_from(&state.ledgers, state.id, from_ms, self.after) {
            DelayIndexLookupResult::Ready(rows) => rows.saturating_sub(self.ties_at(from_ms)),
            DelayIndexLookupResult::Miss => return None,
            DelayIndexLookupResult::Unindexed => return Some(self.start_over()),
        };
        if let Some((at_ms, more)) = previous {
            self.tally.count(at_ms, more.saturating_sub(rows));
        }
        if let Some(next_ms) = self.tally.bounds_ms.iter().find(|it| **it > from_ms) {
            return Some(DelayedEntryCountStage::Counts(
                *next_ms,
                Some((from_ms, rows)),
            ));
        }
        self.tally.count(from_ms, rows);
        Some(DelayedEntryCountStage::Scan)
    }

    /// Restarts the count as a full scan, because the delivery-time indexes cannot be read.
    fn start_over(&mut self) -> DelayedEntryCountStage {
        let found = &mut self.tally.found;
        found.counts.fill(0);
        found.next.clear();
        (found.exact, self.after) = (true, Position::EARLIEST);
        DelayedEntryCountStage::Scan
    }

    fn scan(
        &mut self,
        log: &mut ShardLog,
        state: &TopicState,
        acks: &CursorAckState,
    ) -> Option<DelayedEntryCountStage> {
        for _ in 0..READS_PER_ROUND {
            let next = acks.next_unacked(&state.ledgers, self.after);
            let Some(at) = next.filter(|at| *at <= self.last) else {
                return Some(DelayedEntryCountStage::Done);
            };
            match log.read_skipping_lost(state, at, &mut self.hint) {
                LogEntryReadResult::Entry(data) => {
                    self.tally.add(state, delivery_time(&data).unwrap_or(0), at)
                }
                LogEntryReadResult::Miss => return None,
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {
                    self.tally.found.exact = false
                }
            }
            self.after = at;
        }
        Some(DelayedEntryCountStage::Scan)
    }
}
