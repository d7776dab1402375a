//! Termination: a topic takes no more messages, and consumers that have read it to its end are notified.
//!
//! The last position is fixed at once, and committed before any client is notified. Earlier SENDs get their receipts
//! first, because the record follows them in the log. Producers are then closed; their clients reconnect and are
//! refused. Those of the V5 API stay, and their SENDs are refused.
//!
//! Consumers with nothing left get REACHED_END_OF_TOPIC: at the termination, on each FLOW, and when the last
//! message is acknowledged.

use vela_log::LogRecord;
use vela_proto::ServerError;

use super::access;
use super::closing::{self, ProducerCloseReason};
use crate::admin::AdminResponder;
use crate::base::error_code;
use crate::base::keys::{ProducerKey, SubscriptionKey};
use crate::base::timers::TopicTimerAction;
use crate::commit::AfterCommitResponse;
use crate::layout::scalable::MANAGED;
use crate::message::{ProducerConsumerEvent, ProducerOrConsumerRef};
use crate::name::shard_of_stored;
use crate::subscription::roles;
use crate::topic::consume::selectors;
use crate::topic::{Topic, TopicContext, migration, segment};

const REVIEW_MS: u64 = 250;

/// Terminates a topic, and answers with its last position once that is committed. A repeat gets the same answer.
pub(crate) fn terminate(topic: &mut Topic, cx: &mut TopicContext<'_>, responder: AdminResponder) {
    let at = match topic.state.terminated {
        Some(at) => at,
        None => {
            let ledgers = &topic.state.ledgers;
            let at = ledgers.last().unwrap_or(ledgers.end());
            cx.commits.append(&LogRecord::Terminated {
                topic: topic.state.id,
                at,
            });
            topic.state.change(&mut cx.commits.checkpoint).terminated = Some(at);
            at
        }
    };
    topic.respond_after_commit(cx, AfterCommitResponse::Terminated { at, responder });
}

/// Handles the commit of the topic's termination: closes the producers, and lets the next poll
/// notify the consumers.
pub(crate) fn committed(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if std::mem::replace(&mut topic.terminated, true) {
        return;
    }
    topic.has_ended = true;
    topic.end_announced.clear();
    topic.mark_dirty(cx.dirty);
    let text = format!("Topic {} was terminated", topic.name);
    access::refuse_queued(topic, cx, ServerError::TopicTerminatedError, &text);
    // A V5 producer closes itself when it gets the scalable topic's next segment layout. If it were
    // reconnecting just then, the Java client would drop the whole connection, and all topics on it
    // would get messages twice.
    if topic.name.segment().is_none() {
        closing::close(topic, cx, ProducerCloseReason::Terminated, |it| {
            it.open.metadata.iter().all(|(key, _)| key != MANAGED)
        });
    }
}

/// Returns whether a scalable topic's segment is sealed but clients cannot discover that yet,
/// because the layout does not show it or the broker that serves the layout is down. Clients give
/// up 4 s after their first error and a takeover by another broker can last longer, so errors are
/// withheld until then.
pub(crate) fn awaits_children(topic: &Topic, cx: &crate::EngineContext) -> bool {
    let is_unserved = || {
        let shard = shard_of_stored(topic.name.base(), cx.routing.shards());
        (cx.cluster.as_ref()).is_some_and(|map| map.serving(shard).is_none())
    };
    topic.state.terminated.is_some()
        && (cx.metadata.segment(&topic.name)).is_some_and(|(_, it)| it.is_active() || is_unserved())
}

/// Sends the SEND errors that a scalable topic's sealed segment has held back, if its child
/// segments are now available. Otherwise schedules another check.
pub(crate) fn review_withheld(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if !awaits_children(topic, cx.engine) {
        (topic.producers.keys().into_iter()).for_each(|key| refuse_withheld(topic, cx, key));
    } else if topic.producers.values().any(|it| !it.withheld.is_empty()) {
        review_later(topic, cx);
    }
}

