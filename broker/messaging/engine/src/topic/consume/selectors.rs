//! The topic's side of message selectors: validates selectors, and acknowledges the messages that
//! they filter out.

use vela_base::invariant::invariant;
use vela_log::attributes::SubscriptionAttribute;
use vela_proto::ServerError;
use vela_selector::JmsMessageFilter;

use crate::base::cost;
use crate::base::discards::Discard;
use crate::base::keys::SubscriptionKey;
use crate::commit::attributes;
use crate::layout::scalable::MANAGED;
use crate::message::OpenConsumer;
use crate::subscription::consumers::Consumer;
use crate::subscription::roles;
use crate::subscription::selection::admission::{self, SubscriptionAndConsumerFilters};
use crate::subscription::selection::{FilteredOutMessageAcks, finished_consumer};
use crate::topic::clients::TopicAttachError;
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::replicated_subscriptions::{CursorAckSnapshot, is_replicated};
use crate::topic::{Topic, TopicContext, discards};

pub(super) fn admit(
    topic: &Topic,
    cx: &TopicContext<'_>,
    open: &OpenConsumer,
) -> Result<SubscriptionAndConsumerFilters, TopicAttachError> {
    let sub = topic
        .sub_names
        .get(&open.subscription)
        .map(|key| &topic.subs[*key]);
    let filters =
        SubscriptionAndConsumerFilters::check(sub, &topic.state, open, &cx.engine.settings)
            .map_err(|why| {
                (
                    ServerError::NotAllowedError,
                    format!(
                        "Subscription '{}' of {}: {why}",
                        open.subscription, open.topic
                    ),
                )
            })?;
    if filters.bytes() > 0 {
        MemoryUsageByKind::properties(filters.bytes() as u64)
            .admit(&cx.engine.account, &topic.name)
            .map_err(cost::refusal)?;
    }
    Ok(filters)
}

/// Gives a replicated subscription the properties of an admitted consumer that specifies a message
/// selector, unless other consumers would lose messages as a result. This is needed because a
/// subscription created from another cluster arrives without its properties.
pub(super) fn adopt(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    open: &OpenConsumer,
    filters: SubscriptionAndConsumerFilters,
) -> Result<SubscriptionAndConsumerFilters, TopicAttachError> {
    if JmsMessageFilter::read(&open.properties, cx.engine.settings.selectors_enabled)
        .is_ok_and(|it| it.selects())
        && !open.read_compacted
        && topic.subs[key].consumers.is_empty()
        && is_replicated(&topic.state, &topic.subs[key])
        && topic.subs[key].properties(&topic.state).is_empty()
        && topic.subs[key].replaced_properties(&topic.state).is_none()
    {
        MemoryUsageByKind::properties(cost::pairs(&open.properties))
            .admit(&cx.engine.account, &topic.name)
            .map_err(cost::refusal)?;
        set_properties(topic, cx, key, &open.properties)
            .map_err(|why| (ServerError::NotAllowedError, why))?;
        return admit(topic, cx, open);
    }
    Ok(filters)
}

/// Replaces the properties of a durable subscription, and with them its selector.
pub(crate) fn set_properties(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    new: &[(String, String)],
) -> Result<(), String> {
    let before = MemoryUsageByKind::of(topic, &topic.subs[key]);
    let (subs, log) = topic.subscriptions(cx.commits);
    admission::change(&mut subs[key], log.state, new, &cx.engine.settings)?;
    if let Some(cursor) = subs[key].cursor {
        let properties = SubscriptionAttribute::Properties(Some(new.to_vec()));
        attributes::set(log.commits, log.state, (cursor, properties));
    }
    topic
        .footprint
        .replace(before, MemoryUsageByKind::of(topic, &topic.subs[key]));
    topic.charge_subscription(cx, key);
    topic.mark_dirty(cx.dirty);
    Ok(())
}

/// Acknowledges the messages that selectors have filtered out. Selectors act on behalf of the
/// consumers, so these acks are replicated to other clusters like any ACK.
#[inline(never)]
pub(crate) fn acknowledge_rejected(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
) {
    let rejected = topic.subs[key]
        .selection
        .as_mut()
        .map(|it| it.take_rejected());
    let Some(FilteredOutMessageAcks { mut ids, count }) = rejected.filter(|it| !it.ids.is_empty())
    else {
        return;
    };
    discards::count(topic, cx.engine, Discard::Selector, count);
    let consumption = CursorAckSnapshot::begin(topic, cx, key, false);
    let (subs, mut log) = topic.subscriptions(cx.commits);
    let done = subs[key].ack_rejected(cx.engine, &mut log, &mut ids, cx.now);
    invariant!(
        done.refusal.is_none(),
        "rejected messages are not acknowledged: {:?}",
        done.refusal
    );
    topic.update_unacked_state(cx, key);
    if let Some(it) = consumption {
        it.end(topic, cx, ids.iter().map(|id| id.position));
    }
    if done.trims {
        topic.trim(cx.commits, cx.now);
    }
    if done.unblocks || topic.has_ended {
        topic.mark_dirty(cx.dirty);
    }
}

/// Performs [`acknowledge_rejected`] for each subscription.
pub(super) fn acknowledge_all_rejected(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    for key in topic.subs.keys(roles::visible) {
        acknowledge_rejected(topic, cx, key);
    }
}

/// Acknowledges the rest of a scalable topic's sealed segment for a stream consumer whose selector
/// matches none of the remaining messages. Its next cumulative ack would cover them, but it is
/// assigned the child segments only once this backlog is empty.
#[cold]
pub(crate) fn finish_segment(topic: &mut Topic, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
    let is_stream = |it: &Consumer| {
        topic.name.segment().is_some() || it.metadata.iter().any(|(key, _)| key == MANAGED)
    };
    let sub = topic.subs.find(key).filter(|it| {
        roles::durable(it.role) && topic.terminated && cx.engine.metadata.is_scalable(&topic.name)
    });
    if sub
        .and_then(|it| finished_consumer(it, &topic.state))
        .is_some_and(is_stream)
    {
        let (subs, mut log) = topic.subscriptions(cx.commits);
        let end = log.confirmed;
        if let Some(entries) = subs[key].expire(cx.engine, &mut log, end, cx.now) {
            discards::count(topic, cx.engine, Discard::Selector, entries);
            topic.update_unacked_state(cx, key);
            topic.mark_dirty(cx.dirty);
        }
    }
}
