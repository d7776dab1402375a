//! The topic-level parts of dispatch and acknowledgment, including the per-core limits.

use vela_base::invariant::subtract;
use vela_log::Position;
use vela_proto::ServerError;

use super::cursor::ConsumerDisconnectReason;
use crate::base::discards::Discard;
use crate::base::keys::{ConsumerKey, SlabKey, SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue, TopicTimerAction};
use crate::context::output_pool::PerCoreConsumerKey;
use crate::context::{POLL_WORK, VISIT_WORK};
use crate::limits::PerCoreLimiters;
use crate::message::{AckedId, StaticServerError};
use crate::metadata::MessageAndByteRate;
use crate::subscription::content::stored_batch_size;
use crate::subscription::delayed::{self, DelayedDeliveryConfig};
use crate::subscription::dispatch::{DispatchOutcome, ParsedRun};
use crate::subscription::{Subscription, TopicLogView, memory, recall, redeliveries, roles};
use crate::topic::compaction::view_of;
use crate::topic::produce::terminate;
use crate::topic::replicated_subscriptions::CursorAckSnapshot;
use crate::topic::replication::{FOREIGN_ID, is_foreign, reading};
use crate::topic::{Topic, TopicContext, discards, non_persistent};

/// Returns whether a subscription takes part in dispatch now.
#[inline(always)]
fn is_dispatched(sub: &Subscription) -> bool {
    !(sub.resetting || sub.awaits_acks || sub.consumers.is_empty()) && roles::visible(sub.role)
}

/// Sets a subscription's timer for delayed messages, or cancels it.
#[inline]
fn set_delay_timer(
    sub: &mut Subscription,
    (topic, key): (TopicKey, SubscriptionKey),
    at: Option<u64>,
    timers: &mut ShardTimerQueue,
    limits: &mut PerCoreLimiters,
) {
    let before = sub.entries.delayed.replace_timer(at);
    if before == at {
        return;
    }
    let timer = ShardTimerAction::Topic(topic, TopicTimerAction::Delayed(key));
    if let Some(before) = before {
        timers.cancel(before, timer);
        subtract!(
            limits.delayed_subscriptions,
            1,
            "subscriptions with delayed messages"
        );
    }
    if let Some(at) = at {
        timers.set(at, timer);
        limits.delayed_subscriptions += 1;
    }
}

/// Schedules a subscription's next check for due delayed messages, and registers it to release
/// memory if memory becomes short.
#[inline]
fn plan_delayed(
    sub: &mut Subscription,
    key: (TopicKey, SubscriptionKey),
    rule: &DelayedDeliveryConfig,
    now: Now,
    timers: &mut ShardTimerQueue,
    limits: &mut PerCoreLimiters,
) {
    let deadline = sub.entries.delayed.deadline(rule, now);
    set_delay_timer(sub, key, deadline, timers, limits);
    if sub.entries.delayed.could_give_way(rule) {
        limits.dispensable.insert(key);
    }
}

/// Sets the subscription's timers: one to measure its memory again if it is paused or still has
/// collections to free, and one to unblock consumers that hold a suspected poison message.
fn set_memory_timer(
    sub: &mut Subscription,
    (topic, key): (TopicKey, SubscriptionKey),
    timers: &mut ShardTimerQueue,
    now_ms: u64,
) {
    if let Some(at) = sub.losses.as_mut().and_then(|it| it.start_timer(now_ms)) {
        timers.set(
            at,
            ShardTimerAction::Topic(topic, TopicTimerAction::Trials(key)),
        );
    }
    if let Some(at) = sub.memory.start_timer(!sub.consumers.is_empty(), now_ms) {
        timers.set(
            at,
            ShardTimerAction::Topic(topic, TopicTimerAction::SubscriptionMemory(key)),
        );
    }
}

/// Has the topic dispatch soon after `at`. The time is rounded, so that subscriptions share a timer.
#[inline]
fn set_chunk_timer(topic: TopicKey, at: Option<u64>, timers: &mut ShardTimerQueue) {
    if let Some(at) = at {
        let timer = ShardTimerAction::Topic(topic, TopicTimerAction::Chunks);
        timers.set(at.next_multiple_of(10_000), timer);
    }
}

impl Topic {
    /// Dispatches on all subscriptions, or continues the round that their selectors have interrupted.
    #[inline]
    pub(crate) fn dispatch_round(&mut self, cx: &mut TopicContext<'_>) {
        let first = std::mem::take(&mut self.next_sub) as usize;
        self.dispatch(cx, |key| key.slot() >= first);
        if first > 0 {
            // The earlier subscriptions may have new work by now.
            self.mark_dirty(cx.dirty);
        }
    }

