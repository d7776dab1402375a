//! Publishes received messages to another topic, with the schema that they were written with.

use bytes::Bytes;

use crate::message::{RawOutgoingMessage, key_of};
use crate::{Client, OutgoingMessage, ReceivedMessage, Result, Schema, SchemaInfo};

/// A pass-through schema for payloads that are already encoded.
pub(crate) struct PreEncodedSchema(pub(crate) Option<SchemaInfo>);

impl PreEncodedSchema {
    /// Fetches the schema that `message` was written with, if it has a schema version.
    pub(crate) async fn like(client: &Client, message: &ReceivedMessage) -> Result<Self> {
        let Some(version) = version_of(message) else {
            return Ok(Self(None));
        };
        let (info, _) = client.schema(&message.topic, Some(version)).await?;
        Ok(Self(Some(info)))
    }
}

impl Schema for PreEncodedSchema {
    type Value = Bytes;

    fn info(&self) -> Option<SchemaInfo> {
        self.0.clone()
    }

    fn encode(&self, value: &Bytes) -> Result<Bytes> {
        Ok(value.clone())
    }

    fn decode(&self, payload: &Bytes, _version: Option<&[u8]>) -> Result<Bytes> {
        Ok(payload.clone())
    }
}

/// Returns a message's schema version. An empty version, which some clients write, counts as none.
pub(crate) fn version_of(message: &ReceivedMessage) -> Option<Bytes> {
    let version = message.schema_version();
    version.filter(|version| !version.is_empty()).cloned()
}

/// Copies a received message for republishing, replacing its properties. A non-UTF-8 property keeps
/// its original bytes if it stays at the same index.
pub(crate) fn copy_of(
    message: &ReceivedMessage,
    properties: Vec<vela_proto::KeyValue>,
) -> RawOutgoingMessage {
    let pairs = properties.into_iter().map(|pair| (pair.key, pair.value));
    let outgoing = OutgoingMessage {
        payload: message.payload.clone(),
        null_value: message.is_null(),
        key: key_of(message),
        ordering_key: message.ordering_key().cloned(),
        properties: pairs.collect(),
        event_time: message.event_time(),
        ..OutgoingMessage::default()
    };
    match message.strings() {
        Some(strings) => RawOutgoingMessage::new(outgoing, strings),
        None => outgoing.into(),
    }
}
