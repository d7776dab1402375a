//! Responses to admin requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::compaction::{CompactionStats, CompactionStatus};
use super::diagnosis::{DiagnosisFindingsPage, ThrottledConnectionPage};
use super::metrics::TopicMetricsPage;
use super::policies::{BacklogQuotaStats, DispatchThrottleStats};
use super::transactions::TopicTransactionCounts;
use super::wire::{self, PulsarEnumName};
use crate::base::client::ClientSessionRef;
use vela_log::Position;

/// The response to an admin [`super::Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum AdminResponse {
    /// The request was carried out and is committed.
    Done,
    /// There is no such topic.
    NoTopic,
    /// This broker does not own the shard that the request addresses, and that shard is not moving
    /// here. The request had no effect.
    NotOwner,
    /// There is no such subscription.
    NoSubscription,
    /// The topic or subscription exists already.
    Exists,
    /// There is no such message.
    NoMessage,
    /// Whether a subscription is replicated.
    Replicated(bool),
    /// The numbers of connected clients.
    Clients {
        /// Number of connected producers.
        producers: usize,
        /// Number of connected consumers.
        consumers: usize,
    },
    /// Topics were created, except those in `existed`.
    Created {
        /// Full names of the topics that already existed.
        existed: Vec<String>,
    },
    /// An expiry has succeeded, and found no message that is old enough. Only brokers of earlier
    /// versions send this.
    NothingToExpire {
        /// The subscription's name.
        subscription: String,
    },
    /// Another request is already resetting the subscription's cursor.
    Busy {
        /// The subscription's name.
        subscription: String,
    },
    /// The request failed. Holds the error message.
    Failed(String),
    /// The request does not apply to this kind of topic. Holds the error message.
    NotAllowed(String),
    /// The request would exceed a limit. Holds the error message.
    TooLarge(String),
    /// Too many other requests are in progress. The caller may retry.
    Crowded(String),
    /// The request conflicts with another operation in progress. Holds the error message.
    Conflict(String),
    /// A size in bytes.
    Size(u64),
    /// The response to a transaction request.
    Transaction(super::transactions::TransactionResponse),
    /// The analysis of a backlog.
    Backlog(BacklogAnalysisResult),
    /// A summary of a subscription's delayed entries that are not due yet.
    Scheduled(super::DelayedEntrySummary),
    /// Entries that are damaged or missing.
    Unreadable(Box<super::UnreadableEntryScanResult>),
    /// The traffic and state of a segment of a scalable topic.
    Usage(super::ScalableTopicSegmentUsage),
    /// The state that a segment of a scalable topic passes on to its child segments.
    Heritage(Box<super::ParentTopicSegmentState>),
    /// The sizes of the largest consumer groups of a scalable topic.
    GroupSizes(crate::layout::scalable::scaling::LargestConsumerGroupSizes),
    /// A list of topic or subscription names.
    Names(Vec<String>),
    /// Publish and delivery counters, by resource group name.
    GroupUsage(Vec<(String, super::ResourceGroupUsage)>),
    /// Shards and their topics.
    Inventory(Vec<ShardTopicList>),
    /// The properties of a topic or subscription.
    Properties(BTreeMap<String, String>),
    /// A message id.
    Id {
        /// The entry's position. Entry id -1 means before the first entry of the ledger.
        position: Position,
        /// Messages in the entry, if it is a batch.
        batch: Option<i32>,
    },
    /// A stored entry.
    Entry {
        /// The entry's position.
        position: Position,
        /// The entry's bytes as published.
        #[serde(with = "wire::bytes")]
        data: Bytes,
    },
    /// The bytes of one or more consecutive stored entries.
    Entries(#[serde(with = "wire::byte_list")] Vec<Bytes>),
    /// Calls that the HTTP thread must make to other brokers on behalf of the core.
    #[serde(skip)]
    Calls(Vec<super::calls::PeerBrokerRequest>),
    /// Geo-replicators that have entries to send, but whose cursor the replication sender is not
    /// reading yet.
    #[serde(skip)]
    Wanted(Vec<super::replication::ReplicatorAwaitingCursorRead>),
    /// The topic counts of the requested namespaces, in request order.
    #[serde(skip)]
    Tallies(Vec<crate::watch::TopicSetDigest>),
    /// The status of the last compaction.
    Compaction(CompactionStatus),
    /// The status of the last request to offload.
    Offload(OffloadStatus),
    /// The statistics of a topic.
    Stats(Box<TopicStats>),
    /// One page of topic metrics.
    #[serde(skip)]
    Metrics(TopicMetricsPage),
    /// One page of throttled connections.
    #[serde(skip)]
    Held(ThrottledConnectionPage),
    /// One page of diagnosis results, which explain why clients are waiting.
    #[serde(skip)]
    Findings(DiagnosisFindingsPage),
    /// The ledgers and cursors of the topic.
    Internal(Box<InternalStats>),
    /// The address and client version of each requested session; `None` for a session that has
    /// ended.
    Sessions(Vec<Option<ClientConnectionInfo>>),
}

