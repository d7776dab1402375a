//! The state machine's producer operations: opening, sending and closing.

use vela_proto::CommandProducerSuccess;

use super::super::event::Event;
use super::super::lookup::{BrokerConnectStage, BrokerConnectState, ConnectionRequester};
use super::super::producer::{ProducerStateMachine, Refused, SendResponseAction};
use super::super::requests::PendingRequestKind;
use super::super::{AccessMode, ConnKey, MILLIS, Nanos, ProducerConfig, ProducerKey, Ticket};
use super::layouts::sorted;
use super::producer_slot::ProducerWithConnectState;
use super::scalable::ScalableProducer;
use super::{ClientTimerTarget, Machine, arm, producer_commands};
use crate::error::{Error, Result};
use crate::message::OutgoingMessage;
use crate::topic::SCALABLE;

/// Maximum length in bytes of the name or schema version that a broker assigns to a producer. Both
/// are included in every message.
const MAX_NAME: usize = 4 * 1024;

impl<S: Ticket> Machine<S> {
    /// Opens a producer. [`Event::ProducerOpened`] or [`Event::ProducerFailed`] follows, and sends
    /// are accepted immediately. For a `topic://` name, the producer sends to all segments of that
    /// scalable topic.
    ///
    /// # Errors
    /// If a setting is invalid.
    pub fn open_producer(&mut self, now: Nanos, config: ProducerConfig) -> Result<ProducerKey> {
        config.check()?;
        if config.topic.starts_with(SCALABLE) {
            return ScalableProducer::open(self, now, config);
        }
        Ok(self.add_producer(now, config, |_| ()))
    }

    pub(super) fn add_producer(
        &mut self,
        now: Nanos,
        config: ProducerConfig,
        prepare: impl FnOnce(&mut ProducerWithConnectState<S>),
    ) -> ProducerKey {
        let key = ProducerKey(self.next_key());
        let way = BrokerConnectState::new(self.config.backoff, now, self.config.operation_timeout);
        let mut slot = ProducerWithConnectState::new(way, ProducerStateMachine::new(key, config));
        prepare(&mut slot);
        self.producers.insert(key, slot);
        self.start_attach(now, ConnectionRequester::Producer(key));
        self.arm_way(ConnectionRequester::Producer(key));
        key
    }

    /// Sends a message. The caller's value `ticket` is returned in exactly one [`Event::Sends`].
    ///
    /// # Errors
    /// If the send is rejected because the producer is closed, its queue is full, or the message is
    /// too large.
    pub fn send(
        &mut self,
        now: Nanos,
        producer: ProducerKey,
        message: OutgoingMessage,
        ticket: S,
    ) -> Result<(), Box<Refused<S>>> {
        if self.scalable.contains_key(&producer) {
            let sent = self.with_scalable(producer, |it, all| it.send(all, now, message, ticket));
            return sent.unwrap_or(Ok(()));
        }
        let Some(slot) = self
            .producers
            .get_mut(&producer)
            .filter(|s| !s.closing && !s.retiring)
        else {
            return Err(Box::new(Refused {
                message,
                ticket,
                error: Error::Closed("the producer"),
            }));
        };
        slot.producer.send(now, message, ticket)?;
        self.after_producer(producer);
        Ok(())
    }

    /// Starts a flush and returns its id. [`Event::Flushed`] reports that id once all earlier sends
    /// have completed.
    ///
    /// # Errors
    /// If the producer is closed.
    pub fn flush(&mut self, producer: ProducerKey) -> Result<u64> {
        if let Some(flush) = self.with_scalable(producer, ScalableProducer::flush) {
            return Ok(flush);
        }
        let slot = self.producers.get_mut(&producer);
        let slot = slot.ok_or(Error::Closed("the producer"))?;
        let flush = slot.producer.flush();
        self.after_producer(producer);
        Ok(flush)
    }

