//! Topic lookup, connecting and reconnecting for producers, consumers, watchers and one-off
//! requests.

use vela_proto::base_command::Type;
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::{BaseCommand, CommandLookupTopic, CommandLookupTopicResponse, ServerError};

use super::super::connection::{
    ClientConnectionState, ConnectionPoolKey, PooledBrokerConnection, base,
};
use super::super::consumer::Detached;
use super::super::event::{Answer, Event};
use super::super::lookup::{
    BrokerConnectStage, BrokerConnectState, ConnectionRequester, PostConnectAction, is_retriable,
};
use super::super::requests::PendingRequestKind;
use super::super::{ConnKey, MILLIS, Nanos, Ticket};
use super::{ClientTimerTarget, Machine, arm};
use crate::client::service_urls;
use crate::error::{Error, Result};

impl<S: Ticket> Machine<S> {
    /// Starts a new attempt to find the broker for `owner` (a producer, consumer, watcher or
    /// request) and to open it there.
    pub(super) fn start_attach(&mut self, now: Nanos, owner: ConnectionRequester) {
        let coordinator = self.coordinator_of(owner);
        if let Some(&conn) = coordinator.and_then(|number| self.coordinators.get(&number)) {
            return self.arrive(now, owner, conn, PostConnectAction::Open);
        }
        let is_of_topic = coordinator.is_some()
            || matches!(
                owner,
                ConnectionRequester::Producer(_) | ConnectionRequester::Consumer(_)
            );
        if self.single_connection && is_of_topic {
            let other = self.broker_of.as_ref().zip(self.topic_of(owner));
            let other = other.and_then(|(broker_of, topic)| broker_of(topic));
            let url = other.unwrap_or_else(|| self.service_url());
            return self.go(now, owner, url, None, PostConnectAction::Open);
        }
        let needs_lookup = self.topic_of(owner).is_some();
        let Some(way) = self.way(owner) else { return };
        let assigned = way.assigned.take();
        let service = way.service.as_deref().map(service_urls);
        let service = service.map(|urls| self.current_of(&urls));
        let (url, step) = match (assigned, needs_lookup) {
            (Some(url), true) => (url, PostConnectAction::Open),
            (_, true) => {
                let step = PostConnectAction::Lookup {
                    authoritative: false,
                    redirects: 0,
                };
                (service.unwrap_or_else(|| self.service_url()), step)
            }
            (_, false) => (self.service_url(), PostConnectAction::Open),
        };
        self.go(now, owner, url, None, step);
    }

    pub(crate) fn service_url(&self) -> String {
        self.current_of(&self.config.service_urls)
    }

    /// Returns the current service URL. Each failed connection attempt advances to the next URL.
    fn current_of(&self, urls: &[String]) -> String {
        let url = urls.get(self.service % urls.len().max(1));
        url.cloned().unwrap_or_default()
    }

    /// Returns the topic that must be looked up before `owner` (a producer, consumer, watcher or
    /// request) can be opened, if any.
    fn topic_of(&self, owner: ConnectionRequester) -> Option<&str> {
        match owner {
            ConnectionRequester::Producer(key) => self
                .producers
                .get(&key)
                .map(|slot| slot.producer.config.topic.as_str()),
            ConnectionRequester::Call(key) => {
                self.calls.get(&key).and_then(|call| call.lookup_topic())
            }
            ConnectionRequester::Consumer(key) => {
                self.consumers.get(&key).map(|slot| slot.consumer.topic())
            }
            ConnectionRequester::Layout(key) => self.layouts.get(&key).map(|it| it.topic.as_str()),
            ConnectionRequester::Watch(_) => None,
        }
    }

