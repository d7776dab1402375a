//! The client's error type, which uses the protocol's error codes where they exist.

use thiserror::Error as ThisError;
use vela_proto::ServerError;

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed. It is `Clone`, because one connection failure can fail many calls.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
#[non_exhaustive]
pub enum Error {
    /// The client's memory for pending messages (`memory_limit`) is used up, and this send may not
    /// wait.
    #[error(
        "the client's memory for pending messages is full: {used} of {limit} bytes are in use and {wanted} more were wanted; \
         wait for receipts, or raise memory_limit"
    )]
    MemoryBufferIsFull {
        /// Bytes in use.
        used: u64,
        /// The limit in bytes.
        limit: u64,
        /// Bytes that this send would be charged.
        wanted: u64,
    },
    /// The producer has reached `max_pending_messages`, and this send may not wait.
    #[error(
        "{pending} messages are waiting for their receipts, which is the limit of max_pending_messages"
    )]
    ProducerQueueIsFull {
        /// The limit in messages.
        pending: usize,
    },
    /// A blocking call was made in a context where blocking could deadlock.
    #[error(
        "{what} would block {place}; use the async API there, or call from a thread of your own"
    )]
    WouldBlock {
        /// A description of the blocking call.
        what: &'static str,
        /// A description of the context in which the call was made.
        place: &'static str,
    },
    /// The broker responded with an error.
    #[error("the broker answered {code:?}: {message}")]
    Broker {
        /// The protocol's error code.
        code: ServerError,
        /// The broker's error message.
        message: String,
    },
    /// A message exceeds the broker's maximum size, and cannot be chunked.
    #[error(
        "a message of {size} bytes is larger than the {limit} bytes the broker accepts; enable chunking or split it"
    )]
    MessageTooLarge {
        /// Bytes of the encoded message.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// An operation did not complete within its timeout.
    #[error("{what} took longer than {millis} ms")]
    Timeout {
        /// A description of the operation that timed out.
        what: &'static str,
        /// The timeout in milliseconds.
        millis: u64,
    },
    /// The producer, consumer or client was closed.
    #[error("{0} is closed")]
    Closed(&'static str),
    /// The topic is terminated and accepts no more messages.
    #[error("the topic is terminated")]
    TopicTerminated,
    /// The producer was fenced by another producer that took exclusive access to the topic.
    #[error("the producer was fenced: {0}")]
    Fenced(String),
    /// The broker violated the protocol, and the connection was closed.
    #[error("the broker violated the protocol: {0}")]
    Protocol(String),
    /// The connection could not be established or was lost, and the call is not retried.
    #[error("connection: {0}")]
    Connection(String),
    /// A value could not be encoded or decoded by the schema.
    #[error("schema: {0}")]
    Schema(String),
    /// Credentials could not be obtained, or the broker rejected them.
    #[error("authentication: {0}")]
    Authentication(String),
    /// A TLS session could not be established.
    #[error("TLS: {0}")]
    Tls(String),
    /// The client rejected an operation on a transaction. A rejection by the broker is an
    /// [`Error::Broker`].
    #[error("transaction: {0}")]
    Transaction(String),
    /// A setting or argument is invalid.
    #[error("{setting} = {value}: {reason}")]
    Config {
        /// Name of the setting.
        setting: &'static str,
        /// The invalid value.
        value: String,
        /// Why the value is invalid, and which values are valid.
        reason: String,
    },
}
