//! A producer together with its connection and lifecycle state in the client's state machine.

use std::collections::VecDeque;

use super::super::event::{Event, SendsDone};
use super::super::lookup::BrokerConnectState;
use super::super::producer::ProducerStateMachine;
use super::super::{Nanos, ProducerKey, Ticket};
use crate::error::Error;

pub(super) struct ProducerWithConnectState<S> {
    pub(super) way: BrokerConnectState,
    pub(super) producer: ProducerStateMachine<S>,
    /// Whether the producer is queued for space in its connection's output buffer.
    pub(super) blocked: bool,
    /// Whether the producer is being closed. New sends are rejected.
    pub(super) closing: bool,
    /// Whether the producer will be closed once its last send completes. New sends are rejected.
    pub(super) retiring: bool,
    /// The deadline of the earliest timer set for this producer.
    pub(super) armed: Nanos,
    /// The broker's latest rejection of a send or of the producer. Cleared by the next receipt.
    pub(super) refusal: Option<Error>,
    /// If this producer writes to one segment of a scalable topic: the key of the producer of the
    /// whole topic, under which its events are reported.
    pub(super) whole: Option<ProducerKey>,
    /// If this producer writes to one segment of a scalable topic: the reason why it has stopped.
    /// Its pending messages wait to be rerouted by the producer of the whole topic.
    pub(super) outcome: Option<Error>,
}

impl<S: Ticket> ProducerWithConnectState<S> {
    pub(super) fn new(way: BrokerConnectState, producer: ProducerStateMachine<S>) -> Self {
        Self {
            way,
            producer,
            blocked: false,
            closing: false,
            retiring: false,
            armed: Nanos::MAX,
            refusal: None,
            whole: None,
            outcome: None,
        }
    }

    /// Emits events for the producer's completed sends and flushes.
    pub(super) fn report(&mut self, key: ProducerKey, events: &mut VecDeque<Event<S>>) {
        let producer = self.whole.unwrap_or(key);
        let ends = self.producer.take_ends();
        events.extend(ends.map(|done| Event::Sends(SendsDone { producer, ..done })));
        let flushed = self.producer.take_flushed();
        events.extend(flushed.map(|flush| Event::Flushed { producer, flush }));
    }
}
