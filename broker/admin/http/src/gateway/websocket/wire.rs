//! Message ids, deliveries and encryption keys in the JSON of the WebSocket API.

use crate::gateway::fields::{BASE64, JsonRequestFields};
use crate::given::RawJson;
use base64::Engine as _;
use jiff::Timestamp;
use prost::Message as _;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use vela_client::{AsMessageId, CompressionType, Encryption, MessageId, ReceivedMessage};
use vela_proto::{EncryptionKeys, KeyValue, MessageIdData};

/// Maximum number of messages per batch that the internal Pulsar client accepts. A message id with
/// a larger batch size is invalid.
const BATCH_MAX: i32 = 1 << 20;

pub(super) const COMPRESSIONS: [(&str, CompressionType); 5] = [
    ("NONE", CompressionType::None),
    ("LZ4", CompressionType::Lz4),
    ("ZLIB", CompressionType::Zlib),
    ("ZSTD", CompressionType::Zstd),
    ("SNAPPY", CompressionType::Snappy),
];

/// Extra protobuf field after `MessageIdData` that carries the topic name, for sockets that consume
/// several topics. Other parsers skip this field.
#[derive(prost::Message)]
struct MessageIdTopicExtension {
    #[prost(string, optional, tag = "1000")]
    topic: Option<String>,
}

/// A message id that a client has sent.
pub(super) struct WebSocketMessageId {
    pub(super) id: MessageId,
    topic: Option<String>,
}

impl AsMessageId for &WebSocketMessageId {
    fn message_id(&self) -> MessageId {
        self.id
    }

    fn topic_name(&self) -> Option<&str> {
        self.topic.as_deref()
    }
}

impl WebSocketMessageId {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let read = || {
            let bytes = BASE64.decode(text).ok()?;
            let id = MessageId::from_bytes(&bytes)
                .ok()
                .filter(|id| id.batch_size <= BATCH_MAX)?;
            let topic = MessageIdTopicExtension::decode(bytes.as_slice())
                .ok()?
                .topic;
            Some(Self { id, topic })
        };
        read().ok_or_else(|| "messageId is not the id of a message".to_owned())
    }
}

/// Encodes a message id as base64. As in Pulsar, the batch size is written even if it is 0.
pub(super) fn id_text(id: MessageId, topic: Option<&str>) -> String {
    let mut bytes = MessageIdData {
        batch_size: Some(id.batch_size),
        ..id.to_data()
    }
    .encode_to_vec();
    bytes.extend(
        MessageIdTopicExtension {
            topic: topic.map(str::to_owned),
        }
        .encode_to_vec(),
    );
    BASE64.encode(bytes)
}

/// Formats a timestamp as ISO 8601 in UTC. Producers set their own timestamps, so times beyond the
/// year 9999 are clamped.
fn time_text(millis: u64) -> String {
    let time = i64::try_from(millis)
        .ok()
        .and_then(|millis| Timestamp::from_millisecond(millis).ok());
    time.unwrap_or(Timestamp::MAX).to_string()
}

fn object(pairs: &[KeyValue]) -> Value {
    pairs
        .iter()
        .map(|pair| (pair.key.as_str(), pair.value.as_str()))
        .collect()
}

/// Returns the JSON text of a delivery up to its payload. The base64 payload and [`DELIVERY_END`]
/// follow.
pub(super) fn delivery_start(message: &ReceivedMessage, name_topic: bool) -> String {
    let topic = name_topic.then_some(&*message.topic);
    let mut fields = Map::new();
    let mut put = |name: &str, value: Option<Value>| {
        fields.extend(value.map(|value| (name.to_owned(), value)))
    };
    put("messageId", Some(id_text(message.id, topic).into()));
    put("properties", Some(object(message.properties())));
    put(
        "publishTime",
        Some(time_text(message.publish_time()).into()),
    );
    put("redeliveryCount", Some(message.redelivery_count.into()));
    put(
        "eventTime",
        message.event_time().map(|time| time_text(time).into()),
    );
    put("key", message.key().map(Value::from));
    put(
        "encryptionContext",
        Encryption::of(&message.metadata)
            .as_ref()
            .map(encryption_context),
    );
    let mut text = Value::Object(fields).to_string();
    text.pop();
    text + ",\"payload\":\""
}

pub(super) const DELIVERY_END: &str = "\"}";

fn encryption_context(encryption: &Encryption) -> Value {
    let keys = encryption.keys.iter().map(|key| {
        (
            key.key.as_str(),
            json!({ "keyValue": BASE64.encode(&key.value), "metadata": object(&key.metadata) }),
        )
    });
    let (compression, size) = encryption.compression.unwrap_or_default();
    let name = COMPRESSIONS
        .iter()
        .find(|(_, each)| *each == compression)
        .map(|(name, _)| *name);
    json!({
        "keys": keys.collect::<Value>(), "param": BASE64.encode(&encryption.param), "compressionType": name,
        "uncompressedMessageSize": size, "batchSize": encryption.batch_size,
    })
}

/// Parses the `encryptionKeys` parameter, which is base64 of
/// `{"NAME":{"keyValue":BASE64,"metadata":{...}}}`.
pub(super) fn encryption_keys(text: &str) -> Result<Vec<EncryptionKeys>, String> {
    let json = BASE64.decode(text.replace(' ', "+")).ok();
    let keys = json
        .as_deref()
        .and_then(|json| RawJson::parse(str::from_utf8(json).ok()?).ok()?.members());
    let keys =
        keys.map(|keys| BTreeMap::from_iter(keys.map(|(name, key)| (name.into_owned(), key))));
    let keys = keys.filter(|keys| !keys.is_empty()).ok_or(
        "expected base64 of a JSON object of keys. The client has to encrypt: the broker has no keys of its own",
    )?;
    let key = |(key, fields)| {
        let mut fields = JsonRequestFields::of(fields)?;
        let metadata = fields
            .pairs("metadata")?
            .into_iter()
            .map(|(key, value)| KeyValue { key, value });
        Ok(EncryptionKeys {
            key,
            metadata: metadata.collect(),
            value: fields.base64("keyValue")?.ok_or("keyValue is missing")?,
        })
    };
    keys.into_iter().map(key).collect()
}
