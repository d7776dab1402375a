//! The fields of PRODUCER and SUBSCRIBE that a topic needs.

use crate::base::client::{AccessMode, SubType};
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
    /// The topic to publish to.
    pub topic: TopicName,
    /// The id of the request to answer.
    pub request_id: u64,
    /// The producer name chosen by the client; if `None`, the broker generates one.
    pub name: Option<String>,
    /// The producer's epoch, which the client increases with every reconnect.
    pub epoch: u64,
    /// The producer's access mode.
    pub access: AccessMode,
    /// The topic's epoch when the producer last had exclusive access.
    pub topic_epoch: Option<u64>,
    /// The producer promises to encrypt its messages.
    pub encrypted: bool,
    /// Whether the application chose the producer name, rather than reusing a generated name.
    pub user_named: bool,
    /// Whether this is a C++ client reconnecting with a generated name. If it has had no receipt
    /// yet, it restarts numbering from the broker's last sequence id, although its pending messages
    /// already use those ids.
    pub renumbers: bool,
    /// Whether this is a C++ client reconnecting with the application's name. It renumbers likewise,
    /// but must be told its true last sequence id.
    pub may_repeat_ids: bool,
    /// Whether the library is not known to continue after the last sequence id that it is told.
    pub may_restart_ids: bool,
    /// Whether this is the Go client, which may send a delayed message after a batch with higher
    /// sequence ids.
    pub delays_late: bool,
    /// Whether the client cannot be told that one message was refused. Its producer is closed
    /// instead, and then resends all unconfirmed messages.
    pub is_brittle: bool,
    /// The producer's metadata, kept for statistics.
    pub metadata: Vec<(String, String)>,
    /// `host:port` of the client.
    pub address: String,
    /// Time of the PRODUCER request, in milliseconds since the Unix epoch.
    pub asked_ms: u64,
    /// The topic may be created.
    pub create: bool,
    /// A subscription to create from the earliest message, if it is missing.
    pub initial_subscription: Option<String>,
    /// The producer's schema.
    pub schema: SchemaCheckState,
    /// The producer is the replicator of another cluster.
    pub replicator: Option<ReplicatorDedupMode>,
}

impl OpenProducer {
    /// Returns whether the producer is a replicator of another Vela cluster, and has `key` in its
    /// metadata.
    pub(crate) fn offers(&self, key: &str) -> bool {
        self.has_stamps() && self.metadata.iter().any(|it| it.0 == key)
    }

    pub(crate) fn has_stamps(&self) -> bool {
        self.replicator == Some(ReplicatorDedupMode::ByStamp)
    }
}

/// How the replicator of another cluster identifies its entries, in receipts and for deduplication.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum ReplicatorDedupMode {
    /// Entries are identified by the name and sequence id of the original producer.
    BySequenceId,
    /// Entries are identified by their position in the source cluster. The replicator's CONNECT
    /// sets `supports_repl_dedup_by_lid_and_eid`.
    ByPosition,
    /// Entries are identified by their position in the source cluster and a [ledger
    /// stamp](vela_codec::replication), which tells their ledger from others with the same id. Only
    /// Vela source clusters use this.
    ByStamp,
}

impl ReplicatorDedupMode {
    /// The source cluster in a producer name of the form `pulsar.repl.SOURCE-->TARGET`; `None` for an ordinary producer.
    pub fn source(producer_name: &str) -> Option<&str> {
        let clusters = producer_name.strip_prefix("pulsar.repl.")?;
        clusters.split("-->").next()
    }
}

/// The schema of a producer or consumer that is being opened.
#[derive(Debug)]
pub enum SchemaCheckState {
    /// The client sent no schema, or a schema that accepts whatever the topic has.
    Absent,
    /// The schema registry has yet to check this schema.
    Given {
        /// The client's schema.
        schema: Schema,
        /// Why the client's role may not add the schema as a new version; `None` if it may.
        denial: Option<String>,
    },
    /// The schema registry has accepted the schema. Holds the schema version, if it is stored under
    /// one.
    Decided(Option<u64>),
}

/// The key distribution that a Key_Shared consumer requests, or the hash ranges that an Exclusive
/// consumer wants to receive.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct KeySharedMeta {
    /// Whether the consumer names its own hash ranges (`STICKY`); otherwise the broker divides the
    /// hashes.
    pub sticky: bool,
    /// Messages of a key may be delivered out of order while its consumer changes.
    pub allow_out_of_order: bool,
    /// Whether each hash range is a key bucket (a fixed slice of the key hashes) of a scalable
    /// topic's segment, and the broker distributes those buckets among consumers
    /// (`entryBucketDispatch`).
    pub buckets: bool,
    /// Inclusive hash ranges. An Exclusive consumer that specifies ranges, in any mode, receives
    /// only messages within them.
    pub ranges: Vec<(i32, i32)>,
}

/// A SUBSCRIBE command.
#[derive(Debug)]
pub struct OpenConsumer {
    /// The topic to consume from.
    pub topic: TopicName,
    /// The id of the request to answer.
    pub request_id: u64,
    /// The subscription's name.
    pub subscription: String,
    /// The subscription type.
    pub sub_type: SubType,
    /// The key distribution options that the consumer sent.
    pub key_shared: Option<KeySharedMeta>,
    /// The consumer name chosen by the client, possibly empty.
    pub name: String,
    /// The consumer's priority level; 0 is the highest priority.
    pub priority: i32,
    /// Whether the subscription is durable, so that its cursor outlives its consumers.
    pub durable: bool,
    /// The position at which a non-durable cursor starts; `None` means the latest message.
    pub start: Option<Position>,
    /// If not 0, the cursor starts at the messages published this many seconds ago.
    pub rollback_seconds: u64,
    /// A new durable cursor starts at the first message instead of after the last.
    pub earliest: bool,
    /// The topic may be created.
    pub create_topic: bool,
    /// The subscription may be created.
    pub create_subscription: bool,
    /// The properties to store if the subscription is created.
    pub properties: Vec<(String, String)>,
    /// The consumer epoch of an Exclusive consumer, which the client increases with each redelivery
    /// request.
    pub epoch: Option<u64>,
    /// The consumer's metadata, for statistics. Each key once.
    pub metadata: Vec<(String, String)>,
    /// `host:port` of the client, for statistics.
    pub address: String,
    /// Number of consumers that the connection already has.
    pub siblings: u32,
    /// Protocol version of the client.
    pub version: i32,
    /// The consumer's schema.
    pub schema: SchemaCheckState,
    /// The consumer does not keep others from defining the topic's first schema: it takes any
    /// schema (AUTO_CONSUME), or may not add its own.
    pub any_schema: bool,
    /// The consumer reads the compacted view of the topic.
    pub read_compacted: bool,
    /// After a seek to a message id, the client discards messages with lower ids.
    pub skips_lower_ids: bool,
    /// The client returns the permits of a whole batch, even if only a part of the batch was delivered.
    pub returns_whole_batches: bool,
    /// The client discards an incomplete chunked message after a timeout, even while the broker has no permit for the rest.
    pub expires_chunks: bool,
    /// The client may drop each chunk whose id is below its last cumulative acknowledgment.
    pub drops_passed_chunks: bool,
    /// The consumer copies the log, so it gets chunks one by one, in the order in which they are stored.
    pub reads_entries: bool,
    /// The client's readers acknowledge the messages that the application takes.
    pub reader_acknowledges: bool,
    /// The subscription is to be replicated to the other clusters of its topic.
    pub replicate: bool,
    /// Whether the consumer is this broker's geo-replication sender (pump), reading a replicator's
    /// cursor.
    pub is_pump: bool,
}
