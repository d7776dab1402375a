//! The schema of a REST produce request, and the encoding of payload text to bytes according to
//! that schema.

use crate::gateway::fields::JsonRequestFields;
use bytes::{Buf, BufMut, Bytes};
use jiff::{Timestamp, civil};
use serde_json::value::RawValue;
use std::fmt::Display;
use std::str::FromStr;
use vela_client::schema::{KeyValue, SchemaType};
use vela_client::{Schema, SchemaInfo};
use vela_schema::{self as stored, avro::ParsedAvroSchema};

/// A producer schema that only declares its schema info. Values are passed through, because they
/// are already encoded.
pub(crate) struct PassThroughSchema(pub(crate) Option<SchemaInfo>);

impl Schema for PassThroughSchema {
    type Value = Bytes;

    fn info(&self) -> Option<SchemaInfo> {
        self.0.clone()
    }

    fn encode(&self, value: &Bytes) -> vela_client::Result<Bytes> {
        Ok(value.clone())
    }

    fn decode(&self, payload: &Bytes, _: Option<&[u8]>) -> vela_client::Result<Bytes> {
        Ok(payload.clone())
    }
}

fn kind_of(name: &str) -> Result<SchemaType, String> {
    let kind =
        stored::SchemaType::from_name(name).and_then(|kind| SchemaType::try_from(kind as i32).ok());
    kind.ok_or_else(|| format!("\"{name:.64}\" is not a schema type"))
}

/// Builds the schema described by the request's `keySchema` and `valueSchema` fields.
pub(super) fn declared(key: Option<&str>, value: Option<&str>) -> Result<SchemaInfo, String> {
    let value = match value {
        Some(text) => parse(text).map_err(|error| format!("valueSchema: {error}"))?,
        None => SchemaInfo {
            properties: vec![("__charset".to_owned(), "UTF-8".to_owned())],
            ..SchemaInfo::plain("String", SchemaType::String)
        },
    };
    let Some(key) = key else {
        return Ok(value);
    };
    let key = parse(key).map_err(|error| format!("keySchema: {error}"))?;
    let pair = KeyValue::separated(PassThroughSchema(Some(key)), PassThroughSchema(Some(value)));
    pair.info()
        .ok_or_else(|| "The schemas are too large".to_owned())
}

fn parse(text: &str) -> Result<SchemaInfo, String> {
    let mut fields = JsonRequestFields::parse(text)?;
    Ok(SchemaInfo {
        name: fields.text("name")?.unwrap_or_default(),
        kind: kind_of(&fields.text("type")?.ok_or("type is missing")?)?,
        data: fields.base64("schema")?.unwrap_or_default(),
        properties: fields.pairs("properties")?,
    })
}

/// Encodes message payloads according to one schema.
pub(super) enum RestPayloadEncoder {
    Plain(SchemaValueEncoder),
    /// A KeyValue schema. If `separated` is set, the key is stored as the message key rather than
    /// in the payload before the value.
    Pair {
        key: SchemaValueEncoder,
        value: SchemaValueEncoder,
        separated: bool,
    },
}

/// Encodes a single value: a whole payload, or one side of a KeyValue pair.
pub(super) enum SchemaValueEncoder {
    Avro(ParsedAvroSchema),
    Other(fn(&str) -> Result<Vec<u8>, String>),
}

/// An encoded message.
pub(super) struct EncodedRestPayload {
    pub(super) payload: Bytes,
    /// The encoded key, for a KeyValue schema with SEPARATED encoding.
    pub(super) key: Option<Vec<u8>>,
}

impl RestPayloadEncoder {
    pub(super) fn of(schema: &SchemaInfo) -> Result<Self, String> {
        if schema.kind != SchemaType::KeyValue {
            return SchemaValueEncoder::of(schema.kind, &schema.data).map(Self::Plain);
        }
        let property = |name: &str| {
            let found = schema.properties.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| value.as_str())
        };
        let mut rest = schema.data.clone();
        let mut part = |side: &str| {
            let cut = || format!("The definition of the schema's {side} is cut off");
            let length = usize::try_from(rest.try_get_i32().map_err(|_| cut())?).unwrap_or(0);
            let kind = kind_of(property(&format!("{side}.schema.type")).unwrap_or("BYTES"))?;
            let part = SchemaValueEncoder::of(kind, rest.get(..length).ok_or_else(cut)?);
            rest.advance(length);
            part
        };
        Ok(Self::Pair {
            key: part("key")?,
            value: part("value")?,
            separated: property("kv.encoding.type") == Some("SEPARATED"),
        })
    }

    /// Encodes a payload. With a KeyValue schema, the message key in `text` is taken as the pair's
    /// key.
    pub(super) fn encode(
        &self,
        text: &mut Option<String>,
        payload: &str,
    ) -> Result<EncodedRestPayload, String> {
        let unfit = |what: &str, error| format!("The {what} does not fit the schema: {error}");
        let (Self::Plain(value) | Self::Pair { value, .. }) = self;
        let value = value
            .encode(payload)
            .map_err(|error| unfit("payload", error))?;
        let Self::Pair { key, separated, .. } = self else {
            return Ok(EncodedRestPayload {
                payload: value.into(),
                key: None,
            });
        };
        let key = text.take().map(|text| key.encode(&text)).transpose();
        let key = key.map_err(|error| unfit("key", error))?;
        if *separated {
            return Ok(EncodedRestPayload {
                payload: value.into(),
                key,
            });
        }
        let mut both = Vec::new();
        for half in [key, Some(value)] {
            both.put_i32(half.as_ref().map_or(-1, |bytes| bytes.len() as i32));
            both.extend(half.unwrap_or_default());
        }
        Ok(EncodedRestPayload {
            payload: both.into(),
            key: None,
        })
    }
}

