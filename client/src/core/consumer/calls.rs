//! Consumer requests that need a response from the broker: seek, last message id, unsubscribe,
//! close, and transactional acknowledgments.
//!
//! A request made while disconnected waits for the next connection. A request in flight when the
//! connection is lost is sent again.

use vela_proto::{BaseCommand, ServerError};

use super::joined::ReassembledMessageChunkIds;
use super::transactional::{TransactionalAck, UnsettledMessages};
use super::{
    Call, Consumer, ConsumerAnswer, ConsumerEvent, ConsumerSubscribeState, Detached, Nanos, Wire,
    acks, commands,
};
use crate::{Error, MessageId, StartPosition};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum ClientConsumerRequest {
    Acknowledge(Box<TransactionalAck>),
    Seek(StartPosition),
    LastMessageId,
    HasMessage,
    Unsubscribe { force: bool },
    Close,
}

impl Consumer {
    /// Moves the subscription's cursor. This clears the receiver queue and discards the state of
    /// earlier acknowledgments.
    pub fn seek(&mut self, now: Nanos, target: StartPosition, call: Call, wire: &mut impl Wire) {
        self.request(now, call, ClientConsumerRequest::Seek(target), wire);
    }

    /// Requests the id of the topic's last message.
    pub fn last_message_id(&mut self, now: Nanos, call: Call, wire: &mut impl Wire) {
        self.request(now, call, ClientConsumerRequest::LastMessageId, wire);
    }

    /// Checks whether a message is available after the last message that the application received.
    pub fn has_message_available(&mut self, now: Nanos, call: Call, wire: &mut impl Wire) {
        if self.has_queued() {
            return self.answer(call, Ok(ConsumerAnswer::HasMessage(true)));
        }
        self.request(now, call, ClientConsumerRequest::HasMessage, wire);
    }

    /// Returns whether a received message waits for the application.
    #[must_use]
    pub fn has_queued(&self) -> bool {
        self.state != ConsumerSubscribeState::Closed && !self.queue.is_empty()
    }

    /// Deletes the subscription and closes the consumer. With `force`, succeeds even if the
    /// subscription has other consumers.
    pub fn unsubscribe(&mut self, now: Nanos, force: bool, call: Call, wire: &mut impl Wire) {
        self.request(
            now,
            call,
            ClientConsumerRequest::Unsubscribe { force },
            wire,
        );
    }

    /// Closes the consumer after sending the pending acknowledgments.
    pub fn close(&mut self, now: Nanos, call: Call, wire: &mut impl Wire) {
        match self.state {
            ConsumerSubscribeState::Closed => self.answer(call, Ok(ConsumerAnswer::Done)),
            ConsumerSubscribeState::Ready => {
                self.request(now, call, ClientConsumerRequest::Close, wire)
            }
            // The consumer is not subscribed, so complete immediately. If a SUBSCRIBE is in flight,
            // follow it with CLOSE_CONSUMER.
            ConsumerSubscribeState::Detached | ConsumerSubscribeState::Subscribing(_) => {
                if let ConsumerSubscribeState::Subscribing(_) = self.state {
                    let request_id = wire.request_id();
                    wire.command(commands::close(self.id, request_id));
                }
                self.answer(call, Ok(ConsumerAnswer::Done));
                self.closed();
            }
        }
    }

    pub(super) fn request(
        &mut self,
        now: Nanos,
        call: Call,
        request: ClientConsumerRequest,
        wire: &mut impl Wire,
    ) {
        if self.state == ConsumerSubscribeState::Closed {
            return self.answer(call, Err(Error::Closed("the consumer")));
        }
        self.waiting.push_back((call, request));
        self.call_waits(now, call);
        self.send_waiting(now, wire);
    }

    /// If the consumer is disconnected, starts the timeout for a call that must wait for a
    /// connection.
    pub(super) fn call_waits(&mut self, now: Nanos, call: Call) {
        if self.state != ConsumerSubscribeState::Ready && self.call_timeout > 0 {
            let due = now.saturating_add(self.call_timeout);
            self.overdue.push_back((due, call));
        }
    }

    /// Fails the calls that have timed out waiting for a connection.
    pub(super) fn end_overdue(&mut self, now: Nanos) {
        while let Some(&(due, call)) = self.overdue.front()
            && due <= now
        {
            self.overdue.pop_front();
            let waited = self.waiting.len();
            self.waiting.retain(|&(waiting, _)| waiting != call);
            if self.waiting.len() < waited || self.acks.give_up(call) {
                let error = Error::Timeout {
                    what: "a connection of the consumer",
                    millis: self.call_timeout / 1_000_000,
                };
                self.answer(call, Err(error));
            }
        }
    }

