//! Handles the commands of a topic's clients, and delays responses until the log has committed the
//! changes that they report.

use vela_limiter::Reason;
use vela_proto::ServerError;

use super::clients::{ProducerOrConsumerHandle, TopicAttachRequest, answer_unknown};
use super::consume::{cursor, selectors, stats};
use super::lifetime::readers;
use super::produce::{access, terminate};
use super::{Topic, TopicContext, reads, replicated_subscriptions, transactions};
use crate::admin::{AdminResponder, AdminResponse};
use crate::base::error_code;
use crate::base::keys::{ConsumerKey, SubscriptionKey};
use crate::commit::{AfterCommitAction, AfterCommitResponse, BROKEN};
use crate::context::EngineContext;
use crate::message::{
    AckPart, ProducerConsumerEvent, ProducerOrConsumerRef, SessionMessage, StaticServerError,
    TopicCommand,
};
use crate::subscription::{losses, roles};
use crate::wire::reply;

/// A consumer, and the request id of a command from it that awaits a response.
#[derive(Copy, Clone, Debug)]
pub(super) struct ConsumerAndRequestId {
    pub(super) client: ProducerOrConsumerRef,
    pub(super) sub: SubscriptionKey,
    pub(super) id: u64,
}

impl ConsumerAndRequestId {
    pub(super) fn fail(self, cx: &mut EngineContext, error: ServerError, text: impl Into<String>) {
        cx.reply(self.client.session, reply::error(self.id, error, text));
    }

    pub(super) fn done(self) -> AfterCommitResponse {
        AfterCommitResponse::Done {
            client: self.client,
            request_id: self.id,
        }
    }
}

impl Topic {
    /// Opens a producer or a consumer, refuses it, or suspends it until it can be decided.
    pub(crate) fn open(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
    ) {
        if let Some(answer) = super::migration::turn_away(self, cx.engine, &opening) {
            return cx.clients.refuse_with(cx.engine, client, answer);
        }
        match opening {
            TopicAttachRequest::Producer(open) => self.open_producer(cx, client, open),
            TopicAttachRequest::Consumer(open) => self.open_consumer(cx, client, open),
        }
    }

    /// Handles the commands that a client sent while its open request was suspended.
    pub(super) fn resume_commands(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
    ) {
        for command in cx.clients.resume(client) {
            match cx.clients.get(client) {
                Some(open) => self.command(cx, open.role, command),
                None => answer_unknown(cx.engine, command),
            }
        }
    }

    /// Handles a command from one of the topic's producers or consumers.
    #[inline]
    pub(crate) fn command(
        &mut self,
        cx: &mut TopicContext<'_>,
        role: ProducerOrConsumerHandle,
        command: TopicCommand,
    ) {
        match (role, command) {
            (
                ProducerOrConsumerHandle::Producer(producer),
                TopicCommand::Publish { client, run },
            ) => {
                self.publish(cx, producer, client, &run);
                for _ in run.iter().filter(|publish| publish.awaits) {
                    // Resume the connection, which was paused until its SENDs were charged to the
                    // publish rates, only after the publish has added pauses for any rate limits
                    // that it exceeded.
                    cx.engine
                        .unthrottle_connection(client.session, Reason::PublishCharge);
                }
                cx.engine.runs.publishes.recycle(run);
            }
            (ProducerOrConsumerHandle::Consumer(sub, consumer), command) => {
                self.consumer_command(cx, sub, consumer, command)
            }
            (
                ProducerOrConsumerHandle::Producer(producer),
                TopicCommand::CloseProducer { request_id, .. },
            ) => self.close_producer(cx, producer, request_id),
            (ProducerOrConsumerHandle::Producer(producer), TopicCommand::RevokeProducer { .. }) => {
                super::produce::closing::revoke(self, cx, producer)
            }
            (
                ProducerOrConsumerHandle::QueuedProducer,
                TopicCommand::CloseProducer { client, request_id },
            ) => access::leave_queue(self, cx, client, request_id),
            (
                ProducerOrConsumerHandle::Producer(_) | ProducerOrConsumerHandle::QueuedProducer,
                command,
            ) => answer_unknown(cx.engine, command),
        }
    }

