//! Refills a subscription's in-memory queue of delayed entries from the log range with the earliest
//! delivery times, using the on-disk delivery-time indexes or else a scan of the log.

use vela_log::sorted::{DelayIndexLookupResult, DelayedEntryRows};
use vela_log::{LogEntryReadResult, Position, SequentialReadHint, TopicState};

use super::super::content::delivery_time;
use super::super::entries::EntryState;
use super::super::{Subscription, TopicLogView};
use super::queue::DelayedEntryQueue;
use super::stretches::DelayedEntryRange;
use super::{DelayedDeliveryConfig, DelayedDeliveryState, bookmark};
use crate::base::keys::TopicKey;
use crate::base::time::Now;

/// Number of due entries whose data is prefetched together if it is not in memory.
const READ_AHEAD: usize = 8;
/// Backoff after an on-disk delivery-time index of delayed entries could not be read, in
/// milliseconds.
const RETRY_MS: u64 = 10_000;
/// Minimum interval between two requests to build on-disk delivery-time indexes of delayed entries,
/// in milliseconds.
const REQUEST_MS: u64 = 1000;

/// The state for refilling the delayed queue from the log. Times are monotonic milliseconds.
#[derive(Default)]
pub(super) struct DelayedQueueRefillState {
    hint: SequentialReadHint,
    /// Whether the last dispatch pass started a read that is still pending.
    is_waiting: bool,
    /// Whether a read of an on-disk delivery-time index is pending. The log range of delayed
    /// entries that it covers must not change meanwhile, or the result would not match the range.
    wants_rows: bool,
    retry_at: u64,
    request_at: u64,
}

impl DelayedDeliveryState {
    /// Returns when the next dispatch pass has work to do, in milliseconds since the Unix epoch.
    pub(super) fn next_work(&self, rule: &DelayedDeliveryConfig) -> Option<u64> {
        self.queue.next_work(rule, self.reader.is_waiting)
    }
}

/// Returns whether an entry still depends on the delayed queue.
fn waits(sub: &Subscription, state: &TopicState, at: Position) -> bool {
    sub.state_of_read(state, at) == EntryState::Delayed
}

/// Begins a dispatch pass: reads part of a log range whose entries are due soon, and marks entries
/// as due. Returns the approximate number of entries processed.
pub(crate) fn read_on(
    log: &mut TopicLogView<'_>,
    sub: &mut Subscription,
    topic: TopicKey,
    rule: &DelayedDeliveryConfig,
    now: Now,
) -> usize {
    let Some(mut active) = sub.entries.delayed.active.take() else {
        return 0;
    };
    let DelayedDeliveryState { queue, reader, .. } = &mut *active;
    queue
        .sent
        .forget_acked(|at| sub.acks(log.state).is_acked(at));
    queue.shrink(rule, rule.step());
    let was_waiting = std::mem::take(&mut reader.is_waiting);
    if !was_waiting && queue.wants_refill(rule, now.wall_ms) {
        queue.plan_refill(rule);
    }
    let (refills, due) = (queue.wants_refill(rule, now.wall_ms), queue.due().len());
    if refills {
        DelayedQueueRefillTask {
            log,
            sub,
            queue,
            reader,
            rule,
            now,
        }
        .step();
    }
    if reader.is_waiting {
        log.commits.readers.insert(topic);
    }
    queue.promote(rule, now.wall_ms, |at| waits(sub, log.state, at));
    let work = usize::from(refills) * rule.step() + queue.due().len() - due;
    let is_overdue = queue
        .next_time()
        .is_some_and(|at| at <= rule.due(now.wall_ms));
    active.holds_new = is_overdue && sub.entries.keys().is_some();
    sub.entries.delayed.active = Some(active);
    work
}

/// Ends a dispatch pass. Returns `true` if another pass should run immediately.
pub(crate) fn end_pass(
    log: &mut TopicLogView<'_>,
    sub: &mut Subscription,
    rule: &DelayedDeliveryConfig,
    now: Now,
) -> bool {
    sub.memory.note(usize::MAX);
    let Some(active) = sub
        .entries
        .delayed
        .active
        .as_mut()
        .filter(|it| !it.queue.is_empty())
    else {
        sub.entries.delayed.clear(&mut sub.memory.leftovers);
        return false;
    };
    let far = &mut active.queue.far;
    if far.earliest().is_some() && now.ms >= active.reader.request_at {
        active.reader.request_at = now.ms + REQUEST_MS;
        log.commits.want_schedule(log.state);
        if far.disorder > rule.limit {
            far.disorder = 0;
            log.commits.hurry_sort(now.ms);
        }
    }
    let again = active
        .next_work(rule)
        .is_some_and(|at| at <= rule.due(now.wall_ms));
    if active.renewal.is_due(rule, now.ms) {
        bookmark::renew(sub, log.commits, log.state);
    }
    again
}

