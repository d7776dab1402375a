//! Refills the queue from its earliest stretch: out of the schedules of the tables, or else by a scan of the log.

use vela_log::sorted::{DueRows, Lookup};
use vela_log::{Position, Read, ReadHint, TopicState};

use super::super::content::delivery_time;
use super::super::{Log, Subscription};
use super::queue::Queue;
use super::stretches::Stretch;
use super::{Active, Rule, bookmark};
use crate::keys::TopicKey;
use crate::time::Now;

/// Due entries without a copy that are requested together.
const READ_AHEAD: usize = 8;
/// How long schedules are left alone after they could not be read, in milliseconds.
const RETRY_MS: u64 = 10_000;
/// The least time between two requests for schedules, in milliseconds.
const REQUEST_MS: u64 = 1000;

/// The state of the refills. Its times are monotonic milliseconds.
#[derive(Default)]
pub(super) struct Reader {
    hint: ReadHint,
    /// The last pass has requested a read.
    is_waiting: bool,
    /// Rows were requested. Their stretch must stay as it is, or the answer would not be found.
    wants_rows: bool,
    retry_at: u64,
    request_at: u64,
}

impl Active {
    /// When the next pass has something to do, in milliseconds since the Unix epoch.
    pub(super) fn next_work(&self, rule: &Rule) -> Option<u64> {
        self.queue.next_work(rule, self.reader.is_waiting)
    }
}

/// Whether an entry has no other way to a consumer than through the queue.
fn waits(sub: &Subscription, state: &TopicState, at: Position) -> bool {
    !sub.acks(state).is_acked(at) && !sub.is_in_flight(at) && !sub.is_reserved(state, at)
}

/// Begins a dispatch pass: reads a part of a stretch if one is near, and finds the entries whose time has come. Returns
/// about how many entries that took.
pub(crate) fn read_on(
    log: &mut Log<'_>,
    sub: &mut Subscription,
    topic: TopicKey,
    rule: &Rule,
    now: Now,
) -> usize {
    let Some(mut active) = sub.delayed.active.take() else {
        return 0;
    };
    let Active { queue, reader, .. } = &mut *active;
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
        Refill {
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
    active.holds_new = is_overdue && sub.dispatcher.keys().is_some();
    sub.delayed.active = Some(active);
    work
}

/// Ends a dispatch pass. True if another one has something to do at once.
pub(crate) fn end_pass(log: &mut Log<'_>, sub: &mut Subscription, rule: &Rule, now: Now) -> bool {
    sub.memory.note(usize::MAX);
    let Some(active) = sub
        .delayed
        .active
        .as_mut()
        .filter(|it| !it.queue.is_empty())
    else {
        sub.delayed.clear(&mut sub.memory.leftovers);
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

/// Dispatch waits for an entry: requests the next due ones too. They are scattered, so each takes a read of its own.
pub(crate) fn read_ahead(log: &mut Log<'_>, sub: &Subscription) {
    let due = sub
        .delayed
        .queue()
        .into_iter()
        .flat_map(|it| it.due().iter());
    for (at, entry) in due.take(READ_AHEAD) {
        // Blocks could evict each other before dispatch has its turn.
        if entry.copy.is_none() && Some(*at) <= log.state.ledgers.last_sorted() {
            log.commits
                .log
                .read_kept(log.state, *at, &mut ReadHint::default());
        }
    }
}

/// One turn's work on the earliest stretch.
struct Refill<'a, 'l> {
    log: &'a mut Log<'l>,
    sub: &'a mut Subscription,
    queue: &'a mut Queue,
    reader: &'a mut Reader,
    rule: &'a Rule,
    now: Now,
}

impl Refill<'_, '_> {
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
        // The entries may have expired since their rows were requested.
        let Some(Stretch { first, last, from }) = far.scheduled() else {
            return;
        };
        if Some(last) > through {
            return far.unschedule();
        }
        match log.due_rows(&state.ledgers, state.id, from, first, last) {
            Lookup::Ready(rows) => self.take_rows(rows),
            Lookup::Miss => (self.reader.is_waiting, self.reader.wants_rows) = (true, true),
            Lookup::Unindexed => {
                self.reader.retry_at = self.now.ms + RETRY_MS;
                far.unschedule();
            }
        }
    }

    fn take_rows(&mut self, DueRows { rows, next }: DueRows) {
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

    /// Reads the start of a stretch. Entries for which there is no room form new stretches, with their true keys.
    fn scan(&mut self, stretch: Stretch) {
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
                    .read_kept(state, at, &mut self.reader.hint)
                {
                    Read::Entry(data) => found.push((at, data)),
                    Read::Gone => {}
                    unread @ (Read::Miss | Read::Corrupt) => {
                        if unread == Read::Corrupt {
                            self.sub.stop_at(state, at);
                        }
                        self.reader.is_waiting = true;
                        break;
                    }
                }
            }
            next = following(self.sub, at);
        }
        // The rest goes back first, so that no new stretch overlaps it.
        if let Some(first) = next {
            self.queue.far.insert(Stretch { first, ..stretch });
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
