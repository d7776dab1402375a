//! Encodes messages into SEND frames, including batching, compression and chunking.

use bytes::{Bytes, BytesMut};
use vela_codec::{batch::BatchWriter, checksum, compress, encode as frames, entry};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandSend, CompressionType, MessageMetadata, Strings};

use super::super::{Nanos, ProducerKey, Ticket, TransactionId};
use super::segment::ReroutableMessage;
use super::{UnencodedMessage, fields};
use crate::error::Error;

/// Upper bound in bytes of the chunk fields that are added to a message's metadata, excluding the
/// uuid.
const CHUNK_FIELDS: usize = 40;

/// Size in bytes of an entry's magic number, checksum and metadata size.
const ENTRY_HEAD: usize = 10;

/// The encoding parameters shared by all entries of a producer.
pub(crate) struct EntryEncodingParams<'a> {
    pub(crate) producer: ProducerKey,
    pub(crate) name: &'a str,
    pub(crate) compression: CompressionType,
    /// The maximum chunk size in bytes, where 0 means the broker's limit. `None` disables chunking.
    pub(crate) chunk: Option<usize>,
    pub(crate) schema_version: &'a Bytes,
    pub(crate) max_message_size: usize,
    /// For a scalable topic, the lowest and the highest key hash among the entry's messages, which
    /// tell the broker the entry's key hash range (entry bucket).
    pub(crate) entry_hashes: Option<(u32, u32)>,
}

/// One encoded SEND frame, kept until its receipt arrives.
pub(crate) struct EncodedSendFrame<S> {
    pub(crate) sequence: u64,
    pub(crate) highest: u64,
    /// The bytes of the frame that precede the payload.
    pub(crate) head: Bytes,
    pub(crate) payload: Bytes,
    /// The offset in `head` at which the checksummed bytes begin.
    covered: usize,
    /// Number of messages if the entry is a batch, otherwise 0.
    pub(crate) batch_size: i32,
    pub(crate) is_chunk: bool,
    pub(crate) is_first_chunk: bool,
    /// The values that the senders attached to the entry's messages, which are returned when the
    /// sends complete. For a chunked message, only the last chunk has the value.
    pub(crate) sends: Vec<S>,
    /// The entry's messages in unencoded form, kept if they may have to be rerouted to another
    /// segment of a scalable topic.
    pub(super) originals: Vec<ReroutableMessage>,
}

impl<S> EncodedSendFrame<S> {
    /// Returns whether the frame's bytes still match its checksum.
    pub(crate) fn is_intact(&self) -> bool {
        let Some((head, covered)) = self.head.split_at_checked(self.covered) else {
            return false;
        };
        let sent = head.last_chunk().map(|sum| u32::from_be_bytes(*sum));
        sent == Some(checksum::append(checksum::crc32c(covered), &self.payload))
    }
}

/// Encodes the messages of one entry. Returns no frames for no messages, and several frames for a
/// chunked message.
pub(crate) fn encode<S: Ticket>(
    how: &EntryEncodingParams<'_>,
    next_sequence: &mut u64,
    messages: Vec<UnencodedMessage<S>>,
    wall: impl Fn(Nanos) -> u64,
) -> Result<Vec<EncodedSendFrame<S>>, (Vec<S>, Error)> {
    if messages.len() > 1 {
        batch(how, next_sequence, messages, wall).map(|encoded| vec![encoded])
    } else {
        // A single message is sent unbatched, so that brokers see its key and consumers need not
        // unpack a batch.
        match messages.into_iter().next() {
            Some(queued) => single(how, next_sequence, queued, wall),
            None => Ok(Vec::new()),
        }
    }
}

fn take_sequence(next: &mut u64, wanted: Option<u64>) -> u64 {
    let sequence = wanted.unwrap_or(*next);
    *next = sequence.saturating_add(1);
    sequence
}

/// Sets the transaction id in the metadata, where Pulsar reads it. Vela reads it from the SEND
/// command, which is filled from the metadata.
fn set_transaction(metadata: &mut MessageMetadata, id: Option<TransactionId>) {
    metadata.txnid_most_bits = id.map(|id| id.coordinator);
    metadata.txnid_least_bits = id.map(|id| id.number);
}

