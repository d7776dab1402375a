//! Schemas, which convert between values and payloads and describe the values to the broker.
//!
//! A [`Schema`] encodes and decodes values. Its [`SchemaInfo`] is sent with PRODUCER and SUBSCRIBE,
//! so that the broker can reject incompatible clients. The encodings and definitions are the same
//! as in the official Pulsar clients.

#[cfg(feature = "avro")]
mod avro;
mod json;
mod key_value;
mod primitive;
mod protobuf;

#[cfg(feature = "avro")]
pub use apache_avro::{AvroSchema, Schema as AvroDefinition};
#[cfg(feature = "avro")]
pub use avro::Avro;
pub use json::Json;
pub use key_value::{KeyValue, KeyValueEncoding};
pub use primitive::{
    Bool, Date, Float32, Float64, Instant, Int8, Int16, Int32, Int64, LocalDate, LocalDateTime,
    LocalTime, Time, Timestamp,
};
pub use protobuf::{Protobuf, ProtobufNative};
pub use vela_proto::schema::Type as SchemaType;

use crate::message::{OutgoingMessage, ReceivedMessage};
use crate::{Error, Result};

/// The description of a schema that is sent to the broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaInfo {
    /// The schema's name, which brokers only display.
    pub name: String,
    /// The schema type.
    pub kind: SchemaType,
    /// The schema's definition, for types that have one.
    pub data: bytes::Bytes,
    /// The schema's properties as ordered (name, value) pairs.
    pub properties: Vec<(String, String)>,
}

impl SchemaInfo {
    /// Creates the description of a schema that has no definition.
    #[must_use]
    pub fn plain(name: &str, kind: SchemaType) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            data: bytes::Bytes::new(),
            properties: Vec::new(),
        }
    }

    /// Creates the description of a schema with an Avro definition in JSON. The name is taken from
    /// the definition, or else is `unnamed`.
    ///
    /// # Errors
    /// [`Error::Schema`] if the definition is not JSON. The broker checks whether it is a valid
    /// schema.
    fn defined(kind: SchemaType, definition: &str, unnamed: &str) -> Result<Self> {
        let parsed: serde_json::Value = serde_json::from_str(definition)
            .map_err(|error| Error::Schema(format!("the definition is not JSON: {error}")))?;
        let name = parsed.get("name").and_then(|name| name.as_str());
        Ok(Self {
            data: bytes::Bytes::copy_from_slice(definition.as_bytes()),
            ..Self::plain(name.unwrap_or(unnamed), kind)
        })
    }

    /// Converts the description to the protocol's `Schema` message.
    #[must_use]
    pub fn to_proto(&self) -> vela_proto::Schema {
        vela_proto::Schema {
            name: self.name.clone(),
            schema_data: self.data.clone(),
            r#type: self.kind.into(),
            properties: self
                .properties
                .iter()
                .map(|(key, value)| vela_proto::KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                })
                .collect(),
        }
    }

    /// Creates a description from the protocol's `Schema` message. An unknown type becomes
    /// [`SchemaType::None`].
    #[must_use]
    pub fn from_proto(schema: &vela_proto::Schema) -> Self {
        Self {
            name: schema.name.clone(),
            kind: SchemaType::try_from(schema.r#type).unwrap_or(SchemaType::None),
            data: schema.schema_data.clone(),
            properties: schema
                .properties
                .iter()
                .map(|pair| (pair.key.clone(), pair.value.clone()))
                .collect(),
        }
    }
}

/// Encodes and decodes the values of a topic.
pub trait Schema: Send + Sync + 'static {
    /// The type of the values.
    type Value;

    /// Returns the description sent to the broker, or `None` if the broker should treat the values
    /// as plain bytes.
    fn info(&self) -> Option<SchemaInfo>;

    /// Encodes a value.
    ///
    /// # Errors
    /// [`Error::Schema`] if the value cannot be encoded.
    fn encode(&self, value: &Self::Value) -> Result<bytes::Bytes>;

    /// Decodes a payload. `version` is the broker's version number of the schema that the writer
    /// used.
    ///
    /// # Errors
    /// [`Error::Schema`] if the payload is not a valid value of the schema.
    fn decode(&self, payload: &bytes::Bytes, version: Option<&[u8]>) -> Result<Self::Value>;

    /// Encodes a value into a message. A schema that stores part of a value outside the payload
    /// overrides this method.
    ///
    /// # Errors
    /// As [`Schema::encode`].
    fn encode_message(&self, value: &Self::Value, message: &mut OutgoingMessage) -> Result<()> {
        message.payload = self.encode(value)?;
        Ok(())
    }

    /// Decodes a received message.
    ///
    /// # Errors
    /// As [`Schema::decode`], and if the message has no value.
    fn decode_message(&self, message: &ReceivedMessage) -> Result<Self::Value> {
        self.decode(
            value_of(message)?,
            message.schema_version().map(AsRef::as_ref),
        )
    }

    /// Returns whether decoding needs the writer's definition for `version`. If so, the consumer
    /// fetches it and calls [`Schema::learn`] before delivering a message of that version.
    fn wants_version(&self, _version: &[u8]) -> bool {
        false
    }

    /// Receives the writer's definition for `version`, as fetched from the broker.
    ///
    /// # Errors
    /// [`Error::Schema`] if the definition cannot be parsed.
    fn learn(&self, _version: &[u8], _writer: &SchemaInfo) -> Result<()> {
        Ok(())
    }

    /// Like [`Schema::wants_version`], for a schema that distinguishes topics. Each topic,
    /// including a retry topic, numbers its own schema versions.
    fn wants_version_of(&self, _topic: &str, version: &[u8]) -> bool {
        self.wants_version(version)
    }

    /// Like [`Schema::learn`], for a schema that distinguishes topics.
    ///
    /// # Errors
    /// As [`Schema::learn`].
    fn learn_version_of(&self, _topic: &str, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        self.learn(version, writer)
    }
}

/// Returns a message's payload, or an error if its value is null.
pub(crate) fn value_of(message: &ReceivedMessage) -> Result<&bytes::Bytes> {
    if message.is_null() {
        return Err(Error::Schema(format!(
            "message {} has no value",
            message.id
        )));
    }
    Ok(&message.payload)
}

/// The absence of a schema: values are raw bytes. It can be used with a topic of any schema.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bytes;

impl Schema for Bytes {
    type Value = bytes::Bytes;

    fn info(&self) -> Option<SchemaInfo> {
        None
    }

    fn encode(&self, value: &bytes::Bytes) -> Result<bytes::Bytes> {
        Ok(value.clone())
    }

    fn decode(&self, payload: &bytes::Bytes, _version: Option<&[u8]>) -> Result<bytes::Bytes> {
        Ok(payload.clone())
    }
}

/// The `STRING` schema: UTF-8 text.
#[derive(Debug, Clone, Copy, Default)]
pub struct Text;

impl Schema for Text {
    type Value = String;

    fn info(&self) -> Option<SchemaInfo> {
        Some(SchemaInfo::plain("String", SchemaType::String))
    }

    fn encode(&self, value: &String) -> Result<bytes::Bytes> {
        Ok(bytes::Bytes::copy_from_slice(value.as_bytes()))
    }

    fn decode(&self, payload: &bytes::Bytes, _version: Option<&[u8]>) -> Result<String> {
        match std::str::from_utf8(payload) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => Err(Error::Schema(format!("not text: {error}"))),
        }
    }
}

#[cfg(test)]
mod tests;
