//! Maps an outgoing message's fields to the protocol's metadata messages.

use bytes::Bytes;
use vela_proto::{Exact, KeyValue, MessageMetadata, SingleMessageMetadata, Strings};

use crate::message::{MessageKey, OutgoingMessage};

/// Returns an upper estimate of the bytes that a message occupies in a batch.
pub(crate) fn batch_len(message: &OutgoingMessage) -> usize {
    const FIXED: usize = 32;
    let properties = message.properties.iter();
    let properties = properties.map(|(k, v)| k.len() + v.len() + 12);
    FIXED
        + message.payload.len()
        + message.key.as_ref().map_or(0, |key| key.text.len() + 6)
        + message.ordering_key.as_ref().map_or(0, |key| key.len() + 6)
        + properties.sum::<usize>()
}

/// Returns whether a message may be batched. Delayed messages and messages with `replicate_to` may
/// not.
pub(crate) fn can_be_batched(message: &OutgoingMessage) -> bool {
    message.deliver_at.is_none() && message.replicate_to.is_empty()
}

fn split_key(key: Option<MessageKey>) -> (Option<String>, Option<bool>) {
    match key {
        Some(MessageKey { text, base64 }) => (Some(text), base64.then_some(true)),
        None => (None, None),
    }
}

/// Splits a message into its `SingleMessageMetadata` for a batch and its payload.
pub(crate) fn single(message: OutgoingMessage, sequence_id: u64) -> (SingleMessageMetadata, Bytes) {
    let (partition_key, partition_key_b64_encoded) = split_key(message.key);
    let metadata = SingleMessageMetadata {
        properties: key_values(message.properties),
        partition_key,
        partition_key_b64_encoded,
        event_time: message.event_time,
        ordering_key: message.ordering_key,
        sequence_id: Some(sequence_id),
        null_value: message.null_value.then_some(true),
        ..Default::default()
    };
    (metadata, message.payload)
}

/// Builds a batch's metadata from its first message, as other clients do: the keys for Key_Shared,
/// and the schema version.
pub(crate) fn of_batch(message: &OutgoingMessage) -> MessageMetadata {
    let (partition_key, partition_key_b64_encoded) = split_key(message.key.clone());
    MessageMetadata {
        partition_key,
        partition_key_b64_encoded,
        ordering_key: message.ordering_key.clone(),
        schema_version: message.schema_version.clone(),
        ..Default::default()
    }
}

/// Splits an unbatched message into its `MessageMetadata` and its payload.
pub(crate) fn alone(message: OutgoingMessage) -> (MessageMetadata, Bytes) {
    let (partition_key, partition_key_b64_encoded) = split_key(message.key);
    let metadata = MessageMetadata {
        properties: key_values(message.properties),
        partition_key,
        partition_key_b64_encoded,
        replicate_to: message.replicate_to,
        event_time: message.event_time,
        ordering_key: message.ordering_key,
        deliver_at_time: message.deliver_at.and_then(|at| i64::try_from(at).ok()),
        schema_version: message.schema_version,
        null_value: message.null_value.then_some(true),
        ..Default::default()
    };
    (metadata, message.payload)
}

/// Prepares a message whose partition key or properties are not valid UTF-8. `strings` has their
/// raw bytes, which are returned for encoding while the `String` fields `key` and `properties` are
/// cleared. Does nothing if `strings` is `None`.
pub(crate) fn exact<const NAME: u32, const KEY: u32, const PROPERTIES: u32>(
    strings: Option<Strings>,
    key: &mut Option<String>,
    properties: &mut Vec<KeyValue>,
) -> Option<Exact<NAME, KEY, PROPERTIES>> {
    let strings = strings?;
    (*key, *properties) = (None, Vec::new());
    Some(Exact::ToSend(Box::new(strings)))
}

pub(crate) fn key_values(pairs: Vec<(String, String)>) -> Vec<KeyValue> {
    pairs
        .into_iter()
        .map(|(key, value)| KeyValue { key, value })
        .collect()
}