    /// Dispatches entries on the subscriptions selected by `which`, as far as their consumers have
    /// permits.
    pub(crate) fn dispatch(
        &mut self,
        cx: &mut TopicContext<'_>,
        which: impl Fn(SubscriptionKey) -> bool,
    ) {
        if self.has_relative_rate {
            self.follow_publishes(cx);
        }
        if !self.replicators.is_empty() {
            reading::dispatch(self, cx, &which);
        }
        if !self.is_persistent() {
            let all = self.subs.values_mut(roles::any);
            return all.for_each(non_persistent::end_pass);
        }
        self.dispatch_stored(cx, which);
    }

    /// Runs one dispatch pass on each selected subscription of a persistent topic. Stops once
    /// selectors have taken a whole [work budget](POLL_WORK), because each unpacks every batch.
    #[inline(always)]
    fn dispatch_stored(
        &mut self,
        cx: &mut TopicContext<'_>,
        which: impl Fn(SubscriptionKey) -> bool,
    ) {
        let (rule, now, readable) = (self.delay_rule(cx), cx.now, self.last_readable());
        let (mut all, mut releases, mut selecting) = (DispatchOutcome::default(), false, None);
        let state = self.state.change(&mut cx.commits.checkpoint);
        let mut parsed = ParsedRun::new(self.subs.len());
        let mut subs = self.subs.iter_mut(roles::any).peekable();
        while let Some((key, sub)) = subs.next() {
            if !which(key) || !is_dispatched(sub) {
                continue;
            }
            if let Some((_, next)) = subs.peek() {
                next.prefetch(state);
            }
            if selecting >= Some(POLL_WORK) {
                (self.next_sub, all.again) = (key.slot() as u32, true);
                break;
            }
            let (key, work) = ((self.key, key), cx.engine.work + VISIT_WORK);
            let mut log = TopicLogView {
                state,
                commits: cx.commits,
                confirmed: readable,
                partition: self.name.partition(),
                view: view_of(&self.compaction),
            };
            let recalls = recall::is_in_progress(sub)
                && !recall::finish(sub, cx.engine, &mut log, self.key, now);
            releases |= cx.limits.unacked.update_unacked(cx.engine, key, sub);
            if recalls {
                continue;
            }
            let sharing = cx.limits.delayed_subscriptions;
            let rule = sub.entries.delayed.within_memory(rule, cx.engine, sharing);
            if sub.throttle.is_some() {
                cx.limits.dispatch.begin_pass(cx.engine, sub, &log, now);
            }
            if cx.limits.is_memory_pressed {
                memory::measure(sub, log.state, &cx.engine.account, &self.name);
                set_memory_timer(sub, key, cx.timers, now.ms);
            }
            let shared = (&mut cx.limits.unacked, &mut parsed);
            let done = sub.dispatch(cx.engine, log, shared, key, rule, now);
            if let Some(throttle) = &mut sub.throttle {
                all.again |= cx.limits.dispatch.end_pass(throttle, key, now);
            }
            plan_delayed(sub, key, &rule, now, cx.timers, cx.limits);
            if sub.memory.is_stale() {
                all.again |= memory::measure(sub, state, &cx.engine.account, &self.name);
                set_memory_timer(sub, key, cx.timers, now.ms);
            }
            all.add(&done);
            set_chunk_timer(self.key, done.wake_at, cx.timers);
            if sub.selection.is_some() {
                *selecting.get_or_insert(0) += cx.engine.work - work;
            }
        }
        drop(subs);
        self.finish_dispatch(cx, &all, selecting.is_some());
        if releases {
            cx.limits.release_unacked();
        }
    }

    /// Acts on the outcome of the subscriptions' passes. `selects` says whether any has a selector.
    #[inline(always)]
    fn finish_dispatch(&mut self, cx: &mut TopicContext<'_>, all: &DispatchOutcome, selects: bool) {
        discards::count(self, cx.engine, Discard::Unreadable, all.unreadable.into());
        discards::count(
            self,
            cx.engine,
            Discard::IncompleteChunks,
            all.incomplete.into(),
        );
        if selects {
            super::selectors::acknowledge_all_rejected(self, cx);
        }
        if all.trims {
            self.trim(cx.commits, cx.now);
        }
        if all.again {
            self.mark_dirty(cx.dirty);
        }
    }

