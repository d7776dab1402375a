//! Connects the consumers' state machines to their brokers, and routes incoming commands to them.

use bytes::Bytes;
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandCloseConsumer, CommandMessage};

use super::super::connection::{ClientOutputQueue, base};
use super::super::consumer::{Consumer, ConsumerConfig, ConsumerEvent, Detached, Wire};
use super::super::event::Event;
use super::super::lookup::{BrokerConnectStage, BrokerConnectState, ConnectionRequester};
use super::super::requests::{ClientRequestTracker, PendingRequestKind};
use super::super::{ConnKey, ConsumerKey, Nanos, Ticket};
use super::{ClientTimerTarget, Machine, arm};
use crate::error::{Error, Result};

pub(super) struct ConsumerWithConnectState {
    pub(super) way: BrokerConnectState,
    pub(super) consumer: Consumer,
    /// The deadline of the earliest timer set for this consumer.
    armed: Nanos,
}

/// The destination of a consumer's commands: its connection or, while it is disconnected, a sink
/// that discards them.
pub struct ConsumerWire<'a> {
    requests: &'a mut ClientRequestTracker,
    output: Option<&'a mut ClientOutputQueue>,
    conn: ConnKey,
    consumer: ConsumerKey,
    now: Nanos,
    is_vela: bool,
}

impl Wire for ConsumerWire<'_> {
    fn request_id(&mut self) -> u64 {
        let request = PendingRequestKind::Consumer(self.consumer);
        self.requests.add(self.now, self.conn, request)
    }

    fn command(&mut self, command: BaseCommand) {
        if let Some(output) = &mut self.output {
            output.command(&command);
        }
    }

    fn completes_chunks(&self) -> bool {
        self.is_vela
    }
}

impl<S: Ticket> Machine<S> {
    /// Opens a consumer: [`Event::Consumer`] with [`ConsumerEvent::Subscribed`], or [`Event::ConsumerFailed`] follows.
    pub fn open_consumer(&mut self, now: Nanos, config: ConsumerConfig) -> ConsumerKey {
        let key = ConsumerKey(self.next_key());
        let mut slot = ConsumerWithConnectState {
            way: BrokerConnectState::new(self.config.backoff, now, self.config.operation_timeout),
            consumer: Consumer::new(key.0, config).call_timeout(self.config.operation_timeout),
            armed: Nanos::MAX,
        };
        slot.consumer.unpacks_lazily = self.unpacks_lazily;
        self.consumers.insert(key, slot);
        self.start_attach(now, ConnectionRequester::Consumer(key));
        self.arm_way(ConnectionRequester::Consumer(key));
        key
    }

