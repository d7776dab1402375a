//! Handles MESSAGE commands: determines each command's permits, then unpacks its messages and
//! assigns the permits to them.

use std::sync::Arc;

use bytes::Bytes;
use vela_codec::batch::BatchReader;
use vela_codec::compress::{CompressError, decompress};
use vela_codec::entry::Entry;
use vela_proto::command_ack::ValidationError;
use vela_proto::{CommandMessage, CompressionType, MessageMetadata};

use super::ackset::AckSet;
use super::batches::UnackedBatchIndexes;
use super::chunks::ChunkAssemblyResult;
use super::config::{CryptoFailureAction, SECOND};
use super::message::stream_of;
use super::permits::{BadPermits, Permits, resolve};
use super::{
    Consumer, ConsumerEvent, ConsumerSubscribeState, EntryId, Nanos, ReceivedMessage,
    ReceiverQueueItem, Violation, Wire,
};
use crate::MessageId;

/// Maximum number of messages in a batch. A larger batch is treated as corrupt.
const MAX_BATCH: u32 = 1 << 20;
/// Once the decoded metadata of a batch reaches this many bytes, its remaining messages stay
/// encoded in the receiver queue to save memory.
const DECODED_METADATA: usize = 64 << 10;
/// Minimum overhead of a message in a batch, in bytes.
const MIN_BATCHED: usize = 6;
/// Maximum number of doublings of the redelivery delay for a chunk whose earlier chunks are
/// missing. `ORPHAN_DELAY_MAX` caps the delay.
const ORPHAN_DOUBLINGS: u32 = 6;
const ORPHAN_DELAY_MAX: Nanos = 600 * SECOND;

/// The state of one MESSAGE command while it is being processed.
struct MessageCommandContext {
    entry: EntryId,
    partition: i32,
    redelivery_count: u32,
    /// Whether the entry has been queued before, so that the application may already hold some of
    /// its messages.
    again: bool,
    ack_set: Option<AckSet>,
    metadata: Arc<MessageMetadata>,
    /// The command's permits that have not been assigned to queued messages.
    permits: Permits,
    given_up: Vec<ReceivedMessage>,
}

/// Which kinds of messages, such as deliverable or already acknowledged, were found while unpacking
/// a batch.
#[derive(Clone, Copy, Default)]
struct BatchUnpackOutcome {
    accepted: bool,
    acknowledged: bool,
    broken: bool,
}

impl MessageCommandContext {
    fn id(&self, batch_index: i32, batch_size: i32) -> MessageId {
        MessageId {
            first_chunk: None,
            ledger: self.entry.ledger,
            entry: self.entry.entry,
            batch_index,
            partition: self.partition,
            batch_size,
        }
    }
}

impl Consumer {
    /// Handles a MESSAGE for this consumer. `rest` is the entry that follows the command.
    ///
    /// # Errors
    /// If the command's permits are invalid. No message is then delivered, no permit is returned,
    /// and the connection must be closed.
    pub fn handle_message(
        &mut self,
        now: Nanos,
        command: CommandMessage,
        rest: Bytes,
        wire: &mut impl Wire,
    ) -> Result<(), Violation> {
        // Ignore messages for an earlier SUBSCRIBE. Their permits need not be returned.
        if self.state != ConsumerSubscribeState::Ready {
            return Ok(());
        }
        let was_empty = self.queue.is_empty();
        let result = self.receive(now, command, &rest, wire);
        if was_empty && !self.queue.is_empty() {
            self.events.push_back(ConsumerEvent::MessagesReady);
        }
        if result.is_ok() {
            self.flow(wire);
        }
        result
    }