    #[inline]
    fn delay_rule(&self, cx: &TopicContext<'_>) -> DelayedDeliveryConfig {
        let (limits, settings) = (self.limits.unwrap_or_default(), &cx.engine.settings);
        DelayedDeliveryConfig {
            enabled: limits.delayed,
            tick_ms: limits.delay_tick_ms.max(1),
            strict: settings.is_delayed_delivery_deliver_at_time_strict,
            limit: delayed::limit(cx.limits.delayed_subscriptions, settings),
            is_short: false,
        }
    }

    fn follow_publishes(&mut self, cx: &mut TopicContext<'_>) {
        let inbound = &self.counters.inbound;
        let messages = match cx
            .engine
            .settings
            .dispatch_throttling_on_batch_message_enabled
        {
            true => self.counters.entries_added,
            false => inbound.messages.total(),
        };
        let totals = MessageAndByteRate {
            messages,
            bytes: inbound.bytes.total(),
        };
        let subs = self.subs.iter(roles::any).map(|(key, _)| key);
        cx.limits
            .dispatch
            .follow_publishes(self.key, subs, totals, cx.now);
    }

    /// Resumes a subscription that a dispatch rate limiter has released from its queue. The
    /// subscription is served immediately, because the limiter's remaining tokens decide whether
    /// the next subscription is released.
    pub(crate) fn resume_throttled(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if let Some(throttle) = &mut self.subs[key].throttle {
            throttle.queued = None;
        }
        self.dispatch(cx, |each| each == key);
    }

    /// Records that a consumer's connection has written `bytes` dispatched bytes to its socket.
    #[inline]
    pub(crate) fn written(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        consumer: ConsumerKey,
        bytes: usize,
    ) {
        let consumers = &mut self.subs[key].consumers;
        cx.engine.output.release(consumers[consumer].outlet, bytes);
        if consumers.written(consumer, bytes) {
            self.mark_dirty(cx.dirty);
        }
    }

    /// Resumes dispatch to a consumer for which memory has become available in the pool for
    /// unwritten output. The consumer may have left meanwhile. Only its subscription is dispatched.
    pub(crate) fn resume_consumer(&mut self, cx: &mut TopicContext<'_>, who: PerCoreConsumerKey) {
        let (_, key, consumer) = who;
        if let Some(sub) = self.subs.find_mut(key)
            && sub.consumers.find(consumer).is_some()
        {
            sub.consumers.await_pool(consumer, false);
            self.dispatch(cx, |each| each == key);
            terminate::announce_end(self, cx, key);
        }
    }

    /// Refunds the permits that a consumer does not return for a batch that it has discarded as
    /// unreadable.
    #[cold]
    pub(crate) fn refund(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        consumer: ConsumerKey,
        at: Position,
    ) {
        let (state, sub) = (&*self.state, &self.subs[key]);
        let held = sub.entries.held().held_by(at, consumer).map(|it| it.open);
        let is_cached =
            self.is_persistent() && cx.commits.log.has_cached(&state.ledgers, state.id, at);
        let permits =
            held.or_else(|| is_cached.then(|| stored_batch_size(state, cx.commits, at))?);
        self.subs[key].consumers.refund(consumer, permits);
        self.mark_dirty(cx.dirty);
    }

    /// Handles the timer that fires when a subscription's delayed messages may be due.
    pub(crate) fn on_delay_timer(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        at: u64,
    ) {
        if self
            .subs
            .find_mut(key)
            .is_some_and(|sub| sub.entries.delayed.fires(at))
        {
            subtract!(
                cx.limits.delayed_subscriptions,
                1,
                "subscriptions with delayed messages"
            );
            self.mark_dirty(cx.dirty);
        }
    }

