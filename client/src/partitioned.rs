//! The producer of a partitioned topic, which uses one internal producer per partition.
//!
//! A send reserves its memory before its partition is chosen, so the internal producers apply no
//! limits of their own. The reservation stays with the message, even when it moves from a failed
//! producer to its replacement, and is released when the send completes.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use tokio::task::AbortHandle;
use vela_proto::ServerError;

use crate::client::Client;
use crate::core::{ProducerConfig, Refused};
use crate::error::{Error, Result};
use crate::message::OutgoingMessage;
use crate::producer::SingleProducerHandle;
use crate::producer_builder::ProducerBuilderSettings;
use crate::routing::Router;
use crate::send::PendingSendContext;
use crate::topic::TopicName;

/// Maximum number of attempts to queue one message. Each retry opens a new producer for the
/// partition.
const ATTEMPTS: usize = 3;

struct PartitionedProducerState {
    client: Client,
    topic: TopicName,
    settings: ProducerBuilderSettings,
    /// The producer of each partition. `None` if it has not been started yet. Producers are opened
    /// under the write lock, so that two of one partition cannot fence each other.
    partitions: RwLock<Vec<Option<Arc<SingleProducerHandle>>>>,
    /// Set once the producer is closed or any partition is fenced. It then neither sends nor opens
    /// producers.
    ended: OnceLock<Error>,
    router: Mutex<Router>,
}

pub(crate) struct PartitionedProducer {
    inner: Arc<PartitionedProducerState>,
    updates: Option<AbortHandle>,
}

impl PartitionedProducer {
    pub(crate) fn new(
        client: &Client,
        topic: &TopicName,
        settings: ProducerBuilderSettings,
        partitions: u32,
    ) -> Result<Self> {
        let delay = settings.config.batching.map(|b| b.max_publish_delay);
        // Use the lower 32 bits of a random number.
        let seed = (client.shared().draw() & u64::from(u32::MAX)) as u32;
        let router = Router::new(settings.routing.clone(), settings.hashing, delay, seed);
        let interval = settings.auto_update_partitions;
        let inner = Arc::new(PartitionedProducerState {
            client: client.clone(),
            topic: topic.clone(),
            settings,
            partitions: RwLock::new(Vec::new()),
            ended: OnceLock::new(),
            router: Mutex::new(router),
        });
        inner.grow(partitions)?;
        let updates = interval.map(|interval| {
            let watched = Arc::downgrade(&inner);
            let task = async move {
                loop {
                    tokio::time::sleep(interval.max(Duration::from_millis(10))).await;
                    let Some(inner) = watched.upgrade().filter(|it| it.ended.get().is_none())
                    else {
                        return;
                    };
                    inner.update().await;
                }
            };
            client.shared().runtime.spawn(task).abort_handle()
        });
        Ok(Self { inner, updates })
    }

    /// Waits until all started partition producers are open.
    pub(crate) async fn ready(&self) -> Result<()> {
        for opened in self.opened() {
            opened.ready().await?;
        }
        Ok(())
    }

    /// Returns the partition that a message is routed to.
    pub(crate) fn route(&self, message: &OutgoingMessage) -> Result<u32> {
        let inner = &self.inner;
        let now = inner.client.shared().now();
        let count = self.count();
        let chosen = {
            let mut router = inner.router.lock().unwrap_or_else(PoisonError::into_inner);
            router.route(message, count, now)
        };
        chosen.ok_or_else(|| Error::Config {
            setting: "message_routing_mode",
            value: "a partition that is not there".into(),
            reason: format!(
                "the topic has the partitions 0 to {}",
                count.saturating_sub(1)
            ),
        })
    }

    /// Returns the producer of a partition, opening a new one if there is none or it has failed.
    pub(crate) fn producer_of(&self, partition: u32) -> Result<Arc<SingleProducerHandle>> {
        self.inner.partition(partition)
    }

    /// Sends a message whose memory has already been reserved. On error `ticket`, which holds the
    /// reservation, is dropped, so the memory is released exactly once.
    pub(crate) fn send(&self, message: OutgoingMessage, ticket: PendingSendContext) -> Result<()> {
        let inner = &self.inner;
        let shared = inner.client.shared();
        let partition = self.route(&message)?;
        let (mut message, mut ticket) = (message, ticket);
        let mut last = Error::Closed("the producer");
        for _ in 0..ATTEMPTS {
            let opened = inner.partition(partition)?;
            let sent = shared.with(|all, now| all.machine.send(now, opened.key, message, ticket));
            let Err(refused) = sent else {
                return Ok(());
            };
            let Refused {
                message: back,
                ticket: held,
                error,
            } = *refused;
            match error {
                // The partition's producer has just failed. Keep the reservation with the message
                // for the retry.
                Error::Closed(_) if !shared.is_closed() => {
                    last = opened.ended().unwrap_or(Error::Closed("the producer"));
                    if !matches!(
                        last,
                        Error::Closed(_) | Error::Connection(_) | Error::Timeout { .. }
                    ) {
                        return Err(last);
                    }
                    (message, ticket) = (back, held);
                }
                error => return Err(error),
            }
        }
        Err(last)
    }