    /// Sends the lookup or open command (`step`) of a producer, consumer, watcher or request
    /// (`owner`) to the broker `url`, using a pooled connection or opening a new one.
    fn go(
        &mut self,
        now: Nanos,
        owner: ConnectionRequester,
        url: String,
        proxy_to: Option<String>,
        step: PostConnectAction,
    ) {
        let slot = match (owner, step) {
            _ if self.single_connection => 0,
            (ConnectionRequester::Producer(key), PostConnectAction::Open) => {
                key.0 % self.config.connections_per_broker
            }
            (ConnectionRequester::Consumer(key), PostConnectAction::Open) => {
                key.0 % self.config.connections_per_broker
            }
            _ => 0,
        };
        let address = ConnectionPoolKey {
            url,
            proxy_to,
            slot,
        };
        let known = self.pool.get(&address).copied();
        let conn = known.unwrap_or_else(|| self.connect(now, address));
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        if connection.state == ClientConnectionState::Ready {
            self.arrive(now, owner, conn, step);
        } else {
            connection.waiters.push(owner);
            self.place(owner, BrokerConnectStage::Connecting { conn, step });
        }
    }

    fn connect(&mut self, now: Nanos, address: ConnectionPoolKey) -> ConnKey {
        let conn = ConnKey(self.next_key());
        let url = address.url.clone();
        self.pool.insert(address.clone(), conn);
        self.conns
            .insert(conn, PooledBrokerConnection::new(now, address));
        self.events.push_back(Event::Connect { conn, url });
        self.arm_conn(conn);
        conn
    }

    pub(super) fn place(&mut self, owner: ConnectionRequester, place: BrokerConnectStage) {
        if let Some(way) = self.way(owner) {
            way.place = place;
        }
        self.arm_way(owner);
    }

    /// Sends LOOKUP, or the command that opens a producer, consumer, watcher or request, on a
    /// connection that has completed its handshake.
    fn arrive(
        &mut self,
        now: Nanos,
        owner: ConnectionRequester,
        conn: ConnKey,
        step: PostConnectAction,
    ) {
        match step {
            PostConnectAction::Lookup {
                authoritative,
                redirects,
            } => self.ask_lookup(now, owner, conn, authoritative, redirects),
            PostConnectAction::Open => self.open(now, owner, conn),
        }
        self.notify_output(conn);
    }

    fn ask_lookup(
        &mut self,
        now: Nanos,
        owner: ConnectionRequester,
        conn: ConnKey,
        authoritative: bool,
        redirects: u32,
    ) {
        let Some(topic) = self.topic_of(owner).map(str::to_owned) else {
            return;
        };
        let request_id = self
            .requests
            .add(now, conn, PendingRequestKind::Lookup(owner));
        let lookup = CommandLookupTopic {
            topic,
            request_id,
            authoritative: Some(authoritative),
            advertised_listener_name: self.config.listener_name.clone(),
            ..Default::default()
        };
        self.send_command(
            conn,
            &BaseCommand {
                lookup_topic: Some(lookup),
                ..base(Type::Lookup)
            },
        );
        self.place(owner, BrokerConnectStage::LookingUp { conn, redirects });
    }

