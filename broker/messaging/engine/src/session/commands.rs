//! Commands other than SEND, FLOW and ACK: decoded in full, checked as far as the session can, then passed to the
//! topic.

use vela_codec::{Frame, decode_command};
use vela_limiter::Kind;
use vela_proto::{self as proto, BaseCommand, base_command::Type};

use super::memory::{self, ConnectionMemoryCharge};
use super::{
    ConnectionStage, ProducerOrConsumerLifecycleStage, Session, authorization, layouts, lookup,
    rechecks, refusals, scalable_lists, schemas, transactions, unsupported,
};
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{ProducerOrConsumerRef, SeekTarget, ShardAndCoreId, TopicCommand};
use crate::wire::reply;
use vela_log::Position;

/// The server version in CONNECTED. Clients check for the first two words.
const SERVER_VERSION: &str = concat!("Pulsar Server (Vela ", env!("CARGO_PKG_VERSION"), ")");
const NO_CONSUMER: &str = "Consumer not found on this connection";

impl Session {
    pub(super) fn command(&mut self, cx: &mut EngineContext, kind: Type, frame: Frame, now: Now) {
        if !memory::may_decode(&mut self.conn, cx, frame.command().len()) {
            return;
        }
        let Ok(command) = decode_command(frame.command()) else {
            return self.conn.protocol_error(cx);
        };
        if self.conn.stage != ConnectionStage::Connected {
            return match (kind, command.connect) {
                (Type::Connect, Some(connect)) => {
                    self.conn.peer.identify(&connect);
                    self.authenticate(cx, &connect);
                }
                (Type::AuthResponse, _) => self.auth_response(cx, command.auth_response),
                _ => self.conn.protocol_error(cx),
            };
        }
        let kept = rechecks::keep(self, cx, (kind, &command), &frame);
        refusals::expect(self, kind, &command);
        if authorization::authorize(self, cx, kind, &command) {
            self.request(cx, kind, command, frame, now);
        }
        // This frame was deferred and will be handled again, so drop the copy that was kept in case
        // stale metadata caused a rejection.
        if let Some(id) = kept.filter(|_| self.conn.held_frame.is_some()) {
            rechecks::forget(&mut self.conn, id);
        }
    }

    /// Handles an authorized command. `None` if it lacks the body of its type: such a command is ignored.
    pub(super) fn request(
        &mut self,
        cx: &mut EngineContext,
        kind: Type,
        command: BaseCommand,
        frame: Frame,
        now: Now,
    ) -> Option<()> {
        let (conn, lists) = (&mut self.conn, &mut self.topic_lists);
        match kind {
            Type::Producer => self.open_producer(cx, command.producer?, frame, now),
            Type::CloseProducer => self.close_producer(cx, &command.close_producer?),
            Type::Subscribe => self.open_consumer(cx, command.subscribe?, frame),
            Type::CloseConsumer => self.close_consumer(cx, &command.close_consumer?),
            Type::RedeliverUnacknowledgedMessages => {
                self.redeliver(cx, &command.redeliver_unacknowledged_messages?)
            }
            Type::Unsubscribe => self.unsubscribe(cx, &command.unsubscribe?),
            Type::Seek => self.seek(cx, &command.seek?),
            Type::GetLastMessageId => self.last_message_id(cx, &command.get_last_message_id?),
            Type::ConsumerStats => self.consumer_stats(cx, &command.consumer_stats?),
            Type::AuthResponse => self.auth_response(cx, command.auth_response),
            Type::PartitionedMetadata => {
                lookup::partitioned_metadata(self, cx, &command.partition_metadata?)
            }
            Type::Lookup => lookup::find_broker(self, cx, &command.lookup_topic?, now),
            Type::GetTopicsOfNamespace | Type::WatchTopicList | Type::WatchTopicListClose
                if lists.is_listing() =>
            {
                conn.held_frame = Some(Box::new(frame))
            }
            Type::GetTopicsOfNamespace => lists.list(conn, cx, command.get_topics_of_namespace?),
            Type::WatchTopicList => lists.watch(conn, cx, command.watch_topic_list?, now),
            Type::WatchTopicListClose => {
                lists.close_watcher(conn, cx, &command.watch_topic_list_close?)
            }
            Type::ScalableTopicLookup => {
                layouts::look_up(self, cx, &command.scalable_topic_lookup?)
            }
            Type::ScalableTopicClose => {
                layouts::unfollow(self, cx, command.scalable_topic_close?.session_id)
            }
            Type::ScalableTopicSubscribe => {
                layouts::join_group(self, cx, command.scalable_topic_subscribe?)
            }
            Type::ScalableTopicUnsubscribe => {
                let leave = command.scalable_topic_unsubscribe?;
                layouts::leave_group(self, cx, leave.consumer_id);
                self.conn.send(cx, &reply::success(leave.request_id));
            }
            Type::WatchScalableTopics => {
                scalable_lists::watch(self, cx, command.watch_scalable_topics?)
            }
            Type::WatchScalableTopicsClose => {
                scalable_lists::close(self, cx, command.watch_scalable_topics_close?.watch_id);
            }
            Type::GetSchema => schemas::get(self, cx, &command.get_schema?),
            Type::GetOrCreateSchema => {
                schemas::get_or_create(self, cx, &command.get_or_create_schema?)
            }
            kind if transactions::handles(cx, kind) => {
                transactions::command(self, cx, kind, command)?
            }
            _ => unsupported::refuse(conn, cx, kind, command),
        }
        Some(())
    }

