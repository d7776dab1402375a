//! The messages between sessions, shards and cores.
//!
//! A session lives on the core that has its socket, a topic on the core that owns its shard. They exchange the same
//! messages whether that is one core or two. Messages from one core to another arrive in order, so the commands of
//! a connection take effect in order: a SEND after a PRODUCER, or a FLOW after a SUBSCRIBE, needs no answer in between.

mod moves;
mod open;
mod peers;
mod prober;
mod transactions;

use std::sync::Arc;

use bytes::Bytes;
use vela_codec::Frame;
use vela_limiter::Reason;
use vela_proto::{BaseCommand, ServerError};

pub use self::moves::{Move, Parcel};
pub use self::open::{KeySharedMeta, OpenConsumer, OpenProducer, OpenSchema, Replicator};
pub(crate) use self::open::{MAX_NAME, is_reserved_subscription};
pub use self::peers::{ForPeers, OwnerLookup};
pub use self::prober::{OutletRef, Prober};
pub use self::transactions::{NamedTransaction, TopicAnswer, TransactionalAck};
use super::admin::{Answer, DefiningLookup, Request, Responder};
use super::authentication::{AuthError, Identity};
pub use super::client::{
    AccessMode, ClientKey, ClientRef, CoreId, Lookup, Route, SessionRef, ShardId, SubType,
};
use super::layout::{Member, Share};
use super::metadata::migration::NewCluster;
use super::name::{Domain, TopicName};
use super::schema::request::{Decided, SchemaRequest};
use super::watch::{Tally, is_system_topic};
use vela_log::Position;

/// One SEND, as its answer names it.
#[derive(Copy, Clone, Debug)]
pub struct SendId {
    /// The SEND's producer.
    pub client: ClientRef,
    /// The (lowest) sequence id.
    pub sequence_id: u64,
    /// The highest one of a batch, if the client named it.
    pub highest_sequence_id: Option<u64>,
    /// The bytes of its entry, which count against the session until it is answered.
    pub bytes: u32,
    /// The kind that the SEND declares.
    pub kind: SendKind,
    /// The SEND counts among its connection's unanswered SENDs to non-persistent topics.
    pub non_persistent: bool,
}

impl SendId {
    /// The sequence id that SEND_ERROR carries: the highest.
    pub fn error_sequence(&self) -> u64 {
        self.highest_sequence_id.unwrap_or(0).max(self.sequence_id)
    }
}

/// The kinds of SEND that limits and deduplication tell apart.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SendKind {
    /// A message or a batch.
    Message,
    /// A part of a message that is too large for one entry.
    Chunk,
    /// Not for consumers.
    Marker,
}

/// One acknowledged id.
#[derive(Debug, Clone)]
pub struct AckedId {
    /// The entry.
    pub position: Position,
    /// For a part of a batch: bit 1 = still not acknowledged. Empty = the whole entry.
    pub ack_set: Vec<i64>,
}

/// Some ids of a long ACK.
#[derive(Debug)]
pub struct AckPart {
    /// In the order in which they were sent.
    pub ids: Vec<AckedId>,
    /// If not, the session holds itself for [`Reason::PublishCharge`]: to be released once.
    pub is_last: bool,
    /// Only the last part has it.
    pub request_id: Option<u64>,
}

/// Where SEEK goes.
#[derive(Debug, Clone)]
pub enum SeekTarget {
    /// The next message is this entry; the set says which of its messages are already acknowledged (bit 0).
    Position(Position, Vec<i64>),
    /// The next message is the first one published at this time or later, milliseconds since the Unix epoch.
    PublishTime(u64),
}

/// One entry on its way to a consumer.
#[derive(Debug)]
pub struct Delivery {
    /// The entry.
    pub position: Position,
    /// Index of the topic in its partitioned topic, or -1.
    pub partition: i32,
    /// How often it was handed out before.
    pub redelivery_count: u32,
    /// Messages of the batch that are still to be delivered (bit 1); empty = all.
    pub ack_set: Vec<i64>,
    /// The consumer's redelivery epoch, if it has one.
    pub epoch: Option<u64>,
    /// What the delivery costs, fixed once (PIP-491).
    pub permits: u32,
    /// The stored bytes.
    pub data: Bytes,
}

