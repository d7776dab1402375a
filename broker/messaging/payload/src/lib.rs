//! Converts between messages and the text that people read and type.
//!
//! The web UI, its search, `vela subscriptions peek` and `vela-client` all show messages through
//! [`PayloadSchema::decode`]. The text is exact: [`PayloadSchema::encode`] turns it into a message
//! with the same value. Schemas and payloads come from clients, so neither is trusted.
//!
//! This crate is internal: any release may change its API.

mod avro;
mod budget;
mod fields;
mod json;
mod primitive;
mod protobuf;
#[cfg(test)]
mod tests;
mod value;

use std::borrow::Cow;

use bytes::{Buf, BufMut};
use vela_schema::{Schema, SchemaType};

use self::budget::Budget;
use self::value::ValueSchema;

pub use self::fields::{Difference, Field, differences};
pub use self::json::contains_text;

/// Reserves the given total of bytes, and returns whether that succeeded.
pub type ReserveMemory<'a> = &'a mut dyn FnMut(usize) -> bool;

/// The notation of a value that is to be encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notation {
    /// The text of [`PayloadSchema::decode`]. A JSON value must fit its schema.
    Shown,
    /// That of Pulsar's REST API: Avro's JSON encoding, any JSON, and no Protobuf.
    Rest,
}

impl Notation {
    fn check(self, kind: SchemaType) -> Result<(), String> {
        use SchemaType::{AutoConsume, External, KeyValue, Protobuf, ProtobufNative};
        let name = kind.name();
        match (self, kind) {
            (Self::Rest, Protobuf | ProtobufNative | KeyValue | AutoConsume | External) => Err(
                format!("REST produce cannot encode messages of the schema type {name}"),
            ),
            (Self::Shown, KeyValue | AutoConsume | External) => {
                Err(format!("Text cannot be encoded as the schema type {name}"))
            }
            _ => Ok(()),
        }
    }
}

/// A parsed schema. The default stands for a topic without one.
#[derive(Default)]
pub struct PayloadSchema {
    value: ValueSchema,
    key: Option<KeySchema>,
}

/// The key of a `KEY_VALUE` schema.
struct KeySchema {
    schema: ValueSchema,
    /// Whether the key is the message's key. Otherwise it precedes the value in the payload.
    is_separated: bool,
}

/// A message as text.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DecodedMessage<'a> {
    /// `None` if there is no key, or if it is not text.
    pub key: Option<Cow<'a, str>>,
    /// `None` if the value is null, or if it is not text.
    pub value: Option<Cow<'a, str>>,
    /// Whether the value is null.
    pub is_null: bool,
    /// Why the text is not all of the value, or not the value that the schema describes.
    pub problem: Option<String>,
}

/// The bytes of a message.
#[derive(Debug, PartialEq, Eq)]
pub struct EncodedMessage {
    /// The payload.
    pub payload: Vec<u8>,
    /// The message's key, if a `KEY_VALUE` schema stores its key there.
    pub key: Option<Vec<u8>>,
}

impl PayloadSchema {
    /// Parses a schema of the protocol, as [`Self::parse`] does.
    ///
    /// # Errors
    /// As there, and for an unknown type.
    pub fn from_wire(
        schema: &vela_proto::Schema,
        reserve: ReserveMemory<'_>,
    ) -> Result<Self, String> {
        Self::parse(
            &Schema::from_wire(schema).map_err(|it| it.to_string())?,
            reserve,
        )
    }

    /// Like [`Self::from_wire`], for a schema whose values are to be written in `notation`.
    ///
    /// # Errors
    /// As there, and if the notation cannot express the schema's values.
    pub fn for_encoding(
        schema: &vela_proto::Schema,
        notation: Notation,
        reserve: ReserveMemory<'_>,
    ) -> Result<Self, String> {
        let schema = Schema::from_wire(schema).map_err(|it| it.to_string())?;
        if schema.kind == SchemaType::KeyValue {
            let (key, value) = schema.key_and_value().map_err(|it| it.to_string())?;
            notation.check(key.kind).and(notation.check(value.kind))?;
        } else {
            notation.check(schema.kind)?;
        }
        Self::parse(&schema, reserve)
    }

    /// Parses a schema. `reserve` is asked for the memory that the result takes.
    ///
    /// # Errors
    /// The definition is invalid or too large, or the memory was refused.
    pub fn parse(schema: &Schema, reserve: ReserveMemory<'_>) -> Result<Self, String> {
        let budget = &mut Budget::for_schema(reserve);
        if schema.kind != SchemaType::KeyValue {
            let value = ValueSchema::parse(schema, budget)?;
            return Ok(Self { value, key: None });
        }
        let (key, value) = schema.key_and_value().map_err(|it| it.to_string())?;
        Ok(Self {
            key: Some(KeySchema {
                schema: ValueSchema::parse(&key, budget)?,
                is_separated: schema.property("kv.encoding.type") == Some("SEPARATED"),
            }),
            value: ValueSchema::parse(&value, budget)?,
        })
    }

