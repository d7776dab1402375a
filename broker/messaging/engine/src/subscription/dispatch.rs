//! Dispatch: which entry goes to which consumer, and what it costs.
//!
//! The dispatcher of the subscription's type chooses the consumer; the rest is the same for all
//! types. The entry's cost in permits is computed once. The entry is added to the pending acks, the
//! consumer is charged that cost, and the MESSAGE states the same number ([`super::permits`]).

mod gathering;
mod limits;
mod order;
mod outgoing;
mod parsed;
mod reading;
mod skipping;
mod transfers;

use std::ops::ControlFlow;

use bytes::Bytes;

pub(crate) use self::gathering::Search;
pub(crate) use self::outgoing::{MessageIdAndRetryCount, OutgoingEntry, prepare};
pub(crate) use self::parsed::ParsedRun;
pub(crate) use self::transfers::Transfer;
use super::consumers::{Consumer, ConsumerSet};
use super::content::EntryContentKind;
use super::delayed::{self, DelayedDeliveryConfig};
use super::dispatcher::{DispatchDecision, EntryDispatchKeys};
use super::entries::{Delivery, masked};
use super::permits::Permits;
use super::selection::{choice, ordered_ids};
use super::unacked::PerCoreUnackedCounter;
use super::{Subscription, TopicLogView};
use crate::base::keys::{ConsumerKey, SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::commit::catch_up::STRIDE;
use crate::compaction::CompactedEntry;
use crate::context::{EngineContext, POLL_WORK, VISIT_WORK};
use crate::message::{DispatchedEntry, SessionMessage};
use vela_base::prefetch::prefetch;
use vela_log::{AckedId, Position, TopicState};

/// Maximum number of entries that one subscription dispatches before yielding to other subscriptions.
pub(super) const TURN_ENTRIES: usize = 4096;
/// Number of entries after which a subscription yields once the event loop iteration has used its [work
/// budget](POLL_WORK).
const PASS_ENTRIES: usize = 64;
/// The overhead of an entry in transit, in bytes. It counts, with the entry's size, against the consumer's limit of unwritten bytes.
pub(crate) const ENTRY_COST: usize = 64;
/// The first protocol version in which clients understand batches.
const BATCH_VERSION: i32 = 4;

/// Where a dispatched entry comes from.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
enum DispatchedEntrySource {
    /// The dispatcher had parked the entry because its consumer could not receive it.
    Aside,
    /// The entry is redelivered.
    Replay,
    /// A delayed entry is due.
    Due,
    /// The entry was queued because no ready consumer's selector matched it.
    Queued,
    /// The entry is read for the first time.
    New,
    /// The entry is read from the compacted view for the first time.
    Compacted,
}

/// Acknowledges entries that no client may see.
fn acknowledge_hidden(log: &mut TopicLogView<'_>, sub: &mut Subscription, hidden: &[Position]) {
    let ids: Vec<AckedId<'_>> = hidden.iter().copied().map(AckedId::whole).collect();
    for id in &ids {
        sub.apply(log, id);
    }
    if let Some(cursor) = sub.cursor {
        log.commits.append_acks(log.state.id, cursor, &ids);
    }
}

/// The result of inspecting an entry.
enum EntryDispatchEligibility {
    /// The entry is to be delivered, if a consumer can take it.
    Open(EntryDispatchKeys, OutgoingEntry),
    /// The entry is skipped.
    Passed,
    /// The entry cannot be read now, so the subscription waits.
    Waits,
    /// The next pass begins with a search for the entry's other chunks.
    Yields,
}

impl Subscription {
    /// Starts to load what a dispatch pass touches first. With many subscriptions, most of it has
    /// left the processor's cache since the last pass.
    #[inline]
    pub(crate) fn prefetch(&self, state: &TopicState) {
        // The subscriptions of a topic are in one array.
        prefetch(std::ptr::from_ref(self).wrapping_add(1));
        prefetch(self.acks(state));
        self.consumers
            .first()
            .into_iter()
            .for_each(|it| prefetch(it));
    }

    /// Makes one dispatch pass: delivers the entries that consumers have permits for.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut EngineContext,
        mut log: TopicLogView<'_>,
        (unacked, parsed): (&mut PerCoreUnackedCounter, &mut ParsedRun),
        key: (TopicKey, SubscriptionKey),
        rule: DelayedDeliveryConfig,
        now: Now,
    ) -> DispatchOutcome {
        let mut pass = DispatchContext {
            has_redeliveries: self.dispatcher.tracks_pending()
                && !self.acks(log.state).redeliveries().is_empty(),
            unacked,
            parsed,
            key,
            log: &mut log,
            sub: self,
            hidden: Vec::new(),
            discarded: Vec::new(),
            wake_at: None,
            completes_message: false,
            unreadable: 0,
            compacted: None,
            untouched: None,
            kept: 0,
            overtakes: false,
            only_overtakes: None,
            run: DeliveryRun::default(),
            rule,
        };
        let mut again = pass.dispatch(cx, now);
        let (mut hidden, unreadable) = (std::mem::take(&mut pass.hidden), pass.unreadable);
        let (incomplete, wake_at) = (pass.discarded.len() as u32, pass.wake_at);
        if incomplete > 0 {
            hidden.append(&mut pass.discarded);
            again |= self.unblock(cx, None);
        }
        let trims = !hidden.is_empty();
        if trims {
            self.defer_hidden(&mut log, &mut hidden);
            acknowledge_hidden(&mut log, self, &hidden);
        }
        if !self.entries.delayed.is_empty() {
            again |= delayed::end_pass(&mut log, self, &rule, now);
            // The final sweep of a terminated topic has waited for the delayed entries.
            again |= self.entries.delayed.is_empty() && self.entries.chunks().is_some();
        }
        if self.unreadable.is_some() && !log.commits.readers.contains(&key.0) {
            self.unreadable = None;
        }
        // Count the last few entries (fewer than `STRIDE`) toward the next measurement of the
        // subscription's memory, because the dispatch loop has not counted them.
        self.memory.note(2);
        DispatchOutcome {
            again,
            trims,
            unreadable,
            // A reader has no backlog to discard from.
            incomplete: self.cursor.map_or(0, |_| incomplete),
            wake_at,
        }
    }
}

