//! The set of internal consumers behind a `Consumer`: one per topic, partition or segment of a
//! scalable topic.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use crate::client::Client;
use crate::core::consumer::{ConsumerConfig, ReceivedMessage};
use crate::core::layout::{MANAGED, ScalableTopicSegment};
use crate::error::{Error, Result};
use crate::id::{MessageId, StartPosition};
use crate::inbox::ConsumerReceiveQueue;
use crate::part::{DeadLetterHandler, PartitionConsumer};
use crate::topic::TopicName;

/// Minimum interval between two polls for new partitions or topics.
pub(crate) const SHORTEST_PERIOD: Duration = Duration::from_millis(10);

/// A consumer's internal per-topic or per-partition consumers, keyed by name.
pub(crate) struct PartitionConsumerSet {
    client: Client,
    /// The settings shared by all per-topic and per-partition consumers.
    config: ConsumerConfig,
    /// Maximum total number of messages in all receiver queues.
    max_total_queue: u32,
    inbox: Arc<ConsumerReceiveQueue>,
    dead_letters: Option<Arc<dyn DeadLetterHandler>>,
    parts: RwLock<BTreeMap<Arc<str>, Arc<PartitionConsumer>>>,
    /// The subscribed topics by name, each with its number of partitions.
    topics: RwLock<BTreeMap<String, u32>>,
    /// Whether the failure of one per-topic or per-partition consumer makes the whole consumer
    /// fail.
    essential: bool,
    /// Whether the consumer is paused. Per-partition consumers that are added later inherit this
    /// state.
    pub(crate) paused: AtomicBool,
    /// Set when the consumer is being closed, so that no more internal consumers are opened.
    pub(crate) closed: AtomicBool,
    has_scalable: AtomicBool,
}

impl PartitionConsumerSet {
    pub(crate) fn new(
        client: &Client,
        config: ConsumerConfig,
        max_total_queue: u32,
        dead_letters: Option<Arc<dyn DeadLetterHandler>>,
        essential: bool,
    ) -> Self {
        let inbox = Arc::default();
        client.shared().end_on_close(&inbox);
        Self {
            client: client.clone(),
            paused: AtomicBool::new(config.start_paused),
            closed: AtomicBool::new(false),
            has_scalable: AtomicBool::new(false),
            config,
            max_total_queue,
            inbox,
            dead_letters,
            parts: RwLock::default(),
            topics: RwLock::default(),
            essential,
        }
    }

    pub(crate) fn inbox(&self) -> &Arc<ConsumerReceiveQueue> {
        &self.inbox
    }

    pub(crate) fn config(&self) -> &ConsumerConfig {
        &self.config
    }

    pub(crate) fn all(&self) -> Vec<Arc<PartitionConsumer>> {
        let parts = self.parts.read().unwrap_or_else(PoisonError::into_inner);
        parts.values().cloned().collect()
    }

    pub(crate) fn topics(&self) -> Vec<String> {
        let topics = self.topics.read().unwrap_or_else(PoisonError::into_inner);
        topics.keys().cloned().collect()
    }

    pub(crate) fn partitions_known(&self, topic: &str) -> Option<u32> {
        let topics = self.topics.read().unwrap_or_else(PoisonError::into_inner);
        topics.get(topic).copied()
    }

    /// Opens the consumers for a topic's partitions and waits until they are subscribed. `later`
    /// means that the topic was discovered after the consumer's creation, so it is read from the
    /// earliest message.
    pub(crate) async fn add(&self, topic: &TopicName, create: bool, later: bool) -> Result<()> {
        let count = match topic.partition_index() {
            // A name with a partition suffix is treated as a non-partitioned topic.
            Some(_) => 0,
            None => self.client.partitions_of(topic.as_str(), create).await?,
        };
        self.grow(topic, count, later).await
    }

    /// Follows a subscribed topic for which the namespace lists `listed` partitions. The topic may
    /// have grown, or have been created again with another number of partitions.
    pub(crate) async fn follow(&self, topic: &TopicName, listed: u32) -> Result<()> {
        let count = self.client.partitions_of(topic.as_str(), false).await?;
        // A topic that was deleted since the listing has no partitions, and subscribing would
        // create it again.
        if (count == 0) != (listed == 0) || self.partitions_known(topic.as_str()) == Some(count) {
            return Ok(());
        }
        self.grow(topic, count, true).await
    }