    /// Calls `run` with a consumer and the connection to which it writes its commands. The
    /// resulting events are available from [`poll_event`](Self::poll_event). Returns `None` if the
    /// consumer is closed.
    pub fn with_consumer<R>(
        &mut self,
        now: Nanos,
        key: ConsumerKey,
        run: impl FnOnce(&mut Consumer, &mut ConsumerWire<'_>) -> R,
    ) -> Option<R> {
        let slot = self.consumers.get_mut(&key)?;
        let on = match slot.way.place {
            BrokerConnectStage::Attached { conn } | BrokerConnectStage::Opening { conn } => {
                Some(conn)
            }
            _ => None,
        };
        let output = on.and_then(|conn| self.conns.get_mut(&conn));
        let mut wire = ConsumerWire {
            is_vela: output.as_ref().is_some_and(|it| it.is_vela),
            requests: &mut self.requests,
            output: output.map(|connection| &mut connection.output),
            conn: on.unwrap_or(ConnKey(0)),
            consumer: key,
            now,
        };
        let result = run(&mut slot.consumer, &mut wire);
        self.after_consumer(now, key);
        Some(result)
    }

    /// Returns a read-only reference to a consumer.
    #[must_use]
    pub fn consumer(&self, key: ConsumerKey) -> Option<&Consumer> {
        self.consumers.get(&key).map(|slot| &slot.consumer)
    }

    /// Returns whether the consumer is currently subscribed on a connection.
    #[must_use]
    pub fn is_consumer_connected(&self, key: ConsumerKey) -> bool {
        let slot = self.consumers.get(&key);
        slot.is_some_and(|slot| slot.way.attached().is_some())
    }

    /// Removes a consumer and reports `error`, without notifying the broker.
    pub(super) fn fail_consumer(&mut self, key: ConsumerKey, error: Error) {
        if self.consumers.remove(&key).is_some() {
            let (owner, request) = (
                ConnectionRequester::Consumer(key),
                PendingRequestKind::Consumer(key),
            );
            self.requests
                .forget(|r| r == PendingRequestKind::Lookup(owner) || r == request);
            self.events.push_back(Event::ConsumerFailed {
                consumer: key,
                error,
            });
        }
    }

    pub(super) fn send_subscribe_command(&mut self, now: Nanos, conn: ConnKey, key: ConsumerKey) {
        self.place(
            ConnectionRequester::Consumer(key),
            BrokerConnectStage::Opening { conn },
        );
        self.with_consumer(now, key, |consumer, wire| consumer.subscribe(now, wire));
    }

    /// Routes a MESSAGE command to its consumer.
    ///
    /// # Errors
    /// If the command's permits are invalid. The connection must then be closed.
    pub(super) fn on_message(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        message: CommandMessage,
        rest: Bytes,
    ) -> Result<()> {
        let key = ConsumerKey(message.consumer_id);
        if !self.is_on(conn, key) {
            return Ok(());
        }
        self.with_consumer(now, key, |consumer, wire| {
            consumer.handle_message(now, message, rest, wire)
        })
        .unwrap_or(Ok(()))
        .map_err(Error::from)
    }

    /// Routes a command that is neither a MESSAGE nor a response to its consumer.
    pub(super) fn on_consumer_command(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        id: u64,
        command: &BaseCommand,
    ) {
        let key = ConsumerKey(id);
        if self.is_on(conn, key) {
            self.with_consumer(now, key, |consumer, wire| {
                consumer.handle_command(now, command, wire);
            });
        }
    }

    /// Routes the result of a consumer's request to that consumer.
    pub(super) fn consumer_answered(
        &mut self,
        now: Nanos,
        key: ConsumerKey,
        request_id: u64,
        result: Result<BaseCommand>,
    ) {
        let timed_out = matches!(result, Err(Error::Timeout { .. }));
        if timed_out
            && let Some(slot) = self.consumers.get(&key)
            && slot.consumer.is_subscribing(request_id)
            && let BrokerConnectStage::Opening { conn } = slot.way.place
        {
            // The broker may still complete the SUBSCRIBE after the timeout, so close the consumer.
            let close = CommandCloseConsumer {
                consumer_id: key.0,
                request_id: self.requests.add(now, conn, PendingRequestKind::Ignored),
                ..Default::default()
            };
            self.send_command(
                conn,
                &BaseCommand {
                    close_consumer: Some(close),
                    ..base(Type::CloseConsumer)
                },
            );
        }
        self.with_consumer(now, key, |consumer, wire| {
            consumer.handle_answer(now, request_id, result, wire);
        });
    }

    pub(super) fn consumer_detached(&mut self, now: Nanos, key: ConsumerKey, why: Detached) {
        if let Some(slot) = self.consumers.get_mut(&key) {
            slot.consumer.detached(now, why);
            self.after_consumer(now, key);
        }
    }

    pub(super) fn consumer_timeout(&mut self, now: Nanos, at: Nanos, key: ConsumerKey) {
        let Some(slot) = self.consumers.get_mut(&key) else {
            return;
        };
        if slot.armed == at {
            slot.armed = Nanos::MAX;
        }
        self.with_consumer(now, key, |consumer, wire| {
            consumer.handle_timeout(now, wire);
        });
    }

    fn is_on(&self, conn: ConnKey, key: ConsumerKey) -> bool {
        let slot = self.consumers.get(&key);
        slot.is_some_and(|slot| slot.way.conn() == Some(conn))
    }

    /// Processes a consumer's events, output and timer after any operation on it.
    fn after_consumer(&mut self, now: Nanos, key: ConsumerKey) {
        while let Some(slot) = self.consumers.get_mut(&key)
            && let Some(event) = slot.consumer.poll_event()
        {
            match event {
                ConsumerEvent::SubscribeFailed(error) => {
                    self.attach_failed(now, ConnectionRequester::Consumer(key), error);
                    continue;
                }
                ConsumerEvent::Subscribed { .. } => {
                    if let Some(conn) = slot.way.conn() {
                        slot.way.succeeded(conn);
                    }
                }
                ConsumerEvent::Closed => {
                    self.consumers.remove(&key);
                    let owner = ConnectionRequester::Consumer(key);
                    self.requests
                        .forget(|r| r == PendingRequestKind::Lookup(owner));
                }
                _ => {}
            }
            self.events.push_back(Event::Consumer {
                consumer: key,
                event,
            });
        }
        let Some(slot) = self.consumers.get_mut(&key) else {
            return;
        };
        let due = slot.consumer.poll_timeout();
        arm(
            &mut self.timers,
            &mut slot.armed,
            due,
            ClientTimerTarget::Consumer(key),
        );
        if let Some(conn) = slot.way.conn() {
            self.notify_output(conn);
        }
    }
}
