//! In-place parsing of the `MessageMetadata` fields that the broker uses.

use vela_proto::tables;

use super::{FIRST, SECOND, THIRD};
use crate::required::{check_field, check_seen};
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, VARINT, key};

/// The protobuf tags of the fields of `MessageMetadata`.
const PRODUCER_NAME: u32 = key(1, LEN);
const SEQUENCE_ID: u32 = key(2, VARINT);
const PUBLISH_TIME: u32 = key(3, VARINT);
const REPLICATED_FROM: u32 = key(5, LEN);
const PARTITION_KEY: u32 = key(6, LEN);
const COMPRESSION: u32 = key(8, VARINT);
const UNCOMPRESSED_SIZE: u32 = key(9, VARINT);
const NUM_MESSAGES_IN_BATCH: u32 = key(11, VARINT);
const EVENT_TIME: u32 = key(12, VARINT);
const ENCRYPTION_KEYS: u32 = key(13, LEN);
const SCHEMA_VERSION: u32 = key(16, LEN);
const PARTITION_KEY_B64: u32 = key(17, VARINT);
const ORDERING_KEY: u32 = key(18, LEN);
const DELIVER_AT_TIME: u32 = key(19, VARINT);
const MARKER_TYPE: u32 = key(20, VARINT);
const TXN_LEAST: u32 = key(22, VARINT);
const TXN_MOST: u32 = key(23, VARINT);
const HIGHEST_SEQUENCE_ID: u32 = key(24, VARINT);
const NULL_VALUE: u32 = key(25, VARINT);
const UUID: u32 = key(26, LEN);
const NUM_CHUNKS: u32 = key(27, VARINT);
const TOTAL_CHUNK_MSG_SIZE: u32 = key(28, VARINT);
const ENTRY_HASH_MIN: u32 = key(33, VARINT);
const CHUNK_ID: u32 = key(29, VARINT);

/// A view of a `MessageMetadata` that borrows from the entry. Its strings are the raw bytes as
/// sent, and need not be UTF-8.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetadataView<'a> {
    /// Name of the producer.
    pub producer_name: &'a [u8],
    /// Sequence id of the message, or of the first message of a batch.
    pub sequence_id: u64,
    /// The publish time by the producer's clock, as Unix time in milliseconds.
    pub publish_time: u64,
    /// Number of messages in the batch. If present with any value, the payload is a batch.
    pub num_messages_in_batch: Option<i32>,
    /// The raw `MarkerType` value. Marker entries are not delivered to consumers.
    pub marker_type: Option<i32>,
    /// The delayed delivery time, as Unix time in milliseconds.
    pub deliver_at_time: Option<i64>,
    /// The message key, used for compaction and Key_Shared.
    pub partition_key: Option<&'a [u8]>,
    /// Whether `partition_key` is the base64 encoding of a binary key.
    pub partition_key_b64: bool,
    /// The ordering key, which Key_Shared uses instead of `partition_key`.
    pub ordering_key: Option<&'a [u8]>,
    /// The id shared by all chunks of one message.
    pub uuid: Option<&'a [u8]>,
    /// The chunk's index in its message, from 0.
    pub chunk_id: Option<i32>,
    /// How many chunks the message has.
    pub num_chunks: Option<i32>,
    /// The total size in bytes of the chunked message.
    pub total_chunk_msg_size: Option<i32>,
    /// Number of encryption keys. The payload is encrypted if this is above 0.
    pub encryption_keys: usize,
    /// Whether both halves of a transaction id are present.
    pub has_txn: bool,
    /// The raw, possibly unknown `CompressionType` value, or 0 (none) if absent.
    pub compression: i32,
    /// The payload's size in bytes before compression.
    pub uncompressed_size: u32,
    /// The event time as Unix time in milliseconds, or 0 if unset.
    pub event_time: u64,
    /// Sequence id of the last message of a batch.
    pub highest_sequence_id: Option<u64>,
    /// Whether the value is null, as opposed to empty.
    pub null_value: bool,
    /// Cluster the entry was replicated from.
    pub replicated_from: Option<&'a [u8]>,
    /// Version of the schema the payload was written with.
    pub schema_version: Option<&'a [u8]>,
}

