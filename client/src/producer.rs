//! [`Producer`], the asynchronous API for publishing messages.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, watch};

use crate::admission::{admit, admit_blocking, block_on, charge, in_client_task, may_block};
use crate::client::Client;
use crate::core::{ProducerConfig, ProducerKey};
use crate::encryption::Encryption;
use crate::error::{Error, Result};
use crate::id::MessageId;
use crate::message::{Outgoing, OutgoingMessage, RawOutgoingMessage};
use crate::partitioned::PartitionedProducer;
use crate::schema::Schema;
use crate::send::{
    PendingSendContext, SendFuture, SendResourceReservation, SendResultPromise, SendResultReceiver,
};
use crate::sink::ProducerSink;
use crate::topic::TopicName;

/// The lifecycle state of a producer.
#[derive(Debug, Clone)]
pub(crate) enum ProducerState {
    Opening,
    Open {
        name: Arc<str>,
        last_sequence_id: i64,
        schema_version: Bytes,
    },
    Ended(Error),
}

/// The async handle of one producer in the client's state machine.
pub(crate) struct SingleProducerHandle {
    client: Client,
    pub(crate) key: ProducerKey,
    pub(crate) state: watch::Receiver<ProducerState>,
}

impl SingleProducerHandle {
    pub(crate) fn new(client: &Client, config: ProducerConfig) -> Result<Self> {
        let shared = client.shared();
        let (sender, state) = watch::channel(ProducerState::Opening);
        let key = shared.with(|inner, now| {
            if shared.is_closed() {
                return Err(Error::Closed("the client"));
            }
            let key = inner.machine.open_producer(now, config)?;
            inner.producers.insert(key, sender);
            Ok::<_, Error>(key)
        })?;
        Ok(Self {
            client: client.clone(),
            key,
            state,
        })
    }

    /// Waits until the producer is open, or has failed.
    pub(crate) async fn ready(&self) -> Result<()> {
        let mut state = self.state.clone();
        let known = state
            .wait_for(|state| !matches!(state, ProducerState::Opening))
            .await;
        match known.as_deref() {
            Ok(ProducerState::Ended(error)) => Err(error.clone()),
            Ok(_) => Ok(()),
            Err(_) => Err(Error::Closed("the client")),
        }
    }

    /// Returns the reason why the producer has ended, if it has.
    pub(crate) fn ended(&self) -> Option<Error> {
        match &*self.state.borrow() {
            ProducerState::Ended(error) => Some(error.clone()),
            _ => None,
        }
    }

    pub(crate) fn send(&self, message: OutgoingMessage, ticket: PendingSendContext) -> Result<()> {
        let shared = self.client.shared();
        let sent = shared.with(|inner, now| inner.machine.send(now, self.key, message, ticket));
        sent.map_err(|refused| match (self.ended(), refused.error) {
            (Some(why), Error::Closed(_)) => why,
            (_, error) => error,
        })
    }

    pub(crate) async fn flush(&self) -> Result<()> {
        let (sender, done) = tokio::sync::oneshot::channel();
        self.client.shared().with(|inner, _| {
            let flush = inner.machine.flush(self.key)?;
            inner.flushes.insert((self.key, flush), sender);
            Ok::<_, Error>(())
        })?;
        done.await.map_err(|_| Error::Closed("the producer"))
    }

    pub(crate) async fn close(&self) {
        let shared = self.client.shared();
        shared.with(|inner, now| inner.machine.close_producer(now, self.key));
        let mut state = self.state.clone();
        // An error means that the client has been dropped, and the producer with it.
        drop(
            state
                .wait_for(|state| matches!(state, ProducerState::Ended(_)))
                .await,
        );
    }
}

impl Drop for SingleProducerHandle {
    fn drop(&mut self) {
        let shared = self.client.shared();
        shared.with(|inner, now| inner.machine.retire_producer(now, self.key));
        if self.ended().is_some() {
            return;
        }
        // This may be the client's last handle, so keep the client open for the pending sends.
        let (client, mut state) = (self.client.clone(), self.state.clone());
        shared.runtime.spawn(async move {
            let ended = state.wait_for(|state| matches!(state, ProducerState::Ended(_)));
            drop(ended.await);
            drop(client);
        });
    }
}

pub(crate) enum SingleOrPartitionedProducer {
    /// A non-partitioned topic, or a scalable topic, for which the client's state machine manages
    /// the per-segment producers itself.
    Single(SingleProducerHandle),
    Partitioned(PartitionedProducer),
}

/// The part of a producer that does not depend on the schema's value type.
pub(crate) struct UntypedProducer {
    pub(crate) client: Client,
    pub(crate) topic: TopicName,
    pub(crate) target: SingleOrPartitionedProducer,
    /// A semaphore with one permit per message allowed by `max_pending_messages`.
    pub(crate) places: Option<Arc<Semaphore>>,
    pub(crate) limit: usize,
    pub(crate) block: bool,
}

