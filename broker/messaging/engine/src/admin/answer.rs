//! Responses to admin requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

use super::compaction::{CompactionStats, CompactionStatus};
use super::diagnosis::{FindingsPage, HeldPage};
use super::metrics::Page;
use super::policies::{QuotaStats, ThrottleStats};
use super::transactions::TransactionTally;
use super::wire::{self, Word};
use crate::client::SessionRef;
use vela_log::Position;

/// The answer to a [`super::Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The request was carried out and is committed.
    Done,
    /// There is no such topic.
    NoTopic,
    /// The shard is neither on this broker nor coming to it. Nothing was done.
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
        /// Producers.
        producers: usize,
        /// Consumers.
        consumers: usize,
    },
    /// Topics were created; those listed existed before.
    Created {
        /// Full names.
        existed: Vec<String>,
    },
    /// Nothing of this subscription is old enough.
    NothingToExpire {
        /// The subscription.
        subscription: String,
    },
    /// Another request is moving the cursor.
    Busy {
        /// The subscription.
        subscription: String,
    },
    /// The request cannot be done, and why.
    Failed(String),
    /// The request does not apply to this kind of topic, and why.
    NotAllowed(String),
    /// The request would exceed a limit, and why.
    TooLarge(String),
    /// Too many other requests are in progress; this one may be retried.
    Crowded(String),
    /// The request conflicts with another operation in progress, and why.
    Conflict(String),
    /// Bytes.
    Size(u64),
    /// About a transaction.
    Transaction(super::transactions::TransactionAnswer),
    /// The analysis of a backlog.
    Backlog(BacklogAnalysis),
    /// The entries that wait for their delivery times.
    Scheduled(super::Scheduled),
    /// Entries that are damaged or missing.
    Unreadable(Box<super::Unreadable>),
    /// The use of a segment.
    Usage(super::SegmentUsage),
    /// What a segment passes on.
    Heritage(Box<super::Heritage>),
    /// The largest groups of a topic.
    GroupSizes(crate::layout::scalable::scaling::GroupSizes),
    /// Names.
    Names(Vec<String>),
    /// Counters by resource group.
    GroupUsage(Vec<(String, super::GroupUsage)>),
    /// Shards and their topics.
    Inventory(Vec<ShardInventory>),
    /// Small named values.
    Properties(BTreeMap<String, String>),
    /// A message id.
    Id {
        /// The entry; entry -1 of a ledger is before its first.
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
    /// Calls to other brokers.
    #[serde(skip)]
    Calls(Vec<super::calls::Call>),
    /// Replicators that have work and no reader.
    #[serde(skip)]
    Wanted(Vec<super::replication::Wanted>),
    /// The tallies of namespaces, in the order of the request.
    #[serde(skip)]
    Tallies(Vec<crate::watch::Tally>),
    /// The status of the last compaction.
    Compaction(CompactionStatus),
    /// The status of the last request to offload.
    Offload(OffloadStatus),
    /// Counters and rates.
    Stats(Box<TopicStats>),
    /// Counters and rates of a part of the topics.
    #[serde(skip)]
    Metrics(Page),
    /// Connections that are held.
    #[serde(skip)]
    Held(HeldPage),
    /// The diagnosis of a part of the topics.
    #[serde(skip)]
    Findings(FindingsPage),
    /// The ledgers and cursors of the topic.
    Internal(Box<InternalStats>),
    /// Peers of sessions; `None` for a session that has ended.
    Sessions(Vec<Option<SessionInfo>>),
}

/// A shard that a core had when it was asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShardInventory {
    /// The shard's number.
    pub shard: u32,
    /// The full names of its topics in the namespace.
    pub topics: Vec<String>,
    /// Why it does not know its topics, if it is damaged.
    pub damage: Option<String>,
}

/// The verdicts of selectors, in messages or in entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FilterCounts {
    /// Selected by a consumer.
    pub accepted: u64,
    /// Acknowledged without a delivery.
    pub rejected: u64,
    /// Kept for another consumer.
    pub rescheduled: u64,
}

impl std::ops::AddAssign for FilterCounts {
    fn add_assign(&mut self, other: Self) {
        self.accepted += other.accepted;
        self.rejected += other.rejected;
        self.rescheduled += other.rescheduled;
    }
}

/// The result of a backlog scan.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogAnalysis {
    /// Entries that are not acknowledged as a whole.
    pub entries: u64,
    /// Messages in them.
    pub messages: u64,
    /// The scanned entries that are markers.
    pub markers: u64,
    /// What selectors make of the messages.
    pub filtered_messages: FilterCounts,
    /// The same for entries, each by its best message.
    pub filtered_entries: FilterCounts,
    /// The first and the last of the entries.
    pub range: Option<(Position, Position)>,
    /// The scan reached a limit before the end of the backlog.
    pub aborted: bool,
}

/// The peer of a connection.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionInfo {
    /// Address and port.
    pub address: String,
    /// The client's version string.
    pub client_version: String,
}