/// The outcome of a dispatch pass.
#[derive(Default)]
pub(crate) struct DispatchOutcome {
    /// Whether the pass yielded with work remaining, so that another pass should run.
    pub(crate) again: bool,
    /// Whether entries were acknowledged, so that ledgers may be trimmed.
    pub(crate) trims: bool,
    /// The number of damaged entries that were skipped.
    pub(crate) unreadable: u32,
    /// The number of chunks that were acknowledged because their messages are incomplete.
    pub(crate) incomplete: u32,
    /// The time at which a pass has to look for abandoned chunked messages.
    pub(crate) wake_at: Option<u64>,
}

impl DispatchOutcome {
    /// Adds the outcome of another subscription's pass, without its `wake_at`.
    #[inline]
    pub(crate) fn add(&mut self, other: &DispatchOutcome) {
        self.again |= other.again;
        self.trims |= other.trims;
        self.unreadable += other.unreadable;
        self.incomplete += other.incomplete;
    }
}

/// One dispatch pass of one subscription.
struct DispatchContext<'a, 'l> {
    log: &'a mut TopicLogView<'l>,
    sub: &'a mut Subscription,
    unacked: &'a mut PerCoreUnackedCounter,
    parsed: &'a mut ParsedRun,
    key: (TopicKey, SubscriptionKey),
    hidden: Vec<Position>,
    /// The chunks of incomplete messages, which are acknowledged after the pass.
    discarded: Vec<Position>,
    wake_at: Option<u64>,
    /// Whether the current entry is the last chunk of a message, which is delivered in its place.
    completes_message: bool,
    unreadable: u32,
    /// The entry of the compacted view that is being dispatched ([`DispatchedEntrySource::Compacted`]), or
    /// `None` if it is acknowledged.
    compacted: Option<CompactedEntry>,
    /// The end of a range of new entries that need no cursor lookup: all entries of this ledger from the read position
    /// up to here are committed and wholly unacknowledged. The cursor does not change during a pass.
    untouched: Option<Position>,
    has_redeliveries: bool,
    /// Bytes of reserved output memory that consumers keep after the dispatch pass, because the pass stopped only for a disk read or to
    /// yield.
    kept: usize,
    /// Whether the current entry may be ahead of entries that message selectors have queued for a ready consumer.
    overtakes: bool,
    /// The value of `overtakes` for the rest of the pass, once the other end of the selectors' queue waits for a storage read.
    only_overtakes: Option<bool>,
    /// The latest deliveries, which are not yet sent to their consumer's session.
    run: DeliveryRun,
    rule: DelayedDeliveryConfig,
}

