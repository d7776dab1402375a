//! The events that a topic reports to the session of a producer or consumer.

use std::sync::Arc;

use vela_proto::ServerError;

use super::super::metadata::migration::MigrationTargetCluster;

/// An event of a producer or consumer.
#[derive(Debug)]
#[allow(missing_docs)] // Each variant says what it is; its fields are the protocol's.
pub enum ProducerConsumerEvent {
    /// The producer is open.
    ProducerOpened {
        request_id: u64,
        name: String,
        last_sequence_id: i64,
        schema_version: Option<u64>,
        topic_epoch: Option<u64>,
    },
    /// The producer is queued for exclusive access. [`ProducerConsumerEvent::ProducerOpened`] or a rejection follows.
    ProducerQueued { request_id: u64, name: String },
    /// The producer was refused.
    ProducerRefused {
        request_id: u64,
        error: ServerError,
        message: String,
    },
    /// The producer is closed, and all its SENDs are answered. `request_id` is the request to answer, if any;
    /// `by_broker` means that the client must be notified.
    ProducerClosed {
        request_id: Option<u64>,
        by_broker: bool,
    },
    /// The consumer is registered.
    ConsumerOpened { request_id: u64 },
    /// The consumer was refused.
    ConsumerRefused {
        request_id: u64,
        error: ServerError,
        message: String,
    },
    /// The consumer is closed. `request_id` is the request to answer, if any; `by_broker` means that the client must be
    /// notified.
    ConsumerClosed {
        request_id: Option<u64>,
        by_broker: bool,
    },
    /// The consumer has reached the end of a terminated topic.
    EndOfTopic,
    /// The producer was not opened, because its topic has migrated to another cluster.
    ProducerMigrated {
        request_id: u64,
        to: Arc<MigrationTargetCluster>,
    },
    /// The consumer's topic has migrated to another cluster. Without `request_id`, the consumer is already open and has
    /// no backlog left here.
    ConsumerMigrated {
        request_id: Option<u64>,
        to: Arc<MigrationTargetCluster>,
    },
    /// The consumer became active or inactive, to be sent as ACTIVE_CONSUMER_CHANGE.
    ActiveConsumerChange { active: bool },
}