    /// Handles LOOKUP_RESPONSE.
    pub(super) fn looked_up(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        owner: ConnectionRequester,
        answer: CommandLookupTopicResponse,
    ) {
        let Some(connection) = self.conns.get(&conn) else {
            return;
        };
        let (through, secure) = (connection.address.url.clone(), connection.is_secure());
        let redirects = match self.way(owner).map(|way| way.place) {
            Some(BrokerConnectStage::LookingUp {
                conn: on,
                redirects,
            }) if on == conn => redirects,
            _ => return,
        };
        let kind = answer.response();
        if kind == LookupType::Failed {
            let error = Error::Broker {
                code: answer.error(),
                message: answer.message.unwrap_or_default(),
            };
            return self.attach_failed(now, owner, error);
        }
        let (authoritative, proxied) = (answer.authoritative(), answer.proxy_through_service_url());
        let url = if secure {
            answer.broker_service_url_tls
        } else {
            answer.broker_service_url
        };
        let url = url.unwrap_or_default();
        if !is_url_of(&url, secure) {
            let error = Error::Connection(format!(
                "the lookup named no broker for {}, but {:?}",
                if secure { "TLS" } else { "plain connections" },
                url.get(..MAX_URL).unwrap_or(&url),
            ));
            return self.attach_failed(now, owner, error);
        }
        if kind == LookupType::Redirect {
            if redirects >= self.config.max_lookup_redirects {
                let limit = self.config.max_lookup_redirects;
                let error =
                    Error::Connection(format!("the lookup was redirected more than {limit} times"));
                return self.attach_failed(now, owner, error);
            }
            let step = PostConnectAction::Lookup {
                authoritative,
                redirects: redirects + 1,
            };
            return self.go(now, owner, url, None, step);
        }
        if let (ConnectionRequester::Call(call), None) = (owner, self.coordinator_of(owner)) {
            return self.answer(call, Ok(Answer::Broker(url)));
        }
        if proxied {
            let (_, broker) = url.split_once("://").unwrap_or(("", &url));
            let broker = broker.trim_end_matches('/').to_owned();
            self.go(now, owner, through, Some(broker), PostConnectAction::Open);
        } else {
            self.go(now, owner, url, None, PostConnectAction::Open);
        }
    }

    /// Handles a failed lookup, connection or open attempt of a producer, consumer, watcher or
    /// request (`owner`): schedules a retry, or fails it permanently.
    pub(super) fn attach_failed(&mut self, now: Nanos, owner: ConnectionRequester, error: Error) {
        let mut rng = self.rng.clone();
        // With a single connection supplied by the application, the authenticated role never
        // changes, so an authorization error is permanent.
        let revoked = self.single_connection
            && matches!(
                error,
                Error::Broker {
                    code: ServerError::AuthorizationError,
                    ..
                }
            );
        let Some(way) = self.way(owner) else { return };
        if revoked || !is_retriable(&error, way.established) {
            return self.give_up(owner, error);
        }
        let at = now.saturating_add(way.backoff.next(&mut rng));
        way.last_error = Some(error);
        way.place = BrokerConnectStage::Retry { at };
        self.rng = rng;
        self.detached(owner);
        self.arm_way(owner);
    }

    /// Returns the error with which the client's close ends `owner`. A client with a single
    /// connection closes when the broker refuses that connection, and must not hide the reason.
    pub(super) fn closing_error(&mut self, owner: ConnectionRequester) -> Error {
        let is_single = self.single_connection;
        let opening = self.way(owner).filter(|way| is_single && !way.established);
        match opening.and_then(|way| way.last_error.take()) {
            Some(refusal @ Error::Broker { .. }) => refusal,
            _ => Error::Closed("the client"),
        }
    }

    /// Fails a producer, consumer, topic list watcher, scalable topic layout watcher or request
    /// permanently.
    pub(super) fn give_up(&mut self, owner: ConnectionRequester, error: Error) {
        match owner {
            ConnectionRequester::Producer(producer) => self.fail_producer(producer, error),
            ConnectionRequester::Call(call) => self.answer(call, Err(error)),
            ConnectionRequester::Watch(watch) => self.fail_watch(watch, error),
            ConnectionRequester::Layout(session) => self.fail_layout(session, error),
            ConnectionRequester::Consumer(consumer) => self.fail_consumer(consumer, error),
        }
    }

    pub(super) fn way_timeout(&mut self, now: Nanos, at: Nanos, owner: ConnectionRequester) {
        let millis = self.config.operation_timeout / MILLIS;
        let Some(way) = self.way(owner) else { return };
        if way.armed == at {
            way.armed = Nanos::MAX;
        }
        if way.is_over(now) {
            // Prefer the last attempt's error, which is more informative than a timeout.
            let error = way.last_error.take().unwrap_or(Error::Timeout {
                what: "opening",
                millis,
            });
            return self.give_up(owner, error);
        }
        if let BrokerConnectStage::Retry { at } = way.place
            && at <= now
        {
            self.start_attach(now, owner);
        }
        self.arm_way(owner);
    }