impl DispatchContext<'_, '_> {
    /// Runs the pass. Returns `true` if it yielded with work remaining.
    fn dispatch(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        if !self.sub.entries.delayed.is_empty() {
            cx.work += delayed::read_on(self.log, self.sub, self.key.0, &self.rule, now);
        }
        cx.work += VISIT_WORK;
        self.sub.watch_holdings(self.log.state, now);
        let resumed = self.sub.entries.is_within_chunks();
        let paused = resumed.then(|| self.resume_chunks(cx, now).break_value());
        let sub = &mut *self.sub;
        if sub.entries.keys().is_some() {
            let mark_delete = sub.acks(self.log.state).mark_delete();
            sub.entries
                .begin_pass(&sub.consumers, mark_delete, &cx.settings);
        }
        let mut more = match (paused.flatten(), &self.sub.selection) {
            (Some(yields), _) => yields,
            (None, None) => self.dispatch_entries::<false>(cx, now),
            (None, Some(_)) => self.dispatch_selected(cx, now),
        };
        more |= self.sub.entries.chunks().is_some() && self.sweep(now);
        self.run.send(cx, &mut self.sub.consumers, now);
        cx.output
            .end_pass(self.key, if more { usize::MAX } else { self.kept });
        self.sub.dispatcher.end_pass();
        // A Shared consumer's round-robin turn ends with the pass, so that messages arriving one by one rotate among
        // the consumers.
        self.sub.consumers.end_turn();
        self.sub.consumers.finish_pass();
        more
    }

    #[inline(never)]
    fn dispatch_selected(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        self.dispatch_entries::<true>(cx, now)
    }

    /// Dispatches entries while a consumer can receive one. Returns `true` if the loop yielded with work remaining.
    ///
    /// The loop is compiled twice, so that subscriptions without message selectors do not pay for them. Its steps are
    /// `#[inline(always)]` because the compiler would not inline them into two callers.
    fn dispatch_entries<const SELECTS: bool>(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        for done in 1..=self.sub.memory.pass_entries() {
            if !self.sub.dispatcher.is_ready(&self.sub.consumers)
                || (done % STRIDE == 0 && !self.may_catch_up())
            {
                return false;
            }
            if (done % PASS_ENTRIES == 0 || (SELECTS && done > 1)) && cx.work >= POLL_WORK {
                return true;
            }
            let Some((position, source)) = self.next::<SELECTS>() else {
                return false;
            };
            if !self.sub.within_budget() {
                return false;
            }
            if done == 1 && !self.reserve_for_read(cx, position, source) {
                return false;
            }
            if SELECTS && source == DispatchedEntrySource::Queued && self.pass_unseen(cx, position)
            {
                continue;
            }
            let (candidate, mut chosen) = match self.inspect(cx, position, source, now) {
                EntryDispatchEligibility::Open(candidate, chosen) => (candidate, chosen),
                EntryDispatchEligibility::Passed => continue,
                EntryDispatchEligibility::Yields => return true,
                EntryDispatchEligibility::Waits if SELECTS && self.evades(source) => continue,
                EntryDispatchEligibility::Waits => return false,
            };
            if self.completes_message {
                match self.dispatch_chunked::<SELECTS>(cx, candidate, chosen, source, now) {
                    ControlFlow::Continue(()) => continue,
                    ControlFlow::Break(yields) => return yields,
                }
            }
            let Some(choice) = self.choose::<SELECTS>(cx, &candidate, &mut chosen) else {
                self.pass_unselected(position, source);
                continue;
            };
            match choice {
                DispatchDecision::Send(to) if !self.admit(cx, to, &mut chosen.data) => {}
                DispatchDecision::Send(consumer) => {
                    self.taken(position, source);
                    let label = self.label::<SELECTS>(position, consumer, &chosen);
                    let bytes = chosen.data.len() + ENTRY_COST;
                    if !self.send(cx, consumer, &candidate, (chosen, label), now) {
                        cx.output
                            .release(self.sub.consumers[consumer].outlet, bytes);
                    }
                }
                DispatchDecision::Park => self.park(&candidate, source),
                DispatchDecision::Nobody => return false,
            }
        }
        true
    }