    fn receive(
        &mut self,
        now: Nanos,
        command: CommandMessage,
        rest: &Bytes,
        wire: &mut impl Wire,
    ) -> Result<(), Violation> {
        self.stats.commands += 1;
        let covered = self.ledger.check_cover();
        let entry = EntryId {
            ledger: command.message_id.ledger_id,
            entry: command.message_id.entry_id,
        };
        covered.map_err(|bad| self.violation(entry, bad))?;
        let ack_set = (!command.ack_set.is_empty()).then(|| AckSet::from_words(&command.ack_set));
        let parsed = Entry::parse(rest).ok();
        let trusted = parsed.as_ref().is_some_and(|e| e.verify_checksum().is_ok());
        let metadata = parsed.as_ref().and_then(|e| e.decode_metadata().ok());
        let size = metadata.as_ref().map(batch_size);
        let known = match (&metadata, &parsed) {
            (Some(m), Some(e)) if trusted || is_plausible(m, e.payload, &self.config) => size,
            _ => None,
        };
        let charged = resolve(command.message_permits, ack_set.as_ref(), known, trusted)
            .map_err(|bad| self.violation(entry, bad))?;
        self.stats.charged += u64::from(charged);
        let permits = self.ledger.receive(charged);

        let (Some(metadata), Some(parsed), true) = (metadata, parsed, trusted) else {
            self.damaged(entry, ValidationError::ChecksumMismatch, wire);
            self.ledger.give_back(permits);
            return Ok(());
        };
        let stale = command
            .consumer_epoch
            .is_some_and(|epoch| epoch < self.epoch && !self.config.subscription_type.is_shared());
        if stale
            || self.is_seeking()
            || self.chunks.skips_replayed(entry)
            || self.acks.covers(entry, None)
        {
            self.stats.skipped += u64::from(charged);
            self.ledger.give_back(permits);
            if !stale && !self.is_seeking() {
                let is_batch = metadata.num_messages_in_batch.is_some();
                self.acks.skipped(entry, is_batch, ack_set.is_some());
            }
            return Ok(());
        }
        self.position.arrived(entry);
        if !self.config.is_persistent() {
            self.batches.forget(entry);
        }
        let mut delivery = MessageCommandContext {
            entry,
            partition: command.message_id.partition(),
            redelivery_count: command.redelivery_count(),
            again: self.furthest.is_some_and(|furthest| entry <= furthest),
            ack_set,
            metadata: Arc::new(metadata),
            permits,
            given_up: Vec::new(),
        };
        let payload = rest.slice_ref(parsed.payload);
        let result = self.open(now, &mut delivery, payload, wire);
        // This is the only place that releases the permits not assigned to queued messages.
        self.ledger.give_back(delivery.permits);
        self.given_up(delivery.given_up);
        result
    }

    fn violation(&self, entry: EntryId, bad: BadPermits) -> Violation {
        Violation {
            consumer: self.id,
            what: format!("message {}:{}: {bad}", entry.ledger, entry.entry),
        }
    }

    /// Handles the encryption, chunk reassembly and decompression of a payload, as required.
    fn open(
        &mut self,
        now: Nanos,
        delivery: &mut MessageCommandContext,
        payload: Bytes,
        wire: &mut impl Wire,
    ) -> Result<(), Violation> {
        let metadata = Arc::clone(&delivery.metadata);
        let encrypted = !metadata.encryption_keys.is_empty();
        if encrypted {
            match self.config.crypto_failure_action {
                CryptoFailureAction::Consume => {}
                action => {
                    self.stats.undecryptable += 1;
                    if action == CryptoFailureAction::Discard {
                        let error = ValidationError::DecryptionError;
                        self.acks.invalid(wire, delivery.entry, None, error);
                    }
                    return Ok(());
                }
            }
        }
        // The gateway, which unpacks lazily, has a fixed limit and discards what exceeds it.
        let keeps_oversized = !self.unpacks_lazily;
        let (payload, chunks) = if metadata.num_chunks_from_msg() > 1 {
            if keeps_oversized && self.chunks.is_too_large(&metadata) {
                let size = metadata.total_chunk_msg_size() as usize;
                self.leave_oversized(
                    &[delivery.entry],
                    (metadata.chunk_id() == 0).then_some(size),
                );
                return Ok(());
            }
            match self.join(now, delivery, payload, wire) {
                Some((payload, chunks)) => (payload, Some(chunks)),
                None => return Ok(()),
            }
        } else {
            (payload, None)
        };
        if encrypted {
            return self.single(now, delivery, payload, chunks, true, wire);
        }
        let payload = match self.decompress(&metadata, payload) {
            Ok(payload) => payload,
            Err(ValidationError::UncompressedSizeCorruption) if keeps_oversized => {
                let entries = chunks.unwrap_or_else(|| vec![delivery.entry]);
                self.leave_oversized(&entries, Some(metadata.uncompressed_size() as usize));
                return Ok(());
            }
            Err(error) => {
                self.damaged(delivery.entry, error, wire);
                for &chunk in chunks.iter().flatten() {
                    self.acks.invalid(wire, chunk, None, error);
                }
                return Ok(());
            }
        };
        match metadata.num_messages_in_batch {
            Some(count) if chunks.is_none() => self.batch(now, delivery, &payload, count, wire),
            _ => self.single(now, delivery, payload, chunks, false, wire),
        }
    }

