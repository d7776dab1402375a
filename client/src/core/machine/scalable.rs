//! The producer of a scalable topic, which uses one ordinary producer for each active segment (an
//! internal topic for a range of key hashes).
//!
//! To preserve per-key order, a segment's producer opens only after the producers of all earlier
//! segments with overlapping hash ranges have handed back their messages without a receipt. Until
//! then, its messages are held in send order. A message keeps its memory reservation and send time
//! throughout, so it is charged to the memory limit once and has a single `send_timeout`.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use vela_proto::ServerError;

use super::super::config::refuse;
use super::super::event::{Event, SendsDone};
use super::super::layout::{MANAGED, ScalableTopicSegment, TopicSegmentLayout, bucket_hash};
use super::super::producer::{
    Refused, ScalableTopicRoutingInfo, SegmentState, UnencodedMessage, abandoned,
};
use super::super::{AccessMode, MILLIS, Nanos, ProducerConfig, ProducerKey, Ticket, WatchKey};
use super::producer_slot::ProducerWithConnectState;
use super::{ClientTimerTarget, Machine, arm};
use crate::error::{Error, Result};
use crate::message::OutgoingMessage;

/// How long to wait for a scalable topic's new layout after a segment that the current layout lists
/// as active turns out to be sealed or deleted, before retrying that segment.
const REOPEN_AFTER: Nanos = 1_000 * MILLIS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ScalableProducerStage {
    Running,
    /// The producer accepts no sends, and closes once the last send has completed.
    Retiring,
    /// The scalable topic's producer is waiting for its per-segment producers to close.
    Closing,
    Ended,
}

pub(super) struct ScalableProducer<S> {
    key: ProducerKey,
    pub(super) config: ProducerConfig,
    session: WatchKey,
    stage: ScalableProducerStage,
    /// The deadline for creating the producer. `None` once it has been created.
    open_by: Option<Nanos>,
    /// The error that ended the watch of the scalable topic's segment layout.
    pub(super) failure: Option<Error>,
    /// The scalable topic's current segment layout, which is empty until the broker has sent one.
    layout: Arc<TopicSegmentLayout>,
    /// The producer of each active segment of the scalable topic, at the segment's index in
    /// `layout.active`.
    active: Vec<Option<ProducerKey>>,
    /// Segment producers from earlier layouts of the scalable topic that are still waiting for
    /// receipts.
    draining: Vec<ProducerKey>,
    /// Messages whose segment of the scalable topic has no producer yet, in send order. Their
    /// memory is reserved, so the client's memory limit bounds them.
    held: VecDeque<UnencodedMessage<S>>,
    /// After a segment of the scalable topic has turned out to be sealed or deleted: the time
    /// before which no per-segment producer is opened, unless the layout changes.
    reopen_at: Option<Nanos>,
    /// The error with which the broker rejected the producer for an active segment of the scalable
    /// topic.
    refusal: Option<Error>,
    next_number: u64,
    /// If `initial_sequence_id` is set, the next sequence id, from one counter for all segments of
    /// the scalable topic.
    next_sequence: Option<u64>,
    /// The highest sequence id of the scalable topic's per-segment producers that have been closed.
    last_sequence_id: i64,
    /// The pending flushes, each with the send order position of the first message that it does not
    /// wait for.
    flushes: VecDeque<(u64, u64)>,
    next_flush: u64,
    armed: Nanos,
}

