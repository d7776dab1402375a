//! [`Consumer`], which receives from one or more topics, their partitions, or all topics that match
//! a pattern.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_core::Stream;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::task::AbortHandle;

use crate::builder::ConsumerBuilderSettings;
use crate::client::Client;
use crate::core::consumer::{ConsumerAnswer, ConsumerStats, ReceivedMessage};
use crate::dead_letter::DeadLetterPublisher;
use crate::error::{Error, Result};
use crate::id::{MessageId, StartPosition};
use crate::inbox::CollectedMessages;
use crate::message::{AsMessageId, Message};
use crate::multi::PartitionConsumerSet;
use crate::part::PartitionConsumer;
use crate::schema::Schema;

/// Total payload size in bytes at which [`Consumer::batch_receive`] stops collecting messages.
const BATCH_RECEIVE_BYTES: usize = 10 << 20;

/// The part of a consumer that does not depend on the schema's value type.
pub(crate) struct UntypedConsumer {
    pub(crate) client: Client,
    pub(crate) parts: Arc<PartitionConsumerSet>,
    pub(crate) settings: ConsumerBuilderSettings,
    pub(crate) letters: Option<Arc<DeadLetterPublisher>>,
    pub(crate) tasks: Vec<AbortHandle>,
    pub(crate) schema_fetch: Mutex<Option<BackgroundSchemaFetch>>,
    /// The index of the partition whose broker last said that it has more messages.
    pub(crate) last_available: AtomicUsize,
}

/// The task that fetches a writer's schema for [`Consumer::try_receive`], which cannot wait.
pub(crate) struct BackgroundSchemaFetch {
    topic: Arc<str>,
    version: Bytes,
    task: AbortHandle,
}

/// Fetches the schema version that a message was written with, and passes it to the consumer's own
/// `schema` for decoding.
async fn learn<T: 'static>(
    client: &Client,
    schema: &dyn Schema<Value = T>,
    topic: &str,
    version: Bytes,
) {
    let info = client.schema(topic, Some(version.clone())).await;
    let learnt = info.and_then(|(info, _)| schema.learn_version_of(topic, &version, &info));
    if let Err(error) = learnt {
        tracing::debug!(topic, %error, "the schema of a message");
    }
}

/// Returns `index` if the broker has more messages for that partition's consumer.
async fn has_more(parts: &[Arc<PartitionConsumer>], index: usize) -> Result<Option<usize>> {
    let Some(part) = parts.get(index) else {
        return Ok(None);
    };
    let asked =
        part.call(|consumer, now, call, wire| consumer.has_message_available(now, call, wire));
    Ok((asked.await? == ConsumerAnswer::HasMessage(true)).then_some(index))
}

impl Drop for UntypedConsumer {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl UntypedConsumer {
    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Result<ReceivedMessage>> {
        self.parts
            .inbox()
            .poll_take(context, || self.parts.try_take())
    }

    fn part(&self, message: &impl AsMessageId) -> Result<Arc<PartitionConsumer>> {
        self.parts.of(&message.message_id(), message.topic_name())
    }

    /// Groups the ids of `messages` by the per-partition consumer that they belong to.
    pub(crate) fn by_part<M: AsMessageId>(
        &self,
        messages: impl IntoIterator<Item = M>,
    ) -> Result<Vec<(Arc<PartitionConsumer>, Vec<MessageId>)>> {
        let mut parts: Vec<(Arc<PartitionConsumer>, Vec<MessageId>)> = Vec::new();
        for message in messages {
            let part = self.part(&message)?;
            let id = message.message_id();
            match parts
                .iter_mut()
                .find(|(known, _)| Arc::ptr_eq(known, &part))
            {
                Some((_, ids)) => ids.push(id),
                None => parts.push((part, vec![id])),
            }
        }
        Ok(parts)
    }

    pub(crate) async fn seek(&self, position: StartPosition) -> Result<()> {
        let parts = match position {
            StartPosition::Message { id, .. }
                if id != MessageId::EARLIEST && id != MessageId::LATEST =>
            {
                vec![self.parts.of(&id, None)?]
            }
            _ => self.parts.all(),
        };
        let moved = join_all(parts.iter().map(|part| part.seek(position))).await;
        moved.into_iter().collect()
    }

