//! A synchronous wrapper around the client, whose calls block the calling thread.
//!
//! A blocking client has its own small runtime, so receipts keep releasing memory whatever the
//! application's threads do. The memory limit for pending sends works as in the asynchronous
//! client: threads and tasks wait for memory in one queue. A call that would block a thread of a
//! tokio runtime, or one of the client's callbacks, could deadlock, and fails with
//! [`Error::WouldBlock`] instead.

use crate::admission::may_block;
use crate::message::{AsMessageId, Message, Outgoing};
use crate::{
    ClientBuilder, ConsumerBuilder, Error, MessageId, ProducerBuilder, ReaderBuilder, Result,
    SendFuture, StartPosition, TransactionId,
};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// The tokio runtime owned by a blocking client. It shuts down in the background, so it can be
/// dropped in an async context.
#[derive(Debug)]
struct OwnedTokioRuntime(Option<Runtime>);

impl Drop for OwnedTokioRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The runtime on which blocking calls run their futures.
#[derive(Debug, Clone)]
struct BlockingRuntimeHandle {
    handle: Handle,
    /// Keeps an owned runtime alive for as long as any handle uses it.
    _own: Option<Arc<OwnedTokioRuntime>>,
}

impl BlockingRuntimeHandle {
    fn wait<T>(&self, what: &'static str, future: impl Future<Output = Result<T>>) -> Result<T> {
        may_block(what)?;
        self.handle.block_on(future)
    }
}

/// A client whose calls block the calling thread. Clones share the same client.
#[derive(Debug, Clone)]
pub struct Client {
    client: crate::Client,
    place: BlockingRuntimeHandle,
}

impl Client {
    /// Creates a client with its own runtime.
    ///
    /// # Errors
    /// If a setting is invalid, or the runtime's threads cannot be started.
    pub fn new(builder: ClientBuilder) -> Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("vela-client")
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| Error::Config {
            setting: "runtime",
            value: "2 threads".to_owned(),
            reason: error.to_string(),
        })?;
        let handle = runtime.handle().clone();
        let client = builder.build_on(handle.clone())?;
        let place = BlockingRuntimeHandle {
            handle,
            _own: Some(Arc::new(OwnedTokioRuntime(Some(runtime)))),
        };
        Ok(Self { client, place })
    }

    /// Wraps an asynchronous client that runs on `runtime`. A single-threaded runtime must be
    /// driven by another thread.
    #[must_use]
    pub fn on(client: crate::Client, runtime: Handle) -> Self {
        let place = BlockingRuntimeHandle {
            handle: runtime,
            _own: None,
        };
        Self { client, place }
    }

    /// Returns the underlying asynchronous client, which also provides the builders.
    #[must_use]
    pub fn asynchronous(&self) -> &crate::Client {
        &self.client
    }

    /// Opens a transaction, which the broker aborts after `timeout`.
    ///
    /// # Errors
    /// As [`crate::Client::begin_transaction`]; [`Error::WouldBlock`].
    pub fn begin_transaction(&self, timeout: Duration) -> Result<Transaction> {
        let begin = self.client.begin_transaction(timeout);
        Ok(Transaction {
            transaction: self.place.wait("opening a transaction", begin)?,
            place: self.place.clone(),
        })
    }

    /// Commits a transaction by its id.
    ///
    /// # Errors
    /// As [`crate::Client::commit_transaction`]; [`Error::WouldBlock`].
    pub fn commit_transaction(&self, id: TransactionId) -> Result<()> {
        self.place
            .wait("a commit", self.client.commit_transaction(id))
    }

    /// Aborts a transaction by its id.
    ///
    /// # Errors
    /// As [`crate::Client::abort_transaction`]; [`Error::WouldBlock`].
    pub fn abort_transaction(&self, id: TransactionId) -> Result<()> {
        self.place
            .wait("an abort", self.client.abort_transaction(id))
    }

    /// Creates a producer of bytes with the default settings.
    ///
    /// # Errors
    /// As [`ProducerBuilder::build`]; [`Error::WouldBlock`].
    pub fn producer(&self, topic: &str) -> Result<Producer<bytes::Bytes>> {
        self.build_producer(self.client.producer(topic))
    }

    /// Creates a producer from a builder.
    ///
    /// # Errors
    /// As [`ProducerBuilder::build`]; [`Error::WouldBlock`].
    pub fn build_producer<T: 'static>(&self, builder: ProducerBuilder<T>) -> Result<Producer<T>> {
        let producer = self.place.wait("opening a producer", builder.build())?;
        Ok(Producer {
            producer,
            place: self.place.clone(),
        })
    }

    /// Creates a consumer from a builder.
    ///
    /// # Errors
    /// As [`ConsumerBuilder::build`]; [`Error::WouldBlock`].
    pub fn build_consumer<T: 'static>(&self, builder: ConsumerBuilder<T>) -> Result<Consumer<T>> {
        let consumer = self.place.wait("opening a consumer", builder.build())?;
        Ok(Consumer {
            consumer,
            place: self.place.clone(),
        })
    }

    /// Creates a reader from a builder.
    ///
    /// # Errors
    /// As [`ReaderBuilder::build`]; [`Error::WouldBlock`].
    pub fn build_reader<T: 'static>(&self, builder: ReaderBuilder<T>) -> Result<Reader<T>> {
        let reader = self.place.wait("opening a reader", builder.build())?;
        Ok(Reader {
            reader,
            place: self.place.clone(),
        })
    }
}

