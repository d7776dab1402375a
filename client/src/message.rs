//! Outgoing and received messages.

mod outgoing;

pub(crate) use self::outgoing::RawOutgoingMessage;
pub use self::outgoing::{Outgoing, OutgoingMessage};
pub use crate::core::consumer::ReceivedMessage;
use crate::schema::Schema;
use crate::{MessageId, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Converts a time to Unix milliseconds, as used by the protocol. Times before 1970 give 0.
#[must_use]
pub fn millis_of(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A message key as the protocol carries it: text, which is base64-encoded for a binary key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MessageKey {
    /// The text in `partition_key`.
    pub text: String,
    /// Whether the text is base64.
    pub base64: bool,
}

impl MessageKey {
    /// Creates a partition key from a string.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            base64: false,
        }
    }

    /// Creates a binary partition key, which is sent base64-encoded.
    #[must_use]
    pub fn bytes(bytes: impl AsRef<[u8]>) -> Self {
        Self {
            text: BASE64.encode(bytes),
            base64: true,
        }
    }

    /// Returns the key's bytes. Text that is flagged as base64 but does not decode is returned unchanged.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        if self.base64
            && let Ok(bytes) = BASE64.decode(&self.text)
        {
            return bytes.into();
        }
        Bytes::copy_from_slice(self.text.as_bytes())
    }
}

/// A received message with a value of type `T`, which is decoded on first access. Clones share the message.
pub struct Message<T> {
    inner: Arc<LazilyDecodedMessage<T>>,
}

struct LazilyDecodedMessage<T> {
    message: ReceivedMessage,
    schema: Arc<dyn Schema<Value = T>>,
    value: OnceLock<Result<T>>,
}

impl<T> Clone for Message<T> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }
}

impl<T: 'static> Message<T> {
    /// Wraps a received message with the schema that decodes its value.
    #[must_use]
    pub fn new(message: ReceivedMessage, schema: Arc<dyn Schema<Value = T>>) -> Self {
        let value = OnceLock::new();
        Self {
            inner: Arc::new(LazilyDecodedMessage {
                message,
                schema,
                value,
            }),
        }
    }

    /// Returns the decoded value.
    ///
    /// # Errors
    /// [`crate::Error::Schema`] if the payload does not match the schema, or the value is null.
    pub fn value(&self) -> Result<&T> {
        let decode = || self.inner.schema.decode_message(&self.inner.message);
        self.inner
            .value
            .get_or_init(decode)
            .as_ref()
            .map_err(Clone::clone)
    }

    /// Returns the decoded value by value. A cached value is moved out if this is the only clone.
    ///
    /// # Errors
    /// As [`Message::value`].
    pub fn into_value(self) -> Result<T> {
        match Arc::try_unwrap(self.inner) {
            Ok(inner) => match inner.value.into_inner() {
                Some(value) => value,
                None => inner.schema.decode_message(&inner.message),
            },
            Err(shared) => shared.schema.decode_message(&shared.message),
        }
    }

    /// Returns the underlying undecoded message.
    #[must_use]
    pub fn raw(&self) -> &ReceivedMessage {
        &self.inner.message
    }

    /// Returns the message's id.
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.raw().id
    }

    /// Returns the name of the message's topic, including the partition suffix.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.raw().topic
    }

    /// Returns the undecoded payload.
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.raw().payload
    }

    /// Returns whether the value is null.
    #[must_use]
    pub fn is_null(&self) -> bool {
        self.raw().is_null()
    }

    /// Returns the message's key as text, if it has one. A binary key is returned base64-encoded.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        self.raw().key()
    }

    /// Returns the message's key as bytes, if it has one.
    #[must_use]
    pub fn key_bytes(&self) -> Option<Bytes> {
        key_bytes_of(self.raw())
    }

    /// Returns the ordering key, which Key_Shared subscriptions use instead of the key.
    #[must_use]
    pub fn ordering_key(&self) -> Option<&Bytes> {
        self.raw().ordering_key()
    }

    /// Returns the message's properties in the order in which they were sent.
    pub fn properties(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.raw().properties().iter();
        pairs.map(|pair| (pair.key.as_str(), pair.value.as_str()))
    }

    /// Returns the message's properties as the exact bytes that were sent.
    #[must_use]
    pub fn property_bytes(&self) -> Vec<(Bytes, Bytes)> {
        if let Some(strings) = self.raw().strings() {
            return strings.properties.clone();
        }
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let pairs = self.properties();
        pairs
            .map(|(name, value)| (bytes(name), bytes(value)))
            .collect()
    }

    /// Returns the value of the property `name`.
    #[must_use]
    pub fn property(&self, name: &str) -> Option<&str> {
        self.raw().property(name)
    }

    /// Returns the time at which the message was published.
    #[must_use]
    pub fn publish_time(&self) -> SystemTime {
        time_of(self.raw().publish_time())
    }

    /// Returns the event time, if the producing application set one.
    #[must_use]
    pub fn event_time(&self) -> Option<SystemTime> {
        self.raw().event_time().map(time_of)
    }

    /// Returns the sequence id that the producer assigned to the message.
    #[must_use]
    pub fn sequence_id(&self) -> u64 {
        self.raw().sequence_id()
    }

    /// Returns the name of the message's producer.
    #[must_use]
    pub fn producer_name(&self) -> &str {
        self.raw().producer_name()
    }

    /// Returns the producer's name as the exact bytes that were sent.
    #[must_use]
    pub fn producer_name_bytes(&self) -> Bytes {
        let exact = self.raw().metadata.exact.as_ref();
        let name = exact.and_then(|exact| exact.strings().producer_name.clone());
        name.unwrap_or_else(|| Bytes::copy_from_slice(self.producer_name().as_bytes()))
    }

    /// Returns how often the broker has delivered the message before.
    #[must_use]
    pub fn redelivery_count(&self) -> u32 {
        self.raw().redelivery_count
    }

    /// Returns the version of the schema that the message was written with.
    #[must_use]
    pub fn schema_version(&self) -> Option<&Bytes> {
        self.raw().schema_version()
    }
}