fn batch<S: Ticket>(
    how: &EntryEncodingParams<'_>,
    next_sequence: &mut u64,
    messages: Vec<UnencodedMessage<S>>,
    wall: impl Fn(Nanos) -> u64,
) -> Result<EncodedSendFrame<S>, (Vec<S>, Error)> {
    let count = messages.len();
    let first = messages.first();
    let mut metadata =
        first.map_or_else(MessageMetadata::default, |q| fields::of_batch(&q.message));
    let strings = first.and_then(|q| q.ticket.strings()).map(|first| Strings {
        partition_key: first.partition_key.clone(),
        ..Strings::default()
    });
    metadata.exact = fields::exact(
        strings,
        &mut metadata.partition_key,
        &mut metadata.properties,
    );
    set_transaction(&mut metadata, first.and_then(|q| q.ticket.transaction()));
    let len = messages.iter().map(|q| fields::batch_len(&q.message)).sum();
    let mut writer = BatchWriter::with_capacity(count, usize::MAX, len);
    let mut sends = Vec::with_capacity(count);
    let mut highest = 0;
    for (index, queued) in messages.into_iter().enumerate() {
        let strings = queued.ticket.strings().cloned();
        sends.push(queued.ticket);
        let sequence = take_sequence(next_sequence, queued.message.sequence_id);
        if index == 0 {
            metadata.sequence_id = sequence;
            metadata.publish_time = wall(queued.at);
        }
        highest = sequence;
        let (mut single, payload) = fields::single(*queued.message, sequence);
        single.exact = fields::exact(strings, &mut single.partition_key, &mut single.properties);
        // The batch writer fails only if a size exceeds 32 bits, which real payloads do not
        // approach.
        if writer.push(single, &payload).is_err() {
            let (size, limit) = (payload.len(), how.max_message_size);
            return Err((sends, Error::MessageTooLarge { size, limit }));
        }
    }
    metadata.num_messages_in_batch = Some(i32::try_from(count).unwrap_or(i32::MAX));
    metadata.highest_sequence_id = Some(highest);
    let payload = writer.finish().freeze();
    let payload = match complete(how, &mut metadata, payload) {
        Ok(payload) => payload,
        Err(error) => return Err((sends, error)),
    };
    let encoded = frame(how, &metadata, payload, sends);
    fits(how, encoded)
}

fn single<S: Ticket>(
    how: &EntryEncodingParams<'_>,
    next_sequence: &mut u64,
    queued: UnencodedMessage<S>,
    wall: impl Fn(Nanos) -> u64,
) -> Result<Vec<EncodedSendFrame<S>>, (Vec<S>, Error)> {
    let sequence = take_sequence(next_sequence, queued.message.sequence_id);
    let (mut metadata, payload) = fields::alone(*queued.message);
    metadata.exact = fields::exact(
        queued.ticket.strings().cloned(),
        &mut metadata.partition_key,
        &mut metadata.properties,
    );
    metadata.sequence_id = sequence;
    metadata.publish_time = wall(queued.at);
    set_transaction(&mut metadata, queued.ticket.transaction());
    let completed = complete_alone(how, &mut metadata, payload, &queued.ticket);
    let sends = vec![queued.ticket];
    let payload = match completed {
        Ok(payload) => payload,
        Err(error) => return Err((sends, error)),
    };
    let Some(wanted) = how.chunk else {
        return fits(how, frame(how, &metadata, payload, sends)).map(|encoded| vec![encoded]);
    };
    // The publish time distinguishes this message from an incomplete one left by an earlier
    // producer with the same name.
    let uuid = format!("{}-{sequence}-{}", how.name, metadata.publish_time);
    let overhead = ENTRY_HEAD + prost_len(&metadata) + uuid.len() + CHUNK_FIELDS;
    let Some(room) = how
        .max_message_size
        .checked_sub(overhead)
        // Reject the message if the metadata leaves so little space per chunk that the chunks would
        // be several times its size.
        .filter(|&room| room > 0 && (room >= overhead / 4 || room >= payload.len()))
    else {
        let (size, limit) = (overhead, how.max_message_size);
        return Err((sends, Error::MessageTooLarge { size, limit }));
    };
    let room = if wanted > 0 { room.min(wanted) } else { room };
    if payload.len() <= room {
        return fits(how, frame(how, &metadata, payload, sends)).map(|encoded| vec![encoded]);
    }
    let (total, count) = (payload.len(), payload.len().div_ceil(room));
    let (Ok(total_size), Ok(chunks)) = (i32::try_from(total), i32::try_from(count)) else {
        let limit = i32::MAX as usize;
        return Err((sends, Error::MessageTooLarge { size: total, limit }));
    };
    metadata.uuid = Some(uuid);
    metadata.num_chunks_from_msg = Some(chunks);
    metadata.total_chunk_msg_size = Some(total_size);
    let mut sends = Some(sends);
    let mut rest = payload;
    let mut entries = Vec::with_capacity(count);
    for chunk in 0..chunks {
        metadata.chunk_id = Some(chunk);
        let piece = rest.split_to(room.min(rest.len()));
        let last = chunk + 1 == chunks;
        let owner = sends.take_if(|_| last).unwrap_or_default();
        entries.push(frame(how, &metadata, piece, owner));
    }
    Ok(entries)
}