    /// Dispatches the message that ends with the chunk `last`. A break says whether the pass yields.
    #[cold]
    fn dispatch_chunked<const SELECTS: bool>(
        &mut self,
        cx: &mut EngineContext,
        candidate: EntryDispatchKeys,
        mut last: OutgoingEntry,
        source: DispatchedEntrySource,
        now: Now,
    ) -> ControlFlow<bool> {
        self.completes_message = false;
        let at = candidate.position;
        match self.choose::<SELECTS>(cx, &candidate, &mut last) {
            None => self.pass_unselected(at, source),
            Some(DispatchDecision::Park) => self.park(&candidate, source),
            Some(DispatchDecision::Nobody) => return ControlFlow::Break(false),
            Some(DispatchDecision::Send(to)) => {
                self.taken(at, source);
                let label = self.label::<SELECTS>(at, to, &last);
                if self.hold(to, &candidate, &last, label.id).is_some()
                    && self.begin_transfer(cx, (at, to), label.retries, now)
                {
                    return ControlFlow::Break(true);
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn park(&mut self, candidate: &EntryDispatchKeys, source: DispatchedEntrySource) {
        if source != DispatchedEntrySource::Aside {
            self.taken(candidate.position, source);
        }
        self.sub.entries.set_aside(candidate);
    }

    /// Records which messages of its batch a delivery has, and returns its message id.
    #[inline(always)]
    fn label<const SELECTS: bool>(
        &mut self,
        at: Position,
        consumer: ConsumerKey,
        chosen: &OutgoingEntry,
    ) -> MessageIdAndRetryCount {
        let (sub, state) = (&mut *self.sub, &*self.log.state);
        let mut label = MessageIdAndRetryCount::whole(at);
        if SELECTS && let Some(selection) = &mut sub.selection {
            let to = (consumer, &sub.consumers[consumer]);
            label = selection.sent(&mut sub.entries, at, &sub.dispatcher, to, chosen.permits);
        }
        // An excerpt with its own id omits the reserved messages.
        if state.transactions.is_some() && !label.id.is_excerpt() {
            masked::note_delivery(sub, state, at, chosen.count);
        }
        if SELECTS {
            label.id = ordered_ids::for_consumer(sub, self.log.state, consumer, label.id);
        }
        label
    }

    /// Chooses the consumer for an entry. Returns `None` if no ready consumer's selector takes it.
    #[inline(always)]
    fn choose<const SELECTS: bool>(
        &mut self,
        cx: &mut EngineContext,
        candidate: &EntryDispatchKeys,
        chosen: &mut OutgoingEntry,
    ) -> Option<DispatchDecision> {
        let sub = &mut *self.sub;
        if SELECTS {
            return choice::choose(sub, cx, self.log.state, candidate, chosen, self.overtakes);
        }
        let consumers = &mut sub.consumers;
        Some((sub.dispatcher).choose(&sub.entries, consumers, candidate, &cx.settings))
    }

    /// Charges an entry to the memory pool that all connections share for unwritten output. Returns `false` if the consumer must wait for
    /// that memory.
    #[inline(always)]
    fn admit(&mut self, cx: &mut EngineContext, index: ConsumerKey, data: &mut Bytes) -> bool {
        let (consumer, who) = (&self.sub.consumers[index], (self.key.0, self.key.1, index));
        if (cx.output).admit(consumer.outlet, who, prepare(consumer, data)) {
            return true;
        }
        self.sub.consumers.await_pool(index, true);
        // The read position does not advance, and acknowledged entries may lie between it and the cached range of unacknowledged entries,
        // so discard that range.
        self.untouched = None;
        false
    }

    /// Reads an entry and decides whether it, or a part of it, is to be delivered now.
    #[inline(always)]
    fn inspect(
        &mut self,
        cx: &mut EngineContext,
        position: Position,
        source: DispatchedEntrySource,
        now: Now,
    ) -> EntryDispatchEligibility {
        let mut unreserved = None;
        if self.log.state.transactions.is_some()
            && let Some(passed) = self.inspect_transactions(position, source, &mut unreserved)
        {
            return passed;
        }
        let (data, content) = match self.read_parsed(position, source) {
            Some(Some(parsed)) => parsed,
            Some(None) => return self.skip_entry(position, source),
            None => return EntryDispatchEligibility::Waits,
        };
        cx.work += 1;
        if data.len() >= 1 << 10 {
            self.note_size(cx, position, data.len());
        }
        let content = match content {
            EntryContentKind::Messages(content) => content,
            EntryContentKind::Hidden(why) => return self.hide(cx, why, position, source),
        };
        if !self.sub.dispatcher.wants(content.key_hash) {
            // No consumer wants this key hash. Skip the entry without acknowledging it, because a later consumer may want it.
            return self.skip_entry(position, source);
        }
        if let Some(at) = content.deliver_at
            && self.delay((at, position), source, &data, now.wall_ms)
        {
            // The skipped entry costs no permits, and dispatch continues with later entries.
            return self.skip_entry(position, source);
        }
        let ack_set = unreserved.as_deref().or(self.ack_set(position, source));
        let ack_set = ack_set.map_or_else(Vec::new, <[i64]>::to_vec);
        let Some(permits) = Permits::finalize(content.count, &ack_set) else {
            if self.sub.unreserved(self.log.state, position).is_some() {
                // The ack set's remaining bits lie beyond the batch. Skip the entry without acknowledging it, because a
                // transaction abort may still release messages.
                return self.skip_entry(position, source);
            }
            // The entry's consumers have acknowledged each of its messages.
            return self.ack_hidden_entry(position, source);
        };
        if let Some(chunk) = content.chunk.filter(|_| !content.batch)
            && let Some(passed) = self.gather((position, chunk), source, now)
        {
            return passed;
        }
        let key_hash = content.key_hash;
        let candidate = EntryDispatchKeys { position, key_hash };
        let chosen = OutgoingEntry {
            data,
            count: content.count,
            sent_count: content.count,
            batch: content.batch,
            permits,
            ack_set,
        };
        EntryDispatchEligibility::Open(candidate, chosen)
    }

    #[inline]
    fn note_size(&mut self, cx: &mut EngineContext, position: Position, bytes: usize) {
        cx.work += bytes >> 10;
        cx.size_work += bytes >> 10;
        if bytes > cx.settings.max_message_size as usize + vela_codec::FRAME_PADDING {
            super::losses::note_oversized(self.sub, position);
        }
    }

    /// Returns the ack set of an entry's remaining messages, if the entry is partly acknowledged or partly compacted.
    #[inline(always)]
    fn ack_set(&self, position: Position, source: DispatchedEntrySource) -> Option<&[i64]> {
        match source {
            DispatchedEntrySource::Compacted => {
                self.compacted.as_ref().map(|entry| entry.kept.as_slice())
            }
            DispatchedEntrySource::New if Some(position) <= self.untouched => None,
            _ => self.sub.acks(self.log.state).ack_set(position),
        }
    }

    /// Adds an entry to the pending acks, deducts its permits and sends it. Returns `false`,
    /// without deducting permits, if the entry cannot be assigned to the consumer.
    #[inline(always)]
    fn send(
        &mut self,
        cx: &mut EngineContext,
        index: ConsumerKey,
        candidate: &EntryDispatchKeys,
        (chosen, MessageIdAndRetryCount { id, retries }): (OutgoingEntry, MessageIdAndRetryCount),
        now: Now,
    ) -> bool {
        let (position, permits) = (candidate.position, chosen.permits);
        let tracks = self.sub.dispatcher.tracks_pending();
        let sub = &mut *self.sub;
        if !understands(&sub.consumers[index], chosen.batch) {
            // The consumer still receives the entries before this one.
            self.run.send(cx, &mut sub.consumers, now);
            sub.disconnect(cx, index);
            // The entry goes to one of the remaining consumers.
            if tracks {
                sub.entries.set_aside(candidate);
            }
            return false;
        }
        let Some(unacked) = self.hold(index, candidate, &chosen, id) else {
            return false;
        };
        let redelivery_count = self.redelivery_count(position, retries);
        let sub = &mut *self.sub;
        sub.charge(index, permits, chosen.sent_count, chosen.data.len());
        let delivery = DispatchedEntry {
            position: id,
            partition: self.log.partition,
            redelivery_count,
            ack_set: chosen.ack_set,
            epoch: sub.consumers[index].epoch.filter(|_| !tracks),
            permits: permits.get(),
            data: chosen.data,
        };
        self.run.push(cx, &mut sub.consumers, index, delivery, now);
        if tracks {
            limits::block_if_reached(sub, cx, index, position, unacked, now.ms);
            // The unacked count only rises here, so no subscription can become unblocked.
            self.unacked.update_unacked(cx, self.key, sub);
        }
        true
    }

    /// Adds an entry to the pending acks, if the subscription has them. Returns the consumer's number
    /// of unacknowledged messages, or `None` if the entry cannot be assigned to it.
    #[inline(always)]
    fn hold(
        &mut self,
        consumer: ConsumerKey,
        candidate: &EntryDispatchKeys,
        chosen: &OutgoingEntry,
        id: Position,
    ) -> Option<u64> {
        if !self.sub.dispatcher.tracks_pending() {
            return Some(0);
        }
        let delivery = Delivery {
            consumer,
            permits: chosen.permits,
            batch: chosen.count,
            is_part: id.is_excerpt(),
        };
        self.sub.entries.hold(candidate, delivery)
    }

    #[inline(always)]
    fn redelivery_count(&self, at: Position, retries: u32) -> u32 {
        match self.has_redeliveries {
            true => retries.saturating_add(self.sub.acks(self.log.state).redeliveries().get(at)),
            false => retries,
        }
    }
}

/// Consecutive deliveries to one consumer, which are already charged to it. They share one lookup
/// of the session, one internal message and one update of the statistics.
///
/// A run is sent at the latest when its dispatch pass ends, which bounds its length.
#[derive(Default)]
struct DeliveryRun {
    /// The receiver of `entries`; meaningless while there are none.
    consumer: ConsumerKey,
    entries: Vec<DispatchedEntry>,
}

impl DeliveryRun {
    /// Adds a delivery, after sending the earlier ones if they are for another consumer.
    #[inline(always)]
    fn push(
        &mut self,
        cx: &mut EngineContext,
        consumers: &mut ConsumerSet,
        consumer: ConsumerKey,
        delivery: DispatchedEntry,
        now: Now,
    ) {
        if self.entries.is_empty() || self.consumer != consumer {
            self.send(cx, consumers, now);
            (self.consumer, self.entries) = (consumer, cx.runs.deliveries.take());
        }
        self.entries.push(delivery);
    }

    /// Sends the collected deliveries, if there are any, to their consumer's session.
    fn send(&mut self, cx: &mut EngineContext, consumers: &mut ConsumerSet, now: Now) {
        if self.entries.is_empty() {
            return;
        }
        let consumer = &mut consumers[self.consumer];
        consumer.count_sent(&self.entries, now);
        let (client, run) = (consumer.client, std::mem::take(&mut self.entries));
        cx.post_to_session(client.session, SessionMessage::Deliver { client, run });
    }
}

/// Returns whether the consumer's protocol version supports an entry, which may be a `batch`.
#[inline]
fn understands(consumer: &Consumer, batch: bool) -> bool {
    !batch || consumer.version >= BATCH_VERSION
}

impl Subscription {
    /// Returns whether the consumer's protocol version supports the entry. Disconnects a client that is too old for
    /// batches.
    #[inline]
    pub(crate) fn can_read(
        &mut self,
        cx: &mut EngineContext,
        index: ConsumerKey,
        batch: bool,
    ) -> bool {
        let can = understands(&self.consumers[index], batch);
        if !can {
            self.disconnect(cx, index);
        }
        can
    }

    #[cold]
    fn disconnect(&mut self, cx: &mut EngineContext, index: ConsumerKey) {
        let session = self.consumers[index].client.session;
        self.consumers.stop_delivery(index);
        cx.post_to_session(session, SessionMessage::Disconnect { session });
    }

    /// Charges an entry of `count` messages and `bytes` bytes to the consumer's permits and to the
    /// dispatch rates.
    #[inline(always)]
    fn charge(&mut self, index: ConsumerKey, permits: Permits, count: u32, bytes: usize) {
        self.spend(permits.get().into(), bytes as u64);
        self.consumers
            .charge(index, permits, count, bytes + ENTRY_COST);
    }

    /// Deducts the permits for an entry of `count` messages and sends the entry to the consumer's session. The entry must already be
    /// [prepared](prepare) and charged to the memory pool for unwritten output.
    #[inline(always)]
    pub(crate) fn deliver(
        &mut self,
        cx: &mut EngineContext,
        index: ConsumerKey,
        permits: Permits,
        count: u32,
        delivery: DispatchedEntry,
        now: Now,
    ) {
        self.charge(index, permits, count, delivery.data.len());
        let consumer = &mut self.consumers[index];
        consumer.count_sent(std::slice::from_ref(&delivery), now);
        cx.deliver(consumer.client, delivery);
    }
}
