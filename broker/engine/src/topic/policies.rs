//! Applying settings and policies to a topic. Its own policy overrides its namespace's, and that the broker's setting.

use super::lifetime::{expiry, quota, retention};
use super::produce::{dedup, rate};
use super::{Topic, TopicContext, compaction};
use crate::context::Context;
use crate::keys::SubscriptionKey;
use crate::metadata::global::is_events_topic;
use crate::metadata::{NamespacePolicy, SubTypes, TopicPolicy};
use crate::name::{Domain, TopicName};
use crate::subscription::roles;

/// Limits and switches of a topic. 0 = no limit.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub(super) struct Limits {
    /// Messages are deduplicated by their sequence ids.
    pub(super) dedup: bool,
    /// Messages must be encrypted.
    pub(super) encryption: bool,
    /// Producers at once.
    pub(super) producers: u32,
    /// Consumers at once.
    pub(super) consumers: u32,
    /// Consumers of one subscription at once.
    pub(super) consumers_per_subscription: u32,
    /// Subscriptions.
    pub(super) subscriptions: u32,
    /// Bytes of one entry, checksum and metadata included.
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
}

impl Limits {
    pub(super) fn of(cx: &Context, name: &TopicName) -> Limits {
        let settings = &cx.settings;
        let none = NamespacePolicy::default();
        let namespace = cx.metadata.namespace(name.namespace()).unwrap_or(&none);
        let plain = TopicPolicy::default();
        let topic = cx.metadata.topic_policy(name).unwrap_or(&plain);
        let non_persistent = name.domain() == Domain::NonPersistent;
        let limit = |topic: Option<u32>, namespace: Option<u32>, broker: u32| {
            topic.or(namespace).unwrap_or(broker)
        };
        let compaction = topic
            .compaction_threshold
            .or(namespace.compaction_threshold);
        Limits {
            dedup: !non_persistent
                && topic
                    .deduplication
                    .or(namespace.deduplication)
                    .unwrap_or(settings.broker_deduplication_enabled),
            encryption: (namespace.encryption_required || settings.encryption_require_on_producer)
                && !is_events_topic(name),
            producers: limit(
                topic.max_producers,
                namespace.max_producers_per_topic,
                settings.max_producers_per_topic,
            ),
            consumers: limit(
                topic.max_consumers,
                namespace.max_consumers_per_topic,
                settings.max_consumers_per_topic,
            ),
            consumers_per_subscription: limit(
                topic.max_consumers_per_subscription,
                namespace.max_consumers_per_subscription,
                settings.max_consumers_per_subscription,
            ),
            subscriptions: limit(
                topic.max_subscriptions,
                namespace.max_subscriptions_per_topic,
                settings.max_subscriptions_per_topic,
            ),
            message_size: topic.max_message_size.unwrap_or(0),
            compaction_threshold: match non_persistent {
                true => 0,
                false => compaction.unwrap_or(settings.compaction_threshold),
            },
            delay_ms: match non_persistent {
                true => 0,
                false => topic
                    .max_delivery_delay_ms
                    .or(namespace.max_delivery_delay_ms)
                    .unwrap_or(settings.delayed_delivery_max_delay_in_millis),
            },
            subscription_types: topic
                .subscription_types
                .or(namespace.subscription_types)
                .or(settings.subscription_types_enabled),
            delayed: !non_persistent
                && topic
                    .delayed_delivery
                    .or(namespace.delayed_delivery)
                    .unwrap_or(settings.delayed_delivery_enabled),
            delay_tick_ms: topic
                .delayed_delivery_tick_ms
                .or(namespace.delayed_delivery_tick_ms)
                .unwrap_or(settings.delayed_delivery_tick_time_millis),
            ttl_seconds: expiry::ttl_seconds(cx, name),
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
            // The look-ahead of Key_Shared may have changed, too.
            if sub.unblock(cx.engine, None) || sub.dispatcher.keys().is_some() {
                self.mark_dirty(cx.dirty);
            }
        }
    }

    /// Applies the policies to a topic that is used before its shard has come to it.
    pub(crate) fn ensure_policies(&mut self, cx: &mut TopicContext<'_>) {
        if self.limits.is_none() {
            self.apply_policies(cx);
        }
    }

    /// Applies what does not depend on the number of subscriptions. Each opening calls this, so it is decided by the
    /// current policies even while a change is on its way through the shard.
    pub(super) fn apply_limits(&mut self, cx: &mut TopicContext<'_>) {
        retention::configure(self, cx.engine);
        quota::configure(self, cx.engine);
        super::migration::configure(self, cx);
        let limits = Limits::of(cx.engine, &self.name);
        let before = self.limits.replace(limits);
        if before == Some(limits) {
            return;
        }
        if before.is_none() {
            self.footprint = super::footprint::Footprint::of(self, &cx.engine.account);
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
        if limits.encryption {
            // A producer that does not encrypt reconnects, and is refused then.
            self.close_producers(cx, true, |producer| !producer.open.encrypted);
        }
    }

    /// Gives a subscription its charges, its dispatch rates and its limits of unacknowledged messages.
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
        sub.max_unacked = metadata.max_unacked(&self.name);
        let rates = cx.engine.consumer_rates(&self.name);
        let named = metadata
            .topic_policy(&self.name)
            .and_then(|own| own.subscription_rates.get(&sub.name).copied());
        let own = match sub.is_replicator() {
            true => rates.replicator,
            false => named.or(rates.subscription),
        };
        let rates = [own, rates.topic].map(Option::unwrap_or_default);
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
