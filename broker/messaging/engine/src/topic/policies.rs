//! Applying settings and policies to a topic. Its own policy overrides its namespace's, and that the broker's setting.

use super::lifetime::unclaimed::UnclaimedEntryPolicy;
use super::lifetime::{expiry, quota, retention};
use super::produce::closing::{self, ProducerCloseReason};
use super::produce::{dedup, rate};
use super::{Topic, TopicContext, compaction};
use crate::base::keys::SubscriptionKey;
use crate::context::EngineContext;
use crate::metadata::UnackedMessageLimits;
use crate::metadata::global::is_events_topic;
use crate::name::{TopicDomain, TopicName};
use crate::subscription::roles;
use vela_config::SubTypes;

/// The effective limits and feature switches of a topic. A limit of 0 means unlimited.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub(super) struct TopicLimits {
    /// Messages are deduplicated by their sequence ids.
    pub(super) dedup: bool,
    /// Messages must be encrypted.
    pub(super) encryption: bool,
    /// The maximum number of concurrent producers.
    pub(super) producers: u32,
    /// The maximum number of concurrent consumers.
    pub(super) consumers: u32,
    /// The maximum number of concurrent consumers per subscription.
    pub(super) consumers_per_subscription: u32,
    /// The maximum number of subscriptions.
    pub(super) subscriptions: u32,
    /// The maximum size of an entry in bytes, including checksum and metadata.
    pub(super) message_size: u32,
    /// Uncompacted bytes above which the topic is compacted.
    pub(super) compaction_threshold: u64,
    /// How far in the future a message may be delivered, milliseconds.
    pub(super) delay_ms: u64,
    /// The types that subscriptions may have.
    pub(super) subscription_types: SubTypes,
    /// Delayed delivery is enabled.
    pub(super) delayed: bool,
    /// The precision of delays, milliseconds.
    pub(super) delay_tick_ms: u64,
    /// The age at which messages expire, seconds.
    pub(super) ttl_seconds: u32,
    pub(super) unclaimed: UnclaimedEntryPolicy,
    /// A counter that changes whenever the topic's schema is deleted.
    schema_erasures: u32,
}

impl TopicLimits {
    pub(super) fn of(cx: &EngineContext, name: &TopicName) -> TopicLimits {
        let policies = cx.policies(name);
        let is_persistent = name.domain() != TopicDomain::NonPersistent;
        let if_persistent = |limit: u64| if is_persistent { limit } else { 0 };
        TopicLimits {
            dedup: is_persistent && policies.deduplication,
            encryption: policies.encryption_required && !is_events_topic(name),
            producers: policies.max_producers,
            consumers: policies.max_consumers,
            consumers_per_subscription: policies.max_consumers_per_subscription,
            subscriptions: policies.max_subscriptions,
            message_size: policies.max_message_size,
            compaction_threshold: if_persistent(policies.compaction_threshold),
            delay_ms: if_persistent(policies.delayed.max_ms.unwrap_or(0)),
            subscription_types: policies.subscription_types,
            delayed: is_persistent && policies.delayed.active == Some(true),
            delay_tick_ms: policies.delayed.tick_ms,
            ttl_seconds: policies.ttl_seconds,
            unclaimed: UnclaimedEntryPolicy::of(cx, name, &policies),
            schema_erasures: cx.metadata.schema_erasures.count(name.path()),
        }
    }
}

impl Topic {
    /// Applies all settings and policies, to the topic and to each subscription.
    pub(crate) fn apply_policies(&mut self, cx: &mut TopicContext<'_>) {
        let first = self.limits.is_none();
        self.apply_limits(cx);
        if first {
            retention::warn_of_grace_end(self, cx);
            compaction::renew_if_repaired(self, cx);
            super::transactions::resume(self, cx);
            super::replicated_subscriptions::resume(self, cx);
        }
        super::transactions::revocation::check_all(self, cx);
        super::replication::cursors::configure(self, cx);
        super::segment::configure(self, cx);
        rate::configure(self, cx);
        self.has_relative_rate = false;
        for key in self.subs.keys(roles::any) {
            self.configure_subscription(cx, key);
            let sub = &mut self.subs[key];
            if sub.consumers.is_empty() {
                sub.idle_since.get_or_insert(cx.now.ms);
            }
            // The Key_Shared look-ahead limit may have changed, too.
            if sub.unblock(cx.engine, None) || sub.entries.keys().is_some() {
                self.mark_dirty(cx.dirty);
            }
        }
    }

    /// Applies the policies now if the topic is used before its shard has applied them.
    pub(crate) fn ensure_policies(&mut self, cx: &mut TopicContext<'_>) {
        if self.limits.is_none() {
            self.apply_policies(cx);
        }
    }

    /// Applies the policies whose cost does not depend on the number of subscriptions. Called for
    /// every PRODUCER and SUBSCRIBE, so that these see the current policies even while a change is
    /// still propagating through the shard.
    pub(super) fn apply_limits(&mut self, cx: &mut TopicContext<'_>) {
        retention::configure(self, cx.engine);
        quota::configure(self, cx.engine);
        super::migration::configure(self, cx);
        let limits = TopicLimits::of(cx.engine, &self.name);
        let before = self.limits.replace(limits);
        if before == Some(limits) {
            return;
        }
        if before.is_none() {
            self.footprint = super::footprint::TopicMemoryUsage::of(self, &cx.engine.account);
        }
        // Delayed messages may be due now.
        self.mark_dirty(cx.dirty);
        if limits.compaction_threshold > 0 {
            compaction::ensure_subscription(self, cx);
        }
        if before.is_none_or(|before| before.dedup != limits.dedup) {
            dedup::switch(self, cx, limits.dedup);
        }
        if before.is_some_and(|before| before.ttl_seconds != limits.ttl_seconds) {
            expiry::restart(self, cx);
        }
        if before.is_some_and(|before| before.schema_erasures != limits.schema_erasures) {
            super::replication::target::schema_erased(self, cx);
        }
        if limits.encryption {
            // A producer that does not encrypt reconnects, and is refused then.
            closing::close(self, cx, ProducerCloseReason::Policy, |producer| {
                !producer.open.encrypted
            });
        }
    }

    /// Updates a subscription's memory charges, dispatch rates and unacked-message limits.
    pub(super) fn configure_subscription(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
    ) {
        if !self.is_persistent() {
            return;
        }
        self.charge_subscription(cx, key);
        let (sub, metadata) = (&mut self.subs[key], &cx.engine.metadata);
        let policies = cx.engine.policies(&self.name);
        sub.max_unacked = UnackedMessageLimits {
            consumer: Some(policies.max_unacked_per_consumer),
            subscription: Some(policies.max_unacked_per_subscription),
        };
        let named = metadata
            .topic_policy(&self.name)
            .and_then(|own| own.subscription_rates.get(&sub.name).copied());
        let own = match sub.is_replicator() {
            true => policies.replicator_rate,
            false => named.unwrap_or(policies.subscription_rate),
        };
        let rates = [own, policies.dispatch_rate];
        self.has_relative_rate |= rates.iter().any(|rate| rate.relative);
        if cx
            .limits
            .dispatch
            .configure((self.key, key), sub, rates, self.group, cx.now)
        {
            self.mark_dirty(cx.dirty);
        }
    }
}