/// Returns the key of a received message.
pub(crate) fn key_of(message: &ReceivedMessage) -> Option<MessageKey> {
    message.key().map(|text| MessageKey {
        text: text.to_owned(),
        base64: message.key_is_base64(),
    })
}

/// Returns the key of a received message as the exact bytes that were sent.
pub(crate) fn key_bytes_of(message: &ReceivedMessage) -> Option<Bytes> {
    let strings = message.strings().filter(|_| !message.key_is_base64());
    match strings {
        Some(strings) => strings.partition_key.clone(),
        None => key_of(message).as_ref().map(MessageKey::to_bytes),
    }
}

fn time_of(millis: u64) -> SystemTime {
    UNIX_EPOCH
        .checked_add(Duration::from_millis(millis))
        .unwrap_or(UNIX_EPOCH)
}

impl<T: 'static> fmt::Debug for Message<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Message").field(self.raw()).finish()
    }
}

/// A message or a message id, so that both `ack(&message)` and `ack(id)` work.
pub trait AsMessageId {
    /// Returns the message id.
    fn message_id(&self) -> MessageId;

    /// Returns the message's topic or partition, if known. A consumer of several topics needs it when the id alone is ambiguous.
    fn topic_name(&self) -> Option<&str> {
        None
    }
}

impl AsMessageId for MessageId {
    fn message_id(&self) -> MessageId {
        *self
    }
}

impl AsMessageId for ReceivedMessage {
    fn message_id(&self) -> MessageId {
        self.id
    }

    fn topic_name(&self) -> Option<&str> {
        Some(&self.topic)
    }
}

impl<T: 'static> AsMessageId for Message<T> {
    fn message_id(&self) -> MessageId {
        self.id()
    }

    fn topic_name(&self) -> Option<&str> {
        Some(self.topic())
    }
}

impl<M: AsMessageId + ?Sized> AsMessageId for &M {
    fn message_id(&self) -> MessageId {
        (**self).message_id()
    }

    fn topic_name(&self) -> Option<&str> {
        (**self).topic_name()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::schema;
    use vela_proto::{KeyValue, MessageMetadata};

    fn received(payload: &'static [u8]) -> ReceivedMessage {
        ReceivedMessage {
            topic: "persistent://public/default/t".into(),
            id: MessageId::entry(1, 2),
            payload: Bytes::from_static(payload),
            metadata: Arc::new(MessageMetadata {
                producer_name: "p".into(),
                sequence_id: 7,
                publish_time: 1000,
                partition_key: Some("AP8=".into()),
                partition_key_b64_encoded: Some(true),
                properties: vec![KeyValue {
                    key: "a".into(),
                    value: "b".into(),
                }],
                ..MessageMetadata::default()
            }),
            single: None,
            redelivery_count: 0,
            encrypted: false,
        }
    }

    #[test]
    fn what_is_chained_arrives_in_the_message() {
        let message = Outgoing::new("v".to_owned())
            .key("k")
            .ordering_key("o")
            .property("a", "1")
            .properties([("b", "2")])
            .event_time(UNIX_EPOCH + Duration::from_millis(5))
            .deliver_at(UNIX_EPOCH + Duration::from_millis(6))
            .sequence_id(9)
            .disable_replication()
            .encode(&schema::Text)
            .unwrap();
        assert_eq!(message.payload, "v");
        assert_eq!(message.key, Some(MessageKey::text("k")));
        assert_eq!(message.batching_key().unwrap(), "o");
        assert_eq!(message.properties.len(), 2);
        assert_eq!(
            (message.event_time, message.deliver_at, message.sequence_id),
            (Some(5), Some(6), Some(9))
        );
        assert_eq!(message.replicate_to, ["__local__"]);
        let null = Outgoing::<String>::null()
            .key("gone")
            .encode(&schema::Text)
            .unwrap();
        assert!(null.null_value && null.payload.is_empty());
    }

    #[test]
    fn a_value_is_decoded_when_asked_for() {
        let message = Message::new(received(b"text"), Arc::new(schema::Text));
        assert_eq!(message.value().unwrap(), "text");
        assert_eq!(message.key(), Some("AP8="));
        assert_eq!(message.key_bytes().unwrap(), [0, 255].as_slice());
        assert_eq!(message.property("a"), Some("b"));
        assert_eq!(message.event_time(), None);
        assert_eq!(message.into_value().unwrap(), "text");
        let broken = Message::new(received(b"\xff"), Arc::new(schema::Text));
        broken.value().unwrap_err();
        broken.value().unwrap_err();
    }
}