    /// Handles an ACK and returns the error for its response, if any. On a non-persistent topic the
    /// ACK is only counted.
    pub(crate) fn ack(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        consumer: ConsumerKey,
        ids: &mut Vec<AckedId>,
        cumulative: bool,
    ) -> Option<StaticServerError> {
        cx.engine.counters.acks += ids.len() as u64;
        if !self.is_persistent() {
            self.subs[key].consumers[consumer]
                .acked
                .add(ids.len() as u64, cx.now.ms);
            return None;
        }
        if cumulative && ids.iter().any(|id| is_foreign(self, id.position)) {
            crate::topic::replication::report_foreign(self, cx, &self.subs[key].name);
            // Until it reconnects, the client would drop all messages with lower ids as duplicates.
            self.disconnect_consumers(cx, key, None, ConsumerDisconnectReason::Seek);
            return Some((ServerError::UnknownError, FOREIGN_ID));
        }
        let consumption = match self.replicated_subscriptions {
            Some(_) => CursorAckSnapshot::begin(self, cx, key, cumulative).map(Box::new),
            None => None,
        };
        let (subs, mut log) = self.subscriptions(cx.commits);
        let sub = &mut subs[key];
        let done = sub.ack(cx.engine, &mut log, consumer, ids, cumulative, cx.now);
        let selects = sub.selection.is_some();
        if sub.memory.is_stale() {
            self.charge_subscription(cx, key);
        }
        if let Some(it) = consumption {
            it.end(self, cx, ids.iter().map(|id| id.position));
        }
        if selects {
            super::selectors::acknowledge_rejected(self, cx, key);
        }
        if done.trims {
            self.trim(cx.commits, cx.now);
        }
        if done.unblocks {
            self.mark_dirty(cx.dirty);
        }
        if !cumulative {
            self.settle_unacked(cx, key);
        }
        terminate::announce_end(self, cx, key);
        done.refusal
    }

    /// Handles REDELIVER_UNACKNOWLEDGED_MESSAGES. A non-persistent topic has nothing to redeliver.
    pub(crate) fn redeliver(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        consumer: ConsumerKey,
        ids: Option<Vec<Position>>,
        epoch: Option<u64>,
    ) {
        self.subs[key].note_redelivery(&self.state, consumer, cx.now);
        let from = self.subs[key].mark_delete(&self.state);
        if self.is_persistent() && self.subs[key].redeliver(cx.engine, from, consumer, ids, epoch) {
            self.mark_dirty(cx.dirty);
            self.update_unacked_state(cx, key);
        }
    }

    /// After a change to a subscription, updates its redelivery counts, its share of the core's
    /// unacked-message total, and its memory charge.
    pub(crate) fn update_unacked_state(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if !self.subs[key].uncounted.is_empty() {
            let (subs, mut log) = self.subscriptions(cx.commits);
            redeliveries::count(&mut subs[key], cx.engine, &mut log, cx.now);
        }
        self.settle_unacked(cx, key);
        self.charge_subscription(cx, key);
    }

    /// Updates a subscription's memory charge, and pauses or resumes the subscription accordingly.
    pub(crate) fn charge_subscription(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        let sub = &mut self.subs[key];
        let resumes = memory::measure(sub, &self.state, &cx.engine.account, &self.name);
        set_memory_timer(sub, (self.key, key), cx.timers, cx.now.ms);
        if resumes {
            self.mark_dirty(cx.dirty);
        }
    }

    /// Handles the timer that unblocks consumers holding a suspected poison message. The
    /// subscription may have been deleted.
    pub(crate) fn on_trial_timer(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if let Some(sub) = self.subs.find_mut(key) {
            sub.losses.iter_mut().for_each(|it| it.end_timer());
            sub.unblock(cx.engine, None);
            self.charge_subscription(cx, key);
            self.mark_dirty(cx.dirty);
        }
    }

    /// Measures a subscription's memory again, unless the subscription was deleted.
    pub(crate) fn on_memory_timer(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if let Some(sub) = self.subs.find_mut(key) {
            sub.memory.end_timer();
            self.charge_subscription(cx, key);
        }
    }

    /// Updates the core's count of unacknowledged messages after a change, and resumes
    /// subscriptions that the broker-wide limit had stopped.
    #[inline]
    fn settle_unacked(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        let sub = &mut self.subs[key];
        let was_stopped = sub.stopped;
        if cx
            .limits
            .unacked
            .update_unacked(cx.engine, (self.key, key), sub)
        {
            cx.limits.release_unacked();
        }
        if was_stopped && !sub.stopped {
            self.mark_dirty(cx.dirty);
        }
    }

    /// Removes a subscription from the core's accounting for limits, such as the count of
    /// unacknowledged messages.
    pub(crate) fn release_limits(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        self.subs[key].entries.abandon();
        self.settle_unacked(cx, key);
        let sub = &mut self.subs[key];
        set_delay_timer(sub, (self.key, key), None, cx.timers, cx.limits);
        cx.limits.unacked.forget((self.key, key), sub);
        cx.limits.dispensable.remove(&(self.key, key));
        cx.limits.dispatch.forget(self.key, key, sub);
    }
}
