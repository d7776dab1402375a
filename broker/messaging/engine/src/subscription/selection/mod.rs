//! Selectors: which consumer gets which messages of an entry.
//!
//! A message that fails the subscription's filter is *rejected*, which acknowledges it. So is one that all consumers fail
//! and want dropped. Any other is *kept* until a consumer selects it. On a Shared subscription the parts of a batch
//! are with their consumers at the same time, and each message has one holder.

pub(crate) mod admission;
pub(crate) mod choice;
mod entries;
pub(crate) mod excerpts;
mod judge;
mod mask;
pub(crate) mod ordered_ids;
mod queue;
mod retries;

use std::collections::BTreeSet;

use vela_base::invariant::broken;
use vela_log::transactions::Reservation;
use vela_log::{Position, TopicState};
use vela_selector::Filter;

use self::choice::Claims;
use self::entries::Entries;
use self::excerpts::Excerpts;
use self::judge::Judge;
use self::mask::Mask;
use self::queue::Queue;
use self::retries::Retries;
use super::Subscription;
use super::ack::{Released, messages_left};
use super::consumers::{Consumer, Consumers};
use super::content::Messages;
use super::content::{Content, Hashed, content};
use super::dispatcher::Dispatcher;
use super::leftovers::Leftovers;
use crate::admin::FilterCounts;
use crate::admin::diagnosis::{Cause, JobCause, Severity, Wait};
use crate::context::Context;
use crate::keys::{ConsumerKey, FilterKey};
use crate::message::AckedId;

/// Pending messages from which the queue waits too, while the subscription is paused for lack of memory.
const PAUSED_PENDING: u64 = 1024;
/// Bytes of [`Retries`] that a subscription takes although it gets no more memory.
const ASSURED_RETRY_BYTES: usize = 32 << 10;

/// The ids that acknowledge rejected messages, and the number of those.
#[derive(Default)]
pub(crate) struct Rejected {
    pub(crate) ids: Vec<AckedId>,
    pub(crate) count: u64,
}

impl Rejected {
    fn add(&mut self, position: Position, rejection: Option<(Vec<i64>, u32)>) {
        if let Some((ack_set, count)) = rejection {
            self.ids.push(AckedId { position, ack_set });
            self.count += u64::from(count);
        }
    }
}

/// The state of a subscription that has, or has had, a selector.
#[derive(Default)]
pub(crate) struct Selection {
    judge: Judge,
    /// The messages of the entry that is being dispatched that are neither acknowledged nor held.
    open: Mask,
    /// The messages of that entry that the chosen consumer gets, if it gets an excerpt.
    cut: Option<Mask>,
    claims: Claims,
    /// The verdicts of the judge are about that entry.
    is_judged: bool,
    queue: Queue,
    excerpts: Excerpts,
    /// Exclusive and Failover: the entries that have nothing more for the active consumer.
    passed: Entries,
    retries: Retries,
    /// The topic acknowledges these after the dispatch pass, or after the ACK.
    rejected: Rejected,
    counts: FilterCounts,
    /// Entries that were delivered because they could not be judged.
    unopened: u64,
}

/// The one consumer whose filter counts, on Exclusive and Failover.
fn active(dispatcher: &Dispatcher) -> Option<ConsumerKey> {
    match dispatcher {
        Dispatcher::Single { single, .. } => single.active(),
        Dispatcher::Shared(_) | Dispatcher::KeyShared(_) => None,
    }
}

fn sole<'a>(dispatcher: &Dispatcher, consumers: &'a Consumers) -> Option<&'a Consumer> {
    active(dispatcher).map(|it| &consumers[it])
}

impl Selection {
    pub(crate) fn new(own: Filter) -> Self {
        let mut it = Selection::default();
        it.judge.set_own(own);
        it
    }

    fn join(&mut self, filter: Filter) -> FilterKey {
        let group = self.judge.join(filter);
        self.queue.add_group(group);
        group
    }

    pub(super) fn leave(&mut self, consumer: &Consumer, leftovers: &mut Leftovers) {
        if self.judge.leave(consumer.group) {
            self.queue.remove_group(consumer.group, leftovers);
        }
    }

    /// Whether the batch indexes that a consumer knows may be those of excerpts.
    pub(crate) fn cuts_for(&self, consumer: &Consumer) -> bool {
        self.judge.cuts(consumer.group)
    }

    /// Maps an ack set of a consumer's excerpt to the stored entry. `None` if the id is not the one that this consumer gets.
    pub(crate) fn widen(
        &mut self,
        cx: &mut Context,
        consumer: &Consumer,
        data: &[u8],
        (id, ack_set): (Position, &[i64]),
        is_shared: bool,
    ) -> Option<Vec<i64>> {
        let Content::Messages(it) = content(data, Hashed::Nothing) else {
            return None;
        };
        let is_cut = it.batch
            && self
                .judge
                .examine(
                    data,
                    Some(it.count),
                    Some(consumer.group),
                    &cx.settings,
                    &mut cx.work,
                )
                .is_some();
        let matches = self.judge.matches(consumer.group);
        if !is_cut || matches.is_all() {
            return (!id.is_excerpt()).then(|| ack_set.to_vec());
        }
        let own = if is_shared && self.judge.has_selector(consumer.group) {
            matches.excerpt_id(id.stored())
        } else {
            id.stored()
        };
        (id == own).then(|| {
            if ack_set.is_empty() {
                Vec::new()
            } else {
                matches.widen(ack_set)
            }
        })
    }

