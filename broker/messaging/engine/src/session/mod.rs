//! Sessions, each of which is the broker's end of one client connection.
//!
//! A session validates commands, answers the ones it can, forwards the others to topics as
//! messages, and writes the responses. It never blocks. It must not confuse two users of the same
//! producer or consumer id, so a frame that names an id whose close is in progress is deferred,
//! with all later frames, until the close completes.

mod addresses;
mod authentication;
mod authorization;
mod client_events;
mod clients;
mod commands;
mod connection;
mod data_path;
mod diagnosis;
mod ending;
mod layouts;
mod liveness;
mod long_ack;
mod lookup;
pub(super) mod memory;
mod messages;
mod migration;
mod misdirection;
pub(super) mod moves;
mod outbound;
mod peer;
mod rechecks;
mod refusals;
mod revocation;
pub(crate) mod scalable_lists;
mod schemas;
mod sessions;
pub(super) mod throttling;
mod timers;
mod topic_lists;
mod traffic;
mod transactions;
pub(super) mod turns;
mod unsupported;

use std::collections::BTreeMap;

use bytes::Bytes;
use vela_codec::{Frame, encode};
use vela_limiter::Charge;
use vela_proto::{BaseCommand, ServerError, base_command::Type};

use self::authentication::SessionAuthState;
use self::connection::{ConnectionStage, SessionConnection};
use self::layouts::SessionScalableTopicState;
use self::liveness::ConnectionKeepAliveState;
pub(super) use self::sessions::PerCoreSessions;
use self::throttling::SessionThrottleState;
use self::topic_lists::SessionTopicListState;
use self::traffic::SessionCoreAffinity;
use super::context::EngineContext;
use super::message::{ClientSessionRef, PendingTopicLookup, ProducerOrConsumerRef, ShardAndCoreId};
use super::name::{TopicDomain, TopicName};
use crate::base::time::Now;
use crate::wire::reply;
use vela_base::sparse::LazyBoxedCollection;

/// A connection's pending output, in bytes, below which the connection may be sent more: buffered
/// deliveries count as written to the socket, and updates for topic list watchers and scalable
/// topics (V5 API) are added. A blocked connection with more unread output may be closed when
/// memory is full.
const WRITTEN_BELOW: usize = 128 << 10;

/// Why a request is refused.
type ClientRequestRejection = (ServerError, String);

#[derive(Debug)]
enum ProducerOrConsumerLifecycleStage {
    /// The topic has not yet answered PRODUCER or SUBSCRIBE. Later commands are forwarded to the
    /// topic in order.
    Opening,
    Open(OpenedProducerInfo),
    /// The client has sent a close command, and the topic has not finished the close.
    Closing,
}

/// The data for answering a repeated PRODUCER command for an open producer. Unused for consumers.
#[derive(Debug, Default)]
struct OpenedProducerInfo {
    name: String,
    last_sequence_id: i64,
    schema_version: Option<u64>,
    topic_epoch: Option<u64>,
}

impl OpenedProducerInfo {
    fn producer_success(&self, request_id: u64) -> BaseCommand {
        let (name, last) = (self.name.clone(), self.last_sequence_id);
        reply::producer_success(
            request_id,
            name,
            last,
            self.schema_version,
            self.topic_epoch,
        )
    }
}

/// A producer or consumer of a session.
#[derive(Debug)]
struct ProducerOrConsumerSlot {
    incarnation: u32,
    route: ShardAndCoreId,
    /// The client's topic is non-persistent.
    non_persistent: bool,
    /// A SEND of the producer could not be stored, so its topic refuses all later ones.
    failed: bool,
    /// Bytes delivered to the consumer and not yet written to the socket.
    unwritten: u32,
    /// A producer's name as it was sent, if that is not valid UTF-8. Responses repeat it.
    sent_name: Option<Bytes>,
    authorized: Option<Box<revocation::AuthorizedTopicAccess>>,
    state: ProducerOrConsumerLifecycleStage,
    charge: Charge,
}