/// One SEND on its way to its topic.
#[derive(Debug)]
pub struct Publish {
    /// How its answer names it.
    pub send: SendId,
    /// Messages in it, as rates count them.
    pub num_messages: u32,
    /// The session holds itself for [`Reason::PublishCharge`] until the publish is charged: to be released once.
    pub awaits: bool,
    /// The SEND's topic is non-persistent, and too many such SENDs of the connection are unanswered: it is dropped, with a receipt.
    pub surplus: bool,
    /// The session has refused the SEND. The error takes its turn among the receipts.
    pub refused: Option<Refusal>,
    /// The transaction that the SEND names.
    pub txn: Option<Box<NamedTransaction>>,
    /// The received frame.
    pub frame: Frame,
}

/// The receipt of a committed SEND.
#[derive(Copy, Clone, Debug)]
pub struct Receipt {
    /// The SEND.
    pub send: SendId,
    /// The entry's position; -1:-1 for a duplicate.
    pub position: Position,
}

/// An error code with a fixed text.
pub type Refusal = (ServerError, &'static str);

/// A message within the engine, on the same core or to another one.
#[derive(Debug)]
pub enum Message {
    /// A command of a producer or consumer, to the shard of its topic.
    Topic(ShardId, ToTopic),
    /// Anything else for one shard.
    Shard(ShardId, ToShard),
    /// To a session.
    Session(ToSession),
    /// To a core as a whole.
    Core(ToCore),
}

impl From<ToSession> for Message {
    fn from(message: ToSession) -> Self {
        Message::Session(message)
    }
}

impl From<ToCore> for Message {
    fn from(message: ToCore) -> Self {
        Message::Core(message)
    }
}

/// The commands of producers and consumers, in the order in which their connection sent them.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum ToTopic {
    /// PRODUCER.
    OpenProducer {
        client: ClientRef,
        open: Box<OpenProducer>,
    },
    /// Consecutive SENDs of one producer, which share their lookups.
    Publish {
        client: ClientRef,
        run: Vec<Publish>,
    },
    /// CLOSE_PRODUCER, or the connection is gone (no request).
    CloseProducer {
        client: ClientRef,
        request_id: Option<u64>,
    },
    /// An open producer has lost its permission.
    RevokeProducer { client: ClientRef },
    /// SUBSCRIBE.
    OpenConsumer {
        client: ClientRef,
        open: Box<OpenConsumer>,
    },
    /// FLOW.
    Flow { client: ClientRef, permits: u32 },
    /// ACK.
    Ack {
        client: ClientRef,
        ids: Vec<AckedId>,
        cumulative: bool,
        request_id: Option<u64>,
    },
    /// A part of a long individual ACK.
    AckPart {
        client: ClientRef,
        part: Box<AckPart>,
    },
    /// ACK in a transaction.
    Reserve {
        client: ClientRef,
        ack: Box<TransactionalAck>,
        request_id: Option<u64>,
    },
    /// REDELIVER_UNACKNOWLEDGED_MESSAGES; `None` = all.
    Redeliver {
        client: ClientRef,
        ids: Option<Vec<Position>>,
        epoch: Option<u64>,
    },
    /// UNSUBSCRIBE.
    Unsubscribe {
        client: ClientRef,
        request_id: u64,
        force: bool,
    },
    /// CLOSE_CONSUMER, or the connection is gone (no request).
    CloseConsumer {
        client: ClientRef,
        request_id: Option<u64>,
    },
    /// SEEK.
    Seek {
        client: ClientRef,
        request_id: u64,
        target: SeekTarget,
    },
    /// GET_LAST_MESSAGE_ID.
    LastMessageId { client: ClientRef, request_id: u64 },
    /// CONSUMER_STATS.
    ConsumerStats { client: ClientRef, request_id: u64 },
    /// The next ACK is for an entry that the client could not read, and for which it returns a single permit.
    Discarded { client: ClientRef, at: Position },
    /// Delivered bytes have left the session's buffer.
    Written { client: ClientRef, bytes: u32 },
}

