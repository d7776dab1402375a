//! Readers: consumers with a non-durable subscription that track their own position.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;

use crate::builder::ConsumerBuilder;
use crate::client::Client;
use crate::consumer::Consumer;
use crate::core::consumer::CryptoFailureAction;
use crate::error::Result;
use crate::id::{MessageId, StartPosition};
use crate::message::Message;
use crate::schema::Schema;

/// Settings of a reader.
pub struct ReaderBuilder<T> {
    consumer: ConsumerBuilder<T>,
    start: StartPosition,
    subscription: Option<String>,
    role_prefix: Option<String>,
}

impl ReaderBuilder<Bytes> {
    pub(crate) fn new(client: Client, topic: String) -> Self {
        Self {
            consumer: ConsumerBuilder::new(client).topic(topic),
            start: StartPosition::Latest,
            subscription: None,
            role_prefix: None,
        }
    }
}

impl<T: 'static> ReaderBuilder<T> {
    fn set(mut self, set: impl FnOnce(ConsumerBuilder<T>) -> ConsumerBuilder<T>) -> Self {
        self.consumer = set(self.consumer);
        self
    }

    /// Sets the schema that decodes payloads.
    #[must_use]
    pub fn schema<S: Schema>(self, schema: S) -> ReaderBuilder<S::Value> {
        ReaderBuilder {
            consumer: self.consumer.schema(schema),
            start: self.start,
            subscription: self.subscription,
            role_prefix: self.role_prefix,
        }
    }

    /// Sets the start position. Default: after the last message. A message id applies only to its
    /// own partition, and the other partitions are read from the earliest message. An id without
    /// a partition applies if the reader has only one.
    #[must_use]
    pub fn start(mut self, start: StartPosition) -> Self {
        self.start = start;
        self
    }

    /// Starts with the messages published `duration` ago, with a resolution of one second.
    #[must_use]
    pub fn start_from_rollback_duration(mut self, duration: Duration) -> Self {
        self.start = StartPosition::Earliest;
        self.consumer.settings.config.start_rollback_seconds = duration.as_secs().max(1);
        self
    }

    /// Sets the number of messages to prefetch. Default: 1000.
    #[must_use]
    pub fn receiver_queue_size(self, messages: u32) -> Self {
        self.set(|consumer| consumer.receiver_queue_size(messages))
    }

    /// Sets whether to read the compacted topic, which has the last message of each key.
    #[must_use]
    pub fn read_compacted(self, compacted: bool) -> Self {
        self.set(|consumer| consumer.read_compacted(compacted))
    }

    /// Name of the reader, shown in the broker's statistics.
    #[must_use]
    pub fn reader_name(self, name: impl Into<String>) -> Self {
        self.set(|consumer| consumer.consumer_name(name))
    }

    /// Begins the generated subscription name with the client's role, as a namespace with
    /// `subscriptionAuthMode` `Prefix` requires (`subscriptionRolePrefix`).
    #[must_use]
    pub fn subscription_role_prefix(mut self, role: impl Into<String>) -> Self {
        self.role_prefix = Some(role.into());
        self
    }

    /// Sets the subscription name. Default: `reader-` followed by a random number.
    #[must_use]
    pub fn subscription_name(mut self, name: impl Into<String>) -> Self {
        self.subscription = Some(name.into());
        self
    }

    /// A property of the reader, shown in the broker's statistics.
    #[must_use]
    pub fn property(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.set(|consumer| consumer.property(name, value))
    }

    /// Restricts the reader to keys in the given inclusive hash ranges. By default all keys are
    /// read.
    #[must_use]
    pub fn key_hash_ranges(self, ranges: impl IntoIterator<Item = (u16, u16)>) -> Self {
        self.set(|consumer| {
            consumer.key_shared_policy(crate::KeySharedPolicy {
                sticky_ranges: ranges.into_iter().collect(),
                allow_out_of_order_delivery: false,
            })
        })
    }

    /// Sets how the reader handles encrypted messages, which it cannot decrypt.
    #[must_use]
    pub fn crypto_failure_action(self, action: CryptoFailureAction) -> Self {
        self.set(|consumer| consumer.crypto_failure_action(action))
    }

    /// Sets the maximum number of incomplete chunked messages that are buffered. Default: 10.
    #[must_use]
    pub fn max_pending_chunked_messages(self, messages: usize) -> Self {
        self.set(|consumer| consumer.max_pending_chunked_messages(messages))
    }

    /// Creates the reader.
    ///
    /// # Errors
    /// If a setting is invalid, or the broker rejects the reader.
    pub async fn build(mut self) -> Result<Reader<T>> {
        let name = self.subscription.take().unwrap_or_else(|| {
            let number = self.consumer.client.shared().draw();
            let prefix = self
                .role_prefix
                .take()
                .map_or_else(String::new, |it| it + "-");
            format!("{prefix}reader-{:010x}", number & 0xff_ffff_ffff)
        });
        let config = &mut self.consumer.settings.config;
        config.durable = false;
        config.start = self.start;
        let consumer = self.consumer.subscription(name).build().await?;
        Ok(Reader { consumer })
    }
}

