//! The WebSocket producer. Each message gets one response, and responses are sent in message order.

use super::socket::{WebSocketConnection, WebSocketProducerOrConsumer, WebSocketUpgradeRequest};
use super::wire::{self, COMPRESSIONS};
use super::{WebSocketCloseReason, WebSocketTopic, options};
use crate::gateway::fields::{JsonRequestFields, ProduceMessageFields, time_at};
use crate::gateway::memory::GatewayMemoryReservation;
use crate::gateway::{reason_of, refusal, status_of};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState, wall_ms};
use axum::http::StatusCode;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::Value;
use std::convert::Infallible;
use tokio::sync::mpsc;
use vela_client::{
    Encryption, Error, HashingScheme, MessageId, Outgoing, Producer, ProducerBuilder, RoutingMode,
    SendFuture,
};
use vela_limiter::{MemoryLimit, Reservation};
use vela_proto::EncryptionKeys;

/// Maximum number of messages per socket that are awaiting a response. At the limit, the socket is
/// no longer read.
const PENDING_MAX: usize = 1000;
/// Maximum total text size of a socket's messages that are awaiting a response. A larger message is
/// sent alone.
const PENDING_BYTES: u64 = 2 << 20;

/// Pulsar's error codes in the `result` field of a message that was not stored.
const NOT_JSON: u8 = 3;
const BAD_FIELD: u8 = 7;
const SEND_FAILED: u8 = 8;

pub(super) async fn open(
    api: ApiState,
    upgrade: WebSocketUpgradeRequest,
    WebSocketTopic(target): WebSocketTopic,
    params: QueryParams,
) -> ApiResult {
    let keys = params
        .get("encryptionKeys")
        .map(wire::encryption_keys)
        .transpose();
    let keys = keys.map_err(|text| response::invalid(&format!("encryptionKeys: {text}")))?;
    let pending = options::number(&params, "maxPendingMessages")?.filter(|most| *most > 0);
    let link = api
        .gateway
        .link(&upgrade.caller, "WebSocket")
        .map_err(|error| refusal(&error))?;
    let builder = configure(link.client.producer(target.name.as_str()), &params)?;
    let endpoint = WebSocketProducer {
        producer: builder.build().await.map_err(|error| refusal(&error))?,
        keys,
        pending_max: pending.unwrap_or(PENDING_MAX).min(PENDING_MAX),
    };
    Ok(upgrade.accept(&api, link, endpoint))
}

fn configure(
    mut builder: ProducerBuilder<Bytes>,
    params: &QueryParams,
) -> Result<ProducerBuilder<Bytes>, ApiError> {
    let routing = [
        ("SinglePartition", RoutingMode::SinglePartition),
        ("RoundRobinPartition", RoutingMode::RoundRobin),
        ("CustomPartition", RoutingMode::SinglePartition),
    ];
    let hashing = [
        ("JavaStringHash", HashingScheme::JavaStringHash),
        ("Murmur3_32Hash", HashingScheme::Murmur3_32Hash),
    ];
    if let Some(name) = params.get("producerName").filter(|name| !name.is_empty()) {
        builder = builder.name(name);
    }
    // As in the Java client, the first message gets the sequence id `initialSequenceId` + 1.
    if let Some(last @ -1..) = options::number::<i64>(params, "initialSequenceId")? {
        builder = builder.initial_sequence_id(last.saturating_add(1).unsigned_abs());
    }
    if let Some(time) = options::millis(params, "sendTimeoutMillis")? {
        builder = builder.send_timeout(time);
    }
    if let Some(most) = options::number(params, "batchingMaxMessages")? {
        builder = builder.batching_max_messages(most);
    }
    if let Some(delay) = options::millis(params, "batchingMaxPublishDelay")? {
        builder = builder.batching_max_publish_delay(delay);
    }
    Ok(builder
        .batching(params.flag("batchingEnabled"))
        .routing_mode(options::choice(params, "messageRoutingMode", &routing)?)
        .hashing_scheme(options::choice(params, "hashingScheme", &hashing)?)
        .compression(options::choice(params, "compressionType", &COMPRESSIONS)?))
}