impl<S: Ticket> ScalableProducer<S> {
    pub(super) fn open(
        machine: &mut Machine<S>,
        now: Nanos,
        config: ProducerConfig,
    ) -> Result<ProducerKey> {
        if config.access_mode != AccessMode::Shared {
            let mode = format!("{:?}", config.access_mode);
            let reason = "this client produces to a scalable topic only with Shared access";
            return Err(refuse("access_mode", &mode, reason));
        }
        let key = ProducerKey(machine.next_key());
        let producer = Self {
            key,
            session: machine.follow_layout(now, &config.topic, Some(key))?,
            stage: ScalableProducerStage::Running,
            open_by: Some(now.saturating_add(machine.config.operation_timeout)),
            failure: None,
            layout: Arc::default(),
            active: Vec::new(),
            draining: Vec::new(),
            held: VecDeque::new(),
            reopen_at: None,
            refusal: None,
            next_number: 0,
            next_sequence: config.initial_sequence_id,
            last_sequence_id: -1,
            flushes: VecDeque::new(),
            next_flush: 0,
            armed: Nanos::MAX,
            config,
        };
        machine.scalable.insert(key, Box::new(producer));
        Ok(key)
    }

    fn keys(&self) -> impl Iterator<Item = ProducerKey> {
        self.active.iter().flatten().chain(&self.draining).copied()
    }