/// A producer whose calls block the calling thread. Clones refer to the same producer.
#[derive(Debug)]
pub struct Producer<T> {
    producer: crate::Producer<T>,
    place: BlockingRuntimeHandle,
}

impl<T> Clone for Producer<T> {
    fn clone(&self) -> Self {
        Self {
            producer: self.producer.clone(),
            place: self.place.clone(),
        }
    }
}

impl<T: 'static> Producer<T> {
    /// Sends a message and waits until it is stored.
    ///
    /// # Errors
    /// As [`crate::Producer::send_and_wait`]; [`Error::WouldBlock`].
    pub fn send(&self, message: impl Into<Outgoing<T>>) -> Result<MessageId> {
        may_block("a blocking send")?;
        self.producer.send_blocking(message)?.wait()
    }

    /// Sends a message, blocking only while the memory limit is reached. [`SendFuture::wait`] waits
    /// for the receipt.
    ///
    /// # Errors
    /// As [`crate::Producer::send_blocking`].
    pub fn send_async(&self, message: impl Into<Outgoing<T>>) -> Result<SendFuture> {
        self.producer.send_blocking(message)
    }

    /// Sends a message if memory is available immediately, without blocking.
    ///
    /// # Errors
    /// As [`crate::Producer::try_send`].
    pub fn try_send(&self, message: impl Into<Outgoing<T>>) -> Result<SendFuture> {
        self.producer.try_send(message)
    }

    /// Sends a message and passes the result to `callback`. Blocks only while the memory limit is
    /// reached.
    ///
    /// # Errors
    /// As [`crate::Producer::send_with`].
    pub fn send_with(
        &self,
        message: impl Into<Outgoing<T>>,
        callback: impl FnOnce(Result<MessageId>) + Send + 'static,
    ) -> Result<()> {
        self.producer.send_with(message, callback)
    }

    /// Waits until all pending sends have succeeded or failed.
    ///
    /// # Errors
    /// As [`crate::Producer::flush`]; [`Error::WouldBlock`].
    pub fn flush(&self) -> Result<()> {
        self.place.wait("a flush", self.producer.flush())
    }

    /// Waits for the pending sends, then closes the producer.
    ///
    /// # Errors
    /// As [`crate::Producer::close`]; [`Error::WouldBlock`].
    pub fn close(&self) -> Result<()> {
        self.place.wait("closing a producer", self.producer.close())
    }

    /// Returns the underlying asynchronous producer.
    #[must_use]
    pub fn asynchronous(&self) -> &crate::Producer<T> {
        &self.producer
    }
}

/// A transaction whose calls block the calling thread. Clones refer to the same transaction.
#[derive(Debug, Clone)]
pub struct Transaction {
    transaction: crate::Transaction,
    place: BlockingRuntimeHandle,
}

impl Transaction {
    /// Returns the transaction's id.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.transaction.id()
    }

    /// Sends a message in this transaction, without waiting for its receipt.
    ///
    /// # Errors
    /// As [`crate::Transaction::send`]; [`Error::WouldBlock`].
    pub fn send<T: 'static>(
        &self,
        producer: &Producer<T>,
        message: impl Into<Outgoing<T>>,
    ) -> Result<SendFuture> {
        self.place.wait(
            "a blocking send",
            self.transaction.send(&producer.producer, message),
        )
    }

    /// Acknowledges a message in this transaction. The acknowledgment takes effect on commit.
    ///
    /// # Errors
    /// As [`crate::Transaction::ack`]; [`Error::WouldBlock`].
    pub fn ack<T>(&self, consumer: &Consumer<T>, message: impl AsMessageId) -> Result<()> {
        self.place.wait(
            "acknowledging",
            self.transaction.ack(&consumer.consumer, message),
        )
    }

    /// Acknowledges a message and all earlier messages in this transaction. The acknowledgment
    /// takes effect on commit.
    ///
    /// # Errors
    /// As [`crate::Transaction::ack_cumulative`]; [`Error::WouldBlock`].
    pub fn ack_cumulative<T>(
        &self,
        consumer: &Consumer<T>,
        message: impl AsMessageId,
    ) -> Result<()> {
        self.place.wait(
            "acknowledging",
            self.transaction.ack_cumulative(&consumer.consumer, message),
        )
    }

    /// Waits until the broker has answered all sends so far.
    ///
    /// # Errors
    /// As [`crate::Transaction::flush`]; [`Error::WouldBlock`].
    pub fn flush(&self) -> Result<()> {
        self.place.wait("a flush", self.transaction.flush())
    }

    /// Waits for all sends, and commits.
    ///
    /// # Errors
    /// As [`crate::Transaction::commit`]; [`Error::WouldBlock`].
    pub fn commit(&self) -> Result<()> {
        self.place.wait("a commit", self.transaction.commit())
    }

    /// Aborts the transaction.
    ///
    /// # Errors
    /// As [`crate::Transaction::abort`]; [`Error::WouldBlock`].
    pub fn abort(&self) -> Result<()> {
        self.place.wait("an abort", self.transaction.abort())
    }
}

