//! A subscription's part in dispatch rates: a dispatch pass is given a budget, and reports what it has used.

use super::Subscription;
use crate::admin::ThrottleStats;
use crate::keys::{GroupKey, SubscriptionKey, TopicKey};
use crate::metadata::Rate;

/// Names a dispatch rate limiter of this core.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(crate) enum LimiterKey {
    Subscription(TopicKey, SubscriptionKey),
    Topic(TopicKey),
    Group(GroupKey),
    Broker,
}

/// The state of a subscription to which a dispatch rate applies, or did.
#[derive(Default, Debug)]
pub(crate) struct Throttle {
    /// The limiters that apply, the narrowest first.
    pub(crate) limiters: Vec<LimiterKey>,
    /// Rises when the subscription is served. In a limiter's queue the lowest ticket goes first.
    pub(crate) ticket: u64,
    /// The limiter in whose queue it stands.
    pub(crate) queued: Option<LimiterKey>,
    /// `None` if this pass is neither limited nor charged.
    pub(crate) budget: Option<Budget>,
    pub(crate) stats: ThrottleStats,
}

/// What one dispatch pass may deliver. Its last entry may overdraw it, and the limiters keep that as debt.
#[derive(Default, Debug)]
pub(crate) struct Budget {
    pub(crate) allowed: Rate,
    pub(crate) used: Rate,
    /// A batch counts as one message.
    pub(crate) by_entries: bool,
    /// The pass has ended because of the budget.
    pub(crate) exhausted: bool,
}

impl Subscription {
    #[inline]
    fn budget(&mut self) -> Option<&mut Budget> {
        self.throttle.as_mut()?.budget.as_mut()
    }

    /// There is another entry to deliver: do the rates allow it?
    #[inline]
    pub(super) fn within_budget(&mut self) -> bool {
        self.budget().is_none_or(|budget| {
            let (used, allowed) = (budget.used, budget.allowed);
            budget.exhausted = used.messages >= allowed.messages || used.bytes >= allowed.bytes;
            !budget.exhausted
        })
    }

    /// An entry is delivered.
    #[inline]
    pub(super) fn spend(&mut self, messages: u64, bytes: u64) {
        if let Some(budget) = self.budget() {
            budget.used.messages += if budget.by_entries { 1 } else { messages };
            budget.used.bytes += bytes;
        }
    }

    /// Does it wait for a dispatch rate?
    pub(crate) fn is_throttled(&self) -> bool {
        self.throttle
            .as_ref()
            .is_some_and(|throttle| throttle.queued.is_some())
    }

    pub(crate) fn throttle_stats(&self) -> ThrottleStats {
        let stats = self.throttle.as_ref().map(|throttle| throttle.stats);
        let mut stats = stats.unwrap_or_default();
        stats.held = stats.held.filter(|_| !self.consumers.is_empty());
        stats
    }
}