/// Completes the metadata and payload of an unbatched message. An encrypted payload is not
/// compressed.
fn complete_alone(
    how: &EntryEncodingParams<'_>,
    metadata: &mut MessageMetadata,
    payload: Bytes,
    ticket: &impl Ticket,
) -> Result<Bytes, Error> {
    let Some(encryption) = ticket.encryption() else {
        return complete(how, metadata, payload);
    };
    let compression = CompressionType::None;
    let payload = complete(
        &EntryEncodingParams {
            compression,
            ..*how
        },
        metadata,
        payload,
    )?;
    encryption.describe(metadata);
    Ok(payload)
}

/// Sets the metadata common to all entries (producer name, schema version) and compresses the
/// payload.
fn complete(
    how: &EntryEncodingParams<'_>,
    metadata: &mut MessageMetadata,
    payload: Bytes,
) -> Result<Bytes, Error> {
    metadata.producer_name = how.name.to_owned();
    (metadata.entry_hash_min, metadata.entry_hash_max) = how.entry_hashes.unzip();
    if metadata.schema_version.is_none() && !how.schema_version.is_empty() {
        metadata.schema_version = Some(how.schema_version.clone());
    }
    metadata.uncompressed_size = u32::try_from(payload.len()).ok();
    if how.compression == CompressionType::None || payload.is_empty() {
        return Ok(payload);
    }
    metadata.compression = Some(how.compression as i32);
    let (size, limit) = (payload.len(), u32::MAX as usize);
    compress::compress(how.compression, &payload)
        .map(Bytes::from)
        .map_err(|_| Error::MessageTooLarge { size, limit })
}

fn frame<S>(
    how: &EntryEncodingParams<'_>,
    metadata: &MessageMetadata,
    payload: Bytes,
    sends: Vec<S>,
) -> EncodedSendFrame<S> {
    let batch_size = metadata.num_messages_in_batch.unwrap_or(0);
    let is_chunk = metadata
        .num_chunks_from_msg
        .is_some_and(|chunks| chunks > 1);
    let send = CommandSend {
        producer_id: how.producer.0,
        sequence_id: metadata.sequence_id,
        num_messages: metadata.num_messages_in_batch,
        highest_sequence_id: metadata.highest_sequence_id,
        is_chunk: is_chunk.then_some(true),
        txnid_most_bits: metadata.txnid_most_bits,
        txnid_least_bits: metadata.txnid_least_bits,
        ..Default::default()
    };
    let command = BaseCommand {
        r#type: Type::Send as i32,
        send: Some(send),
        ..Default::default()
    };
    let metadata_len = prost_len(metadata);
    let mut head = BytesMut::with_capacity(64 + metadata_len);
    let rest = ENTRY_HEAD + metadata_len + payload.len();
    frames::command_with_rest(&command, rest, &mut head);
    let covered = head.len() + 6;
    entry::write_head(metadata, &payload, &mut head);
    EncodedSendFrame {
        sequence: metadata.sequence_id,
        highest: metadata.highest_sequence_id.unwrap_or(metadata.sequence_id),
        head: head.freeze(),
        payload,
        covered,
        batch_size,
        is_chunk,
        is_first_chunk: is_chunk && metadata.chunk_id == Some(0),
        sends,
        originals: Vec::new(),
    }
}

/// Checks an entry against the broker's size limit, which applies to metadata and payload together.
fn fits<S>(
    how: &EntryEncodingParams<'_>,
    encoded: EncodedSendFrame<S>,
) -> Result<EncodedSendFrame<S>, (Vec<S>, Error)> {
    let size = encoded.head.len() - encoded.covered + 6 + encoded.payload.len();
    let limit = how.max_message_size;
    if size > limit {
        return Err((encoded.sends, Error::MessageTooLarge { size, limit }));
    }
    Ok(encoded)
}

fn prost_len(metadata: &MessageMetadata) -> usize {
    vela_proto::prost::Message::encoded_len(metadata)
}