impl UntypedProducer {
    /// Reserves memory and a pending-message slot for a send. This runs on the caller's task,
    /// before any lock or queue is involved.
    pub(crate) async fn admit(
        &self,
        letter: &RawOutgoingMessage,
        may_wait: bool,
    ) -> Result<SendResourceReservation> {
        let bytes = charge(letter.message.payload.len());
        let reservation = admit(self.client.memory(), bytes, may_wait).await?;
        let place = match &self.places {
            None => None,
            Some(places) => match Arc::clone(places).try_acquire_owned() {
                Ok(place) => Some(place),
                Err(_) if may_wait && !in_client_task() => {
                    let place = Arc::clone(places).acquire_owned().await;
                    Some(place.map_err(|_| Error::Closed("the producer"))?)
                }
                Err(_) => return Err(self.queue_is_full()),
            },
        };
        Ok(SendResourceReservation { reservation, place })
    }

    /// Reserves memory and a pending-message slot like `admit`, but blocks the calling thread while
    /// waiting.
    fn admit_blocking(
        &self,
        letter: &RawOutgoingMessage,
        may_wait: bool,
    ) -> Result<SendResourceReservation> {
        let bytes = charge(letter.message.payload.len());
        let reservation = admit_blocking(self.client.memory(), bytes, may_wait)?;
        let place = match &self.places {
            None => None,
            Some(places) => match Arc::clone(places).try_acquire_owned() {
                Ok(place) => Some(place),
                Err(_) if may_wait && !in_client_task() => {
                    may_block("a blocking send")?;
                    let place = block_on(Arc::clone(places).acquire_owned());
                    Some(place.map_err(|_| Error::Closed("the producer"))?)
                }
                Err(_) => return Err(self.queue_is_full()),
            },
        };
        Ok(SendResourceReservation { reservation, place })
    }

    fn queue_is_full(&self) -> Error {
        Error::ProducerQueueIsFull {
            pending: self.limit,
        }
    }

    fn queue(&self, message: OutgoingMessage, ticket: PendingSendContext) -> Result<()> {
        match &self.target {
            SingleOrPartitionedProducer::Single(opened) => opened.send(message, ticket),
            SingleOrPartitionedProducer::Partitioned(partitioned) => {
                partitioned.send(message, ticket)
            }
        }
    }

    fn promise(
        &self,
        letter: RawOutgoingMessage,
        admitted: SendResourceReservation,
    ) -> Result<SendFuture> {
        self.promise_encrypted(letter, admitted, None)
    }

    pub(crate) fn promise_encrypted(
        &self,
        letter: RawOutgoingMessage,
        admitted: SendResourceReservation,
        encryption: Option<Box<Encryption>>,
    ) -> Result<SendFuture> {
        let promise = Arc::new(SendResultPromise::default());
        let mut ticket = PendingSendContext::new(
            admitted,
            SendResultReceiver::Future(Arc::clone(&promise)),
            letter.strings,
        );
        ticket.encryption = encryption;
        self.queue(letter.message, ticket)?;
        Ok(SendFuture::new(promise, self.client.clone()))
    }

    pub(crate) async fn send(&self, letter: RawOutgoingMessage) -> Result<SendFuture> {
        let admitted = self.admit(&letter, self.block).await?;
        self.promise(letter, admitted)
    }

    /// Sends a message even if the memory limit is reached, while still charging it to that limit.
    /// This is for dead letters, which a consumer must publish to make progress.
    fn send_accounted(&self, letter: RawOutgoingMessage) -> Result<SendFuture> {
        let bytes = charge(letter.message.payload.len());
        let reservation = self.client.memory().force_reserve(bytes);
        let place = None;
        self.promise(letter, SendResourceReservation { reservation, place })
    }

    pub(crate) fn try_send(&self, letter: RawOutgoingMessage) -> Result<SendFuture> {
        let admitted = self.admit_blocking(&letter, false)?;
        self.promise(letter, admitted)
    }

    pub(crate) fn send_blocking(&self, letter: RawOutgoingMessage) -> Result<SendFuture> {
        let admitted = self.admit_blocking(&letter, self.block)?;
        self.promise(letter, admitted)
    }

    fn send_with(
        &self,
        letter: RawOutgoingMessage,
        callback: Box<dyn FnOnce(Result<MessageId>) + Send>,
    ) -> Result<()> {
        let admitted = self.admit_blocking(&letter, self.block)?;
        let ticket = PendingSendContext::new(
            admitted,
            SendResultReceiver::Callback(callback),
            letter.strings,
        );
        self.queue(letter.message, ticket)
    }