    /// Opens consumers for those of the topic's `count` partitions that have none, and closes those
    /// of partitions that it no longer has.
    async fn grow(&self, topic: &TopicName, count: u32, later: bool) -> Result<()> {
        let names = partition_names(topic, count);
        let mut opened = Vec::new();
        let subscribed = async {
            let mut result = Ok(());
            for part in self.open_missing(&names, later, &mut opened)? {
                result = result.and(part.ready().await);
                if !self.essential {
                    // A pattern's topic may be created again, and is then read like any new topic.
                    part.with(|consumer, _, _| consumer.recreate_at_earliest());
                }
            }
            result
        };
        if let Err(error) = subscribed.await {
            // A known topic keeps the new partitions that work, because the application may hold
            // their messages. The next poll retries the others.
            let is_known = self.partitions_known(topic.as_str()).is_some();
            for part in opened.iter().filter(|it| !is_known || it.ended().is_some()) {
                self.remove_part(&part.topic);
            }
            return Err(error);
        }
        let mut topics = self.topics.write().unwrap_or_else(PoisonError::into_inner);
        let before = topics.insert(topic.as_str().to_owned(), count);
        drop(topics);
        for name in before.into_iter().flat_map(|it| partition_names(topic, it)) {
            if !names.contains(&name) {
                self.remove_part(name.as_str());
            }
        }
        Ok(())
    }

    /// Returns a consumer for each of `names`. Those that had to be opened are also added to
    /// `opened`.
    fn open_missing(
        &self,
        names: &[TopicName],
        later: bool,
        opened: &mut Vec<Arc<PartitionConsumer>>,
    ) -> Result<Vec<Arc<PartitionConsumer>>> {
        // A consumer delivers as soon as it is subscribed. Open it under the lock, so that a
        // concurrent acknowledgment, pause or close finds it.
        let mut parts = self.parts.write().unwrap_or_else(PoisonError::into_inner);
        if self.closed.load(Ordering::Acquire) {
            return Err(Error::Closed("the consumer"));
        }
        let (known, mut all) = (parts.len() + names.len(), Vec::new());
        for name in names {
            let there = parts.get(name.as_str());
            if let Some(part) = there.filter(|part| part.ended().is_none()) {
                all.push(Arc::clone(part));
                continue;
            }
            let config = self.config_for(name.shared(), known, later);
            if let StartPosition::Message { id, .. } = config.start
                && let Some(index) = name.partition_index()
                && (names.len() > 1 || u32::try_from(id.partition).is_ok_and(|it| it != index))
                && id != MessageId::EARLIEST
                && id != MessageId::LATEST
            {
                return Err(Error::Config {
                    setting: "start position",
                    value: id.to_string(),
                    reason: "a message id is a position in only one partition. Read each partition from its own id, \
                             or start at the earliest or the latest message"
                        .to_owned(),
                });
            }
            let part = PartitionConsumer::open(
                &self.client,
                config,
                &self.inbox,
                self.essential,
                self.dead_letters.clone(),
            )?;
            parts.insert(Arc::clone(&part.topic), Arc::clone(&part));
            all.push(Arc::clone(&part));
            opened.push(part);
        }
        Ok(all)
    }

    /// Returns the settings for one of `count` per-partition consumers, which share the total
    /// receiver queue limit.
    fn config_for(&self, topic: Arc<str>, count: usize, later: bool) -> ConsumerConfig {
        let share = self.max_total_queue / u32::try_from(count).unwrap_or(u32::MAX).max(1);
        ConsumerConfig {
            topic,
            start_paused: self.paused.load(Ordering::Acquire),
            receiver_queue_size: self.config.receiver_queue_size.min(share.max(1)),
            start: if later {
                StartPosition::Earliest
            } else {
                self.config.start
            },
            ..self.config.clone()
        }
    }

    /// Registers a scalable topic and returns whether it is new.
    pub(crate) fn add_scalable(&self, topic: &TopicName) -> bool {
        self.has_scalable.store(true, Ordering::Release);
        let mut topics = self.topics.write().unwrap_or_else(PoisonError::into_inner);
        topics.insert(topic.to_string(), 0).is_none()
    }

    pub(crate) fn has_scalable(&self) -> bool {
        self.has_scalable.load(Ordering::Acquire)
    }

    /// Opens consumers for segments of a scalable topic, without waiting until they are subscribed.
    /// The failure of one of them does not make the whole consumer fail.
    pub(crate) fn add_segments(
        &self,
        segments: &[&ScalableTopicSegment],
        later: bool,
    ) -> Result<Vec<Arc<PartitionConsumer>>> {
        // Open the consumers of the scalable topic's segments under the lock, so that a concurrent
        // acknowledgment, pause or close sees all of them.
        let mut parts = self.parts.write().unwrap_or_else(PoisonError::into_inner);
        if self.closed.load(Ordering::Acquire) {
            return Ok(Vec::new());
        }
        let (count, mut opened) = (parts.len() + segments.len(), Vec::new());
        for segment in segments {
            if parts.contains_key(segment.topic.as_str()) {
                continue; // The consumer has this partition by its ordinary name too.
            }
            let mut config = self.config_for(segment.topic.as_str().into(), count, later);
            config.consumer_name = config.consumer_name.map(|name| segment.client_name(&name));
            if segment.is_legacy {
                let (key, value) = (MANAGED.0.into(), MANAGED.1.into());
                config.properties.push(vela_proto::KeyValue { key, value });
            }
            let letters = self.dead_letters.clone();
            let part = PartitionConsumer::open(&self.client, config, &self.inbox, false, letters)?;
            parts.insert(Arc::clone(&part.topic), Arc::clone(&part));
            opened.push(part);
        }
        Ok(opened)
    }

