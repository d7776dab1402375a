//! Parses the body of a REST produce request. As in Pulsar, a field of the wrong JSON type gives
//! 400, and other errors give 500.

use crate::body::RequestBody;
use crate::gateway::fields::{JsonRequestFields, ProduceMessageFields, time_at};
use crate::gateway::memory::SEND_OVERHEAD;
use crate::gateway::rest::schema::RestPayloadEncoder;
use crate::given::RawJson;
use crate::response::{self, ApiError};
use crate::wall_ms;
use axum::http::StatusCode;
use bytes::Bytes;
use vela_client::Outgoing;
use vela_payload::Notation;

/// Maximum number of messages per request. Larger requests are rejected with 413.
const MESSAGES_MAX: usize = 10_000;

pub(super) struct RestProduceRequest {
    pub(super) producer_name: Option<String>,
    pub(super) schema_version: Option<u64>,
    /// A Vela extension for the web UI: the producer declares no schema, so no schema is registered
    /// for the topic.
    pub(super) schemaless: bool,
    /// Another extension for the web UI: with `asShown`, payloads are written as it shows them.
    pub(super) notation: Notation,
    pub(super) key_schema: Option<String>,
    pub(super) value_schema: Option<String>,
    pub(super) messages: Vec<RestProduceMessage>,
}

pub(super) struct RestProduceMessage {
    payload: String,
    envelope: ProduceMessageFields,
    event_time: Option<u64>,
    pub(super) sequence_id: Option<u64>,
    local: bool,
}

fn malformed(text: String) -> ApiError {
    response::malformed(&text).into()
}

pub(super) fn failed(text: &str) -> ApiError {
    response::reason(StatusCode::INTERNAL_SERVER_ERROR, text).into()
}

impl RestProduceRequest {
    pub(super) fn read(body: &RequestBody) -> Result<Self, ApiError> {
        let mut fields = match body.json()? {
            body if body.is_null() => return Err(failed("The request has no body")),
            body => JsonRequestFields::of(body).map_err(malformed)?,
        };
        let messages = fields.list("messages").map_err(malformed)?;
        let messages = messages.ok_or_else(|| failed("The body has no list \"messages\""))?;
        let count = messages.clone().count();
        if count > MESSAGES_MAX {
            let text =
                format!("A request may have at most {MESSAGES_MAX} messages, this one has {count}");
            return Err(response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into());
        }
        let version = fields.integer("schemaVersion").map_err(malformed)?;
        let schemaless = fields.flag("schemaless").map_err(malformed)?;
        let notation = match fields.flag("asShown").map_err(malformed)? {
            // Defaults can make a value far larger than its text, and only one value is charged.
            true if count > 1 => {
                return Err(malformed("With asShown, a request has one message".into()));
            }
            true => Notation::Shown,
            false => Notation::Rest,
        };
        let mut text = |name| {
            Ok::<_, ApiError>(
                fields
                    .text(name)
                    .map_err(malformed)?
                    .filter(|text| !text.is_empty()),
            )
        };
        Ok(Self {
            producer_name: text("producerName")?,
            schemaless,
            notation,
            key_schema: text("keySchema")?,
            value_schema: text("valueSchema")?,
            schema_version: version.and_then(|version| u64::try_from(version).ok()),
            messages: messages
                .map(RestProduceMessage::read)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns the memory in bytes that the messages use until they are stored, excluding the
    /// request body itself.
    pub(super) fn size(&self) -> usize {
        let each = |message: &RestProduceMessage| {
            message.payload.len() + message.envelope.overhead() + SEND_OVERHEAD
        };
        self.messages.iter().map(each).sum()
    }
}

impl RestProduceMessage {
    fn read(message: RawJson<'_>) -> Result<Self, ApiError> {
        let mut fields = JsonRequestFields::of(message).map_err(malformed)?;
        let payload = fields.text("payload").map_err(malformed)?;
        let event_time = fields.positive("eventTime");
        let sequence_id = fields.integer("sequenceId").map_err(malformed)?;
        Ok(Self {
            payload: payload.ok_or_else(|| failed("A message has no payload"))?,
            envelope: ProduceMessageFields::take(&mut fields).map_err(malformed)?,
            event_time: event_time
                .map_err(|text| failed(&format!("{text} of milliseconds since 1970")))?,
            sequence_id: sequence_id.and_then(|id| u64::try_from(id).ok()),
            local: fields.flag("disableReplication").map_err(malformed)?,
        })
    }

    pub(super) fn encode(
        mut self,
        encoder: &mut RestPayloadEncoder,
    ) -> Result<Outgoing<Bytes>, String> {
        let encoded = encoder.encode(&mut self.envelope.key, &self.payload)?;
        let mut message = self.envelope.wrap(
            encoded.payload.into(),
            self.event_time.unwrap_or_else(wall_ms),
        );
        if let Some(key) = encoded.key {
            message = message.key_bytes(key);
        }
        if let Some(time) = self.event_time {
            message = message.event_time(time_at(time));
        }
        if let Some(id) = self.sequence_id {
            message = message.sequence_id(id);
        }
        Ok(if self.local {
            message.disable_replication()
        } else {
            message
        })
    }
}
