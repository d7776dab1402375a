//! Converts message metadata to HTTP response headers, with the same names and formats as Apache
//! Pulsar.

use crate::clock::time;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use serde_json::{Map, Value};
use vela_engine::admin::transactions::EntryTransactionState;
use vela_log::Position;
use vela_proto::{BrokerEntryMetadata, CompressionType, MessageMetadata};

/// The prefix of every header name.
const PREFIX: &str = "X-Pulsar-";
/// Name of the header that is repeated for each of a message's encryption keys.
const ENCRYPTION_KEYS: &str = "Base64-encryption-keys";

/// The message that the headers describe.
pub(super) struct PeekedMessageMetadata<'a> {
    pub(super) position: Position,
    pub(super) metadata: &'a MessageMetadata,
    pub(super) broker_metadata: BrokerEntryMetadata,
    /// Size of the stored payload, in bytes.
    pub(super) size: usize,
    pub(super) transaction: EntryTransactionState,
}

impl PeekedMessageMetadata<'_> {
    /// Returns `value` as a header value if the message belongs to a transaction. The entry state
    /// is checked too, because the Go client puts no transaction id in the metadata.
    fn in_transaction(&self, value: bool) -> Option<String> {
        let EntryTransactionState {
            is_aborted,
            is_open,
            ..
        } = self.transaction;
        (is_aborted || is_open || self.metadata.txnid_least_bits.is_some())
            .then(|| value.to_string())
    }
}