    pub(super) fn arm_way(&mut self, owner: ConnectionRequester) {
        let mut timers = std::mem::take(&mut self.timers);
        if let Some(way) = self.way(owner) {
            let due = way.poll_timeout();
            arm(
                &mut timers,
                &mut way.armed,
                due,
                ClientTimerTarget::Way(owner),
            );
        }
        self.timers = timers;
    }

    /// Marks a connection as ready after CONNECTED, and resumes everything that waited for it.
    pub(super) fn ready(&mut self, now: Nanos, conn: ConnKey) {
        let Some(connection) = self.conns.get_mut(&conn) else {
            return;
        };
        connection.state = ClientConnectionState::Ready;
        let waiters = std::mem::take(&mut connection.waiters);
        self.arm_conn(conn);
        for owner in waiters {
            if let Some(BrokerConnectStage::Connecting { conn: on, step }) =
                self.way(owner).map(|w| w.place)
                && on == conn
            {
                self.arrive(now, owner, conn, step);
            }
        }
    }

    /// Removes a lost connection, and schedules a reconnect for everything that used it.
    pub(super) fn handle_connection_loss(&mut self, now: Nanos, conn: ConnKey, error: &Error) {
        let Some(connection) = self.conns.remove(&conn) else {
            return;
        };
        self.pool.remove(&connection.address);
        self.coordinators.retain(|_, on| *on != conn);
        if connection.state != ClientConnectionState::Ready {
            // The connection was never established, so try the next service URL.
            self.service = self.service.wrapping_add(1);
        }
        for (_, request) in self.requests.lost(conn) {
            self.request_failed(now, conn, request, error.clone(), false);
        }
        let mut owners: Vec<ConnectionRequester> = Vec::new();
        let on = |way: &BrokerConnectState| way.conn() == Some(conn);
        owners.extend(
            self.producers
                .iter()
                .filter(|(_, slot)| on(&slot.way))
                .map(|(&key, _)| ConnectionRequester::Producer(key)),
        );
        owners.extend(
            self.consumers
                .iter()
                .filter(|(_, slot)| on(&slot.way))
                .map(|(&key, _)| ConnectionRequester::Consumer(key)),
        );
        owners.extend(
            self.calls
                .iter()
                .filter(|(_, call)| on(&call.way))
                .map(|(&key, _)| ConnectionRequester::Call(key)),
        );
        owners.extend(
            self.watches
                .iter()
                .filter(|(_, watch)| on(&watch.way))
                .map(|(&key, _)| ConnectionRequester::Watch(key)),
        );
        owners.extend(
            self.layouts
                .iter()
                .filter(|(_, session)| on(&session.way))
                .map(|(&key, _)| ConnectionRequester::Layout(key)),
        );
        owners.sort_unstable();
        for owner in owners {
            if let ConnectionRequester::Consumer(consumer) = owner {
                self.consumer_detached(now, consumer, Detached::ConnectionLost);
            }
            self.attach_failed(now, owner, error.clone());
        }
    }

    /// Queues a command on a connection.
    pub(super) fn send_command(&mut self, conn: ConnKey, command: &BaseCommand) {
        if let Some(connection) = self.conns.get_mut(&conn) {
            connection.output.command(command);
        }
    }

    fn open(&mut self, now: Nanos, owner: ConnectionRequester, conn: ConnKey) {
        match owner {
            ConnectionRequester::Producer(producer) => {
                self.send_producer_command(now, conn, producer)
            }
            ConnectionRequester::Call(call) => self.ask(now, conn, call),
            ConnectionRequester::Watch(watch) => self.say_watch(now, conn, watch),
            ConnectionRequester::Layout(session) => self.ask_layout(now, conn, session),
            ConnectionRequester::Consumer(consumer) => {
                self.send_subscribe_command(now, conn, consumer)
            }
        }
    }