    /// Asks the brokers only if no message is queued: first about the partition that last had one,
    /// and then about twice as many in each round.
    pub(crate) async fn has_message_available(&self) -> Result<bool> {
        if self.parts.inbox().has_message() {
            return Ok(true);
        }
        let (parts, first) = (
            self.parts.all(),
            self.last_available.load(Ordering::Relaxed),
        );
        let (mut asked, mut outcome) = (0, Ok(false));
        while asked < parts.len() {
            let mut answers = FuturesUnordered::new();
            for index in (asked..parts.len()).take(asked + 1) {
                answers.push(has_more(&parts, (first + index) % parts.len()));
            }
            asked += answers.len();
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(Some(index)) => {
                        self.last_available.store(index, Ordering::Relaxed);
                        return Ok(true);
                    }
                    Ok(None) => {}
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
            if outcome.is_err() {
                break;
            }
        }
        outcome
    }

    pub(crate) async fn close(&self) -> Result<()> {
        self.parts.closed.store(true, Ordering::Release);
        for task in &self.tasks {
            task.abort();
        }
        let closed = join_all(self.parts.all().iter().map(|part| part.close())).await;
        self.parts.inbox().end(Error::Closed("the consumer"));
        closed.into_iter().collect()
    }
}

type NextMessageFuture<T> = Pin<Box<dyn Future<Output = Result<Message<T>>> + Send>>;

/// Receives the messages of a subscription. Clones refer to the same consumer, which is closed when
/// the last clone is dropped.
///
/// A consumer is also a [`Stream`], which ends when the consumer is closed.
pub struct Consumer<T> {
    pub(crate) core: Arc<UntypedConsumer>,
    pub(crate) schema: Arc<dyn Schema<Value = T>>,
    /// The pending future of the stream's next message, while that message's schema is being
    /// fetched.
    next: Mutex<Option<NextMessageFuture<T>>>,
}

impl<T: 'static> Consumer<T> {
    pub(crate) fn new(core: Arc<UntypedConsumer>, schema: Arc<dyn Schema<Value = T>>) -> Self {
        Self {
            core,
            schema,
            next: Mutex::default(),
        }
    }

    /// Waits for the next message. This method is cancel safe.
    ///
    /// # Errors
    /// If the consumer is closed or has terminated. [`Error::Config`] for a message above
    /// `max_uncompressed_size`, after which the consumer continues.
    pub async fn receive(&self) -> Result<Message<T>> {
        let mut tried = None;
        loop {
            let message = poll_fn(|context| self.core.poll_receive(context)).await?;
            let version = match self.unknown_version(&message) {
                Some(version) if tried.as_ref() != Some(&version) => version,
                // If the writer's schema could not be fetched, the error is reported when the value
                // is decoded.
                _ => return Ok(Message::new(message, Arc::clone(&self.schema))),
            };
            tried = Some(version.clone());
            let topic = Arc::clone(&message.topic);
            // Put the message back while its schema is fetched, so that it is not lost if this
            // future is dropped.
            self.core.parts.inbox().put_back(message);
            learn(&self.core.client, &*self.schema, &topic, version).await;
        }
    }

    fn unknown_version(&self, message: &ReceivedMessage) -> Option<Bytes> {
        let version = message.schema_version()?;
        let is_wanted = self.schema.wants_version_of(&message.topic, version);
        is_wanted.then(|| version.clone())
    }

    /// Returns whether the attempt to fetch a writer's schema in the background has ended. Starts
    /// the attempt if there is none.
    fn has_tried(&self, topic: &Arc<str>, version: Bytes) -> bool {
        let fetch = &self.core.schema_fetch;
        let mut fetch = fetch.lock().unwrap_or_else(PoisonError::into_inner);
        if fetch
            .as_ref()
            .is_some_and(|it| it.topic == *topic && it.version == version)
        {
            return fetch.take_if(|it| it.task.is_finished()).is_some();
        }
        let (client, schema) = (self.core.client.clone(), Arc::clone(&self.schema));
        let (name, wanted) = (Arc::clone(topic), version.clone());
        let task = async move { learn(&client, &*schema, &name, wanted).await };
        *fetch = Some(BackgroundSchemaFetch {
            topic: Arc::clone(topic),
            version,
            task: self.core.client.shared().runtime.spawn(task).abort_handle(),
        });
        false
    }