    /// Completes the handshake: counts the connection's memory against the client's role or
    /// address, and sends CONNECTED.
    pub(super) fn connected(&mut self, cx: &mut EngineContext) {
        match ConnectionMemoryCharge::reserve(cx, memory::owner(self, Kind::Connections)) {
            Ok(charge) => self.charge = charge,
            Err(cause) => {
                return self.refuse_connection(cx, error_code::TEMPORARY, &cause.to_string());
            }
        }
        self.conn.stage = ConnectionStage::Connected;
        cx.counters.connections_established += 1;
        self.holds.follow_pending_bytes(cx, cx.bytes_held);
        let settings = &cx.settings;
        let watchers = settings.enable_broker_topic_list_watcher
            && settings.enable_broker_side_subscription_pattern_evaluation;
        let connected = BaseCommand {
            connected: Some(proto::CommandConnected {
                server_version: SERVER_VERSION.into(),
                protocol_version: Some(self.conn.peer.version),
                max_message_size: Some(cx.settings.max_message_size as i32),
                feature_flags: Some(proto::FeatureFlags {
                    supports_topic_watchers: Some(watchers),
                    supports_get_partitioned_metadata_without_auto_creation: Some(true),
                    supports_repl_dedup_by_lid_and_eid: Some(true),
                    supports_topic_watcher_reconcile: Some(watchers),
                    // This flag stands for the whole V5 API: without it V5 clients do not use ordinary topics either.
                    supports_scalable_topics: Some(true),
                    supports_tc_metadata_discovery: Some(settings.transaction_coordinator_enabled),
                    ..Default::default()
                }),
            }),
            ..reply::base(Type::Connected)
        };
        self.conn.send(cx, &connected);
    }

    /// A consumer and the route to its topic, unless it is unknown or closing.
    fn consumer(&self, id: u64) -> Option<(ShardAndCoreId, ProducerOrConsumerRef)> {
        let client = self.consumers.get(&id)?;
        (!matches!(client.state, ProducerOrConsumerLifecycleStage::Closing))
            .then(|| (client.route, self.client_ref(client, id)))
    }

    fn redeliver(
        &self,
        cx: &mut EngineContext,
        request: &proto::CommandRedeliverUnacknowledgedMessages,
    ) {
        if let Some((route, client)) = self.consumer(request.consumer_id) {
            let ids: Vec<Position> = request.message_ids.iter().map(reply::position).collect();
            let (ids, epoch) = ((!ids.is_empty()).then_some(ids), request.consumer_epoch);
            cx.post_to_topic(route, TopicCommand::Redeliver { client, ids, epoch });
        }
    }

    /// Forwards a request about a consumer to its topic.
    fn forward_request(
        &mut self,
        cx: &mut EngineContext,
        id: u64,
        request_id: u64,
        message: impl FnOnce(ProducerOrConsumerRef) -> TopicCommand,
    ) {
        match self.consumer(id) {
            Some((route, client)) => cx.post_to_topic(route, message(client)),
            None => self
                .conn
                .send_error(cx, request_id, error_code::NO_CONSUMER, NO_CONSUMER),
        }
    }

    fn unsubscribe(&mut self, cx: &mut EngineContext, request: &proto::CommandUnsubscribe) {
        let (id, request_id) = (request.consumer_id, request.request_id);
        self.forward_request(cx, id, request_id, |client| TopicCommand::Unsubscribe {
            client,
            request_id,
            force: request.force.unwrap_or(false),
        });
    }

    fn last_message_id(
        &mut self,
        cx: &mut EngineContext,
        request: &proto::CommandGetLastMessageId,
    ) {
        let request_id = request.request_id;
        let message = |client| TopicCommand::LastMessageId { client, request_id };
        self.forward_request(cx, request.consumer_id, request_id, message);
    }

    fn seek(&mut self, cx: &mut EngineContext, seek: &proto::CommandSeek) {
        let (id, request_id) = (seek.consumer_id, seek.request_id);
        let target = match (&seek.message_id, seek.message_publish_time) {
            (Some(id), _) => SeekTarget::Position(reply::position(id), id.ack_set.clone()),
            // Java clients send a signed time, and a negative one is before every message.
            (None, Some(time)) => SeekTarget::PublishTime(time.cast_signed().max(0).unsigned_abs()),
            (None, None) => {
                let text = "SEEK needs a message id or a publish time";
                return self
                    .conn
                    .send_error(cx, request_id, error_code::FAILED_CALL, text);
            }
        };
        self.forward_request(cx, id, request_id, |client| TopicCommand::Seek {
            client,
            request_id,
            target,
        });
    }

    /// Handles CONSUMER_STATS. An unknown consumer id closes the connection, as in Pulsar 5.0.1.
    fn consumer_stats(&mut self, cx: &mut EngineContext, stats: &proto::CommandConsumerStats) {
        if self.consumers.contains_key(&stats.consumer_id) {
            let request_id = stats.request_id;
            let message = |client| TopicCommand::ConsumerStats { client, request_id };
            self.forward_request(cx, stats.consumer_id, request_id, message);
        } else {
            self.conn.protocol_error(cx);
        }
    }
}