    #[inline]
    fn consumer_command(
        &mut self,
        cx: &mut TopicContext<'_>,
        sub: SubscriptionKey,
        consumer: ConsumerKey,
        command: TopicCommand,
    ) {
        let request = |client, id| ConsumerAndRequestId { client, sub, id };
        match command {
            TopicCommand::Ack {
                client,
                mut ids,
                cumulative,
                request_id,
            } => {
                let error = self.ack(cx, sub, consumer, &mut ids, cumulative);
                cx.engine.runs.acks.recycle(ids);
                self.respond_to_ack(cx, client, request_id, error);
            }
            TopicCommand::AckPart { client, part } => {
                self.ack_part(cx, client, sub, consumer, *part)
            }
            TopicCommand::Reserve {
                client,
                ack,
                request_id,
            } => {
                let error = transactions::participant::ack(self, cx, sub, consumer, *ack);
                selectors::acknowledge_rejected(self, cx, sub);
                self.respond_to_ack(cx, client, request_id, error);
            }
            TopicCommand::Flow { client, permits } => {
                self.subs[sub].flow(consumer, permits, cx.now.ms);
                self.mark_dirty(cx.dirty);
                terminate::announce_on_flow(self, cx, sub, client);
            }
            TopicCommand::Written { bytes, .. } => self.written(cx, sub, consumer, bytes as usize),
            TopicCommand::Discarded { at, .. } => self.refund(cx, sub, consumer, at),
            TopicCommand::Redeliver { client, ids, epoch } => {
                self.redeliver(cx, sub, consumer, ids, epoch);
                self.hold_if_log_is_full(cx, client);
            }
            TopicCommand::Unsubscribe {
                client,
                request_id,
                force,
            } => self.unsubscribe(cx, request(client, request_id), consumer, force),
            TopicCommand::Seek {
                client,
                request_id,
                target,
            } => cursor::seek(self, cx, request(client, request_id), consumer, target),
            TopicCommand::LastMessageId { client, request_id } => {
                reads::last_message_id(self, cx, request(client, request_id))
            }
            TopicCommand::ConsumerStats { client, request_id } => {
                stats::answer(self, cx, request(client, request_id), consumer)
            }
            command @ TopicCommand::CloseConsumer { is_lost, .. } => {
                self.close_consumer(cx, (sub, consumer), is_lost, &command);
                answer_unknown(cx.engine, command);
            }
            TopicCommand::OpenProducer { .. }
            | TopicCommand::OpenConsumer { .. }
            | TopicCommand::Publish { .. }
            | TopicCommand::CloseProducer { .. }
            | TopicCommand::RevokeProducer { .. } => answer_unknown(cx.engine, command),
        }
    }

    #[cold]
    fn close_consumer(
        &mut self,
        cx: &mut TopicContext<'_>,
        (sub, consumer): (SubscriptionKey, ConsumerKey),
        is_lost: bool,
        command: &TopicCommand,
    ) {
        // Without a request, the client has not closed a reader, and reconnects it.
        if matches!(
            command,
            TopicCommand::CloseConsumer {
                request_id: None,
                ..
            }
        ) && roles::readers(self.subs[sub].role)
            && self.is_persistent()
        {
            readers::expect_again(self, readers::position(&self.subs[sub]), cx.now);
        }
        if is_lost && self.subs[sub].entries.held().unacked_of(consumer) > 0 {
            losses::note(
                &mut self.subs[sub],
                &self.state,
                consumer,
                cx.engine.settings.count_lost_deliveries,
                cx.now.ms,
            );
            self.update_unacked_state(cx, sub);
        }
        self.remove_consumer(cx, sub, consumer, false);
        cx.commits.hasten_acks();
    }

    #[inline]
    fn hold_if_log_is_full(&self, cx: &mut TopicContext<'_>, client: ProducerOrConsumerRef) {
        if self.is_persistent() && cx.commits.throttle_if_full(client.session) {
            cx.engine
                .throttle_connection(client.session, Reason::PendingBytes);
        }
    }

