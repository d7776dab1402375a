//! Dispatch rate limits of subscriptions, topics, resource groups and the broker, on persistent
//! topics.
//!
//! A dispatch pass gets the minimum of its limiters' tokens as its budget, and all the limiters are
//! charged afterwards. A subscription that has more to deliver joins the queue of the limiter that
//! ran out. The least recently served subscription goes first, so subscriptions that share a rate
//! are served round-robin. Only a limiter with waiting subscriptions has a deadline.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use vela_limiter::SharedRate;

use super::limiter::DispatchLimiter;
use super::nanos;
use crate::admin::{DispatchRateScope, ExceededDispatchRate};
use crate::base::keys::{GroupKey, SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::metadata::{DispatchRate, MessageAndByteRate};
use crate::subscription::throttle::{DispatchBudget, DispatchLimiterKey, DispatchThrottleState};
use crate::subscription::{Subscription, TopicLogView};

/// The dispatch rate limiters of one core.
#[derive(Default)]
pub(crate) struct DispatchRateLimiters {
    limiters: BTreeMap<DispatchLimiterKey, DispatchLimiter>,
    /// The time at which each limiter's wait queue is served next, in monotonic milliseconds.
    due: BTreeSet<(u64, DispatchLimiterKey)>,
    last_ticket: u64,
}

impl DispatchRateLimiters {
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.due.first().map(|(at, _)| *at)
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Sets the rate of a limiter. If the rate is unchanged, the limiter keeps its token balance.
    fn set(
        &mut self,
        key: DispatchLimiterKey,
        rate: DispatchRate,
        shared: Option<Arc<SharedRate>>,
        now: Now,
    ) {
        if self
            .limiters
            .get(&key)
            .is_some_and(|known| known.rate == rate)
        {
            return;
        }
        self.remove(key);
        if rate.limit != MessageAndByteRate::default() {
            self.limiters
                .insert(key, DispatchLimiter::new(rate, shared, now));
        }
    }

    /// Sets the dispatch rate of the broker or of a resource group, per second.
    pub(crate) fn set_shared(
        &mut self,
        key: DispatchLimiterKey,
        limit: MessageAndByteRate,
        shared: Arc<SharedRate>,
        now: Now,
    ) {
        shared.set(nanos(now), limit.messages, limit.bytes);
        let rate = DispatchRate {
            limit,
            period_seconds: 1,
            relative: false,
        };
        self.set(key, rate, Some(shared), now);
    }

    /// Returns the messages and bytes that this core has charged to a resource group since its rate
    /// was set.
    pub(super) fn charged(&self, group: GroupKey) -> MessageAndByteRate {
        let limiter = self.limiters.get(&DispatchLimiterKey::Group(group));
        limiter.map(|limiter| limiter.charged).unwrap_or_default()
    }

    fn remove(&mut self, key: DispatchLimiterKey) {
        if let Some(at) = self.limiters.remove(&key).and_then(|gone| gone.due_ms) {
            self.due.remove(&(at, key));
        }
    }

    /// Removes a subscription from any limiter's wait queue, and deletes the subscription's own
    /// limiter.
    pub(crate) fn forget(&mut self, topic: TopicKey, key: SubscriptionKey, sub: &mut Subscription) {
        if let Some(mut throttle) = sub.throttle.take() {
            self.dequeue(&mut throttle);
            self.remove(DispatchLimiterKey::Subscription(topic, key));
        }
    }

    /// Removes the limiter of a topic.
    pub(crate) fn forget_topic(&mut self, topic: TopicKey) {
        self.remove(DispatchLimiterKey::Topic(topic));
    }

    /// Sets the dispatch rates of a subscription and its topic, and attaches all applicable
    /// limiters to the subscription. Returns `true` if the subscription has or had a limiter; its
    /// next dispatch pass then decides whether it must still wait.
    pub(crate) fn configure(
        &mut self,
        (topic, key): (TopicKey, SubscriptionKey),
        sub: &mut Subscription,
        [own_rate, topic_rate]: [DispatchRate; 2],
        group: Option<GroupKey>,
        now: Now,
    ) -> bool {
        let (own, of_topic) = (
            DispatchLimiterKey::Subscription(topic, key),
            DispatchLimiterKey::Topic(topic),
        );
        self.set(own, own_rate, None, now);
        self.set(of_topic, topic_rate, None, now);
        let keys = [own, of_topic]
            .into_iter()
            .chain(group.map(DispatchLimiterKey::Group))
            .chain([DispatchLimiterKey::Broker]);
        // As in Pulsar, a replicator shares no rate with consumers.
        let keys = keys.filter(|key| *key == own || !sub.is_replicator());
        let limiters: Vec<_> = keys.filter(|key| self.limiters.contains_key(key)).collect();
        if limiters.is_empty() && sub.throttle.is_none() {
            return false;
        }
        let throttle = sub.throttle.get_or_insert_with(|| {
            let ticket = self.next_ticket();
            Box::new(DispatchThrottleState {
                ticket,
                ..DispatchThrottleState::default()
            })
        });
        throttle.limiters = limiters;
        // The subscription leaves the rate limiter's wait queue but keeps its sequence number in
        // that queue (`ticket`), and so its priority when it queues again.
        self.dequeue(throttle);
        true
    }

    /// Passes a topic's publish totals to the dispatch rate limiters that are relative to the
    /// publish rate. Subscriptions without consumers are updated too, or they would be granted
    /// their whole backlog when a consumer connects.
    pub(crate) fn follow_publishes(
        &mut self,
        topic: TopicKey,
        subs: impl Iterator<Item = SubscriptionKey>,
        totals: MessageAndByteRate,
        now: Now,
    ) {
        let subs = subs.map(|sub| DispatchLimiterKey::Subscription(topic, sub));
        for key in subs.chain([DispatchLimiterKey::Topic(topic)]) {
            if let Some(limiter) = self.limiters.get_mut(&key) {
                limiter.follow(totals, now);
            }
        }
    }

    /// Returns the next limiter whose wait queue is due. The caller [releases](Self::release)
    /// subscriptions from the limiter, then [schedules](Self::schedule) it again.
    pub(crate) fn pop_due(&mut self, now: Now) -> Option<DispatchLimiterKey> {
        self.next_deadline().filter(|at| *at <= now.ms)?;
        let (_, key) = self.due.pop_first()?;
        if let Some(limiter) = self.limiters.get_mut(&key) {
            limiter.due_ms = None;
            limiter.end_wait();
        }
        Some(key)
    }

    /// Gives a subscription the messages and bytes that its rate limiters allow it to deliver in
    /// one dispatch pass.
    pub(crate) fn begin_pass(
        &mut self,
        cx: &EngineContext,
        sub: &mut Subscription,
        log: &TopicLogView<'_>,
        now: Now,
    ) {
        let (settings, replicates) = (&cx.settings, sub.is_replicator());
        if !settings.dispatch_throttling_on_non_backlog_consumer_enabled && !replicates {
            let unread = log
                .state
                .ledgers
                .entries_between(sub.read_position(), log.confirmed);
            // The ledgers that the topic's compacted view replaces may be deleted, so count the
            // whole compacted view as unread until it has been read.
            let view = log
                .view
                .filter(|view| sub.read_position() < view.last && sub.reads_compacted());
            let unread = unread.max(view.map_or(0, |view| view.entries));
            if unread < settings.managed_ledger_cursor_backlogged_threshold {
                return;
            }
        }
        let Some(throttle) = &mut sub.throttle else {
            return;
        };
        let mut allowed = MessageAndByteRate {
            messages: u64::MAX,
            bytes: u64::MAX,
        };
        for key in &throttle.limiters {
            // The limiter of a rate that was just removed is missing until the policy change has
            // reached the subscription.
            if let Some(limiter) = self.limiters.get_mut(key) {
                let available = limiter.available(throttle.ticket, now);
                allowed.messages = allowed.messages.min(available.messages);
                allowed.bytes = allowed.bytes.min(available.bytes);
            }
        }
        throttle.budget = Some(DispatchBudget {
            allowed,
            by_entries: replicates || settings.dispatch_throttling_on_batch_message_enabled,
            ..DispatchBudget::default()
        });
    }

    /// Charges a dispatch pass's deliveries to the limiters, and queues the subscription if it has
    /// more to deliver. Returns `true` if the subscription may continue immediately.
    pub(crate) fn end_pass(
        &mut self,
        throttle: &mut DispatchThrottleState,
        whose: (TopicKey, SubscriptionKey),
        now: Now,
    ) -> bool {
        let budget = throttle.budget.take().unwrap_or_default();
        let served = budget.used.messages > 0;
        if budget.exhausted && !served && throttle.queued.is_some() {
            return false;
        }
        self.dequeue(throttle);
        if served {
            throttle.ticket = self.next_ticket();
            for key in &throttle.limiters {
                if let Some(limiter) = self.limiters.get_mut(key) {
                    limiter.consume(budget.used, now);
                }
            }
        }
        if !budget.exhausted {
            throttle.stats.held = None;
            return false;
        }
        !self.enqueue(throttle, whose, now)
    }

    /// Queues a subscription at the first rate limiter that throttles it. Returns `false` if none
    /// does, because another core has raised a broker-wide rate since the dispatch pass began.
    fn enqueue(
        &mut self,
        throttle: &mut DispatchThrottleState,
        whose: (TopicKey, SubscriptionKey),
        now: Now,
    ) -> bool {
        for &key in &throttle.limiters {
            if let Some(limiter) = self.limiters.get_mut(&key)
                && limiter.holds(throttle.ticket, now)
            {
                limiter.queue.insert(throttle.ticket, whose);
                throttle.queued = Some(key);
                let since_ms = throttle
                    .stats
                    .held
                    .map_or(now.wall_ms, |held| held.since_ms);
                let held = describe(key, limiter, since_ms);
                let MessageAndByteRate { messages, bytes } = limiter.rate.limit;
                throttle.stats.count(held.level, messages > 0, bytes > 0);
                throttle.stats.held = Some(held);
                self.schedule(key, now);
                return true;
            }
        }
        false
    }

    fn dequeue(&mut self, throttle: &mut DispatchThrottleState) {
        if let Some(key) = throttle.queued.take()
            && let Some(limiter) = self.limiters.get_mut(&key)
        {
            limiter.queue.remove(&throttle.ticket);
        }
    }

    /// Sets the deadline of a limiter that has waiting subscriptions, unless a deadline is already
    /// set.
    pub(crate) fn schedule(&mut self, key: DispatchLimiterKey, now: Now) {
        if let Some(limiter) = self.limiters.get_mut(&key)
            && limiter.due_ms.is_none()
            && !limiter.queue.is_empty()
        {
            let at = now.ms.saturating_add(limiter.begin_wait(now));
            limiter.due_ms = Some(at);
            self.due.insert((at, key));
        }
    }

    /// Dequeues the first subscription waiting at a limiter, if tokens are available for it.
    pub(crate) fn release(
        &mut self,
        key: DispatchLimiterKey,
        now: Now,
    ) -> Option<(TopicKey, SubscriptionKey)> {
        let limiter = self.limiters.get_mut(&key)?;
        let ticket = *limiter.queue.keys().next()?;
        match limiter.holds(ticket, now) {
            true => None,
            false => limiter.queue.remove(&ticket),
        }
    }

    /// Returns whether a subscription is marked as throttled, but no queue or timer would ever
    /// resume it. Used by audits.
    pub(crate) fn has_lost(&self, sub: &Subscription) -> bool {
        let Some(throttle) = &sub.throttle else {
            return false;
        };
        throttle.queued.is_some_and(|key| {
            let limiter = self.limiters.get(&key);
            let limiter = limiter.filter(|limiter| limiter.queue.contains_key(&throttle.ticket));
            let due = limiter.and_then(|limiter| limiter.due_ms);
            due.is_none_or(|at| !self.due.contains(&(at, key)))
        })
    }
}

fn describe(
    key: DispatchLimiterKey,
    limiter: &DispatchLimiter,
    since_ms: u64,
) -> ExceededDispatchRate {
    let MessageAndByteRate { messages, bytes } = limiter.rate.limit;
    let in_bytes = limiter.out_of_bytes;
    ExceededDispatchRate {
        level: match key {
            DispatchLimiterKey::Subscription(..) => DispatchRateScope::Subscription,
            DispatchLimiterKey::Topic(_) => DispatchRateScope::Topic,
            DispatchLimiterKey::Group(_) => DispatchRateScope::ResourceGroup,
            DispatchLimiterKey::Broker => DispatchRateScope::Broker,
        },
        bytes: in_bytes,
        limit: if in_bytes { bytes } else { messages },
        period_seconds: limiter.rate.period_seconds,
        since_ms,
    }
}
