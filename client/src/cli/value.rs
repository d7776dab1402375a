//! Converts between the text that the user types or sees and the payloads of messages with a
//! schema.

use super::args::{Output, Produce, Receive, SchemaArguments, SchemaKind};
use super::topic_schema::{LatestSchema, WriterSchemas};
use crate::message::OutgoingMessage;
use crate::schema::{Avro, Json, Schema, SchemaInfo, Text, value_of};
use crate::{Client, Error, ReceivedMessage, Result};
use bytes::Bytes;
use serde_json::Value;
use std::sync::Arc;
use vela_input::{read_text, text};

/// The schema selected on the command line. Its values are bytes: the payload itself, or its JSON
/// representation for Avro.
pub(super) enum CliPayloadSchema {
    Plain,
    Text,
    Json(Json<Value>),
    Avro(Box<Avro<Value>>),
    /// Collects the schemas of the received messages, with which they are printed.
    Writers(Arc<WriterSchemas>),
    /// Encodes text with the topic's latest schema.
    Latest(Box<LatestSchema>),
}

impl CliPayloadSchema {
    pub(super) fn for_receiving(arguments: &Receive) -> Result<Self> {
        let is_decoded = arguments.output == Output::Text && !arguments.hide_content;
        match arguments.schema.schema_type {
            None | Some(SchemaKind::Auto) if is_decoded => Ok(Self::Writers(Arc::default())),
            _ => Self::of(&arguments.schema),
        }
    }

    pub(super) async fn for_sending(client: &Client, arguments: &Produce) -> Result<Self> {
        if arguments.schema.schema_type != Some(SchemaKind::Auto) {
            return Self::of(&arguments.schema);
        }
        let latest = LatestSchema::fetch(client, &arguments.topic).await?;
        Ok(latest.map_or(Self::Plain, |it| Self::Latest(Box::new(it))))
    }

    fn of(arguments: &SchemaArguments) -> Result<Self> {
        let definition = || match &arguments.schema_definition {
            // Trim surrounding whitespace, which would make the broker register a new schema
            // version.
            Some(path) => read_text(path)
                .map(|text| text.trim().to_owned())
                .map_err(|error| {
                    Error::Schema(format!("the definition in {}: {error}", path.display()))
                }),
            None => Err(Error::Config {
                setting: "schema-definition",
                value: "missing".to_owned(),
                reason: "a schema of kind json or avro has a definition: name its file".to_owned(),
            }),
        };
        Ok(match arguments.schema_type.unwrap_or(SchemaKind::Bytes) {
            SchemaKind::Auto | SchemaKind::Bytes => Self::Plain,
            SchemaKind::String => Self::Text,
            SchemaKind::Json => Self::Json(Json::with_definition(&definition()?)?),
            SchemaKind::Avro => Self::Avro(Box::new(Avro::with_definition(&definition()?)?)),
        })
    }
}

fn parse(value: &Bytes) -> Result<Value> {
    serde_json::from_slice(value)
        // Retry after decoding the text, in case the file has a byte order mark or is UTF-16.
        .or_else(|error| match text(value.to_vec()) {
            Ok(text) => serde_json::from_str(&text).map_err(|_| error.to_string()),
            Err(cause) => Err(cause),
        })
        .map_err(|error| Error::Schema(format!("the value is not JSON: {error}")))
}

impl Schema for CliPayloadSchema {
    type Value = Bytes;

    fn info(&self) -> Option<SchemaInfo> {
        match self {
            Self::Plain | Self::Writers(_) => None,
            Self::Latest(schema) => Some(schema.info.clone()),
            Self::Text => Text.info(),
            Self::Json(schema) => schema.info(),
            Self::Avro(schema) => schema.info(),
        }
    }

    fn encode(&self, value: &Bytes) -> Result<Bytes> {
        match self {
            Self::Plain | Self::Writers(_) => Ok(value.clone()),
            Self::Latest(schema) => Ok(schema.encode(None, value)?.payload.into()),
            Self::Text => Text.decode(value, None).and_then(|text| Text.encode(&text)),
            Self::Json(schema) => schema.encode(&parse(value)?),
            Self::Avro(schema) => schema.encode(&parse(value)?),
        }
    }

    fn encode_message(&self, value: &Bytes, message: &mut OutgoingMessage) -> Result<()> {
        if let Self::Latest(schema) = self {
            return schema.encode_message(value, message);
        }
        message.payload = self.encode(value)?;
        Ok(())
    }

    fn decode(&self, payload: &Bytes, version: Option<&[u8]>) -> Result<Bytes> {
        match self {
            Self::Avro(schema) => Ok(schema.decode(payload, version)?.to_string().into()),
            // Return the payload without validation, so that malformed messages can be inspected.
            _ => Ok(payload.clone()),
        }
    }

    fn decode_message(&self, message: &ReceivedMessage) -> Result<Bytes> {
        match self {
            Self::Avro(schema) => Ok(schema.decode_message(message)?.to_string().into()),
            _ => value_of(message).cloned(),
        }
    }

    fn wants_version_of(&self, topic: &str, version: &[u8]) -> bool {
        match self {
            Self::Avro(schema) => schema.wants_version_of(topic, version),
            Self::Writers(schemas) => schemas.wants(topic, version),
            _ => false,
        }
    }

    fn learn_version_of(&self, topic: &str, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        match self {
            Self::Avro(schema) => schema.learn_version_of(topic, version, writer),
            Self::Writers(schemas) => {
                schemas.learn(topic, version, writer);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn avro_is_written_and_shown_as_json() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let definition = r#"{"name":"Order","type":"record","fields":[{"name":"id","type":["null","int"]},{"name":"item","type":["null","string"]}]}"#;
        std::fs::write(file.path(), definition).unwrap();
        let arguments = |kind| SchemaArguments {
            schema_type: Some(kind),
            schema_definition: Some(file.path().to_owned()),
        };
        let avro = CliPayloadSchema::of(&arguments(SchemaKind::Avro)).unwrap();
        let value = Bytes::from_static(br#"{"id":7,"item":"nut"}"#);
        let encoded = avro.encode(&value).unwrap();
        assert_eq!(encoded, [2, 14, 2, 6, b'n', b'u', b't'].as_slice());
        assert_eq!(avro.decode(&encoded, None).unwrap(), value);
        avro.encode(&Bytes::from_static(b"nonsense")).unwrap_err();
        let json = CliPayloadSchema::of(&arguments(SchemaKind::Json)).unwrap();
        assert_eq!(json.encode(&value).unwrap(), value);
        json.encode(&Bytes::from_static(b"{")).unwrap_err();
        // The encoding and line endings of the files must not affect the definition or the value.
        let saved = |text: &str| -> Vec<u8> {
            let lines = format!("\u{feff}{}\r\n", text.replace(',', ",\r\n"));
            lines.encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        std::fs::write(file.path(), saved(definition)).unwrap();
        let again = CliPayloadSchema::of(&arguments(SchemaKind::Avro)).unwrap();
        assert_eq!(
            again.info().unwrap().data,
            definition.replace(',', ",\n").as_bytes()
        );
        let value = saved(r#"{"id":7,"item":"nut"}"#).into();
        assert_eq!(again.encode(&value).unwrap(), encoded);
        CliPayloadSchema::Text
            .encode(&Bytes::from_static(b"\xff"))
            .unwrap_err();
    }
}