struct WebSocketProducer {
    producer: Producer<Bytes>,
    /// The encryption keys, if the client encrypts its payloads.
    keys: Option<Vec<EncryptionKeys>>,
    pending_max: usize,
}

/// A published message whose response has not been sent yet.
struct PendingWebSocketSend {
    context: Option<String>,
    outcome: Result<DetachableSendFuture, WebSocketSendError>,
    _memory: (
        GatewayMemoryReservation,
        Option<GatewayMemoryReservation>,
        Reservation,
    ),
}

enum WebSocketSendError {
    Input(u8, String),
    Send(Error),
}

/// A pending send, which continues in the background if the socket closes before the receipt
/// arrives.
struct DetachableSendFuture(Option<SendFuture>);

impl Drop for DetachableSendFuture {
    fn drop(&mut self) {
        if let Some(send) = self.0.take() {
            send.detach();
        }
    }
}

impl DetachableSendFuture {
    async fn stored(mut self) -> Result<MessageId, Error> {
        self.0.as_mut().ok_or(Error::Closed("the send"))?.await
    }
}

/// A message parsed from the client's JSON.
struct ParsedProducerMessage {
    message: Outgoing<Bytes>,
    encryption: Option<Encryption>,
    /// Memory overhead in bytes, beyond the size of the JSON text.
    overhead: usize,
}

impl WebSocketProducerOrConsumer for WebSocketProducer {
    async fn run(&self, socket: &WebSocketConnection) -> WebSocketCloseReason {
        let (queue, answers) = mpsc::channel(self.pending_max);
        let Err(end) = tokio::select! {
            end = self.publish(socket, queue) => end,
            end = self.answer(socket, answers) => end,
        };
        end
    }

    async fn close(&self) -> vela_client::Result<()> {
        self.producer.close().await
    }
}

impl WebSocketProducer {
    async fn publish(
        &self,
        socket: &WebSocketConnection,
        queue: mpsc::Sender<PendingWebSocketSend>,
    ) -> Result<Infallible, WebSocketCloseReason> {
        let bytes = MemoryLimit::new(PENDING_BYTES);
        loop {
            let place = queue
                .reserve()
                .await
                .map_err(|_| Error::Closed("the socket"))?;
            let (text, charge) = socket.receive().await?;
            let share = bytes.reserve(text.len() as u64).await;
            let (context, parsed) = self.parse(text);
            let overhead = parsed.as_ref().ok().filter(|parsed| parsed.overhead > 0);
            let overhead = overhead.map(|parsed| socket.account.force(parsed.overhead));
            let outcome = match parsed {
                Ok(parsed) => self.send(parsed).await.map_err(WebSocketSendError::Send),
                Err(failure) => Err(failure),
            };
            place.send(PendingWebSocketSend {
                context,
                outcome,
                _memory: (charge, overhead, share),
            });
        }
    }

    async fn send(&self, parsed: ParsedProducerMessage) -> Result<DetachableSendFuture, Error> {
        let send = match parsed.encryption {
            Some(encryption) => {
                self.producer
                    .send_encrypted(parsed.message, encryption)
                    .await?
            }
            None => self.producer.send(parsed.message).await?,
        };
        Ok(DetachableSendFuture(Some(send)))
    }

    /// Parses a client message, and returns its `context` field along with the result.
    fn parse(
        &self,
        text: String,
    ) -> (
        Option<String>,
        Result<ParsedProducerMessage, WebSocketSendError>,
    ) {
        let fields = JsonRequestFields::parse(&text)
            .and_then(|mut fields| Ok((fields.text("context")?, fields)));
        match fields {
            Ok((context, fields)) => (
                context,
                self.message(fields)
                    .map_err(|text| WebSocketSendError::Input(BAD_FIELD, text)),
            ),
            Err(text) => (None, Err(WebSocketSendError::Input(NOT_JSON, text))),
        }
    }

