//! The state machine of the whole client.

mod calls;
mod consumers;
mod coordinators;
mod incoming;
mod layouts;
mod producer_commands;
mod producer_slot;
mod producers;
mod scalable;
#[cfg(test)]
mod tests;
mod ways;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use vela_codec::{Frame, Received};

use super::backoff::Rng;
use super::connection::{
    ClientConnectionState, ConnectionPoolKey, ConnectionTimerAction, MAX_UNSENT_COMMANDS,
    PooledBrokerConnection,
};
use super::event::Event;
use super::lookup::{BrokerConnectState, ConnectionRequester};
use super::requests::{ClientRequestTracker, PendingRequestKind};
use super::{
    AuthData, CallKey, ConnKey, ConsumerKey, MILLIS, MachineConfig, Nanos, ProducerKey, Ticket,
    WatchKey,
};
use crate::error::{Error, Result};
use calls::{ClientTopicListWatcher, PendingOneOffBrokerRequest};
pub use consumers::ConsumerWire;
use consumers::ConsumerWithConnectState;
use layouts::SegmentLayoutWatch;
use producer_slot::ProducerWithConnectState;
use scalable::ScalableProducer;
pub(crate) use scalable::no_transactions;

/// The object that a timer belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClientTimerTarget {
    Conn(ConnKey),
    Way(ConnectionRequester),
    Producer(ProducerKey),
    Consumer(ConsumerKey),
    Scalable(ProducerKey),
}

/// The heap of pending timers. Each connection, producer or other timer target remembers its
/// earliest deadline, and stale timers are ignored when they fire.
type ClientTimerHeap = BinaryHeap<Reverse<(Nanos, ClientTimerTarget)>>;

/// The state machine of the whole client, without IO. `S` is the caller's value ([`Ticket`]) that
/// is attached to each send and returned when the send completes.
pub struct Machine<S> {
    config: MachineConfig,
    rng: Rng,
    /// A reading of the wall clock in milliseconds, and the monotonic time at which it was taken.
    wall: (u64, Nanos),
    next_key: u64,
    /// Selects the service URL in use, modulo the number of URLs.
    service: usize,
    conns: FxHashMap<ConnKey, PooledBrokerConnection>,
    pool: FxHashMap<ConnectionPoolKey, ConnKey>,
    requests: ClientRequestTracker,
    producers: FxHashMap<ProducerKey, ProducerWithConnectState<S>>,
    consumers: FxHashMap<ConsumerKey, ConsumerWithConnectState>,
    calls: FxHashMap<CallKey, PendingOneOffBrokerRequest>,
    watches: FxHashMap<WatchKey, ClientTopicListWatcher>,
    layouts: FxHashMap<WatchKey, SegmentLayoutWatch>,
    /// The producers of scalable topics. Each uses one ordinary producer per segment of its topic,
    /// and those are in `producers`.
    scalable: FxHashMap<ProducerKey, Box<ScalableProducer<S>>>,
    /// The connection on which each transaction coordinator has responded, keyed by coordinator id.
    coordinators: FxHashMap<u64, ConnKey>,
    timers: ClientTimerHeap,
    events: VecDeque<Event<S>>,
    /// Whether the client uses a single connection, to a broker that serves all topics.
    pub(crate) single_connection: bool,
    /// In single-connection mode, a function that returns the broker of a topic that the connected
    /// broker does not serve. Each such broker also gets one connection.
    pub(crate) broker_of: Option<TopicBrokerResolver>,
    /// Whether new consumers decode batches and decompress payloads lazily.
    pub(crate) unpacks_lazily: bool,
    /// Whether a broker has rejected the credentials since the IO layer last cleared this flag.
    pub(crate) is_refused: bool,
}

type TopicBrokerResolver = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

