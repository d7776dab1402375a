//! The messages between sessions, shards and cores.
//!
//! A session lives on the core that has its socket, a topic on the core that owns its shard. They exchange the same
//! messages whether that is one core or two. Messages from one core to another arrive in order, so the commands of
//! a connection take effect in order: a SEND after a PRODUCER, or a FLOW after a SUBSCRIBE, needs no answer in between.

mod client_event;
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

pub use self::client_event::ProducerConsumerEvent;
pub use self::moves::{SessionHandoffPayload, SessionHandoffStep};
pub use self::open::{
    KeySharedMeta, OpenConsumer, OpenProducer, ReplicatorDedupMode, SchemaCheckState,
};
pub(crate) use self::open::{MAX_NAME, is_reserved_subscription};
pub use self::peers::{CrossBrokerOperationMessage, PendingOwnerLookup};
pub use self::prober::{ConnectionOutputMemoryRef, LivenessProbeRequester};
pub use self::transactions::{SendTransactionInfo, TopicTransactionResponse, TransactionalAck};
use super::admin::{AdminRequest, AdminResponder, AdminResponse, LookupAwaitingTopicCreation};
use super::layout::{
    ConsumerGroupMember, ConsumerGroupName, GroupMemberAssignment, SegmentProgress,
};
use super::name::{TopicDomain, TopicName};
use super::schema::request::{SchemaCheckResult, SchemaRequest};
use super::watch::{TopicSetDigest, is_system_topic};
use crate::access::authentication::{AuthError, VerifiedIdentity};
pub use crate::base::client::{
    AccessMode, ClientSessionRef, CoreId, PendingTopicLookup, ProducerConsumerKey,
    ProducerOrConsumerRef, ShardAndCoreId, ShardId, SubType,
};
use vela_log::Position;

/// Identifies a SEND command, with the fields that its receipt or error needs.
#[derive(Copy, Clone, Debug)]
pub struct SendReceiptContext {
    /// The SEND's producer.
    pub client: ProducerOrConsumerRef,
    /// The (lowest) sequence id.
    pub sequence_id: u64,
    /// The highest sequence id of a batch, if the client supplied it.
    pub highest_sequence_id: Option<u64>,
    /// The entry's size in bytes, which counts against the limit on unanswered SEND bytes until the
    /// SEND is answered.
    pub bytes: u32,
    /// Whether the SEND declares itself a message, a chunk or a marker.
    pub kind: SendPayloadKind,
    /// The SEND counts among its connection's unanswered SENDs to non-persistent topics.
    pub non_persistent: bool,
}

impl SendReceiptContext {
    /// The sequence id that SEND_ERROR carries: the highest.
    pub fn error_sequence(&self) -> u64 {
        self.highest_sequence_id.unwrap_or(0).max(self.sequence_id)
    }
}

/// The kinds of SEND that limits and deduplication tell apart.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SendPayloadKind {
    /// A message or a batch.
    Message,
    /// A part of a message that is too large for one entry.
    Chunk,
    /// A marker message, which is not delivered to consumers.
    Marker,
}

/// One acknowledged message id.
#[derive(Debug, Clone)]
pub struct AckedId {
    /// The position of the acknowledged entry.
    pub position: Position,
    /// The ack set of a partly acknowledged batch, in which a set bit means still unacknowledged. Empty means the whole
    /// entry.
    pub ack_set: Vec<i64>,
}

impl AckedId {
    /// The acknowledgment of all messages of an entry.
    pub(crate) fn whole(position: Position) -> Self {
        let ack_set = Vec::new();
        AckedId { position, ack_set }
    }
}

/// One part of a large ACK command that is processed in several steps.
#[derive(Debug)]
pub struct AckPart {
    /// The acknowledged message ids, in the order in which they were sent.
    pub ids: Vec<AckedId>,
    /// Whether this is the last part of the ACK. Otherwise the session has stopped reading frames
    /// ([`Reason::PublishCharge`]), and the receiving topic must resume it once.
    pub is_last: bool,
    /// The ACK's request id, set only in the last part of a large ACK.
    pub request_id: Option<u64>,
}

/// The target of a SEEK command.
#[derive(Debug, Clone)]
pub enum SeekTarget {
    /// Seek to the entry at this position. In the ack set, a cleared bit marks a message of the
    /// batch that is already acknowledged.
    Position(Position, Vec<i64>),
    /// The next message is the first one published at this time or later, milliseconds since the Unix epoch.
    PublishTime(u64),
}

