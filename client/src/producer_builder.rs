//! [`ProducerBuilder`], which configures and creates producers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use vela_proto::CompressionType;

use crate::client::{Client, nanos};
use crate::core::{AccessMode, Batching, ProducerConfig};
use crate::error::{Error, Result};
use crate::partitioned::PartitionedProducer;
use crate::producer::{
    Producer, SingleOrPartitionedProducer, SingleProducerHandle, UntypedProducer,
};
use crate::routing::{HashingScheme, RoutingMode};
use crate::schema::Schema;
use crate::topic::TopicName;

/// Settings of a producer, with Pulsar's names and defaults.
pub struct ProducerBuilder<T> {
    client: Client,
    topic: String,
    schema: Arc<dyn Schema<Value = T>>,
    pub(crate) settings: ProducerBuilderSettings,
}

/// The settings of a [`ProducerBuilder`] that do not depend on the schema's value type.
#[derive(Debug, Clone)]
pub(crate) struct ProducerBuilderSettings {
    pub(crate) config: ProducerConfig,
    pub(crate) max_pending_messages: usize,
    pub(crate) block_if_queue_full: bool,
    pub(crate) routing: RoutingMode,
    pub(crate) hashing: HashingScheme,
    pub(crate) lazy_partitions: bool,
    non_partitioned: bool,
    pub(crate) auto_update_partitions: Option<Duration>,
}

impl ProducerBuilder<Bytes> {
    pub(crate) fn new(client: Client, topic: String) -> Self {
        let settings = ProducerBuilderSettings {
            config: ProducerConfig::new(""),
            max_pending_messages: 0,
            block_if_queue_full: true,
            routing: RoutingMode::default(),
            hashing: HashingScheme::default(),
            lazy_partitions: false,
            non_partitioned: false,
            auto_update_partitions: Some(Duration::from_secs(60)),
        };
        Self {
            client,
            topic,
            schema: Arc::new(crate::schema::Bytes),
            settings,
        }
    }
}