/// The topic list of one shard, as reported by the core that owned the shard when the request
/// arrived.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShardTopicList {
    /// The shard's number.
    pub shard: u32,
    /// The full names of the shard's topics in the requested namespace.
    pub topics: Vec<String>,
    /// If the shard is damaged, the reason why it cannot list its topics.
    pub damage: Option<String>,
}

/// Counts of messages or entries by the result of filtering with JMS message selectors.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageFilterCounts {
    /// Number of messages or entries accepted by a consumer's JMS message selector.
    pub accepted: u64,
    /// Number of messages or entries rejected by a JMS message selector, and acknowledged without
    /// being delivered.
    pub rejected: u64,
    /// Number of messages or entries that a selector rescheduled for delivery to another consumer.
    pub rescheduled: u64,
}

impl std::ops::AddAssign for MessageFilterCounts {
    fn add_assign(&mut self, other: Self) {
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        self.rescheduled += other.rescheduled;
    }
}

/// The result of a backlog scan.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogAnalysisResult {
    /// Number of entries that are not fully acknowledged.
    pub entries: u64,
    /// Number of messages in the unacknowledged entries.
    pub messages: u64,
    /// Number of scanned entries that are marker messages.
    pub markers: u64,
    /// The results of filtering with JMS message selectors, counted by message.
    pub filtered_messages: MessageFilterCounts,
    /// The results of filtering with JMS message selectors, counted by entry. An entry counts as
    /// the most favorable result among its messages.
    pub filtered_entries: MessageFilterCounts,
    /// The positions of the first and the last scanned entry.
    pub range: Option<(Position, Position)>,
    /// The scan reached a limit before the end of the backlog.
    pub aborted: bool,
}

/// The remote address and client version of a connection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientConnectionInfo {
    /// Address and port.
    pub address: String,
    /// The client's version string.
    pub client_version: String,
}

