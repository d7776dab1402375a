//! The schema of a REST produce request, and the encoding of payload text to bytes according to
//! that schema.

use crate::gateway::fields::JsonRequestFields;
use crate::pool::HttpMemoryReservation;
use bytes::Bytes;
use vela_client::schema::{KeyValue, SchemaType};
use vela_client::{Schema, SchemaInfo};
use vela_payload::{EncodedMessage, Notation, PayloadSchema};
use vela_schema as stored;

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

/// Encodes the payloads of one request.
pub(super) struct RestPayloadEncoder {
    schema: PayloadSchema,
    notation: Notation,
    /// The memory of the schema, and for encoding one message at a time.
    _schema_lease: HttpMemoryReservation,
    value_lease: HttpMemoryReservation,
}

impl RestPayloadEncoder {
    pub(super) fn of(
        schema: &SchemaInfo,
        notation: Notation,
        [mut lease, value_lease]: [HttpMemoryReservation; 2],
    ) -> Result<Self, String> {
        let schema =
            PayloadSchema::for_encoding(&schema.to_proto(), notation, &mut lease.reserver())?;
        Ok(Self {
            schema,
            notation,
            _schema_lease: lease,
            value_lease,
        })
    }

    /// Encodes a payload. With a KeyValue schema, the message key in `key` is taken as the pair's
    /// key.
    pub(super) fn encode(
        &mut self,
        key: &mut Option<String>,
        payload: &str,
    ) -> Result<EncodedMessage, String> {
        let key = key.take_if(|_| self.schema.has_key());
        self.schema.encode(
            key.as_deref(),
            payload,
            self.notation,
            &mut self.value_lease.reserver(),
        )
    }
}
