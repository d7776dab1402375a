//! The producers and consumers of a shard, including those whose open request (PRODUCER or
//! SUBSCRIBE) is still pending.
//!
//! An open request may wait for its topic to load, for the schema registry, for a seek, for its
//! topic's metadata, or for a liveness probe of the connection that holds its producer name or
//! exclusive subscription. Meanwhile the client's commands are queued here in order, and a close
//! command cancels the request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rustc_hash::FxHashMap;
use vela_base::invariant::subtract;
use vela_limiter::Reason;
use vela_log::TopicId;
use vela_proto::ServerError;

use crate::base::error_code;
use crate::base::keys::{ConsumerKey, ProducerKey, SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::base::timers::{ShardTimerAction, ShardTimerQueue};
use crate::context::EngineContext;
use crate::message::{
    ClientSessionRef, LivenessProbeRequester, OpenConsumer, OpenProducer, ProducerConsumerEvent,
    ProducerConsumerKey, ProducerOrConsumerRef, PublishRequest, SendReceiptContext, SessionMessage,
    ShardMessage, TopicCommand,
};
use crate::name::TopicName;
use crate::schema::SchemaId;
use crate::schema::registry::post_request;
use crate::schema::request::{SchemaQuery, SchemaRequest, SchemaRequester};
use crate::wire::reply;

/// Maximum number of commands, plus the message ids in them, queued behind a pending PRODUCER or
/// SUBSCRIBE request. A client that sends more is disconnected.
const MAX_WAITING: usize = 4096;
/// Maximum number of PRODUCER and SUBSCRIBE requests that wait for a liveness probe of a
/// conflicting connection. Further requests are rejected as if that connection were alive.
const MAX_PROBES: usize = 4096;
/// How long a PRODUCER or SUBSCRIBE request waits for its topic's metadata, and the granularity of
/// that deadline, in milliseconds.
const METADATA_WAIT_MS: u64 = 2000;
const METADATA_GRAIN_MS: u64 = 250;

/// The error code and message with which a PRODUCER or SUBSCRIBE is rejected.
pub(crate) type TopicAttachError = (ServerError, String);

/// A producer or consumer of a topic.
#[derive(Copy, Clone, Debug)]
pub(crate) struct ProducerOrConsumer {
    pub(crate) topic: TopicKey,
    pub(crate) role: ProducerOrConsumerHandle,
}

/// Whether a client is a producer or a consumer of its topic, with its handles.
#[derive(Copy, Clone, Debug)]
pub(crate) enum ProducerOrConsumerHandle {
    Producer(ProducerKey),
    /// A producer that waits for exclusive access.
    QueuedProducer,
    Consumer(SubscriptionKey, ConsumerKey),
}

/// A request to open a producer (PRODUCER) or a consumer (SUBSCRIBE).
pub(crate) enum TopicAttachRequest {
    Producer(Box<OpenProducer>),
    Consumer(Box<OpenConsumer>),
}

impl TopicAttachRequest {
    pub(crate) fn topic(&self) -> &TopicName {
        match self {
            TopicAttachRequest::Producer(open) => &open.topic,
            TopicAttachRequest::Consumer(open) => &open.topic,
        }
    }

    /// Returns the subscription that the request creates if it does not exist.
    pub(crate) fn subscription(&self) -> Option<&str> {
        match self {
            TopicAttachRequest::Producer(open) => open.initial_subscription.as_deref(),
            TopicAttachRequest::Consumer(open) => Some(&open.subscription),
        }
    }

    pub(super) fn refused(&self, (error, message): TopicAttachError) -> ProducerConsumerEvent {
        match self {
            TopicAttachRequest::Producer(open) => ProducerConsumerEvent::ProducerRefused {
                request_id: open.request_id,
                error,
                message,
            },
            TopicAttachRequest::Consumer(open) => ProducerConsumerEvent::ConsumerRefused {
                request_id: open.request_id,
                error,
                message,
            },
        }
    }
}

/// The event that a suspended PRODUCER or SUBSCRIBE request is waiting for.
pub(crate) enum TopicAttachWaitReason {
    /// The result of the liveness probe with this id. If the probed connection is alive, the
    /// request is rejected with the error.
    Probe(u64, TopicAttachError),
    /// The schema registry's response about a schema of this topic. The topic id identifies the
    /// topic even if it is unloaded meanwhile.
    Schema((TopicKey, TopicId)),
    /// The loading of the request's topic, which is not in memory.
    Topic,
    /// A change to the topic's keys in the metadata store. If none arrives in time, the request is
    /// rejected with the error.
    Metadata(TopicAttachError),
}

/// A client whose open request (PRODUCER or SUBSCRIBE) is still pending.
struct PendingProducerOrConsumer {
    client: ProducerOrConsumerRef,
    /// The request and what it waits for, or `None` while the subscription holds the request during
    /// a seek.
    opening: Option<(TopicAttachRequest, TopicAttachWaitReason)>,
    commands: VecDeque<TopicCommand>,
    /// The number of queued commands, plus the message ids and ack set words in them.
    weight: usize,
    /// The deadline for waiting for metadata, in monotonic milliseconds. Metadata changes that do
    /// not unblock the request do not extend it.
    deadline: Option<u64>,
}

/// The producers and consumers of a shard, including those whose PRODUCER or SUBSCRIBE is still
/// pending. The counts are maintained incrementally, because metrics read them many times a second.
#[derive(Default)]
pub(crate) struct ProducerConsumerRegistry {
    open: FxHashMap<ProducerConsumerKey, ProducerOrConsumer>,
    suspended: BTreeMap<ProducerConsumerKey, PendingProducerOrConsumer>,
    probes: BTreeMap<u64, ProducerConsumerKey>,
    /// The topics from which a client disconnected during this event loop iteration.
    pub(crate) left: BTreeSet<TopicKey>,
    pub(crate) producers: usize,
    pub(crate) consumers: usize,
    /// The number of consumers that read on behalf of geo-replication.
    pub(crate) pumps: usize,
    /// The number of subscriptions, excluding replicators.
    pub(crate) subscriptions: usize,
    /// The number of producer names that the broker has generated.
    pub(crate) names_generated: u64,
}

impl ProducerConsumerRegistry {
    #[inline]
    pub(crate) fn get(&self, client: ProducerOrConsumerRef) -> Option<ProducerOrConsumer> {
        self.open.get(&client.key()).copied()
    }

    pub(super) fn insert(
        &mut self,
        client: ProducerOrConsumerRef,
        topic: TopicKey,
        role: ProducerOrConsumerHandle,
    ) {
        self.remove(client);
        self.producers += usize::from(matches!(role, ProducerOrConsumerHandle::Producer(_)));
        self.consumers += usize::from(matches!(role, ProducerOrConsumerHandle::Consumer(..)));
        self.open
            .insert(client.key(), ProducerOrConsumer { topic, role });
    }

    pub(super) fn remove(&mut self, client: ProducerOrConsumerRef) {
        let gone = self.open.remove(&client.key());
        self.left.extend(gone.map(|client| client.topic));
        match gone.map(|client| client.role) {
            Some(ProducerOrConsumerHandle::Producer(_)) => {
                subtract!(self.producers, 1, "producers")
            }
            Some(ProducerOrConsumerHandle::Consumer(..)) => {
                subtract!(self.consumers, 1, "consumers")
            }
            Some(ProducerOrConsumerHandle::QueuedProducer) | None => {}
        }
    }

    pub(crate) fn is_suspended(&self, client: ProducerOrConsumerRef) -> bool {
        self.suspended.contains_key(&client.key())
    }

    /// Suspends a client whose PRODUCER or SUBSCRIBE must wait, so that its further commands are
    /// queued. Commands that are already queued are kept.
    pub(crate) fn suspend(
        &mut self,
        client: ProducerOrConsumerRef,
        opening: Option<(TopicAttachRequest, TopicAttachWaitReason)>,
    ) {
        let suspended =
            self.suspended
                .entry(client.key())
                .or_insert_with(|| PendingProducerOrConsumer {
                    client,
                    opening: None,
                    commands: VecDeque::new(),
                    weight: 0,
                    deadline: None,
                });
        suspended.opening = opening;
    }

    /// Ends the suspension of a client's PRODUCER or SUBSCRIBE, and returns the commands that it
    /// has sent meanwhile.
    pub(crate) fn resume(&mut self, client: ProducerOrConsumerRef) -> VecDeque<TopicCommand> {
        let Some(suspended) = self.suspended.remove(&client.key()) else {
            return VecDeque::new();
        };
        if let Some((_, TopicAttachWaitReason::Probe(probe, _))) = suspended.opening {
            self.probes.remove(&probe);
        }
        suspended.commands
    }

    /// Suspends an open request until a probe shows whether `holder`, the conflicting connection,
    /// is alive.
    pub(super) fn await_probe(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
        holder: ClientSessionRef,
        error: TopicAttachError,
    ) {
        let (probe, from) = (cx.next_id(), cx.routing.route(opening.topic()));
        match self.probes.len() < MAX_PROBES {
            true => cx.post_to_session(
                holder,
                SessionMessage::Probe {
                    session: holder,
                    asker: LivenessProbeRequester::Topic(probe, from),
                },
            ),
            false => cx.post_to_shard(from, ShardMessage::Probed { probe, alive: true }),
        }
        self.probes.insert(probe, client.key());
        self.suspend(
            client,
            Some((opening, TopicAttachWaitReason::Probe(probe, error))),
        );
    }

    /// Suspends an open request until the schema registry has responded.
    pub(super) fn await_schema(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
        topic: (TopicKey, TopicId),
        query: SchemaQuery,
    ) {
        let route = cx.routing.route(opening.topic());
        let request = SchemaRequest {
            id: SchemaId::of(opening.topic()),
            requester: SchemaRequester::Opening { route, client },
            query,
        };
        post_request(cx, Box::new(request));
        self.suspend(
            client,
            Some((opening, TopicAttachWaitReason::Schema(topic))),
        );
    }

    /// Suspends an open request until its topic's metadata changes.
    pub(crate) fn await_metadata(
        &mut self,
        timers: &mut ShardTimerQueue,
        now: Now,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
        error: TopicAttachError,
    ) {
        self.suspend(
            client,
            Some((opening, TopicAttachWaitReason::Metadata(error))),
        );
        if let Some(suspended) = self.suspended.get_mut(&client.key()) {
            let at = (now.ms + METADATA_WAIT_MS).next_multiple_of(METADATA_GRAIN_MS);
            timers.set(
                *suspended.deadline.get_or_insert(at),
                ShardTimerAction::Openings,
            );
        }
    }

    /// Returns the clients that are waiting for metadata and whose open request and deadline
    /// satisfy `is_wanted`.
    pub(crate) fn awaiting_metadata(
        &self,
        is_wanted: impl Fn(&TopicAttachRequest, u64) -> bool,
    ) -> Vec<ProducerOrConsumerRef> {
        let waits = |each: &&PendingProducerOrConsumer| match (&each.opening, each.deadline) {
            (Some((opening, TopicAttachWaitReason::Metadata(_))), Some(at)) => {
                is_wanted(opening, at)
            }
            _ => false,
        };
        self.suspended
            .values()
            .filter(waits)
            .map(|each| each.client)
            .collect()
    }

    /// Rejects the open requests whose metadata has not arrived in time.
    pub(crate) fn refuse_overdue(&mut self, cx: &mut EngineContext, now: Now) {
        for client in self.awaiting_metadata(|_, deadline| deadline <= now.ms) {
            if let Some((opening, TopicAttachWaitReason::Metadata(error))) =
                self.take_opening(client)
            {
                self.refuse(cx, client, &opening, error);
            }
        }
    }

    /// Returns the client that was waiting for a finished liveness probe, unless the client was
    /// closed meanwhile.
    pub(crate) fn probed(&mut self, probe: u64) -> Option<ProducerOrConsumerRef> {
        Some(self.suspended.get(&self.probes.remove(&probe)?)?.client)
    }

    /// Takes a client's suspended open request, unless the client was closed meanwhile. The
    /// client's commands stay queued.
    pub(crate) fn take_opening(
        &mut self,
        client: ProducerOrConsumerRef,
    ) -> Option<(TopicAttachRequest, TopicAttachWaitReason)> {
        self.suspended.get_mut(&client.key())?.opening.take()
    }

    /// Rejects a PRODUCER or SUBSCRIBE request.
    pub(crate) fn refuse(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        opening: &TopicAttachRequest,
        error: TopicAttachError,
    ) {
        self.refuse_with(cx, client, opening.refused(error));
    }

    /// Sends the rejection of a PRODUCER or SUBSCRIBE. Commands queued behind that request are
    /// answered as for an unknown client, as the protocol requires.
    pub(super) fn refuse_with(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        refused: ProducerConsumerEvent,
    ) {
        self.remove(client);
        for command in self.resume(client) {
            answer_unknown(cx, command);
        }
        cx.notify_client(client, refused);
    }

    /// Rejects all open requests that are waiting for a topic load, a liveness probe, metadata or
    /// the schema registry.
    pub(crate) fn refuse_suspended(
        &mut self,
        cx: &mut EngineContext,
        error: impl Fn(&TopicName) -> TopicAttachError,
    ) {
        self.probes.clear();
        let suspended = self.suspended.values_mut();
        let openings: Vec<_> = suspended
            .filter_map(|each| Some((each.client, each.opening.take()?.0)))
            .collect();
        for (client, opening) in openings {
            self.refuse(cx, client, &opening, error(opening.topic()));
        }
    }

    /// Handles a command from a client that is not open. The command is queued behind the pending
    /// open request, cancels that request, or is answered immediately.
    pub(crate) fn queue(&mut self, cx: &mut EngineContext, command: TopicCommand) {
        let client = command.client();
        let Some(suspended) = self.suspended.get_mut(&client.key()) else {
            return answer_unknown(cx, command);
        };
        if matches!(
            command,
            TopicCommand::CloseProducer { .. } | TopicCommand::CloseConsumer { .. }
        ) {
            for earlier in self.resume(client) {
                match earlier {
                    TopicCommand::Publish { run, .. } => {
                        answer_sends(cx, &run, |send| SessionMessage::SendRefused {
                            send,
                            error: error_code::TEMPORARY,
                            message: "the producer was closed before it was open",
                        })
                    }
                    earlier => answer_unknown(cx, earlier),
                }
            }
            return answer_unknown(cx, command);
        }
        suspended.weight = suspended.weight.saturating_add(command.weight());
        if suspended.weight <= MAX_WAITING {
            return suspended.commands.push_back(command);
        }
        let session = client.session;
        cx.post_to_session(session, SessionMessage::Disconnect { session });
        // Answer anyway, because SENDs count against their session until they are answered.
        answer_unknown(cx, command);
    }
}

/// Responds to SENDs that will not be stored, and resumes a session that is paused until they are
/// charged to the publish rates.
pub(crate) fn answer_sends(
    cx: &mut EngineContext,
    run: &[PublishRequest],
    answer: impl Fn(SendReceiptContext) -> SessionMessage,
) {
    for publish in run {
        let session = publish.send.client.session;
        cx.post_to_session(session, answer(publish.send));
        if publish.awaits {
            cx.unthrottle_connection(session, Reason::PublishCharge);
        }
    }
}

/// Answers a command whose client is not open here: it was closed or refused, or its shard has moved.
pub(crate) fn answer_unknown(cx: &mut EngineContext, command: TopicCommand) {
    let client = command.client();
    let moving = |opening: TopicAttachRequest| opening.refused(moving_error(opening.topic()));
    let by_broker = false;
    let event = match command {
        TopicCommand::OpenProducer { open, .. } => moving(TopicAttachRequest::Producer(open)),
        TopicCommand::OpenConsumer { open, .. } => moving(TopicAttachRequest::Consumer(open)),
        TopicCommand::CloseProducer {
            request_id: request_id @ Some(_),
            ..
        } => ProducerConsumerEvent::ProducerClosed {
            request_id,
            by_broker,
        },
        TopicCommand::CloseConsumer {
            request_id: request_id @ Some(_),
            ..
        } => ProducerConsumerEvent::ConsumerClosed {
            request_id,
            by_broker,
        },
        TopicCommand::Publish { run, .. } => {
            return answer_sends(cx, &run, |send| SessionMessage::NoSuchProducer { send });
        }
        TopicCommand::AckPart { part, .. } if !part.is_last => {
            return cx.unthrottle_connection(client.session, Reason::PublishCharge);
        }
        TopicCommand::Unsubscribe { request_id, .. }
        | TopicCommand::Seek { request_id, .. }
        | TopicCommand::LastMessageId { request_id, .. }
        | TopicCommand::ConsumerStats { request_id, .. } => {
            let (error, text) = (error_code::NO_CONSUMER, "The consumer is gone");
            return cx.reply(client.session, reply::error(request_id, error, text));
        }
        TopicCommand::Reserve {
            request_id: Some(request_id),
            ..
        } => {
            let error = Some((error_code::NO_CONSUMER, "The consumer is gone"));
            return cx.post_to_session(
                client.session,
                SessionMessage::Acked {
                    client,
                    request_id,
                    error,
                },
            );
        }
        TopicCommand::CloseProducer { .. }
        | TopicCommand::RevokeProducer { .. }
        | TopicCommand::CloseConsumer { .. }
        | TopicCommand::Reserve { .. }
        | TopicCommand::Flow { .. }
        | TopicCommand::Ack { .. }
        | TopicCommand::AckPart { .. }
        | TopicCommand::Redeliver { .. }
        | TopicCommand::Discarded { .. }
        | TopicCommand::Written { .. } => return,
    };
    cx.notify_client(client, event);
}

/// Returns the error for open requests while the topic's shard moves to another core. Clients then
/// look the topic up again.
pub(crate) fn moving_error(topic: &TopicName) -> TopicAttachError {
    let text = format!("Topic {topic} is moving; try again");
    (error_code::TEMPORARY, text)
}
