//! Diagnoses why a subscription or a consumer receives no messages, by inspecting the dispatch
//! conditions without changing any state.
//!
//! It is a delivery that exhausts permits or reaches a limit, so such a wait starts at the last
//! delivery. A wait that other messages can overtake starts with its oldest message.

use std::cmp::Reverse;

use super::Subscription;
use super::consumers::Consumer;
use super::unacked::PerCoreUnackedCounter;
use super::waiting::UndeliveredEntryCounts;
use crate::admin::diagnosis::{
    LimitUsage, ReplicatorWaitReason, STOPPED_MS, WaitDiagnosis, WaitReason, WaitSeverity,
    WorkQueueProblemKind,
};
use crate::admin::replication::ReplicatorState;
use crate::admin::{DispatchRateScope, ExceededDispatchRate};
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::context::EngineContext;
use vela_log::{Position, TopicState};

/// How long a dropped message of a non-persistent topic counts as deliverable, in milliseconds.
const DROPPED_MS: u64 = 1000;

/// How long a consumer may acknowledge nothing at all before it counts as slowed, and as stopped, in
/// milliseconds. A healthy one can be silent for minutes, while it works through a large batch or
/// through the messages of another partition.
const QUIET_MS: u64 = 60_000;
const SILENT_MS: u64 = 600_000;

/// The redelivery count from which an entry is reported as a poison message.
const POISON_REDELIVERIES: u32 = 10;
/// How many of the oldest redelivered entries are checked for a poison message.
const POISON_SCAN: usize = 100;

/// A summary of a subscription's backlog.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BacklogSummary {
    /// The number of unacknowledged entries.
    entries: u64,
    /// The number of unacknowledged entries that wait for their delivery time.
    delayed: u64,
    /// The number of unacknowledged entries that match no connected consumer's selector.
    unselected: u64,
    /// Whether a message would be dispatched now if a consumer could receive it.
    pub(crate) deliverable: bool,
    /// The damaged entry that dispatch cannot pass.
    unreadable: Option<Position>,
    /// Whether dispatch is paused because the broker is short of memory.
    paused: bool,
}

fn last_delivery_ms(consumer: &Consumer, now: Now) -> u64 {
    consumer.sent.last_wall_ms(now).max(consumer.connected_ms)
}

fn rate_wait(held: ExceededDispatchRate) -> WaitDiagnosis {
    let usage = if held.bytes {
        LimitUsage::bytes
    } else {
        LimitUsage::messages
    };
    let cause = WaitReason::DispatchRate(held.level, held.period_seconds);
    WaitDiagnosis::new(cause, WaitSeverity::Slowed, held.since_ms).with(usage(0, held.limit))
}

impl Subscription {
    /// Summarizes the subscription's backlog up to the last visible position, `confirmed`.
    pub(crate) fn survey(
        &self,
        state: &TopicState,
        confirmed: Position,
        now: Now,
    ) -> BacklogSummary {
        let acks = self.acks(state);
        let next = acks.next_unacked(&state.ledgers, self.read);
        let UndeliveredEntryCounts {
            delayed,
            queued,
            unselected,
        } = UndeliveredEntryCounts::of(self, state);
        let entries = acks.backlog(&state.ledgers, confirmed);
        let drops = self.dropped.last_wall_ms(now) + DROPPED_MS > now.wall_ms;
        BacklogSummary {
            entries,
            delayed,
            unselected,
            deliverable: queued > unselected
                || drops
                || self.entries.is_within_chunks()
                || next.is_some_and(|next| next <= confirmed),
            unreadable: self.unreadable.filter(|at| !acks.is_acked(*at)),
            paused: next
                .is_some_and(|next| next <= confirmed && next > self.memory.reads_through())
                || (self.memory.holds_due() && self.entries.delayed.due() > 0),
        }
    }