    /// Removes and closes the internal consumer of one partition, or of one segment of a scalable
    /// topic.
    pub(crate) fn remove_part(&self, name: &str) {
        let mut parts = self.parts.write().unwrap_or_else(PoisonError::into_inner);
        let gone = parts.remove(name);
        drop(parts);
        drop(gone);
    }

    /// Polls the topics' partition counts and opens consumers for new partitions.
    pub(crate) async fn update(&self) {
        for name in self.topics() {
            let Ok(topic) = TopicName::parse(&name) else {
                continue;
            };
            let known = self.partitions_known(&name).unwrap_or(0);
            if known == 0 {
                continue;
            }
            let grown = match self.client.partitions_of(&name, false).await {
                Ok(count) if count > known => self.grow(&topic, count, true).await,
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            if let Err(error) = grown {
                tracing::debug!(topic = %name, %error, "new partitions");
            }
        }
    }

    /// Removes and closes the internal consumers of all partitions of a topic.
    pub(crate) fn remove(&self, topic: &TopicName) {
        let gone: Vec<Arc<PartitionConsumer>> = {
            let mut parts = self.parts.write().unwrap_or_else(PoisonError::into_inner);
            let base = |part: &str| TopicName::parse(part).map(|name| name.base());
            let names: Vec<Arc<str>> = parts
                .keys()
                .filter(|name| {
                    name.as_ref() == topic.as_str()
                        || base(name).is_ok_and(|base| base.as_str() == topic.as_str())
                })
                .cloned()
                .collect();
            names.iter().filter_map(|name| parts.remove(name)).collect()
        };
        let mut topics = self.topics.write().unwrap_or_else(PoisonError::into_inner);
        topics.remove(topic.as_str());
        drop(topics);
        // Dropping the consumers closes them, which must happen after all locks are released.
        drop(gone);
    }

    /// Stops consuming the topics for which the internal consumer of any partition has failed.
    pub(crate) fn drop_ended(&self) {
        let ended: Vec<_> = self
            .all()
            .into_iter()
            .filter(|part| part.ended().is_some())
            .collect();
        for part in ended {
            if let Ok(topic) = TopicName::parse(&part.topic) {
                self.remove(&topic.base());
            }
        }
    }

    /// Returns the internal per-topic or per-partition consumer that delivered a message.
    pub(crate) fn of(&self, id: &MessageId, topic: Option<&str>) -> Result<Arc<PartitionConsumer>> {
        let parts = self.parts.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(topic) = topic {
            return parts.get(topic).cloned().ok_or_else(|| Error::Config {
                setting: "message",
                value: topic.to_owned(),
                reason: "it is from a topic that this consumer does not have (any more)".to_owned(),
            });
        }
        let mut fitting = parts.values().filter(|part| {
            parts.len() == 1
                || TopicName::parse(&part.topic)
                    .ok()
                    .and_then(|name| name.partition_index())
                    .is_some_and(|index| i64::from(index) == i64::from(id.partition))
        });
        match (fitting.next(), fitting.next()) {
            (Some(part), None) if !self.has_scalable() => Ok(Arc::clone(part)),
            _ => Err(Error::Config {
                setting: "message id",
                value: id.to_string(),
                reason:
                    "an id does not identify the topic or segment when a consumer has several; pass the message instead"
                        .to_owned(),
            }),
        }
    }

    /// Removes the next available message. With a receiver queue size of 0, requests a message from
    /// the broker if none is available.
    pub(crate) fn try_take(&self) -> Option<ReceivedMessage> {
        let message = self.inbox.try_take();
        if message.is_some() || self.config.receiver_queue_size > 0 {
            return message;
        }
        self.all().iter().find_map(|part| part.take())
    }
}

/// Returns the names of a topic's `count` partitions, or its own name if it is not partitioned.
fn partition_names(topic: &TopicName, count: u32) -> Vec<TopicName> {
    match count {
        0 => vec![topic.clone()],
        _ => (0..count).map(|index| topic.partition(index)).collect(),
    }
}

/// Spawns a task that polls for new partitions every `period`, until the consumer is dropped.
pub(crate) fn watch_partitions(
    parts: &Arc<PartitionConsumerSet>,
    period: Duration,
) -> tokio::task::AbortHandle {
    let watched = Arc::downgrade(parts);
    let task = async move {
        loop {
            tokio::time::sleep(period.max(SHORTEST_PERIOD)).await;
            let Some(parts) = watched.upgrade() else {
                return;
            };
            parts.update().await;
        }
    };
    parts.client.shared().runtime.spawn(task).abort_handle()
}