/// Counters and rates of a topic. Rates are per second over the last whole window.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicStats {
    /// The name of the broker that they are from, if that is another one.
    pub owner: Option<String>,
    /// Messages published per second.
    pub rate_in: f64,
    /// Bytes published per second.
    pub throughput_in: f64,
    /// Messages per second that no consumer could take, on a non-persistent topic.
    pub drop_rate: f64,
    /// Messages published since the topic was loaded.
    pub messages_in: u64,
    /// Bytes published since the topic was loaded.
    pub bytes_in: u64,
    /// Messages delivered since the topic was loaded, also to subscriptions that were deleted.
    pub messages_out: u64,
    /// Bytes of those messages.
    pub bytes_out: u64,
    /// Bytes that the slowest durable subscription has not acknowledged.
    pub backlog_size: u64,
    /// Bytes stored.
    pub storage_size: u64,
    /// Bytes of those in ledgers that are read from the bucket.
    pub offloaded_size: u64,
    /// Times the publish rate held a connection.
    pub rate_limited: u64,
    /// [Discards](crate::discards) since the topic was loaded, by the names of their reasons.
    pub discarded: BTreeMap<String, u64>,
    /// The topic's backlog quotas.
    pub quota: QuotaStats,
    /// Wall clock when it was created, milliseconds.
    pub created_ms: u64,
    /// Wall clock of the last publish, milliseconds; 0: none since it was loaded.
    pub last_publish_ms: u64,
    /// A chunk of a chunked message was published.
    pub chunked: bool,
    /// Deduplication is on.
    pub deduplication: bool,
    /// Connected producers.
    pub publishers: Vec<ProducerStats>,
    /// Replicators in both directions, by the other cluster. They are neither publishers nor subscriptions.
    pub replicators: BTreeMap<String, ReplicatorStats>,
    /// The topic's epoch, if it ever had an exclusive producer.
    pub epoch: Option<u64>,
    /// Only if the topic is compacted.
    pub compaction: Option<Box<CompactionStats>>,
    /// The transactions that it takes part in.
    pub transactions: TransactionTally,
    /// Producers that wait for exclusive access.
    pub waiting_publishers: u64,
    /// Subscriptions by name.
    pub subscriptions: BTreeMap<String, SubscriptionStats>,
}

/// The traffic of another cluster's replicator since it connected, and that of the topic's own replicator to it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatorStats {
    /// Messages per second.
    pub rate_in: f64,
    /// Bytes per second.
    pub throughput_in: f64,
    /// Messages in all.
    pub messages_in: u64,
    /// Bytes in all.
    pub bytes_in: u64,
    /// Its `host:port`, and the wall clock in milliseconds when it connected; `None` in a sum over partitions.
    pub connection: Option<(String, u64)>,
    /// Set if the topic is replicated to that cluster.
    pub outbound: Option<super::replication::OutboundStats>,
}

/// One producer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProducerStats {
    /// The producer's connection.
    pub session: SessionRef,
    /// The peer of that connection, if it is to another broker, which has then looked it up.
    pub peer: Option<SessionInfo>,
    /// The producer id that the client chose.
    pub id: u64,
    /// The producer's name.
    pub name: String,
    /// The client chose the name, not the broker.
    pub user_named: bool,
    /// The metadata of PRODUCER.
    pub metadata: Vec<(String, String)>,
    /// As Pulsar names it.
    #[serde(deserialize_with = "wire::word")]
    pub access_mode: Word,
    /// Messages per second.
    pub rate_in: f64,
    /// Bytes per second.
    pub throughput_in: f64,
    /// Messages per second that were dropped because the connection had too many unanswered SENDs.
    pub drop_rate: f64,
    /// Chunks per second.
    pub chunk_rate: f64,
    /// Wall clock when it was opened, milliseconds.
    pub connected_ms: u64,
}

/// One subscription.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SubscriptionStats {
    /// As Pulsar names it; `None` until a consumer was connected.
    #[serde(deserialize_with = "wire::word")]
    pub kind: Word,
    /// The subscription's cursor outlives consumers.
    pub durable: bool,
    /// Its position is carried over to other clusters.
    pub replicated: bool,
    /// Messages per second that none of its consumers could take, on a non-persistent topic.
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
    /// Chunks per second.
    pub chunk_rate: f64,
    /// Entries not acknowledged.
    pub backlog: u64,
    /// The backlog's approximate size in bytes.
    pub backlog_size: u64,
    /// Publish time of the oldest entry of the backlog, milliseconds; -1: there is none, 0: not requested.
    pub oldest_ms: i64,
    /// Entries per second that were acknowledged because of their age.
    pub expire_rate: f64,
    /// Entries acknowledged because of their age in the last whole minute.
    pub expired_lately: u64,
    /// Entries acknowledged because of their age.
    pub expired: u64,
    /// Wall clock when that last happened, milliseconds; 0: never.
    pub last_expired_ms: u64,
    /// Delayed messages that are not due yet.
    pub delayed: u64,
    /// Memory for tracking them, bytes.
    pub delayed_memory: u64,
    /// Messages that selectors have judged.
    pub filtered: FilterCounts,
    /// Entries that wait to be delivered again.
    pub in_replay: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Dispatch is blocked by too many unacknowledged messages.
    pub blocked: bool,
    /// The subscription's dispatch rates.
    pub throttle: ThrottleStats,
    /// Ranges of acknowledged entries after the mark-delete position.
    pub ack_ranges: u64,
    /// The consumer that gets the messages, where only one does.
    pub active_consumer: Option<String>,
    /// Wall clock of the last delivery, milliseconds; 0: none.
    pub last_consumed_ms: u64,
    /// Wall clock of the last acknowledgment, milliseconds; 0: none.
    pub last_acked_ms: u64,
    /// Wall clock of the last FLOW, milliseconds; 0: none.
    pub last_flow_ms: u64,
    /// Wall clock when the mark-delete position last went forward, milliseconds; 0: never.
    pub last_advanced_ms: u64,
    /// Keys may be delivered out of order.
    pub allow_out_of_order: bool,
    /// `AUTO_SPLIT` or `STICKY` for Key_Shared.
    #[serde(deserialize_with = "wire::optional_word")]
    pub key_shared_mode: Option<Word>,
    /// The subscription's properties.
    pub properties: Vec<(String, String)>,
    /// Connected consumers.
    pub consumers: Vec<ConsumerStats>,
}