/// Counters and rates of a topic. Rates are per second over the last complete one-minute window.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicStats {
    /// The name of the broker that supplied these statistics, if it is not this broker.
    pub owner: Option<String>,
    /// Messages published per second.
    pub rate_in: f64,
    /// Bytes published per second.
    pub throughput_in: f64,
    /// Messages dropped per second because no consumer could receive them, on a non-persistent
    /// topic.
    pub drop_rate: f64,
    /// Messages published since the topic was loaded.
    pub messages_in: u64,
    /// Bytes published since the topic was loaded.
    pub bytes_in: u64,
    /// Messages delivered since the topic was loaded, also to subscriptions that were deleted.
    pub messages_out: u64,
    /// Bytes delivered since the topic was loaded.
    pub bytes_out: u64,
    /// Bytes that the slowest durable subscription has not acknowledged.
    pub backlog_size: u64,
    /// Bytes stored.
    pub storage_size: u64,
    /// The part of the stored bytes that is in ledgers offloaded to object storage.
    pub offloaded_size: u64,
    /// Number of times the publish rate limit throttled a connection.
    pub rate_limited: u64,
    /// Counts of [discarded messages](crate::base::discards) since the topic was loaded, keyed by reason.
    pub discarded: BTreeMap<String, u64>,
    /// The topic's backlog quotas.
    pub quota: BacklogQuotaStats,
    /// The topic's creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last publish, in milliseconds since the Unix epoch; 0 if there was none since
    /// the topic was loaded.
    pub last_publish_ms: u64,
    /// A chunk of a chunked message was published.
    pub chunked: bool,
    /// Deduplication is on.
    pub deduplication: bool,
    /// Connected producers.
    pub publishers: Vec<ProducerStats>,
    /// Inbound and outbound replication statistics, keyed by remote cluster. Replicators are not
    /// listed as publishers or subscriptions.
    pub replicators: BTreeMap<String, ReplicatorStats>,
    /// The topic's epoch, if it ever had an exclusive producer.
    pub epoch: Option<u64>,
    /// Compaction statistics; `None` unless the topic is compacted.
    pub compaction: Option<Box<CompactionStats>>,
    /// Counts of the transactions that the topic takes part in.
    pub transactions: TopicTransactionCounts,
    /// Producers that wait for exclusive access.
    pub waiting_publishers: u64,
    /// Subscriptions by name.
    pub subscriptions: BTreeMap<String, SubscriptionStats>,
}

/// Replication statistics for one remote cluster: inbound traffic since the remote replicator
/// connected, and outbound traffic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatorStats {
    /// Messages received per second from the remote cluster.
    pub rate_in: f64,
    /// Bytes received per second from the remote cluster.
    pub throughput_in: f64,
    /// Total messages received from the remote cluster.
    pub messages_in: u64,
    /// Total bytes received from the remote cluster.
    pub bytes_in: u64,
    /// The inbound replicator's `host:port` and connection time (Unix milliseconds); `None` when
    /// aggregated over partitions.
    pub connection: Option<(String, u64)>,
    /// Outbound statistics; `None` unless the topic is replicated to the remote cluster.
    pub outbound: Option<super::replication::OutboundReplicationStats>,
}

/// The statistics of one producer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProducerStats {
    /// The producer's connection.
    pub session: ClientSessionRef,
    /// The client's address and version. Filled in only by a remote broker that owns the
    /// connection, when it returns the statistics.
    pub peer: Option<ClientConnectionInfo>,
    /// The producer id that the client chose.
    pub id: u64,
    /// The producer's name.
    pub name: String,
    /// The client chose the name, not the broker.
    pub user_named: bool,
    /// The metadata that the client sent in its PRODUCER command.
    pub metadata: Vec<(String, String)>,
    /// The producer's access mode, under its Pulsar name.
    #[serde(deserialize_with = "wire::word")]
    pub access_mode: PulsarEnumName,
    /// Messages per second.
    pub rate_in: f64,
    /// Bytes per second.
    pub throughput_in: f64,
    /// Messages per second that were dropped because the connection had too many unanswered SENDs.
    pub drop_rate: f64,
    /// Chunks of chunked messages published per second.
    pub chunk_rate: f64,
    /// Time when the producer was created, in milliseconds since the Unix epoch.
    pub connected_ms: u64,
}

