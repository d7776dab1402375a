//! Settings of a consumer, with Pulsar's names and defaults.

use std::sync::Arc;

use vela_proto::command_subscribe::SubType;
use vela_proto::{KeyValue, Schema};

use super::Nanos;
use crate::StartPosition;

pub(crate) const MILLI: Nanos = 1_000_000;
pub(crate) const SECOND: Nanos = 1_000 * MILLI;

/// How a subscription distributes its messages among its consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SubscriptionType {
    /// One consumer only.
    #[default]
    Exclusive,
    /// Any number of consumers. Each message goes to one of them.
    Shared,
    /// One active consumer, the others stand by.
    Failover,
    /// As [`Shared`](Self::Shared), but all messages of a key go to the same consumer.
    KeyShared,
}

impl SubscriptionType {
    /// Returns the corresponding `SubType` of the wire protocol.
    #[must_use]
    pub fn wire(self) -> SubType {
        match self {
            Self::Exclusive => SubType::Exclusive,
            Self::Shared => SubType::Shared,
            Self::Failover => SubType::Failover,
            Self::KeyShared => SubType::KeyShared,
        }
    }

    /// Returns whether several consumers receive messages concurrently. Such subscriptions use only
    /// individual acknowledgments and no consumer epochs.
    #[must_use]
    pub fn is_shared(self) -> bool {
        matches!(self, Self::Shared | Self::KeyShared)
    }
}

/// How keys are assigned to the consumers of a Key_Shared subscription.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySharedPolicy {
    /// The consumer's fixed, inclusive hash ranges within 0..=65535. If empty, the broker splits
    /// the range automatically.
    pub sticky_ranges: Vec<(u16, u16)>,
    /// Whether the messages of a key may be delivered out of order when consumers join or leave.
    pub allow_out_of_order_delivery: bool,
}

/// How the consumer handles a message that it cannot decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CryptoFailureAction {
    /// The message is not delivered and stays unacknowledged. Its permits are returned to the
    /// broker.
    #[default]
    Fail,
    /// The message is acknowledged with a decryption error and dropped.
    Discard,
    /// The encrypted payload is delivered unchanged. An encrypted batch is delivered as one
    /// message.
    Consume,
}

/// An exponential redelivery delay: `min · multiplier^n` for redelivery `n`, capped at `max`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RedeliveryBackoff {
    /// The initial delay in nanoseconds.
    pub min: Nanos,
    /// The maximum delay in nanoseconds.
    pub max: Nanos,
    /// Factor from one redelivery to the next; at least 1.
    pub multiplier: f64,
}

impl RedeliveryBackoff {
    /// Returns the delay before redelivery number `count`, counted from 0.
    #[must_use]
    pub fn delay(&self, count: u32) -> Nanos {
        let factor = self.multiplier.max(1.0).powf(f64::from(count.min(1024)));
        let wait = self.min as f64 * factor;
        if wait >= self.max as f64 {
            self.max
        } else {
            wait as Nanos
        }
    }
}

/// Determines when a repeatedly redelivered message is moved to a dead-letter topic. Only for
/// Shared and Key_Shared subscriptions, because the other types have no redelivery counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterPolicy {
    /// Number of redeliveries after which a message is moved to the dead-letter topic. At least 1.
    pub max_redeliver_count: u32,
    /// The dead-letter topic. Default: `<topic>-<subscription>-DLQ`.
    pub dead_letter_topic: Option<String>,
    /// The retry topic used by `reconsume_later`. Default: `<topic>-<subscription>-RETRY`.
    pub retry_letter_topic: Option<String>,
    /// A subscription to create on the dead-letter topic, so that its messages are retained.
    pub initial_subscription_name: Option<String>,
}

impl DeadLetterPolicy {
    /// Creates a policy with the given redelivery limit and the default topic names.
    #[must_use]
    pub fn new(max_redeliver_count: u32) -> Self {
        Self {
            max_redeliver_count,
            dead_letter_topic: None,
            retry_letter_topic: None,
            initial_subscription_name: None,
        }
    }
}