impl ToTopic {
    /// The client that sent the command.
    pub fn client(&self) -> ClientRef {
        match self {
            ToTopic::Publish { client, .. }
            | ToTopic::OpenProducer { client, .. }
            | ToTopic::CloseProducer { client, .. }
            | ToTopic::RevokeProducer { client }
            | ToTopic::OpenConsumer { client, .. }
            | ToTopic::Flow { client, .. }
            | ToTopic::Ack { client, .. }
            | ToTopic::AckPart { client, .. }
            | ToTopic::Reserve { client, .. }
            | ToTopic::Redeliver { client, .. }
            | ToTopic::Unsubscribe { client, .. }
            | ToTopic::CloseConsumer { client, .. }
            | ToTopic::Seek { client, .. }
            | ToTopic::LastMessageId { client, .. }
            | ToTopic::ConsumerStats { client, .. }
            | ToTopic::Discarded { client, .. }
            | ToTopic::Written { client, .. } => *client,
        }
    }

    /// The weight of a waiting command: one, plus its ids and ack set words, or its further SENDs.
    pub fn weight(&self) -> usize {
        let more = match self {
            ToTopic::Publish { run, .. } => run.len().saturating_sub(1),
            ToTopic::AckPart { part, .. } => part.ids.iter().map(|id| 1 + id.ack_set.len()).sum(),
            ToTopic::Ack { ids, .. } => ids.iter().map(|id| 1 + id.ack_set.len()).sum(),
            ToTopic::Reserve { ack, .. } => {
                ack.ids.iter().map(|(id, _)| 1 + id.ack_set.len()).sum()
            }
            ToTopic::Redeliver { ids, .. } => ids.as_ref().map_or(0, Vec::len),
            ToTopic::Seek {
                target: SeekTarget::Position(_, ack_set),
                ..
            } => ack_set.len(),
            ToTopic::Seek { .. }
            | ToTopic::OpenProducer { .. }
            | ToTopic::CloseProducer { .. }
            | ToTopic::RevokeProducer { .. }
            | ToTopic::OpenConsumer { .. }
            | ToTopic::Flow { .. }
            | ToTopic::Unsubscribe { .. }
            | ToTopic::CloseConsumer { .. }
            | ToTopic::LastMessageId { .. }
            | ToTopic::ConsumerStats { .. }
            | ToTopic::Discarded { .. }
            | ToTopic::Written { .. } => 0,
        };
        1 + more
    }
}

/// Whether a topic is there: the answer to [`ToShard::FindTopic`].
#[derive(Debug)]
pub struct TopicExists {
    /// The session that asked.
    pub session: SessionRef,
    /// The request that needs the answer.
    pub lookup: Lookup,
    /// The topic.
    pub topic: TopicName,
    /// The topic is there.
    pub exists: bool,
    /// The topic's namespace has no room for the partitions that a first use would make.
    pub full: bool,
}