/// One entry on its way to a consumer.
#[derive(Debug)]
pub struct DispatchedEntry {
    /// The position of the delivered entry.
    pub position: Position,
    /// Index of the topic in its partitioned topic, or -1.
    pub partition: i32,
    /// Number of times the entry was delivered before.
    pub redelivery_count: u32,
    /// The ack set of a batch, in which a set bit marks a message that is still to be delivered.
    /// Empty means all messages.
    pub ack_set: Vec<i64>,
    /// The consumer's redelivery epoch, if it has one.
    pub epoch: Option<u64>,
    /// Number of permits that the delivery consumes, computed once at dispatch (PIP-491).
    pub permits: u32,
    /// The entry's bytes, as stored.
    pub data: Bytes,
}

/// One SEND on its way to its topic.
#[derive(Debug)]
pub struct PublishRequest {
    /// The SEND's identity, which is echoed in its receipt or error.
    pub send: SendReceiptContext,
    /// Number of messages in the SEND, as counted by rate limits.
    pub num_messages: u32,
    /// Whether the session has stopped reading frames ([`Reason::PublishCharge`]) until this SEND
    /// is charged to the publish rate limiters. The receiving shard must resume the session once.
    pub awaits: bool,
    /// The SEND's topic is non-persistent, and too many such SENDs of the connection are unanswered: it is dropped, with a receipt.
    pub surplus: bool,
    /// The error, if the session has rejected the SEND. The error is sent in order with the producer's receipts.
    pub refused: Option<StaticServerError>,
    /// The transaction that the SEND names.
    pub txn: Option<Box<SendTransactionInfo>>,
    /// The received frame.
    pub frame: Frame,
}

/// The receipt of a committed SEND.
#[derive(Copy, Clone, Debug)]
pub struct PublishReceipt {
    /// The SEND that this receipt answers.
    pub send: SendReceiptContext,
    /// The entry's position; -1:-1 for a duplicate.
    pub position: Position,
}

/// An error code with a fixed text.
pub type StaticServerError = (ServerError, &'static str);

/// A message between the sessions, shards and cores of a broker. It may stay on its core (event
/// loop thread) or go to another.
#[derive(Debug)]
pub enum EngineMessage {
    /// A command of a producer or consumer, addressed to the shard of its topic.
    Topic(ShardId, TopicCommand),
    /// Any other request or response for one shard.
    Shard(ShardId, ShardMessage),
    /// A message for a session.
    Session(SessionMessage),
    /// A message for a core as a whole.
    Core(CpuCoreMessage),
}

impl From<SessionMessage> for EngineMessage {
    fn from(message: SessionMessage) -> Self {
        EngineMessage::Session(message)
    }
}

impl From<CpuCoreMessage> for EngineMessage {
    fn from(message: CpuCoreMessage) -> Self {
        EngineMessage::Core(message)
    }
}

impl From<crate::SchemaCheckStep> for EngineMessage {
    fn from(step: crate::SchemaCheckStep) -> Self {
        CpuCoreMessage::SchemaChecked(Box::new(step)).into()
    }
}

/// The commands of producers and consumers, in the order in which their connection sent them.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum TopicCommand {
    /// A PRODUCER command, which opens a producer.
    OpenProducer {
        client: ProducerOrConsumerRef,
        open: Box<OpenProducer>,
    },
    /// Consecutive SENDs of one producer, batched so that the topic and producer are looked up only once.
    Publish {
        client: ProducerOrConsumerRef,
        run: Vec<PublishRequest>,
    },
    /// A CLOSE_PRODUCER command, or a closed connection if `request_id` is `None`.
    CloseProducer {
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
    },
    /// An open producer has lost its permission.
    RevokeProducer { client: ProducerOrConsumerRef },
    /// A SUBSCRIBE command, which opens a consumer.
    OpenConsumer {
        client: ProducerOrConsumerRef,
        open: Box<OpenConsumer>,
    },
    /// A FLOW command, which grants permits.
    Flow {
        client: ProducerOrConsumerRef,
        permits: u32,
    },
    /// An ACK command.
    Ack {
        client: ProducerOrConsumerRef,
        ids: Vec<AckedId>,
        cumulative: bool,
        request_id: Option<u64>,
    },
    /// One part of a large individual ACK that is processed in several steps.
    AckPart {
        client: ProducerOrConsumerRef,
        part: Box<AckPart>,
    },
    /// An ACK command that is part of a transaction.
    Reserve {
        client: ProducerOrConsumerRef,
        ack: Box<TransactionalAck>,
        request_id: Option<u64>,
    },
    /// A REDELIVER_UNACKNOWLEDGED_MESSAGES command. Without a list of positions, it covers all
    /// unacknowledged messages.
    Redeliver {
        client: ProducerOrConsumerRef,
        ids: Option<Vec<Position>>,
        epoch: Option<u64>,
    },
    /// An UNSUBSCRIBE command.
    Unsubscribe {
        client: ProducerOrConsumerRef,
        request_id: u64,
        force: bool,
    },
    /// A CLOSE_CONSUMER command, or a close without a request if `request_id` is `None`.
    CloseConsumer {
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        /// Whether the connection has ended while the broker keeps running, so that a message may
        /// have crashed the consumer.
        is_lost: bool,
    },
    /// A SEEK command.
    Seek {
        client: ProducerOrConsumerRef,
        request_id: u64,
        target: SeekTarget,
    },
    /// A GET_LAST_MESSAGE_ID command.
    LastMessageId {
        client: ProducerOrConsumerRef,
        request_id: u64,
    },
    /// A CONSUMER_STATS command.
    ConsumerStats {
        client: ProducerOrConsumerRef,
        request_id: u64,
    },
    /// The consumer's next ACK is for an entry that the client could not decode, and for which it
    /// returns a single permit.
    Discarded {
        client: ProducerOrConsumerRef,
        at: Position,
    },
    /// Delivered bytes were written from the session's output buffer to the socket, so the consumer may be sent more.
    Written {
        client: ProducerOrConsumerRef,
        bytes: u32,
    },
}

