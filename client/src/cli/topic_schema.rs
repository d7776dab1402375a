//! Converts messages to and from text with the schemas that their topic has.

use crate::message::{MessageKey, OutgoingMessage};
use crate::schema::{SchemaInfo, SchemaType};
use crate::{Client, Error, ReceivedMessage, Result};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use vela_payload::{DecodedMessage, EncodedMessage, Notation, PayloadSchema};
use vela_proto::ServerError;

type ParsedSchema = Arc<std::result::Result<PayloadSchema, String>>;

fn parse(info: &SchemaInfo) -> std::result::Result<PayloadSchema, String> {
    PayloadSchema::from_wire(&info.to_proto(), &mut |_| true)
}

fn version_of(message: &ReceivedMessage) -> &[u8] {
    message.schema_version().map_or(&[], |it| it)
}

/// The schemas with which the received messages were written, by topic and version.
#[derive(Default)]
pub(super) struct WriterSchemas(Mutex<BTreeMap<String, BTreeMap<Vec<u8>, ParsedSchema>>>);

impl WriterSchemas {
    fn get(&self, topic: &str, version: &[u8]) -> Option<ParsedSchema> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(topic)?.get(version).cloned()
    }

    pub(super) fn wants(&self, topic: &str, version: &[u8]) -> bool {
        !version.is_empty() && self.get(topic, version).is_none()
    }

    pub(super) fn learn(&self, topic: &str, version: &[u8], writer: &SchemaInfo) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = known.entry(topic.to_owned()).or_default();
        versions.insert(version.to_vec(), Arc::new(parse(writer)));
    }

    /// A message that names no version is decoded with its topic's latest schema, which is kept under
    /// the empty version. Without one, or without the permission to read it, the message stays bytes.
    pub(super) async fn prepare(&self, client: &Client, message: &ReceivedMessage) {
        let topic = &*message.topic;
        if version_of(message).is_empty() && self.get(topic, &[]).is_none() {
            let latest = client.schema(topic, None).await.map(|(info, _)| info);
            let none = |_| SchemaInfo::plain("", SchemaType::None);
            self.learn(topic, &[], &latest.unwrap_or_else(none));
        }
    }

    /// Decodes a message whose key has the bytes `key`. Returns `None` if it has no schema.
    pub(super) fn decode<'a>(
        &self,
        message: &'a ReceivedMessage,
        key: Option<&'a [u8]>,
    ) -> Option<DecodedMessage<'a>> {
        let version = version_of(message);
        let problem = match self.get(&message.topic, version).as_deref() {
            Some(Ok(schema)) if schema.is_plain() => return None,
            Some(Ok(schema)) => {
                let payload = Some(&message.payload[..]).filter(|_| !message.is_null());
                return Some(schema.decode(key, payload, &mut |_| true));
            }
            Some(Err(error)) => format!("its schema cannot be used: {error}"),
            None => "the broker did not give its schema".to_owned(),
        };
        Some(DecodedMessage {
            is_null: message.is_null(),
            problem: Some(problem),
            ..DecodedMessage::default()
        })
    }
}

/// The latest schema of a topic.
pub(super) struct LatestSchema {
    pub(super) info: SchemaInfo,
    parsed: PayloadSchema,
}

impl LatestSchema {
    /// Returns `None` if the topic has no schema.
    pub(super) async fn fetch(client: &Client, topic: &str) -> Result<Option<Self>> {
        let info = match client.schema(topic, None).await {
            Ok((info, _)) if info.kind != SchemaType::None => info,
            Ok(_)
            | Err(Error::Broker {
                code: ServerError::TopicNotFound,
                ..
            }) => return Ok(None),
            Err(error) => return Err(error),
        };
        let parsed = PayloadSchema::for_encoding(&info.to_proto(), Notation::Shown, &mut |_| true);
        let parsed = parsed.map_err(Error::Schema)?;
        Ok(Some(Self { info, parsed }))
    }

    pub(super) fn encode(&self, key: Option<&str>, value: &[u8]) -> Result<EncodedMessage> {
        // A string is sent as it is. Any other value may come from a file in UTF-16, or with a byte
        // order mark.
        let text = match self.parsed.value_type().name() {
            "STRING" | "NONE" => str::from_utf8(value)
                .map(Cow::from)
                .map_err(|it| it.to_string()),
            _ => vela_input::text(value.to_vec()).map(Cow::from),
        };
        let text =
            text.map_err(|error| Error::Schema(format!("the value is not text: {error}")))?;
        (self
            .parsed
            .encode(key, &text, Notation::Shown, &mut |_| true))
        .map_err(Error::Schema)
    }

    /// With a `KEY_VALUE` schema, the message's key becomes the key of the pair.
    pub(super) fn encode_message(&self, value: &[u8], message: &mut OutgoingMessage) -> Result<()> {
        let key = message.key.take_if(|_| self.parsed.has_key());
        let encoded = self.encode(key.as_ref().map(|it| it.text.as_str()), value)?;
        message.payload = encoded.payload.into();
        if let Some(key) = encoded.key {
            message.key = Some(MessageKey::bytes(key));
        }
        Ok(())
    }
}