    fn decompress(
        &self,
        metadata: &MessageMetadata,
        payload: Bytes,
    ) -> Result<Bytes, ValidationError> {
        let raw = metadata.compression.unwrap_or(0);
        let compression =
            CompressionType::try_from(raw).map_err(|_| ValidationError::DecompressionError)?;
        if compression == CompressionType::None {
            return Ok(payload);
        }
        let size = metadata.uncompressed_size() as usize;
        if self.unpacks_lazily
            && size <= self.config.max_uncompressed_size
            && let Some(stream) = stream_of(metadata, &payload)
        {
            let verified = stream.verify().map(|()| payload);
            return verified.map_err(|_| ValidationError::DecompressionError);
        }
        match decompress(
            compression,
            &payload,
            size,
            self.config.max_uncompressed_size,
        ) {
            Ok(payload) => Ok(payload.into()),
            Err(CompressError::TooLarge { .. }) => Err(ValidationError::UncompressedSizeCorruption),
            Err(_) => Err(ValidationError::DecompressionError),
        }
    }

    /// Adds a chunk. If it completes the message, returns the payload and the entries of all
    /// chunks.
    fn join(
        &mut self,
        now: Nanos,
        delivery: &MessageCommandContext,
        payload: Bytes,
        wire: &mut impl Wire,
    ) -> Option<(Bytes, Vec<EntryId>)> {
        let mut given_up = Vec::new();
        let (entry, metadata) = (delivery.entry, &delivery.metadata);
        let chunk = self
            .chunks
            .add(now, entry, metadata, payload, &mut given_up);
        self.abandon_chunks(now, given_up, wire);
        match chunk {
            ChunkAssemblyResult::Whole(payload, entries) => {
                for &entry in &entries {
                    self.nacks.remove(entry);
                }
                return Some((payload, entries));
            }
            ChunkAssemblyResult::Replay => self.request_all_again(wire),
            ChunkAssemblyResult::Kept | ChunkAssemblyResult::Repeated => {}
            ChunkAssemblyResult::Copy => {
                self.acks.add(entry, None);
                self.collect_acks(now, wire);
            }
            ChunkAssemblyResult::Orphan { abandoned, dropped } => {
                self.stats.skipped += 1;
                let entries = dropped.into_iter().chain([entry]);
                // The chunk belongs to an acknowledged message, so the acknowledgment was late or
                // lost. Send it again.
                if !abandoned && let Some(whole) = self.joined.ended_with(entry) {
                    self.acks.add_whole(&whole);
                    for entry in entries {
                        self.acks.add(entry, None);
                    }
                    self.collect_acks(now, wire);
                } else if self.config.subscription_type.is_shared() {
                    // The earlier chunks may be about to be redelivered, or may be gone. Request
                    // redelivery with exponential backoff.
                    let count = delivery.redelivery_count;
                    let delay = self.config.nack_delay(count) << count.min(ORPHAN_DOUBLINGS);
                    let due = now.saturating_add(delay.min(ORPHAN_DELAY_MAX));
                    for entry in entries {
                        self.nacks.set_earlier(entry, due);
                    }
                } else if !abandoned && !self.asked_again {
                    // This subscription type delivers in order, so the missing earlier chunks will
                    // never arrive.
                    for entry in entries {
                        self.acks.add(entry, None);
                    }
                    self.collect_acks(now, wire);
                } else if abandoned && metadata.chunk_id() + 1 == metadata.num_chunks_from_msg() {
                    // The last chunk of a message whose reassembly was given up has arrived, so the
                    // topic has all its chunks. Schedule their redelivery.
                    let due = now.saturating_add(self.config.nack_delay(0));
                    self.nacks.set_earlier(entry, due);
                }
            }
            ChunkAssemblyResult::Invalid(dropped) => self.reject_chunks(delivery, dropped, wire),
        }
        None
    }

