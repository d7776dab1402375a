//! A client for brokers that speak the Apache Pulsar binary protocol.
//!
//! It has two distinguishing features. First, a send is *admitted* before it is queued: its encoded
//! payload plus a fixed overhead is charged to one client-wide memory limit, on the caller's task.
//! If the limit is reached, the caller waits or gets an error. Second, a consumer returns exactly
//! the permits that the broker charged for each command, whatever happens to the messages in it.
//!
//! [`core`] is the whole client as a state machine without IO. The rest of the crate is a thin
//! tokio layer around it.
//!
//! What the README shows keeps working in later releases. Any release may change the other items.

pub mod admission;
pub mod auth;
pub mod blocking;
mod builder;
#[cfg(feature = "cli")]
pub mod cli;
mod client;
mod consumer;
#[cfg(unix)]
#[doc(hidden)]
pub mod context;
pub mod core;
mod dead_letter;
mod driver;
mod encryption;
mod error;
mod forward;
mod id;
mod inbox;
pub mod message;
mod multi;
mod net;
mod part;
mod partitioned;
mod pattern;
#[doc(hidden)]
pub mod ports;
mod producer;
mod producer_builder;
mod queue;
mod reader;
pub mod replay;
pub mod routing;
pub mod schema;
mod send;
mod sink;
pub mod tls;
pub mod topic;
mod transaction;
#[doc(hidden)]
pub mod trust;

pub use auth::AuthProvider;
pub use builder::{ConsumerBuilder, IntoTopics};
pub use client::{Client, ClientBuilder, DEFAULT_MEMORY_LIMIT};
pub use consumer::Consumer;
pub use core::consumer::{
    ConsumerStats, CryptoFailureAction, DeadLetterPolicy, KeySharedPolicy, ReceivedMessage,
    RedeliveryBackoff, SubscriptionType,
};
pub use core::{AccessMode, Batching, TransactionId};
pub use encryption::Encryption;
pub use error::{Error, Result};
pub use id::{InitialPosition, MessageId, StartPosition};
pub use message::{AsMessageId, Message, MessageKey, Outgoing, OutgoingMessage};
pub use net::{OtherBrokers, StreamFuture};
pub use pattern::RegexSubscriptionMode;
pub use producer::Producer;
pub use producer_builder::ProducerBuilder;
pub use reader::{Reader, ReaderBuilder};
pub use routing::{HashingScheme, MessageRouter, RoutingMode};
pub use schema::{Schema, SchemaInfo};
pub use send::SendFuture;
pub use sink::ProducerSink;
pub use tls::TlsOptions;
pub use topic::TopicName;
pub use transaction::Transaction;
pub use vela_limiter::{MemoryLimit, Reservation};
pub use vela_proto::CompressionType;