type MessageHeaderSpec = (
    &'static str,
    fn(&PeekedMessageMetadata<'_>) -> Option<String>,
);

/// The message headers, in Pulsar's order. A field that the producer did not set gets no header.
const HEADERS: [MessageHeaderSpec; 37] = [
    ("Message-ID", |message| Some(message.position.to_string())),
    ("Broker-Entry-METADATA-timestamp", |message| {
        message.broker_metadata.broker_timestamp.map(time)
    }),
    ("Broker-Entry-METADATA-index", |message| {
        text(message.broker_metadata.index)
    }),
    ("PROPERTY", |message| Some(properties(message.metadata))),
    ("publish-time", |message| {
        Some(time(message.metadata.publish_time))
    }),
    ("event-time", |message| {
        message.metadata.event_time.map(time)
    }),
    ("deliver-at-time", |message| {
        let at = message.metadata.deliver_at_time?;
        Some(time(u64::try_from(at).unwrap_or(0)))
    }),
    ("num-batch-message", |message| {
        text(message.metadata.num_messages_in_batch)
    }),
    ("batch-size", |message| {
        message.metadata.num_messages_in_batch?;
        Some(message.size.to_string())
    }),
    ("null-value", |message| text(message.metadata.null_value)),
    ("PROPERTY-TOTAL-CHUNKS", |message| {
        text(message.metadata.num_chunks_from_msg)
    }),
    ("PROPERTY-CHUNK-ID", |message| {
        text(message.metadata.chunk_id)
    }),
    ("Is-Encrypted", |message| {
        Some((!message.metadata.encryption_keys.is_empty()).to_string())
    }),
    ("producer-name", |message| {
        Some(message.metadata.producer_name.clone())
    }),
    ("sequence-id", |message| {
        Some(message.metadata.sequence_id.to_string())
    }),
    ("replicated-from", |message| {
        message.metadata.replicated_from.clone()
    }),
    ("replicated-to", |message| {
        let clusters = &message.metadata.replicate_to;
        (!clusters.is_empty()).then(|| clusters.join(","))
    }),
    ("partition-key", |message| {
        message.metadata.partition_key.clone()
    }),
    ("compression", |message| {
        let kind = CompressionType::try_from(message.metadata.compression?).ok()?;
        Some(kind.as_str_name().to_owned())
    }),
    ("uncompressed-size", |message| {
        text(message.metadata.uncompressed_size)
    }),
    ("encryption-algo", |message| {
        message.metadata.encryption_algo.clone()
    }),
    ("Base64-encryption-param", |message| {
        base64(message.metadata.encryption_param.as_ref())
    }),
    ("Base64-schema-version", |message| {
        base64(message.metadata.schema_version.as_ref())
    }),
    ("partition-key-b64-encoded", |message| {
        text(message.metadata.partition_key_b64_encoded)
    }),
    ("Base64-ordering-key", |message| {
        base64(message.metadata.ordering_key.as_ref())
    }),
    ("marker-type", |message| text(message.metadata.marker_type)),
    ("txnid-least-bits", |message| {
        text(message.metadata.txnid_least_bits.map(u64::cast_signed))
    }),
    ("txnid-most-bits", |message| {
        text(message.metadata.txnid_most_bits.map(u64::cast_signed))
    }),
    ("txn-aborted", |message| {
        message.in_transaction(message.transaction.is_aborted)
    }),
    ("txn-uncommitted", |message| {
        message.in_transaction(message.transaction.is_open)
    }),
    ("txn-consumable", |message| {
        Some(message.transaction.is_readable.to_string())
    }),
    ("highest-sequence-id", |message| {
        text(message.metadata.highest_sequence_id)
    }),
    ("uuid", |message| message.metadata.uuid.clone()),
    ("num-chunks-from-msg", |message| {
        text(message.metadata.num_chunks_from_msg)
    }),
    ("total-chunk-msg-size", |message| {
        text(message.metadata.total_chunk_msg_size)
    }),
    ("chunk-id", |message| text(message.metadata.chunk_id)),
    ("null-partition-key", |message| {
        text(message.metadata.null_partition_key)
    }),
];

/// Returns all header names, capitalized as in Pulsar.
pub(super) fn names() -> impl Iterator<Item = String> {
    let names = HEADERS.iter().map(|(name, _)| *name);
    let names = names.chain([ENCRYPTION_KEYS]);
    names.map(|name| format!("{PREFIX}{name}"))
}

/// Adds the headers of a message.
pub(super) fn add(headers: &mut HeaderMap, message: &PeekedMessageMetadata<'_>) {
    let keys = message.metadata.encryption_keys.iter();
    let keys = keys.map(|key| (ENCRYPTION_KEYS, STANDARD.encode(key.encode_to_vec())));
    let others = HEADERS.iter();
    let others = others.filter_map(|(name, value)| Some((*name, value(message)?)));
    for (name, text) in others.chain(keys) {
        let name = HeaderName::from_bytes(format!("{PREFIX}{name}").as_bytes());
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(&latin(&text))) {
            headers.append(name, value);
        }
    }
}

fn text(value: Option<impl ToString>) -> Option<String> {
    value.map(|value| value.to_string())
}

fn base64(bytes: Option<impl AsRef<[u8]>>) -> Option<String> {
    bytes.map(|bytes| STANDARD.encode(bytes))
}

/// Returns the message properties as ASCII-only JSON, so that any text is safe in a header.
fn properties(metadata: &MessageMetadata) -> String {
    let properties = metadata.properties.iter();
    let properties: Map<String, Value> = properties
        .map(|each| (each.key.clone(), Value::from(each.value.as_str())))
        .collect();
    let mut ascii = String::new();
    for c in Value::Object(properties).to_string().chars() {
        if c.is_ascii() && !c.is_ascii_control() {
            ascii.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            ascii.push_str(&format!("\\u{unit:04x}"));
        }
    }
    ascii
}