    /// Closes a producer and fails its sends that have no receipt. [`Event::ProducerClosed`]
    /// follows, unless it was already closed.
    pub fn close_producer(&mut self, now: Nanos, producer: ProducerKey) {
        self.with_scalable(producer, |it, machine| it.close(machine, now));
        let Some(slot) = self.producers.get_mut(&producer) else {
            return;
        };
        if std::mem::replace(&mut slot.closing, true) {
            return;
        }
        slot.producer.fail_all(&Error::Closed("the producer"));
        let conn = match slot.way.place {
            BrokerConnectStage::Attached { conn }
            | BrokerConnectStage::Opening { conn }
            | BrokerConnectStage::Queued { conn } => Some(conn),
            _ => None,
        };
        slot.producer.ready = false;
        self.collect(producer);
        match conn {
            Some(conn) => {
                let owner = ConnectionRequester::Producer(producer);
                self.requests.forget(|r| {
                    r == PendingRequestKind::Open(owner)
                        || r == PendingRequestKind::ReopenProducer(producer)
                });
                self.send_close_producer(
                    now,
                    conn,
                    producer,
                    PendingRequestKind::CloseProducer(producer),
                );
                self.place(owner, BrokerConnectStage::Attached { conn });
            }
            None => self.producer_closed(producer),
        }
    }

    /// Closes a producer gracefully once all its sends have completed, for example after its last
    /// handle was dropped.
    pub fn retire_producer(&mut self, now: Nanos, producer: ProducerKey) {
        self.with_scalable(producer, ScalableProducer::retire);
        let Some(slot) = self.producers.get_mut(&producer) else {
            return;
        };
        slot.retiring = true;
        slot.producer.seal();
        if slot.producer.pending() == 0 {
            self.close_producer(now, producer);
        } else {
            self.after_producer(producer);
        }
    }

    /// Drops the unwritten sends whose callers no longer wait for them, for one producer or, with
    /// `None`, for all producers.
    pub fn sweep(&mut self, producer: Option<ProducerKey>) {
        let keys = match producer {
            Some(key) => vec![key],
            None => {
                let ordinary = self.producers.iter().filter(|(_, it)| it.whole.is_none());
                sorted(ordinary.map(|(key, _)| key).chain(self.scalable.keys()))
            }
        };
        for key in keys {
            self.with_scalable(key, ScalableProducer::sweep);
            if let Some(slot) = self.producers.get_mut(&key) {
                slot.producer.sweep();
                self.collect(key);
            }
        }
    }

    /// Returns a producer's number of pending sends.
    #[must_use]
    pub fn pending(&self, producer: ProducerKey) -> usize {
        if let Some(scalable) = self.scalable.get(&producer) {
            return scalable.pending(self);
        }
        let slot = self.producers.get(&producer);
        slot.map_or(0, |slot| slot.producer.pending())
    }

    /// Returns the highest sequence id that the broker is known to have stored for this producer,
    /// or -1 if none.
    #[must_use]
    pub fn last_sequence_id(&self, producer: ProducerKey) -> i64 {
        if let Some(scalable) = self.scalable.get(&producer) {
            return scalable.last_sequence_id(self);
        }
        let slot = self.producers.get(&producer);
        slot.map_or(-1, |slot| slot.producer.last_sequence_id)
    }

    /// The settings of a producer.
    #[must_use]
    pub fn producer_config(&self, producer: ProducerKey) -> Option<&ProducerConfig> {
        if let Some(scalable) = self.scalable.get(&producer) {
            return Some(&scalable.config);
        }
        let slot = self.producers.get(&producer);
        slot.map(|slot| &slot.producer.config)
    }

    /// Returns the broker's latest rejection of a send or of the producer, unless a receipt has
    /// arrived since.
    #[must_use]
    pub fn last_refusal(&self, producer: ProducerKey) -> Option<Error> {
        if let Some(scalable) = self.scalable.get(&producer) {
            return scalable.last_refusal(self);
        }
        self.producers.get(&producer)?.refusal.clone()
    }

    /// Returns whether the producer is currently open on a connection.
    #[must_use]
    pub fn is_producer_connected(&self, producer: ProducerKey) -> bool {
        if let Some(scalable) = self.scalable.get(&producer) {
            return scalable.is_connected(self);
        }
        self.producers
            .get(&producer)
            .is_some_and(|slot| slot.producer.ready)
    }

