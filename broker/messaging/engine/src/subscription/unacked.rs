//! The broker's limit of unacknowledged messages (`maxUnackedMessagesPerBroker`).
//!
//! At the limit, a subscription that holds more than its share (`maxUnackedMessagesPerSubscriptionOnBrokerBlocked` of
//! the limit) is stopped: it reads nothing new. It continues when it holds less than half its share, and all continue
//! below half the limit. Each core counts its own subscriptions against its part of the limit, so cores share no state.

use std::collections::BTreeSet;

use crate::base::keys::{SubscriptionKey, TopicKey};
use crate::context::EngineContext;
use crate::subscription::Subscription;
use vela_base::invariant::subtract;

/// The unacknowledged messages of a core's subscriptions.
#[derive(Default, Debug)]
pub(crate) struct PerCoreUnackedCounter {
    total: u64,
    over: bool,
    /// The subscriptions that `maxUnackedMessagesPerBroker` has stopped.
    blocked: BTreeSet<(TopicKey, SubscriptionKey)>,
}

impl PerCoreUnackedCounter {
    /// Updates the core's total with a subscription's unacknowledged messages, and decides whether
    /// the subscription may read. Returns `true` if other stopped subscriptions may continue.
    #[inline(always)]
    pub(crate) fn update_unacked(
        &mut self,
        cx: &EngineContext,
        key: (TopicKey, SubscriptionKey),
        sub: &mut Subscription,
    ) -> bool {
        let now = sub.entries.held().unacked();
        subtract!(self.total, sub.counted, "unacknowledged messages of a core");
        self.total += now;
        sub.counted = now;
        let limit = Self::limit(cx);
        let was_over = self.over;
        self.over = match limit {
            0 => false,
            _ if self.total >= limit => true,
            _ => self.over && self.total >= (limit / 2).max(1),
        };
        let fraction = cx
            .settings
            .max_unacked_messages_per_subscription_on_broker_blocked;
        let share = (limit as f64 * fraction) as u64;
        sub.stopped = self.over
            && if sub.stopped {
                sub.entries.held().unacked() >= (share / 2).max(1)
            } else {
                sub.entries.held().unacked() > share
            };
        if sub.stopped {
            self.blocked.insert(key);
        } else if !self.blocked.is_empty() {
            self.blocked.remove(&key);
        }
        was_over && !self.over && !self.blocked.is_empty()
    }

    /// Returns this core's share of the broker's unacked-message limit, or 0 if there is no limit.
    #[inline]
    pub(crate) fn limit(cx: &EngineContext) -> u64 {
        match u64::from(cx.settings.max_unacked_messages_per_broker) {
            0 => 0,
            limit => (limit / u64::from(cx.cores.max(1))).max(1),
        }
    }

    /// Removes a subscription's unacknowledged messages from the core's total.
    pub(crate) fn forget(&mut self, key: (TopicKey, SubscriptionKey), sub: &Subscription) {
        subtract!(self.total, sub.counted, "unacknowledged messages of a core");
        self.blocked.remove(&key);
    }

    /// Returns the topics of the subscriptions that `maxUnackedMessagesPerBroker` has stopped.
    pub(crate) fn stopped(&self) -> Vec<TopicKey> {
        self.blocked.iter().map(|(topic, _)| *topic).collect()
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }
}