    /// Returns the reason why the whole subscription is not delivering, if any.
    pub(crate) fn wait(
        &self,
        cx: &EngineContext,
        (core, state): (&PerCoreUnackedCounter, &TopicState),
        backlog: BacklogSummary,
        now: Now,
    ) -> Option<WaitDiagnosis> {
        if self.resetting {
            return Some(WaitDiagnosis::new(
                WaitReason::Seeking,
                WaitSeverity::Waiting,
                0,
            ));
        }
        // The compactor's subscription never has a consumer. Reporting that could lead an operator
        // to delete it and lose the compacted view.
        if backlog.entries == 0 || self.is_compaction() {
            return None;
        }
        let Some(since) = self.last_delivery_ms(now) else {
            let since = self.idle_since.map_or(0, |ms| now.wall_ms_of(ms));
            return Some(WaitDiagnosis::new(
                WaitReason::NoConsumer(backlog.entries),
                WaitSeverity::Waiting,
                since,
            ));
        };
        if let Some(position) = backlog.unreadable {
            return Some(WaitDiagnosis::new(
                WaitReason::Unreadable(position),
                WaitSeverity::Stopped,
                since,
            ));
        }
        if let Some((cause, usage)) = self.reached_limit(cx, core, backlog) {
            return Some(WaitDiagnosis::since(cause, since, now).with(usage));
        }
        if let Some(held) = self.throttle_stats().held.filter(|_| backlog.deliverable) {
            return Some(rate_wait(held));
        }
        // While a consumer's pending entries are being requeued, the consumer that holds the
        // blocked Key_Shared keys may already have left.
        let keys = self
            .entries
            .keys()
            .filter(|_| !super::recall::is_in_progress(self));
        if let Some(holder) = keys.and_then(|keys| keys.blocker()) {
            // Other keys keep flowing, and the keys moved when a consumer last joined.
            let joined = self.consumers.iter().map(|(_, it)| it.connected_ms).max();
            let (cause, oldest) = match holder {
                Some(holder) => (
                    WaitReason::KeysDraining(Some(self.consumers[holder].name.clone())),
                    self.oldest_held(state, holder, now).map(|(_, ms)| ms),
                ),
                None => (
                    WaitReason::KeysUnassigned,
                    Some(self.advanced.last_wall_ms(now)),
                ),
            };
            return Some(WaitDiagnosis::since(
                cause,
                oldest.max(joined).unwrap_or(since),
                now,
            ));
        }
        (!backlog.deliverable).then(|| self.idle_wait(backlog))?
    }

    /// For a topic that is waiting for a storage read: reports the read if it alone has delayed
    /// delivery for a long time.
    pub(crate) fn read_wait(&self, backlog: BacklogSummary, now: Now) -> Option<WaitDiagnosis> {
        let since = self.last_delivery_ms(now)?;
        let is_due = backlog.deliverable && self.dispatcher.is_ready(&self.consumers);
        (is_due && since + STOPPED_MS <= now.wall_ms)
            .then(|| WaitDiagnosis::since(WaitReason::Reading, since, now))
    }

    /// The time of the latest delivery to any consumer; `None` without consumers.
    fn last_delivery_ms(&self, now: Now) -> Option<u64> {
        let deliveries = self.consumers.iter().map(|it| last_delivery_ms(it.1, now));
        deliveries.max()
    }

    /// Returns the reason why a non-empty backlog has nothing to deliver.
    fn idle_wait(&self, backlog: BacklogSummary) -> Option<WaitDiagnosis> {
        if backlog.unselected > 0 {
            return Some(WaitDiagnosis::new(
                WaitReason::Job(WorkQueueProblemKind::Unselected(backlog.unselected)),
                WaitSeverity::Waiting,
                0,
            ));
        }
        let (until_ms, entries) = (self.entries.delayed.next_time()?, backlog.delayed);
        let cause = WaitReason::Delayed { entries, until_ms };
        (entries > 0).then(|| WaitDiagnosis::new(cause, WaitSeverity::Waiting, 0))
    }

    /// Reports a consumer whose oldest unacknowledged message has waited for too long to be simply
    /// in progress.
    pub(crate) fn missing_acks(
        &self,
        state: &TopicState,
        key: ConsumerKey,
        backlog: BacklogSummary,
        now: Now,
    ) -> Option<WaitDiagnosis> {
        let (_, since) = self.oldest_held(state, key, now)?;
        let consumer = &self.consumers[key];
        let quiet_since = since.max(consumer.acked.last_wall_ms(now));
        let severity = match now.wall_ms.saturating_sub(quiet_since) {
            ..QUIET_MS => WaitSeverity::Waiting,
            QUIET_MS..SILENT_MS => WaitSeverity::Slowed,
            SILENT_MS.. => WaitSeverity::Stopped,
        };
        let (entries, (messages, is_estimate)) = (backlog.entries, self.count_unacked(state, key));
        let cause = WaitReason::AwaitingAcks {
            entries,
            messages,
            is_estimate,
        };
        (since + STOPPED_MS <= now.wall_ms).then(|| WaitDiagnosis::new(cause, severity, since))
    }

    /// Returns the reason why a replicator's subscription is not making progress, if any.
    pub(crate) fn replicator_wait(
        &self,
        backlog: BacklogSummary,
        now: Now,
    ) -> Option<WaitDiagnosis> {
        let replicator = self.replicator.as_ref()?;
        if let Some(position) = backlog.unreadable {
            return Some(WaitDiagnosis::new(
                WaitReason::Unreadable(position),
                WaitSeverity::Stopped,
                0,
            ));
        }
        if let Some((
            ReplicatorState::Waiting {
                cause, text, entry, ..
            },
            since_ms,
        )) = replicator.state()
        {
            let (step, text, entry) = (*cause, text.clone(), *entry);
            let cause = WaitReason::Replicator(ReplicatorWaitReason::Failed { step, text, entry });
            return Some(WaitDiagnosis::since(cause, *since_ms, now));
        }
        if let Some(held) = self.throttle_stats().held.filter(|_| backlog.deliverable) {
            let mut wait = rate_wait(held);
            if held.level == DispatchRateScope::Subscription {
                wait.cause =
                    WaitReason::Replicator(ReplicatorWaitReason::Rate(held.period_seconds));
            }
            return Some(wait);
        }
        let oldest_ms = replicator.oldest_ms().filter(|_| backlog.entries > 0)?;
        let cause = WaitReason::Replicator(ReplicatorWaitReason::Behind(backlog.entries));
        (now.wall_ms.saturating_sub(oldest_ms) >= STOPPED_MS)
            .then(|| WaitDiagnosis::new(cause, WaitSeverity::Slowed, oldest_ms))
    }

