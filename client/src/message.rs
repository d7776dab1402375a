//! Outgoing and received messages.

pub use crate::core::consumer::ReceivedMessage;
use crate::schema::Schema;
use crate::{MessageId, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use vela_codec::text::text;
use vela_proto::Strings;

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
    /// Creates a text key.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            base64: false,
        }
    }

    /// Creates a binary key, which is sent base64-encoded.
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

/// A message with an encoded value, as the client queues, batches and sends it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutgoingMessage {
    /// The encoded value.
    pub payload: Bytes,
    /// Whether the value is null, as opposed to empty.
    pub null_value: bool,
    /// The message's partition key.
    pub key: Option<MessageKey>,
    /// The ordering key, which Key_Shared subscriptions use instead of the partition key.
    pub ordering_key: Option<Bytes>,
    /// Application-defined properties as (name, value) pairs.
    pub properties: Vec<(String, String)>,
    /// The application's event time, as Unix time in milliseconds.
    pub event_time: Option<u64>,
    /// The earliest delivery time, as Unix time in milliseconds. A delayed message is never batched.
    pub deliver_at: Option<u64>,
    /// The message's sequence id. If `None`, the producer assigns the next id.
    pub sequence_id: Option<u64>,
    /// The clusters to replicate the message to. If empty, the namespace's policy applies. `__local__` disables replication.
    pub replicate_to: Vec<String>,
    /// The schema version that the value was encoded with, if it differs from the producer's.
    pub schema_version: Option<Bytes>,
}

impl OutgoingMessage {
    /// Creates a message with the given payload.
    #[must_use]
    pub fn new(payload: impl Into<Bytes>) -> Self {
        Self {
            payload: payload.into(),
            ..Self::default()
        }
    }

    /// Returns the key for key-based batching: the ordering key, or else the partition key. Partition routing uses only the partition key.
    #[must_use]
    pub fn batching_key(&self) -> Option<Bytes> {
        self.ordering_key
            .clone()
            .or_else(|| self.key.as_ref().map(MessageKey::to_bytes))
    }
}

/// A value to send, with its key, properties and other metadata. It is built by chaining: `Outgoing::new(value).key("k").property("name",
/// "value")`. A plain value converts into it automatically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing<T> {
    value: Option<T>,
    rest: OutgoingMessage,
    /// The raw bytes of non-UTF-8 strings, at the same positions as their text versions in `rest`.
    strings: Strings,
}

/// An encoded outgoing message, plus its raw strings if any is not valid UTF-8.
pub(crate) struct MessageWithRawStrings {
    pub(crate) message: OutgoingMessage,
    pub(crate) strings: Option<Box<Strings>>,
}

impl From<OutgoingMessage> for MessageWithRawStrings {
    fn from(message: OutgoingMessage) -> Self {
        let strings = None;
        Self { message, strings }
    }
}

impl MessageWithRawStrings {
    /// Pairs a message with the raw bytes of its key and properties. Where the message's text no longer matches `strings`, the text takes
    /// precedence.
    pub(crate) fn new(message: OutgoingMessage, strings: &Strings) -> Self {
        let is = |string: &Bytes, shown: &str| text(string) == shown;
        let key = message
            .key
            .as_ref()
            .map(|key| match &strings.partition_key {
                Some(string) if !key.base64 && is(string, &key.text) => string.clone(),
                _ => key.text.clone().into(),
            });
        let pairs = message.properties.iter().enumerate();
        let pairs = pairs.map(|(at, (name, value))| match strings.properties.get(at) {
            Some(pair) if is(&pair.0, name) && is(&pair.1, value) => pair.clone(),
            _ => (name.clone().into(), value.clone().into()),
        });
        let strings = Strings {
            producer_name: None,
            partition_key: key,
            properties: pairs.collect(),
        };
        Self {
            message,
            strings: Some(Box::new(strings)),
        }
    }
}