    /// Processes a producer's output, timer and events after any operation on it.
    pub(super) fn after_producer(&mut self, key: ProducerKey) {
        let Some(slot) = self.producers.get_mut(&key) else {
            return;
        };
        if slot.producer.has_more()
            && !slot.blocked
            && let Some(conn) = slot.way.attached()
            && let Some(connection) = self.conns.get_mut(&conn)
        {
            if connection.blocked.is_empty() {
                let (wall, at) = self.wall;
                let wall = |time: Nanos| wall_ms(wall, at, time);
                slot.producer.fill(wall, &mut connection.output);
            }
            if slot.producer.has_more() {
                slot.blocked = true;
                connection.blocked.push_back(key);
            }
            self.notify_output(conn);
        }
        self.arm_producer(key);
        self.collect(key);
    }

    /// Lets the producers that wait for space in a connection's output buffer write, in round-robin
    /// order.
    pub(super) fn unblock(&mut self, conn: ConnKey) {
        let (wall, at) = self.wall;
        while let Some(connection) = self.conns.get_mut(&conn)
            && connection.output.has_room()
            && let Some(key) = connection.blocked.pop_front()
        {
            if let Some(slot) = self.producers.get_mut(&key) {
                slot.blocked = false;
                if slot.way.attached() == Some(conn) {
                    let wall = |time: Nanos| wall_ms(wall, at, time);
                    slot.producer.fill(wall, &mut connection.output);
                    if slot.producer.has_more() {
                        slot.blocked = true;
                        connection.blocked.push_back(key);
                    }
                }
                self.collect(key);
            }
        }
    }

    fn arm_producer(&mut self, key: ProducerKey) {
        if let Some(slot) = self.producers.get_mut(&key) {
            let due = slot.producer.poll_timeout();
            arm(
                &mut self.timers,
                &mut slot.armed,
                due,
                ClientTimerTarget::Producer(key),
            );
        }
    }

    pub(super) fn producer_timeout(&mut self, now: Nanos, at: Nanos, key: ProducerKey) {
        let Some(slot) = self.producers.get_mut(&key) else {
            return;
        };
        if slot.armed == at {
            slot.armed = Nanos::MAX;
        }
        slot.producer.handle_timeout(now);
        self.after_producer(key);
        let slot = self.producers.get(&key);
        if slot.is_some_and(|slot| slot.retiring && slot.producer.pending() == 0) {
            self.close_producer(now, key);
        }
    }

    /// Emits the events that a producer has accumulated.
    fn collect(&mut self, key: ProducerKey) {
        let Some(slot) = self.producers.get_mut(&key) else {
            return;
        };
        if slot.whole.is_some() {
            slot.report(key, &mut self.events);
            return self.segment_changed(key);
        }
        if !slot.producer.has_ends() {
            return;
        }
        if slot.retiring && slot.producer.pending() == 0 {
            // Set an immediate timer, which closes the producer.
            arm(
                &mut self.timers,
                &mut slot.armed,
                Some(0),
                ClientTimerTarget::Producer(key),
            );
        }
        slot.report(key, &mut self.events);
    }

    pub(super) fn send_producer_command(&mut self, now: Nanos, conn: ConnKey, key: ProducerKey) {
        let Some(slot) = self.producers.get(&key) else {
            return;
        };
        let owner = ConnectionRequester::Producer(key);
        let request_id = self
            .requests
            .add(now, conn, PendingRequestKind::Open(owner));
        let command = producer_commands::open(&slot.producer, key, request_id);
        self.send_command(conn, &command);
        self.place(owner, BrokerConnectStage::Opening { conn });
    }