    #[inline]
    fn respond_to_ack(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        error: Option<StaticServerError>,
    ) {
        self.hold_if_log_is_full(cx, client);
        if let Some(request_id) = request_id {
            self.respond_after_commit(
                cx,
                AfterCommitResponse::Acked {
                    client,
                    request_id,
                    error,
                },
            );
        }
    }

    /// Handles one part of a large ACK. The response to the last part carries the first error of
    /// any part.
    #[cold]
    fn ack_part(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        sub: SubscriptionKey,
        consumer: ConsumerKey,
        mut part: AckPart,
    ) {
        let error = self.ack(cx, sub, consumer, &mut part.ids, false);
        let consumer = &mut self.subs[sub].consumers[consumer];
        let error = consumer.refused_part.or(error);
        consumer.refused_part = error.filter(|_| !part.is_last);
        self.respond_to_ack(cx, client, part.request_id, error);
        if !part.is_last {
            cx.engine
                .unthrottle_connection(client.session, Reason::PublishCharge);
        }
    }

    /// Responds once all log records appended so far are committed, or with an error if they never
    /// will be. A non-persistent topic responds at once.
    pub(super) fn respond_after_commit(
        &mut self,
        cx: &mut TopicContext<'_>,
        response: AfterCommitResponse,
    ) {
        if !self.is_persistent() || cx.commits.is_committed() {
            return respond(Some(self), cx, response);
        }
        if cx.commits.is_broken() {
            return respond_failed(Some(self), cx, response);
        }
        let session = response.session();
        cx.commits
            .push_after(AfterCommitAction::Response(self.key, response));
        if let Some(session) = session
            && cx.commits.throttle_if_full(session)
        {
            cx.engine.throttle_connection(session, Reason::PendingBytes);
        }
    }

    /// Responds to an admin API request once all log records appended so far are committed.
    pub(crate) fn answer_after_commit(
        &mut self,
        cx: &mut TopicContext<'_>,
        responder: AdminResponder,
        answer: AdminResponse,
    ) {
        self.respond_after_commit(cx, AfterCommitResponse::Admin { responder, answer });
    }

    /// Sends an event to a client once all log records appended so far are committed.
    pub(super) fn notify_after_commit(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
    ) {
        self.respond_after_commit(cx, AfterCommitResponse::Client { client, event });
    }
}

/// Sends a response whose log records are now committed. The topic may have been deleted meanwhile.
pub(crate) fn respond(
    topic: Option<&mut Topic>,
    cx: &mut TopicContext<'_>,
    response: AfterCommitResponse,
) {
    match response {
        AfterCommitResponse::Client { client, mut event } => {
            if let ProducerConsumerEvent::ConsumerOpened { request_id } = event {
                match (topic, cx.clients.get(client).map(|open| open.role)) {
                    (Some(topic), Some(ProducerOrConsumerHandle::Consumer(sub, consumer))) => {
                        topic.subs[sub].consumers.open(consumer);
                        topic.mark_dirty(cx.dirty);
                    }
                    _ => {
                        let error = error_code::TEMPORARY;
                        let message =
                            "The consumer was closed while it was being opened: subscribe again"
                                .into();
                        event = ProducerConsumerEvent::ConsumerRefused {
                            request_id,
                            error,
                            message,
                        };
                    }
                }
            }
            cx.engine.notify_client(client, event);
        }
        AfterCommitResponse::Acked {
            client,
            request_id,
            error,
        } => cx.engine.post_to_session(
            client.session,
            SessionMessage::Acked {
                client,
                request_id,
                error,
            },
        ),
        AfterCommitResponse::Done { client, request_id } => {
            cx.engine.reply(client.session, reply::success(request_id))
        }
        AfterCommitResponse::Terminated { at, responder } => {
            if let Some(topic) = topic {
                terminate::committed(topic, cx);
            }
            let (position, batch) = (at, None);
            cx.engine
                .answer(responder, AdminResponse::Id { position, batch });
        }
        AfterCommitResponse::Admin { responder, answer } => cx.engine.answer(responder, answer),
        AfterCommitResponse::Decided(txn) => topic
            .into_iter()
            .for_each(|topic| transactions::coordinator::decided(topic, cx, txn)),
        AfterCommitResponse::Mark(sub, is_drained) => topic
            .into_iter()
            .for_each(|topic| super::segment::write_mark(topic, cx, sub, is_drained)),
        AfterCommitResponse::Marker(at) => topic
            .into_iter()
            .for_each(|topic| replicated_subscriptions::committed(topic, cx, at)),
    }
}