impl TopicCommand {
    /// The client that sent the command.
    pub fn client(&self) -> ProducerOrConsumerRef {
        match self {
            TopicCommand::Publish { client, .. }
            | TopicCommand::OpenProducer { client, .. }
            | TopicCommand::CloseProducer { client, .. }
            | TopicCommand::RevokeProducer { client }
            | TopicCommand::OpenConsumer { client, .. }
            | TopicCommand::Flow { client, .. }
            | TopicCommand::Ack { client, .. }
            | TopicCommand::AckPart { client, .. }
            | TopicCommand::Reserve { client, .. }
            | TopicCommand::Redeliver { client, .. }
            | TopicCommand::Unsubscribe { client, .. }
            | TopicCommand::CloseConsumer { client, .. }
            | TopicCommand::Seek { client, .. }
            | TopicCommand::LastMessageId { client, .. }
            | TopicCommand::ConsumerStats { client, .. }
            | TopicCommand::Discarded { client, .. }
            | TopicCommand::Written { client, .. } => *client,
        }
    }

    /// Returns how much the command counts against the limit on queued commands: one, plus its
    /// message ids and ack set words, or its additional SENDs.
    pub fn weight(&self) -> usize {
        let more = match self {
            TopicCommand::Publish { run, .. } => run.len().saturating_sub(1),
            TopicCommand::AckPart { part, .. } => {
                part.ids.iter().map(|id| 1 + id.ack_set.len()).sum()
            }
            TopicCommand::Ack { ids, .. } => ids.iter().map(|id| 1 + id.ack_set.len()).sum(),
            TopicCommand::Reserve { ack, .. } => {
                ack.ids.iter().map(|(id, _)| 1 + id.ack_set.len()).sum()
            }
            TopicCommand::Redeliver { ids, .. } => ids.as_ref().map_or(0, Vec::len),
            TopicCommand::Seek {
                target: SeekTarget::Position(_, ack_set),
                ..
            } => ack_set.len(),
            TopicCommand::Seek { .. }
            | TopicCommand::OpenProducer { .. }
            | TopicCommand::CloseProducer { .. }
            | TopicCommand::RevokeProducer { .. }
            | TopicCommand::OpenConsumer { .. }
            | TopicCommand::Flow { .. }
            | TopicCommand::Unsubscribe { .. }
            | TopicCommand::CloseConsumer { .. }
            | TopicCommand::LastMessageId { .. }
            | TopicCommand::ConsumerStats { .. }
            | TopicCommand::Discarded { .. }
            | TopicCommand::Written { .. } => 0,
        };
        1 + more
    }
}