    pub(super) fn send_waiting(&mut self, _now: Nanos, wire: &mut impl Wire) {
        if self.state != ConsumerSubscribeState::Ready {
            return;
        }
        // The broker closes the consumer on a seek, so hold back later requests until the seek
        // completes.
        let seeking = |(_, request): &(Call, ClientConsumerRequest)| {
            matches!(request, ClientConsumerRequest::Seek(_))
        };
        while !self.in_flight.values().any(seeking)
            && let Some((call, request)) = self.waiting.pop_front()
        {
            // Earlier acknowledgments must reach the broker before this request.
            self.flush_acks(wire);
            let request_id = wire.request_id();
            wire.command(match request {
                ClientConsumerRequest::Acknowledge(ref ack) => ack.command(self.id, request_id),
                ClientConsumerRequest::Seek(target) => {
                    self.begin_seek(target);
                    commands::seek(self.id, request_id, target)
                }
                ClientConsumerRequest::LastMessageId | ClientConsumerRequest::HasMessage => {
                    commands::last_message_id(self.id, request_id)
                }
                ClientConsumerRequest::Unsubscribe { force } => {
                    commands::unsubscribe(self.id, request_id, force)
                }
                ClientConsumerRequest::Close => commands::close(self.id, request_id),
            });
            self.in_flight.insert(request_id, (call, request));
            self.flow(wire);
        }
        let is_leaving = |(_, request): &(Call, ClientConsumerRequest)| {
            matches!(
                request,
                ClientConsumerRequest::Seek(_) | ClientConsumerRequest::Close
            )
        };
        // The response has the cursor's position, where the reader resumes after a reconnect.
        if self.position.needs_resolving() && !self.in_flight.values().any(is_leaving) {
            let request_id = wire.request_id();
            wire.command(commands::last_message_id(self.id, request_id));
            self.position.asked(request_id);
        }
    }

    fn begin_seek(&mut self, target: StartPosition) {
        self.seeking = self.current_incarnation();
        self.joined.moved();
        self.forget_positions();
        self.position.seek(target);
    }

    /// Requests redelivery of the messages that were dropped while a failed seek was pending.
    fn seek_failed(&mut self, wire: &mut impl Wire) {
        self.position.trust_cursor();
        self.redeliver_unacknowledged(wire);
    }

    /// Discards all tracked message positions after the topic has migrated to another cluster,
    /// where the old message ids refer to different messages.
    pub(crate) fn migrated(&mut self) {
        self.joined = ReassembledMessageChunkIds::new(self.config.max_tracked_batches);
        (self.furthest, self.reserved) = (None, None);
        self.forget_positions();
        self.position.migrated();
    }

    /// Makes later SUBSCRIBEs create a missing durable subscription at the earliest message.
    pub(crate) fn recreate_at_earliest(&mut self) {
        if self.config.durable {
            self.config.start = StartPosition::Earliest;
        }
    }

    fn forget_positions(&mut self) {
        self.clear_queue();
        self.chunks.clear();
        self.oversized.entries.clear();
        self.unsettled = UnsettledMessages::default();
        self.batches.clear();
        self.nacks.clear();
        self.ack_timeouts.clear();
        self.dead_letters.detached();
        for call in self.acks.reset() {
            self.answer(call, Ok(ConsumerAnswer::Done));
        }
    }

    fn current_incarnation(&self) -> Option<u64> {
        Some(self.stats.incarnations)
    }

    /// Returns whether a seek is pending, so that messages that arrive for the consumer's current
    /// SUBSCRIBE are stale.
    pub(super) fn is_seeking(&self) -> bool {
        self.seeking.is_some() && self.seeking == self.current_incarnation()
    }

    /// Returns whether a request has failed because the broker closed the consumer before it read
    /// the request. A broker reports an unknown consumer as `MetadataError`.
    fn has_crossed_close(&self, request: &ClientConsumerRequest, error: &Error) -> bool {
        let is_unknown = self.state != ConsumerSubscribeState::Ready
            && matches!(error, Error::Broker { code, .. } if *code == ServerError::MetadataError);
        match request {
            ClientConsumerRequest::Seek(_) => is_unknown || !self.is_seeking(),
            ClientConsumerRequest::Unsubscribe { .. } => is_unknown,
            _ => false,
        }
    }

