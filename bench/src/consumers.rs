//! The consumers of one executor thread, which verify and acknowledge every delivery and replenish
//! their permits.

mod consumer;

use std::sync::Arc;

use bytes::BytesMut;
use serde::Serialize;
use vela_codec::batch::BatchReader;
use vela_codec::entry::Entry;
use vela_codec::{decode_command, encode};
use vela_proto::MessageIdData;
use vela_proto::base_command::Type;

use self::consumer::{LoadGenConsumer, end, flow, new_ack};
use crate::connection::describe;
use crate::credentials;
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::links::LoadGenConnectionSet;
use crate::measure::RunLatencyRecorder;
use crate::message::{BenchPayloadHeader, ParsedBenchPayload};
use crate::scenario::Settings;
use crate::setup::{ConnectedLoadGenClients, LoadGenConsumerSpec};
use crate::verify::{
    DeliveryOrderStatus, DeliverySequenceTracker, DeliveryViolation, DeliveryViolationKind,
    VerificationResults,
};
use crate::wire::{ParsedMessageCommand, RawFrame};

/// Maximum time for which acknowledgments are grouped before being sent, in nanoseconds.
const ACK_EVERY: u64 = 100_000_000;
/// Interval between checks for due acknowledgments and permits, in nanoseconds.
const TICK_EVERY: u64 = 10_000_000;

/// One subscription of one topic.
#[derive(Debug)]
struct SubscriptionVerificationState {
    book: DeliverySequenceTracker,
    topic: u32,
    subscription: u32,
    slow: bool,
}

/// Message counts, summed over all consumers of an executor thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct DeliveredMessageCounts {
    /// Number of distinct messages of this benchmark run that were delivered.
    pub(crate) received: u64,
    /// Number of messages delivered to subscriptions other than those that the benchmark
    /// deliberately slows down. `payload_bytes` is their total payload size.
    pub(crate) timely: u64,
    pub(crate) payload_bytes: u64,
}

/// Settings shared by all consumers of a benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct LoadGenConsumerSettings {
    /// If set, only messages that carry this benchmark run's id are counted.
    pub(crate) run: Option<u32>,
    pub(crate) ordered: bool,
    pub(crate) queue: u64,
    pub(crate) ack_group: usize,
    pub(crate) topics: Arc<[String]>,
    pub(crate) subscriptions: Arc<[String]>,
    /// Index of the first deliberately slow subscription. Slow subscriptions consume `slow_rate`
    /// messages per second.
    pub(crate) slow_from: u32,
    pub(crate) slow_rate: u64,
}

impl LoadGenConsumerSettings {
    pub(crate) fn new(
        settings: &Settings,
        plan: &ConnectedLoadGenClients,
        run: Option<u32>,
    ) -> Self {
        Self {
            run,
            ordered: settings.ordered(),
            queue: settings.receiver_queue.into(),
            ack_group: settings.ack_group as usize,
            topics: Arc::clone(&plan.topics),
            subscriptions: Arc::clone(&plan.subscriptions),
            slow_from: settings.subscriptions - settings.slow_subscriptions,
            slow_rate: settings.slow_rate.into(),
        }
    }
}

/// All consumers of one executor thread of the load generator. A consumer's id is its index in
/// `consumers`.
pub(crate) struct LoadGenConsumerSet {
    consumers: Vec<LoadGenConsumer>,
    subscribed: Vec<SubscriptionVerificationState>,
    conduct: LoadGenConsumerSettings,
    pub(crate) counts: DeliveredMessageCounts,
    /// Latencies from a message's send time (or scheduled send time) to its delivery.
    pub(crate) latencies: RunLatencyRecorder,
    pub(crate) verification: VerificationResults,
    began: u64,
    next_tick: u64,
}

