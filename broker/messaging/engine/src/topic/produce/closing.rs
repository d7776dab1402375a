//! How the broker closes producers. It first answers their pending SENDs, so that their clients resend nothing that is stored.

use super::{Producer, access};
use crate::keys::ProducerKey;
use crate::message::ClientEvent;
use crate::topic::{Topic, TopicContext};

#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum CloseReason {
    Unloaded,
    ShardMoves,
    Migrated,
    Terminated,
    /// A quota or another policy refuses it when it returns.
    Policy,
    /// The role has lost its permission.
    Revoked,
    /// A replicator has to resend, or to register its schemas again.
    Restarted,
    /// A replicator's next attempt takes its name.
    Replaced,
    /// Another producer takes the topic. The client is not told.
    Fenced,
    TopicDeleted,
}

impl CloseReason {
    /// Whether the producer has to go at once. Nothing that it resends can be stored twice then.
    fn is_immediate(self) -> bool {
        matches!(self, Self::Replaced | Self::Fenced | Self::TopicDeleted)
    }
}

pub(in crate::topic) fn close(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    reason: CloseReason,
    which: impl Fn(&Producer) -> bool,
) {
    for key in topic.producers.keys() {
        if which(&topic.producers[key]) {
            begin(topic, cx, key, reason);
        }
    }
    access::promote(topic, cx);
}

pub(in crate::topic) fn revoke(topic: &mut Topic, cx: &mut TopicContext<'_>, key: ProducerKey) {
    begin(topic, cx, key, CloseReason::Revoked);
    access::promote(topic, cx);
}

fn begin(topic: &mut Topic, cx: &mut TopicContext<'_>, key: ProducerKey, reason: CloseReason) {
    let producer = &mut topic.producers[key];
    producer.draining = Some(reason);
    if producer.pending == 0 || reason.is_immediate() {
        finish(topic, cx, key, reason);
    }
}

/// The caller then calls [`access::promote`].
pub(super) fn finish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    reason: CloseReason,
) {
    if let Some(producer) = topic.remove_producer(cx, key) {
        tracing::debug!(topic = %topic.name, producer = producer.name, ?reason, "the broker closes a producer");
        let closed = ClientEvent::ProducerClosed {
            request_id: producer.closing,
            // A producer that its client is closing just gets its answer.
            by_broker: reason != CloseReason::Fenced && producer.closing.is_none(),
        };
        cx.engine.notify_client(producer.client, closed);
    }
}
