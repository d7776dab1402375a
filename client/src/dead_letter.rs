//! Publishes messages to a subscription's dead-letter topic and retry topic.
//!
//! These sends are charged to the memory limit like any other, but are never rejected or delayed by
//! it, because the consumer needs them to make progress.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::admission::as_client_task;
use crate::client::Client;
use crate::core::consumer::{
    DeadLetterPolicy, REAL_TOPIC, ReceivedMessage, origin_properties, reconsume_times,
};
use crate::error::{Error, Result};
use crate::forward::{PreEncodedSchema, copy_of, version_of};
use crate::message::{RawOutgoingMessage, millis_of};
use crate::multi::PartitionConsumerSet;
use crate::part::{DeadLetterHandler, PartitionConsumer};
use crate::producer::Producer;
use crate::topic::TopicName;

/// Delay before requesting redelivery of messages that could not be published to the dead-letter
/// topic.
const PAUSE: Duration = Duration::from_secs(1);

/// Sends messages to the dead-letter and the retry topic of one subscription.
pub(crate) struct DeadLetterPublisher {
    client: Client,
    subscription: String,
    policy: DeadLetterPolicy,
    /// The open producers. A failure to open a producer is not cached.
    producers: tokio::sync::Mutex<HashMap<DeadLetterProducerKey, Producer<Bytes>>>,
}

/// The cache key of a dead-letter or retry producer: its destination topic, and the topic and
/// version of the schema that its messages were written with.
type DeadLetterProducerKey = (String, Option<(TopicName, Bytes)>);

/// Returns the default name of the dead-letter or retry topic for `topic`. It is always an ordinary
/// topic, never a scalable one.
pub(crate) fn default_topic(topic: &TopicName, subscription: &str, suffix: &str) -> String {
    format!("{}-{subscription}-{suffix}", topic.base().ordinary())
}

/// Returns the suffix of the default names of a subscription's retry topics.
pub(crate) fn retry_suffix(subscription: &str) -> String {
    format!("-{subscription}-RETRY")
}