    /// Notifies a producer or other user of a connection (`owner`) that it has lost that
    /// connection.
    fn detached(&mut self, owner: ConnectionRequester) {
        match owner {
            ConnectionRequester::Producer(producer) => self.producer_detached(producer),
            // Consumers are notified by the caller, which knows the reason.
            ConnectionRequester::Consumer(_)
            | ConnectionRequester::Call(_)
            | ConnectionRequester::Watch(_)
            | ConnectionRequester::Layout(_) => {}
        }
    }

    /// Handles the broker's close of a producer or consumer. `url` is the newly assigned broker, if
    /// the broker named one.
    pub(super) fn handle_close_by_broker(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        owner: ConnectionRequester,
        url: Option<String>,
    ) {
        let pause = self.config.backoff.initial;
        let Some(way) = self.way(owner).filter(|way| way.conn() == Some(conn)) else {
            return;
        };
        way.assigned = url;
        // Back off if a broker closed this producer or consumer recently too, so that a loop of
        // topic reassignments does not spin at network speed.
        let settled = way
            .moved_at
            .is_none_or(|at| now.saturating_sub(at) >= pause);
        way.moved_at = Some(now);
        if !matches!(way.place, BrokerConnectStage::Attached { .. }) {
            // Forget the pending lookup and open requests, whose responses could be mistaken for
            // those of the new attempt.
            self.requests.forget(|r| {
                r == PendingRequestKind::Open(owner) || r == PendingRequestKind::Lookup(owner)
            });
        }
        if let ConnectionRequester::Consumer(consumer) = owner {
            self.consumer_detached(now, consumer, Detached::ClosedByBroker);
        }
        let Some(way) = self.way(owner) else { return };
        if way.assigned.is_some() && settled {
            way.place = BrokerConnectStage::Retry { at: now };
            self.detached(owner);
            self.start_attach(now, owner);
        } else {
            let error = Error::Connection("the broker closed it".into());
            self.attach_failed(now, owner, error);
        }
    }

    /// Handles TOPIC_MIGRATED, which moves the topic to another cluster. The broker then closes the
    /// producer or consumer.
    pub(super) fn migrated(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        owner: ConnectionRequester,
        url: Option<String>,
    ) {
        let Some(way) = self.way(owner).filter(|way| way.conn() == Some(conn)) else {
            return;
        };
        if url.is_none() {
            let code = ServerError::TopicTerminatedError;
            let message =
                "the topic has migrated to a cluster without a URL of this client's scheme".into();
            return self.give_up(owner, Error::Broker { code, message });
        }
        way.service = url;
        if let ConnectionRequester::Consumer(key) = owner {
            self.with_consumer(now, key, |consumer, _| consumer.migrated());
        }
    }

    /// Selects the plain or the TLS URL, according to the connection's scheme.
    pub(super) fn url_for_scheme(
        &self,
        conn: ConnKey,
        plain: Option<String>,
        secure: Option<String>,
    ) -> Option<String> {
        let is_secure = self.conns.get(&conn)?.is_secure();
        let url = if is_secure { secure } else { plain };
        url.filter(|url| is_url_of(url, is_secure))
    }

    /// Returns the protocol error for an unexpected command.
    pub(super) fn unexpected(what: &str) -> Result<()> {
        Err(Error::Protocol(format!("unexpected {what}")))
    }
}

/// Maximum length of a broker URL in bytes.
const MAX_URL: usize = 1024;

/// Returns whether a URL sent by a broker is acceptable. A TLS connection is never redirected to a
/// plain one, which would expose the credentials.
fn is_url_of(url: &str, secure: bool) -> bool {
    let tls = url.starts_with("pulsar+ssl://");
    !url.is_empty() && url.len() <= MAX_URL && (tls || !secure)
}
