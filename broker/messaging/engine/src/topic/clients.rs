//! The producers and consumers of a shard, and those whose opening is not decided yet.
//!
//! An opening may wait for its topic to be read, for the schema registry, for a seek, for the metadata of its
//! topic, or for a liveness probe of the connection that holds its name or its exclusive subscription. Meanwhile the
//! client's commands wait here in order, and a close cancels it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rustc_hash::FxHashMap;
use vela_base::invariant::subtract;
use vela_limiter::Reason;
use vela_log::TopicId;
use vela_proto::ServerError;

use crate::context::Context;
use crate::keys::{ConsumerKey, ProducerKey, SubscriptionKey, TopicKey};
use crate::message::{
    ClientEvent, ClientKey, ClientRef, OpenConsumer, OpenProducer, Prober, Publish, SendId,
    SessionRef, ToSession, ToShard, ToTopic,
};
use crate::name::TopicName;
use crate::reply;
use crate::schema::SchemaId;
use crate::schema::registry::post_request;
use crate::schema::request::{Requester, SchemaQuery, SchemaRequest};
use crate::time::Now;
use crate::timers::{Timer, Timers};

/// Commands, and ids in them, that may wait for an opening. A client that sends more loses its connection.
const MAX_WAITING: usize = 4096;
/// Openings that may wait for a probe. Further ones are refused as if the holder were alive.
const MAX_PROBES: usize = 4096;
/// How long an opening waits for the metadata of its topic, and the grain of its deadline, milliseconds.
const METADATA_WAIT_MS: u64 = 2000;
const METADATA_GRAIN_MS: u64 = 250;

/// Why an opening is refused.
pub(crate) type OpenError = (ServerError, String);

/// A client of a topic.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Client {
    pub(crate) topic: TopicKey,
    pub(crate) role: Role,
}

/// What a client is to its topic.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Role {
    Producer(ProducerKey),
    /// A producer that waits for exclusive access.
    QueuedProducer,
    Consumer(SubscriptionKey, ConsumerKey),
}

/// A PRODUCER or a SUBSCRIBE.
pub(crate) enum Opening {
    Producer(Box<OpenProducer>),
    Consumer(Box<OpenConsumer>),
}

impl Opening {
    pub(crate) fn topic(&self) -> &TopicName {
        match self {
            Opening::Producer(open) => &open.topic,
            Opening::Consumer(open) => &open.topic,
        }
    }

    /// The subscription that it creates if that is missing.
    pub(crate) fn subscription(&self) -> Option<&str> {
        match self {
            Opening::Producer(open) => open.initial_subscription.as_deref(),
            Opening::Consumer(open) => Some(&open.subscription),
        }
    }

    pub(super) fn refused(&self, (error, message): OpenError) -> ClientEvent {
        match self {
            Opening::Producer(open) => ClientEvent::ProducerRefused {
                request_id: open.request_id,
                error,
                message,
            },
            Opening::Consumer(open) => ClientEvent::ConsumerRefused {
                request_id: open.request_id,
                error,
                message,
            },
        }
    }
}

/// The answer that an opening waits for.
pub(crate) enum Awaited {
    /// Of the liveness probe with this id. If the holder is alive, the opening is refused with the error.
    Probe(u64, OpenError),
    /// Of the schema registry, about a schema of this topic. Its id finds it after an unload.
    Schema((TopicKey, TopicId)),
    /// Of the read of its idle topic.
    Topic,
    /// Of the metadata store, as a change of its topic's keys. Without one the opening is refused with the error.
    Metadata(OpenError),
}

/// A client whose opening is not decided yet.
struct Suspended {
    client: ClientRef,
    /// `None` while its subscription keeps the opening, during a seek.
    opening: Option<(Opening, Awaited)>,
    commands: VecDeque<ToTopic>,
    /// The commands, and the ids and ack set words in them.
    weight: usize,
    /// When it ceases to wait for metadata, monotonic milliseconds. Changes that do not help leave that as it is.
    deadline: Option<u64>,
}

/// See the module. The counts are kept up to date because metrics read them many times a second.
#[derive(Default)]
pub(crate) struct Clients {
    open: FxHashMap<ClientKey, Client>,
    suspended: BTreeMap<ClientKey, Suspended>,
    probes: BTreeMap<u64, ClientKey>,
    /// The topics that clients have left in this turn.
    pub(crate) left: BTreeSet<TopicKey>,
    pub(crate) producers: usize,
    pub(crate) consumers: usize,
    /// Those of the consumers that read for replicators.
    pub(crate) pumps: usize,
    /// Without replicators.
    pub(crate) subscriptions: usize,
    /// Producer names that the broker has generated.
    pub(crate) names_generated: u64,
}

impl Clients {
    #[inline]
    pub(crate) fn get(&self, client: ClientRef) -> Option<Client> {
        self.open.get(&client.key()).copied()
    }