/// The statistics of one subscription.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SubscriptionStats {
    /// The subscription type, under its Pulsar name; `"None"` until a consumer has connected.
    #[serde(deserialize_with = "wire::word")]
    pub kind: PulsarEnumName,
    /// The subscription's cursor outlives consumers.
    pub durable: bool,
    /// Whether this is a replicated subscription, whose position is synchronized to other clusters.
    pub replicated: bool,
    /// Messages dropped per second because no consumer could receive them, on a non-persistent
    /// topic.
    pub drop_rate: f64,
    /// Messages delivered per second.
    pub rate_out: f64,
    /// Bytes delivered per second.
    pub throughput_out: f64,
    /// Messages delivered.
    pub messages_out: u64,
    /// Bytes delivered.
    pub bytes_out: u64,
    /// Messages delivered again per second.
    pub redeliver_rate: f64,
    /// Messages acknowledged per second.
    pub ack_rate: f64,
    /// Chunks of chunked messages delivered per second.
    pub chunk_rate: f64,
    /// Entries not acknowledged.
    pub backlog: u64,
    /// The backlog's approximate size in bytes.
    pub backlog_size: u64,
    /// Publish time of the oldest backlog entry, in Unix milliseconds; -1 if there is no backlog, 0
    /// if the time was not requested.
    pub oldest_ms: i64,
    /// Entries expired per second.
    pub expire_rate: f64,
    /// Number of entries expired in the last full minute.
    pub expired_lately: u64,
    /// Total number of expired entries.
    pub expired: u64,
    /// Time of the last expiry, in milliseconds since the Unix epoch; 0 if never.
    pub last_expired_ms: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Memory used to track delayed messages, in bytes.
    pub delayed_memory: u64,
    /// Message counts by the result of filtering with JMS message selectors.
    pub filtered: MessageFilterCounts,
    /// Entries that wait to be delivered again.
    pub in_replay: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// How many of those are an estimate.
    pub unacked_estimated: u64,
    /// Dispatch is blocked by too many unacknowledged messages.
    pub blocked: bool,
    /// Statistics of dispatch rate throttling.
    pub throttle: DispatchThrottleStats,
    /// Ranges of acknowledged entries after the mark-delete position.
    pub ack_ranges: u64,
    /// The name of the active consumer, for subscription types that deliver to a single consumer.
    pub active_consumer: Option<String>,
    /// Time of the last delivery, in Unix milliseconds; 0 if never.
    pub last_consumed_ms: u64,
    /// Time of the last acknowledgment, in Unix milliseconds; 0 if never.
    pub last_acked_ms: u64,
    /// Time of the last FLOW command, in Unix milliseconds; 0 if never.
    pub last_flow_ms: u64,
    /// Time when the mark-delete position last advanced, in milliseconds since the Unix epoch; 0 if
    /// never.
    pub last_advanced_ms: u64,
    /// Whether a Key_Shared subscription may deliver a key's messages out of order.
    pub allow_out_of_order: bool,
    /// `AUTO_SPLIT` or `STICKY` for Key_Shared.
    #[serde(deserialize_with = "wire::optional_word")]
    pub key_shared_mode: Option<PulsarEnumName>,
    /// The subscription's properties.
    pub properties: Vec<(String, String)>,
    /// Connected consumers.
    pub consumers: Vec<ConsumerStats>,
}

/// The statistics of one consumer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConsumerStats {
    /// The consumer's connection.
    pub session: ClientSessionRef,
    /// The client's address and version. Filled in only by a remote broker that owns the
    /// connection, when it returns the statistics.
    pub peer: Option<ClientConnectionInfo>,
    /// The consumer's name.
    pub name: String,
    /// The metadata that the client sent in its SUBSCRIBE command.
    pub metadata: Vec<(String, String)>,
    /// Messages delivered per second.
    pub rate_out: f64,
    /// Bytes delivered per second.
    pub throughput_out: f64,
    /// Messages delivered.
    pub messages_out: u64,
    /// Bytes delivered.
    pub bytes_out: u64,
    /// Messages delivered again per second.
    pub redeliver_rate: f64,
    /// Messages acknowledged per second.
    pub ack_rate: f64,
    /// Chunks of chunked messages delivered per second.
    pub chunk_rate: f64,
    /// The consumer's balance of permits.
    pub permits: i64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Messages per entry on average.
    pub messages_per_entry: u64,
    /// The consumer is blocked by too many unacknowledged messages.
    pub blocked: bool,
    /// Time when the consumer connected, in milliseconds since the Unix epoch.
    pub connected_ms: u64,
    /// Time of the first delivery, in Unix milliseconds; 0 if never.
    pub first_sent_ms: u64,
    /// Time of the last delivery, in Unix milliseconds; 0 if never.
    pub last_consumed_ms: u64,
    /// Time of the last acknowledgment, in Unix milliseconds; 0 if never.
    pub last_acked_ms: u64,
    /// Time of the first FLOW command, in Unix milliseconds; 0 if never.
    pub first_flow_ms: u64,
    /// Time of the last FLOW command, in Unix milliseconds; 0 if never.
    pub last_flow_ms: u64,
    /// The consumer's hash ranges, for Key_Shared.
    pub key_ranges: Option<Vec<(u32, u32)>>,
    /// Key_Shared hashes that have moved to another consumer and are still draining (PIP-379):
    /// hash, unacknowledged messages, blocked attempts.
    pub draining: Vec<(u32, u32, u32)>,
    /// Whether Key_Shared hashes that move away from this consumer must drain (be fully
    /// acknowledged) before their new consumer receives messages.
    pub drains: bool,
    /// Number of Key_Shared hashes that have finished draining (PIP-379).
    pub drained: u64,
}

