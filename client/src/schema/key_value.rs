//! The key-value schema. Key and value are either both in the payload, or the key is stored as the
//! message key.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Schema, SchemaInfo, SchemaType};
use crate::message::{MessageKey, OutgoingMessage, ReceivedMessage, key_bytes_of};
use crate::{Error, Result};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Where a key-value schema stores the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeyValueEncoding {
    /// In the payload, before the value.
    #[default]
    Inline,
    /// In the message's key.
    Separated,
}

/// The `KEY_VALUE` schema, whose values are pairs of a key and a value with separate schemas.
#[derive(Debug, Clone, Default)]
pub struct KeyValue<K, V> {
    key: K,
    value: V,
    encoding: KeyValueEncoding,
}

impl<K: Schema, V: Schema> KeyValue<K, V> {
    /// Creates a schema that stores both key and value in the payload.
    #[must_use]
    pub fn inline(key: K, value: V) -> Self {
        let encoding = KeyValueEncoding::Inline;
        Self {
            key,
            value,
            encoding,
        }
    }

    /// Creates a schema that stores the key as the message's key and the value in the payload.
    #[must_use]
    pub fn separated(key: K, value: V) -> Self {
        let encoding = KeyValueEncoding::Separated;
        Self {
            key,
            value,
            encoding,
        }
    }
}

impl<K: Schema, V: Schema> Schema for KeyValue<K, V> {
    type Value = (K::Value, V::Value);

    fn info(&self) -> Option<SchemaInfo> {
        let part = |info: Option<SchemaInfo>| {
            info.unwrap_or_else(|| SchemaInfo::plain("BYTES", SchemaType::None))
        };
        let (key, value) = (part(self.key.info()), part(self.value.info()));
        let mut data = BytesMut::with_capacity(8 + key.data.len() + value.data.len());
        put(&mut data, &key.data)?;
        put(&mut data, &value.data)?;
        let mut properties = Vec::new();
        for (side, info) in [("key", &key), ("value", &value)] {
            let of_schema: serde_json::Map<_, _> = info
                .properties
                .iter()
                .map(|(name, value)| (name.clone(), value.clone().into()))
                .collect();
            properties.push((format!("{side}.schema.name"), info.name.clone()));
            properties.push((
                format!("{side}.schema.type"),
                type_name(info.kind).to_owned(),
            ));
            properties.push((
                format!("{side}.schema.properties"),
                serde_json::Value::Object(of_schema).to_string(),
            ));
        }
        let encoding = match self.encoding {
            KeyValueEncoding::Inline => "INLINE",
            KeyValueEncoding::Separated => "SEPARATED",
        };
        properties.push(("kv.encoding.type".to_owned(), encoding.to_owned()));
        Some(SchemaInfo {
            name: "KeyValue".to_owned(),
            kind: SchemaType::KeyValue,
            data: data.freeze(),
            properties,
        })
    }

    fn encode(&self, (key, value): &Self::Value) -> Result<Bytes> {
        let (key, value) = (self.key.encode(key)?, self.value.encode(value)?);
        let mut both = BytesMut::with_capacity(8 + key.len() + value.len());
        let fits = put(&mut both, &key).and_then(|()| put(&mut both, &value));
        fits.ok_or_else(|| Error::Schema("a part of the pair is larger than 2 GiB".to_owned()))?;
        Ok(both.freeze())
    }

    fn decode(&self, payload: &Bytes, version: Option<&[u8]>) -> Result<Self::Value> {
        let mut rest = payload.clone();
        let (key, value) = (take(&mut rest)?, take(&mut rest)?);
        Ok((
            self.key.decode(&key, version)?,
            self.value.decode(&value, version)?,
        ))
    }

    fn encode_message(&self, pair: &Self::Value, message: &mut OutgoingMessage) -> Result<()> {
        match self.encoding {
            KeyValueEncoding::Inline => message.payload = self.encode(pair)?,
            KeyValueEncoding::Separated => {
                message.key = Some(MessageKey::bytes(self.key.encode(&pair.0)?));
                message.payload = self.value.encode(&pair.1)?;
            }
        }
        Ok(())
    }

    fn decode_message(&self, message: &ReceivedMessage) -> Result<Self::Value> {
        let (key, value) = match self.encoding {
            KeyValueEncoding::Inline => {
                let mut rest = message.payload.clone();
                (take(&mut rest)?, take(&mut rest)?)
            }
            KeyValueEncoding::Separated => {
                let Some(key) = key_bytes_of(message) else {
                    return Err(Error::Schema(format!("message {} has no key", message.id)));
                };
                (key, message.payload.clone())
            }
        };
        Ok((
            self.key.decode_message(&part_of(message, key))?,
            self.value.decode_message(&part_of(message, value))?,
        ))
    }

