//! Formats received messages for standard output.

use super::args::{Connection, Output, Receive};
use super::topic_schema::WriterSchemas;
use super::value::CliPayloadSchema;
use crate::Client;
use crate::message::Message;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::json;
use std::fmt::Write as _;
use std::io::{self, Write};
use std::sync::Arc;

/// Writes received messages in the selected output format.
pub(super) struct MessagePrinter {
    output: Output,
    as_json: bool,
    schemas: Option<Arc<WriterSchemas>>,
}

/// What is printed of a message's contents.
struct ShownContents<'a> {
    key: Option<&'a str>,
    /// `None` if the value is null.
    value: Option<&'a [u8]>,
    fault: Option<String>,
}

impl MessagePrinter {
    pub(super) fn new(
        connection: &Connection,
        arguments: &Receive,
        schema: &CliPayloadSchema,
    ) -> Self {
        Self {
            output: arguments.output,
            as_json: connection.json,
            schemas: match schema {
                CliPayloadSchema::Writers(schemas) => Some(schemas.clone()),
                _ => None,
            },
        }
    }

    /// Fetches the schema that [`Self::show`] needs for a message, unless the consumer has.
    pub(super) async fn prepare(&self, client: &Client, message: &Message<Bytes>) {
        if let Some(schemas) = &self.schemas {
            schemas.prepare(client, message.raw()).await;
        }
    }

    pub(super) fn show(&self, out: &mut impl Write, message: &Message<Bytes>) -> io::Result<()> {
        let (value, fault) = match message.value() {
            _ if message.is_null() => (None, None),
            Ok(value) => (Some(&value[..]), None),
            Err(error) => (Some(&message.payload()[..]), Some(error.to_string())),
        };
        let (raw, key) = (message.raw(), message.key());
        let mut shown = ShownContents { key, value, fault };
        let binary_key = key.filter(|_| raw.key_is_base64());
        let binary_key = binary_key.and_then(|it| BASE64.decode(it).ok());
        let key_bytes = binary_key.as_deref().or(key.map(str::as_bytes));
        let decoded = self
            .schemas
            .as_ref()
            .and_then(|it| it.decode(raw, key_bytes));
        if let Some(decoded) = &decoded {
            let text = decoded.value.as_deref().map(str::as_bytes);
            shown = ShownContents {
                key: decoded.key.as_deref().or(key),
                value: text.or(value).filter(|_| !decoded.is_null),
                fault: decoded.problem.clone(),
            };
        }
        if self.as_json {
            return writeln!(out, "{}", to_json(message, shown));
        }
        let value = shown.value.unwrap_or_default();
        match self.output {
            Output::Raw => out.write_all(value),
            Output::Hex => {
                head(out, message, &shown)?;
                writeln!(out, "{}", hex(value))
            }
            Output::Text => {
                head(out, message, &shown)?;
                writeln!(out, "{}", String::from_utf8_lossy(value))
            }
        }
    }
}

/// Writes a message's prefix (`key:[…], properties:[…], content:`) in the format of
/// `pulsar-client`.
fn head(
    out: &mut impl Write,
    message: &Message<Bytes>,
    shown: &ShownContents<'_>,
) -> io::Result<()> {
    write!(out, "id:[{}], ", message.id())?;
    if let Some(key) = shown.key {
        write!(out, "key:[{key}], ")?;
    }
    let properties: Vec<_> = message
        .properties()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    if !properties.is_empty() {
        write!(out, "properties:[{}], ", properties.join(", "))?;
    }
    if let Some(fault) = &shown.fault {
        write!(out, "undecodable ({fault}), ")?;
    }
    write!(out, "content:")
}

fn to_json(message: &Message<Bytes>, shown: ShownContents<'_>) -> serde_json::Value {
    let raw = message.raw();
    let properties: serde_json::Map<_, _> = message
        .properties()
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect();
    let mut object = json!({
        "topic": message.topic(),
        "message_id": message.id().to_string(),
        "key": shown.key,
        "properties": properties,
        "publish_time": raw.publish_time(),
        "event_time": raw.event_time(),
        "sequence_id": message.sequence_id(),
        "producer_name": message.producer_name(),
        "redelivery_count": message.redelivery_count(),
    });
    let (name, value) = match shown.value.map(|it| (it, str::from_utf8(it))) {
        None => ("value", serde_json::Value::Null),
        Some((_, Ok(text))) => ("value", text.into()),
        Some((bytes, Err(_))) => ("value_base64", BASE64.encode(bytes).into()),
    };
    if let Some(object) = object.as_object_mut() {
        object.insert(name.to_owned(), value);
        if let Some(fault) = shown.fault {
            object.insert("undecodable".to_owned(), fault.into());
        }
    }
    object
}

fn hex(bytes: &[u8]) -> String {
    let mut digits = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(digits, "{byte:02x}");
    }
    digits
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::*;
    use crate::core::consumer::ReceivedMessage;
    use crate::{MessageId, schema};
    use vela_proto::{KeyValue, MessageMetadata};

    fn message(payload: &'static [u8]) -> Message<Bytes> {
        let raw = ReceivedMessage {
            topic: "t".into(),
            id: MessageId::entry(1, 2),
            payload: Bytes::from_static(payload),
            metadata: Arc::new(MessageMetadata {
                producer_name: "p".into(),
                partition_key: Some("k".into()),
                properties: vec![KeyValue {
                    key: "a".into(),
                    value: "b".into(),
                }],
                ..MessageMetadata::default()
            }),
            single: None,
            redelivery_count: 0,
            encrypted: false,
        };
        Message::new(raw, Arc::new(schema::Bytes))
    }

    fn shown(payload: &'static [u8], output: Output, as_json: bool) -> String {
        let mut out = Vec::new();
        let printer = MessagePrinter {
            output,
            as_json,
            schemas: None,
        };
        printer.show(&mut out, &message(payload)).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn in_each_form() {
        let head = "id:[1:2:-1:-1], key:[k], properties:[a=b], content:";
        assert_eq!(shown(b"text", Output::Text, false), format!("{head}text\n"));
        assert_eq!(
            shown(b"\x00\xff", Output::Hex, false),
            format!("{head}00ff\n")
        );
        assert_eq!(shown(b"text", Output::Raw, false), "text");
        let object: serde_json::Value =
            serde_json::from_str(&shown(b"\xff", Output::Text, true)).unwrap();
        assert_eq!(object["value_base64"], "/w==");
        assert_eq!(object["properties"]["a"], "b");
        let object: serde_json::Value =
            serde_json::from_str(&shown(b"text", Output::Hex, true)).unwrap();
        assert_eq!(
            (&object["value"], &object["key"]),
            (&"text".into(), &"k".into())
        );
    }
}
