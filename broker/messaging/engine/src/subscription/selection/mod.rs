//! Message selectors: which consumer gets which messages of an entry.
//!
//! A message that fails the subscription's filter is *rejected*, which acknowledges it. A message
//! is also rejected if it fails all consumers' filters and all of them ask for non-matching
//! messages to be dropped. Any other message is *kept* until a consumer selects it. On a Shared
//! subscription, different parts of a batch can be pending at different consumers at once, but each
//! message is pending at only one.

pub(crate) mod admission;
pub(crate) mod choice;
pub(crate) mod excerpts;
mod judge;
pub(crate) mod ordered_ids;
mod retries;

use std::collections::BTreeSet;

use vela_log::transactions::PendingTxnAck;
use vela_log::{Position, TopicState};
use vela_selector::JmsMessageFilter;

use self::choice::FilteredBatchOwners;
use self::judge::FilterEvaluator;
use self::retries::MessageRetryCounts;
use super::Subscription;
use super::consumers::{Consumer, ConsumerSet};
use super::content::EntryMessageInfo;
use super::content::{DispatchHashKind, EntryContentKind, content};
use super::dispatcher::Dispatcher;
use super::entries::EntryTable;
use super::entries::batch_mask::BatchIndexBitSet;
use super::entries::excerpts::Excerpt;
use super::entries::positions::PagedPositionSet;
use super::entries::unselected::{QueueHeads, UnseenRun};
use super::leftovers::DeferredDropQueue;
use crate::admin::MessageFilterCounts;
use crate::admin::diagnosis::{WaitDiagnosis, WaitReason, WaitSeverity, WorkQueueProblemKind};
use crate::base::keys::{ConsumerKey, FilterKey};
use crate::context::EngineContext;
use crate::message::AckedId;

/// If a subscription that is paused for lack of memory has at least this many unacknowledged
/// messages, it also stops dispatching the entries that waited for a matching selector.
const PAUSED_PENDING: u64 = 1024;
/// Bytes of per-message redelivery counts ([`MessageRetryCounts`]) that a subscription may use even
/// when memory is full.
const ASSURED_RETRY_BYTES: usize = 32 << 10;

/// The message ids that acknowledge filtered-out messages, and the number of those messages.
#[derive(Default)]
pub(crate) struct FilteredOutMessageAcks {
    pub(crate) ids: Vec<AckedId>,
    pub(crate) count: u64,
}

impl FilteredOutMessageAcks {
    fn add(&mut self, position: Position, rejection: Option<(Vec<i64>, u32)>) {
        if let Some((ack_set, count)) = rejection {
            self.ids.push(AckedId { position, ack_set });
            self.count += u64::from(count);
        }
    }
}

/// The message filtering state of a subscription that has, or has had, a JMS message selector.
#[derive(Default)]
pub(crate) struct MessageSelectorState {
    judge: FilterEvaluator,
    /// The messages of the entry being dispatched that are neither acknowledged nor pending at a
    /// consumer.
    open: BatchIndexBitSet,
    /// The messages of the current entry that the chosen consumer gets, if it gets only part of the
    /// batch.
    cut: Option<BatchIndexBitSet>,
    claims: FilteredBatchOwners,
    /// Whether the stored filter results (in `judge`) are those of the entry being dispatched.
    is_judged: bool,
    /// Whether the line that is furthest behind was served last. See [`Self::alternate`].
    was_oldest: bool,
    /// On Exclusive and Failover subscriptions: the entries that have no more messages for the
    /// active consumer.
    passed: PagedPositionSet,
    retries: MessageRetryCounts,
    /// Filtered-out messages, which the topic acknowledges after the current dispatch pass or ACK.
    rejected: FilteredOutMessageAcks,
    counts: MessageFilterCounts,
    /// The number of entries delivered unfiltered because the filters could not be evaluated on
    /// them.
    unopened: u64,
}

/// Returns the active consumer of an Exclusive or Failover subscription; only its filter applies.
fn active(dispatcher: &Dispatcher) -> Option<ConsumerKey> {
    match dispatcher {
        Dispatcher::Single { single, .. } => single.active(),
        Dispatcher::Shared | Dispatcher::KeyShared(_) => None,
    }
}

fn sole<'a>(dispatcher: &Dispatcher, consumers: &'a ConsumerSet) -> Option<&'a Consumer> {
    active(dispatcher).map(|it| &consumers[it])
}

impl MessageSelectorState {
    pub(crate) fn new(own: JmsMessageFilter) -> Self {
        let mut it = MessageSelectorState::default();
        it.judge.set_own(own);
        it
    }

    fn join(&mut self, entries: &mut EntryTable, filter: JmsMessageFilter) -> FilterKey {
        let group = self.judge.join(filter);
        entries.add_filter(group);
        group
    }

