//! Events from topics about a session's producers and consumers, and the commands that report them to the client.

use std::collections::BTreeMap;

use vela_codec::encode;
use vela_proto::{BaseCommand, ServerError};

use super::rechecks::{self, ClientChosenId};
use super::{
    BrokerClosedProducer, ClientRequestRejection, OpenedProducerInfo,
    ProducerOrConsumerLifecycleStage, ProducerOrConsumerMap, ProducerOrConsumerSlot, Session,
    addresses, migration, misdirection,
};
use crate::base::error_code;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{
    ProducerConsumerEvent, ProducerOrConsumerRef, SendReceiptContext, TopicCommand,
};
use crate::wire::reply;

/// Since this protocol version a peer understands REACHED_END_OF_TOPIC.
const END_OF_TOPIC_VERSION: i32 = 9;
/// Since this protocol version a peer understands ACTIVE_CONSUMER_CHANGE.
const ACTIVE_CONSUMER_VERSION: i32 = 12;
/// Maximum number of producers closed by the broker that a connection remembers. Beyond this, the
/// oldest are forgotten.
const MAX_CLOSED_BY_BROKER: usize = 50_000;

impl Session {
    pub(super) fn client_event(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
        now: Now,
    ) {
        match event {
            ProducerConsumerEvent::ProducerOpened {
                request_id,
                name,
                last_sequence_id,
                schema_version,
                topic_epoch,
            } => {
                let open = OpenedProducerInfo {
                    name,
                    last_sequence_id,
                    schema_version,
                    topic_epoch,
                };
                self.producer_opened(cx, client, request_id, open);
            }
            ProducerConsumerEvent::ProducerQueued { request_id, name } => {
                if is_current(&self.producers, client) {
                    self.answer_producer(cx, client.id, reply::producer_queued(request_id, name));
                }
            }
            ProducerConsumerEvent::ProducerRefused {
                request_id,
                error,
                message,
            } => {
                let removed = remove(&mut self.producers, client);
                self.conn.send_error(cx, request_id, error, message);
                misdirection::note_refusal(self, cx, removed.as_deref(), error, now);
            }
            ProducerConsumerEvent::ProducerClosed {
                request_id,
                by_broker,
            } => self.producer_closed(cx, client, request_id, by_broker, now),
            ProducerConsumerEvent::ConsumerOpened { request_id } => {
                opened(&mut self.consumers, client, OpenedProducerInfo::default());
                self.succeed(cx, Some(request_id));
            }
            ProducerConsumerEvent::ConsumerRefused {
                request_id,
                error,
                message,
            } => {
                let removed = remove(&mut self.consumers, client);
                self.refuse_consumer(cx, client.id, request_id, (error, message));
                misdirection::note_refusal(self, cx, removed.as_deref(), error, now);
            }
            ProducerConsumerEvent::ConsumerClosed {
                request_id,
                by_broker,
            } => self.consumer_closed(cx, client, request_id, by_broker),
            ProducerConsumerEvent::EndOfTopic => self.end_of_topic(cx, client),
            ProducerConsumerEvent::ProducerMigrated { request_id, to } => {
                migration::redirect_producer(self, cx, client, request_id, &to)
            }
            ProducerConsumerEvent::ConsumerMigrated { request_id, to } => {
                migration::redirect_consumer(self, cx, client, request_id, &to)
            }
            ProducerConsumerEvent::ActiveConsumerChange { active } => {
                self.active_changed(cx, client, active)
            }
        }
    }

    fn active_changed(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        active: bool,
    ) {
        if is_current(&self.consumers, client) && self.conn.peer.version >= ACTIVE_CONSUMER_VERSION
        {
            self.conn
                .send(cx, &reply::active_consumer_change(client.id, active));
        }
    }

    fn producer_opened(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: u64,
        open: OpenedProducerInfo,
    ) {
        if self.was_closed(client) {
            let text = "The producer was closed while it was being opened: open it again";
            return self
                .conn
                .send_error(cx, request_id, error_code::TEMPORARY, text);
        }
        let answer = open.producer_success(request_id);
        opened(&mut self.producers, client, open);
        self.answer_producer(cx, client.id, answer);
    }

    fn producer_closed(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        by_broker: bool,
        now: Now,
    ) {
        if by_broker && is_current(&self.producers, client) {
            self.closed_by_broker(cx, client, now);
        }
        remove(&mut self.producers, client);
        self.succeed(cx, request_id);
    }