impl<T: 'static> ProducerBuilder<T> {
    /// Sets the schema, which encodes values and is announced to the broker.
    #[must_use]
    pub fn schema<S: Schema>(self, schema: S) -> ProducerBuilder<S::Value> {
        ProducerBuilder {
            client: self.client,
            topic: self.topic,
            schema: Arc::new(schema),
            settings: self.settings,
        }
    }

    /// Sets the producer's name, which must be unique on the topic. By default the broker assigns a
    /// name.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.config.name = Some(name.into());
        self
    }

    /// Declares that the topic is not partitioned, which saves the request for its partition count.
    #[must_use]
    pub fn non_partitioned(mut self) -> Self {
        self.settings.non_partitioned = true;
        self
    }

    /// Sets whether other producers may publish at the same time. Default: Shared.
    #[must_use]
    pub fn access_mode(mut self, mode: AccessMode) -> Self {
        self.settings.config.access_mode = mode;
        self
    }

    /// Adds a producer property, which is shown in the broker's statistics.
    #[must_use]
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let pair = (name.into(), value.into());
        self.settings.config.properties.push(pair);
        self
    }

    /// Sets whether messages are sent in batches. Default: true.
    #[must_use]
    pub fn batching(mut self, enabled: bool) -> Self {
        let batching = self.settings.config.batching.unwrap_or_default();
        self.settings.config.batching = enabled.then_some(batching);
        self
    }

    /// Sets the maximum number of messages in a batch. Default: 1000.
    #[must_use]
    pub fn batching_max_messages(self, messages: usize) -> Self {
        self.batches(|batching| batching.max_messages = messages)
    }

    /// Sets the maximum size of a batch in bytes. Default: 128 KiB.
    #[must_use]
    pub fn batching_max_bytes(self, bytes: usize) -> Self {
        self.batches(|batching| batching.max_bytes = bytes)
    }

    /// Sets the maximum time that a message waits for its batch to fill. Default: 1 ms.
    #[must_use]
    pub fn batching_max_publish_delay(self, delay: Duration) -> Self {
        self.batches(|batching| batching.max_publish_delay = nanos(delay))
    }

    /// Sets whether each batch holds messages of only one key, as Key_Shared subscriptions require.
    #[must_use]
    pub fn batching_by_key(self, by_key: bool) -> Self {
        self.batches(|batching| batching.by_key = by_key)
    }

    fn batches(mut self, set: impl FnOnce(&mut Batching)) -> Self {
        let mut batching = self.settings.config.batching.unwrap_or_default();
        set(&mut batching);
        self.settings.config.batching = Some(batching);
        self
    }

    /// Sets the compression algorithm for payloads. Default: none.
    #[must_use]
    pub fn compression(mut self, compression: CompressionType) -> Self {
        self.settings.config.compression = compression;
        self
    }

    /// Sets whether messages above the broker's maximum size are split into chunks. Cannot be
    /// combined with batching.
    #[must_use]
    pub fn chunking(mut self, enabled: bool) -> Self {
        self.settings.config.chunking = enabled;
        self
    }

    /// Sets the maximum payload size of a chunk in bytes. Default: the broker's limit.
    #[must_use]
    pub fn chunk_max_message_size(mut self, bytes: usize) -> Self {
        self.settings.config.chunk_max_message_size = bytes;
        self
    }

    /// Sets the time after which a send without a receipt fails. Zero disables the timeout.
    /// Default: 30 s.
    #[must_use]
    pub fn send_timeout(mut self, time: Duration) -> Self {
        self.settings.config.send_timeout = nanos(time);
        self
    }

    /// Sets the maximum number of messages without a receipt, over all partitions. With 0, the
    /// default, only the client's memory limit applies.
    #[must_use]
    pub fn max_pending_messages(mut self, messages: usize) -> Self {
        self.settings.max_pending_messages = messages;
        self
    }

    /// Sets whether a send waits when a limit is reached, instead of failing with
    /// [`Error::MemoryBufferIsFull`] or [`Error::ProducerQueueIsFull`]. Default: true. Sends inside
    /// the client's callbacks never wait.
    #[must_use]
    pub fn block_if_queue_full(mut self, block: bool) -> Self {
        self.settings.block_if_queue_full = block;
        self
    }

    /// Sets the sequence id of the first message. By default, ids continue after the last id that
    /// the broker knows.
    #[must_use]
    pub fn initial_sequence_id(mut self, sequence_id: u64) -> Self {
        self.settings.config.initial_sequence_id = Some(sequence_id);
        self
    }

    /// Sets a subscription to create together with the producer.
    #[must_use]
    pub fn initial_subscription_name(mut self, name: impl Into<String>) -> Self {
        self.settings.config.initial_subscription = Some(name.into());
        self
    }

    /// Sets how messages are routed to partitions.
    #[must_use]
    pub fn routing_mode(mut self, mode: RoutingMode) -> Self {
        self.settings.routing = mode;
        self
    }

    /// Sets the hash function that maps keys to partitions. The segments of a scalable topic always
    /// use Murmur3.
    #[must_use]
    pub fn hashing_scheme(mut self, scheme: HashingScheme) -> Self {
        self.settings.hashing = scheme;
        self
    }

    /// Sets whether a partition's producer is opened only when its first message is sent. Default:
    /// false.
    #[must_use]
    pub fn lazy_start_partitioned_producers(mut self, lazy: bool) -> Self {
        self.settings.lazy_partitions = lazy;
        self
    }

    /// Sets how often the broker is polled for new partitions. `None` disables polling. Default: 60
    /// s.
    #[must_use]
    pub fn auto_update_partitions(mut self, interval: Option<Duration>) -> Self {
        self.settings.auto_update_partitions = interval;
        self
    }

    /// Creates the producer. With [`AccessMode::WaitForExclusive`], waits until it has exclusive
    /// access.
    ///
    /// # Errors
    /// If a setting is invalid, or the broker rejects the producer. A failure is not cached, so a
    /// later attempt starts afresh.
    pub async fn build(mut self) -> Result<Producer<T>> {
        let topic = TopicName::parse_any(&self.topic)?;
        self.settings.config.schema = self.schema.info().map(|info| info.to_proto());
        self.settings.config.check()?;
        if topic.is_scalable() && !matches!(self.settings.routing, RoutingMode::RoundRobin) {
            return Err(Error::Config {
                setting: "routing_mode",
                value: format!("{:?}", self.settings.routing),
                reason: "a scalable topic has no partitions to choose; use keys".into(),
            });
        }
        let partitions = match topic.partition_index() {
            // A name with a partition suffix is treated as a non-partitioned topic.
            Some(_) => 0,
            None if topic.is_scalable() || self.settings.non_partitioned => 0,
            None => self.client.partitions(topic.as_str()).await?,
        };
        let limit = self.settings.max_pending_messages;
        let places = (limit > 0).then(|| Arc::new(Semaphore::new(limit)));
        let target = if partitions == 0 {
            let config = ProducerConfig {
                topic: topic.as_str().to_owned(),
                partition: topic
                    .partition_index()
                    .and_then(|index| i32::try_from(index).ok())
                    .unwrap_or(-1),
                ..self.settings.config.clone()
            };
            SingleOrPartitionedProducer::Single(SingleProducerHandle::new(&self.client, config)?)
        } else {
            SingleOrPartitionedProducer::Partitioned(PartitionedProducer::new(
                &self.client,
                &topic,
                self.settings.clone(),
                partitions,
            )?)
        };
        // If the wait below fails or is cancelled, dropping `core` closes the producers that were
        // opened.
        let core = Arc::new(UntypedProducer {
            client: self.client,
            topic,
            target,
            places,
            limit,
            block: self.settings.block_if_queue_full,
        });
        match &core.target {
            SingleOrPartitionedProducer::Single(opened) => opened.ready().await?,
            SingleOrPartitionedProducer::Partitioned(partitioned) => partitioned.ready().await?,
        }
        Ok(Producer {
            core,
            schema: self.schema,
        })
    }
}

impl<T> fmt::Debug for ProducerBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProducerBuilder")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}