    async fn flush(&self) -> Result<()> {
        match &self.target {
            SingleOrPartitionedProducer::Single(opened) => opened.flush().await,
            SingleOrPartitionedProducer::Partitioned(partitioned) => partitioned.flush().await,
        }
    }

    async fn close(&self) {
        match &self.target {
            SingleOrPartitionedProducer::Single(opened) => opened.close().await,
            SingleOrPartitionedProducer::Partitioned(partitioned) => partitioned.close().await,
        }
    }
}

/// Publishes messages to a topic, including all its partitions. Clones refer to the same producer.
/// When the last clone is dropped, the producer is closed after its pending sends have completed,
/// provided that the client's runtime keeps running until then.
pub struct Producer<T> {
    pub(crate) core: Arc<UntypedProducer>,
    pub(crate) schema: Arc<dyn Schema<Value = T>>,
}

impl<T: 'static> Producer<T> {
    /// Encodes a message, reserves memory for it (which may wait) and queues it. Returns a future
    /// for its receipt.
    ///
    /// # Errors
    /// If the value cannot be encoded, a limit is reached and the send may not wait, or the
    /// producer is closed.
    pub async fn send(&self, message: impl Into<Outgoing<T>>) -> Result<SendFuture> {
        self.core.send(self.encode(message)?).await
    }

    /// Sends a message whose value the application has encrypted. The producer neither batches nor compresses it.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_encrypted(
        &self,
        message: impl Into<Outgoing<T>>,
        encryption: Encryption,
    ) -> Result<SendFuture> {
        let letter = self.encode(message)?;
        let admitted = self.core.admit(&letter, self.core.block).await?;
        self.core
            .promise_encrypted(letter, admitted, Some(Box::new(encryption)))
    }

    /// Sends a message and waits until it is stored.
    ///
    /// # Errors
    /// As [`send`](Self::send), or if the send fails after it was queued.
    pub async fn send_and_wait(&self, message: impl Into<Outgoing<T>>) -> Result<MessageId> {
        self.send(message).await?.await
    }

    /// Like [`send`](Self::send), but never waits.
    ///
    /// # Errors
    /// As [`send`](Self::send). [`Error::MemoryBufferIsFull`] or [`Error::ProducerQueueIsFull`] if
    /// a limit is reached.
    pub fn try_send(&self, message: impl Into<Outgoing<T>>) -> Result<SendFuture> {
        self.core.try_send(self.encode(message)?)
    }

    /// Sends an already encoded dead letter. It is charged to the memory limit but never rejected
    /// by it.
    pub(crate) fn send_accounted(&self, letter: RawOutgoingMessage) -> Result<SendFuture> {
        self.core.send_accounted(letter)
    }

    /// Sends from synchronous code. If `block_if_queue_full` is set, blocks the thread while a
    /// limit is reached.
    ///
    /// # Errors
    /// As [`send`](Self::send). [`Error::WouldBlock`] if it would have to block a thread of a tokio
    /// runtime.
    pub fn send_blocking(&self, message: impl Into<Outgoing<T>>) -> Result<SendFuture> {
        self.core.send_blocking(self.encode(message)?)
    }

    /// Sends a message and passes the result to `callback`. Callbacks run in send order. Blocks
    /// like [`send_blocking`](Self::send_blocking), except that sends made inside a callback never
    /// wait. A callback that panics does not affect the others.
    ///
    /// # Errors
    /// As [`send_blocking`](Self::send_blocking). The callback is then not called.
    pub fn send_with(
        &self,
        message: impl Into<Outgoing<T>>,
        callback: impl FnOnce(Result<MessageId>) + Send + 'static,
    ) -> Result<()> {
        let message = self.encode(message)?;
        self.core.send_with(message, Box::new(callback))
    }

    /// Waits until all earlier sends have completed and their callbacks have returned.
    ///
    /// # Errors
    /// If the producer is closed.
    pub async fn flush(&self) -> Result<()> {
        self.core.flush().await
    }

    /// Waits for the pending sends, then closes the producer.
    ///
    /// # Errors
    /// If the producer was already closed.
    pub async fn close(&self) -> Result<()> {
        let flushed = self.flush().await;
        self.core.close().await;
        flushed
    }

    /// Name of the topic.
    #[must_use]
    pub fn topic(&self) -> &str {
        self.core.topic.as_str()
    }

    /// Returns the producer's name. For a partitioned topic, this is the name of the first
    /// partition's producer.
    #[must_use]
    pub fn name(&self) -> String {
        let name = |opened: &SingleProducerHandle| match &*opened.state.borrow() {
            ProducerState::Open { name, .. } => name.to_string(),
            _ => String::new(),
        };
        match &self.core.target {
            SingleOrPartitionedProducer::Single(opened) => name(opened),
            SingleOrPartitionedProducer::Partitioned(partitioned) => {
                partitioned.first().as_deref().map(name).unwrap_or_default()
            }
        }
    }

    /// Returns the version under which the broker registered the schema. Empty without a schema,
    /// and for a partitioned topic.
    #[must_use]
    pub fn schema_version(&self) -> Bytes {
        match &self.core.target {
            SingleOrPartitionedProducer::Single(opened) => match &*opened.state.borrow() {
                ProducerState::Open { schema_version, .. } => schema_version.clone(),
                _ => Bytes::new(),
            },
            SingleOrPartitionedProducer::Partitioned(_) => Bytes::new(),
        }
    }

    /// Returns the highest sequence id known to be stored, or -1 if none. For a partitioned topic,
    /// this is the maximum over all partitions.
    #[must_use]
    pub fn last_sequence_id(&self) -> i64 {
        let shared = self.core.client.shared();
        let at_open = |opened: &SingleProducerHandle| match &*opened.state.borrow() {
            ProducerState::Open {
                last_sequence_id, ..
            } => *last_sequence_id,
            _ => -1,
        };
        let last = |opened: &SingleProducerHandle| {
            let now = shared.look(|machine| machine.last_sequence_id(opened.key));
            now.max(at_open(opened))
        };
        match &self.core.target {
            SingleOrPartitionedProducer::Single(opened) => last(opened),
            SingleOrPartitionedProducer::Partitioned(partitioned) => {
                let all = partitioned.opened();
                all.iter().map(|opened| last(opened)).max().unwrap_or(-1)
            }
        }
    }

    /// Returns whether the producer is connected. For a partitioned topic, all partitions in use
    /// must be connected.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        let shared = self.core.client.shared();
        let connected = |opened: &SingleProducerHandle| {
            shared.look(|machine| machine.is_producer_connected(opened.key))
        };
        match &self.core.target {
            SingleOrPartitionedProducer::Single(opened) => connected(opened),
            SingleOrPartitionedProducer::Partitioned(partitioned) => {
                partitioned.opened().iter().all(|opened| connected(opened))
            }
        }
    }

    /// Returns the broker's latest rejection of a send or of the producer, unless a receipt has
    /// arrived since. For a partitioned topic, returns that of any partition. The producer retries
    /// after a rejection, so this often explains an [`Error::Timeout`].
    #[must_use]
    pub fn last_refusal(&self) -> Option<Error> {
        let shared = self.core.client.shared();
        let refusal =
            |opened: &SingleProducerHandle| shared.look(|machine| machine.last_refusal(opened.key));
        match &self.core.target {
            SingleOrPartitionedProducer::Single(opened) => refusal(opened),
            SingleOrPartitionedProducer::Partitioned(partitioned) => partitioned
                .opened()
                .iter()
                .find_map(|opened| refusal(opened)),
        }
    }

    /// Returns the topic's last known number of partitions, or 0 if it is not partitioned.
    #[must_use]
    pub fn partitions(&self) -> u32 {
        match &self.core.target {
            SingleOrPartitionedProducer::Single(_) => 0,
            SingleOrPartitionedProducer::Partitioned(partitioned) => partitioned.count(),
        }
    }

    /// Returns a [`Sink`](futures_sink::Sink) of messages that allows up to `room` pending sends.
    /// Flushing it waits for all receipts.
    #[must_use]
    pub fn sink(&self, room: usize) -> ProducerSink<T> {
        ProducerSink::new(self.clone(), room)
    }

    /// Returns the client that created this producer.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.core.client
    }

    pub(crate) fn encode(&self, message: impl Into<Outgoing<T>>) -> Result<RawOutgoingMessage> {
        message.into().into_letter(&*self.schema)
    }
}

impl<T> Clone for Producer<T> {
    fn clone(&self) -> Self {
        Self {
            core: Arc::clone(&self.core),
            schema: Arc::clone(&self.schema),
        }
    }
}

impl<T> fmt::Debug for Producer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("topic", &self.core.topic)
            .finish_non_exhaustive()
    }
}

impl From<Vec<u8>> for Outgoing<Bytes> {
    fn from(value: Vec<u8>) -> Self {
        Self::new(value.into())
    }
}

impl From<&'static str> for Outgoing<Bytes> {
    fn from(value: &'static str) -> Self {
        Self::new(Bytes::from_static(value.as_bytes()))
    }
}

impl From<String> for Outgoing<Bytes> {
    fn from(value: String) -> Self {
        Self::new(value.into())
    }
}

impl From<&str> for Outgoing<String> {
    fn from(value: &str) -> Self {
        Self::new(value.to_owned())
    }
}