    fn message(&self, mut fields: JsonRequestFields) -> Result<ParsedProducerMessage, String> {
        let payload = fields.base64("payload")?.ok_or("payload is missing")?;
        let envelope = ProduceMessageFields::take(&mut fields)?;
        let keys = self.keys.iter().flatten().map(prost::Message::encoded_len);
        let overhead = envelope.overhead() + keys.sum::<usize>();
        let mut message = envelope.wrap(payload, wall_ms());
        if let Some(text) = fields.text("eventTime")? {
            let millis = text
                .parse::<Timestamp>()
                .ok()
                .and_then(|time| u64::try_from(time.as_millisecond()).ok());
            let millis = millis.ok_or(
                "eventTime must be ISO 8601 with an offset, like 2024-01-02T03:04:05.678Z",
            )?;
            message = message.event_time(time_at(millis));
        }
        let encryption = self
            .keys
            .as_ref()
            .map(|keys| encryption(keys, &mut fields))
            .transpose()?;
        Ok(ParsedProducerMessage {
            message,
            encryption,
            overhead,
        })
    }

    async fn answer(
        &self,
        socket: &WebSocketConnection,
        mut answers: mpsc::Receiver<PendingWebSocketSend>,
    ) -> Result<Infallible, WebSocketCloseReason> {
        loop {
            let PendingWebSocketSend {
                context,
                outcome,
                _memory,
            } = answers.recv().await.ok_or(Error::Closed("the socket"))?;
            let stored = match outcome {
                Ok(receipt) => (socket.account.excused(receipt.stored()).await)
                    .map_err(|error| WebSocketSendError::Send(self.cause(error))),
                Err(failure) => Err(failure),
            };
            socket.send(&answer_text(context, &stored)).await?;
            // Close the socket: a producer that has lost its permission or its topic can never send
            // again.
            if let Err(WebSocketSendError::Send(error)) = stored
                && matches!(
                    status_of(&error),
                    StatusCode::FORBIDDEN | StatusCode::NOT_FOUND
                )
            {
                return Err(error.into());
            }
        }
    }

    /// Replaces a timeout with the last rejection, which is more informative. A producer retries
    /// rejected sends until they time out.
    fn cause(&self, error: Error) -> Error {
        match error {
            Error::Timeout { .. } => self.producer.last_refusal().unwrap_or(error),
            _ => error,
        }
    }
}

fn encryption(
    keys: &[EncryptionKeys],
    fields: &mut JsonRequestFields,
) -> Result<Encryption, String> {
    let mut encryption = Encryption::default();
    encryption.keys = keys.to_vec();
    encryption.param = fields
        .base64("encryptionParam")?
        .ok_or("encryptionParam is missing")?;
    encryption.compression = match (
        fields.text("compressionType")?,
        fields.integer("uncompressedMessageSize")?,
    ) {
        (None, None) => None,
        (Some(name), Some(size)) => {
            let known = COMPRESSIONS.iter().find(|(known, _)| *known == name);
            let size =
                u32::try_from(size).map_err(|_| "uncompressedMessageSize is out of range")?;
            Some((known.ok_or("compressionType is not known")?.1, size))
        }
        _ => {
            return Err(
                "compressionType and uncompressedMessageSize must be given together".to_owned(),
            );
        }
    };
    Ok(encryption)
}

fn answer_text(context: Option<String>, stored: &Result<MessageId, WebSocketSendError>) -> String {
    let context = context
        .map(|text| format!(r#""context":{},"#, Value::from(text)))
        .unwrap_or_default();
    let error =
        |code: u8, text: Value| format!(r#""errorMsg":{text},"result":"send-error:{code}""#);
    let outcome = match stored {
        Ok(id) => {
            // The id can be inserted into the JSON directly, because base64 needs no escaping.
            let id = wire::id_text(
                MessageId {
                    batch_size: 0,
                    ..*id
                },
                None,
            );
            format!(r#""messageId":"{id}","result":"ok""#)
        }
        Err(WebSocketSendError::Input(code, text)) => error(*code, text.as_str().into()),
        Err(WebSocketSendError::Send(cause)) => error(SEND_FAILED, reason_of(cause).into()),
    };
    format!(r#"{{{context}"errorCode":0,{outcome},"schemaVersion":0}}"#)
}