    /// What dispatch would do with the messages of an entry.
    pub(crate) fn preview(
        &mut self,
        cx: &mut Context,
        data: &[u8],
        messages: &Messages,
    ) -> FilterCounts {
        let (all, size) = (messages.count, messages.batch.then_some(messages.count));
        let (mut accepted, mut kept) = (all, all);
        if self.judge.selects()
            && self
                .judge
                .examine(data, size, None, &cx.settings, &mut cx.work)
                .is_some()
        {
            kept = self.judge.kept().len();
            accepted = if self.judge.groups() > 0 {
                self.judge.wanted(self.judge.kept())
            } else {
                kept
            };
        }
        FilterCounts {
            accepted: accepted.into(),
            rejected: (all - kept).into(),
            rescheduled: (kept - accepted).into(),
        }
    }

    pub(crate) fn take_rejected(&mut self) -> Rejected {
        self.counts.rejected += self.rejected.count;
        std::mem::take(&mut self.rejected)
    }

    pub(super) fn rejected(&self) -> impl Iterator<Item = Position> {
        self.rejected.ids.iter().map(|it| it.position)
    }

    /// How many of the `open` messages of an entry a holder has, if it has an excerpt.
    pub(super) fn held(&self, at: Position, holder: ConsumerKey, open: &[i64]) -> Option<u32> {
        Some(self.excerpts.get(at, holder)?.mask.common(open))
    }

    /// Whether a holder has an excerpt without any of the messages that an ack set takes.
    pub(super) fn is_unaffected(&self, at: Position, holder: ConsumerKey, ack_set: &[i64]) -> bool {
        self.excerpts
            .get(at, holder)
            .is_some_and(|it| it.mask.common(ack_set) == it.mask.len())
    }

    pub(super) fn has_excerpts(&self) -> bool {
        self.excerpts.bytes() > 0
    }

    pub(super) fn excerpted_entries(&self) -> impl Iterator<Item = Position> {
        self.excerpts.entries()
    }

    /// Whether consumers have selectors of their own.
    pub(super) fn divides(&self) -> bool {
        self.judge.divides()
    }

    /// Counts a failed delivery for the messages of its excerpt. `None` if it counts for the whole entry, and `Some(false)`
    /// if there is no memory for it.
    pub(super) fn count_failure(
        &mut self,
        at: Position,
        holder: ConsumerKey,
        may_grow: bool,
    ) -> Option<bool> {
        let mask = self
            .excerpts
            .get(at, holder)
            .filter(|it| it.is_shared)?
            .mask
            .clone();
        Some(self.raise_retries(at, &mask, may_grow))
    }

    /// The same for the messages that an aborted transaction had acknowledged. False if that counts for the whole entry.
    pub(super) fn count_abort(
        &mut self,
        at: Position,
        taken: &Reservation,
        may_grow: bool,
    ) -> bool {
        let is_part = self.judge.divides() && taken.ack_set.iter().any(|it| *it != 0);
        if is_part && taken.batch_size > 0 {
            self.raise_retries(
                at,
                &Mask::taken_by(taken.batch_size, &taken.ack_set),
                may_grow,
            );
        }
        is_part
    }

    fn raise_retries(&mut self, at: Position, messages: &Mask, may_grow: bool) -> bool {
        let fits =
            may_grow || self.retries.contains(at) || self.retries.bytes() < ASSURED_RETRY_BYTES;
        if fits {
            self.retries.raise(at, messages);
        }
        fits
    }

    /// The cursor is reset.
    pub(super) fn forget_retries(&mut self) {
        self.retries = Retries::default();
    }

    pub(super) fn unqueue(&mut self, at: Position) {
        self.queue.remove(at);
    }

    pub(super) fn is_queued(&self, at: Position) -> bool {
        self.queue.entries().contains(at)
    }

    pub(super) fn queued(&self) -> impl Iterator<Item = Position> {
        let next = |at: &Position| self.queue.entries().next_after(*at);
        std::iter::successors(next(&Position::EARLIEST), next)
    }

    /// The number of queued entries after `passed`, and whether a connected consumer may want any.
    pub(super) fn backlog(&self, passed: Position) -> (usize, bool) {
        (
            self.queue.entries().len_after(passed),
            self.queue.next(passed, |_| true).is_some(),
        )
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        self.queue.remove_through(last);
        self.excerpts.remove_through(last);
        self.passed.remove_through(last);
        self.retries.remove_through(last);
    }

    pub(super) fn rewind(&mut self, leftovers: &mut Leftovers) {
        self.queue.clear(leftovers);
        self.excerpts.clear(leftovers);
        self.passed.clear(leftovers);
    }