/// A message to a session.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum ToSession {
    /// Receipts for SENDs of one producer, in order.
    Receipts {
        client: ClientRef,
        run: Vec<Receipt>,
    },
    /// A SEND was refused.
    SendRefused {
        send: SendId,
        error: ServerError,
        message: &'static str,
    },
    /// A SEND came for a producer that is not there. It gets no answer.
    NoSuchProducer { send: SendId },
    /// A SEND came while its shard was leaving the core. It gets no answer: its producer is closed next, and the client sends it again.
    SendIgnored { send: SendId },
    /// MESSAGEs for one consumer, in order.
    Deliver {
        client: ClientRef,
        run: Vec<Delivery>,
    },
    /// ACK_RESPONSE.
    Acked {
        client: ClientRef,
        request_id: u64,
        error: Option<Refusal>,
    },
    /// An event of one of the session's producers or consumers.
    Client {
        client: ClientRef,
        event: ClientEvent,
    },
    /// Any other answer, ready to be sent.
    Reply {
        session: SessionRef,
        command: Box<BaseCommand>,
    },
    /// The peer cannot be served: close its connection.
    Disconnect { session: SessionRef },
    /// Other connections wait for the memory of the session's output.
    OutputWanted { session: SessionRef },
    /// Send a PING, and report whether the peer shows a sign of life.
    Probe { session: SessionRef, asker: Prober },
    /// Hold the connection for a reason, until as many [`ToSession::Release`]s.
    Hold { session: SessionRef, reason: Reason },
    /// Takes one [`ToSession::Hold`] back.
    Release { session: SessionRef, reason: Reason },
    /// Answer to [`ToShard::FindTopic`].
    TopicExists(TopicExists),
    /// The same if the topic's owner cannot be asked, and why.
    TopicUnknown(Box<(TopicExists, String)>),
    /// A shard's answer to a lookup that creates its topic.
    Defined(Box<(DefiningLookup, Answer)>),
    /// What a member of a group reads from now on; `request_id` = answer this.
    Assigned {
        client: ClientRef,
        request_id: Option<u64>,
        share: Result<Share, (ServerError, String)>,
    },
    /// Answer to [`ToCore::ListTopics`].
    Topics {
        session: SessionRef,
        names: Vec<Arc<str>>,
    },
    /// The cluster has no whole list of topics at present, and why.
    NoTopics { session: SessionRef, text: String },
    /// The answer to a request that the session has made for a transaction.
    Transaction {
        session: SessionRef,
        call: u64,
        answer: Box<Answer>,
    },
    /// The answer to the GET_SCHEMA or GET_OR_CREATE_SCHEMA that the session's frames wait for.
    SchemaAnswer {
        session: SessionRef,
        command: Box<BaseCommand>,
    },
    /// [`ToCore::Authenticated`], passed on by the core that accepted the session.
    Authenticated {
        session: SessionRef,
        outcome: Box<Result<Identity, AuthError>>,
    },
}

/// An event of a producer or consumer.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum ClientEvent {
    /// The producer is open.
    ProducerOpened {
        request_id: u64,
        name: String,
        last_sequence_id: i64,
        schema_version: Option<u64>,
        topic_epoch: Option<u64>,
    },
    /// The producer waits for its turn; [`ClientEvent::ProducerOpened`] follows, or a refusal.
    ProducerQueued { request_id: u64, name: String },
    /// The producer was refused.
    ProducerRefused {
        request_id: u64,
        error: ServerError,
        message: String,
    },
    /// Everything the producer had sent is answered, and it is gone. `request_id` = answer this; `by_broker` = tell the client.
    ProducerClosed {
        request_id: Option<u64>,
        by_broker: bool,
    },
    /// The consumer is registered.
    ConsumerOpened { request_id: u64 },
    /// The consumer was refused.
    ConsumerRefused {
        request_id: u64,
        error: ServerError,
        message: String,
    },
    /// The consumer is gone. `request_id` = answer this; `by_broker` = tell the client.
    ConsumerClosed {
        request_id: Option<u64>,
        by_broker: bool,
    },
    /// The consumer has everything that a finished topic has.
    EndOfTopic,
    /// The producer is not opened: its topic continues on another cluster.
    ProducerMigrated {
        request_id: u64,
        to: Arc<NewCluster>,
    },
    /// The same for a consumer. Without `request_id` it is open, and has nothing left here.
    ConsumerMigrated {
        request_id: Option<u64>,
        to: Arc<NewCluster>,
    },
    /// ACTIVE_CONSUMER_CHANGE.
    ActiveConsumerChange { active: bool },
}