    /// Returns whether the schema says nothing about the bytes.
    pub fn is_plain(&self) -> bool {
        self.key.is_none() && self.value.kind == SchemaType::None
    }

    /// Returns whether the schema encodes the message's key too.
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the type of the value, which is the second half of a `KEY_VALUE` schema.
    pub fn value_type(&self) -> SchemaType {
        self.value.kind
    }

    /// Decodes a message, whose payload is `None` if it is null. A message that does not fit the
    /// schema is shown as if there were none, with a problem.
    pub fn decode<'a>(
        &self,
        key: Option<&'a [u8]>,
        payload: Option<&'a [u8]>,
        reserve: ReserveMemory<'_>,
    ) -> DecodedMessage<'a> {
        let size = [key, payload].into_iter().flatten().map(<[u8]>::len).sum();
        let decoded = self.try_decode(key, payload, &mut Budget::for_message(size, reserve));
        decoded.unwrap_or_else(|error| DecodedMessage {
            key: key.and_then(primitive::printable).map(Cow::from),
            value: payload.and_then(primitive::printable).map(Cow::from),
            is_null: payload.is_none(),
            problem: Some(format!("the message cannot be decoded: {error}")),
        })
    }

    fn try_decode<'a>(
        &self,
        mut key: Option<&'a [u8]>,
        mut value: Option<&'a [u8]>,
        budget: &mut Budget<'_>,
    ) -> Result<DecodedMessage<'a>, String> {
        if let (Some(mut pair), Some(false)) = (value, self.key.as_ref().map(|it| it.is_separated))
        {
            (key, value) = (take_half(&mut pair)?, take_half(&mut pair)?);
        }
        let mut problem = None;
        let mut text = |schema: &ValueSchema, bytes: Option<&'a [u8]>| {
            bytes.map_or(Ok(None), |it| schema.decode(it, budget, &mut problem))
        };
        let plain = ValueSchema::default();
        Ok(DecodedMessage {
            key: text(self.key.as_ref().map_or(&plain, |it| &it.schema), key)?,
            value: text(&self.value, value)?,
            is_null: value.is_none(),
            problem,
        })
    }

    /// Encodes a message. Only a schema that [has a key](Self::has_key) uses `key`.
    ///
    /// # Errors
    /// The value or the key does not fit the schema, and the text names the field; or the memory was
    /// refused.
    pub fn encode(
        &self,
        key: Option<&str>,
        value: &str,
        notation: Notation,
        reserve: ReserveMemory<'_>,
    ) -> Result<EncodedMessage, String> {
        let budget = &mut Budget::for_text(value.len(), reserve);
        let unfit = |what: &str, error| format!("The {what} does not fit the schema: {error}");
        let value = self.value.encode(value, notation, budget);
        let payload = value.map_err(|error| unfit("payload", error))?;
        let Some(own) = &self.key else {
            return Ok(EncodedMessage { payload, key: None });
        };
        let key = key
            .map(|it| own.schema.encode(it, notation, budget))
            .transpose();
        let key = key.map_err(|error| unfit("key", error))?;
        if own.is_separated {
            return Ok(EncodedMessage { payload, key });
        }
        let halves = [key, Some(payload)];
        let mut payload = Vec::new();
        for half in halves {
            payload.put_i32(half.as_ref().map_or(-1, |bytes| bytes.len() as i32));
            payload.extend(half.unwrap_or_default());
        }
        Ok(EncodedMessage { payload, key: None })
    }

    /// Returns a value from which to write a test message, if the schema has a definition.
    pub fn sample(&self) -> Option<String> {
        self.value.sample()
    }

    /// Lists the fields, nested ones included. Returns `None` if there are too many.
    pub fn fields(&self) -> Option<Vec<Field>> {
        let mut list = fields::FieldList::default();
        match &self.key {
            None => self.value.list_fields("", &mut list)?,
            Some(key) => {
                for (path, half) in [("key", &key.schema), ("value", &self.value)] {
                    list.add(Field::new(path.into(), half.kind.name().into()))?;
                    half.list_fields(path, &mut list)?;
                }
            }
        }
        Some(list.into_fields())
    }
}

/// Takes the key or the value off a payload that has both, each after its length. A negative length
/// stands for null.
fn take_half<'a>(pair: &mut &'a [u8]) -> Result<Option<&'a [u8]>, String> {
    let length = pair.try_get_i32().map_err(|_| budget::TOO_SHORT)?;
    let Ok(length) = usize::try_from(length) else {
        return Ok(None);
    };
    Ok(Some(pair.split_off(..length).ok_or(budget::TOO_SHORT)?))
}