    /// Returns the next message if one is available immediately. A message that needs its writer's
    /// schema becomes available once that has been fetched in the background.
    ///
    /// # Errors
    /// As [`receive`](Self::receive).
    pub fn try_receive(&self) -> Result<Option<Message<T>>> {
        let Some(message) = self.core.parts.try_take() else {
            self.core.parts.inbox().take_reported()?;
            return self.core.parts.inbox().ended().map_or(Ok(None), Err);
        };
        if let Some(version) = self.unknown_version(&message)
            && !self.has_tried(&message.topic, version)
        {
            self.core.parts.inbox().put_back(message);
            return Ok(None);
        }
        Ok(Some(Message::new(message, Arc::clone(&self.schema))))
    }

    /// Collects messages until `timeout` expires, or until there are `max_messages` or about 10
    /// MiB. The result may be empty. This method is cancel safe.
    ///
    /// # Errors
    /// As [`receive`](Self::receive).
    pub async fn batch_receive(
        &self,
        max_messages: usize,
        timeout: Duration,
    ) -> Result<Vec<Message<T>>> {
        let end = Instant::now() + timeout;
        let (inbox, messages, mut bytes) = (self.core.parts.inbox(), Vec::new(), 0);
        let mut collected = CollectedMessages { inbox, messages };
        let messages = &mut collected.messages;
        while messages.len() < max_messages && bytes < BATCH_RECEIVE_BYTES {
            match tokio::time::timeout_at(end.into(), self.receive()).await {
                Ok(Ok(message)) => {
                    bytes += message.payload().len();
                    messages.push(message);
                }
                // If messages were already collected, return them. The next call reports the error
                // again.
                Ok(Err(error)) if messages.is_empty() => return Err(error),
                Ok(Err(error)) => {
                    inbox.report(error);
                    break;
                }
                Err(_) => break,
            }
        }
        Ok(std::mem::take(messages))
    }

    /// Acknowledges a message, so that it is not delivered to this subscription again.
    ///
    /// With `ack_receipt`, the call waits for the broker's response. Otherwise acknowledgments are
    /// grouped and sent shortly afterwards.
    ///
    /// A chunked message is acknowledged with all its chunks, which are known only for messages
    /// that this consumer delivered. Given an id from elsewhere, such as an earlier process, the
    /// consumer acknowledges and skips the message when the broker next delivers it.
    ///
    /// # Errors
    /// If the consumer is closed, the message belongs to another consumer, or the broker rejects
    /// the acknowledgment. With `ack_receipt`, also if the message's chunks are unknown.
    pub async fn ack(&self, message: impl AsMessageId) -> Result<()> {
        let part = self.core.part(&message)?;
        let receipt = self.core.settings.config.ack_receipt;
        part.acknowledge(&[message.message_id()], receipt).await
    }

    /// Acknowledges several messages at once.
    ///
    /// # Errors
    /// As [`ack`](Self::ack).
    pub async fn ack_all<M: AsMessageId>(
        &self,
        messages: impl IntoIterator<Item = M>,
    ) -> Result<()> {
        let parts = self.core.by_part(messages)?;
        let receipt = self.core.settings.config.ack_receipt;
        for (part, ids) in parts {
            part.acknowledge(&ids, receipt).await?;
        }
        Ok(())
    }

    /// Acknowledges the given message and all earlier messages of its topic or partition. A chunked
    /// message is ordered by its last chunk. If that chunk comes after the given message, the
    /// earlier chunks stay unacknowledged until `expire_incomplete_chunked_message` has passed,
    /// which includes time spent disconnected.
    ///
    /// # Errors
    /// As [`ack`](Self::ack). Always fails on Shared and Key_Shared subscriptions.
    pub async fn ack_cumulative(&self, message: impl AsMessageId) -> Result<()> {
        let (part, id) = (self.core.part(&message)?, message.message_id());
        part.call(|consumer, now, call, wire| {
            consumer.acknowledge_cumulative(now, &id, Some(call), wire);
        })
        .await
        .map(drop)
    }

