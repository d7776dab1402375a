//! Closes producers from the broker's side. Pending SENDs are answered first, so that clients do
//! not resend stored messages.

use super::{Producer, access};
use crate::base::keys::ProducerKey;
use crate::message::{
    ProducerConsumerEvent, ProducerOrConsumerRef, PublishRequest, SendPayloadKind, SessionMessage,
};
use crate::topic::{Topic, TopicContext};

/// Maximum number of chunks that a producer may store to complete its message while it is being
/// closed. The producer is then closed within the message.
const LATE_CHUNKS_MAX: u8 = 255;

#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum ProducerCloseReason {
    Unloaded,
    ShardMoves,
    Migrated,
    Terminated,
    /// A quota or another policy will reject the producer when it reconnects.
    Policy,
    /// The role has lost its permission.
    Revoked,
    /// A replicator has to resend, or to register its schemas again.
    Restarted,
    /// A replicator has reconnected, and its new producer takes over the name.
    Replaced,
    /// Another producer has fenced this one. The client is not notified.
    Fenced,
    TopicDeleted,
}

impl ProducerCloseReason {
    /// Returns whether the producer is closed immediately, without waiting for its pending SENDs.
    /// In these cases nothing that it resends can be stored twice.
    fn is_immediate(self) -> bool {
        matches!(self, Self::Replaced | Self::Fenced | Self::TopicDeleted)
    }
}

pub(in crate::topic) fn close(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    reason: ProducerCloseReason,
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
    begin(topic, cx, key, ProducerCloseReason::Revoked);
    access::promote(topic, cx);
}

fn begin(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    reason: ProducerCloseReason,
) {
    let producer = &mut topic.producers[key];
    producer.draining = Some(reason);
    if (producer.pending == 0 && !awaits_chunks(producer)) || reason.is_immediate() {
        finish(topic, cx, key, reason);
    }
}

/// Returns whether a producer that is being closed may still complete a chunked message. Otherwise
/// the remaining chunks would go to the cluster that the topic has migrated to, or wait for a quota
/// until consumers have given the message up.
pub(super) fn awaits_chunks(producer: &Producer) -> bool {
    producer.is_within_message
        && matches!(
            producer.draining,
            Some(ProducerCloseReason::Migrated | ProducerCloseReason::Policy)
        )
        && producer.late_chunks < LATE_CHUNKS_MAX
        && producer.open.replicator.is_none()
}

/// Handles the SENDs of a producer that is being closed. The client resends the ignored ones.
#[cold]
pub(super) fn publish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    client: ProducerOrConsumerRef,
    run: &[PublishRequest],
) {
    let producer = &topic.producers[key];
    let postponed = producer.draining.filter(|_| awaits_chunks(producer));
    for publish in run {
        let (producer, send) = (&mut topic.producers[key], publish.send);
        if awaits_chunks(producer) && send.kind == SendPayloadKind::Chunk {
            producer.draining = None;
            producer.late_chunks += 1;
            topic.publish(cx, key, client, std::slice::from_ref(publish));
            topic.producers[key].draining = postponed;
        } else {
            producer.is_within_message = false;
            (cx.engine).post_to_session(client.session, SessionMessage::SendIgnored { send });
        }
    }
    if let Some(reason) = postponed {
        begin(topic, cx, key, reason);
        access::promote(topic, cx);
    }
}

/// Removes the producer and notifies its session. The caller must then call [`access::promote`].
pub(super) fn finish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    reason: ProducerCloseReason,
) {
    if let Some(producer) = topic.remove_producer(cx, key) {
        tracing::debug!(topic = %topic.name, producer = producer.name, ?reason, "the broker closes a producer");
        let closed = ProducerConsumerEvent::ProducerClosed {
            request_id: producer.closing,
            // If the client is already closing the producer, it only gets the response to its own
            // request.
            by_broker: reason != ProducerCloseReason::Fenced && producer.closing.is_none(),
        };
        cx.engine.notify_client(producer.client, closed);
    }
}
