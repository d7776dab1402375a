//! The fields of PRODUCER and SUBSCRIBE that a topic needs.

use crate::client::{AccessMode, SubType};
use crate::name::TopicName;
use crate::schema::Schema;
use vela_log::Position;

/// Longest name of a subscription, producer or consumer, in bytes, as for topics. It bounds the memory of a name and
/// the response to a short request.
pub(crate) const MAX_NAME: usize = 4096;
/// Subscription names that the broker keeps for itself.
const RESERVED_SUBSCRIPTIONS: [&str; 2] = ["pulsar.repl", "pulsar.dedup"];

/// Whether a name is blank, or one that the broker keeps for itself.
pub(crate) fn is_reserved_subscription(name: &str) -> bool {
    name.trim().is_empty()
        || RESERVED_SUBSCRIPTIONS
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

/// A PRODUCER command.
#[derive(Debug)]
pub struct OpenProducer {
    /// The topic.
    pub topic: TopicName,
    /// Request to answer.
    pub request_id: u64,
    /// The client's name for it; absent = the broker makes one.
    pub name: Option<String>,
    /// Rises with every reconnect of the client.
    pub epoch: u64,
    /// How it shares the topic.
    pub access: AccessMode,
    /// The topic's epoch when the producer last had exclusive access.
    pub topic_epoch: Option<u64>,
    /// The producer promises to encrypt its messages.
    pub encrypted: bool,
    /// The client's user chose the name.
    pub user_named: bool,
    /// A C++ client reconnects with a generated name. If it has had no receipt yet, it numbers its next messages from the broker's
    /// last sequence id on, although its pending ones have those ids.
    pub renumbers: bool,
    /// The Go client may send a delayed message behind a batch with higher ids.
    pub delays_late: bool,
    /// Kept for statistics.
    pub metadata: Vec<(String, String)>,
    /// `host:port` of the client.
    pub address: String,
    /// Wall clock when it asked, milliseconds since 1970.
    pub asked_ms: u64,
    /// The topic may be created.
    pub create: bool,
    /// A subscription to create from the earliest message, if it is missing.
    pub initial_subscription: Option<String>,
    /// The producer's schema.
    pub schema: OpenSchema,
    /// The producer is the replicator of another cluster.
    pub replicator: Option<Replicator>,
}

impl OpenProducer {
    /// Whether it is the replicator of a Vela, and has this key in its metadata.
    pub(crate) fn offers(&self, key: &str) -> bool {
        self.has_stamps() && self.metadata.iter().any(|it| it.0 == key)
    }

    pub(crate) fn has_stamps(&self) -> bool {
        self.replicator == Some(Replicator::ByStamp)
    }
}

/// How the replicator of another cluster identifies its entries, in receipts and for deduplication.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum Replicator {
    /// By the name and sequence id of the original producer.
    BySequenceId,
    /// By the position in the source cluster: its CONNECT has `supports_repl_dedup_by_lid_and_eid`.
    ByPosition,
    /// By that position and the [stamp](vela_codec::replication) of its ledger: the source is a Vela.
    ByStamp,
}

impl Replicator {
    /// The source cluster in a producer name of the form `pulsar.repl.SOURCE-->TARGET`; `None` for an ordinary producer.
    pub fn source(producer_name: &str) -> Option<&str> {
        let clusters = producer_name.strip_prefix("pulsar.repl.")?;
        clusters.split("-->").next()
    }
}

/// The schema of a producer or consumer that is being opened.
#[derive(Debug)]
pub enum OpenSchema {
    /// The client sent none, or one that takes whatever the topic has.
    Absent,
    /// The registry has yet to check this schema.
    Given(Schema),
    /// The registry has accepted the schema: its version, if it is stored under one.
    Decided(Option<u64>),
}

/// How a Key_Shared consumer wants keys to be shared out, or which keys an Exclusive one wants at all.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct KeySharedMeta {
    /// The consumer names its own ranges; otherwise the broker divides the hashes.
    pub sticky: bool,
    /// Messages of a key may be delivered out of order while its consumer changes.
    pub allow_out_of_order: bool,
    /// The ranges are all buckets of a segment, and the broker deals them out: `entryBucketDispatch`.
    pub buckets: bool,
    /// Ranges of hashes, both ends included. An Exclusive consumer that names any, in whatever mode, is sent only what lies in them.
    pub ranges: Vec<(i32, i32)>,
}

/// A SUBSCRIBE command.
#[derive(Debug)]
pub struct OpenConsumer {
    /// The topic.
    pub topic: TopicName,
    /// Request to answer.
    pub request_id: u64,
    /// The subscription.
    pub subscription: String,
    /// How messages are shared out.
    pub sub_type: SubType,
    /// What a Key_Shared consumer said about keys.
    pub key_shared: Option<KeySharedMeta>,
    /// The client's name for it, possibly empty.
    pub name: String,
    /// 0 is served first.
    pub priority: i32,
    /// A cursor that outlives its consumers.
    pub durable: bool,
    /// Where a non-durable cursor starts: ledger, entry. `None` = latest.
    pub start: Option<Position>,
    /// Start this many seconds back.
    pub rollback_seconds: u64,
    /// A new durable cursor starts at the first message instead of after the last.
    pub earliest: bool,
    /// The topic may be created.
    pub create_topic: bool,
    /// The subscription may be created.
    pub create_subscription: bool,
    /// Kept with a new subscription.
    pub properties: Vec<(String, String)>,
    /// The redelivery epoch of Exclusive consumers.
    pub epoch: Option<u64>,
    /// The consumer's metadata, for statistics. Each key once.
    pub metadata: Vec<(String, String)>,
    /// `host:port` of the client, for statistics.
    pub address: String,
    /// Consumers that its connection has already.
    pub siblings: u32,
    /// Protocol version of the client.
    pub version: i32,
    /// The consumer's schema.
    pub schema: OpenSchema,
    /// The consumer takes messages of any schema (AUTO_CONSUME).
    pub any_schema: bool,
    /// The consumer reads the compacted view of the topic.
    pub read_compacted: bool,
    /// After a seek to a message id, the client discards messages with lower ids.
    pub skips_lower_ids: bool,
    /// The client returns the permits of a whole batch, even if only a part of the batch was delivered.
    pub returns_whole_batches: bool,
    /// The client discards an incomplete chunked message after a timeout, even while the broker has no permit for the rest.
    pub expires_chunks: bool,
    /// The subscription is to be replicated to the other clusters of its topic.
    pub replicate: bool,
    /// The consumer is this broker's pump, and the subscription is a replicator.
    pub is_pump: bool,
}