    pub(crate) fn counts(&self) -> FilterCounts {
        self.counts
    }

    /// The memory that grows with the entries that are read, and the rest.
    pub(super) fn bytes(&self) -> (usize, usize) {
        (
            self.queue.bytes() + self.excerpts.bytes() + self.passed.bytes(),
            size_of::<Self>() + self.judge.bytes() + self.retries.bytes(),
        )
    }
}

/// [`Subscription::release`] for each holder of an entry; false if there is none. When a holder is done with its excerpt, the rest
/// of the entry is dispatched again.
#[inline(never)]
pub(super) fn release(
    sub: &mut Subscription,
    at: Position,
    whole: bool,
    open: Option<&[i64]>,
    released: &mut Released,
) -> bool {
    let Some(selection) = &mut sub.selection else {
        return false;
    };
    if whole {
        selection.excerpts.remove(at);
        selection.unqueue(at);
        sub.replay.remove(&at);
    }
    let holders = Vec::from_iter(sub.pending_acks.holders(at).map(|it| it.owner));
    let mut rest = None;
    for &holder in &holders {
        let of_excerpt = open.and_then(|open| selection.held(at, holder, open));
        let left = of_excerpt.unwrap_or_else(|| messages_left(whole, open));
        let Some((held, messages)) = sub.pending_acks.shrink_of(at, holder, left) else {
            broken!("{holder:?} does not hold {at}");
            continue;
        };
        released.add(holder, messages);
        if held.open == 0 {
            selection.excerpts.retain(at, |it| it != holder);
            released.unblocks |= sub.dispatcher.released(holder, held.slot);
            rest = of_excerpt.map(|_| held.slot).or(rest);
        }
    }
    if let Some(slot) = rest {
        sub.put_back(at, slot);
        released.unblocks = true;
    }
    !holders.is_empty()
}

/// Frees what an acknowledgment of an entry, or of a part of it, has made needless.
#[inline(never)]
pub(super) fn acknowledged(sub: &mut Subscription, state: &TopicState, at: Position) {
    let is_whole = sub.acks(state).is_acked(at);
    let is_done = !sub.dispatcher.tracks_pending() && is_excerpt_done(sub, state, at);
    match &mut sub.selection {
        Some(selection) if is_whole => {
            selection.passed.remove(at);
            selection.retries.remove(at);
        }
        Some(selection) if is_done => {
            let excerpt = selection.excerpts.remove(at).pop();
            selection
                .rejected
                .add(at, excerpt.and_then(|it| it.rejection));
            selection.passed.insert(at);
        }
        _ => {}
    }
}

fn is_excerpt_done(sub: &Subscription, state: &TopicState, at: Position) -> bool {
    let both = sub.selection.as_ref().zip(sub.acks(state).ack_set(at));
    both.is_some_and(|(selection, open)| {
        selection
            .excerpts
            .of_entry(at)
            .iter()
            .any(|it| it.mask.common(open) == 0)
    })
}

/// The active consumer of an Exclusive or Failover subscription, if the whole backlog is of messages that it does not select.
pub(crate) fn finished_consumer<'a>(
    sub: &'a Subscription,
    state: &TopicState,
) -> Option<&'a Consumer> {
    let (selection, acks) = (sub.selection.as_ref()?, sub.acks(state));
    let next = |at: &Position| acks.next_unacked(&state.ledgers, *at);
    let mut backlog = std::iter::successors(next(&acks.mark_delete()), next);
    let is_passed = |at| selection.passed.contains(at) || is_excerpt_done(sub, state, at);
    sole(&sub.dispatcher, &sub.consumers)
        .filter(|_| next(&sub.read).is_none() && backlog.all(is_passed))
}

/// The first queued entry that a ready consumer may want.
#[inline(never)]
pub(super) fn next(sub: &Subscription, state: &TopicState) -> Option<Position> {
    let queue = &sub.selection.as_ref()?.queue;
    if queue.is_empty() || (sub.memory.holds_due() && sub.pending_acks.unacked() >= PAUSED_PENDING)
    {
        return None;
    }
    let ready = BTreeSet::from_iter(sub.consumers.ready().map(|it| sub.consumers[it].group));
    queue.next(sub.mark_delete(state), |it| ready.contains(&it))
}

/// The finding of a subscription whose consumers get messages that they have not selected.
pub(super) fn wait(sub: &Subscription, cx: &Context, state: &TopicState) -> Option<Wait> {
    let is_ignored = |it: &[_]| Filter::is_ignored(it, cx.settings.selectors_enabled);
    let mut metadata = sub.consumers.iter().map(|it| &*it.1.metadata);
    let cause = match sub.has_ignored_selector
        && (metadata.any(is_ignored) || is_ignored(&sub.properties(state)))
    {
        true => JobCause::SelectorIgnored,
        false => JobCause::Unfiltered(Some(sub.selection.as_ref()?.unopened).filter(|it| *it > 0)?),
    };
    Some(Wait::new(Cause::Job(cause), Severity::Slowed, 0))
}
