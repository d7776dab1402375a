//! Outgoing messages and their builder.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use vela_codec::text::text;
use vela_proto::Strings;

use super::{MessageKey, millis_of};
use crate::Result;
use crate::schema::Schema;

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
    /// The raw bytes of a partition key or properties that are not valid UTF-8. Each property has
    /// the same index as its escaped version in `rest`.
    pub(super) strings: Strings,
}

/// An encoded outgoing message, plus the raw bytes of its partition key and properties if any of
/// them is not valid UTF-8.
pub(crate) struct RawOutgoingMessage {
    pub(crate) message: OutgoingMessage,
    pub(crate) strings: Option<Box<Strings>>,
}

impl From<OutgoingMessage> for RawOutgoingMessage {
    fn from(message: OutgoingMessage) -> Self {
        let strings = None;
        Self { message, strings }
    }
}

impl RawOutgoingMessage {
    /// Pairs a message with the raw bytes (`strings`) of its partition key and properties. If the
    /// message's key or a property has been changed since, the changed value takes precedence over
    /// the raw bytes.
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
        // Store the raw bytes at the same index as the property's `String` version.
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

    pub(crate) fn into_letter<S>(mut self, schema: &S) -> Result<RawOutgoingMessage>
    where
        S: Schema<Value = T> + ?Sized,
    {
        let strings = std::mem::take(&mut self.strings);
        let message = self.encode(schema)?;
        if strings == Strings::default() {
            return Ok(message.into());
        }
        Ok(RawOutgoingMessage::new(message, &strings))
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
