//! The received message that the consumer's state machine hands to the application.

use std::sync::Arc;

use bytes::Bytes;
use vela_codec::compress::Stream;
use vela_proto::{Exact, KeyValue, MessageIdData, MessageMetadata, SingleMessageMetadata, Strings};

use crate::MessageId;

/// The position of an entry. Entries are the unit of redelivery and, without batch-index
/// acknowledgment, of acknowledgment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EntryId {
    /// The ledger id.
    pub ledger: u64,
    /// The entry id within the ledger.
    pub entry: u64,
}

impl EntryId {
    pub(super) fn wire(self, ack_set: Vec<i64>) -> MessageIdData {
        MessageIdData {
            ledger_id: self.ledger,
            entry_id: self.entry,
            ack_set,
            ..MessageIdData::default()
        }
    }
}

impl From<MessageId> for EntryId {
    fn from(id: MessageId) -> Self {
        Self {
            ledger: id.ledger,
            entry: id.entry,
        }
    }
}

/// A received message for the application.
///
/// In the protocol a string can be any bytes, and the C++ and Go clients send them unchecked. Every
/// string is available here as text, with invalid UTF-8 bytes escaped by their hex digits:
/// `caf\xe9` becomes `caf\u{fffd}E9`. [`strings`](Self::strings) returns the original bytes. The
/// payload shares memory with the receive buffer. The message holds no flow permit.
#[derive(Debug, Clone)]
pub struct ReceivedMessage {
    /// The topic or partition that the message came from.
    pub topic: Arc<str>,
    /// The message id. For a chunked message, this is the position of its last chunk.
    pub id: MessageId,
    /// The decompressed payload, or the payload as sent if `encrypted` is set.
    pub payload: Bytes,
    /// Metadata of the entry.
    pub metadata: Arc<MessageMetadata>,
    /// Metadata of the message within its batch.
    pub single: Option<SingleMessageMetadata>,
    /// Number of times that the broker has delivered the message before.
    pub redelivery_count: u32,
    /// Whether the payload is still encrypted (`CryptoFailureAction::Consume`).
    pub encrypted: bool,
}

impl ReceivedMessage {
    /// Returns the message's partition key as text.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match &self.single {
            Some(single) => single.partition_key.as_deref(),
            None => self.metadata.partition_key.as_deref(),
        }
    }

    /// Returns the raw bytes of the message's producer name, partition key and properties, if any
    /// of them is not valid UTF-8. For a message in a batch, they exclude the producer name.
    #[must_use]
    pub fn strings(&self) -> Option<&Strings> {
        match &self.single {
            Some(single) => single.exact.as_ref().map(Exact::strings),
            None => self.metadata.exact.as_ref().map(Exact::strings),
        }
    }

    /// Returns whether the key is base64-encoded bytes.
    #[must_use]
    pub fn key_is_base64(&self) -> bool {
        match &self.single {
            Some(single) => single.partition_key_b64_encoded(),
            None => self.metadata.partition_key_b64_encoded(),
        }
    }

    /// Returns the message's ordering key for Key_Shared subscriptions, if set.
    #[must_use]
    pub fn ordering_key(&self) -> Option<&Bytes> {
        match &self.single {
            Some(single) => single.ordering_key.as_ref(),
            None => self.metadata.ordering_key.as_ref(),
        }
    }

    /// Returns the message's properties.
    #[must_use]
    pub fn properties(&self) -> &[KeyValue] {
        match &self.single {
            Some(single) => &single.properties,
            None => &self.metadata.properties,
        }
    }

    /// Returns the value of the property `name`.
    #[must_use]
    pub fn property(&self, name: &str) -> Option<&str> {
        let found = self.properties().iter().find(|pair| pair.key == name);
        found.map(|pair| pair.value.as_str())
    }

    /// Returns the time at which the producer sent the message, as Unix time in milliseconds.
    #[must_use]
    pub fn publish_time(&self) -> u64 {
        self.metadata.publish_time
    }

    /// Returns the event time set by the producing application, as Unix time in milliseconds.
    #[must_use]
    pub fn event_time(&self) -> Option<u64> {
        let time = match &self.single {
            Some(single) => single.event_time,
            None => self.metadata.event_time,
        };
        time.filter(|&time| time > 0)
    }

    /// Returns the sequence id that the producer assigned to the message.
    #[must_use]
    pub fn sequence_id(&self) -> u64 {
        self.single
            .as_ref()
            .and_then(|single| single.sequence_id)
            .unwrap_or(self.metadata.sequence_id)
    }

    /// Returns whether the value is null, as opposed to empty.
    #[must_use]
    pub fn is_null(&self) -> bool {
        match &self.single {
            Some(single) => single.null_value(),
            None => self.metadata.null_value(),
        }
    }

    /// Returns the name of the message's producer.
    #[must_use]
    pub fn producer_name(&self) -> &str {
        &self.metadata.producer_name
    }

    /// Returns the version of the schema that the message was written with.
    #[must_use]
    pub fn schema_version(&self) -> Option<&Bytes> {
        self.metadata.schema_version.as_ref()
    }

    /// Returns a decompression stream for the payload, if
    /// [`Client::unpack_lazily`](crate::Client::unpack_lazily) has left it compressed. The payload
    /// has already been verified.
    #[must_use]
    pub fn compressed(&self) -> Option<Stream<'_>> {
        // An already decompressed payload has the announced uncompressed size, so `stream_of`
        // returns `None` for it.
        stream_of(&self.metadata, &self.payload)
    }

    pub(super) fn entry(&self) -> EntryId {
        self.id.into()
    }
}

/// Returns a decompression stream for an entry's payload, if the entry is a single complete message
/// that can be decompressed incrementally.
pub(super) fn stream_of<'a>(metadata: &MessageMetadata, payload: &'a [u8]) -> Option<Stream<'a>> {
    let is_whole = metadata.num_messages_in_batch.is_none()
        && metadata.num_chunks_from_msg() <= 1
        && metadata.encryption_keys.is_empty();
    let size = metadata.uncompressed_size() as usize;
    Stream::new(metadata.compression(), payload, size).filter(|_| is_whole)
}

/// Returns the message's index in its batch, or `None` if it is not batched.
pub(super) fn index_of(id: &MessageId) -> Option<u32> {
    u32::try_from(id.batch_index).ok()
}

/// Converts a message id to the form sent in SEEK and SUBSCRIBE.
pub(super) fn wire_id(id: &MessageId) -> MessageIdData {
    MessageIdData {
        first_chunk_message_id: None,
        batch_size: None,
        ..id.to_data()
    }
}