    /// Handles PRODUCER_SUCCESS.
    pub(super) fn producer_success(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        key: ProducerKey,
        success: CommandProducerSuccess,
    ) {
        let owner = ConnectionRequester::Producer(key);
        let max = self.conns.get(&conn).map_or(0, |c| c.max_message_size);
        let waits = self.waits(key);
        let Some(slot) = self.producers.get_mut(&key) else {
            // The producer was closed in the meantime, so close it at the broker too.
            return self.send_close_producer(now, conn, key, PendingRequestKind::Ignored);
        };
        let version = success.schema_version.as_ref().map_or(0, |v| v.len());
        let said = success.producer_name.len().max(version);
        if said > MAX_NAME.max(slot.producer.name.len()) {
            let error = Error::Protocol(format!(
                "the broker assigned a producer name or schema version of {said} bytes, which every message would carry; the limit is {MAX_NAME}"
            ));
            self.send_close_producer(now, conn, key, PendingRequestKind::Ignored);
            return self.attach_failed(now, owner, error);
        }
        if !success.producer_ready() && !waits {
            // Only a WaitForExclusive producer may be queued by the broker, because that wait has
            // no time limit.
            let error = Error::Protocol("the producer is waiting for exclusive access".into());
            self.send_close_producer(now, conn, key, PendingRequestKind::Ignored);
            return self.attach_failed(now, owner, error);
        }
        if !success.producer_ready() {
            let request_id = success.request_id;
            self.requests
                .keep(conn, request_id, PendingRequestKind::Open(owner));
            return self.place(owner, BrokerConnectStage::Queued { conn });
        }
        // The broker may accept the producer and then reject its sends again, so only a receipt
        // resets the backoff.
        let backoff = slot.way.backoff.clone();
        slot.way.succeeded(conn);
        if slot.refusal.is_some() && slot.producer.pending() > 0 {
            slot.way.backoff = backoff;
        }
        let first = !slot.producer.opened_once;
        slot.producer.opened(success, max);
        if first && slot.whole.is_none() {
            self.events.push_back(Event::ProducerOpened {
                producer: key,
                name: slot.producer.name.clone(),
                last_sequence_id: slot.producer.last_sequence_id,
                schema_version: slot.producer.schema_version.clone(),
            });
        }
        self.after_producer(key);
    }

    pub(super) fn producer_detached(&mut self, key: ProducerKey) {
        if let Some(slot) = self.producers.get_mut(&key) {
            if slot.producer.opened_once && slot.producer.ready {
                slot.producer.epoch += 1;
            }
            slot.producer.detached();
            slot.blocked = false;
            let closing = slot.closing;
            for connection in self.conns.values_mut() {
                connection.blocked.retain(|&other| other != key);
            }
            if closing {
                self.producer_closed(key);
            }
            self.segment_changed(key);
        }
    }

    pub(super) fn send_close_producer(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        key: ProducerKey,
        request: PendingRequestKind,
    ) {
        if !self.conns.contains_key(&conn) {
            return;
        }
        let request_id = self.requests.add(now, conn, request);
        self.send_command(conn, &producer_commands::close(key, request_id));
        self.notify_output(conn);
    }

    /// Completes a requested close: removes the producer and emits [`Event::ProducerClosed`].
    pub(super) fn producer_closed(&mut self, key: ProducerKey) {
        if let Some(mut slot) = self.producers.remove(&key) {
            slot.producer.fail_all(&Error::Closed("the producer"));
            self.last_words(key, &mut slot, Event::ProducerClosed { producer: key });
        }
    }

    /// Handles a producer's permanent failure by failing its sends and removing it.
    pub(super) fn fail_producer(&mut self, key: ProducerKey, error: Error) {
        if self.stop_segment(key, &error) {
            return;
        }
        if let Some(mut slot) = self.producers.remove(&key) {
            slot.producer.fail_all(&error);
            let end = if slot.closing || slot.retiring {
                Event::ProducerClosed { producer: key }
            } else {
                Event::ProducerFailed {
                    producer: key,
                    error,
                }
            };
            self.last_words(key, &mut slot, end);
        }
    }