/// Sends an error in place of a response whose log records could not be committed.
pub(crate) fn respond_failed(
    topic: Option<&mut Topic>,
    cx: &mut TopicContext<'_>,
    response: AfterCommitResponse,
) {
    let error = error_code::TEMPORARY;
    match response {
        AfterCommitResponse::Client { client, event } => fail_opening(topic, cx, client, event),
        AfterCommitResponse::Acked {
            client,
            request_id,
            error: refusal,
        } => {
            let error = refusal.or(Some((error, BROKEN)));
            let acked = SessionMessage::Acked {
                client,
                request_id,
                error,
            };
            cx.engine.post_to_session(client.session, acked);
        }
        AfterCommitResponse::Done { client, request_id } => cx
            .engine
            .reply(client.session, reply::error(request_id, error, BROKEN)),
        AfterCommitResponse::Decided(txn) => topic
            .into_iter()
            .for_each(|topic| transactions::coordinator::decision_failed(topic, cx, txn)),
        AfterCommitResponse::Mark(sub, _) => {
            if let Some(sub) = topic.and_then(|topic| topic.subs.find_mut(sub)) {
                sub.awaits_mark = false;
            }
        }
        AfterCommitResponse::Marker(_) => {}
        AfterCommitResponse::Terminated { responder, .. }
        | AfterCommitResponse::Admin { responder, .. } => cx
            .engine
            .answer(responder, AdminResponse::Failed(BROKEN.into())),
    }
}

/// Removes and rejects a client whose open request could not be committed. Any other event is sent
/// unchanged.
fn fail_opening(
    topic: Option<&mut Topic>,
    cx: &mut TopicContext<'_>,
    client: ProducerOrConsumerRef,
    event: ProducerConsumerEvent,
) {
    let error = error_code::TEMPORARY;
    let message = BROKEN.to_owned();
    let (close, refused) = match event {
        ProducerConsumerEvent::ProducerOpened { request_id, .. }
        | ProducerConsumerEvent::ProducerQueued { request_id, .. } => {
            cx.engine.counters.producers_refused += 1;
            (
                TopicCommand::CloseProducer {
                    client,
                    request_id: None,
                },
                ProducerConsumerEvent::ProducerRefused {
                    request_id,
                    error,
                    message,
                },
            )
        }
        ProducerConsumerEvent::ConsumerOpened { request_id } => (
            TopicCommand::CloseConsumer {
                client,
                request_id: None,
                is_lost: false,
            },
            ProducerConsumerEvent::ConsumerRefused {
                request_id,
                error,
                message,
            },
        ),
        ProducerConsumerEvent::ProducerRefused { .. }
        | ProducerConsumerEvent::ProducerClosed { .. }
        | ProducerConsumerEvent::ConsumerRefused { .. }
        | ProducerConsumerEvent::ConsumerClosed { .. }
        | ProducerConsumerEvent::EndOfTopic
        | ProducerConsumerEvent::ProducerMigrated { .. }
        | ProducerConsumerEvent::ConsumerMigrated { .. }
        | ProducerConsumerEvent::ActiveConsumerChange { .. } => {
            return cx.engine.notify_client(client, event);
        }
    };
    if let Some((topic, open)) = topic.zip(cx.clients.get(client)) {
        topic.command(cx, open.role, close);
    }
    cx.engine.notify_client(client, refused);
}
