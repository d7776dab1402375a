//! What the machine keeps about a producer.

use std::collections::VecDeque;

use super::super::event::{Event, SendsDone};
use super::super::lookup::Way;
use super::super::producer::Producer;
use super::super::{Nanos, ProducerKey, Ticket};
use crate::error::Error;

pub(super) struct ProducerSlot<S> {
    pub(super) way: Way,
    pub(super) producer: Producer<S>,
    /// It stands in its connection's list of those who have more.
    pub(super) blocked: bool,
    /// It is being closed; no send is taken.
    pub(super) closing: bool,
    /// It will be closed once its last send has its end; no send is taken.
    pub(super) retiring: bool,
    /// The earliest timer that is set.
    pub(super) armed: Nanos,
    /// The broker's last refusal of a send or of the producer, until a receipt shows that it stores messages again.
    pub(super) refusal: Option<Error>,
    /// Of a segment: the producer of its scalable topic, which is the only one that events name.
    pub(super) whole: Option<ProducerKey>,
    /// Of a segment: why it will store no more. Its messages wait for `whole` to take them back.
    pub(super) outcome: Option<Error>,
}

impl<S: Ticket> ProducerSlot<S> {
    pub(super) fn new(way: Way, producer: Producer<S>) -> Self {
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

    /// Passes on the ends of sends and flushes.
    pub(super) fn report(&mut self, key: ProducerKey, events: &mut VecDeque<Event<S>>) {
        let producer = self.whole.unwrap_or(key);
        let ends = self.producer.take_ends();
        events.extend(ends.map(|done| Event::Sends(SendsDone { producer, ..done })));
        let flushed = self.producer.take_flushed();
        events.extend(flushed.map(|flush| Event::Flushed { producer, flush }));
    }
}