    pub(crate) async fn flush(&self) -> Result<()> {
        self.inner.check_usable(&self.inner.read())?;
        // Start all flushes before awaiting any, so that the last batch of every partition is sent
        // concurrently.
        let mut flushes: Vec<_> = self
            .opened()
            .into_iter()
            .map(|opened| {
                Box::pin(async move {
                    if opened.ended().is_some() {
                        return Ok(());
                    }
                    opened.flush().await
                })
            })
            .collect();
        let started = std::future::poll_fn(|context| {
            let mut results = Vec::new();
            flushes.retain_mut(|flush| match flush.as_mut().poll(context) {
                std::task::Poll::Ready(result) => {
                    results.push(result);
                    false
                }
                std::task::Poll::Pending => true,
            });
            std::task::Poll::Ready(results)
        });
        for result in started.await {
            result?;
        }
        for flush in flushes {
            flush.await?;
        }
        Ok(())
    }

    pub(crate) async fn close(&self) {
        self.inner
            .ended
            .get_or_init(|| Error::Closed("the producer"));
        for opened in self.opened() {
            opened.close().await;
        }
    }

    pub(crate) fn count(&self) -> u32 {
        let partitions = self.inner.read();
        u32::try_from(partitions.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn first(&self) -> Option<Arc<SingleProducerHandle>> {
        self.opened().into_iter().next()
    }

    pub(crate) fn opened(&self) -> Vec<Arc<SingleProducerHandle>> {
        self.inner.read().iter().flatten().cloned().collect()
    }
}

impl Drop for PartitionedProducer {
    fn drop(&mut self) {
        if let Some(updates) = &self.updates {
            updates.abort();
        }
    }
}

impl PartitionedProducerState {
    fn read(&self) -> std::sync::RwLockReadGuard<'_, Vec<Option<Arc<SingleProducerHandle>>>> {
        self.partitions
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if the producer is closed or one of its `partitions` is fenced. A replacement for a
    /// fenced producer would have no topic epoch, so the broker would let it write again.
    fn check_usable(&self, partitions: &[Option<Arc<SingleProducerHandle>>]) -> Result<()> {
        let mut errors = partitions.iter().flatten().filter_map(|it| it.ended());
        let ended = match errors.find(is_fenced) {
            Some(fenced) => Some(self.ended.get_or_init(|| fenced)),
            None => self.ended.get(),
        };
        ended.cloned().map_or(Ok(()), Err)
    }

    /// Opens the producer of a partition.
    fn open(&self, partition: u32) -> Result<Arc<SingleProducerHandle>> {
        let config = ProducerConfig {
            topic: self.topic.partition(partition).as_str().to_owned(),
            partition: i32::try_from(partition).unwrap_or(-1),
            admitted_upstream: true,
            ..self.settings.config.clone()
        };
        SingleProducerHandle::new(&self.client, config).map(Arc::new)
    }

    /// Extends the list of partitions to `count`, opening their producers unless they start lazily.
    fn grow(&self, count: u32) -> Result<()> {
        let mut partitions = self
            .partitions
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        let known = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
        if known < count {
            self.check_usable(&partitions)?;
        }
        for partition in known..count {
            partitions.push(if self.settings.lazy_partitions {
                None
            } else {
                Some(self.open(partition)?)
            });
        }
        Ok(())
    }

    async fn update(&self) {
        match self.client.partitions_of(self.topic.as_str(), false).await {
            Ok(count) => {
                if let Err(error) = self.grow(count) {
                    tracing::warn!(topic = %self.topic.as_str(), %error, "new partitions");
                }
            }
            Err(error) => {
                tracing::debug!(topic = %self.topic.as_str(), %error, "asking for partitions");
            }
        }
    }

    /// Returns the producer of a partition, opening a new one if there is none or it has failed.
    fn partition(&self, partition: u32) -> Result<Arc<SingleProducerHandle>> {
        let at = partition as usize;
        let there = self.read().get(at).cloned().flatten();
        if let Some(opened) = there
            && opened.ended().is_none()
            && self.ended.get().is_none()
        {
            return Ok(opened);
        }
        let mut partitions = self
            .partitions
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        // Read the state before the check, so that a producer fenced in between is not replaced.
        let there = partitions.get(at).cloned().flatten();
        let there = there.filter(|opened| opened.ended().is_none());
        self.check_usable(&partitions)?;
        if let Some(opened) = there {
            return Ok(opened);
        }
        let slot = partitions.get_mut(at);
        let slot = slot.ok_or(Error::Closed("the partition"))?;
        Ok(Arc::clone(slot.insert(self.open(partition)?)))
    }
}

fn is_fenced(error: &Error) -> bool {
    matches!(
        error,
        Error::Fenced(_)
            | Error::Broker {
                code: ServerError::ProducerFenced,
                ..
            }
    )
}
