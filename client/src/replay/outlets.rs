//! The producers with which a replay republishes dead letters.

use std::collections::HashMap;

use bytes::Bytes;
use vela_proto::ServerError;

use crate::core::consumer::{
    DELAY_TIME, ORIGIN_MESSAGE_ID, ORIGIN_MESSAGE_IDY_TIME, REAL_SUBSCRIPTION, REAL_TOPIC,
    RECONSUMETIMES,
};
use crate::forward::{PreEncodedSchema, copy_of, version_of};
use crate::message::RawOutgoingMessage;
use crate::{
    Client, Encryption, Error, Producer, ReceivedMessage, Result, SchemaInfo, SendFuture, TopicName,
};

/// The properties that clients add when moving a message to a retry or dead-letter topic. They are
/// removed on replay. Otherwise a message that fails again would get no retries and would carry its
/// former id.
const MARKS: [&str; 7] = [
    REAL_TOPIC,
    REAL_SUBSCRIPTION,
    ORIGIN_MESSAGE_ID,
    ORIGIN_MESSAGE_IDY_TIME,
    RECONSUMETIMES,
    DELAY_TIME,
    "RETRY_TOPIC",
];

/// Maximum total size in bytes of the schemas held by open producers. Beyond it, all producers are
/// closed before another is opened.
const SCHEMA_BYTES_MAX: usize = 1 << 20;

/// The producers that republish dead letters. There is one per target topic, which keeps that
/// topic's messages in order. A message with another schema replaces the producer.
pub(super) struct DeadLetterReplayProducers {
    client: Client,
    open: HashMap<TopicName, DeadLetterReplayProducer>,
    /// Total schema size of the producers opened since all producers were last closed.
    schema_bytes: usize,
}

struct DeadLetterReplayProducer {
    /// The producer's schema version, as numbered in the dead-letter topic.
    version: Option<Bytes>,
    /// The producer, or the cached error from opening it, so that opening is not retried for each
    /// message.
    producer: Result<Producer<Bytes>>,
}

impl DeadLetterReplayProducers {
    pub(super) fn new(client: Client) -> Self {
        let open = HashMap::new();
        Self {
            client,
            open,
            schema_bytes: 0,
        }
    }

    /// Waits for the pending sends and closes the producers.
    pub(super) async fn close(&mut self) -> Result<()> {
        self.schema_bytes = 0;
        let mut outcome = Ok(());
        for outlet in std::mem::take(&mut self.open).into_values() {
            if let Ok(producer) = outlet.producer {
                outcome = outcome.and(producer.close().await);
            }
        }
        outcome
    }

    pub(super) async fn send(
        &mut self,
        target: &TopicName,
        letter: &ReceivedMessage,
    ) -> Result<SendFuture> {
        let producer = self.producer(target, letter).await?;
        let copy = unmarked(letter);
        let admitted = producer.core.admit(&copy, true).await?;
        let encryption = Encryption::of(&letter.metadata).map(Box::new);
        producer.core.promise_encrypted(copy, admitted, encryption)
    }

    async fn producer(
        &mut self,
        target: &TopicName,
        letter: &ReceivedMessage,
    ) -> Result<Producer<Bytes>> {
        let version = version_of(letter);
        if let Some(outlet) = self.open.get(target)
            && outlet.version == version
        {
            return outlet.producer.clone();
        }
        if let Some(Ok(former)) = self.open.remove(target).map(|outlet| outlet.producer) {
            former.close().await?;
        }
        if self.schema_bytes > SCHEMA_BYTES_MAX {
            self.close().await?;
        }
        let opened = self.connect(target, letter).await;
        let producer = opened.clone();
        self.open.insert(
            target.clone(),
            DeadLetterReplayProducer { version, producer },
        );
        opened
    }

    async fn connect(
        &mut self,
        target: &TopicName,
        letter: &ReceivedMessage,
    ) -> Result<Producer<Bytes>> {
        let mut schema = PreEncodedSchema::like(&self.client, letter).await?;
        if schema.0.is_none() {
            schema = self.only_schema_of(target).await?;
        }
        self.schema_bytes += schema.0.as_ref().map_or(0, bytes_of);
        let builder = self.client.producer(target.as_str()).schema(schema);
        // Disable batching, because a batch would be redelivered and dead-lettered as a whole.
        builder.batching(false).chunking(true).build().await
    }

    /// Returns the topic's schema if it has only ever had one version. This is the only way to
    /// infer the schema of dead letters from a schemaless consumer, such as a WebSocket client.
    async fn only_schema_of(&self, topic: &TopicName) -> Result<PreEncodedSchema> {
        match self.client.schema(topic.as_str(), None).await {
            Ok((info, version)) => {
                let is_first = version.iter().all(|&byte| byte == 0);
                Ok(PreEncodedSchema(is_first.then_some(info)))
            }
            Err(Error::Broker {
                code: ServerError::TopicNotFound,
                ..
            }) => Ok(PreEncodedSchema(None)),
            Err(error) => Err(error),
        }
    }
}

fn bytes_of(schema: &SchemaInfo) -> usize {
    let property = |pair: &(String, String)| size_of_val(pair) + pair.0.len() + pair.1.len();
    schema.name.len() + schema.data.len() + schema.properties.iter().map(property).sum::<usize>()
}

fn unmarked(letter: &ReceivedMessage) -> RawOutgoingMessage {
    let is_own = |name: &[u8]| MARKS.iter().all(|mark| mark.as_bytes() != name);
    let mut copy = copy_of(letter, letter.properties().to_vec());
    let properties = &mut copy.message.properties;
    properties.retain(|(name, _)| is_own(name.as_bytes()));
    if let Some(strings) = &mut copy.strings {
        strings.properties.retain(|(name, _)| is_own(name));
    }
    copy
}