    /// Handles the chunks that do not add up to their message, of which `delivery` is the last.
    fn reject_chunks(
        &mut self,
        delivery: &MessageCommandContext,
        dropped: Vec<EntryId>,
        wire: &mut impl Wire,
    ) {
        // Producers encrypt each chunk on its own, which makes the chunks longer than their
        // message. They are not damaged, and a consumer with the key can read them.
        if !delivery.metadata.encryption_keys.is_empty() {
            self.stats.undecryptable += 1;
            return self.leave_oversized(&dropped, None);
        }
        let error = ValidationError::BatchDeSerializeError;
        for other in dropped.into_iter().filter(|it| *it != delivery.entry) {
            self.acks.invalid(wire, other, None, error);
        }
        self.damaged(delivery.entry, error, wire);
    }

    fn single(
        &mut self,
        now: Nanos,
        delivery: &mut MessageCommandContext,
        payload: Bytes,
        chunks: Option<Vec<EntryId>>,
        encrypted: bool,
        wire: &mut impl Wire,
    ) -> Result<(), Violation> {
        let mut id = delivery.id(-1, 0);
        let first = chunks.as_ref().and_then(|ids| ids.first());
        id.first_chunk = first.map(|first| (first.ledger, first.entry));
        if self.position.is_before(delivery.entry, None) {
            self.stats.skipped += 1;
            if self.config.durable {
                self.acks
                    .add_whole(&chunks.unwrap_or_else(|| vec![delivery.entry]));
                self.collect_acks(now, wire);
            }
            return Ok(());
        }
        if let Some(chunks) = chunks {
            if self.joined.take_unknown(delivery.entry) {
                self.stats.skipped += 1;
                self.acks.add_whole(&chunks);
                self.joined.ended(delivery.entry, chunks);
                self.collect_acks(now, wire);
                return Ok(());
            }
            self.joined.delivered(delivery.entry, chunks);
        }
        let message = ReceivedMessage {
            topic: Arc::clone(&self.config.topic),
            id,
            payload,
            metadata: Arc::clone(&delivery.metadata),
            single: None,
            redelivery_count: delivery.redelivery_count,
            encrypted,
        };
        self.accept(delivery, message, None)
    }

    fn batch(
        &mut self,
        now: Nanos,
        delivery: &mut MessageCommandContext,
        payload: &Bytes,
        count: i32,
        wire: &mut impl Wire,
    ) -> Result<(), Violation> {
        let entry = delivery.entry;
        let size = count.max(0).unsigned_abs();
        // Bound the claimed message count by the payload size before allocating state to track the
        // batch.
        if size == 0 || payload.len() / MIN_BATCHED < size as usize || size > MAX_BATCH {
            self.damaged(entry, ValidationError::BatchDeSerializeError, wire);
            return Ok(());
        }
        self.batch_delivered(entry, size, delivery.ack_set.as_ref());
        let mut found = BatchUnpackOutcome::default();
        let mut reader = BatchReader::new(payload, count);
        let (queued_before, mut content) = (self.queue.len(), 0);
        for index in 0..size {
            let offset = payload.len() - reader.rest().len();
            let Some(Ok(message)) = reader.next() else {
                found.broken = true;
                for index in index..size {
                    self.batches.skip(entry, index);
                }
                break;
            };
            if !self.batches.contains(entry, index) {
                let sent = |set: &AckSet| set.contains(index);
                if delivery.ack_set.as_ref().is_none_or(sent) {
                    found.acknowledged = true;
                    self.stats.skipped += 1;
                }
                continue;
            }
            if self.acks.covers(entry, Some(index)) || self.is_handed_over(entry, index) {
                self.stats.skipped += 1;
                continue;
            }
            if message.metadata.compacted_out() || self.position.is_before(entry, Some(index)) {
                self.stats.skipped += 1;
                self.batches.skip(entry, index);
                continue;
            }
            let is_deferred = self.queue.len() > queued_before
                && (self.unpacks_lazily || offset - content > DECODED_METADATA);
            let place = is_deferred.then_some((payload, offset as u32));
            content += message.payload.len();
            let message = ReceivedMessage {
                topic: Arc::clone(&self.config.topic),
                id: delivery.id(index as i32, count),
                payload: payload.slice_ref(message.payload),
                metadata: Arc::clone(&delivery.metadata),
                single: Some(message.metadata),
                redelivery_count: delivery.redelivery_count,
                encrypted: false,
            };
            self.accept(delivery, message, place)?;
            found.accepted = true;
        }
        self.end_batch(now, entry, found, wire);
        Ok(())
    }