/// A session's producers or consumers by id. Values are boxed because a B-tree node has space for
/// eleven, and most connections have only one.
type ProducerOrConsumerMap = BTreeMap<u64, Box<ProducerOrConsumerSlot>>;

/// A producer that the broker closed.
#[derive(Copy, Clone, Debug)]
struct BrokerClosedProducer {
    incarnation: u32,
    /// The closed producer's SENDs are dropped until this time, in monotonic milliseconds.
    until: u64,
    /// Whether the client has reopened the producer id, so that SENDs belong to the new producer.
    open_again: bool,
    /// Whether the producer has sent a Go batch in a transaction, so that it may not be reopened.
    is_fenced: bool,
}

impl ProducerOrConsumerSlot {
    /// Creates the state of a producer or consumer whose open request is being sent to its topic.
    fn opening(
        cx: &EngineContext,
        client: ProducerOrConsumerRef,
        topic: &TopicName,
        charge: Charge,
    ) -> Self {
        ProducerOrConsumerSlot {
            incarnation: client.incarnation,
            route: cx.route_for_new_client(topic),
            non_persistent: topic.domain() == TopicDomain::NonPersistent,
            failed: false,
            unwritten: 0,
            sent_name: None,
            authorized: None,
            state: ProducerOrConsumerLifecycleStage::Opening,
            charge,
        }
    }

    /// Marks the producer or consumer as closing, and returns the route to its shard and its
    /// reference. `None` if it was closing already.
    fn begin_close(
        &mut self,
        session: ClientSessionRef,
        id: u64,
    ) -> Option<(ShardAndCoreId, ProducerOrConsumerRef)> {
        let before = std::mem::replace(&mut self.state, ProducerOrConsumerLifecycleStage::Closing);
        let client = ProducerOrConsumerRef {
            session,
            incarnation: self.incarnation,
            id,
        };
        (!matches!(before, ProducerOrConsumerLifecycleStage::Closing))
            .then_some((self.route, client))
    }
}

/// The broker's end of one connection.
struct Session {
    conn: SessionConnection,
    /// The authentication state; `None` if authentication is disabled.
    authentication: Option<Box<SessionAuthState>>,
    producers: ProducerOrConsumerMap,
    consumers: ProducerOrConsumerMap,
    /// Producers that the broker has closed. SENDs that race with the CLOSE_PRODUCER are dropped
    /// for a while.
    closed_by_broker: LazyBoxedCollection<BTreeMap<u64, BrokerClosedProducer>>,
    next_incarnation: u32,
    /// Consumers with delivered bytes that are not yet written to the socket. Some may have been closed since.
    unwritten: Vec<u64>,
    holds: SessionThrottleState,
    liveness: ConnectionKeepAliveState,
    /// Lookups that wait for a topic's shard, and whether each may create a missing topic.
    lookups: LazyBoxedCollection<BTreeMap<PendingTopicLookup, bool>>,
    /// Whether a schema request is pending. Further frames wait for its response, because that
    /// response may be large.
    awaits_schema: bool,
    layouts: LazyBoxedCollection<SessionScalableTopicState>,
    topic_lists: SessionTopicListState,
    transactions: Option<Box<transactions::PendingTxnCommands>>,
    traffic: SessionCoreAffinity,
    misdirection: misdirection::MisdirectedRequests,
    charge: memory::ConnectionMemoryCharge,
}

impl Session {
    fn new(conn: SessionConnection, liveness: ConnectionKeepAliveState) -> Self {
        Session {
            conn,
            authentication: None,
            producers: BTreeMap::new(),
            consumers: BTreeMap::new(),
            closed_by_broker: LazyBoxedCollection::default(),
            next_incarnation: 0,
            unwritten: Vec::new(),
            holds: SessionThrottleState::new(),
            liveness,
            lookups: LazyBoxedCollection::default(),
            awaits_schema: false,
            layouts: LazyBoxedCollection::default(),
            topic_lists: SessionTopicListState::default(),
            transactions: None,
            traffic: SessionCoreAffinity::default(),
            misdirection: misdirection::MisdirectedRequests::default(),
            charge: memory::ConnectionMemoryCharge::default(),
        }
    }