    /// The limit that keeps the subscription from reading new entries.
    fn reached_limit(
        &self,
        cx: &EngineContext,
        core: &PerCoreUnackedCounter,
        backlog: BacklogSummary,
    ) -> Option<(WaitReason, LimitUsage)> {
        if self.blocked {
            let limit = self.max_unacked_per_subscription(cx);
            let usage = LimitUsage::messages(self.entries.held().unacked(), limit);
            return Some((WaitReason::SubscriptionUnacked, usage));
        }
        if self.stopped {
            let usage = LimitUsage::messages(core.total(), PerCoreUnackedCounter::limit(cx));
            return Some((WaitReason::BrokerUnacked, usage));
        }
        let usage = LimitUsage::bytes(cx.account.needed(), cx.account.limit());
        let cause = WaitReason::SubscriptionMemory(self.memory.bytes());
        backlog.paused.then_some((cause, usage))
    }

    /// Returns the problems that concern individual messages, such as poison messages and selector
    /// failures.
    pub(crate) fn job_waits(
        &self,
        cx: &EngineContext,
        state: &TopicState,
    ) -> impl Iterator<Item = WaitDiagnosis> + use<> {
        self.poison_wait(state)
            .into_iter()
            .chain(super::selection::wait(self, cx, state))
    }

    /// Reports the entry that consumers reject most often, if it looks like a poison message.
    fn poison_wait(&self, state: &TopicState) -> Option<WaitDiagnosis> {
        if let lost @ Some(_) = super::losses::wait(self, state) {
            return lost;
        }
        if self.consumers.is_empty() || !self.dispatcher.tracks_pending() {
            return None;
        }
        let oldest = self.acks(state).redeliveries().iter().take(POISON_SCAN);
        let (position, times) = oldest.min_by_key(|(_, times)| Reverse(*times))?;
        let cause = WaitReason::Redelivered {
            position,
            times,
            published_ms: 0,
        };
        (times >= POISON_REDELIVERIES).then(|| WaitDiagnosis::new(cause, WaitSeverity::Slowed, 0))
    }

    /// Returns the reason why a consumer could not receive the next message, whether or not such a
    /// message exists.
    pub(crate) fn consumer_wait(
        &self,
        cx: &EngineContext,
        key: ConsumerKey,
        backlog: BacklogSummary,
        now: Now,
    ) -> Option<WaitDiagnosis> {
        let consumer = &self.consumers[key];
        if !self.dispatcher.is_active(key) {
            return Some(WaitDiagnosis::new(
                WaitReason::Standby,
                WaitSeverity::Waiting,
                0,
            ));
        }
        if !self.dispatcher.is_served(key) {
            return Some(WaitDiagnosis::new(
                WaitReason::FailoverDelay,
                WaitSeverity::Waiting,
                0,
            ));
        }
        let since = last_delivery_ms(consumer, now);
        if super::losses::holds_suspect(self, key) {
            return Some(WaitDiagnosis::new(
                WaitReason::Job(WorkQueueProblemKind::Trial),
                WaitSeverity::Slowed,
                since,
            ));
        }
        if consumer.is_blocked() {
            let limit = self.max_unacked_per_consumer(cx);
            let usage = LimitUsage::messages(self.entries.held().unacked_of(key), limit);
            return Some(WaitDiagnosis::since(WaitReason::ConsumerUnacked, since, now).with(usage));
        }
        let (unwritten, window) = consumer.window();
        let mut wait = match consumer.account().balance() {
            _ if unwritten >= window => {
                let usage = LimitUsage::bytes(unwritten as u64, window as u64);
                WaitDiagnosis::since(WaitReason::DeliveryWindow, since, now).with(usage)
            }
            _ if consumer.awaits_pool() => {
                let (cause, (used, limit)) = match cx.output.full_window(consumer.outlet) {
                    None => (WaitReason::OutputPool, cx.output.usage()),
                    Some((held, share)) => {
                        (WaitReason::DeliveryWindow, (held as u64, share as u64))
                    }
                };
                WaitDiagnosis::since(cause, since, now).with(LimitUsage::bytes(used, limit))
            }
            balance @ ..=0 => WaitDiagnosis::since(WaitReason::NoPermits(balance), since, now),
            _ => return None,
        };
        if !backlog.deliverable {
            wait.severity = WaitSeverity::Waiting;
        }
        Some(wait)
    }
}