    pub(super) fn consumer_closed(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        by_broker: bool,
    ) {
        // While SUBSCRIBE is unanswered, its response reports the close. To the client, an earlier
        // CLOSE_CONSUMER would seem to be about another consumer.
        if let Some(removed) = remove(&mut self.consumers, client)
            && by_broker
            && !matches!(removed.state, ProducerOrConsumerLifecycleStage::Opening)
        {
            let assigned = addresses::assigned(&self.conn, cx, removed.route.shard);
            self.notify_closed(cx, &reply::close_consumer(client.id, assigned));
        }
        self.succeed(cx, request_id);
    }

    /// Rejects a SUBSCRIBE. After a temporary error, which any shard move can cause, the C++ client
    /// still considers its consumer connected, and resubscribes only after CLOSE_CONSUMER.
    pub(super) fn refuse_consumer(
        &mut self,
        cx: &mut EngineContext,
        id: u64,
        request_id: u64,
        (error, message): ClientRequestRejection,
    ) {
        self.conn.send_error(cx, request_id, error, message);
        let is_cpp = self.conn.peer.is_cpp();
        // A later SUBSCRIBE may have taken the consumer id, and must not be closed.
        if is_cpp && error == error_code::TEMPORARY && !self.consumers.contains_key(&id) {
            self.notify_closed(
                cx,
                &reply::close_consumer(id, reply::BrokerServiceUrls::default()),
            );
        }
    }

    fn end_of_topic(&mut self, cx: &mut EngineContext, client: ProducerOrConsumerRef) {
        let knows = self.conn.peer.version >= END_OF_TOPIC_VERSION && !self.conn.peer.brittle;
        if knows && is_current(&self.consumers, client) {
            self.conn.send(cx, &reply::end_of_topic(client.id));
        }
    }

    /// Answers PRODUCER, with the name exactly as the client sent it.
    pub(super) fn answer_producer(&mut self, cx: &mut EngineContext, id: u64, answer: BaseCommand) {
        let sent = self.producers.get(&id).and_then(|c| c.sent_name.as_ref());
        self.conn.send(cx, &reply::with_sent_name(answer, sent));
    }

    /// Answers SUCCESS to a request, if there was one.
    fn succeed(&mut self, cx: &mut EngineContext, request_id: Option<u64>) {
        if let Some(request_id) = request_id {
            rechecks::forget(&mut self.conn, ClientChosenId::Request(request_id));
            self.conn.out.encode(|buf| encode::success(buf, request_id));
            self.conn.mark_output_pending(cx);
        }
    }

    /// Removes a producer that the broker closes, and notifies the client. SENDs that race with the
    /// notification are dropped for a while.
    pub(super) fn closed_by_broker(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        now: Now,
    ) {
        let removed = self.producers.remove(&client.id);
        if self.closed_by_broker.len() >= MAX_CLOSED_BY_BROKER
            && !self.closed_by_broker.contains_key(&client.id)
            && self.closed_by_broker.change(forget_oldest) > now.ms
        {
            let subject = format_args!("{}", self.conn.peer.address);
            cx.counters
                .lapses
                .report(DroppedGuaranteeReason::ClosedProducers, subject, now);
        }
        // Remember the closed producer for one keep-alive interval, as Pulsar does, or for the
        // default interval if keep-alive is off.
        let seconds = match cx.settings.keep_alive_interval_seconds {
            0 => 30,
            seconds => u64::from(seconds),
        };
        let closed = BrokerClosedProducer {
            incarnation: client.incarnation,
            until: now.ms + seconds * 1000,
            open_again: false,
            is_fenced: false,
        };
        self.closed_by_broker.insert(client.id, closed);
        // While PRODUCER is unanswered, its response reports the close. To the client, an earlier
        // CLOSE_PRODUCER would seem to be about another producer.
        let assigned = match removed {
            Some(removed) if matches!(removed.state, ProducerOrConsumerLifecycleStage::Opening) => {
                return;
            }
            Some(removed) => addresses::assigned(&self.conn, cx, removed.route.shard),
            None => reply::BrokerServiceUrls::default(),
        };
        self.notify_closed(cx, &reply::close_producer(client.id, assigned));
    }

