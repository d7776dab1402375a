//! Messages from topics and other cores to a session.

use std::sync::Arc;

use vela_proto::BaseCommand;

use super::memory::evict;
use super::throttling::CompletedSendTotals;
use super::{PerCoreSessions, Session, liveness, transactions};
use crate::admin::AdminResponse;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{
    ClientSessionRef, LivenessProbeRequester, ProducerConsumerEvent, ProducerOrConsumerRef,
    PublishReceipt, SendReceiptContext, SessionMessage,
};

impl PerCoreSessions {
    /// Handles an internal message to a session. It is dropped if the connection has been closed
    /// meanwhile.
    pub(crate) fn message(&mut self, cx: &mut EngineContext, message: SessionMessage, now: Now) {
        let Some(message) = self.moves.intercept(message) else {
            return;
        };
        match message {
            SessionMessage::Receipts { client, run } => {
                self.receipts(cx, client, &run, now);
                cx.runs.receipts.recycle(run);
            }
            SessionMessage::SendRefused {
                send,
                error,
                message,
            } => self.send_answered(cx, send, now, |session, cx| {
                session.refuse_send(cx, &send, error, message, now);
            }),
            SessionMessage::NoSuchProducer { send } => self.send_without_producer(cx, send, now),
            SessionMessage::SendIgnored { send } => self.send_answered(cx, send, now, |_, _| {}),
            SessionMessage::Hold { session, reason } => {
                self.throttle(cx, session, reason, true, now)
            }
            SessionMessage::Release { session, reason } => {
                self.throttle(cx, session, reason, false, now);
            }
            SessionMessage::Probe { session, asker } => self.probe(cx, session, asker, now),
            SessionMessage::Announced(outcome) => self.announced(cx, *outcome),
            SessionMessage::TopicExists(found) => self.topic_exists(cx, &found, now),
            SessionMessage::TopicUnknown(asked) => self.topic_unknown(cx, *asked, now),
            SessionMessage::Defined(answered) => self.defined(cx, *answered, now),
            SessionMessage::NoTopics { session, text } => self.not_listed(cx, session, text, now),
            SessionMessage::Assigned {
                client,
                request_id,
                share,
            } => self.assigned(cx, client, request_id, share, now),
            SessionMessage::Topics { session, names } => self.listed(cx, session, names),
            SessionMessage::Deliver { client, run } => {
                self.with(client.session, |it| it.deliver(cx, client, run, now))
            }
            SessionMessage::Acked {
                client,
                request_id,
                error,
            } => self.with(client.session, |session| {
                session.ack_response(cx, client, request_id, error)
            }),
            SessionMessage::Client { client, event } => self.notify_client(cx, client, event, now),
            SessionMessage::Disconnect { session } => {
                self.with(session, |it| it.conn.protocol_error(cx))
            }
            SessionMessage::OutputWanted { session } => self.with(session, |it| evict(it, cx, now)),
            SessionMessage::Reply { session, command } => self.reply(cx, session, &command, now),
            SessionMessage::Transaction {
                session,
                call,
                answer,
            } => self.transaction(cx, session, call, *answer, now),
            SessionMessage::SchemaAnswer { session, command } => {
                self.schema(cx, session, &command, now)
            }
            SessionMessage::Authenticated { session, outcome } => {
                self.authenticated(cx, session, *outcome, now)
            }
        }
    }

    /// Handles a SEND whose producer the topic does not know.
    #[inline]
    fn send_without_producer(
        &mut self,
        cx: &mut EngineContext,
        send: SendReceiptContext,
        now: Now,
    ) {
        self.send_answered(cx, send, now, |session, cx| {
            session.no_such_producer(cx, send.client);
        });
    }

    /// Passes a topic's event to the session of a producer or consumer.
    #[inline]
    fn notify_client(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
        now: Now,
    ) {
        self.with(client.session, |session| {
            session.client_event(cx, client, event, now);
            session.resume_if_unblocked(cx, now);
        });
    }

    /// Applies `action` to a session, unless its connection has been closed.
    #[inline]
    fn with(&mut self, target: ClientSessionRef, action: impl FnOnce(&mut Session)) {
        if let Some(session) = self.find(target) {
            action(session);
        }
    }

    fn probe(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        asker: LivenessProbeRequester,
        now: Now,
    ) {
        let session = self.find_or_ending(target);
        let conn_id = session.as_ref().map(|session| session.conn.id);
        if let Some((at, conn_id)) = liveness::probe(session, cx, asker, now).zip(conn_id) {
            self.timers.set(at, conn_id);
        }
    }

    /// Writes the receipts for a batch of consecutive SENDs of one producer.
    fn receipts(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        run: &[PublishReceipt],
        now: Now,
    ) {
        let answered = CompletedSendTotals::all(run.iter().map(|receipt| &receipt.send));
        cx.release_pending_bytes(answered.bytes);
        self.check_pending_bytes(cx, now);
        let Some(session) = self.find(client.session) else {
            return self.moves.answered(cx, client.session, answered.bytes);
        };
        if cx.cores > 1
            && let Some(producer) = session.producers.get(&client.id)
        {
            session.count_traffic(cx, producer.route, run.len(), now);
        }
        session.write_receipts(client, run);
        session.conn.mark_output_pending(cx);
        session.sends_answered(cx, answered, now);
    }

    /// Counts a SEND without a receipt as answered. `respond` writes the response, if there is one.
    fn send_answered(
        &mut self,
        cx: &mut EngineContext,
        send: SendReceiptContext,
        now: Now,
        respond: impl FnOnce(&mut Session, &mut EngineContext),
    ) {
        cx.release_pending_bytes(u64::from(send.bytes));
        self.check_pending_bytes(cx, now);
        let Some(session) = self.find(send.client.session) else {
            return self
                .moves
                .answered(cx, send.client.session, send.bytes.into());
        };
        respond(session, cx);
        session.conn.mark_output_pending(cx);
        session.sends_answered(cx, CompletedSendTotals::all([&send]), now);
    }

    fn reply(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        answer: &BaseCommand,
        now: Now,
    ) {
        self.with(target, |session| {
            session.conn.send(cx, answer);
            // Requests may be much shorter than their responses, so take no more requests while the
            // client leaves too many responses unread.
            session.holds.check_answers(cx, session.conn.out.len(), now);
        });
    }

    fn transaction(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        call: u64,
        answer: AdminResponse,
        now: Now,
    ) {
        self.with(target, |session| {
            transactions::answered(session, cx, call, answer);
            session.holds.check_answers(cx, session.conn.out.len(), now);
            session.resume_if_unblocked(cx, now);
        });
    }

    fn schema(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        answer: &BaseCommand,
        now: Now,
    ) {
        self.with(target, |session| {
            session.awaits_schema = false;
            session.conn.send(cx, answer);
            session.resume_if_unblocked(cx, now);
        });
    }

    fn not_listed(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        text: String,
        now: Now,
    ) {
        self.with(target, |session| {
            session.topic_lists.fail(&mut session.conn, cx, text);
            session.resume_if_unblocked(cx, now);
        });
    }

    /// Adds a core's part of a topic list. The complete list is filtered at the end of the event
    /// loop iteration.
    fn listed(&mut self, cx: &mut EngineContext, target: ClientSessionRef, names: Vec<Arc<str>>) {
        if let Some(session) = self.find(target)
            && session.topic_lists.add_names(&session.conn, cx, names)
        {
            self.turns.lists.push_back(target);
        }
    }
}
