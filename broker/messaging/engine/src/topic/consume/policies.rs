//! Checks a new consumer against the policies of its topic.

use vela_proto::ServerError;

use super::super::clients::TopicAttachError;
use super::super::footprint::MemoryUsageByKind;
use super::super::{Topic, TopicContext, segment};
use super::is_reached;
use crate::base::client::host;
use crate::base::cost;
use crate::base::error_code;
use crate::message::{OpenConsumer, SubType};
use crate::subscription::roles;

pub(super) fn check_consumer_policies(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    open: &OpenConsumer,
) -> Result<(), TopicAttachError> {
    if let Some(text) = topic.deletion_refusal() {
        return Err((error_code::TEMPORARY, text));
    }
    topic.apply_limits(cx);
    segment::configure(topic, cx);
    let limits = topic.limits.unwrap_or_default();
    let (name, subscription) = (&topic.name, &open.subscription);
    let busy = |text: String| Err((ServerError::ConsumerBusy, text));
    if limits.consumers > 0 && is_reached(topic.client_counts().1, limits.consumers) {
        return busy(format!(
            "Topic {name} has reached its limit of consumers: maxConsumersPerTopic is {}",
            limits.consumers
        ));
    }
    let limit = cx.engine.settings.max_same_address_consumers_per_topic;
    let from = host(&open.address);
    let subs = topic.subs.values(roles::visible);
    let consumers = subs.flat_map(|sub| sub.consumers.iter());
    let same = consumers.filter(|(_, each)| host(&each.address) == from);
    if limit > 0 && is_reached(same.count(), limit) {
        return busy(format!(
            "Topic {name} has reached its limit of consumers of the address {from}: maxSameAddressConsumersPerTopic is {limit}"
        ));
    }
    let sub = topic
        .sub_names
        .get(subscription)
        .map(|key| &topic.subs[*key]);
    // An Exclusive consumer is refused anyway, but only after a probe of the holder's connection.
    let limit = limits.consumers_per_subscription * u32::from(open.sub_type != SubType::Exclusive);
    match sub {
        Some(sub) if is_reached(sub.consumers.len(), limit) => {
            return busy(format!(
                "Subscription '{subscription}' of {name} has reached its limit of consumers: maxConsumersPerSubscription is {limit}"
            ));
        }
        Some(_) => {}
        None => topic
            .check_subscription_limit()
            .map_err(|text| (ServerError::NotAllowedError, text))?,
    }
    if !limits.subscription_types.allow(open.sub_type) {
        let text = format!(
            "Topic {name} does not allow {} subscriptions: see subscriptionTypesEnabled",
            open.sub_type.name()
        );
        return Err((ServerError::NotAllowedError, text));
    }
    // Check this before the schema is registered, so that a rejected consumer leaves no schema
    // behind.
    if sub.is_none() && open.durable && !open.create_subscription && topic.is_persistent() {
        let text = format!(
            "Subscription '{subscription}' of {name} does not exist and allowAutoSubscriptionCreation is false"
        );
        return Err((ServerError::SubscriptionNotFound, text));
    }
    if sub.is_none() {
        let size = MemoryUsageByKind::subscription(subscription, &open.properties);
        size.admit(&cx.engine.account, name)
            .map_err(cost::refusal)?;
    }
    Ok(())
}
