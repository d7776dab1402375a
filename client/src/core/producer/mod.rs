//! The state machine of one producer, which keeps its messages in order until their receipts
//! arrive.
//!
//! A message passes through three stages: an open batch, a sealed (complete) but not yet encoded
//! entry in the queue, and an encoded entry at the front of the same queue, which has been passed
//! to the connection and waits for its receipt. Sequence ids are assigned during encoding, so until
//! then a message whose sender no longer waits for it can be skipped without leaving a gap. An
//! encoded entry never changes, and is resent byte for byte after a reconnect.

pub(crate) mod batch;
mod encode;
pub(crate) mod fields;
mod segment;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use vela_proto as proto;
use vela_proto::ServerError;

use super::config::ProducerConfig;
use super::connection::ClientOutputQueue;
use super::event::{Receipt, SendsDone};
use super::{MILLIS, Nanos, ProducerKey, Ticket};
use crate::error::{Error, Result};
use crate::message::OutgoingMessage;
use batch::OpenProducerBatches;
pub(crate) use batch::UnencodedMessage;
use encode::EncodedSendFrame;
pub(crate) use segment::{ScalableTopicRoutingInfo, SegmentState};
pub use settings::{AccessMode, Batching};

/// A send that the producer has rejected, with everything that the caller passed in.
#[derive(Debug)]
pub struct Refused<S> {
    /// The message that was rejected.
    pub message: OutgoingMessage,
    /// The caller's value ([`Ticket`]) that was attached to the send.
    pub ticket: S,
    /// The reason for the rejection.
    pub error: Error,
}

/// The action that the state machine must take after a SEND_RECEIPT or SEND_ERROR.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SendResponseAction {
    Fine,
    /// Client and broker disagree about the pending sends. Close the connection, so that both start
    /// again.
    CloseConnection(String),
    /// Close and reopen the producer, then resend all entries without a receipt.
    Reopen(Error),
    /// The producer has failed permanently.
    Terminal(Error),
}

/// A pending entry in the producer's queue: either a closed batch that is not yet encoded, or an
/// encoded SEND frame.
struct PendingSendEntry<S> {
    serial: u64,
    /// The time at which the application sent the entry's first message.
    created: Nanos,
    /// For a scalable topic, a lower bound of the send order position ([`ScalableTopicRoutingInfo::number`]) of
    /// all messages in this and later entries.
    first_number: u64,
    body: PendingEntryBody<S>,
}

enum PendingEntryBody<S> {
    /// Messages that have not been encoded or written yet.
    Sealed(Vec<UnencodedMessage<S>>),
    /// An encoded SEND frame.
    Encoded(EncodedSendFrame<S>),
}

impl<S> PendingSendEntry<S> {
    fn into_sends(self) -> Vec<S> {
        match self.body {
            PendingEntryBody::Sealed(messages) => {
                messages.into_iter().map(|queued| queued.ticket).collect()
            }
            PendingEntryBody::Encoded(encoded) => encoded.sends,
        }
    }

    fn encoded(&self) -> Option<&EncodedSendFrame<S>> {
        match &self.body {
            PendingEntryBody::Encoded(encoded) => Some(encoded),
            PendingEntryBody::Sealed(_) => None,
        }
    }
}

pub(crate) struct ProducerStateMachine<S> {
    key: ProducerKey,
    pub(crate) config: ProducerConfig,
    /// The producer name, as confirmed or assigned by the broker.
    pub(crate) name: String,
    pub(crate) name_from_broker: bool,
    pub(crate) epoch: u64,
    pub(crate) topic_epoch: Option<u64>,
    pub(crate) schema_version: Bytes,
    pub(crate) last_sequence_id: i64,
    pub(crate) opened_once: bool,
    /// Whether the producer is open on a connection and may send.
    pub(crate) ready: bool,
    max_message_size: usize,
    next_sequence: u64,
    batches: OpenProducerBatches<S>,
    ops: VecDeque<PendingSendEntry<S>>,
    /// Number of entries at the front of the pending queue (`ops`) that have been passed to the
    /// connection.
    given: usize,
    next_serial: u64,
    /// Number of messages that have neither succeeded nor failed.
    pending: usize,
    /// The pending flushes, each with the serial number of the last entry that it waits for.
    flushes: VecDeque<(u64, u64)>,
    flushed: Vec<u64>,
    next_flush: u64,
    /// The position of the first chunk of the chunked message whose receipts are currently
    /// arriving.
    first_chunk: Option<(u64, u64)>,
    ends: Vec<SendsDone<S>>,
    /// Set if the producer's topic is a segment of a scalable topic.
    pub(crate) segment: Option<SegmentState>,
    /// For a scalable topic, the send order position ([`ScalableTopicRoutingInfo::number`]) of the first
    /// message in the open batches.
    first_number: u64,
}