impl<'a> MetadataView<'a> {
    /// Reads an encoded `MessageMetadata`.
    ///
    /// # Errors
    /// As [`decode_metadata`](crate::decode_metadata).
    pub fn parse(metadata: &'a [u8]) -> Result<Self, Malformed> {
        Self::parse_inline(metadata)
    }

    /// Like [`Self::parse`], but always inlined, so that the caller pays only for the fields that
    /// it uses.
    ///
    /// # Errors
    /// As [`Self::parse`].
    #[inline(always)]
    pub fn parse_inline(metadata: &'a [u8]) -> Result<Self, Malformed> {
        let mut view = Self::default();
        let mut reader = ProtobufWireReader::new(metadata);
        let (mut seen, mut least, mut most) = (0, false, false);
        if reader.next_is(PRODUCER_NAME) {
            view.producer_name = reader.bytes()?;
            seen |= FIRST;
        }
        if reader.next_is(SEQUENCE_ID) {
            view.sequence_id = reader.varint()?;
            seen |= SECOND;
        }
        if reader.next_is(PUBLISH_TIME) {
            view.publish_time = reader.timestamp()?;
            seen |= THIRD;
        }
        while let Some(key) = reader.key()? {
            match key {
                PRODUCER_NAME => {
                    view.producer_name = reader.bytes()?;
                    seen |= FIRST;
                }
                SEQUENCE_ID => {
                    view.sequence_id = reader.varint()?;
                    seen |= SECOND;
                }
                PUBLISH_TIME => {
                    view.publish_time = reader.varint()?;
                    seen |= THIRD;
                }
                REPLICATED_FROM => view.replicated_from = Some(reader.bytes()?),
                PARTITION_KEY => view.partition_key = Some(reader.bytes()?),
                COMPRESSION => view.compression = reader.varint()? as i32,
                UNCOMPRESSED_SIZE => view.uncompressed_size = reader.varint()? as u32,
                NUM_MESSAGES_IN_BATCH => view.num_messages_in_batch = Some(reader.varint()? as i32),
                EVENT_TIME => view.event_time = reader.varint()?,
                SCHEMA_VERSION => view.schema_version = Some(reader.bytes()?),
                PARTITION_KEY_B64 => view.partition_key_b64 = reader.varint()? != 0,
                ORDERING_KEY => view.ordering_key = Some(reader.bytes()?),
                DELIVER_AT_TIME => view.deliver_at_time = Some(reader.varint()? as i64),
                MARKER_TYPE => view.marker_type = Some(reader.varint()? as i32),
                TXN_LEAST => {
                    reader.varint()?;
                    least = true;
                }
                TXN_MOST => {
                    reader.varint()?;
                    most = true;
                }
                HIGHEST_SEQUENCE_ID => view.highest_sequence_id = Some(reader.varint()?),
                NULL_VALUE => view.null_value = reader.varint()? != 0,
                UUID => view.uuid = Some(reader.bytes()?),
                NUM_CHUNKS => view.num_chunks = Some(reader.varint()? as i32),
                TOTAL_CHUNK_MSG_SIZE => view.total_chunk_msg_size = Some(reader.varint()? as i32),
                CHUNK_ID => view.chunk_id = Some(reader.varint()? as i32),
                other => {
                    check_field(&tables::MESSAGE_METADATA, other, &mut reader, NESTING)?;
                    view.encryption_keys += usize::from(other == ENCRYPTION_KEYS);
                }
            }
        }
        check_seen(&tables::MESSAGE_METADATA, seen)?;
        view.has_txn = least && most;
        Ok(view)
    }
}

/// Returns the lowest key hash among an entry's messages, which producers of scalable topics
/// (Pulsar's V5 API) put into the `MessageMetadata`. It is not part of [`MetadataView`], because
/// few subscriptions need it.
#[must_use]
pub fn entry_hash_min(metadata: &[u8]) -> Option<u32> {
    let (mut reader, mut found) = (ProtobufWireReader::new(metadata), None);
    while let Some(key) = reader.key().ok()? {
        match key {
            ENTRY_HASH_MIN => found = Some(reader.varint().ok()? as u32),
            other => reader.skip(other, NESTING).ok()?,
        }
    }
    found
}
