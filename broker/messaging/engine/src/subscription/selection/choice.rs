//! Dispatches one entry on a subscription with message selectors: decides which consumer gets which
//! messages, and what happens to the rest.

use vela_codec::headers::excerpt;
use vela_log::{Position, TopicState};

use super::{MessageSelectorState, active, sole};
use crate::base::keys::{ConsumerKey, FilterKey};
use crate::context::EngineContext;
use crate::subscription::Subscription;
use crate::subscription::ack::MAX_WORDS;
use crate::subscription::consumers::{Consumer, ConsumerSet};
use crate::subscription::dispatch::{MessageIdAndRetryCount, OutgoingEntry};
use crate::subscription::dispatcher::{DispatchDecision, Dispatcher, EntryDispatchKeys};
use crate::subscription::entries::EntryTable;
use crate::subscription::entries::batch_mask::BatchIndexBitSet;
use crate::subscription::entries::excerpts::Excerpt;
use crate::subscription::permits::Permits;

/// The consumers and transactions that already hold part of a batch that message selectors have
/// split. Always empty except on Shared subscriptions.
#[derive(Default)]
pub(crate) struct FilteredBatchOwners {
    /// The consumers that hold part of the batch. This list and `groups` are sorted.
    holders: Vec<ConsumerKey>,
    /// The filters of the consumers that already hold part of the batch. No consumer with one of
    /// these filters gets a second part of it.
    groups: Vec<FilterKey>,
    /// The messages that a consumer or a transaction already holds. Later filtered copies
    /// (excerpts) of the batch omit them, so that acknowledging such a copy cannot acknowledge
    /// them.
    messages: BatchIndexBitSet,
    /// The mark-delete position, if the entry is dispatched ahead of queued entries. The groups that
    /// wait for those must not get it yet.
    overtakes: Option<Position>,
}

impl FilteredBatchOwners {
    fn of(sub: &Subscription, state: &TopicState, at: Position, entry: &OutgoingEntry) -> Self {
        let mut claims = FilteredBatchOwners::default();
        let Dispatcher::Shared = &sub.dispatcher else {
            return claims;
        };
        claims
            .holders
            .extend(sub.entries.held().holders(at).map(|it| it.owner));
        let unreserved = sub.unreserved(state, at);
        if (claims.holders.is_empty() && unreserved.is_none())
            || entry.count as usize > 64 * MAX_WORDS
        {
            return claims;
        }
        claims.holders.sort_unstable();
        claims
            .groups
            .extend(claims.holders.iter().map(|it| sub.consumers[*it].group));
        claims.groups.sort_unstable();
        claims.messages.clear(entry.count);
        if let Some(unreserved) = unreserved {
            claims.messages = BatchIndexBitSet::left_by(
                entry.count,
                sub.acks(state).ack_set(at).unwrap_or_default(),
            );
            claims
                .messages
                .remove(&BatchIndexBitSet::left_by(entry.count, &unreserved));
        }
        for holder in &claims.holders {
            match sub.entries.excerpts().and_then(|it| it.get(at, *holder)) {
                Some(excerpt) => claims.messages.add(&excerpt.mask),
                None => claims.messages.open(entry.count, &[]),
            }
        }
        claims
    }

    fn is_held(&self) -> bool {
        !self.holders.is_empty()
    }

    fn admits(&self, group: FilterKey) -> bool {
        self.groups.binary_search(&group).is_err()
    }
}

/// Chooses the consumer for an entry of a persistent topic by message selectors, using
/// [`MessageSelectorState::choose`].
#[inline(never)]
pub(crate) fn choose(
    sub: &mut Subscription,
    cx: &mut EngineContext,
    state: &TopicState,
    candidate: &EntryDispatchKeys,
    chosen: &mut OutgoingEntry,
    overtakes: bool,
) -> Option<DispatchDecision> {
    let mut claims = FilteredBatchOwners::of(sub, state, candidate.position, chosen);
    claims.overtakes = overtakes.then(|| sub.mark_delete(state));
    sub.selection.as_mut()?.choose(
        cx,
        (&mut sub.dispatcher, &sub.entries, &mut sub.consumers),
        candidate,
        chosen,
        claims,
    )
}

