//! A topic's publish rate limit. The rules for pausing and resuming connections are in
//! [`crate::limits`].

use vela_limiter::{PublishRate, RateLimiter, Reason};

use crate::base::timers::TopicTimerAction;
use crate::limits::{self, RELEASES_PER_TICK, nanos};
use crate::message::ClientSessionRef;
use crate::metadata::MessageAndByteRate;
use crate::topic::{Topic, TopicContext};

pub(crate) type TopicRate = RateLimiter<PublishRate, ClientSessionRef>;

/// Charges a publish to the rates of the topic, its resource group and the broker.
#[inline]
pub(crate) fn charge(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    session: ClientSessionRef,
    published: MessageAndByteRate,
) {
    if let Some(rate) = &mut topic.rate
        && let Some(at) = limits::charge(
            rate,
            cx.engine,
            (session, Reason::TopicRate),
            published,
            cx.now,
        )
    {
        cx.timers
            .set(at, topic.timer(TopicTimerAction::PublishRate));
        topic.counters.rate_limited += 1;
        cx.engine.counters.topic_rate_holds += 1;
    }
    cx.limits
        .publish
        .charge(cx.engine, session, topic.group, published, cx.now);
}

/// Resumes the paused connections once the publish rate limiter is out of debt.
pub(crate) fn release_due(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    release(topic, cx, RELEASES_PER_TICK);
}

fn release(topic: &mut Topic, cx: &mut TopicContext<'_>, most: usize) {
    if let Some(rate) = &mut topic.rate
        && let Some(at) = limits::release(rate, cx.engine, Reason::TopicRate, most, cx.now)
    {
        cx.timers
            .set(at, topic.timer(TopicTimerAction::PublishRate));
    }
}

/// Sets the publish rate limit, and immediately resumes the connections that no longer exceed it.
fn set(topic: &mut Topic, cx: &mut TopicContext<'_>, rate: MessageAndByteRate) {
    let time = nanos(cx.now);
    match &mut topic.rate {
        Some(limiter) => limiter.set(time, rate.messages, rate.bytes),
        None if rate == MessageAndByteRate::default() => {}
        None => {
            topic.rate = Some(Box::new(RateLimiter::new(PublishRate::new(
                time,
                rate.messages,
                rate.bytes,
            ))))
        }
    }
    release(topic, cx, usize::MAX);
}

/// Removes the publish rate limit and resumes all paused connections, before the topic is deleted
/// or leaves the core.
pub(crate) fn remove(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    set(topic, cx, MessageAndByteRate::default());
}

/// Applies the topic's publish rate limit and resource group from policies and settings.
pub(crate) fn configure(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let rate = cx.engine.policies(&topic.name).publish_rate;
    let namespace = cx.engine.metadata.namespace(topic.name.namespace());
    let group = namespace.and_then(|policy| policy.resource_group.clone());
    topic.group = group.map(|name| cx.limits.group(cx.engine, &name, cx.now));
    set(topic, cx, rate);
}