    fn wants_version(&self, version: &[u8]) -> bool {
        self.key.wants_version(version) || self.value.wants_version(version)
    }

    fn learn(&self, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        let (key, value) = parts_of(writer)?;
        self.key.learn(version, &key)?;
        self.value.learn(version, &value)
    }

    fn wants_version_of(&self, topic: &str, version: &[u8]) -> bool {
        self.key.wants_version_of(topic, version) || self.value.wants_version_of(topic, version)
    }

    fn learn_version_of(&self, topic: &str, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        let (key, value) = parts_of(writer)?;
        self.key.learn_version_of(topic, version, &key)?;
        self.value.learn_version_of(topic, version, &value)
    }
}

/// Returns one part of a pair as a message, so that its schema sees the topic and the schema
/// version. The null flag is cleared, because a pair with a null value still has a key.
fn part_of(message: &ReceivedMessage, payload: Bytes) -> ReceivedMessage {
    let mut part = ReceivedMessage {
        topic: Arc::clone(&message.topic),
        metadata: Arc::clone(&message.metadata),
        payload,
        single: None,
        ..*message
    };
    if part.is_null() {
        Arc::make_mut(&mut part.metadata).null_value = None;
    }
    part
}

/// Splits the description of a key-value schema into those of its key and its value.
fn parts_of(pair: &SchemaInfo) -> Result<(SchemaInfo, SchemaInfo)> {
    let mut rest = pair.data.clone();
    let mut part = |side: &str| {
        let property = |name: &str| {
            let name = format!("{side}.schema.{name}");
            let found = pair.properties.iter().find(|(it, _)| *it == name);
            found.map_or("", |(_, value)| value.as_str())
        };
        let mut kinds = (0..=i32::from(u8::MAX)).filter_map(|it| SchemaType::try_from(it).ok());
        let kind = kinds.find(|kind| type_name(*kind) == property("type"));
        let properties: BTreeMap<String, String> =
            serde_json::from_str(property("properties")).unwrap_or_default();
        take(&mut rest).map(|data| SchemaInfo {
            name: property("name").to_owned(),
            kind: kind.unwrap_or(SchemaType::None),
            data,
            properties: properties.into_iter().collect(),
        })
    };
    Ok((part("key")?, part("value")?))
}

fn put(to: &mut BytesMut, part: &[u8]) -> Option<()> {
    to.put_i32(i32::try_from(part.len()).ok()?);
    to.put_slice(part);
    Some(())
}

/// Reads a four-byte length and that many bytes. A length of -1 (null) gives an empty slice.
fn take(rest: &mut Bytes) -> Result<Bytes> {
    let short = || Error::Schema("a key/value pair is truncated".to_owned());
    let length = rest.try_get_i32().map_err(|_| short())?;
    let length = usize::try_from(length).unwrap_or(0);
    if length > rest.len() {
        return Err(short());
    }
    Ok(rest.split_to(length))
}

/// Returns the name of a schema type as used in the properties of a key-value schema.
fn type_name(kind: SchemaType) -> &'static str {
    match kind {
        SchemaType::None => "BYTES",
        SchemaType::String => "STRING",
        SchemaType::Json => "JSON",
        SchemaType::Protobuf => "PROTOBUF",
        SchemaType::Avro => "AVRO",
        SchemaType::Bool => "BOOLEAN",
        SchemaType::Int8 => "INT8",
        SchemaType::Int16 => "INT16",
        SchemaType::Int32 => "INT32",
        SchemaType::Int64 => "INT64",
        SchemaType::Float => "FLOAT",
        SchemaType::Double => "DOUBLE",
        SchemaType::Date => "DATE",
        SchemaType::Time => "TIME",
        SchemaType::Timestamp => "TIMESTAMP",
        SchemaType::KeyValue => "KEY_VALUE",
        SchemaType::Instant => "INSTANT",
        SchemaType::LocalDate => "LOCAL_DATE",
        SchemaType::LocalTime => "LOCAL_TIME",
        SchemaType::LocalDateTime => "LOCAL_DATE_TIME",
        SchemaType::ProtobufNative => "PROTOBUF_NATIVE",
        SchemaType::AutoConsume => "AUTO_CONSUME",
        SchemaType::External => "EXTERNAL",
    }
}