    fn slots<'a>(
        &self,
        machine: &'a Machine<S>,
    ) -> impl Iterator<Item = &'a ProducerWithConnectState<S>> {
        self.keys().filter_map(|key| machine.producers.get(&key))
    }

    fn producer_for(&self, route: &ScalableTopicRoutingInfo) -> Option<ProducerKey> {
        *self.active.get(self.layout.index_of(route.hash))?
    }

    fn has_all_producers(&self) -> bool {
        !self.active.is_empty() && self.active.iter().all(Option::is_some)
    }

    pub(super) fn pending(&self, machine: &Machine<S>) -> usize {
        self.slots(machine)
            .fold(self.held.len(), |sum, slot| sum + slot.producer.pending())
    }

    pub(super) fn last_sequence_id(&self, machine: &Machine<S>) -> i64 {
        let ids = self
            .slots(machine)
            .map(|slot| slot.producer.last_sequence_id);
        ids.fold(self.last_sequence_id, i64::max)
    }

    pub(super) fn last_refusal(&self, machine: &Machine<S>) -> Option<Error> {
        let own = self.refusal.clone().filter(|_| !self.is_connected(machine));
        self.slots(machine)
            .find_map(|slot| slot.refusal.clone())
            .or(own)
    }

    pub(super) fn is_connected(&self, machine: &Machine<S>) -> bool {
        self.has_all_producers() && self.slots(machine).all(|slot| slot.producer.ready)
    }

    pub(super) fn send(
        &mut self,
        machine: &mut Machine<S>,
        now: Nanos,
        mut message: OutgoingMessage,
        ticket: S,
    ) -> Result<(), Box<Refused<S>>> {
        if let Some(error) = self.send_refusal(machine, &message, &ticket) {
            return Err(Box::new(Refused {
                message,
                ticket,
                error,
            }));
        }
        if let Some(next) = &mut self.next_sequence {
            *next = message.sequence_id.get_or_insert(*next).saturating_add(1);
        }
        let route = ScalableTopicRoutingInfo {
            number: self.next_number,
            hash: self.layout.hash_of(&message, self.next_number),
            bucket_hash: bucket_hash(&message),
            ..ScalableTopicRoutingInfo::default()
        };
        self.next_number += 1;
        let queued = UnencodedMessage {
            message: Box::new(message),
            ticket,
            at: now,
            route,
        };
        if let Some(key) = self.place(machine, queued) {
            machine.after_producer(key);
        }
        Ok(())
    }

    fn send_refusal(
        &self,
        machine: &Machine<S>,
        message: &OutgoingMessage,
        ticket: &S,
    ) -> Option<Error> {
        let limit = self.config.max_pending_messages;
        if self.stage != ScalableProducerStage::Running {
            Some(Error::Closed("the producer"))
        } else if ticket.transaction().is_some() {
            Some(no_transactions(&self.config.topic))
        } else if limit > 0 && self.pending(machine) >= limit {
            Some(Error::ProducerQueueIsFull { pending: limit })
        } else {
            self.slots(machine).next()?.producer.refusal(message)
        }
    }

    /// Passes a message to the producer for its segment of the scalable topic, and returns that
    /// producer's key. If the segment has no producer yet, queues the message.
    fn place(
        &mut self,
        machine: &mut Machine<S>,
        queued: UnencodedMessage<S>,
    ) -> Option<ProducerKey> {
        let key = self.producer_for(&queued.route);
        match key.and_then(|key| machine.producers.get_mut(&key)) {
            Some(slot) => slot.producer.push_routed(queued),
            None => self.held.push_back(queued),
        }
        key
    }

    fn seal_batches(&self, machine: &mut Machine<S>) {
        for key in self.keys() {
            if let Some(slot) = machine.producers.get_mut(&key) {
                slot.producer.seal();
            }
            machine.after_producer(key);
        }
    }

    pub(super) fn flush(&mut self, machine: &mut Machine<S>) -> u64 {
        self.seal_batches(machine);
        let flush = self.next_flush;
        self.next_flush += 1;
        self.flushes.push_back((flush, self.next_number));
        flush
    }

    pub(super) fn sweep(&mut self, machine: &mut Machine<S>) {
        if self.held.iter().any(|it| it.ticket.abandoned()) {
            let (gone, kept): (VecDeque<_>, _) =
                self.held.drain(..).partition(|it| it.ticket.abandoned());
            self.held = kept;
            fail_sends(machine, self.key, gone, abandoned());
        }
        for key in self.keys() {
            machine.sweep(Some(key));
        }
    }

    /// Switches to a new segment layout of the scalable topic.
    pub(super) fn follow(
        &mut self,
        machine: &mut Machine<S>,
        now: Nanos,
        layout: Arc<TopicSegmentLayout>,
    ) {
        if layout.active == self.layout.active {
            return;
        }
        let indexes: FxHashMap<u64, usize> =
            layout.active.iter().map(|it| it.id).zip(0..).collect();
        let former = std::mem::replace(&mut self.active, vec![None; layout.active.len()]);
        for key in former.into_iter().flatten() {
            let slot = machine.producers.get_mut(&key);
            let Some(state) = slot.and_then(|slot| slot.producer.segment.as_mut()) else {
                continue;
            };
            let index = indexes.get(&state.segment.id).copied();
            let index = index.filter(|&index| layout.active.get(index) == Some(&state.segment));
            match index.and_then(|index| self.active.get_mut(index)) {
                Some(place) => *place = Some(key),
                None => {
                    state.is_draining = true;
                    self.draining.push(key);
                }
            }
        }
        (self.layout, self.reopen_at, self.refusal) = (layout, None, None);
        self.seal_batches(machine);
        self.review(machine, now);
    }

    pub(super) fn handle_timeout(&mut self, machine: &mut Machine<S>, now: Nanos, at: Nanos) {
        if self.armed == at {
            self.armed = Nanos::MAX;
        }
        if self.stage < ScalableProducerStage::Closing {
            self.review(machine, now);
        }
    }

    /// Performs a scalable topic producer's due work: takes back the messages of stopped
    /// per-segment producers, fails timed-out sends and opens missing per-segment producers.
    fn review(&mut self, machine: &mut Machine<S>, now: Nanos) {
        if let Some(error) = self
            .failure
            .take()
            .or_else(|| self.take_back(machine, now).err())
        {
            return self.fail(machine, now, error);
        }
        let limit = self.config.send_timeout;
        let late = self
            .held
            .partition_point(|it| limit > 0 && it.at.saturating_add(limit) <= now);
        fail_sends(
            machine,
            self.key,
            self.held.drain(..late),
            timeout("a send", limit),
        );
        if self.stage == ScalableProducerStage::Retiring && self.pending(machine) == 0 {
            return self.close(machine, now);
        }
        if self.reopen_at.take_if(|at| *at <= now).is_some() {
            machine.refresh_layout(now, self.session);
        }
        if self.reopen_at.is_none() && self.open_segments(machine, now) {
            for queued in std::mem::take(&mut self.held) {
                self.place(machine, queued);
            }
            self.seal_batches(machine);
        }
        if self.open_by.is_some_and(|at| at <= now) {
            let late = timeout("opening", machine.config.operation_timeout);
            let error = self.last_refusal(machine).unwrap_or(late);
            self.fail(machine, now, error);
        }
    }

    /// Closes the producers for the scalable topic's sealed or deleted segments, and queues their
    /// pending messages for rerouting.
    ///
    /// # Errors
    /// If a segment's producer has failed for a reason that a new layout cannot fix.
    fn take_back(&mut self, machine: &mut Machine<S>, now: Nanos) -> Result<()> {
        let held = self.held.len();
        for key in Vec::from_iter(self.keys()) {
            let Some(slot) = machine.producers.get_mut(&key) else {
                continue;
            };
            let outcome = match slot.outcome.clone() {
                None => continue,
                Some(
                    it @ (Error::TopicTerminated
                    | Error::Broker {
                        code: ServerError::TopicNotFound,
                        ..
                    }),
                ) => it,
                Some(error) => return Err(error),
            };
            self.last_sequence_id = self.last_sequence_id.max(slot.producer.last_sequence_id);
            slot.producer.take_back(&mut self.held);
            machine.close_producer(now, key);
            self.draining.retain(|it| *it != key);
            if let Some(place) = self.active.iter_mut().find(|it| **it == Some(key)) {
                *place = None;
                self.refusal = Some(outcome);
                self.reopen_at
                    .get_or_insert(now.saturating_add(REOPEN_AFTER));
            }
        }
        if self.held.len() > held {
            self.held
                .make_contiguous()
                .sort_unstable_by_key(|it| it.route.number);
        }
        Ok(())
    }

    /// Opens producers for the scalable topic's active segments that have none. A segment is
    /// skipped while an earlier segment with an overlapping hash range still waits for receipts.
    /// Returns whether any producer was opened.
    fn open_segments(&mut self, machine: &mut Machine<S>, now: Nanos) -> bool {
        let mut has_opened = false;
        for (segment, place) in self.layout.active.iter().zip(&mut self.active) {
            let waits = place.is_some()
                || (self.draining.iter())
                    .filter_map(|key| machine.producers.get(key)?.producer.segment.as_ref())
                    .any(|it| it.segment.overlaps(segment));
            if waits {
                continue;
            }
            let key = machine.add_producer(now, config_for(segment, &self.config), |slot| {
                slot.whole = Some(self.key);
                slot.producer.segment = Some(SegmentState::new(segment.clone()));
                // Once the scalable topic's producer is open, opening the producer for a new
                // segment counts as a reconnect and is retried indefinitely.
                slot.way.established = self.open_by.is_none();
            });
            (*place, has_opened) = (Some(key), true);
        }
        has_opened
    }

    pub(super) fn retire(&mut self, machine: &mut Machine<S>) {
        self.stage = self.stage.max(ScalableProducerStage::Retiring);
        self.seal_batches(machine);
    }

    pub(super) fn close(&mut self, machine: &mut Machine<S>, now: Nanos) {
        self.shut(machine, now, &Error::Closed("the producer"));
        self.stage = ScalableProducerStage::Closing;
    }

    pub(super) fn fail(&mut self, machine: &mut Machine<S>, now: Nanos, error: Error) {
        self.shut(machine, now, &error);
        let producer = self.key;
        machine.events.push_back(match self.stage {
            ScalableProducerStage::Running => Event::ProducerFailed { producer, error },
            _ => Event::ProducerClosed { producer },
        });
        self.stage = ScalableProducerStage::Ended;
    }

    /// Fails all sends, completes all flushes, stops watching the scalable topic's layout and
    /// closes its per-segment producers.
    fn shut(&mut self, machine: &mut Machine<S>, now: Nanos, error: &Error) {
        machine.close_layout(self.session);
        for key in self.keys() {
            if let Some(slot) = machine.producers.get_mut(&key) {
                slot.producer.fail_all(error);
            }
            machine.close_producer(now, key);
        }
        fail_sends(machine, self.key, self.held.drain(..), error.clone());
        self.settle_flushes(machine);
        (self.open_by, self.reopen_at) = (None, None);
    }

    /// Emits the producer's pending events and sets its timer. Returns `false` if the producer has
    /// closed or failed.
    pub(super) fn settle(&mut self, machine: &mut Machine<S>) -> bool {
        self.settle_opening(machine);
        self.settle_flushes(machine);
        let limit = self.config.send_timeout;
        let due = match self.stage {
            ScalableProducerStage::Ended => return false,
            ScalableProducerStage::Closing if self.slots(machine).next().is_none() => {
                machine
                    .events
                    .push_back(Event::ProducerClosed { producer: self.key });
                return false;
            }
            ScalableProducerStage::Retiring if self.pending(machine) == 0 => Some(0),
            _ => self
                .held
                .front()
                .filter(|_| limit > 0)
                .map(|it| it.at.saturating_add(limit)),
        };
        let due = [due, self.open_by, self.reopen_at]
            .into_iter()
            .flatten()
            .min();
        arm(
            &mut machine.timers,
            &mut self.armed,
            due,
            ClientTimerTarget::Scalable(self.key),
        );
        true
    }

    fn settle_opening(&mut self, machine: &mut Machine<S>) {
        let is_open = self.open_by.is_some()
            && self.has_all_producers()
            && self.slots(machine).all(|slot| slot.producer.opened_once);
        if !is_open {
            return;
        }
        self.open_by = None;
        let event = self
            .slots(machine)
            .next()
            .map(|first| Event::ProducerOpened {
                producer: self.key,
                name: self
                    .config
                    .name
                    .as_ref()
                    .unwrap_or(&first.producer.name)
                    .clone(),
                last_sequence_id: self.last_sequence_id(machine),
                schema_version: first.producer.schema_version.clone(),
            });
        machine.events.extend(event);
    }

    fn settle_flushes(&mut self, machine: &mut Machine<S>) {
        if self.flushes.is_empty() {
            return;
        }
        let numbers = self
            .slots(machine)
            .filter_map(|slot| slot.producer.oldest_number());
        let oldest = numbers
            .chain(self.held.front().map(|it| it.route.number))
            .min();
        while let Some(&(flush, end)) = self.flushes.front()
            && oldest.is_none_or(|oldest| oldest >= end)
        {
            self.flushes.pop_front();
            machine.events.push_back(Event::Flushed {
                producer: self.key,
                flush,
            });
        }
    }
}