impl<S: Ticket> ProducerStateMachine<S> {
    pub(crate) fn new(key: ProducerKey, config: ProducerConfig) -> Self {
        Self {
            key,
            name: config.name.clone().unwrap_or_default(),
            name_from_broker: config.name.is_none(),
            epoch: 0,
            topic_epoch: None,
            schema_version: Bytes::new(),
            last_sequence_id: -1,
            opened_once: false,
            ready: false,
            max_message_size: 0,
            next_sequence: config.initial_sequence_id.unwrap_or(0),
            batches: OpenProducerBatches::new(config.batching),
            ops: VecDeque::new(),
            given: 0,
            next_serial: 0,
            pending: 0,
            flushes: VecDeque::new(),
            flushed: Vec::new(),
            next_flush: 0,
            first_chunk: None,
            ends: Vec::new(),
            segment: None,
            first_number: 0,
            config,
        }
    }

    /// Accepts a message into an open batch or into the queue of entries.
    pub(crate) fn send(
        &mut self,
        now: Nanos,
        message: OutgoingMessage,
        ticket: S,
    ) -> Result<(), Box<Refused<S>>> {
        if let Some(error) = self.refusal(&message) {
            return Err(Box::new(Refused {
                message,
                ticket,
                error,
            }));
        }
        self.push(UnencodedMessage {
            message: Box::new(message),
            ticket,
            at: now,
            route: ScalableTopicRoutingInfo::default(),
        });
        Ok(())
    }

    fn push(&mut self, queued: UnencodedMessage<S>) {
        self.pending += 1;
        let is_batched =
            self.batches.takes(&queued.message) && queued.ticket.encryption().is_none();
        if !is_batched || !self.batches.fits(&queued) {
            self.seal();
        }
        if self.batches.is_empty() {
            self.first_number = queued.route.number;
        }
        if !is_batched {
            return self.queue(vec![queued]);
        }
        self.batches.push(queued);
        if self.batches.is_full() {
            self.seal();
        }
    }

    pub(crate) fn refusal(&self, message: &OutgoingMessage) -> Option<Error> {
        let limit = self.config.max_pending_messages;
        if limit > 0 && self.pending >= limit {
            return Some(Error::ProducerQueueIsFull { pending: limit });
        }
        // An early check that catches most oversized messages. The metadata's size is only known
        // during encoding.
        let (size, limit) = (message.payload.len(), self.max_message_size);
        let uncompressed = self.config.compression == proto::CompressionType::None;
        (self.opened_once && !self.config.chunking && uncompressed && size > limit)
            .then_some(Error::MessageTooLarge { size, limit })
    }

    /// Closes the open batches to further messages, and moves them to the queue of entries to send.
    pub(crate) fn seal(&mut self) {
        while let Some(mut messages) = self.batches.take() {
            if self.segment.is_some() {
                messages.shrink_to_fit();
            }
            self.queue(messages);
        }
    }

    fn queue(&mut self, messages: Vec<UnencodedMessage<S>>) {
        let Some(first) = messages.first() else {
            return;
        };
        let op = PendingSendEntry {
            serial: self.next_serial,
            created: first.at,
            first_number: self.first_number,
            body: PendingEntryBody::Sealed(messages),
        };
        self.next_serial += 1;
        self.ops.push_back(op);
    }

    /// Starts a flush and returns its id. [`take_flushed`](Self::take_flushed) yields the id once
    /// all earlier sends have completed.
    pub(crate) fn flush(&mut self) -> u64 {
        self.seal();
        let flush = self.next_flush;
        self.next_flush += 1;
        match self.next_serial.checked_sub(1) {
            Some(last) => self.flushes.push_back((flush, last)),
            None => self.flushed.push(flush),
        }
        self.settle_flushes();
        flush
    }

    fn settle_flushes(&mut self) {
        let open = self.ops.front().map_or(u64::MAX, |op| op.serial);
        while let Some(&(flush, last)) = self.flushes.front()
            && last < open
        {
            self.flushes.pop_front();
            self.flushed.push(flush);
        }
    }

    /// Handles the broker's confirmation that the producer is open, initially or after a reconnect.
    pub(crate) fn opened(
        &mut self,
        success: proto::CommandProducerSuccess,
        max_message_size: usize,
    ) {
        self.last_sequence_id = success.last_sequence_id();
        self.name = success.producer_name;
        self.schema_version = success.schema_version.unwrap_or_default();
        self.topic_epoch = success.topic_epoch.or(self.topic_epoch);
        self.max_message_size = max_message_size;
        self.batches.limit_to(max_message_size);
        if !self.opened_once && self.config.initial_sequence_id.is_none() {
            let known = u64::try_from(self.last_sequence_id).ok();
            self.next_sequence = known.map_or(0, |last| last.saturating_add(1));
        }
        self.opened_once = true;
        self.ready = true;
        self.given = 0;
    }