/// Requests and answers for a shard, other than the commands of its clients.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum ToShard {
    /// Answer to [`ToSession::Probe`].
    Probed { probe: u64, alive: bool },
    /// Is the topic there? Answered by [`ToSession::TopicExists`].
    FindTopic {
        session: SessionRef,
        lookup: Lookup,
        topic: TopicName,
    },
    /// GET_OR_CREATE_SCHEMA, by way of the topic: it must exist.
    SchemaOfTopic {
        topic: TopicName,
        request: Box<SchemaRequest>,
    },
    /// The registry's decision about the schema of a producer or consumer.
    SchemaDecided { client: ClientRef, decided: Decided },
    /// The answer to a request that one of its topics has made for a transaction.
    Transaction(Box<TopicAnswer>),
    /// A request of the admin API, or about a transaction, that concerns this shard alone.
    Admin {
        responder: Responder,
        request: Box<Request>,
    },
}

/// Which topics are listed.
#[derive(Clone, Debug)]
pub struct ListScope {
    /// `tenant/namespace`.
    pub namespace: String,
    /// The domains, in the order of the list.
    pub domains: &'static [Domain],
}

impl ListScope {
    /// Those of a namespace's topics that a client is shown: none of other domains, and no system topics.
    pub(crate) fn select(&self, names: Vec<String>) -> Vec<Arc<str>> {
        let prefixes = self.domains.iter().map(|it| it.prefix(&self.namespace));
        let prefixes: Vec<String> = prefixes.collect();
        let is_shown = |name: &String| {
            let local = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix));
            local.is_some_and(|local| !is_system_topic(local))
        };
        names.into_iter().filter(is_shown).map(Arc::from).collect()
    }
}

/// A message to a core as a whole.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum ToCore {
    /// The outcome of verifying the credentials of a session that this core has accepted.
    Authenticated {
        session: SessionRef,
        outcome: Result<Identity, AuthError>,
    },
    /// A request to the schema registry. Answered by [`ToShard::SchemaDecided`] or [`ToSession::SchemaAnswer`].
    Schema(Box<SchemaRequest>),
    /// SCALABLE_TOPIC_SUBSCRIBE, to the core that coordinates the group. Answered by [`ToSession::Assigned`].
    Join {
        client: ClientRef,
        request_id: u64,
        member: Arc<Member>,
    },
    /// SCALABLE_TOPIC_UNSUBSCRIBE, or the connection is gone.
    Leave {
        client: ClientRef,
        member: Arc<Member>,
    },
    /// A persistent topic was created or deleted in a namespace that this core watches.
    TopicChanged {
        namespace: String,
        name: Arc<str>,
        created: bool,
    },
    /// The first page of the topics of a namespace on this core. Answered by [`ToSession::Topics`].
    ListTopics {
        session: SessionRef,
        scope: ListScope,
    },
    /// The page after a full one that has ended with this name.
    ListMoreTopics(SessionRef, Box<(ListScope, Arc<str>)>),
    /// How many topics of a namespace another core has now.
    TopicCount {
        /// The core.
        from: CoreId,
        /// The namespace.
        namespace: String,
        /// The namespace's persistent topics on that core.
        tally: Tally,
    },
    /// One watcher more, or less, of the persistent topics of a namespace: a core wants a [`ToCore::TopicChanged`] for each change.
    WatchTopics {
        core: CoreId,
        namespace: String,
        on: bool,
    },
    /// A shard has come to this broker of a cluster, or has left it. What waits for that is tried again.
    ShardsChanged,
    /// The answer to [`Prober::OutputPool`].
    PeerAnswered(OutletRef),
    /// A step in the move of a session.
    Move(Move),
    /// From a part of this core, to its part in the cluster.
    Peers(Box<ForPeers>),
    /// A request of the admin API. Answered by an effect.
    Admin {
        responder: Responder,
        request: Box<Request>,
    },
}