/// The settings of a consumer of one topic or partition.
#[derive(Debug, Clone)]
pub struct ConsumerConfig {
    /// Full name of the topic or partition.
    pub topic: Arc<str>,
    /// Name of the subscription.
    pub subscription: String,
    /// The subscription type.
    pub subscription_type: SubscriptionType,
    /// Name of the consumer; the broker chooses if not set.
    pub consumer_name: Option<String>,
    /// The consumer's priority level. Level 0 is served first.
    pub priority_level: i32,
    /// Whether the broker keeps the position when all consumers are gone.
    pub durable: bool,
    /// The start position of a reader or a new durable subscription. A durable subscription
    /// supports only earliest and latest.
    pub start: StartPosition,
    /// For readers: start this many seconds before the current time; 0 disables the rollback.
    pub start_rollback_seconds: u64,
    /// Whether to read the compacted topic, which has the last message of each key.
    pub read_compacted: bool,
    /// Schema of the consumer, checked by the broker.
    pub schema: Option<Schema>,
    /// Properties of the consumer, shown in the broker's statistics.
    pub properties: Vec<KeyValue>,
    /// Properties stored with a new subscription.
    pub subscription_properties: Vec<KeyValue>,
    /// Whether the subscription's position is replicated to other clusters.
    pub replicate_subscription_state: Option<bool>,
    /// The key assignment policy for Key_Shared subscriptions.
    pub key_shared: Option<KeySharedPolicy>,
    /// Number of messages to prefetch. With 0, each receive call requests one message.
    pub receiver_queue_size: u32,
    /// Whether the consumer starts paused, and grants no permits until `resume` is called.
    pub start_paused: bool,
    /// Maximum time for which acknowledgments are grouped; 0 sends each immediately.
    pub ack_group_time: Nanos,
    /// Maximum number of acknowledgments in a group.
    pub ack_group_max: usize,
    /// Whether acknowledging waits for the broker's response.
    pub ack_receipt: bool,
    /// Whether individual messages of a batch are acknowledged to the broker. If not, a batch is
    /// acknowledged once all its messages are.
    pub batch_index_ack: bool,
    /// Time after which redelivery of an unacknowledged message is requested; 0 disables the
    /// timeout.
    pub ack_timeout: Nanos,
    /// A timeout that grows with the redelivery count and replaces
    /// [`ack_timeout`](Self::ack_timeout).
    pub ack_timeout_backoff: Option<RedeliveryBackoff>,
    /// Delay between a negative acknowledgment and the redelivery request.
    pub negative_ack_redelivery_delay: Nanos,
    /// A delay that grows with the redelivery count and replaces `negative_ack_redelivery_delay`.
    pub negative_ack_backoff: Option<RedeliveryBackoff>,
    /// Maximum number of incomplete chunked messages that are buffered.
    pub max_pending_chunked_messages: usize,
    /// Maximum time between the first and the last chunk of a message. A message does not expire
    /// while the broker has no permits to send its remaining chunks.
    pub expire_incomplete_chunked_message: Nanos,
    /// Whether incomplete chunked messages that exceed the count or time limit are acknowledged
    /// instead of being redelivered.
    pub auto_ack_oldest_chunked_message: bool,
    /// How encrypted messages are handled.
    pub crypto_failure_action: CryptoFailureAction,
    /// The dead-letter policy, if any.
    pub dead_letter: Option<DeadLetterPolicy>,
    /// Maximum payload size after decompression, in bytes. A larger message is not delivered and
    /// stays unacknowledged.
    pub max_uncompressed_size: usize,
    /// Maximum number of partially acknowledged batches that are tracked. Beyond it the oldest is
    /// forgotten, and its acknowledged messages may be delivered again. The same limit applies to
    /// unacknowledged chunked messages, for which the positions of their chunks are forgotten.
    pub max_tracked_batches: usize,
}

impl ConsumerConfig {
    /// Returns Pulsar's default settings for a consumer of `topic`.
    #[must_use]
    pub fn new(topic: impl Into<Arc<str>>, subscription: impl Into<String>) -> Self {
        Self {
            topic: topic.into(),
            subscription: subscription.into(),
            subscription_type: SubscriptionType::Exclusive,
            consumer_name: None,
            priority_level: 0,
            durable: true,
            start: StartPosition::Latest,
            start_rollback_seconds: 0,
            read_compacted: false,
            schema: None,
            properties: Vec::new(),
            subscription_properties: Vec::new(),
            replicate_subscription_state: None,
            key_shared: None,
            receiver_queue_size: 1000,
            start_paused: false,
            ack_group_time: 100 * MILLI,
            ack_group_max: 1000,
            ack_receipt: false,
            batch_index_ack: true,
            ack_timeout: 0,
            ack_timeout_backoff: None,
            negative_ack_redelivery_delay: 60 * SECOND,
            negative_ack_backoff: None,
            max_pending_chunked_messages: 10,
            expire_incomplete_chunked_message: 60 * SECOND,
            auto_ack_oldest_chunked_message: false,
            crypto_failure_action: CryptoFailureAction::Fail,
            dead_letter: None,
            max_uncompressed_size: 256 << 20,
            max_tracked_batches: 65_536,
        }
    }

    /// Returns whether the topic is persistent. On a non-persistent topic, Pulsar gives all entries
    /// the same id, and none is acknowledged or redelivered.
    pub(crate) fn is_persistent(&self) -> bool {
        !self.topic.starts_with("non-persistent://")
    }

    pub(crate) fn nack_delay(&self, redelivery_count: u32) -> Nanos {
        self.negative_ack_backoff
            .map_or(self.negative_ack_redelivery_delay, |b| {
                b.delay(redelivery_count)
            })
    }

    pub(crate) fn ack_timeout_of(&self, redelivery_count: u32) -> Option<Nanos> {
        match self.ack_timeout_backoff {
            _ if !self.is_persistent() => None,
            Some(backoff) => Some(backoff.delay(redelivery_count)),
            None => (self.ack_timeout > 0).then_some(self.ack_timeout),
        }
    }
}
