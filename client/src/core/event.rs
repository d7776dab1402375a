//! The events that the client's IO-free state machine reports to the code that performs its IO.

use bytes::Bytes;
use vela_proto as proto;

use super::consumer::ConsumerEvent;
use super::{CallKey, ConnKey, ConsumerKey, ProducerKey, WatchKey};
use crate::error::{Error, Result};
use crate::id::MessageId;

/// A notification or an IO request from the client's state machine. `S` is the value that the
/// caller attaches to each send and gets back on completion, see [`Ticket`](super::Ticket).
#[derive(Debug)]
#[non_exhaustive]
pub enum Event<S> {
    /// Connect a socket to `url`, then call [`Machine::connected`](super::Machine::connected), or
    /// [`connection_lost`](super::Machine::connection_lost) if that fails.
    Connect {
        /// The connection that the socket is for.
        conn: ConnKey,
        /// The broker's URL: `pulsar://host:port` or `pulsar+ssl://host:port`.
        url: String,
    },
    /// Close the socket. The state machine has already removed the connection and discarded its
    /// unwritten output.
    Disconnect {
        /// The connection to close.
        conn: ConnKey,
        /// The reason for closing the connection.
        why: String,
    },
    /// The connection's output has become non-empty and should be written.
    Transmit {
        /// The connection that has output.
        conn: ConnKey,
    },
    /// Credentials are needed. Provide them with
    /// [`Machine::authenticate`](super::Machine::authenticate).
    Authenticate {
        /// The connection to authenticate.
        conn: ConnKey,
        /// The broker's challenge, or `None` for the initial CONNECT.
        challenge: Option<Bytes>,
    },
    /// A producer has been created at the broker for the first time.
    ProducerOpened {
        /// The producer that was created.
        producer: ProducerKey,
        /// The producer's name.
        name: String,
        /// The last sequence id that the broker has stored for this producer name, or -1 if none.
        last_sequence_id: i64,
        /// The version of the producer's schema, or empty without a schema.
        schema_version: Bytes,
    },
    /// A producer could not be created, or has failed permanently. All its sends have completed,
    /// and the state machine has removed it.
    ProducerFailed {
        /// The producer that failed.
        producer: ProducerKey,
        /// The cause of the failure.
        error: Error,
    },
    /// A producer has been closed as requested. All its sends have completed, and the state machine
    /// has removed it.
    ProducerClosed {
        /// The producer that was closed.
        producer: ProducerKey,
    },
    /// One or more sends have succeeded or failed.
    Sends(SendsDone<S>),
    /// All sends made before a [`flush`](super::Machine::flush) have completed.
    Flushed {
        /// The producer that was flushed.
        producer: ProducerKey,
        /// The flush id that `flush` returned.
        flush: u64,
    },
    /// An event of a consumer. The state machine removes the consumer after
    /// [`ConsumerEvent::Closed`].
    Consumer {
        /// The consumer that the event concerns.
        consumer: ConsumerKey,
        /// The consumer's event.
        event: ConsumerEvent,
    },
    /// A consumer could not subscribe, or has failed permanently. The state machine has removed it
    /// and its pending calls.
    ConsumerFailed {
        /// The consumer that failed.
        consumer: ConsumerKey,
        /// The cause of the failure.
        error: Error,
    },
    /// A request, such as a lookup or a schema request, has completed.
    Answer {
        /// The identifier that was returned when the request was made.
        call: CallKey,
        /// The result of the request.
        result: Result<Answer>,
    },
    /// The set of topics matched by a topic list watcher has changed.
    Topics {
        /// The watcher whose topics changed.
        watch: WatchKey,
        /// The change to the topic list.
        change: TopicsChanged,
    },
    /// A topic list watcher has ended because the broker does not support watching these topics.
    /// Poll the topic list instead.
    WatchFailed {
        /// The watcher that failed.
        watch: WatchKey,
        /// The cause of the failure.
        error: Error,
    },
}

/// The completed sends of the messages in one entry, which succeed or fail together.
#[derive(Debug)]
pub struct SendsDone<S> {
    /// The producer that made the sends.
    pub producer: ProducerKey,
    /// The position of the stored entry, or the error.
    pub result: Result<Receipt>,
    /// The values that the caller attached to the sends ([`Ticket`](super::Ticket)), in send order.
    pub sends: Vec<S>,
}

impl<S> SendsDone<S> {
    /// Returns the caller's value ([`Ticket`](super::Ticket)) attached to each send, with that
    /// send's message id or error.
    pub fn each(self) -> impl Iterator<Item = (S, Result<MessageId>)> {
        let Self { result, sends, .. } = self;
        (0..).zip(sends).map(move |(index, send)| {
            let result = match &result {
                Ok(receipt) => Ok(receipt.message_id(index)),
                Err(error) => Err(error.clone()),
            };
            (send, result)
        })
    }
}

/// The position at which the broker stored an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The ledger id, or `u64::MAX` if the broker deduplicated the message or does not store
    /// messages.
    pub ledger: u64,
    /// The entry id within the ledger.
    pub entry: u64,
    /// The partition index, or -1 if the topic is not partitioned.
    pub partition: i32,
    /// Number of messages in the entry if it is a batch, otherwise 0.
    pub batch_size: i32,
    /// For a chunked message, the ledger and entry ids of the first chunk. `ledger` and `entry`
    /// then refer to the last chunk.
    pub first_chunk: Option<(u64, u64)>,
}

impl Receipt {
    /// Returns the id of the message at `index` in the entry.
    #[must_use]
    pub fn message_id(&self, index: i32) -> MessageId {
        MessageId {
            ledger: self.ledger,
            entry: self.entry,
            batch_index: if self.batch_size > 0 { index } else { -1 },
            partition: self.partition,
            batch_size: self.batch_size,
            first_chunk: self.first_chunk,
        }
    }
}

/// The successful result of a request to a broker.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Answer {
    /// A topic's number of partitions, or 0 if it is not partitioned.
    Partitions(u32),
    /// The topics of a namespace, with each partition listed separately.
    Topics {
        /// The full topic names. Empty if the list is unchanged.
        topics: Vec<String>,
        /// Whether the broker has filtered the list by the pattern.
        filtered: bool,
        /// The broker's hash of the topic list.
        hash: Option<String>,
        /// Whether the list differs from the list whose hash was in the request.
        changed: bool,
    },
    /// A schema of a topic.
    Schema {
        /// The schema definition.
        schema: proto::Schema,
        /// The schema's opaque version.
        version: Bytes,
    },
    /// The opaque version under which a schema is registered.
    SchemaVersion(Bytes),
    /// The URL of the broker that serves a topic.
    Broker(String),
    /// The id of the transaction that a transaction coordinator has opened, added a topic or
    /// subscription to, or ended.
    Transaction(super::TransactionId),
}

/// A change to the topics matched by a topic list watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicsChanged {
    /// The complete list, reported initially and after a reconnect if the list changed in the
    /// meantime.
    All(Vec<String>),
    /// An incremental change to the list.
    Some {
        /// The newly matching topics.
        added: Vec<String>,
        /// The deleted topics.
        removed: Vec<String>,
    },
}