/// A consumer whose calls block the calling thread. Clones refer to the same consumer.
#[derive(Debug)]
pub struct Consumer<T> {
    consumer: crate::Consumer<T>,
    place: BlockingRuntimeHandle,
}

impl<T> Clone for Consumer<T> {
    fn clone(&self) -> Self {
        Self {
            consumer: self.consumer.clone(),
            place: self.place.clone(),
        }
    }
}

impl<T: 'static> Consumer<T> {
    /// Waits for the next message.
    ///
    /// # Errors
    /// As [`crate::Consumer::receive`]; [`Error::WouldBlock`].
    pub fn receive(&self) -> Result<Message<T>> {
        self.place.wait("receiving", self.consumer.receive())
    }

    /// Waits for the next message. Returns `None` if no message arrives within `patience`.
    ///
    /// # Errors
    /// As [`Consumer::receive`].
    pub fn receive_timeout(&self, patience: Duration) -> Result<Option<Message<T>>> {
        self.place
            .wait("receiving", within(patience, self.consumer.receive()))
    }

    /// Acknowledges a message.
    ///
    /// # Errors
    /// As [`crate::Consumer::ack`]; [`Error::WouldBlock`].
    pub fn ack(&self, message: impl AsMessageId) -> Result<()> {
        self.place.wait("acknowledging", self.consumer.ack(message))
    }

    /// Acknowledges a message and all before it.
    ///
    /// # Errors
    /// As [`crate::Consumer::ack_cumulative`]; [`Error::WouldBlock`].
    pub fn ack_cumulative(&self, message: impl AsMessageId) -> Result<()> {
        self.place
            .wait("acknowledging", self.consumer.ack_cumulative(message))
    }

    /// Negatively acknowledges a message, so that it is redelivered after a delay.
    ///
    /// # Errors
    /// As [`crate::Consumer::nack`]; [`Error::WouldBlock`].
    pub fn nack(&self, message: &Message<T>) -> Result<()> {
        self.place
            .wait("a negative acknowledgement", self.consumer.nack(message))
    }

    /// Moves the subscription to another position.
    ///
    /// # Errors
    /// As [`crate::Consumer::seek`]; [`Error::WouldBlock`].
    pub fn seek(&self, position: StartPosition) -> Result<()> {
        self.place.wait("seeking", self.consumer.seek(position))
    }

    /// Removes the subscription.
    ///
    /// # Errors
    /// As [`crate::Consumer::unsubscribe`]; [`Error::WouldBlock`].
    pub fn unsubscribe(&self) -> Result<()> {
        self.place
            .wait("unsubscribing", self.consumer.unsubscribe())
    }

    /// Closes the consumer; the subscription stays.
    ///
    /// # Errors
    /// As [`crate::Consumer::close`]; [`Error::WouldBlock`].
    pub fn close(&self) -> Result<()> {
        self.place.wait("closing a consumer", self.consumer.close())
    }

    /// Returns the underlying asynchronous consumer.
    #[must_use]
    pub fn asynchronous(&self) -> &crate::Consumer<T> {
        &self.consumer
    }
}

/// A reader whose calls block the calling thread.
#[derive(Debug)]
pub struct Reader<T> {
    reader: crate::Reader<T>,
    place: BlockingRuntimeHandle,
}

impl<T: 'static> Reader<T> {
    /// Waits for the next message.
    ///
    /// # Errors
    /// As [`crate::Reader::next`]; [`Error::WouldBlock`].
    pub fn read(&mut self) -> Result<Message<T>> {
        self.place.wait("reading", self.reader.next())
    }

    /// Waits for the next message. Returns `None` if no message arrives within `patience`.
    ///
    /// # Errors
    /// As [`Reader::read`].
    pub fn read_timeout(&mut self, patience: Duration) -> Result<Option<Message<T>>> {
        self.place
            .wait("reading", within(patience, self.reader.next()))
    }

    /// Returns whether the topic has a message that this reader has not read.
    ///
    /// # Errors
    /// As [`crate::Reader::has_message_available`]; [`Error::WouldBlock`].
    pub fn has_message_available(&self) -> Result<bool> {
        self.place
            .wait("a question", self.reader.has_message_available())
    }

    /// Closes the reader.
    ///
    /// # Errors
    /// As [`crate::Reader::close`]; [`Error::WouldBlock`].
    pub fn close(&self) -> Result<()> {
        self.place.wait("closing a reader", self.reader.close())
    }

    /// Returns the underlying asynchronous reader.
    #[must_use]
    pub fn asynchronous(&mut self) -> &mut crate::Reader<T> {
        &mut self.reader
    }
}

async fn within<T>(
    patience: Duration,
    future: impl Future<Output = Result<T>>,
) -> Result<Option<T>> {
    match tokio::time::timeout(patience, future).await {
        Ok(output) => output.map(Some),
        Err(_) => Ok(None),
    }
}