/// One consumer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConsumerStats {
    /// The consumer's connection.
    pub session: SessionRef,
    /// The peer of that connection, if it is to another broker, which has then looked it up.
    pub peer: Option<SessionInfo>,
    /// The consumer's name.
    pub name: String,
    /// The metadata of SUBSCRIBE.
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
    /// Chunks per second.
    pub chunk_rate: f64,
    /// The consumer's balance of permits.
    pub permits: i64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Messages per entry on average.
    pub messages_per_entry: u64,
    /// The consumer is blocked by too many unacknowledged messages.
    pub blocked: bool,
    /// Wall clock when it was opened, milliseconds.
    pub connected_ms: u64,
    /// Wall clock of the first delivery, milliseconds; 0: none.
    pub first_sent_ms: u64,
    /// Wall clock of the last delivery, milliseconds; 0: none.
    pub last_consumed_ms: u64,
    /// Wall clock of the last acknowledgment, milliseconds; 0: none.
    pub last_acked_ms: u64,
    /// Wall clock of the first FLOW, milliseconds; 0: none.
    pub first_flow_ms: u64,
    /// Wall clock of the last FLOW, milliseconds; 0: none.
    pub last_flow_ms: u64,
    /// The consumer's hash ranges, for Key_Shared.
    pub key_ranges: Option<Vec<(u32, u32)>>,
    /// Draining hashes, which have moved to another consumer: hash, unacknowledged messages, blocked attempts.
    pub draining: Vec<(u32, u32, u32)>,
    /// Hashes that move away from this consumer have to drain.
    pub drains: bool,
    /// Hashes that have finished draining.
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
    /// Entries that are not committed yet.
    pub pending: u64,
    /// The last committed entry.
    pub last_confirmed: Option<Position>,
    /// The topic takes no more entries.
    pub terminated: bool,
    /// Oldest first; the last one is open.
    pub ledgers: Vec<LedgerStats>,
    /// The ledger of the compacted view.
    pub compacted: Option<LedgerStats>,
    /// Durable subscriptions by name.
    pub cursors: BTreeMap<String, CursorStats>,
    /// Properties of the topic.
    pub properties: BTreeMap<String, String>,
}

/// What has become of a request to offload, in the order from there to success.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OffloadStatus {
    /// Some of its ledgers are still on the disk.
    Running,
    /// There was none since the topic was loaded.
    NotRun,
    /// The ledgers before this position have left the disk.
    Succeeded(Position),
}

/// One ledger.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LedgerStats {
    /// The ledger's id.
    pub id: i64,
    /// The number of its first entry that is not trimmed.
    pub first: i64,
    /// Entries in it, trimmed ones included.
    pub entries: i64,
    /// The bytes of the ledger's entries.
    pub bytes: u64,
    /// Wall clock when it was opened, milliseconds.
    pub opened_ms: u64,
    /// Whether it is read from the bucket.
    pub offloaded: bool,
}

/// One cursor.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CursorStats {
    /// Everything up to here is acknowledged.
    pub mark_delete: Position,
    /// The next entry to be read.
    pub read: Position,
    /// Consumers are connected.
    pub active: bool,
    /// Everything was read, and a consumer could receive the next entry.
    pub waiting: bool,
    /// Entries wait to be delivered again.
    pub replay: bool,
    /// Entries acknowledged, since the first one there is.
    pub consumed: u64,
    /// Entries between the mark-delete and the read position.
    pub since_first_unacked: u64,
    /// Ranges of acknowledged entries after the mark-delete position, at most [`CursorStats::RANGES_MAX`].
    pub ranges: Vec<(Position, Position)>,
    /// The number of all such ranges.
    pub ranges_total: u64,
}

impl CursorStats {
    /// Ranges that are listed; a cursor may have millions.
    pub const RANGES_MAX: usize = 1000;
}