impl DeadLetterPublisher {
    pub(crate) fn new(client: &Client, subscription: &str, policy: DeadLetterPolicy) -> Self {
        Self {
            client: client.clone(),
            subscription: subscription.to_owned(),
            policy,
            producers: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the topic to which a message was originally published.
    fn origin(&self, message: &ReceivedMessage) -> Result<TopicName> {
        let topic = TopicName::of_source(&message.topic)?;
        let is_retry = match &self.policy.retry_letter_topic {
            Some(retry) => TopicName::parse_any(retry)?.base() == topic.base(),
            None => {
                let suffix = retry_suffix(&self.subscription);
                topic.base().as_str().ends_with(&suffix)
            }
        };
        match message.property(REAL_TOPIC) {
            Some(origin) if is_retry => TopicName::of_source(origin),
            _ => Ok(topic),
        }
    }

    /// Opens a producer with the schema of `message`. If the broker rejects the schema, the message
    /// is published without one, so that it does not stay with the consumer forever.
    async fn open(
        &self,
        topic: &str,
        subscription: Option<&str>,
        message: &ReceivedMessage,
    ) -> Result<Producer<Bytes>> {
        let builder = || {
            let builder = self
                .client
                .producer(topic)
                .batching(false)
                // A message that arrived chunked or compressed may exceed the broker's size limit.
                .chunking(true)
                .block_if_queue_full(false);
            match subscription {
                Some(name) => builder.initial_subscription_name(name),
                None => builder,
            }
        };
        let opened = match PreEncodedSchema::like(&self.client, message).await {
            Ok(schema) => builder().schema(schema).build().await,
            Err(error) => Err(error),
        };
        match opened {
            Err(error @ Error::Broker { .. }) if version_of(message).is_some() => {
                tracing::warn!(topic, %error, "messages go there without their schema");
                builder().build().await
            }
            opened => opened,
        }
    }

    /// Publishes `letter`, the copy of `message`. A new producer creates `subscription` on `topic`.
    async fn send(
        &self,
        topic: String,
        subscription: Option<&str>,
        message: &ReceivedMessage,
        letter: RawOutgoingMessage,
    ) -> Result<()> {
        let source = TopicName::of_source(&message.topic)?.base();
        let key = (topic, version_of(message).map(|version| (source, version)));
        let receipt = {
            let mut producers = self.producers.lock().await;
            let producer = match producers.get(&key) {
                Some(producer) => producer.clone(),
                None => {
                    let producer = self.open(&key.0, subscription, message).await?;
                    producers.insert(key.clone(), producer.clone());
                    producer
                }
            };
            let sent = producer.send_accounted(letter);
            if sent.is_err() {
                producers.remove(&key);
            }
            sent?
        };
        receipt.await.map(drop)
    }

    fn outgoing(
        &self,
        message: &ReceivedMessage,
        reconsumed: Option<u32>,
        delay: Option<Duration>,
    ) -> RawOutgoingMessage {
        let millis = delay.map(|d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX));
        let properties = origin_properties(message, &self.subscription, reconsumed, millis);
        let mut letter = copy_of(message, properties);
        letter.message.deliver_at =
            millis.map(|millis| millis_of(SystemTime::now()).saturating_add(millis));
        letter
    }

    async fn give_up_one(&self, message: &ReceivedMessage, reconsumed: Option<u32>) -> Result<()> {
        let topic = match &self.policy.dead_letter_topic {
            Some(topic) => topic.clone(),
            None => default_topic(&self.origin(message)?, &self.subscription, "DLQ"),
        };
        let outgoing = self.outgoing(message, reconsumed, None);
        let subscription = self.policy.initial_subscription_name.as_deref();
        self.send(topic, subscription, message, outgoing).await
    }

    /// Publishes a message to the retry topic, or to the dead-letter topic if its retries are
    /// exhausted. `parts` are the internal consumers that must get the message back.
    pub(crate) async fn reconsume_later(
        &self,
        parts: &PartitionConsumerSet,
        message: &ReceivedMessage,
        delay: Duration,
    ) -> Result<()> {
        let times = reconsume_times(message).saturating_add(1);
        if times > self.policy.max_redeliver_count {
            return self.give_up_one(message, Some(times)).await;
        }
        let topic = match &self.policy.retry_letter_topic {
            Some(topic) => topic.clone(),
            None => default_topic(&self.origin(message)?, &self.subscription, "RETRY"),
        };
        // A pattern consumer may not have this retry topic yet. Subscribe first, because a topic
        // without a subscription does not retain the message.
        let name = TopicName::parse_any(&topic)?;
        if !name.is_scalable() && parts.partitions_known(name.as_str()).is_none() {
            parts.add(&name, true, true).await?;
        }
        let outgoing = self.outgoing(message, Some(times), Some(delay));
        self.send(topic, None, message, outgoing).await
    }
}

/// The sink through which per-partition consumers publish their dead letters.
pub(crate) struct PublishingDeadLetterHandler(pub(crate) Arc<DeadLetterPublisher>);

impl DeadLetterHandler for PublishingDeadLetterHandler {
    /// Publishes and then acknowledges the messages in a background task. They stay unacknowledged
    /// until then, so the broker's limit on unacknowledged messages bounds this work.
    fn give_up(&self, part: &Arc<PartitionConsumer>, messages: Vec<ReceivedMessage>) {
        let (letters, part) = (Arc::clone(&self.0), Arc::downgrade(part));
        let runtime = letters.client.shared().runtime.clone();
        runtime.spawn(as_client_task(async move {
            let (mut stored, mut failed) = (Vec::new(), Vec::new());
            for message in &messages {
                match letters.give_up_one(message, None).await {
                    Ok(()) => stored.push(message.id),
                    Err(error) => {
                        tracing::warn!(topic = %message.topic, id = %message.id, %error, "a dead letter could not be stored");
                        failed.push(message.id);
                    }
                }
            }
            if let Some(part) = part.upgrade() {
                // If the consumer has been closed in the meantime, the broker redelivers the
                // messages to another consumer.
                let _ = part.acknowledge_unasked(&stored);
            }
            if failed.is_empty() {
                return;
            }
            tokio::time::sleep(PAUSE).await;
            if let Some(part) = part.upgrade() {
                part.with(|consumer, _, wire| consumer.dead_letters_failed(&failed, wire));
            }
        }));
    }
}