    pub(super) fn insert(&mut self, client: ClientRef, topic: TopicKey, role: Role) {
        self.remove(client);
        self.producers += usize::from(matches!(role, Role::Producer(_)));
        self.consumers += usize::from(matches!(role, Role::Consumer(..)));
        self.open.insert(client.key(), Client { topic, role });
    }

    pub(super) fn remove(&mut self, client: ClientRef) {
        let gone = self.open.remove(&client.key());
        self.left.extend(gone.map(|client| client.topic));
        match gone.map(|client| client.role) {
            Some(Role::Producer(_)) => subtract!(self.producers, 1, "producers"),
            Some(Role::Consumer(..)) => subtract!(self.consumers, 1, "consumers"),
            Some(Role::QueuedProducer) | None => {}
        }
    }

    pub(crate) fn is_suspended(&self, client: ClientRef) -> bool {
        self.suspended.contains_key(&client.key())
    }

    /// Makes a client's commands wait. Those that wait already stay.
    pub(crate) fn suspend(&mut self, client: ClientRef, opening: Option<(Opening, Awaited)>) {
        let suspended = self
            .suspended
            .entry(client.key())
            .or_insert_with(|| Suspended {
                client,
                opening: None,
                commands: VecDeque::new(),
                weight: 0,
                deadline: None,
            });
        suspended.opening = opening;
    }

    /// Ends the wait of a client, and returns the commands that it has sent meanwhile.
    pub(crate) fn resume(&mut self, client: ClientRef) -> VecDeque<ToTopic> {
        let Some(suspended) = self.suspended.remove(&client.key()) else {
            return VecDeque::new();
        };
        if let Some((_, Awaited::Probe(probe, _))) = suspended.opening {
            self.probes.remove(&probe);
        }
        suspended.commands
    }

    /// Suspends an opening until it is known whether `holder`, who is in its way, is alive.
    pub(super) fn await_probe(
        &mut self,
        cx: &mut Context,
        client: ClientRef,
        opening: Opening,
        holder: SessionRef,
        error: OpenError,
    ) {
        let (probe, from) = (cx.next_id(), cx.routing.route(opening.topic()));
        match self.probes.len() < MAX_PROBES {
            true => cx.post_to_session(
                holder,
                ToSession::Probe {
                    session: holder,
                    asker: Prober::Topic(probe, from),
                },
            ),
            false => cx.post_to_shard(from, ToShard::Probed { probe, alive: true }),
        }
        self.probes.insert(probe, client.key());
        self.suspend(client, Some((opening, Awaited::Probe(probe, error))));
    }

    /// Suspends an opening until the schema registry has answered.
    pub(super) fn await_schema(
        &mut self,
        cx: &mut Context,
        client: ClientRef,
        opening: Opening,
        topic: (TopicKey, TopicId),
        query: SchemaQuery,
    ) {
        let route = cx.routing.route(opening.topic());
        let request = SchemaRequest {
            id: SchemaId::of(opening.topic()),
            requester: Requester::Opening { route, client },
            query,
        };
        post_request(cx, Box::new(request));
        self.suspend(client, Some((opening, Awaited::Schema(topic))));
    }

    /// Suspends an opening until the metadata of its topic changes.
    pub(crate) fn await_metadata(
        &mut self,
        timers: &mut Timers,
        now: Now,
        client: ClientRef,
        opening: Opening,
        error: OpenError,
    ) {
        self.suspend(client, Some((opening, Awaited::Metadata(error))));
        if let Some(suspended) = self.suspended.get_mut(&client.key()) {
            let at = (now.ms + METADATA_WAIT_MS).next_multiple_of(METADATA_GRAIN_MS);
            timers.set(*suspended.deadline.get_or_insert(at), Timer::Openings);
        }
    }

    /// The clients that wait for metadata, selected by their openings and deadlines.
    pub(crate) fn awaiting_metadata(
        &self,
        is_wanted: impl Fn(&Opening, u64) -> bool,
    ) -> Vec<ClientRef> {
        let waits = |each: &&Suspended| match (&each.opening, each.deadline) {
            (Some((opening, Awaited::Metadata(_))), Some(at)) => is_wanted(opening, at),
            _ => false,
        };
        self.suspended
            .values()
            .filter(waits)
            .map(|each| each.client)
            .collect()
    }

    /// Refuses the openings whose metadata has not come in time.
    pub(crate) fn refuse_overdue(&mut self, cx: &mut Context, now: Now) {
        for client in self.awaiting_metadata(|_, deadline| deadline <= now.ms) {
            if let Some((opening, Awaited::Metadata(error))) = self.take_opening(client) {
                self.refuse(cx, client, &opening, error);
            }
        }
    }

    /// The client whose probe has ended, unless it was closed meanwhile.
    pub(crate) fn probed(&mut self, probe: u64) -> Option<ClientRef> {
        Some(self.suspended.get(&self.probes.remove(&probe)?)?.client)
    }