/// The response to [`ShardMessage::FindTopic`], which says whether a topic exists.
#[derive(Debug)]
pub struct TopicExistsResponse {
    /// The session that asked.
    pub session: ClientSessionRef,
    /// The request that needs the answer.
    pub lookup: PendingTopicLookup,
    /// The topic that was looked up.
    pub topic: TopicName,
    /// Whether the topic exists.
    pub exists: bool,
    /// Whether auto-creating the topic's partitions would exceed the namespace's topic limit.
    pub full: bool,
}

/// A message to a session.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum SessionMessage {
    /// Receipts for SENDs of one producer, in order.
    Receipts {
        client: ProducerOrConsumerRef,
        run: Vec<PublishReceipt>,
    },
    /// A SEND was refused.
    SendRefused {
        send: SendReceiptContext,
        error: ServerError,
        message: &'static str,
    },
    /// A SEND arrived for an unknown producer. The client gets no response.
    NoSuchProducer { send: SendReceiptContext },
    /// A SEND arrived while its shard was leaving the core. The client gets no response: its producer is closed next,
    /// and the client resends the message.
    SendIgnored { send: SendReceiptContext },
    /// MESSAGEs for one consumer, in order.
    Deliver {
        client: ProducerOrConsumerRef,
        run: Vec<DispatchedEntry>,
    },
    /// The result of an ACK, to be sent as ACK_RESPONSE.
    Acked {
        client: ProducerOrConsumerRef,
        request_id: u64,
        error: Option<StaticServerError>,
    },
    /// An event of one of the session's producers or consumers.
    Client {
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
    },
    /// Any other protocol response, ready to be sent to the client.
    Reply {
        session: ClientSessionRef,
        command: Box<BaseCommand>,
    },
    /// The client cannot be served: close its connection.
    Disconnect { session: ClientSessionRef },
    /// Other connections are waiting for the memory that this session's pending output occupies.
    OutputWanted { session: ClientSessionRef },
    /// Send a PING, and report whether the client shows a sign of life.
    Probe {
        session: ClientSessionRef,
        asker: LivenessProbeRequester,
    },
    /// Throttles the connection for a reason, until a matching [`SessionMessage::Release`] arrives.
    Hold {
        session: ClientSessionRef,
        reason: Reason,
    },
    /// Undoes one [`SessionMessage::Hold`] with the same reason.
    Release {
        session: ClientSessionRef,
        reason: Reason,
    },
    /// Answer to [`ShardMessage::FindTopic`].
    TopicExists(TopicExistsResponse),
    /// The response to [`ShardMessage::FindTopic`] if the topic's owner cannot be reached, with the error message.
    TopicUnknown(Box<(TopicExistsResponse, String)>),
    /// A shard's answer to a lookup that auto-creates its topic as a partitioned or scalable topic.
    Defined(Box<(LookupAwaitingTopicCreation, AdminResponse)>),
    /// The topic segments that a consumer group member (V5 API) must read from now on. If
    /// `request_id` is set, this answers that request.
    Assigned {
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        share: Result<GroupMemberAssignment, (ServerError, String)>,
    },
    /// Answer to [`CpuCoreMessage::ListTopics`].
    Topics {
        session: ClientSessionRef,
        names: Vec<Arc<str>>,
    },
    /// The answer to [`ShardMessage::Announce`].
    Announced(Box<(PendingOwnerLookup, Result<(), String>)>),
    /// The cluster cannot produce a complete topic list at the moment. Holds the error message.
    NoTopics {
        session: ClientSessionRef,
        text: String,
    },
    /// The answer to a request that the session has made for a transaction.
    Transaction {
        session: ClientSessionRef,
        call: u64,
        answer: Box<AdminResponse>,
    },
    /// The response to a GET_SCHEMA or GET_OR_CREATE_SCHEMA. The session handles no further frames
    /// until this response arrives.
    SchemaAnswer {
        session: ClientSessionRef,
        command: Box<BaseCommand>,
    },
    /// The outcome of verifying credentials ([`CpuCoreMessage::Authenticated`]), passed on by the core that accepted the session.
    Authenticated {
        session: ClientSessionRef,
        outcome: Box<Result<VerifiedIdentity, AuthError>>,
    },
}