/// The ledgers and cursors of a topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InternalStats {
    /// Entries published since the topic was loaded.
    pub entries_added: u64,
    /// Entries stored.
    pub entries: u64,
    /// Bytes stored.
    pub bytes: u64,
    /// Number of entries that are not committed to the write-ahead log yet.
    pub pending: u64,
    /// The last committed entry.
    pub last_confirmed: Option<Position>,
    /// The topic takes no more entries.
    pub terminated: bool,
    /// The topic's ledgers, oldest first. The last ledger is open.
    pub ledgers: Vec<LedgerStats>,
    /// The ledger that stores the topic's compacted view (the last message of each key).
    pub compacted: Option<LedgerStats>,
    /// Durable subscriptions by name.
    pub cursors: BTreeMap<String, CursorStats>,
    /// Properties of the topic.
    pub properties: BTreeMap<String, String>,
}

/// The status of an offload request. The variants are ordered from least to most complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OffloadStatus {
    /// Some of the ledgers to offload are still on the local disk.
    Running,
    /// No offload was requested since the topic was loaded.
    NotRun,
    /// The ledgers before this position have been offloaded and removed from the local disk.
    Succeeded(Position),
}

/// The statistics of one ledger.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LedgerStats {
    /// The ledger's id.
    pub id: i64,
    /// The id of the ledger's first entry that is not trimmed.
    pub first: i64,
    /// Number of entries in the ledger, including trimmed entries.
    pub entries: i64,
    /// The bytes of the ledger's entries.
    pub bytes: u64,
    /// Time when the ledger was opened, in milliseconds since the Unix epoch.
    pub opened_ms: u64,
    /// Whether the ledger is read from object storage.
    pub offloaded: bool,
}

/// The statistics of one cursor.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CursorStats {
    /// The mark-delete position: all entries up to here are acknowledged.
    pub mark_delete: Position,
    /// The next entry to be read.
    pub read: Position,
    /// Consumers are connected.
    pub active: bool,
    /// Whether the cursor has read all entries, and a consumer is ready to receive the next entry.
    pub waiting: bool,
    /// Entries wait to be delivered again.
    pub replay: bool,
    /// Number of acknowledged entries among the entries that the topic still stores.
    pub consumed: u64,
    /// Entries between the mark-delete and the read position.
    pub since_first_unacked: u64,
    /// Ranges of acknowledged entries after the mark-delete position, at most [`CursorStats::RANGES_MAX`].
    pub ranges: Vec<(Position, Position)>,
    /// Total number of individually acknowledged ranges, including those not listed in `ranges`.
    pub ranges_total: u64,
    /// The first partly acknowledged batches, each with a bit for every unacknowledged message. They
    /// take at most [`CursorStats::PARTIAL_WORDS_MAX`] words.
    #[serde(default)]
    pub partials: Vec<(Position, Vec<i64>)>,
    /// Total number of partly acknowledged batches, including those not listed in `partials`.
    #[serde(default)]
    pub partials_total: u64,
}

impl CursorStats {
    /// Maximum number of acknowledged ranges listed in the statistics. A cursor may have millions.
    pub const RANGES_MAX: usize = 1000;
    /// Maximum size of the partly acknowledged batches listed in the statistics, in words of 64 bits.
    /// Each batch takes five besides its bits. The others are only counted.
    pub const PARTIAL_WORDS_MAX: usize = 4096;
}