fn config_for(segment: &ScalableTopicSegment, whole: &ProducerConfig) -> ProducerConfig {
    let mut config = ProducerConfig {
        topic: segment.topic.clone(),
        name: whole.name.as_ref().map(|name| segment.client_name(name)),
        max_pending_messages: 0,
        admitted_upstream: true,
        initial_sequence_id: None,
        ..whole.clone()
    };
    if segment.is_legacy {
        config.properties.push((MANAGED.0.into(), MANAGED.1.into()));
    }
    config
}

fn fail_sends<S>(
    machine: &mut Machine<S>,
    producer: ProducerKey,
    messages: impl IntoIterator<Item = UnencodedMessage<S>>,
    error: Error,
) {
    let sends: Vec<S> = messages.into_iter().map(|it| it.ticket).collect();
    if !sends.is_empty() {
        machine.events.push_back(Event::Sends(SendsDone {
            producer,
            result: Err(error),
            sends,
        }));
    }
}

fn timeout(what: &'static str, limit: Nanos) -> Error {
    let millis = limit / MILLIS;
    Error::Timeout { what, millis }
}

/// Returns the error for a transactional send to a scalable topic. Such a message could be rerouted
/// to a segment that is not part of the transaction.
pub(crate) fn no_transactions(topic: &str) -> Error {
    Error::Transaction(format!(
        "{topic} is a scalable topic, to which this client sends only outside of transactions"
    ))
}
