//! Failover subscriptions: which consumer is active, and when a change takes effect.
//!
//! The consumer that stops being active may still be working on its messages. So the next one is served
//! `activeConsumerFailoverDelayTimeMillis` later, from the mark-delete position on, and every consumer is then sent
//! ACTIVE_CONSUMER_CHANGE. A change during that delay shares its deadline. The first consumer waits as well.

use crate::base::keys::SubscriptionKey;
use crate::base::timers::TopicTimerAction;
use crate::message::{ProducerConsumerEvent, ProducerOrConsumerRef};
use crate::subscription::single::ConsumerElectionResult;
use crate::topic::{Topic, TopicContext};

/// Elects the active consumer, after one has joined (`newcomer`) or left.
pub(super) fn elect(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    newcomer: Option<ProducerOrConsumerRef>,
) {
    let settings = &cx.engine.settings;
    // A non-persistent topic never redelivers, so no failover delay is needed.
    let delay = match topic.is_persistent() {
        true => settings.active_consumer_failover_delay_time_millis,
        false => 0,
    };
    let Some(single) = topic.subs[key].dispatcher.failover() else {
        return;
    };
    let pending = single.takeover_at();
    match (single.elect(topic.name.partition(), settings), newcomer) {
        (ConsumerElectionResult::Same, Some(client)) => cx.engine.notify_client(
            client,
            ProducerConsumerEvent::ActiveConsumerChange { active: false },
        ),
        (ConsumerElectionResult::Same, None) => {}
        (ConsumerElectionResult::Changed, _) => {
            let at = pending.unwrap_or_else(|| cx.now.ms.saturating_add(delay));
            single.set_takeover(Some(at));
            match delay == 0 && at <= cx.now.ms {
                true => activate(topic, cx, key, at),
                false => cx
                    .timers
                    .set(at, topic.timer(TopicTimerAction::Failover(key))),
            }
        }
    }
}

/// Starts delivery to the consumer whose failover delay ends at `at`. The subscription may have
/// lost all consumers meanwhile.
pub(crate) fn activate(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    at: u64,
) {
    let Some(sub) = topic.subs.find_mut(key) else {
        return;
    };
    let Some(single) = sub
        .dispatcher
        .failover()
        .filter(|single| single.takeover_at() == Some(at))
    else {
        return;
    };
    single.set_takeover(None);
    let elected = single.active();
    sub.rewind(sub.mark_delete(&topic.state));
    for (key, consumer) in sub.consumers.iter() {
        let active = Some(key) == elected;
        cx.engine.notify_client(
            consumer.client,
            ProducerConsumerEvent::ActiveConsumerChange { active },
        );
    }
    topic.mark_dirty(cx.dirty);
}