/// Prefetches the next due entries while dispatch waits for a read. Due entries are scattered, so
/// each needs its own read.
pub(crate) fn read_ahead(log: &mut TopicLogView<'_>, sub: &Subscription) {
    let due = sub
        .entries
        .delayed
        .queue()
        .into_iter()
        .flat_map(|it| it.due().iter());
    for (at, entry) in due.take(READ_AHEAD) {
        // Prefetch only entries in sorted tables: log blocks could evict each other from the cache
        // before they are dispatched.
        if entry.copy.is_none() && Some(*at) <= log.state.ledgers.last_sorted() {
            log.commits
                .log
                .read_skipping_lost(log.state, *at, &mut SequentialReadHint::default());
        }
    }
}

/// One event loop iteration's work of refilling the delayed queue from the log range with the
/// earliest delivery times.
struct DelayedQueueRefillTask<'a, 'l> {
    log: &'a mut TopicLogView<'l>,
    sub: &'a mut Subscription,
    queue: &'a mut DelayedEntryQueue,
    reader: &'a mut DelayedQueueRefillState,
    rule: &'a DelayedDeliveryConfig,
    now: Now,
}

impl DelayedQueueRefillTask<'_, '_> {
    fn step(&mut self) {
        let (state, log) = (&*self.log.state, &mut self.log.commits.log);
        let through = log.indexed_through(&state.ledgers, state.id);
        let far = &mut self.queue.far;
        if !std::mem::take(&mut self.reader.wants_rows) {
            if let Some(through) = through.filter(|_| self.now.ms >= self.reader.retry_at) {
                far.schedule_through(through);
            }
            if let Some(stretch) = far.take_scanned() {
                return self.scan(stretch);
            }
        }
        // The delayed entries may have expired since the read of the delivery-time index was
        // requested.
        let Some(DelayedEntryRange { first, last, from }) = far.scheduled() else {
            return;
        };
        if Some(last) > through {
            return far.unschedule();
        }
        match log.due_rows(&state.ledgers, state.id, from, first, last) {
            DelayIndexLookupResult::Ready(rows) => self.take_rows(rows),
            DelayIndexLookupResult::Miss => {
                (self.reader.is_waiting, self.reader.wants_rows) = (true, true)
            }
            DelayIndexLookupResult::Unindexed => {
                self.reader.retry_at = self.now.ms + RETRY_MS;
                far.unschedule();
            }
        }
    }

    fn take_rows(&mut self, DelayedEntryRows { rows, next }: DelayedEntryRows) {
        let refused = rows.into_iter().find_map(|row| {
            let key = (row.at_ms, row.position);
            let is_done = !waits(self.sub, self.log.state, row.position)
                || self
                    .queue
                    .offer(key, || row.data, self.rule, self.now.wall_ms);
            (!is_done).then_some(key)
        });
        self.queue.far.advance_scheduled(refused.or(next));
    }

    /// Scans the start of a log range for delayed entries. Entries that do not fit in memory form
    /// new ranges, keyed by their actual delivery times.
    fn scan(&mut self, stretch: DelayedEntryRange) {
        let state = &*self.log.state;
        let following = |sub: &Subscription, after: Position| {
            let next = sub.acks(state).next_unacked(&state.ledgers, after);
            next.filter(|at| *at <= stretch.last)
        };
        let (mut next, mut found) = (following(self.sub, stretch.first.before()), Vec::new());
        for _ in 0..self.rule.step() {
            let Some(at) = next else { break };
            if waits(self.sub, state, at) {
                match self
                    .log
                    .commits
                    .log
                    .read_skipping_lost(state, at, &mut self.reader.hint)
                {
                    LogEntryReadResult::Entry(data) => found.push((at, data)),
                    LogEntryReadResult::Gone => {}
                    unread @ (LogEntryReadResult::Miss | LogEntryReadResult::Corrupt) => {
                        if unread == LogEntryReadResult::Corrupt {
                            self.sub.stop_at(state, at);
                        }
                        self.reader.is_waiting = true;
                        break;
                    }
                }
            }
            next = following(self.sub, at);
        }
        // Reinsert the unscanned remainder of the log range first, so that no new range overlaps
        // it.
        if let Some(first) = next {
            self.queue
                .far
                .insert(DelayedEntryRange { first, ..stretch });
        }
        for (at, data) in found {
            match delivery_time(&data) {
                Some(at_ms) => self
                    .queue
                    .put((at_ms, at), &data, self.rule, self.now.wall_ms),
                None => self.queue.put_lost(at),
            }
        }
    }
}