/// Requests and answers for a shard, other than the commands of its clients.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum ShardMessage {
    /// The result of a client liveness probe, in answer to [`SessionMessage::Probe`].
    Probed { probe: u64, alive: bool },
    /// Asks whether a topic exists. Answered by [`SessionMessage::TopicExists`].
    FindTopic {
        session: ClientSessionRef,
        lookup: PendingTopicLookup,
        topic: TopicName,
    },
    /// Pattern consumers are about to subscribe to a topic. Answered by [`SessionMessage::Announced`].
    Announce(Box<(PendingOwnerLookup, crate::watch::SubscriberAnnouncement)>),
    /// A GET_OR_CREATE_SCHEMA request, routed through the topic's shard to check that the topic exists.
    SchemaOfTopic {
        topic: TopicName,
        request: Box<SchemaRequest>,
    },
    /// The schema registry's decision about the schema of a producer or consumer.
    SchemaDecided {
        client: ProducerOrConsumerRef,
        decided: SchemaCheckResult,
    },
    /// The response to a transaction request that one of the shard's topics has sent.
    Transaction(Box<TopicTransactionResponse>),
    /// A request of the admin API, or about a transaction, that concerns this shard alone.
    Admin {
        responder: AdminResponder,
        request: Box<AdminRequest>,
    },
}

/// The namespace and domains that a topic listing covers.
#[derive(Clone, Debug)]
pub struct TopicListScope {
    /// The namespace to list, as `tenant/namespace`.
    pub namespace: String,
    /// The topic domains to list, in listing order.
    pub domains: &'static [TopicDomain],
}

impl TopicListScope {
    /// Filters a namespace's topic names for a client, dropping system topics and topics of other domains.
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

/// An internal message to a core (event loop thread) as a whole, rather than to one of its sessions
/// or shards.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum CpuCoreMessage {
    /// The outcome of verifying the credentials of a session that this core has accepted.
    Authenticated {
        session: ClientSessionRef,
        outcome: Result<VerifiedIdentity, AuthError>,
    },
    /// A request to the schema registry. Answered by [`ShardMessage::SchemaDecided`] or [`SessionMessage::SchemaAnswer`].
    Schema(Box<SchemaRequest>),
    /// A step of a schema check that has run.
    SchemaChecked(Box<crate::SchemaCheckStep>),
    /// A SCALABLE_TOPIC_SUBSCRIBE command, sent to the core that coordinates the consumer group. Answered by [`SessionMessage::Assigned`].
    Join {
        client: ProducerOrConsumerRef,
        request_id: u64,
        member: Arc<ConsumerGroupMember>,
    },
    /// A member leaves its consumer group, by SCALABLE_TOPIC_UNSUBSCRIBE or because its connection has closed.
    Leave {
        client: ProducerOrConsumerRef,
        member: Arc<ConsumerGroupMember>,
    },
    /// A request was refused that names a topic of this core, or none.
    Refused(Box<crate::access::refusals::Refusal>),
    /// A segment's answer to a consumer group that may be stuck on a sealed segment.
    SegmentProgress(Arc<ConsumerGroupName>, SegmentProgress),
    /// A persistent topic was created or deleted in a namespace that this core watches.
    TopicChanged {
        namespace: String,
        name: Arc<str>,
        created: bool,
    },
    /// Requests the first page of a namespace's topics on this core. Answered by [`SessionMessage::Topics`].
    ListTopics {
        session: ClientSessionRef,
        scope: TopicListScope,
    },
    /// Requests the next page of topics, after a full page that ended with this name.
    ListMoreTopics(ClientSessionRef, Box<(TopicListScope, Arc<str>)>),
    /// Announces another core's current number of topics in a namespace.
    TopicCount {
        /// The core that announces its topic count.
        from: CoreId,
        /// The namespace whose topics are counted.
        namespace: String,
        /// The count and checksum of the namespace's persistent topics on the announcing core.
        tally: TopicSetDigest,
    },
    /// Adds or removes one watcher of a namespace's persistent topics. While `core` has watchers, it receives a
    /// [`CpuCoreMessage::TopicChanged`] for each change.
    WatchTopics {
        core: CoreId,
        namespace: String,
        on: bool,
    },
    /// A shard has arrived at or left this broker of a cluster, so requests that wait for shards are retried.
    ShardsChanged,
    /// A client has answered the PING that the memory pool for outgoing deliveries
    /// ([`LivenessProbeRequester::OutputPool`]) requested.
    PeerAnswered(ConnectionOutputMemoryRef),
    /// A step in moving a session to another core.
    Move(SessionHandoffStep),
    /// A request to this core's cluster component, for work that involves other brokers.
    Peers(Box<CrossBrokerOperationMessage>),
    /// A request of the admin API. The response is queued for the runtime to deliver.
    Admin {
        responder: AdminResponder,
        request: Box<AdminRequest>,
    },
}