    pub(super) fn leave(
        &mut self,
        consumer: &Consumer,
        entries: &mut EntryTable,
        leftovers: &mut DeferredDropQueue,
    ) {
        if self.judge.leave(consumer.group) {
            entries.remove_filter(consumer.group, leftovers);
        }
    }

    /// Returns whether the consumer receives filtered batches (excerpts), whose batch indexes
    /// differ from those of the stored entry.
    pub(crate) fn cuts_for(&self, consumer: &Consumer) -> bool {
        self.judge.cuts(consumer.group)
    }

    /// Translates an ack set from a consumer's filtered batch to the stored entry. Returns `None`
    /// if `id` is not the id under which this consumer receives the entry.
    pub(crate) fn widen(
        &mut self,
        cx: &mut EngineContext,
        consumer: &Consumer,
        data: &[u8],
        (id, ack_set): (Position, &[i64]),
        is_shared: bool,
    ) -> Option<Vec<i64>> {
        let EntryContentKind::Messages(it) = content(data, DispatchHashKind::Nothing) else {
            return None;
        };
        let is_cut = it.batch
            && self
                .judge
                .examine(
                    data,
                    Some(it.count),
                    &[consumer.group],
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

    /// Counts how dispatch would filter the messages of an entry, without delivering anything.
    pub(crate) fn preview(
        &mut self,
        cx: &mut EngineContext,
        data: &[u8],
        messages: &EntryMessageInfo,
    ) -> MessageFilterCounts {
        let (all, size) = (messages.count, messages.batch.then_some(messages.count));
        let (mut accepted, mut kept) = (all, all);
        if self.judge.selects()
            && self
                .judge
                .examine(data, size, &[], &cx.settings, &mut cx.work)
                .is_some()
        {
            kept = self.judge.kept().len();
            accepted = if self.judge.groups() > 0 {
                self.judge.wanted(self.judge.kept())
            } else {
                kept
            };
        }
        MessageFilterCounts {
            accepted: accepted.into(),
            rejected: (all - kept).into(),
            rescheduled: (kept - accepted).into(),
        }
    }

    pub(crate) fn take_rejected(&mut self) -> FilteredOutMessageAcks {
        self.counts.rejected += self.rejected.count;
        std::mem::take(&mut self.rejected)
    }

    pub(super) fn rejected(&self) -> impl Iterator<Item = Position> {
        self.rejected.ids.iter().map(|it| it.position)
    }

    /// Whether consumers have selectors of their own.
    pub(super) fn divides(&self) -> bool {
        self.judge.divides()
    }

    /// Counts a failed delivery for each message in the excerpt (filtered batch) that a consumer
    /// holds. Returns `None` if the failure counts for the whole entry instead, and `Some(false)`
    /// if there is no memory for the counts.
    pub(super) fn count_failure(
        &mut self,
        at: Position,
        excerpt: &Excerpt,
        may_grow: bool,
    ) -> Option<bool> {
        (excerpt.is_shared).then(|| self.raise_retries(at, &excerpt.mask, may_grow))
    }

    /// Counts a redelivery for each message that an aborted transaction had acknowledged. Returns
    /// `false` if the abort counts for the whole entry instead.
    pub(super) fn count_abort(
        &mut self,
        at: Position,
        taken: &PendingTxnAck,
        may_grow: bool,
    ) -> bool {
        let is_part = self.judge.divides() && taken.ack_set.iter().any(|it| *it != 0);
        if is_part && taken.batch_size > 0 {
            self.raise_retries(
                at,
                &BatchIndexBitSet::taken_by(taken.batch_size, &taken.ack_set),
                may_grow,
            );
        }
        is_part
    }

    fn raise_retries(&mut self, at: Position, messages: &BatchIndexBitSet, may_grow: bool) -> bool {
        let fits =
            may_grow || self.retries.contains(at) || self.retries.bytes() < ASSURED_RETRY_BYTES;
        if fits {
            self.retries.raise(at, messages);
        }
        fits
    }

    /// Drops the per-message redelivery counts when the cursor is reset.
    pub(super) fn forget_retries(&mut self) {
        self.retries = MessageRetryCounts::default();
    }

    /// Returns whether the next entry is for the consumers that are furthest behind. Every second
    /// one is, and the others are for the consumers that are furthest ahead.
    pub(super) fn alternate(&mut self) -> bool {
        self.was_oldest = !self.was_oldest;
        self.was_oldest
    }

    /// Evaluates only the filters of `groups` on an unselected entry. Returns whether it has nothing
    /// for them and stays queued, or `None` if they cannot be evaluated.
    pub(super) fn is_unwanted(
        &mut self,
        cx: &mut EngineContext,
        groups: &[FilterKey],
        data: &[u8],
        ack_set: &[i64],
    ) -> Option<bool> {
        let EntryContentKind::Messages(it) = content(data, DispatchHashKind::Nothing) else {
            return None;
        };
        let (judge, size) = (&mut self.judge, it.batch.then_some(it.count));
        judge.examine(data, size, groups, &cx.settings, &mut cx.work)?;
        self.open.open(it.count, ack_set);
        let is_wanted = |it: &FilterKey| self.open.common(judge.matches(*it).words()) > 0;
        let kept = self.open.common(judge.kept().words());
        if kept == 0 || groups.iter().any(is_wanted) {
            return Some(false);
        }
        self.counts.rescheduled += u64::from(kept);
        Some(true)
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        self.passed.remove_through(last);
        self.retries.remove_through(last);
    }

    pub(super) fn rewind(&mut self, leftovers: &mut DeferredDropQueue) {
        self.passed.clear(leftovers);
    }

    pub(crate) fn counts(&self) -> MessageFilterCounts {
        self.counts
    }

    /// Returns the memory of the selector state: the bytes that grow with the number of entries
    /// read, and the remaining bytes.
    pub(super) fn bytes(&self) -> (usize, usize) {
        (
            self.passed.bytes(),
            size_of::<Self>() + self.judge.bytes() + self.retries.bytes(),
        )
    }
}

/// Frees the selector state that is no longer needed after an entry, or part of it, was
/// acknowledged.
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
            let excerpt = sub.entries.excerpts().and_then(|it| it.of_entry(at).last());
            (selection.rejected).add(at, excerpt.and_then(|it| it.rejection.clone()));
            sub.entries.set_excerpt(at, None);
            selection.passed.insert(at);
        }
        _ => {}
    }
}