impl MessageSelectorState {
    /// Chooses a consumer and reduces the entry to the messages that it gets. Returns `None` if no
    /// ready consumer's selector matches any message.
    #[inline(never)]
    pub(crate) fn choose(
        &mut self,
        cx: &mut EngineContext,
        (dispatcher, entries, consumers): (&mut Dispatcher, &EntryTable, &mut ConsumerSet),
        candidate: &EntryDispatchKeys,
        chosen: &mut OutgoingEntry,
        claims: FilteredBatchOwners,
    ) -> Option<DispatchDecision> {
        (self.claims, self.cut) = (claims, None);
        let (judge, claims, settings) = (&mut self.judge, &self.claims, &cx.settings);
        let size = chosen.batch.then_some(chosen.count);
        let only = sole(dispatcher, consumers).map(|it| it.group);
        let batch = (judge.selects() || claims.messages.len() > 0)
            .then(|| judge.examine(&chosen.data, size, only.as_slice(), settings, &mut cx.work))
            .flatten();
        self.is_judged = batch.is_some();
        let is_in_order = |it: &Consumer| {
            let both = entries.unselected().zip(claims.overtakes);
            !both.is_some_and(|(all, passed)| all.is_behind(it.group, passed, candidate.position))
        };
        let Some(batch) = batch else {
            return (!claims.is_held()).then(|| {
                let is_free = claims.overtakes.is_some();
                match is_free.then(|| consumers.pick_among(is_in_order)).flatten() {
                    Some(key) => DispatchDecision::Send(key),
                    None => dispatcher.choose(entries, consumers, candidate, settings),
                }
            });
        };
        self.open.open(chosen.count, &chosen.ack_set);
        self.open.remove(&claims.messages);
        (judge.wanted(&self.open) > 0).then_some(())?;
        let selects = |it: &Consumer| {
            self.open.common(judge.matches(it.group).words()) > 0
                && claims.admits(it.group)
                && is_in_order(it)
        };
        let is_free = judge.groups() > 1;
        let choice = match dispatcher {
            Dispatcher::Shared if claims.is_held() || is_free => {
                cx.work += consumers.len() / 32;
                DispatchDecision::Send(consumers.pick_among(selects)?)
            }
            _ => dispatcher.choose(entries, consumers, candidate, settings),
        };
        if let DispatchDecision::Send(key) = choice
            && chosen.batch
            && let Some(mask) = self.excerpt_for(&consumers[key])
        {
            let Some(part) = self.part(chosen, &batch, &mask) else {
                self.is_judged = false;
                return (!self.claims.is_held()).then_some(choice);
            };
            (*chosen, self.cut) = (part, Some(mask));
        }
        Some(choice)
    }

    /// Reduces an entry, whose unpacked messages are `batch`, to those in `mask`.
    fn part(
        &self,
        whole: &OutgoingEntry,
        batch: &[u8],
        mask: &BatchIndexBitSet,
    ) -> Option<OutgoingEntry> {
        let ack_set = mask.narrow(&self.open);
        Some(OutgoingEntry {
            permits: Permits::finalize(mask.len(), &ack_set)?,
            data: excerpt(&whole.data, batch, mask.bits())?.freeze(),
            sent_count: mask.len(),
            ack_set,
            ..*whole
        })
    }

    /// Returns the messages of the last evaluated entry that this consumer gets, or `None` if it
    /// gets all or none of them.
    fn excerpt_for(&self, consumer: &Consumer) -> Option<BatchIndexBitSet> {
        let mut mask = self.judge.matches(consumer.group).clone();
        if !self.cuts_for(consumer) {
            mask.open(mask.size(), &[]);
        }
        mask.remove(&self.claims.messages);
        (!mask.is_all() && mask.len() > 0).then_some(mask)
    }

