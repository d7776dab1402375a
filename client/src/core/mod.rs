//! The sans-IO core of the client: bytes and time go in, bytes and events come out.
//!
//! One [`Machine`] is the whole client. It opens no sockets, reads no clock and derives all
//! randomness from its seed, so it can be run deterministically against a broker in one thread. Its
//! driver must
//! - carry out [`Event::Connect`] and [`Event::Disconnect`], and report the result with
//!   [`Machine::connected`] or [`Machine::connection_lost`];
//! - pass received bytes to [`Machine::handle_bytes`], and write the bytes from
//!   [`Machine::transmit`];
//! - call [`Machine::handle_timeout`] at the time returned by [`Machine::poll_timeout`];
//! - dispatch the events from [`Machine::poll_event`] to the producers, consumers and callers that
//!   they concern.

mod backoff;
mod config;
pub(crate) mod connection;
pub mod consumer;
mod event;
pub(crate) mod layout;
pub(crate) mod lookup;
mod machine;
mod producer;
mod requests;
mod transaction;

pub use backoff::{Backoff, BackoffConfig};
pub use config::{AuthData, MachineConfig, ProducerConfig, check_service_url};
pub use connection::{MAX_UNSENT, PROTOCOL_VERSION};
pub use event::{Answer, Event, Receipt, SendsDone, TopicsChanged};
pub(crate) use machine::no_transactions;
pub use machine::{ConsumerWire, Machine};
pub use producer::{AccessMode, Batching, Refused};
pub use transaction::{COORDINATOR_TOPIC, TransactionId, TransactionRequest};

/// A monotonic time in nanoseconds since an origin chosen by the caller.
pub type Nanos = u64;

/// Number of nanoseconds in a millisecond.
pub const MILLIS: Nanos = 1_000_000;

/// Identifies a connection of a [`Machine`]. Keys are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnKey(pub u64);

/// Identifies a producer of a [`Machine`], and is also its producer id in the protocol. Keys are
/// never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProducerKey(pub u64);

/// Identifies a consumer of a [`Machine`], and is also its consumer id in the protocol. Keys are
/// never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConsumerKey(pub u64);

/// Identifies a one-off request, such as a lookup, which completes with exactly one
/// [`Event::Answer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CallKey(pub u64);

/// Identifies a watcher of a namespace's topic list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct WatchKey(pub u64);

/// A value attached to a send from [`Machine::send`] until its completion, typically the memory
/// reservation and the caller's notification handle.
///
/// The state machine never drops a ticket. It returns each in exactly one [`Event::Sends`].
pub trait Ticket {
    /// Returns whether the caller no longer waits for this send. If the send has not been written
    /// yet, it is then skipped and this value is returned to the caller.
    fn abandoned(&self) -> bool {
        false
    }

    /// Returns the raw bytes of the message's partition key and properties, if any of them is not
    /// valid UTF-8. They are sent instead of the message's `String` fields.
    fn strings(&self) -> Option<&vela_proto::Strings> {
        None
    }

    /// Returns the encryption parameters if the payload is already encrypted. Such a payload is
    /// sent unchanged in its own entry.
    fn encryption(&self) -> Option<&crate::Encryption> {
        None
    }

    /// Returns the transaction that the message is sent in. The topic must already be added to the
    /// transaction.
    fn transaction(&self) -> Option<TransactionId> {
        None
    }
}

impl Ticket for () {}
impl Ticket for u64 {}