fn is_excerpt_done(sub: &Subscription, state: &TopicState, at: Position) -> bool {
    let both = sub.entries.excerpts().zip(sub.acks(state).ack_set(at));
    both.is_some_and(|(all, open)| all.of_entry(at).iter().any(|it| it.mask.common(open) == 0))
}

/// The active consumer of an Exclusive or Failover subscription, if the whole backlog is of messages that it does not select.
pub(crate) fn finished_consumer<'a>(
    sub: &'a Subscription,
    state: &TopicState,
) -> Option<&'a Consumer> {
    let (selection, acks) = (sub.selection.as_ref()?, sub.acks(state));
    let next = |at: &Position| acks.next_unacked(&state.ledgers, *at);
    let mut backlog = std::iter::successors(next(&acks.mark_delete()), next);
    let is_passed = |at| {
        selection.passed.contains(sub.entries.message_of(at)) || is_excerpt_done(sub, state, at)
    };
    sole(&sub.dispatcher, &sub.consumers)
        .filter(|_| next(&sub.read).is_none() && backlog.all(is_passed))
}

fn ready_groups(sub: &Subscription) -> impl Fn(FilterKey) -> bool {
    let ready = BTreeSet::from_iter(sub.consumers.ready().map(|it| sub.consumers[it].group));
    move |group| ready.contains(&group)
}

/// Returns the next entries that were waiting for a matching selector and that a ready consumer may
/// want.
#[inline(never)]
pub(super) fn heads(sub: &Subscription, state: &TopicState) -> Option<QueueHeads> {
    let queue = sub.entries.unselected()?;
    if queue.is_empty()
        || (sub.memory.holds_due() && sub.entries.held().unacked() >= PAUSED_PENDING)
    {
        return None;
    }
    queue.heads(sub.mark_delete(state), ready_groups(sub))
}

/// Returns the queued entries from `at` on that some ready consumers' filters have not seen.
pub(super) fn unseen_run(
    sub: &Subscription,
    state: &TopicState,
    at: Position,
) -> Option<UnseenRun> {
    let queue = sub.entries.unselected()?;
    queue.unseen_run(sub.mark_delete(state), at, ready_groups(sub))
}

/// Returns a diagnosis if consumers receive messages that their selectors did not select.
pub(super) fn wait(
    sub: &Subscription,
    cx: &EngineContext,
    state: &TopicState,
) -> Option<WaitDiagnosis> {
    let is_ignored = |it: &[_]| JmsMessageFilter::is_ignored(it, cx.settings.selectors_enabled);
    let mut metadata = sub.consumers.iter().map(|it| &*it.1.metadata);
    let cause = match sub.has_ignored_selector
        && (metadata.any(is_ignored) || is_ignored(&sub.properties(state)))
    {
        true => WorkQueueProblemKind::SelectorIgnored,
        false => WorkQueueProblemKind::Unfiltered(
            Some(sub.selection.as_ref()?.unopened).filter(|it| *it > 0)?,
        ),
    };
    Some(WaitDiagnosis::new(
        WaitReason::Job(cause),
        WaitSeverity::Slowed,
        0,
    ))
}