/// Encodes a header value as Latin-1 without control characters. As in Java servers, other
/// characters become question marks, so a producer's text cannot inject another header.
fn latin(text: &str) -> Vec<u8> {
    let bytes = text
        .chars()
        .map(|c| u8::try_from(u32::from(c)).unwrap_or(b'?'));
    bytes
        .map(|byte| if byte < 32 || byte == 127 { b'?' } else { byte })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use vela_proto::{EncryptionKeys, KeyValue};

    fn headers_of(metadata: &MessageMetadata) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let position = Position::new(5, 7);
        let size = 3;
        let message = PeekedMessageMetadata {
            broker_metadata: BrokerEntryMetadata::default(),
            position,
            metadata,
            size,
            transaction: EntryTransactionState::default(),
        };
        add(&mut headers, &message);
        headers
    }

    fn all(headers: &HeaderMap, name: &str) -> Vec<String> {
        let values = headers.get_all(format!("{PREFIX}{name}")).iter();
        let values = values.map(|value| value.as_bytes().iter().map(|byte| char::from(*byte)));
        values.map(Iterator::collect).collect()
    }

    fn pair(key: &str, value: &str) -> KeyValue {
        KeyValue {
            key: key.to_owned(),
            value: value.to_owned(),
        }
    }

    /// The expected headers are those that Apache Pulsar 5.0.1 returns.
    #[test]
    fn what_has_no_text_comes_in_base64() {
        let key = |key: &str, value: &[u8]| EncryptionKeys {
            key: key.to_owned(),
            value: value.to_vec().into(),
            metadata: Vec::new(),
        };
        let mut second = key("k2", b"two");
        second.metadata.push(pair("m", "n"));
        let headers = headers_of(&MessageMetadata {
            encryption_keys: vec![key("k1", b"\x01\xff"), second],
            encryption_param: Some(b"\0\x01\x02".to_vec().into()),
            schema_version: Some(b"\0\0\0\0\0\0\0\x03".to_vec().into()),
            ordering_key: Some(b"\xff\0o".to_vec().into()),
            ..MessageMetadata::default()
        });
        for (name, values) in [
            ("Is-Encrypted", vec!["true"]),
            (
                "Base64-encryption-keys",
                vec!["CgJrMRICAf8=", "CgJrMhIDdHdvGgYKAW0SAW4="],
            ),
            ("Base64-encryption-param", vec!["AAEC"]),
            ("Base64-schema-version", vec!["AAAAAAAAAAM="]),
            ("Base64-ordering-key", vec!["/wBv"]),
        ] {
            assert_eq!(all(&headers, name), values, "{name}");
        }
    }

    #[test]
    fn what_was_not_set_has_no_header() {
        let headers = headers_of(&MessageMetadata::default());
        let mut names: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let always = [
            "x-pulsar-is-encrypted",
            "x-pulsar-message-id",
            "x-pulsar-producer-name",
            "x-pulsar-property",
            "x-pulsar-publish-time",
            "x-pulsar-sequence-id",
            "x-pulsar-txn-consumable",
        ];
        assert_eq!(names, always);
        assert_eq!(all(&headers, "PROPERTY"), ["{}"]);
    }

    #[test]
    fn properties_come_back_as_they_were_written() {
        let written = [("ü☃", "é\r\n\"q\"\t𝄞\u{7f}"), ("X-Evil: 1", ""), ("a", "b")];
        let headers = headers_of(&MessageMetadata {
            properties: written.map(|(key, value)| pair(key, value)).to_vec(),
            ..MessageMetadata::default()
        });
        let value = all(&headers, "PROPERTY").remove(0);
        assert!(value.is_ascii(), "{value}");
        let read: Map<String, Value> = serde_json::from_str(&value).unwrap();
        for (key, value) in written {
            assert_eq!(read.get(key).and_then(Value::as_str), Some(value));
        }
    }

    #[test]
    fn text_cannot_begin_a_header() {
        let headers = headers_of(&MessageMetadata {
            producer_name: "prod☃ü".to_owned(),
            partition_key: Some("key\r\nX-Evil: 1".to_owned()),
            ..MessageMetadata::default()
        });
        assert_eq!(all(&headers, "partition-key"), ["key??X-Evil: 1"]);
        assert_eq!(all(&headers, "producer-name"), ["prod?ü"]);
    }
}