    /// Acknowledges to the broker those messages of a batch that the application will never see.
    fn end_batch(
        &mut self,
        now: Nanos,
        entry: EntryId,
        found: BatchUnpackOutcome,
        wire: &mut impl Wire,
    ) {
        match self.batches.left(entry) {
            UnackedBatchIndexes::Nothing if found.broken => {
                self.damaged(entry, ValidationError::BatchDeSerializeError, wire);
            }
            // No message is left for the application: all were already acknowledged, compacted out,
            // or before the start position.
            UnackedBatchIndexes::Nothing if !found.accepted => self.acks.add(entry, None),
            UnackedBatchIndexes::Some(left) if found.broken => {
                self.stats.damaged += 1;
                if self.config.batch_index_ack {
                    let error = ValidationError::BatchDeSerializeError;
                    self.acks.invalid(wire, entry, Some(&left), error);
                }
            }
            // The broker redelivered a message that this client had acknowledged, so the
            // acknowledgment was lost. Send it again.
            UnackedBatchIndexes::Some(left)
                if found.acknowledged && self.config.batch_index_ack =>
            {
                self.acks.add(entry, Some(left));
            }
            _ => {}
        }
        self.collect_acks(now, wire);
    }

    fn is_handed_over(&self, entry: EntryId, index: u32) -> bool {
        self.dead_letters.is_handed_over(entry, Some(index))
    }

    /// Puts a message into the receiver queue with one of its MESSAGE command's permits, or hands
    /// it over for dead-lettering. If `place` is given, the message is in the same batch as the
    /// queue's last item, and only its byte offset is stored.
    fn accept(
        &mut self,
        delivery: &mut MessageCommandContext,
        message: ReceivedMessage,
        place: Option<(&Bytes, u32)>,
    ) -> Result<(), Violation> {
        if let Some(policy) = &self.config.dead_letter
            && message.redelivery_count >= policy.max_redeliver_count
        {
            let index = super::message::index_of(&message.id);
            if self.dead_letters.is_handed_over(delivery.entry, index) {
                self.stats.skipped += 1;
                return Ok(());
            }
            // The count is the entry's, so a request for another message may have raised it.
            if message.redelivery_count > policy.max_redeliver_count
                && !self.dead_letters.is_queued(&message.id)
            {
                self.dead_letters.hand_over(&message.id);
                delivery.given_up.push(message);
                return Ok(());
            }
            self.dead_letters.keep(message.clone());
        }
        let Some(permit) = delivery.permits.take_one() else {
            return Err(Violation {
                consumer: self.id,
                what: format!(
                    "message {}:{} delivers more messages than it took permits for",
                    delivery.entry.ledger, delivery.entry.entry
                ),
            });
        };
        self.stats.accepted += 1;
        if delivery.again {
            *self.copies.entry(delivery.entry).or_default() += 1;
        }
        self.furthest = self.furthest.max(Some(delivery.entry));
        match place.zip(self.queue.back_mut()) {
            Some(((batch, offset), last)) => last.append(batch, message.id, offset, permit),
            None => self
                .queue
                .push_back(ReceiverQueueItem::new(message, permit, delivery.again)),
        }
        Ok(())
    }

    fn leave_oversized(&mut self, entries: &[EntryId], size: Option<usize>) {
        if self.oversized.add(&self.config, entries, size) {
            self.events.push_back(ConsumerEvent::MessagesReady);
        }
    }

    /// Removes and returns the error about a message that is too large.
    pub(crate) fn take_error(&mut self) -> Option<crate::Error> {
        self.oversized.error.take()
    }

    fn damaged(&mut self, entry: EntryId, error: ValidationError, wire: &mut impl Wire) {
        self.stats.damaged += 1;
        self.batches.forget(entry);
        self.acks.invalid(wire, entry, None, error);
    }
}

/// Returns the entry's number of messages according to its metadata, which is the permits that the
/// whole entry costs.
fn batch_size(metadata: &MessageMetadata) -> u32 {
    u32::try_from(metadata.num_messages_in_batch()).map_or(1, |size| size.max(1))
}

/// Returns whether the message count in possibly corrupt metadata is plausible for the payload's
/// size.
fn is_plausible(
    metadata: &MessageMetadata,
    payload: &[u8],
    config: &super::ConsumerConfig,
) -> bool {
    let size = batch_size(metadata) as usize;
    let bytes = match metadata.compression.unwrap_or(0) {
        0 => payload.len(),
        _ => metadata.uncompressed_size() as usize,
    };
    size == 1 || size <= bytes.min(config.max_uncompressed_size) / MIN_BATCHED
}