    /// Handles a lost connection or a close by the broker. All entries without a receipt will be
    /// resent.
    pub(crate) fn detached(&mut self) {
        self.ready = false;
        self.given = 0;
    }

    /// Writes queued entries to the connection's output for as long as it has space.
    pub(crate) fn fill(&mut self, wall: impl Fn(Nanos) -> u64, out: &mut ClientOutputQueue) {
        while self.ready && out.has_room() {
            let Some(op) = self.ops.get_mut(self.given) else {
                break;
            };
            if let PendingEntryBody::Sealed(messages) = &mut op.body {
                let messages = std::mem::take(messages);
                self.encode(messages, &wall);
                continue;
            }
            if let Some(encoded) = op.encoded() {
                out.push(encoded.head.clone());
                out.push(encoded.payload.clone());
            }
            self.given += 1;
        }
    }

    /// Returns whether the producer is ready and has entries that it has not passed to the
    /// connection.
    pub(crate) fn has_more(&self) -> bool {
        self.ready && self.given < self.ops.len()
    }

    /// Encodes `messages`, which form the next queued entry to pass to the connection. The result
    /// is one entry, several entries for a chunked message, or none.
    fn encode(&mut self, messages: Vec<UnencodedMessage<S>>, wall: &impl Fn(Nanos) -> u64) {
        let (gone, mut messages): (Vec<_>, Vec<_>) =
            if messages.iter().any(|q| q.ticket.abandoned()) {
                messages.into_iter().partition(|q| q.ticket.abandoned())
            } else {
                (Vec::new(), messages)
            };
        let at = self.given;
        let Some(&PendingSendEntry {
            serial,
            created,
            first_number,
            ..
        }) = self.ops.get(at)
        else {
            return;
        };
        if !gone.is_empty() {
            let sends = gone.into_iter().map(|queued| queued.ticket).collect();
            self.end(sends, Err(abandoned()));
        }
        let how = encode::EntryEncodingParams {
            producer: self.key,
            name: &self.name,
            compression: self.config.compression,
            chunk: self
                .config
                .chunking
                .then_some(self.config.chunk_max_message_size),
            schema_version: &self.schema_version,
            max_message_size: self.max_message_size,
            entry_hashes: self.entry_hashes(&messages),
        };
        let originals = self.originals(&mut messages);
        match encode::encode(&how, &mut self.next_sequence, messages, wall) {
            Ok(mut entries) => {
                self.keep(&mut entries, originals);
                // Replace the entry in place. Removing and reinserting it would shift a long queue
                // twice per message.
                let mut entries = entries.into_iter();
                match (self.ops.get_mut(at), entries.next()) {
                    (Some(op), Some(first)) => op.body = PendingEntryBody::Encoded(first),
                    _ => drop(self.ops.remove(at)),
                }
                for (offset, encoded) in entries.enumerate() {
                    let body = PendingEntryBody::Encoded(encoded);
                    let op = PendingSendEntry {
                        serial,
                        created,
                        first_number,
                        body,
                    };
                    self.ops.insert(at + 1 + offset, op);
                }
            }
            Err((sends, error)) => {
                drop(self.ops.remove(at));
                self.end(sends, Err(error));
            }
        }
        self.settle_flushes();
    }

    /// Handles SEND_RECEIPT.
    pub(crate) fn receipt(
        &mut self,
        sequence: u64,
        highest: u64,
        ledger: u64,
        entry: u64,
    ) -> SendResponseAction {
        let Some(encoded) = self.ops.front().and_then(PendingSendEntry::encoded) else {
            return SendResponseAction::Fine; // Of something that timed out.
        };
        if sequence < encoded.sequence {
            return SendResponseAction::Fine;
        }
        let whole = encoded.highest == encoded.sequence
            || sequence >= highest
            || highest == encoded.highest
            || highest == u64::MAX;
        if sequence > encoded.sequence || !whole {
            if !self.ready {
                return SendResponseAction::Fine; // It will be sent again, and answered again.
            }
            return SendResponseAction::CloseConnection(format!(
                "receipt for sequence id {sequence} while {} is the oldest without one",
                encoded.sequence
            ));
        }
        if !encoded.is_chunk {
            self.first_chunk = None;
        } else if encoded.is_first_chunk {
            self.first_chunk = Some((ledger, entry));
        }
        let receipt = Receipt {
            first_chunk: self.first_chunk,
            ledger,
            entry,
            partition: self.config.partition,
            batch_size: encoded.batch_size,
        };
        if let Ok(last) = i64::try_from(encoded.highest) {
            self.last_sequence_id = self.last_sequence_id.max(last);
        }
        self.end_at(0, Ok(receipt));
        SendResponseAction::Fine
    }