    /// Records that the entry was sent to the chosen consumer, and queues its remaining messages
    /// for other consumers.
    #[inline(never)]
    pub(crate) fn sent(
        &mut self,
        entries: &mut EntryTable,
        at: Position,
        dispatcher: &Dispatcher,
        (key, consumer): (ConsumerKey, &Consumer),
        permits: Permits,
    ) -> MessageIdAndRetryCount {
        self.count_sent(permits);
        let Some(mask) = self.cut.take() else {
            entries.set_excerpt(at, None);
            return MessageIdAndRetryCount::whole(at);
        };
        let divides = matches!(dispatcher, Dispatcher::Shared)
            && (self.judge.has_selector(consumer.group) || self.claims.messages.len() > 0);
        let id = if divides { mask.excerpt_id(at) } else { at };
        let retries = self
            .retries
            .lowest(at, mask.bits().zip(self.open.bits()).map(|(a, b)| a && b));
        let rejection = self.rejection();
        self.open.remove(&mask);
        let has_rest = divides && self.open.common(self.judge.kept().words()) > 0;
        // If a batch is split among consumers, its filtered-out messages are acknowledged only when
        // the last of those consumers is done.
        let rejection = rejection.filter(|_| !has_rest && !self.claims.is_held());
        entries.set_excerpt(at, Some(self.excerpt(id, key, consumer, mask, rejection)));
        if has_rest {
            self.enqueue(entries, at);
        }
        MessageIdAndRetryCount { id, retries }
    }

    fn excerpt(
        &self,
        id: Position,
        key: ConsumerKey,
        consumer: &Consumer,
        mask: BatchIndexBitSet,
        rejection: Option<(Vec<i64>, u32)>,
    ) -> Excerpt {
        let kept = self.judge.kept();
        let is_shared = kept.len() > kept.common(mask.words());
        Excerpt {
            consumer: key,
            arrival: consumer.arrival(),
            id,
            is_shared,
            mask,
            rejection,
        }
    }

    fn enqueue(&self, entries: &mut EntryTable, at: Position) {
        entries.await_selector(at, |it| {
            self.open.common(self.judge.matches(it).words()) > 0 && self.claims.admits(it)
        });
    }

    fn count_sent(&mut self, permits: Permits) {
        self.counts.accepted += u64::from(permits.get());
        self.unopened += u64::from(!self.is_judged && self.judge.selects());
    }

    /// Returns the ack set that acknowledges the unacknowledged messages that the filters reject,
    /// and the number of those messages.
    fn rejection(&self) -> Option<(Vec<i64>, u32)> {
        let count = self.open.len() - self.open.common(self.judge.kept().words());
        (count > 0).then(|| (self.open.rejecting(self.judge.kept()), count))
    }

    /// Handles an entry for which the message selectors chose no consumer. Exclusive and Failover
    /// subscriptions find its unselected messages again when they rewind for the next consumer. An
    /// entry of which parts are pending at consumers is dispatched again whenever one of them has
    /// acknowledged its part.
    #[inline(never)]
    pub(crate) fn pass(
        &mut self,
        entries: &mut EntryTable,
        at: Position,
        is_reserved: bool,
        dispatcher: &Dispatcher,
        consumers: &ConsumerSet,
    ) {
        if !self.is_judged {
            return;
        }
        let kept = self.open.common(self.judge.kept().words());
        if kept == 0 && !self.claims.is_held() {
            self.rejected.add(at, self.rejection());
        }
        self.counts.rescheduled += u64::from(kept);
        match active(dispatcher) {
            Some(key) => match is_reserved
                .then(|| self.excerpt_for(&consumers[key]))
                .flatten()
            {
                // The consumer's own part is not acknowledged before a transaction commits.
                Some(mask) => {
                    let excerpt = self.excerpt(at, key, &consumers[key], mask, None);
                    entries.set_excerpt(at, Some(excerpt));
                }
                None if kept > 0 => self.passed.insert(at),
                None => {}
            },
            None if kept > 0 => self.enqueue(entries, at),
            None => {}
        }
    }

    /// Records that an entry of a non-persistent topic was sent, like [`Self::sent`]. Returns the
    /// ack set of the messages that are left for other consumers.
    pub(crate) fn sent_once(&mut self, permits: Permits) -> Option<Vec<i64>> {
        self.count_sent(permits);
        Some(self.open.without(&self.cut.take()?))
    }

    /// Handles an entry of a non-persistent topic for which no consumer was chosen, like
    /// [`Self::pass`]. Returns how many of the `open` messages were dropped although a consumer
    /// wanted them.
    pub(crate) fn missed(&mut self, open: u32) -> u32 {
        let missed = if self.is_judged {
            self.judge.wanted(&self.open)
        } else {
            open
        };
        self.counts.rejected += u64::from(open - missed);
        missed
    }
}