    /// Answers a SEND that its topic refused. If SEND_ERROR would make the client close the connection, the producer is
    /// closed instead: the client reopens it and resends the messages that have no receipt.
    pub(super) fn refuse_send(
        &mut self,
        cx: &mut EngineContext,
        send: &SendReceiptContext,
        error: ServerError,
        message: &str,
        now: Now,
    ) {
        let client = send.client;
        if !self.conn.peer.brittle || error == ServerError::ChecksumError {
            if let Some(producer) = self.producers.get_mut(&client.id)
                && producer.incarnation == client.incarnation
            {
                producer.failed |= error_code::causes_resend(error);
            }
            let sequence = send.error_sequence();
            return self
                .conn
                .out
                .encode(|buf| encode::send_error(buf, client.id, sequence, error, message));
        }
        let open = self.producers.get(&client.id).filter(|producer| {
            producer.incarnation == client.incarnation
                && matches!(producer.state, ProducerOrConsumerLifecycleStage::Open(_))
        });
        let Some(route) = open.map(|producer| producer.route) else {
            return;
        };
        // This ERROR answers no request. It puts the cause into the client's log.
        self.conn.send_error(cx, reply::NO_REQUEST, error, message);
        self.closed_by_broker(cx, client, now);
        if let Some(closed) = self.closed_by_broker.get_mut(&client.id) {
            closed.is_fenced = (error, message) == error_code::BATCH_IN_TRANSACTION;
        }
        let request_id = None;
        cx.post_to_topic(route, TopicCommand::CloseProducer { client, request_id });
    }

    /// Handles a SEND that reached a topic which does not know its producer. This is a protocol
    /// error, unless the SEND raced with the broker's CLOSE_PRODUCER.
    pub(super) fn no_such_producer(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
    ) {
        if !self.was_closed(client) {
            self.conn.protocol_error(cx);
        }
    }

    /// Returns whether the broker recently closed this producer, or a later producer with the same
    /// id. SENDs to a shard's former core may be answered after the producer was reopened and
    /// closed again on the new core.
    fn was_closed(&self, client: ProducerOrConsumerRef) -> bool {
        let closed = self.closed_by_broker.get(&client.id);
        closed.is_some_and(|closed| closed.incarnation >= client.incarnation)
    }

    /// Sends CLOSE_PRODUCER or CLOSE_CONSUMER. Clients before protocol version 5 lack these
    /// commands, so their connection is closed instead.
    fn notify_closed(&mut self, cx: &mut EngineContext, command: &BaseCommand) {
        if self.conn.peer.version >= 5 {
            self.conn.send(cx, command);
        } else {
            self.conn.close(cx);
        }
    }
}

/// Forgets the oldest eighth of the remembered producers that the broker closed, so that this
/// cleanup is rare. Returns the latest expiry time among the forgotten producers.
fn forget_oldest(closed: &mut BTreeMap<u64, BrokerClosedProducer>) -> u64 {
    let mut by_age: Vec<_> = closed.iter().map(|(id, it)| (it.until, *id)).collect();
    let (_, &mut last, _) = by_age.select_nth_unstable(closed.len() / 8);
    closed.retain(|id, it| (it.until, *id) > last);
    last.0
}

/// Marks a producer or consumer as open, if it is still being opened.
fn opened(
    clients: &mut ProducerOrConsumerMap,
    client: ProducerOrConsumerRef,
    open: OpenedProducerInfo,
) {
    if let Some(entry) = clients.get_mut(&client.id)
        && entry.incarnation == client.incarnation
        && matches!(entry.state, ProducerOrConsumerLifecycleStage::Opening)
    {
        entry.state = ProducerOrConsumerLifecycleStage::Open(open);
    }
}

/// Returns whether the session still has this very producer or consumer, rather than none or a
/// later one with the same id.
pub(super) fn is_current(clients: &ProducerOrConsumerMap, client: ProducerOrConsumerRef) -> bool {
    let known = clients.get(&client.id);
    known.is_some_and(|known| known.incarnation == client.incarnation)
}

pub(super) fn remove(
    clients: &mut ProducerOrConsumerMap,
    client: ProducerOrConsumerRef,
) -> Option<Box<ProducerOrConsumerSlot>> {
    match is_current(clients, client) {
        true => clients.remove(&client.id),
        false => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_producers_are_forgotten_by_age_and_not_by_id() {
        let closed = |until| BrokerClosedProducer {
            incarnation: 1,
            until,
            open_again: false,
            is_fenced: false,
        };
        let mut all = (0..16).map(|id| (id, closed(100 - id))).collect();
        assert_eq!(forget_oldest(&mut all), 87);
        assert!(all.into_keys().eq(0..13));
    }
}