impl SchemaValueEncoder {
    fn of(kind: SchemaType, definition: &[u8]) -> Result<Self, String> {
        Ok(Self::Other(match kind {
            SchemaType::Avro => {
                let avro = ParsedAvroSchema::parse(definition).map(Self::Avro);
                return avro.map_err(|error| format!("Invalid Avro schema: {error}"));
            }
            SchemaType::None | SchemaType::String => |text| Ok(text.into()),
            SchemaType::Json => compact_json,
            SchemaType::Bool => |text| Ok(vec![parsed::<bool>(&text.to_ascii_lowercase())?.into()]),
            SchemaType::Int8 => |text| Ok(parsed::<i8>(text)?.to_be_bytes().into()),
            SchemaType::Int16 => |text| Ok(parsed::<i16>(text)?.to_be_bytes().into()),
            SchemaType::Int32 => |text| Ok(parsed::<i32>(text)?.to_be_bytes().into()),
            SchemaType::Int64 | SchemaType::Date | SchemaType::Time | SchemaType::Timestamp => {
                |text| Ok(parsed::<i64>(text)?.to_be_bytes().into())
            }
            SchemaType::Float => |text| Ok(parsed::<f32>(text)?.to_be_bytes().into()),
            SchemaType::Double => |text| Ok(parsed::<f64>(text)?.to_be_bytes().into()),
            SchemaType::Instant => |text| Ok(instant(parsed(text)?)),
            SchemaType::LocalDate => |text| Ok(epoch_day(parsed(text)?).into()),
            SchemaType::LocalTime => |text| Ok(nano_of_day(parsed(text)?).into()),
            SchemaType::LocalDateTime => |text| {
                let both: civil::DateTime = parsed(text)?;
                Ok([epoch_day(both.date()), nano_of_day(both.time())].concat())
            },
            other => {
                let name = stored::SchemaType::from_number(other as i32)
                    .map_or("?", stored::SchemaType::name);
                return Err(format!(
                    "REST produce cannot encode messages of the schema type {name}"
                ));
            }
        }))
    }

    fn encode(&self, text: &str) -> Result<Vec<u8>, String> {
        match self {
            Self::Other(encode) => encode(text),
            Self::Avro(avro) => avro
                .encode(&parsed(text)?)
                .map_err(|error| error.to_string()),
        }
    }
}

fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.trim()
        .parse()
        .map_err(|error: T::Err| format!("{:.200}", error.to_string()))
}

/// Removes whitespace from JSON text. Number formatting and field order are preserved.
fn compact_json(text: &str) -> Result<Vec<u8>, String> {
    serde_json::from_str::<&RawValue>(text).map_err(|error| error.to_string())?;
    let (mut in_string, mut escaped) = (false, false);
    let kept = text.bytes().filter(|byte| {
        in_string ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        in_string || !byte.is_ascii_whitespace()
    });
    Ok(kept.collect())
}

/// Encodes a timestamp as seconds since the Unix epoch, followed by non-negative nanoseconds.
fn instant(time: Timestamp) -> Vec<u8> {
    let (nanos, second) = (time.as_nanosecond(), 1_000_000_000);
    let mut bytes = Vec::new();
    bytes.put_i64(nanos.div_euclid(second) as i64);
    bytes.put_i32(nanos.rem_euclid(second) as i32);
    bytes
}

fn epoch_day(date: civil::Date) -> [u8; 8] {
    (date.duration_since(civil::date(1970, 1, 1)).as_hours() / 24).to_be_bytes()
}

fn nano_of_day(time: civil::Time) -> [u8; 8] {
    (time.duration_since(civil::Time::midnight()).as_nanos() as i64).to_be_bytes()
}