impl LoadGenConsumerSet {
    pub(crate) fn new(
        parts: &[LoadGenConsumerSpec],
        conduct: LoadGenConsumerSettings,
    ) -> Result<Self> {
        let mut subscribed: Vec<SubscriptionVerificationState> = Vec::new();
        let mut known = rustc_hash::FxHashMap::default();
        let mut consumers = Vec::with_capacity(parts.len());
        for (part, id) in parts.iter().zip(0..) {
            let slow = part.subscription >= conduct.slow_from;
            let book = *known
                .entry((part.topic, part.subscription))
                .or_insert_with(|| {
                    subscribed.push(SubscriptionVerificationState {
                        book: DeliverySequenceTracker::new(conduct.run.is_none()),
                        topic: part.topic,
                        subscription: part.subscription,
                        slow,
                    });
                    subscribed.len() - 1
                });
            consumers.push(LoadGenConsumer {
                link: part.link,
                book,
                owed: 0,
                slow: if slow { conduct.slow_rate.max(1) } else { 0 },
                given: 0,
                ack: new_ack(id),
                acked_at: 0,
                closing: false,
                closed: false,
            });
        }
        Ok(Self {
            consumers,
            subscribed,
            conduct,
            counts: DeliveredMessageCounts::default(),
            latencies: RunLatencyRecorder::new()?,
            verification: VerificationResults::default(),
            began: 0,
            next_tick: 0,
        })
    }

    /// Sends each consumer's initial FLOW permits.
    pub(crate) fn begin(&mut self, links: &mut LoadGenConnectionSet, now: u64) {
        self.began = now;
        for (id, consumer) in self.consumers.iter_mut().enumerate() {
            if let Some(out) = links.output(consumer.link) {
                let permits = match consumer.slow {
                    0 => self.conduct.queue,
                    slow => self.conduct.queue.min(slow),
                };
                consumer.given = permits;
                consumer.owed = self.conduct.queue - permits;
                flow(id as u64, permits, out);
            }
        }
    }

    /// Removes the rate limit of the deliberately slow consumers, so that they drain their backlog.
    pub(crate) fn catch_up(&mut self) {
        for consumer in &mut self.consumers {
            consumer.slow = 0;
        }
        self.next_tick = 0;
    }