    fn last_words(
        &mut self,
        key: ProducerKey,
        slot: &mut ProducerWithConnectState<S>,
        end: Event<S>,
    ) {
        self.requests.forget(|request| {
            request == PendingRequestKind::Open(ConnectionRequester::Producer(key))
                || request == PendingRequestKind::Lookup(ConnectionRequester::Producer(key))
        });
        slot.report(key, &mut self.events);
        match slot.whole {
            Some(whole) => self.wake_scalable(whole),
            None => self.events.push_back(end),
        }
    }

    /// Carries out the action that a producer requests after a SEND_RECEIPT or SEND_ERROR, such as
    /// reopening it or closing its connection.
    pub(super) fn apply_send_response(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        key: ProducerKey,
        verdict: SendResponseAction,
    ) -> Result<()> {
        match verdict {
            SendResponseAction::Fine => {}
            SendResponseAction::CloseConnection(why) => return Err(Error::Protocol(why)),
            SendResponseAction::Terminal(error) => {
                self.send_close_producer(now, conn, key, PendingRequestKind::Ignored);
                self.fail_producer(key, error);
                return Ok(());
            }
            SendResponseAction::Reopen(error) => {
                self.note_refusal(key, error);
                self.reopen(now, conn, key);
            }
        }
        self.after_producer(key);
        Ok(())
    }

    fn note_refusal(&mut self, key: ProducerKey, error: Error) {
        if let (Some(slot), Error::Broker { .. }) = (self.producers.get_mut(&key), &error) {
            slot.refusal = Some(error);
        }
    }

    /// Closes the producer at the broker, and reopens it only after the response, so that no stale
    /// response arrives after reopening.
    fn reopen(&mut self, now: Nanos, conn: ConnKey, key: ProducerKey) {
        let attached = self.producers.get(&key).and_then(|s| s.way.attached());
        if attached != Some(conn) {
            return; // Under way already.
        }
        self.producer_detached(key);
        if self.producers.contains_key(&key) {
            let request = PendingRequestKind::ReopenProducer(key);
            self.send_close_producer(now, conn, key, request);
            self.place(
                ConnectionRequester::Producer(key),
                BrokerConnectStage::Opening { conn },
            );
        }
    }

    /// Schedules the reopening of a producer after the broker has confirmed its close.
    pub(super) fn reopen_closed(&mut self, now: Nanos, key: ProducerKey) {
        let error = Error::Connection("a send failed at the broker".into());
        self.attach_failed(now, ConnectionRequester::Producer(key), error);
    }

    /// Handles the broker's rejection of PRODUCER.
    pub(super) fn producer_refused(&mut self, now: Nanos, key: ProducerKey, error: Error) {
        use vela_proto::ServerError;
        let code = match &error {
            Error::Broker { code, .. } => *code,
            _ => ServerError::UnknownError,
        };
        self.note_refusal(key, error.clone());
        match code {
            ServerError::ProducerBlockedQuotaExceededException => {
                if let Some(slot) = self.producers.get_mut(&key) {
                    slot.producer.fail_all(&error);
                }
                self.collect(key);
                self.attach_failed(now, ConnectionRequester::Producer(key), error);
            }
            ServerError::TopicTerminatedError => self.fail_producer(key, Error::TopicTerminated),
            ServerError::ProducerFenced => {
                self.fail_producer(key, Error::Fenced(error.to_string()));
            }
            ServerError::ProducerBusy if self.waits(key) => {
                let error = Error::Connection(error.to_string());
                self.attach_failed(now, ConnectionRequester::Producer(key), error);
            }
            _ => self.attach_failed(now, ConnectionRequester::Producer(key), error),
        }
    }

    /// Returns whether the producer uses WaitForExclusive, so that the broker queues it instead of
    /// rejecting it while other producers are connected.
    fn waits(&self, key: ProducerKey) -> bool {
        self.producers
            .get(&key)
            .is_some_and(|s| s.producer.config.access_mode == AccessMode::WaitForExclusive)
    }
}

fn wall_ms(wall: u64, at: Nanos, time: Nanos) -> u64 {
    if time >= at {
        wall.saturating_add((time - at) / MILLIS)
    } else {
        wall.saturating_sub((at - time) / MILLIS)
    }
}