    /// Negatively acknowledges a message, so that it is redelivered after
    /// `negative_ack_redelivery_delay`.
    ///
    /// On Exclusive and Failover subscriptions, all unacknowledged messages are redelivered with
    /// it.
    ///
    /// # Errors
    /// If the consumer is closed, or the message belongs to another consumer.
    pub async fn nack(&self, message: &Message<T>) -> Result<()> {
        self.nack_id(message, message.redelivery_count())
    }

    /// Negatively acknowledges a message by id. `redelivery_count` determines the backoff delay.
    ///
    /// # Errors
    /// As [`nack`](Self::nack).
    pub fn nack_id(&self, message: impl AsMessageId, redelivery_count: u32) -> Result<()> {
        let (part, id) = (self.core.part(&message)?, message.message_id());
        part.with(|consumer, now, _| consumer.negative_acknowledge(now, &id, redelivery_count))
            .ok_or(Error::Closed("the consumer"))
    }

    /// Publishes the message to the retry topic for redelivery after `delay`, and acknowledges the
    /// original. After `max_redeliver_count` retries, the message goes to the dead-letter topic
    /// instead. Requires `enable_retry`.
    ///
    /// # Errors
    /// If the message cannot be published. The original then stays unacknowledged.
    pub async fn reconsume_later(&self, message: &Message<T>, delay: Duration) -> Result<()> {
        let letters = match &self.core.letters {
            Some(letters) if self.core.settings.enable_retry => letters,
            _ => {
                return Err(Error::Config {
                    setting: "enable_retry",
                    value: "false".to_owned(),
                    reason: "reconsume_later needs it, so that the retry topic is consumed"
                        .to_owned(),
                });
            }
        };
        letters
            .reconsume_later(&self.core.parts, message.raw(), delay)
            .await?;
        self.ack(message).await
    }

    /// Asks the broker to redeliver all unacknowledged messages.
    ///
    /// # Errors
    /// If the consumer is closed.
    pub async fn redeliver_unacknowledged_messages(&self) -> Result<()> {
        for part in self.core.parts.all() {
            part.clear_stash();
            part.with(|consumer, _, wire| consumer.redeliver_unacknowledged(wire))
                .ok_or(Error::Closed("the consumer"))?;
        }
        Ok(())
    }

    /// Moves the subscription's cursor. With several topics or partitions, seeking to earliest,
    /// latest or a time moves all of them, and seeking to a message moves only that message's
    /// partition. After a later reconnect, the target's entry may be delivered from its start.
    ///
    /// # Errors
    /// If the broker rejects the request, or the consumer is closed.
    pub async fn seek(&self, position: StartPosition) -> Result<()> {
        self.core.seek(position).await
    }

    /// Returns whether the topic has messages after the last received message.
    ///
    /// # Errors
    /// If the broker rejects the request, or the consumer is closed.
    pub async fn has_message_available(&self) -> Result<bool> {
        self.core.has_message_available().await
    }

    /// Returns the id of the last message of each non-empty topic or partition.
    ///
    /// # Errors
    /// If the broker rejects the request, or the consumer is closed.
    pub async fn last_message_ids(&self) -> Result<Vec<(String, MessageId)>> {
        let (parts, mut ids) = (self.core.parts.all(), Vec::new());
        let asked = parts.iter().map(|part| {
            part.call(|consumer, now, call, wire| consumer.last_message_id(now, call, wire))
        });
        for (part, answer) in parts.iter().zip(try_join_all(asked).await?) {
            if let ConsumerAnswer::LastMessageId { last: Some(id), .. } = answer {
                ids.push((part.topic.to_string(), id));
            }
        }
        Ok(ids)
    }

    /// Stops granting permits until [`resume`](Self::resume) is called. The broker may still use
    /// the permits that it has.
    pub fn pause(&self) {
        self.core.parts.paused.store(true, Ordering::Release);
        for part in self.core.parts.all() {
            part.with(|consumer, _, _| consumer.pause());
        }
    }