    /// Handles a frame received on a consumer's connection.
    ///
    /// # Errors
    /// If the broker reports an error, or the frame is malformed or unexpected.
    pub(crate) fn handle(
        &mut self,
        frame: RawFrame<'_>,
        out: &mut BytesMut,
        now: u64,
    ) -> Result<()> {
        if let Some(delivery) = ParsedMessageCommand::parse(frame.command) {
            return self.deliver(&delivery, frame.rest, out, now);
        }
        let command = decode_command(frame.command)
            .context(|| "a consumer's connection carries a damaged command".into())?;
        match command.r#type() {
            Type::Ping => encode::pong(out),
            Type::AuthChallenge => credentials::answer(command, out)?,
            Type::Pong | Type::ActiveConsumerChange => {}
            Type::Success => {
                let request = command.success.map_or(0, |success| success.request_id);
                if let Some(consumer) = self.consumers.get_mut(request as usize) {
                    consumer.closed = true;
                }
            }
            _ => return fail(format!("a consumer got {}", describe(&command))),
        }
        Ok(())
    }

    /// Sends the grouped acknowledgments that are due, and the permits that the rate limit of
    /// deliberately slow consumers now allows.
    pub(crate) fn tick(&mut self, links: &mut LoadGenConnectionSet, now: u64) {
        if now < self.next_tick {
            return;
        }
        self.next_tick = now + TICK_EVERY;
        let elapsed = now.saturating_sub(self.began);
        for (id, consumer) in self.consumers.iter_mut().enumerate() {
            if consumer.acks() > 0
                && now >= consumer.acked_at + ACK_EVERY
                && let Some(out) = links.output(consumer.link)
            {
                consumer.send_ack(out, now);
            }
            let due = consumer.permits_due(self.conduct.queue, elapsed);
            if due > 0
                && let Some(out) = links.output(consumer.link)
            {
                consumer.give(id as u64, due, out);
            }
        }
    }

    /// Sends the remaining acknowledgments and closes the consumers in two steps. The first call
    /// closes all but the last consumer of each subscription. Once these are closed, another call
    /// closes the last consumers, which also delete their subscriptions if `unsubscribe` is set.
    /// Returns `true` once both steps have been sent.
    pub(crate) fn close(&mut self, links: &mut LoadGenConnectionSet, unsubscribe: bool) -> bool {
        let mut last = vec![None; self.subscribed.len()];
        for (id, consumer) in self.consumers.iter().enumerate() {
            if let Some(last) = last.get_mut(consumer.book) {
                *last = Some(id);
            }
        }
        let is_last = |id: usize, book: usize| last.get(book).is_some_and(|last| *last == Some(id));
        let others_closed = self
            .consumers
            .iter()
            .enumerate()
            .all(|(id, consumer)| consumer.closed || is_last(id, consumer.book));
        for (id, consumer) in self.consumers.iter_mut().enumerate() {
            let last = is_last(id, consumer.book);
            if consumer.closing || (last && !others_closed) {
                continue;
            }
            let Some(out) = links.output(consumer.link) else {
                continue;
            };
            consumer.closing = true;
            consumer.send_ack(out, 0);
            end(id as u64, last && unsubscribe, out);
        }
        others_closed
    }

    /// Returns whether the broker has confirmed the close of every consumer.
    pub(crate) fn closed(&self) -> bool {
        self.consumers.iter().all(|consumer| consumer.closed)
    }

    /// Returns the number of messages missing between the first and the last received message of
    /// each simulated device (message key). Without knowing what was published, these gaps are the
    /// only detectable losses.
    pub(crate) fn missing_inside(&self) -> u64 {
        self.subscribed
            .iter()
            .map(|each| each.book.missing_inside())
            .sum()
    }

    /// Counts as lost every message that the broker confirmed to its producer but did not deliver
    /// to a subscription of the topic.
    pub(crate) fn count_lost(&mut self, devices: impl Iterator<Item = (u32, u64, u32)> + Clone) {
        let Some(run) = self.conduct.run else {
            let missing = self.missing_inside();
            if missing > 0 {
                self.verification.lost += missing;
                let offence = self.offence(
                    DeliveryViolationKind::Lost,
                    0,
                    None,
                    None,
                    "between others of their devices",
                );
                self.verification.name(|| offence);
            }
            return;
        };
        for book in 0..self.subscribed.len() {
            for (device, settled, topic) in devices.clone() {
                let Some(subscribed) = self.subscribed.get(book) else {
                    continue;
                };
                if subscribed.topic != topic {
                    continue;
                }
                let (missing, first) = subscribed.book.missing((run, device), settled);
                if missing > 0 {
                    self.verification.lost += missing;
                    let why = format!("{missing} of {settled} missing");
                    let offence = self.offence(
                        DeliveryViolationKind::Lost,
                        book,
                        Some((device, first)),
                        None,
                        &why,
                    );
                    self.verification.name(|| offence);
                }
            }
        }
    }

    fn deliver(
        &mut self,
        delivery: &ParsedMessageCommand,
        entry: &[u8],
        out: &mut BytesMut,
        now: u64,
    ) -> Result<()> {
        let id = delivery.consumer_id;
        let Some(book) = self
            .consumers
            .get(id as usize)
            .map(|consumer| consumer.book)
        else {
            return fail(format!(
                "message {}:{} is for the unknown consumer {id}",
                delivery.ledger, delivery.entry
            ));
        };
        let messages = self.entry(book, delivery, entry, now);
        let queue = self.conduct.queue;
        let elapsed = now.saturating_sub(self.began);
        let Some(consumer) = self.consumers.get_mut(id as usize) else {
            return Ok(());
        };
        consumer.owed += delivery.permits.unwrap_or(messages);
        let due = consumer.permits_due(queue, elapsed);
        if due > 0 {
            consumer.give(id, due, out);
        }
        if let Some(ack) = &mut consumer.ack.ack {
            if ack.message_id.is_empty() {
                consumer.acked_at = now;
            }
            ack.message_id.push(MessageIdData {
                ledger_id: delivery.ledger,
                entry_id: delivery.entry,
                ..MessageIdData::default()
            });
        }
        if consumer.acks() >= self.conduct.ack_group {
            consumer.send_ack(out, now);
        }
        Ok(())
    }

    /// Verifies an entry and returns the number of messages in it.
    fn entry(
        &mut self,
        book: usize,
        delivery: &ParsedMessageCommand,
        bytes: &[u8],
        now: u64,
    ) -> u64 {
        let altered =
            |what: String| format!("message {}:{}: {what}", delivery.ledger, delivery.entry);
        let entry = match Entry::parse(bytes) {
            Ok(entry) => entry,
            Err(error) => {
                self.corrupt(book, None, &altered(error.to_string()));
                return 1;
            }
        };
        if let Err(error) = entry.verify_checksum() {
            // The payload header may still be intact and identify the simulated device (message
            // key) that sent the message.
            let header = match ParsedBenchPayload::read(entry.payload) {
                ParsedBenchPayload::Whole(header) | ParsedBenchPayload::Altered(header) => {
                    Some(header)
                }
                ParsedBenchPayload::Short => None,
            };
            self.corrupt(book, header, &altered(error.to_string()));
            return 1;
        }
        let Some(metadata) = entry.metadata_view() else {
            self.corrupt(book, None, &altered("its metadata is unreadable".into()));
            return 1;
        };
        let redelivered = delivery.redelivery_count > 0;
        let Some(count) = metadata.num_messages_in_batch else {
            self.message(
                book,
                metadata.sequence_id,
                entry.payload,
                redelivered,
                now,
                delivery,
            );
            return 1;
        };
        let mut messages = 0;
        for message in BatchReader::new(entry.payload, count) {
            let sequence = metadata.sequence_id + messages;
            messages += 1;
            match message {
                Ok(message) => {
                    self.message(book, sequence, message.payload, redelivered, now, delivery);
                }
                Err(error) => self.corrupt(book, None, &altered(error.to_string())),
            }
        }
        messages.max(1)
    }

    /// Verifies that a message belongs to this benchmark run, is intact, and is the next in the
    /// sequence of its simulated device (message key).
    fn message(
        &mut self,
        book: usize,
        sequence: u64,
        payload: &[u8],
        redelivered: bool,
        now: u64,
        delivery: &ParsedMessageCommand,
    ) {
        let header = match ParsedBenchPayload::read(payload) {
            ParsedBenchPayload::Whole(header) if header.sequence == sequence => header,
            ParsedBenchPayload::Whole(header) => {
                let what = format!(
                    "the metadata has sequence id {sequence}, the payload {}",
                    header.sequence
                );
                return self.corrupt(book, Some(header), &what);
            }
            ParsedBenchPayload::Altered(header) => {
                let what = format!(
                    "message {}:{}: the payload's checksum is wrong",
                    delivery.ledger, delivery.entry
                );
                return self.corrupt(book, Some(header), &what);
            }
            ParsedBenchPayload::Short => {
                let what = format!(
                    "message {}:{}: {} bytes",
                    delivery.ledger,
                    delivery.entry,
                    payload.len()
                );
                return self.corrupt(book, None, &what);
            }
        };
        if self.conduct.run.is_some_and(|run| run != header.run) {
            self.verification.foreign += 1;
            return;
        }
        self.verification.checked += 1;
        self.verification.redelivered += u64::from(redelivered);
        let Some(subscribed) = self.subscribed.get_mut(book) else {
            return;
        };
        let slow = subscribed.slow;
        let seen = subscribed
            .book
            .enter((header.run, header.device), header.device_sequence);
        self.check_order(book, &header, &seen, redelivered, delivery);
        if matches!(seen, DeliveryOrderStatus::Again(_)) {
            return;
        }
        self.counts.received += 1;
        if slow {
            return;
        }
        self.counts.timely += 1;
        self.counts.payload_bytes += payload.len() as u64;
        self.latencies.record(header.time, now, 1);
    }

    /// Records a violation if a message is out of order, a duplicate or a redelivery.
    fn check_order(
        &mut self,
        book: usize,
        header: &BenchPayloadHeader,
        seen: &DeliveryOrderStatus,
        redelivered: bool,
        delivery: &ParsedMessageCommand,
    ) {
        let offence = match *seen {
            DeliveryOrderStatus::Next => None,
            // A gap in the sequence. Whether the skipped messages are lost or only late is decided
            // later.
            DeliveryOrderStatus::Ahead(_) => None,
            DeliveryOrderStatus::Late(expected) if self.conduct.ordered => {
                Some((DeliveryViolationKind::OutOfOrder, expected))
            }
            DeliveryOrderStatus::Late(_) => None,
            DeliveryOrderStatus::Again(expected) if redelivered => {
                Some((DeliveryViolationKind::Redelivered, expected))
            }
            DeliveryOrderStatus::Again(expected) => {
                Some((DeliveryViolationKind::Duplicate, expected))
            }
        };
        if let Some((kind, expected)) = offence {
            match kind {
                DeliveryViolationKind::OutOfOrder => self.verification.out_of_order += 1,
                DeliveryViolationKind::Duplicate => self.verification.duplicates += 1,
                _ => {}
            }
            let device = Some((header.device, Some(header.device_sequence)));
            let offence = self.offence(kind, book, device, Some(expected), &position(delivery));
            self.verification.name(|| offence);
        } else if redelivered {
            let device = Some((header.device, Some(header.device_sequence)));
            let offence = self.offence(
                DeliveryViolationKind::Redelivered,
                book,
                device,
                None,
                &position(delivery),
            );
            self.verification.name(|| offence);
        }
    }

    /// Counts a corrupt message. If its payload header has the next expected sequence number, the
    /// message counts as delivered, so that it is not also reported as lost.
    fn corrupt(&mut self, book: usize, header: Option<BenchPayloadHeader>, what: &str) {
        self.verification.checked += 1;
        self.verification.corrupt += 1;
        let believable = header.filter(|header| {
            self.conduct.run.is_none_or(|run| run == header.run)
                && self.subscribed.get(book).is_some_and(|each| {
                    each.book
                        .is_next((header.run, header.device), header.device_sequence)
                })
        });
        if let (Some(header), Some(subscribed)) = (believable, self.subscribed.get_mut(book)) {
            subscribed
                .book
                .enter((header.run, header.device), header.device_sequence);
            self.counts.received += 1;
        }
        let device = believable.map(|header| (header.device, Some(header.device_sequence)));
        let offence = self.offence(DeliveryViolationKind::Corrupt, book, device, None, what);
        self.verification.name(|| offence);
    }

    fn offence(
        &self,
        kind: DeliveryViolationKind,
        book: usize,
        device: Option<(u32, Option<u64>)>,
        expected: Option<u64>,
        detail: &str,
    ) -> DeliveryViolation {
        let (topic, subscription) = match self.subscribed.get(book) {
            Some(each) => (each.topic as usize, each.subscription as usize),
            None => (usize::MAX, usize::MAX),
        };
        DeliveryViolation {
            kind,
            topic: self.conduct.topics.get(topic).cloned().unwrap_or_default(),
            subscription: self.conduct.subscriptions.get(subscription).cloned(),
            device: device.map(|(device, _)| device),
            sequence: device.and_then(|(_, sequence)| sequence),
            expected,
            detail: detail.to_owned(),
        }
    }
}

fn position(delivery: &ParsedMessageCommand) -> String {
    format!("message {}:{}", delivery.ledger, delivery.entry)
}

#[cfg(test)]
mod tests;
