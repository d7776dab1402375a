//! Applies dispatch rate limits to a subscription: a dispatch pass gets a budget and reports how
//! much it has used.

use super::Subscription;
use crate::admin::DispatchThrottleStats;
use crate::base::keys::{GroupKey, SubscriptionKey, TopicKey};
use crate::metadata::MessageAndByteRate;

/// Names a dispatch rate limiter of this core.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum DispatchLimiterKey {
    Subscription(TopicKey, SubscriptionKey),
    Topic(TopicKey),
    Group(GroupKey),
    Broker,
}

/// The state of a subscription to which a dispatch rate applies, or did.
#[derive(Default, Debug)]
pub(crate) struct DispatchThrottleState {
    /// The dispatch rate limiters that apply, starting with the one of the narrowest scope.
    pub(crate) limiters: Vec<DispatchLimiterKey>,
    /// The subscription's place in a limiter's wait queue. It increases whenever the subscription
    /// is served, and the lowest value goes first.
    pub(crate) ticket: u64,
    /// The limiter in whose queue the subscription is waiting.
    pub(crate) queued: Option<DispatchLimiterKey>,
    /// The dispatch rate budget of the current dispatch pass, or `None` if the pass is neither
    /// limited nor charged.
    pub(crate) budget: Option<DispatchBudget>,
    pub(crate) stats: DispatchThrottleStats,
}

/// The messages and bytes that one dispatch pass may deliver. The last entry may exceed the budget,
/// and the limiters carry the excess as debt.
#[derive(Default, Debug)]
pub(crate) struct DispatchBudget {
    pub(crate) allowed: MessageAndByteRate,
    pub(crate) used: MessageAndByteRate,
    /// Whether a batch counts as one message.
    pub(crate) by_entries: bool,
    /// The dispatch pass has ended because this rate budget was used up.
    pub(crate) exhausted: bool,
}

impl Subscription {
    #[inline]
    fn budget(&mut self) -> Option<&mut DispatchBudget> {
        self.throttle.as_mut()?.budget.as_mut()
    }

    /// Returns whether the dispatch rates allow another entry. Call this only when there is an
    /// entry to deliver.
    #[inline]
    pub(super) fn within_budget(&mut self) -> bool {
        self.budget().is_none_or(|budget| {
            let (used, allowed) = (budget.used, budget.allowed);
            budget.exhausted = used.messages >= allowed.messages || used.bytes >= allowed.bytes;
            !budget.exhausted
        })
    }

    /// Charges a delivered entry to the dispatch rate budget of the current pass.
    #[inline]
    pub(super) fn spend(&mut self, messages: u64, bytes: u64) {
        if let Some(budget) = self.budget() {
            budget.used.messages += if budget.by_entries { 1 } else { messages };
            budget.used.bytes += bytes;
        }
    }

    /// Returns whether the subscription is waiting for a dispatch rate limiter.
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle
            .as_ref()
            .is_some_and(|throttle| throttle.queued.is_some())
    }

    pub(crate) fn throttle_stats(&self) -> DispatchThrottleStats {
        let stats = self.throttle.as_ref().map(|throttle| throttle.stats);
        let mut stats = stats.unwrap_or_default();
        stats.held = stats.held.filter(|_| !self.consumers.is_empty());
        stats
    }
}