    /// Resumes granting permits after [`pause`](Self::pause).
    pub fn resume(&self) {
        self.core.parts.paused.store(false, Ordering::Release);
        for part in self.core.parts.all() {
            part.with(|consumer, _, wire| consumer.resume(wire));
        }
    }

    /// Deletes the subscription and closes the consumer.
    ///
    /// # Errors
    /// If the broker rejects the request, as it does while other consumers are connected.
    pub async fn unsubscribe(&self) -> Result<()> {
        self.unsubscribe_all(false).await
    }

    /// Deletes the subscription even if other consumers are connected, which closes them.
    ///
    /// # Errors
    /// If the broker rejects the request.
    pub async fn force_unsubscribe(&self) -> Result<()> {
        self.unsubscribe_all(true).await
    }

    async fn unsubscribe_all(&self, force: bool) -> Result<()> {
        for part in self.core.parts.all() {
            part.call(|consumer, now, call, wire| consumer.unsubscribe(now, force, call, wire))
                .await?;
        }
        self.core.close().await
    }

    /// Sends the pending acknowledgments and closes the consumer. Pending `receive` calls fail.
    ///
    /// # Errors
    /// If the connection is lost while closing.
    pub async fn close(&self) -> Result<()> {
        self.core.close().await
    }

    /// Name of the subscription.
    #[must_use]
    pub fn subscription(&self) -> &str {
        &self.core.settings.config.subscription
    }

    /// Returns the topics currently consumed. A partitioned topic is listed once, by its base name.
    #[must_use]
    pub fn topics(&self) -> Vec<String> {
        self.core.parts.topics()
    }

    /// Returns whether the consumer is connected for all its topics and partitions.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let parts = self.core.parts.all();
        !parts.is_empty() && parts.iter().all(|part| part.is_connected())
    }

    /// Returns whether this is the active consumer of a Failover subscription on at least one topic
    /// or partition.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.core.parts.all().iter().any(|part| part.is_active())
    }

    /// Returns whether all topics are terminated and all their messages were delivered. Always
    /// `false` with a scalable topic.
    #[must_use]
    pub fn has_reached_end_of_topic(&self) -> bool {
        let parts = self.core.parts.all();
        !self.core.parts.has_scalable()
            && !parts.is_empty()
            && parts.iter().all(|part| part.has_reached_end())
    }

    /// Returns the statistics of each topic or partition.
    #[must_use]
    pub fn stats(&self) -> Vec<(String, ConsumerStats)> {
        let parts = self.core.parts.all();
        parts
            .iter()
            .filter_map(|part| Some((part.topic.to_string(), part.stats()?)))
            .collect()
    }

    /// Returns the client that created this consumer.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.core.client
    }
}

impl<T: 'static> Stream for Consumer<T>
where
    T: Send + Sync,
{
    type Item = Result<Message<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let result = loop {
            let waiting = this.next.get_mut().unwrap_or_else(PoisonError::into_inner);
            if let Some(next) = waiting {
                match next.as_mut().poll(context) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(result) => {
                        *waiting = None;
                        break result;
                    }
                }
            }
            match this.core.poll_receive(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => break Err(error),
                Poll::Ready(Ok(message)) => {
                    if this.unknown_version(&message).is_none() {
                        break Ok(Message::new(message, Arc::clone(&this.schema)));
                    }
                    this.core.parts.inbox().put_back(message);
                    let consumer = this.clone();
                    let next: NextMessageFuture<T> =
                        Box::pin(async move { consumer.receive().await });
                    this.next = Mutex::new(Some(next));
                }
            }
        };
        Poll::Ready(match result {
            Err(Error::Closed(_)) => None,
            other => Some(other),
        })
    }
}

impl<T> Clone for Consumer<T> {
    fn clone(&self) -> Self {
        Self {
            core: Arc::clone(&self.core),
            schema: Arc::clone(&self.schema),
            next: Mutex::default(),
        }
    }
}

impl<T> Unpin for Consumer<T> {}

impl<T> fmt::Debug for Consumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("subscription", &self.core.settings.config.subscription)
            .field("topics", &self.core.parts.topics())
            .finish_non_exhaustive()
    }
}