    /// Handles SEND_ERROR.
    pub(crate) fn send_error(
        &mut self,
        sequence: u64,
        code: ServerError,
        message: String,
    ) -> SendResponseAction {
        let error = Error::Broker { code, message };
        let at = self.ops.iter().position(|op| {
            op.encoded()
                .is_some_and(|e| e.sequence == sequence || e.highest == sequence)
        });
        match code {
            ServerError::TopicTerminatedError if self.segment.is_some() => {
                self.refused_by_seal(at);
                return SendResponseAction::Fine;
            }
            ServerError::TopicTerminatedError => {
                return SendResponseAction::Terminal(Error::TopicTerminated);
            }
            ServerError::ProducerFenced => {
                return SendResponseAction::Terminal(Error::Fenced(error.to_string()));
            }
            _ => {}
        }
        let Some(at) = at else {
            return SendResponseAction::Fine; // It has had its end.
        };
        match code {
            ServerError::NotAllowedError => {
                self.fail_entry(at, error);
                SendResponseAction::Fine
            }
            ServerError::ChecksumError => {
                let own = self.ops.get(at).and_then(PendingSendEntry::encoded);
                if own.is_some_and(EncodedSendFrame::is_intact) {
                    SendResponseAction::Reopen(error)
                } else {
                    self.fail_entry(at, error);
                    SendResponseAction::Fine
                }
            }
            _ => SendResponseAction::Reopen(error),
        }
    }

    /// Fails the entry at index `at`, and all other chunks of the same message.
    fn fail_entry(&mut self, at: usize, error: Error) {
        let Some(op) = self.ops.get(at) else { return };
        let (serial, chunked) = (op.serial, op.encoded().is_some_and(|e| e.is_chunk));
        self.end_at(at, Err(error.clone()));
        while chunked && self.ops.get(at).is_some_and(|op| op.serial == serial) {
            self.end_at(at, Err(error.clone()));
        }
    }

    /// Fails all pending sends with `error`.
    pub(crate) fn fail_all(&mut self, error: &Error) {
        self.seal();
        while !self.ops.is_empty() {
            self.end_at(0, Err(error.clone()));
        }
    }

    /// Drops the messages that have never been written and whose senders no longer wait for them.
    pub(crate) fn sweep(&mut self) {
        let mut gone = Vec::new();
        self.batches.sweep(&mut gone);
        // Use a single pass, because removing entries one by one would shift the queue each time.
        self.ops.retain_mut(|op| match &mut op.body {
            PendingEntryBody::Sealed(messages) => {
                batch::sweep(messages, &mut gone);
                !messages.is_empty()
            }
            PendingEntryBody::Encoded(_) => true,
        });
        if !gone.is_empty() {
            self.end(gone, Err(abandoned()));
        }
        self.settle_flushes();
    }

    pub(crate) fn handle_timeout(&mut self, now: Nanos) {
        if self.batches.due().is_some_and(|due| due <= now) {
            self.seal();
        }
        let limit = self.config.send_timeout;
        while limit > 0
            && let Some(op) = self.ops.front()
            && op.created.saturating_add(limit) <= now
        {
            let error = Error::Timeout {
                what: "a send",
                millis: limit / MILLIS,
            };
            self.end_at(0, Err(error));
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Nanos> {
        let limit = self.config.send_timeout;
        let send = self.ops.front().filter(|_| limit > 0);
        let send = send.map(|op| op.created.saturating_add(limit));
        match (send, self.batches.due()) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// Drains the sends that have completed since the last call.
    pub(crate) fn take_ends(&mut self) -> impl Iterator<Item = SendsDone<S>> {
        self.ends.drain(..)
    }

    pub(crate) fn has_ends(&self) -> bool {
        !self.ends.is_empty() || !self.flushed.is_empty()
    }

    /// Drains the ids of the flushes that have completed since the last call.
    pub(crate) fn take_flushed(&mut self) -> impl Iterator<Item = u64> {
        self.flushed.drain(..)
    }

    /// Returns the number of messages that have neither succeeded nor failed.
    pub(crate) fn pending(&self) -> usize {
        self.pending
    }

    fn end_at(&mut self, at: usize, result: Result<Receipt>) {
        let Some(op) = self.ops.remove(at) else {
            return;
        };
        if at < self.given {
            self.given -= 1;
        }
        let sends = op.into_sends();
        if !sends.is_empty() {
            self.end(sends, result);
        }
        if !self.flushes.is_empty() {
            self.settle_flushes();
        }
    }

    fn end(&mut self, sends: Vec<S>, result: Result<Receipt>) {
        self.pending = self.pending.saturating_sub(sends.len());
        self.ends.push(SendsDone {
            producer: self.key,
            result,
            sends,
        });
    }
}

pub(crate) fn abandoned() -> Error {
    Error::Closed("the future of the send")
}