pub(super) fn review_later(topic: &Topic, cx: &mut TopicContext<'_>) {
    // Round the deadline so that repeated calls share one timer.
    let at = (cx.now.ms + 1).next_multiple_of(REVIEW_MS);
    cx.timers.set(at, topic.timer(TopicTimerAction::Withheld));
}

/// Returns the retriable error for a producer that has waited too long for the child segments of a
/// scalable topic's sealed segment.
pub(super) fn no_children(topic: &Topic) -> (ServerError, String) {
    (
        error_code::TEMPORARY,
        format!(
            "Segment {} is sealed and has no successor yet; try again",
            topic.name
        ),
    )
}

pub(super) fn refuse_withheld(topic: &mut Topic, cx: &mut TopicContext<'_>, key: ProducerKey) {
    for send in std::mem::take(&mut topic.producers[key].withheld) {
        cx.engine.refuse_send(send, super::publish::TERMINATED);
    }
}

/// Whether a subscription will never get another message.
#[inline]
pub(crate) fn is_finished(topic: &Topic, key: SubscriptionKey) -> bool {
    topic.has_ended
        && topic.subs.find(key).is_some_and(|sub| {
            let done = sub.mark_delete(&topic.state);
            let (view_read, done) = match topic.view().filter(|_| sub.reads_compacted()) {
                Some(view) => (
                    sub.view_mark_delete(&topic.state) >= view.last,
                    done.max(view.horizon),
                ),
                None => (true, done),
            };
            view_read && !sub.resetting && topic.state.ledgers.next(done).is_none()
        })
}

/// Notifies a consumer that its topic is terminated or has migrated to another cluster.
#[cold]
fn announce(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    sub: SubscriptionKey,
    client: ProducerOrConsumerRef,
) {
    let event = match migration::new_cluster(topic, cx.engine).cloned() {
        Some(to) if !topic.subs[sub].is_replicator() => ProducerConsumerEvent::ConsumerMigrated {
            request_id: None,
            to,
        },
        None if topic.terminated => ProducerConsumerEvent::EndOfTopic,
        _ => return,
    };
    topic.notify_after_commit(cx, client, event);
}

/// Handles a consumer that joins. If its subscription has already reached the end of the topic, the
/// consumer is notified only on its first FLOW.
pub(crate) fn consumer_joined(topic: &mut Topic, sub: SubscriptionKey) {
    if is_finished(topic, sub) {
        topic.end_announced.insert(sub);
    }
}

/// Notifies a consumer that has sent FLOW if its subscription has reached the end of the topic. The
/// notification follows the response to its SUBSCRIBE.
#[inline]
pub(crate) fn announce_on_flow(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    sub: SubscriptionKey,
    client: ProducerOrConsumerRef,
) {
    if is_finished(topic, sub) {
        announce(topic, cx, sub, client);
    }
}

/// Notifies a subscription's consumers if it has reached the end of the topic. The notification is
/// sent once the last ack is committed, before that ack's response.
#[inline]
pub(crate) fn announce_end(topic: &mut Topic, cx: &mut TopicContext<'_>, sub: SubscriptionKey) {
    if !topic.has_ended {
        return;
    }
    if !is_finished(topic, sub) {
        return selectors::finish_segment(topic, cx, sub);
    }
    topic.end_announced.insert(sub);
    segment::review_mark(topic, cx, sub);
    let consumers = topic.subs[sub].consumers.iter();
    for client in consumers
        .map(|(_, consumer)| consumer.client)
        .collect::<Vec<_>>()
    {
        announce(topic, cx, sub, client);
    }
}

/// Notifies, once, each subscription that has reached the end by other means than an ACK.
pub(crate) fn announce_ends(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    for sub in topic.subs.keys(roles::any) {
        segment::review_mark(topic, cx, sub);
        if !is_finished(topic, sub) {
            topic.end_announced.remove(&sub);
            selectors::finish_segment(topic, cx, sub);
        } else if !topic.end_announced.contains(&sub) {
            announce_end(topic, cx, sub);
        }
    }
}