impl<S: Ticket> Machine<S> {
    /// Creates the state machine of a client without connections.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn new(config: MachineConfig) -> Result<Self> {
        config.check()?;
        Ok(Self {
            rng: Rng::new(config.seed),
            wall: (config.wall_ms, 0),
            next_key: 1,
            service: 0,
            conns: FxHashMap::default(),
            pool: FxHashMap::default(),
            requests: ClientRequestTracker::new(config.operation_timeout),
            producers: FxHashMap::default(),
            consumers: FxHashMap::default(),
            calls: FxHashMap::default(),
            watches: FxHashMap::default(),
            layouts: FxHashMap::default(),
            scalable: FxHashMap::default(),
            coordinators: FxHashMap::default(),
            timers: BinaryHeap::new(),
            events: VecDeque::new(),
            single_connection: false,
            broker_of: None,
            unpacks_lazily: false,
            is_refused: false,
            config,
        })
    }

    /// Sets the wall clock used for publish times: monotonic time `now` corresponds to Unix time
    /// `wall_ms` in milliseconds.
    pub fn set_wall_clock(&mut self, now: Nanos, wall_ms: u64) {
        self.wall = (wall_ms, now);
    }

    /// Reports that the socket requested by [`Event::Connect`] is connected.
    pub fn connected(&mut self, now: Nanos, conn: ConnKey) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        connection.heard(now);
        connection.state = ClientConnectionState::Handshake;
        if self.config.authentication {
            connection.authenticating = true;
            let challenge = None;
            self.events
                .push_back(Event::Authenticate { conn, challenge });
        } else {
            connection.hello(&self.config, None);
            self.notify_output(conn);
        }
    }

    /// Provides the credentials requested by [`Event::Authenticate`]. An error closes the
    /// connection.
    pub fn authenticate(&mut self, now: Nanos, conn: ConnKey, auth: Result<AuthData>) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        connection.authenticating = false;
        match auth {
            Ok(auth) if connection.said_hello => connection.respond(&self.config, auth),
            Ok(auth) => connection.hello(&self.config, Some(auth)),
            Err(error) => return self.disconnect(now, conn, error),
        }
        self.notify_output(conn);
    }

    /// Reports that a connection could not be established or was lost.
    pub fn connection_lost(&mut self, now: Nanos, conn: ConnKey, why: impl Into<String>) {
        self.handle_connection_loss(now, conn, &Error::Connection(why.into()));
    }

    /// Reports a failed connection like [`connection_lost`](Self::connection_lost), for an error
    /// that is not retriable. Producers and consumers that have never been opened fail immediately.
    pub(crate) fn connection_refused(&mut self, now: Nanos, conn: ConnKey, error: &Error) {
        self.handle_connection_loss(now, conn, error);
    }

    /// Processes bytes received on a connection.
    pub fn handle_bytes(&mut self, now: Nanos, conn: ConnKey, bytes: impl Into<Received>) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        connection.decoder.push(bytes);
        loop {
            let Some(connection) = self.conns.get_mut(&conn) else {
                return; // A frame before has closed it.
            };
            match connection.decoder.next_frame() {
                Ok(Some(frame)) => self.handle_frame(now, conn, &frame),
                Ok(None) => return connection.decoder.settle(None),
                Err(error) => {
                    let error = Error::Protocol(error.to_string());
                    return self.disconnect(now, conn, error);
                }
            }
        }
    }

    /// Processes one frame received on a connection, for callers that decode frames themselves.
    pub fn handle_frame(&mut self, now: Nanos, conn: ConnKey, frame: &Frame) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        connection.heard(now);
        if let Err(error) = self.incoming(now, conn, frame) {
            return self.disconnect(now, conn, error);
        }
        let unread = self.conns.get(&conn).map_or(0, |c| c.output.commands());
        if unread > MAX_UNSENT_COMMANDS {
            let error = Error::Protocol(format!(
                "the broker sends without reading: {unread} bytes of commands are queued for it, and the limit is {MAX_UNSENT_COMMANDS}"
            ));
            self.disconnect(now, conn, error);
        }
    }

    /// Handles all timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Nanos) {
        while let Some(Reverse((at, _))) = self.timers.peek()
            && *at <= now
            && let Some(Reverse((at, timer))) = self.timers.pop()
        {
            match timer {
                ClientTimerTarget::Conn(conn) => self.conn_timeout(now, at, conn),
                ClientTimerTarget::Way(owner) => self.way_timeout(now, at, owner),
                ClientTimerTarget::Producer(producer) => self.producer_timeout(now, at, producer),
                ClientTimerTarget::Consumer(consumer) => self.consumer_timeout(now, at, consumer),
                ClientTimerTarget::Scalable(key) => {
                    self.with_scalable(key, |it, machine| it.handle_timeout(machine, now, at));
                }
            }
        }
        while let Some((id, conn, request)) = self.requests.overdue(now) {
            let error = Error::Timeout {
                what: "an answer of the broker",
                millis: self.config.operation_timeout / MILLIS,
            };
            if let PendingRequestKind::Consumer(consumer) = request {
                self.consumer_answered(now, consumer, id, Err(error));
            } else {
                self.request_failed(now, conn, request, error, true);
            }
        }
    }

    /// Returns the time at which [`handle_timeout`](Self::handle_timeout) must next be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        let timer = self.timers.peek().map(|Reverse((at, _))| *at);
        match (timer, self.requests.poll_timeout()) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// Returns the next pending event.
    pub fn poll_event(&mut self) -> Option<Event<S>> {
        self.events.pop_front()
    }

    /// Returns bytes to write and their connection, if any connection has output.
    #[cfg(test)]
    fn poll_transmit(&mut self) -> Option<(ConnKey, Bytes)> {
        let conn = self
            .conns
            .iter()
            .filter(|(_, connection)| connection.output.len() > 0)
            .map(|(&conn, _)| conn)
            .min()?;
        let mut out = Vec::new();
        self.transmit(conn, 1, &mut out);
        out.pop().map(|bytes| (conn, bytes))
    }

    /// Moves a connection's output into `into`, stopping once at least `bytes` bytes were moved.
    /// Returns `false` if there was no output. An [`Event::Transmit`] then announces the next
    /// output.
    pub fn transmit(&mut self, conn: ConnKey, bytes: usize, into: &mut Vec<Bytes>) -> bool {
        let mut taken = 0;
        while taken < bytes {
            let Some(connection) = self.conns.get_mut(&conn) else {
                break;
            };
            if connection.output.has_room() && !connection.blocked.is_empty() {
                self.unblock(conn);
                continue;
            }
            let Some(chunk) = connection.output.take() else {
                break;
            };
            taken += chunk.len();
            into.push(chunk);
        }
        taken > 0
    }

    /// Returns the number of a connection's output bytes that the caller has not yet taken for
    /// writing to the socket.
    #[must_use]
    pub fn unsent(&self, conn: ConnKey) -> usize {
        self.conns.get(&conn).map_or(0, |c| c.output.len())
    }

    /// Sends a PONG on every ready connection, and resets its keep-alive timer.
    pub(crate) fn keep_alive(&mut self, now: Nanos) {
        let mut ready = Vec::new();
        for (conn, connection) in &mut self.conns {
            if connection.state == ClientConnectionState::Ready {
                connection.heard(now);
                connection.pong();
                ready.push(*conn);
            }
        }
        for conn in ready {
            self.notify_output(conn);
        }
    }

    pub(crate) fn incomplete_message_bytes(&self) -> usize {
        let consumers = self.consumers.values();
        consumers
            .map(|slot| slot.consumer.incomplete_message_bytes())
            .sum()
    }

    pub(crate) fn bookkeeping_bytes(&self) -> usize {
        let commands = self.conns.values().map(|conn| conn.output.commands());
        let consumers = self
            .consumers
            .values()
            .map(|slot| slot.consumer.bookkeeping_bytes());
        commands.chain(consumers).sum()
    }

    /// Closes the client: fails all pending sends and requests and all producers and consumers that
    /// are being created, and closes all connections.
    pub fn close(&mut self, now: Nanos) {
        let error = Error::Closed("the client");
        self.close_scalable_topics(now, &error);
        let mut producers: Vec<_> = self.producers.keys().copied().collect();
        producers.sort_unstable();
        for producer in producers {
            let error = self.closing_error(ConnectionRequester::Producer(producer));
            self.fail_producer(producer, error);
        }
        let mut consumers: Vec<_> = self.consumers.keys().copied().collect();
        consumers.sort_unstable();
        for consumer in consumers {
            let error = self.closing_error(ConnectionRequester::Consumer(consumer));
            self.fail_consumer(consumer, error);
        }
        let mut calls: Vec<_> = self.calls.keys().copied().collect();
        calls.sort_unstable();
        for call in calls {
            let error = self.closing_error(ConnectionRequester::Call(call));
            self.answer(call, Err(error));
        }
        self.watches.clear();
        let mut conns: Vec<_> = self.conns.keys().copied().collect();
        conns.sort_unstable();
        for conn in conns {
            self.disconnect(now, conn, error.clone());
        }
    }

    fn next_key(&mut self) -> u64 {
        let key = self.next_key;
        self.next_key += 1;
        key
    }

    /// Emits [`Event::Transmit`] if the connection has output for which that event has not been
    /// emitted yet.
    fn notify_output(&mut self, conn: ConnKey) {
        if let Some(connection) = self.conns.get_mut(&conn)
            && connection.output.tell()
        {
            self.events.push_back(Event::Transmit { conn });
        }
    }

    /// Closes a connection from the client's side.
    fn disconnect(&mut self, now: Nanos, conn: ConnKey, error: Error) {
        if self.conns.contains_key(&conn) {
            self.is_refused |= matches!(
                error,
                Error::Broker {
                    code: vela_proto::ServerError::AuthenticationError,
                    ..
                }
            );
            let why = error.to_string();
            self.events.push_back(Event::Disconnect { conn, why });
            let error = match error {
                // Report a protocol error as a connection error, so that producers and consumers
                // retry.
                Error::Protocol(why) => Error::Connection(why),
                error => error,
            };
            self.handle_connection_loss(now, conn, &error);
        }
    }

    fn conn_timeout(&mut self, now: Nanos, at: Nanos, conn: ConnKey) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        if connection.armed == at {
            connection.armed = Nanos::MAX;
        }
        match connection.handle_timeout(now, &self.config) {
            ConnectionTimerAction::Dead(why) => {
                return self.disconnect(now, conn, Error::Connection(why.into()));
            }
            ConnectionTimerAction::Ping => self.notify_output(conn),
            ConnectionTimerAction::Nothing => {}
        }
        self.arm_conn(conn);
    }

    fn arm_conn(&mut self, conn: ConnKey) {
        if let Some(connection) = self.conns.get_mut(&conn) {
            let due = connection.poll_timeout(&self.config);
            arm(
                &mut self.timers,
                &mut connection.armed,
                Some(due),
                ClientTimerTarget::Conn(conn),
            );
        }
    }

    fn request_failed(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        request: PendingRequestKind,
        error: Error,
        timed_out: bool,
    ) {
        match request {
            PendingRequestKind::Lookup(owner) => self.attach_failed(now, owner, error),
            PendingRequestKind::Open(owner) => {
                if let (ConnectionRequester::Producer(producer), true) = (owner, timed_out) {
                    // The broker may still create the producer after the timeout, so close it.
                    self.send_close_producer(now, conn, producer, PendingRequestKind::Ignored);
                }
                self.attach_failed(now, owner, error);
            }
            PendingRequestKind::CloseProducer(producer) => self.producer_closed(producer),
            PendingRequestKind::ReopenProducer(producer) => {
                self.attach_failed(now, ConnectionRequester::Producer(producer), error);
            }
            PendingRequestKind::Consumer(_) | PendingRequestKind::Ignored => {}
        }
    }

    fn way(&mut self, owner: ConnectionRequester) -> Option<&mut BrokerConnectState> {
        match owner {
            ConnectionRequester::Producer(key) => {
                self.producers.get_mut(&key).map(|slot| &mut slot.way)
            }
            ConnectionRequester::Call(key) => self.calls.get_mut(&key).map(|call| &mut call.way),
            ConnectionRequester::Watch(key) => {
                self.watches.get_mut(&key).map(|watch| &mut watch.way)
            }
            ConnectionRequester::Layout(key) => {
                self.layouts.get_mut(&key).map(|session| &mut session.way)
            }
            ConnectionRequester::Consumer(key) => {
                self.consumers.get_mut(&key).map(|slot| &mut slot.way)
            }
        }
    }
}

/// Sets a timer for `due`, unless the timer's target, such as a connection or producer, already has
/// an earlier timer (`armed`).
fn arm(
    timers: &mut ClientTimerHeap,
    armed: &mut Nanos,
    due: Option<Nanos>,
    timer: ClientTimerTarget,
) {
    if let Some(due) = due
        && due < *armed
    {
        *armed = due;
        timers.push(Reverse((due, timer)));
    }
}