impl<T> fmt::Debug for ReaderBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReaderBuilder")
            .field("start", &self.start)
            .finish_non_exhaustive()
    }
}

/// Reads a topic from a chosen position. Its subscription is non-durable, so nothing remains at the
/// broker after the reader is dropped.
///
/// A reader is also a [`Stream`], which ends when the reader is closed.
pub struct Reader<T> {
    consumer: Consumer<T>,
}

impl<T: 'static> Reader<T> {
    /// Waits for the next message. This method is cancel safe.
    ///
    /// # Errors
    /// If the reader is closed or has terminated.
    pub async fn next(&mut self) -> Result<Message<T>> {
        let message = self.consumer.receive().await?;
        self.passed(&message);
        Ok(message)
    }

    /// Acknowledges a read message cumulatively, so that the broker need not retain it for this
    /// reader.
    fn passed(&self, message: &Message<T>) {
        let id = message.id();
        if let Ok(part) = self.consumer.core.parts.of(&id, Some(message.topic())) {
            part.with(|consumer, now, wire| {
                consumer.acknowledge_cumulative(now, &id, None, wire);
            });
        }
    }

    /// Returns whether the topic has a message that this reader has not read.
    ///
    /// # Errors
    /// If the broker rejects the request, or the reader is closed.
    pub async fn has_message_available(&self) -> Result<bool> {
        self.consumer.has_message_available().await
    }

    /// Moves the reader to another position. For a partitioned topic, seeking to earliest, latest
    /// or a time moves all partitions, and seeking to a message moves only that message's
    /// partition.
    ///
    /// # Errors
    /// If the broker rejects the request, or the reader is closed.
    pub async fn seek(&mut self, position: StartPosition) -> Result<()> {
        self.consumer.seek(position).await
    }

    /// Returns the id of the last message of the topic, or of each non-empty partition.
    ///
    /// # Errors
    /// If the broker rejects the request, or the reader is closed.
    pub async fn last_message_ids(&self) -> Result<Vec<(String, MessageId)>> {
        self.consumer.last_message_ids().await
    }

    /// Returns whether the topic is terminated and all its messages were read.
    #[must_use]
    pub fn has_reached_end_of_topic(&self) -> bool {
        self.consumer.has_reached_end_of_topic()
    }

    /// Returns whether the reader is currently connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.consumer.is_connected()
    }

    /// Returns the name of the topic being read, as a list with one element.
    #[must_use]
    pub fn topics(&self) -> Vec<String> {
        self.consumer.topics()
    }

    /// Closes the reader.
    ///
    /// # Errors
    /// If the connection is lost while closing.
    pub async fn close(&self) -> Result<()> {
        self.consumer.close().await
    }
}

impl<T: Send + Sync + 'static> Stream for Reader<T> {
    type Item = Result<Message<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = Pin::new(&mut self.consumer).poll_next(context);
        if let Poll::Ready(Some(Ok(message))) = &next {
            self.passed(message);
        }
        next
    }
}

impl<T> fmt::Debug for Reader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reader").field(&self.consumer).finish()
    }
}