    /// The opening whose answer has arrived, unless its client was closed meanwhile. Its commands still wait.
    pub(crate) fn take_opening(&mut self, client: ClientRef) -> Option<(Opening, Awaited)> {
        self.suspended.get_mut(&client.key())?.opening.take()
    }

    /// Refuses an opening.
    pub(crate) fn refuse(
        &mut self,
        cx: &mut Context,
        client: ClientRef,
        opening: &Opening,
        error: OpenError,
    ) {
        self.refuse_with(cx, client, opening.refused(error));
    }

    /// Sends the refusal of an opening. The commands that waited for it find no client, as the protocol has it.
    pub(super) fn refuse_with(
        &mut self,
        cx: &mut Context,
        client: ClientRef,
        refused: ClientEvent,
    ) {
        self.remove(client);
        for command in self.resume(client) {
            answer_unknown(cx, command);
        }
        cx.notify_client(client, refused);
    }

    /// Refuses all openings that wait for their topic, a probe, metadata or the schema registry.
    pub(crate) fn refuse_suspended(
        &mut self,
        cx: &mut Context,
        error: impl Fn(&TopicName) -> OpenError,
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

    /// Takes a command of a client that is not open: it waits for the opening, cancels it, or is answered at once.
    pub(crate) fn queue(&mut self, cx: &mut Context, command: ToTopic) {
        let client = command.client();
        let Some(suspended) = self.suspended.get_mut(&client.key()) else {
            return answer_unknown(cx, command);
        };
        if matches!(
            command,
            ToTopic::CloseProducer { .. } | ToTopic::CloseConsumer { .. }
        ) {
            for earlier in self.resume(client) {
                match earlier {
                    ToTopic::Publish { run, .. } => {
                        answer_sends(cx, &run, |send| ToSession::SendRefused {
                            send,
                            error: ServerError::ServiceNotReady,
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
        cx.post_to_session(session, ToSession::Disconnect { session });
        // SENDs count against their session until they are answered.
        answer_unknown(cx, command);
    }
}

/// Answers SENDs that are not stored, and releases a session that waits for them to be charged.
pub(crate) fn answer_sends(
    cx: &mut Context,
    run: &[Publish],
    answer: impl Fn(SendId) -> ToSession,
) {
    for publish in run {
        let session = publish.send.client.session;
        cx.post_to_session(session, answer(publish.send));
        if publish.awaits {
            cx.release(session, Reason::PublishCharge);
        }
    }
}

/// Answers a command whose client is not open here: it was closed or refused, or its shard has moved.
pub(crate) fn answer_unknown(cx: &mut Context, command: ToTopic) {
    let client = command.client();
    let moving = |opening: Opening| opening.refused(moving_error(opening.topic()));
    let by_broker = false;
    let event = match command {
        ToTopic::OpenProducer { open, .. } => moving(Opening::Producer(open)),
        ToTopic::OpenConsumer { open, .. } => moving(Opening::Consumer(open)),
        ToTopic::CloseProducer {
            request_id: request_id @ Some(_),
            ..
        } => ClientEvent::ProducerClosed {
            request_id,
            by_broker,
        },
        ToTopic::CloseConsumer {
            request_id: request_id @ Some(_),
            ..
        } => ClientEvent::ConsumerClosed {
            request_id,
            by_broker,
        },
        ToTopic::Publish { run, .. } => {
            return answer_sends(cx, &run, |send| ToSession::NoSuchProducer { send });
        }
        ToTopic::AckPart { part, .. } if !part.is_last => {
            return cx.release(client.session, Reason::PublishCharge);
        }
        ToTopic::Unsubscribe { request_id, .. }
        | ToTopic::Seek { request_id, .. }
        | ToTopic::LastMessageId { request_id, .. }
        | ToTopic::ConsumerStats { request_id, .. } => {
            let (error, text) = (ServerError::MetadataError, "The consumer is gone");
            return cx.reply(client.session, reply::error(request_id, error, text));
        }
        ToTopic::Reserve {
            request_id: Some(request_id),
            ..
        } => {
            let error = Some((ServerError::ConsumerNotFound, "The consumer is gone"));
            return cx.post_to_session(
                client.session,
                ToSession::Acked {
                    client,
                    request_id,
                    error,
                },
            );
        }
        ToTopic::CloseProducer { .. }
        | ToTopic::RevokeProducer { .. }
        | ToTopic::CloseConsumer { .. }
        | ToTopic::Reserve { .. }
        | ToTopic::Flow { .. }
        | ToTopic::Ack { .. }
        | ToTopic::AckPart { .. }
        | ToTopic::Redeliver { .. }
        | ToTopic::Discarded { .. }
        | ToTopic::Written { .. } => return,
    };
    cx.notify_client(client, event);
}

/// The refusal while a topic's shard moves to another core. Clients look the topic up again.
pub(crate) fn moving_error(topic: &TopicName) -> OpenError {
    let text = format!("Topic {topic} is moving; try again");
    (ServerError::ServiceNotReady, text)
}

/// The host of `host:port`.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