    fn next_client(&mut self, id: u64) -> ProducerOrConsumerRef {
        self.next_incarnation = self.next_incarnation.wrapping_add(1);
        ProducerOrConsumerRef {
            session: self.conn.me,
            incarnation: self.next_incarnation,
            id,
        }
    }

    fn client_ref(&self, client: &ProducerOrConsumerSlot, id: u64) -> ProducerOrConsumerRef {
        ProducerOrConsumerRef {
            session: self.conn.me,
            incarnation: client.incarnation,
            id,
        }
    }

    /// Counts receipts or deliveries by the core of their topic, and reports a core that has most
    /// of them, so that the connection can move there.
    fn count_traffic(
        &mut self,
        cx: &mut EngineContext,
        route: ShardAndCoreId,
        entries: usize,
        now: Now,
    ) {
        if let Some(core) = self.traffic.count(route.core, entries as u32, now) {
            cx.effects.traffic.push((self.conn.id, core));
        }
    }

    /// Handles a frame. `kind` is the command type, or `None` if the type cannot be parsed.
    #[inline(always)]
    fn handle(&mut self, cx: &mut EngineContext, kind: Option<Type>, frame: Frame, now: Now) {
        let Some(kind) = kind else {
            return self.conn.protocol_error(cx);
        };
        cx.turn_units = cx.turn_units.saturating_sub(turns::cost(kind));
        match (self.conn.stage, kind) {
            (ConnectionStage::Start, Type::Ping | Type::Pong) if self.pings_too_often() => {
                self.conn.protocol_error(cx)
            }
            (ConnectionStage::Closing, _) | (_, Type::Pong) => {}
            (_, Type::Ping) => {
                self.conn.out.encode(encode::pong);
                self.conn.mark_output_pending(cx);
            }
            (ConnectionStage::Connected, Type::Send) => self.publish(cx, frame, now),
            (ConnectionStage::Connected, Type::Flow) => self.flow(cx, &frame),
            (ConnectionStage::Connected, Type::Ack) => self.ack(cx, frame, now),
            _ => self.command(cx, kind, frame, now),
        }
    }

    /// Handles output having been written to the socket. Returns the time of the next topic list
    /// update, if one is pending.
    fn sent(&mut self, cx: &mut EngineContext, now: Now) -> Option<u64> {
        self.conn.dirty = false;
        if self.conn.out.is_empty() {
            self.conn.out.release_idle();
        }
        if self.conn.out.len() <= WRITTEN_BELOW {
            self.report_written(cx);
        }
        // A client that is throttled for not reading its output proves that it is alive by reading.
        if self.holds.is_choked() {
            self.liveness.note_alive(cx, now);
        }
        self.holds.outbound.blocked = false;
        let due = self.topic_lists.send_updates(&mut self.conn, cx, now);
        layouts::send_updates(self, cx, &mut usize::MAX.to_owned());
        self.holds.check_output(cx, self.conn.out.len(), now);
        self.resume_if_unblocked(cx, now);
        due
    }

    /// Runs the session's due timers. Returns the next deadlines for topic list watchers,
    /// keep-alive and authentication.
    fn run_timers(&mut self, cx: &mut EngineContext, now: Now) -> [Option<u64>; 3] {
        if self.holds.end_pause(cx, now) {
            self.resume_if_unblocked(cx, now);
        }
        let watchers = self.topic_lists.send_updates(&mut self.conn, cx, now);
        let unread = self.is_unread();
        self.liveness.expire_probes(&mut self.conn, cx, unread, now);
        let credentials = self.check_authentication(cx, now);
        if self.conn.stage == ConnectionStage::Closing || !self.liveness.is_keep_alive_due(cx, now)
        {
            return [watchers, None, credentials];
        }
        self.closed_by_broker
            .change(|producers| producers.retain(|_, closed| closed.until > now.ms));
        let keep_alive = self.liveness.keep_alive(&mut self.conn, cx, unread, now);
        [watchers, keep_alive, credentials]
    }
}