impl<T> Outgoing<T> {
    /// Creates a message with the given value.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self {
            value: Some(value),
            rest: OutgoingMessage::default(),
            strings: Strings::default(),
        }
    }

    /// Creates a message with a null value. On a compacted topic, this is a tombstone that deletes its key.
    #[must_use]
    pub fn null() -> Self {
        Self {
            value: None,
            rest: OutgoingMessage {
                null_value: true,
                ..OutgoingMessage::default()
            },
            strings: Strings::default(),
        }
    }

    /// Sets the message's key.
    #[must_use]
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.rest.key = Some(MessageKey::text(key));
        self.strings.partition_key = None;
        self
    }

    /// Sets the key to a string of arbitrary bytes, as the C++ and Go clients can. The Java client reads it as text. Use
    /// [`key_bytes`](Self::key_bytes) for a key that all clients treat as binary.
    #[must_use]
    pub fn key_string(mut self, key: impl Into<Bytes>) -> Self {
        let key = key.into();
        self.rest.key = Some(MessageKey::text(text(&key)));
        self.strings.partition_key = Some(key);
        self
    }

    /// Sets a binary key.
    #[must_use]
    pub fn key_bytes(mut self, key: impl AsRef<[u8]>) -> Self {
        self.rest.key = Some(MessageKey::bytes(key));
        self.strings.partition_key = None;
        self
    }

    /// Sets the ordering key, which Key_Shared subscriptions use instead of the key.
    #[must_use]
    pub fn ordering_key(mut self, key: impl Into<Bytes>) -> Self {
        self.rest.ordering_key = Some(key.into());
        self
    }

    /// Adds a property.
    #[must_use]
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.rest.properties.push((name.into(), value.into()));
        self
    }

    /// Adds a property of any bytes, as clients of C++ and Go can send it.
    #[must_use]
    pub fn property_bytes(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let (name, value) = (name.into(), value.into());
        // Store the raw bytes at the same index as the property's text version.
        let before = self.rest.properties.len();
        let places = &mut self.strings.properties;
        places.resize(before, (Bytes::new(), Bytes::new()));
        self.rest
            .properties
            .push((text(&name).into_owned(), text(&value).into_owned()));
        places.push((name, value));
        self
    }

    /// Adds properties.
    #[must_use]
    pub fn properties<N: Into<String>, V: Into<String>>(
        mut self,
        properties: impl IntoIterator<Item = (N, V)>,
    ) -> Self {
        let pairs = properties
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()));
        self.rest.properties.extend(pairs);
        self
    }

    /// Sets the application's event time.
    #[must_use]
    pub fn event_time(mut self, time: SystemTime) -> Self {
        self.rest.event_time = Some(millis_of(time));
        self
    }

    /// Sets the sequence id, which must increase within a producer. By default the producer assigns it.
    #[must_use]
    pub fn sequence_id(mut self, sequence_id: u64) -> Self {
        self.rest.sequence_id = Some(sequence_id);
        self
    }

    /// Delays the message's delivery until `time` (Shared and Key_Shared subscriptions).
    #[must_use]
    pub fn deliver_at(mut self, time: SystemTime) -> Self {
        self.rest.deliver_at = Some(millis_of(time));
        self
    }

    /// Delays the message's delivery by `delay` (Shared and Key_Shared subscriptions).
    #[must_use]
    pub fn deliver_after(self, delay: Duration) -> Self {
        let now = SystemTime::now();
        self.deliver_at(now.checked_add(delay).unwrap_or(now))
    }

    /// Replicates the message only to the given clusters.
    #[must_use]
    pub fn replicate_to<C: Into<String>>(mut self, clusters: impl IntoIterator<Item = C>) -> Self {
        self.rest.replicate_to = clusters.into_iter().map(Into::into).collect();
        self
    }

    /// Disables geo-replication for the message.
    #[must_use]
    pub fn disable_replication(self) -> Self {
        self.replicate_to(["__local__"])
    }

    pub(crate) fn into_letter<S>(mut self, schema: &S) -> Result<MessageWithRawStrings>
    where
        S: Schema<Value = T> + ?Sized,
    {
        let strings = std::mem::take(&mut self.strings);
        let message = self.encode(schema)?;
        if strings == Strings::default() {
            return Ok(message.into());
        }
        Ok(MessageWithRawStrings::new(message, &strings))
    }

    /// Encodes the value with `schema`. This runs on the sender's task, so the sender bears the cost and is charged the encoded size.
    /// Non-UTF-8 strings appear in the result as escaped text.
    ///
    /// # Errors
    /// [`crate::Error::Schema`] if the value cannot be encoded.
    pub fn encode<S: Schema<Value = T> + ?Sized>(self, schema: &S) -> Result<OutgoingMessage> {
        let mut message = self.rest;
        if let Some(value) = &self.value {
            schema.encode_message(value, &mut message)?;
        }
        Ok(message)
    }
}

impl<T> From<T> for Outgoing<T> {
    fn from(value: T) -> Self {
        Self::new(value)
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