    pub(super) fn handle_call_answer(
        &mut self,
        now: Nanos,
        request_id: u64,
        result: Result<BaseCommand, Error>,
        wire: &mut impl Wire,
    ) -> bool {
        if self.position.awaits(request_id) {
            // After an error, the first message or the next SUBSCRIBE resolves the start.
            if let Ok((_, mark_delete)) = result.and_then(last_ids) {
                self.position.resolve_after(mark_delete);
            }
            return true;
        }
        let Some((call, request)) = self.in_flight.remove(&request_id) else {
            return false;
        };
        if let Err(error) = &result
            && self.has_crossed_close(&request, error)
        {
            self.seeking = None;
            self.waiting.push_front((call, request));
            self.call_waits(now, call);
            self.send_waiting(now, wire);
            return true;
        }
        let answer = match request {
            ClientConsumerRequest::Acknowledge(ref ack) => acks::outcome(&result).map(|()| {
                self.on_reserved(ack);
                ConsumerAnswer::Done
            }),
            ClientConsumerRequest::Seek(_) => {
                self.seeking = None;
                if result.is_err() {
                    self.seek_failed(wire);
                }
                result.map(|_| ConsumerAnswer::Done)
            }
            ClientConsumerRequest::LastMessageId => result
                .and_then(last_ids)
                .map(|(last, mark_delete)| ConsumerAnswer::LastMessageId { last, mark_delete }),
            ClientConsumerRequest::HasMessage => {
                result.and_then(last_ids).map(|(last, mark_delete)| {
                    let more = last.is_some_and(|last| {
                        let is_torn = !self.config.subscription_type.is_shared()
                            && !wire.completes_chunks()
                            && self.chunks.is_incomplete_at(last.into());
                        !self.queue.is_empty()
                            || (!is_torn && self.position.is_behind(&last, mark_delete.as_ref()))
                    });
                    ConsumerAnswer::HasMessage(more)
                })
            }
            ClientConsumerRequest::Unsubscribe { .. } => result.map(|_| ConsumerAnswer::Done),
            // The consumer is closed regardless of the broker's response.
            ClientConsumerRequest::Close => Ok(ConsumerAnswer::Done),
        };
        let over = match request {
            ClientConsumerRequest::Unsubscribe { .. } => answer.is_ok(),
            ClientConsumerRequest::Close => true,
            _ => false,
        };
        self.answer(call, answer);
        if over {
            self.closed();
        }
        self.send_waiting(now, wire);
        self.flow(wire);
        true
    }

    /// Requeues the in-flight requests that will get no response on the old connection, so that
    /// they are sent on the next one.
    pub(super) fn retry_calls(&mut self, why: Detached) {
        let mut in_flight: Vec<_> = std::mem::take(&mut self.in_flight).into_iter().collect();
        in_flight.sort_by_key(|(request_id, _)| *request_id);
        for (request_id, (call, request)) in in_flight.into_iter().rev() {
            match (&request, why) {
                (ClientConsumerRequest::Close, _) => {
                    self.answer(call, Ok(ConsumerAnswer::Done));
                    self.closed();
                }
                // The request itself caused the broker to close the consumer, and its response will
                // still arrive.
                (
                    ClientConsumerRequest::Seek(_) | ClientConsumerRequest::Unsubscribe { .. },
                    Detached::ClosedByBroker,
                ) => {
                    self.in_flight.insert(request_id, (call, request));
                }
                _ => self.waiting.push_front((call, request)),
            }
        }
        if why == Detached::ConnectionLost {
            self.seeking = None;
        }
        // A waiting close request needs no new connection.
        if self
            .waiting
            .iter()
            .any(|(_, request)| *request == ClientConsumerRequest::Close)
        {
            self.closed();
        }
    }

    /// Moves the consumer to the closed state, discards its queues and fails its pending calls.
    pub(super) fn closed(&mut self) {
        if self.state == ConsumerSubscribeState::Closed {
            return;
        }
        self.state = ConsumerSubscribeState::Closed;
        self.forget_deliveries();
        self.joined.clear();
        self.chunks.clear();
        self.batches.clear();
        self.dead_letters = Default::default();
        self.overdue.clear();
        let gone = || Error::Closed("the consumer");
        for call in self.acks.reset() {
            self.answer(call, Err(gone()));
        }
        let in_flight = std::mem::take(&mut self.in_flight).into_values();
        let waiting = std::mem::take(&mut self.waiting);
        for (call, request) in in_flight.chain(waiting) {
            let ended = match request {
                ClientConsumerRequest::Close => Ok(ConsumerAnswer::Done),
                _ => Err(gone()),
            };
            self.answer(call, ended);
        }
        self.events.push_back(ConsumerEvent::Closed);
    }
}

/// Extracts the last message id and the mark-delete position from a GET_LAST_MESSAGE_ID response.
/// Each is `None` if absent.
fn last_ids(command: BaseCommand) -> Result<(Option<MessageId>, Option<MessageId>), Error> {
    let Some(answer) = command.get_last_message_id_response else {
        return Err(Error::Protocol(
            "GET_LAST_MESSAGE_ID was answered with another command".to_owned(),
        ));
    };
    let last =
        Some(MessageId::from_data(&answer.last_message_id)).filter(|id| (id.entry as i64) >= 0);
    let mark_delete = answer
        .consumer_mark_delete_position
        .as_ref()
        .map(MessageId::from_data);
    Ok((last, mark_delete))
}
