//! Diagnosis of why a producer, consumer, subscription or replicator is blocked or slowed.
//!
//! A connection and the topics that it uses may be on different cores. So every core first reports
//! its throttled connections, and then diagnoses its topics using the combined list.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::metrics::TopicPageToken;
use super::policies::DispatchRateScope;
use super::replication::ReplicationFailureStage;
use crate::base::client::ClientSessionRef;
use crate::base::time::Now;
use crate::name::TopicName;
use vela_log::Position;
use vela_log::transactions::TxnId;

/// Time without progress after which diagnosis reports a client or subscription as stopped rather
/// than slow, in milliseconds.
pub(crate) const STOPPED_MS: u64 = 5000;

/// Selects the clients and topics to diagnose. An empty filter selects everything that is waiting.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DiagnosisFilter {
    /// Selects this topic, including its partitions or segments.
    pub topic: Option<TopicName>,
    /// Subscriptions of this name, and their consumers.
    pub subscription: Option<String>,
    /// Producers of this name.
    pub producer: Option<String>,
    /// Consumers of this name.
    pub consumer: Option<String>,
    /// Reports why each large topic retains its data ([`WaitReason::Kept`]), instead of reporting waits.
    #[serde(skip)]
    pub keepers: bool,
}

impl DiagnosisFilter {
    /// Returns whether the filter names a producer, a consumer or a subscription.
    pub fn is_below_topic(&self) -> bool {
        self.subscription.is_some() || self.producer.is_some() || self.consumer.is_some()
    }

    /// Returns whether the filter has no criteria.
    pub fn is_empty(&self) -> bool {
        self.topic.is_none() && !self.is_below_topic()
    }
}

/// The input that one core (event loop thread) needs to diagnose why the clients of its topics are
/// waiting.
#[derive(Debug, Clone, Default)]
pub struct DiagnosisQuery {
    /// The clients and topics to diagnose.
    pub filter: DiagnosisFilter,
    /// The throttled connections of the whole broker.
    pub held: BTreeMap<ClientSessionRef, ThrottledConnection>,
    /// With [`DiagnosisFilter::keepers`], fills [`DiagnosisFindingsPage::unclaimed`] instead of
    /// reporting findings.
    pub lists_unclaimed: bool,
    /// Restricts the diagnosis to the clients of one role.
    pub own: Option<OwnClients>,
}

/// The clients of the role that asks for a diagnosis.
#[derive(Debug, Clone)]
pub struct OwnClients {
    /// The role.
    pub role: String,
    /// Its sessions on this broker.
    pub sessions: BTreeSet<ClientSessionRef>,
}

/// The figures from which the number of messages in a backlog is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogExtent {
    /// The backlog lies within this many last entries of the topic.
    pub span: u64,
    /// The publish time of its first entry in milliseconds since the Unix epoch; 0 if unknown.
    pub oldest_ms: u64,
    /// The entries that were published since the topic was loaded.
    pub entries_in: u64,
    /// The messages in those entries.
    pub messages_in: u64,
}

/// What a client was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusedRequest {
    /// Its connection.
    Connection,
    /// A question about a topic or a namespace.
    Lookup,
    /// To open a producer.
    Producer,
    /// To open a consumer or a reader.
    Consumer,
    /// A message of a connected producer, or its schema.
    Message,
}

/// Why a client was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// Its credentials are invalid.
    Credentials,
    /// Its role lacks a permission.
    Unauthorized,
    /// Its schema is invalid or incompatible.
    Schema,
    /// Other clients have its name or its subscription, or use up a limit on their number.
    Busy,
    /// Another producer has exclusive access.
    Fenced,
    /// The namespace, topic or subscription does not exist.
    NotFound,
    /// The topic is terminated.
    Terminated,
    /// A backlog quota is exceeded. Findings have [`WaitReason::BacklogQuota`] instead.
    Quota,
    /// The broker's memory is full.
    Memory,
    /// The request is invalid, or a setting or a policy forbids it.
    NotAllowed,
}

/// The ledgers of a topic that only wait for a first subscription or a reader.
#[derive(Debug, Clone)]
pub struct UnclaimedLedgers {
    /// The topic.
    pub topic: TopicName,
    /// The oldest of these ledgers, in order.
    pub oldest: Vec<UnclaimedLedger>,
    /// The size of all of them on the local disk, in bytes.
    pub bytes: u64,
}

/// One of a topic's [`UnclaimedLedgers`].
#[derive(Debug, Copy, Clone)]
pub struct UnclaimedLedger {
    /// About when its newest entry was stored, in milliseconds since the Unix epoch.
    pub newest_ms: u64,
    /// Its size on the local disk, in bytes.
    pub bytes: u64,
}

/// A connection that is throttled, or was throttled a moment ago.
#[derive(Debug, Clone)]
pub struct ThrottledConnection {
    /// The client's address.
    pub peer: SocketAddr,
    /// The client's version string.
    pub client_version: String,
    /// The reasons why the connection is throttled; never empty.
    pub waits: Vec<WaitDiagnosis>,
}

/// One page of the throttled connections of one core (event loop thread).
#[derive(Debug, Default)]
pub struct ThrottledConnectionPage {
    /// The throttled connections on this page.
    pub held: Vec<(ClientSessionRef, ThrottledConnection)>,
    /// The sessions on this page of the role that the request names.
    pub own: Vec<ClientSessionRef>,
    /// The index in the core's session table at which the next page begins; `None` on the last
    /// page.
    pub next: Option<usize>,
}

/// One page of diagnosis results for the topics of one core (event loop thread).
#[derive(Debug, Default)]
pub struct DiagnosisFindingsPage {
    /// The findings, sorted by topic name.
    pub findings: Vec<DiagnosisFinding>,
    /// See [`DiagnosisQuery::lists_unclaimed`].
    pub unclaimed: Vec<UnclaimedLedgers>,
    /// The start of the next page; `None` on the last page.
    pub next: Option<TopicPageToken>,
}

/// One diagnosis result: a client, subscription or topic, and a reason why it waits. Each cause
/// gets its own finding.
#[derive(Debug, Clone)]
pub struct DiagnosisFinding {
    /// The client, subscription or topic that is waiting.
    pub subject: DiagnosisSubject,
    /// The reason for the wait.
    pub wait: WaitDiagnosis,
}

/// The entity that a diagnosis result is about. The first field that is set decides whether that is
/// a producer, consumer, replicator, subscription, topic or connection.
#[derive(Debug, Clone, Default)]
pub struct DiagnosisSubject {
    /// Name of the producer.
    pub producer: Option<String>,
    /// Name of the consumer.
    pub consumer: Option<String>,
    /// The cluster to which the replicator sends.
    pub replicator: Option<String>,
    /// Name of the subscription, or of the replicator's cursor.
    pub subscription: Option<String>,
    /// The topic that the diagnosis result concerns.
    pub topic: Option<TopicName>,
    /// Whether this ordinary topic name is the base name of a scalable topic, and is displayed as
    /// that scalable topic.
    pub is_scalable: bool,
    /// The segment id, if the topic is a segment of a scalable topic.
    pub segment: Option<u64>,
    /// The session, and the client's address.
    pub connection: Option<(ClientSessionRef, String)>,
    /// The extent of the subscription's backlog.
    pub backlog: Option<BacklogExtent>,
}

/// Returns a producer's or consumer's name without the `-seg-ID` suffix that Pulsar's V5 client
/// appends for each segment of a scalable topic.
pub fn without_segment(name: &str, id: u64) -> &str {
    match name.rsplit_once("-seg-") {
        Some((own, rest)) if !own.is_empty() && rest.parse() == Ok(id) => own,
        _ => name,
    }
}

/// How severely a diagnosed wait affects traffic, ordered from most to least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WaitSeverity {
    /// Traffic has stopped completely.
    Stopped,
    /// Traffic moves, but slower than it could.
    Slowed,
    /// Traffic waits for something that is part of normal operation.
    Waiting,
    /// Traffic is not blocked.
    Ok,
}

/// A reason why a client, subscription or topic is waiting, with its severity and start time.
#[derive(Debug, Clone, PartialEq)]
pub struct WaitDiagnosis {
    /// The cause of the wait.
    pub cause: WaitReason,
    /// The severity of the wait.
    pub severity: WaitSeverity,
    /// The start of the wait, in milliseconds since the Unix epoch; 0 if unknown.
    pub since_ms: u64,
    /// The limit that causes the wait and its current usage, if known.
    pub usage: Option<LimitUsage>,
}

impl WaitDiagnosis {
    /// Creates a diagnosed wait that is not caused by a known limit.
    pub fn new(cause: WaitReason, severity: WaitSeverity, since_ms: u64) -> Self {
        WaitDiagnosis {
            cause,
            severity,
            since_ms,
            usage: None,
        }
    }

    pub(crate) fn none() -> Self {
        WaitDiagnosis::new(WaitReason::None, WaitSeverity::Ok, 0)
    }

    /// Creates a diagnosed wait whose severity depends on the time elapsed since the last progress
    /// at `since_ms`.
    pub(crate) fn since(cause: WaitReason, since_ms: u64, now: Now) -> Self {
        let severity = match now.wall_ms.saturating_sub(since_ms) {
            ..STOPPED_MS => WaitSeverity::Slowed,
            _ => WaitSeverity::Stopped,
        };
        WaitDiagnosis::new(cause, severity, since_ms)
    }

    pub(crate) fn with(mut self, usage: LimitUsage) -> Self {
        self.usage = Some(usage);
        self
    }
}

/// A limit, and how much of it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitUsage {
    /// The amount in use. For a publish rate this is the token bucket's deficit; for a dispatch
    /// rate it is 0.
    pub value: u64,
    /// The amount allowed. For a rate limit this is the amount per period.
    pub limit: u64,
    /// The unit of `value` and `limit`.
    pub unit: LimitUnit,
}

impl LimitUsage {
    pub(crate) fn messages(value: u64, limit: u64) -> Self {
        let unit = LimitUnit::Messages;
        LimitUsage { value, limit, unit }
    }

    /// A usage in bytes.
    pub fn bytes(value: u64, limit: u64) -> Self {
        let unit = LimitUnit::Bytes;
        LimitUsage { value, limit, unit }
    }

    /// Returns the usage of a rate limiter's exhausted token bucket, if any. Each argument is the
    /// rate and balance of a configured bucket.
    ///
    /// A busy limiter admits a little traffic whenever tokens are added, so a bucket counts as
    /// exhausted until it is half full.
    pub(crate) fn of_rate(messages: Option<(u64, i64)>, bytes: Option<(u64, i64)>) -> Option<Self> {
        let dimensions = [(messages, LimitUnit::Messages), (bytes, LimitUnit::Bytes)];
        let levels = dimensions.into_iter().filter_map(|(bucket, unit)| {
            let (limit, balance) = bucket?;
            let value = balance.min(0).unsigned_abs();
            Some((
                balance as f64 / limit as f64,
                LimitUsage { value, limit, unit },
            ))
        });
        let (level, usage) = levels.min_by(|a, b| a.0.total_cmp(&b.0))?;
        (level <= 0.5).then_some(usage)
    }
}

/// The unit of a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitUnit {
    /// The limit counts messages.
    Messages,
    /// The limit counts bytes.
    Bytes,
    /// The limit counts seconds.
    Seconds,
}

/// The configuration level at which a topic's limit is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitConfigLevel {
    /// The limit is set in the topic's policies.
    Topic,
    /// The limit is set in the policies of the topic's namespace.
    Namespace,
    /// The limit is set in the broker's settings.
    Setting,
}

/// The reason why a client, subscription or topic is waiting.
#[derive(Debug, Clone, PartialEq)]
pub enum WaitReason {
    /// Nothing is waiting.
    None,
    /// Frames received from clients occupy too much memory, so the connection is not read.
    Memory,
    /// The connection's incomplete frame waits for memory that other incomplete frames hold.
    FrameMemory,
    /// The connection's incomplete frame is slow or silent, and holds memory that others wait for.
    SlowFrame,
    /// The connection has too many unanswered publishes.
    PendingRequests,
    /// The connection has more than its fair share of the bytes of unanswered SENDs, while other
    /// connections also publish.
    FairShare,
    /// All connections of the core together have too many bytes of unanswered SENDs.
    PublishBuffer,
    /// A shard's write-ahead log has too much uncommitted data.
    LogBuffer,
    /// A publish has waited a long time to be written to the write-ahead log.
    SlowDisk,
    /// The write-ahead log cannot be written. Holds the error message.
    LogFailed(&'static str),
    /// The topic's publish rate limit is reached. Holds the level at which the limit is set, if the
    /// topic is known.
    TopicRate(Option<LimitConfigLevel>),
    /// A resource group's publish rate limit is reached. Holds the resource group's name, if known.
    GroupRate(Option<String>),
    /// The broker's publish rate limit is reached.
    BrokerRate,
    /// The connection is throttled by the limit of another topic that shares it. Holds that topic,
    /// if known.
    SharedConnection(Option<TopicName>),
    /// The client does not read its connection.
    OutboundFull,
    /// The client did not read its connection until a moment ago (PIP-434).
    OutboundCooldown,
    /// The producer is waiting for exclusive access. Holds the name of a connected producer.
    ExclusiveAccess(Option<String>),
    /// The backlog of this subscription has reached a quota that refuses producers.
    BacklogQuota(String),
    /// The topic is terminated.
    Terminated,
    /// A work queue problem: messages are lost, are stuck, or reach the wrong consumer.
    Job(WorkQueueProblemKind),
    /// The topic is migrating: it rejects messages, and redirects its producers to another cluster
    /// once its replicators have caught up.
    Migrating,
    /// The subscription has no consumer. Holds the number of backlog entries.
    NoConsumer(u64),
    /// A dispatch rate limit is reached. Holds the limit's level and its period in seconds.
    DispatchRate(DispatchRateScope, u32),
    /// The consumer has no permits. Holds its permit balance.
    NoPermits(i64),
    /// The consumer has not yet read the messages that were already sent to it.
    DeliveryWindow,
    /// Other connections are using all the output memory available for deliveries of this size.
    OutputPool,
    /// The consumer holds too many unacknowledged messages.
    ConsumerUnacked,
    /// The subscription has too many unacknowledged messages.
    SubscriptionUnacked,
    /// All subscriptions of the core together have too many unacknowledged messages.
    BrokerUnacked,
    /// Memory is full. Holds the bytes that the subscription uses to track its unacknowledged
    /// messages.
    SubscriptionMemory(u64),
    /// The consumer has long left a message unacknowledged.
    AwaitingAcks {
        /// The subscription's backlog.
        entries: u64,
        /// The consumer's unacknowledged messages.
        messages: u64,
        /// Whether `messages` is an estimate.
        is_estimate: bool,
    },
    /// Key hashes have moved to a new consumer, but another consumer still has unacknowledged
    /// messages for them (PIP-379). Holds its name, if that may be shown.
    KeysDraining(Option<String>),
    /// Keys fall into hash ranges that no consumer has.
    KeysUnassigned,
    /// Delayed entries are waiting for their delivery time.
    Delayed {
        /// The number of entries.
        entries: u64,
        /// Delivery time of the earliest delayed entry, in milliseconds since the Unix epoch.
        until_ms: u64,
    },
    /// Another consumer of the Failover subscription is the active one.
    Standby,
    /// The consumer has just become the active consumer, and the failover delay has not elapsed.
    FailoverDelay,
    /// A seek or reset of the subscription's cursor is in progress.
    Seeking,
    /// The next entry is being read from the disk or the object store.
    Reading,
    /// An entry is being redelivered repeatedly.
    Redelivered {
        /// The position of the redelivered entry.
        position: Position,
        /// The entry's redelivery count.
        times: u32,
        /// The entry's publish time, in milliseconds since the Unix epoch; 0 if unknown.
        published_ms: u64,
    },
    /// A client was refused or closed a short while ago, and has not been admitted since.
    Refused {
        /// What was refused.
        request: RefusedRequest,
        /// The kind of the cause.
        kind: RefusalKind,
        /// How often that has happened.
        times: u64,
        /// The error message that the client has received.
        text: String,
    },
    /// An open transaction blocks delivery of all entries from the transaction's first entry
    /// onward.
    OpenTransaction(BlockingTransaction),
    /// An open transaction has acknowledged the first entry of the backlog.
    TransactionAcks(BlockingTransaction),
    /// The entry at this position is damaged and cannot be read.
    Unreadable(Position),
    /// The write-ahead log of the shard with this number could not be read at startup.
    DamagedShard(u32),
    /// An object storage problem. Only the HTTP server detects these.
    Bucket(ObjectStoreProblemKind),
    /// A cause that applies only to replicators.
    Replicator(ReplicatorWaitReason),
    /// A cause that applies only to scalable topics.
    Scalable(ScalableTopicWaitReason),
    /// Explains a topic's storage use: the main reason why entries are retained, and the
    /// approximate stored bytes.
    Kept(DeletionBlockedReason, u64),
}

/// The reason why a topic's entries cannot be deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionBlockedReason {
    /// The backlog of a durable subscription. The subscription's name is unknown for an unloaded
    /// (idle) topic.
    Subscription(Option<String>),
    /// The backlog of the named subscription, which has delayed messages.
    Delayed(String),
    /// The replication backlog for another cluster. The cluster's name is unknown for an unloaded
    /// (idle) topic.
    Replicator(Option<String>),
    /// A reader, identified by its subscription name, still needs the entries.
    Reader(String),
    /// An open transaction blocks the deletion of the entries.
    Transaction(BlockingTransaction),
    /// The entries are not compacted yet.
    Compaction,
    /// The entries belong to the topic's compacted view (the last message of each key).
    View,
    /// The retention policy keeps the entries.
    Retention,
    /// Policies that delete messages are suspended during the grace period after an upgrade
    /// (`policyGraceMinutes`).
    Grace,
    /// The topic has no subscription yet, and retains its entries for the first subscriber.
    FirstSubscriber,
    /// The entries are in the last ledger of a terminated topic, or of a sealed segment of a
    /// scalable topic.
    Termination,
    /// The entries are not needed, but their ledger is still open or contains other entries that
    /// are needed.
    Ledger,
}

/// Why a scalable topic or one of its segments waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScalableTopicWaitReason {
    /// Stream consumers (V5 API) are assigned this segment of a scalable topic only after they have
    /// fully consumed an ancestor segment.
    AwaitingParent {
        /// The id of the sealed ancestor segment that the consumers are still reading.
        ancestor: u64,
        /// Number of entries waiting in this segment of the scalable topic.
        backlog: u64,
    },
    /// The segment is terminated, but the scalable topic's layout still lists it as active.
    Sealing,
    /// The scalable topic's layout is at or near its limit of segments.
    Crowded {
        /// Number of segments in the scalable topic's layout.
        segments: usize,
        /// The id of the scalable topic's oldest sealed segment, which must be deleted first.
        oldest: u64,
        /// The subscription with the largest backlog on the scalable topic's oldest segment, and
        /// that backlog in entries.
        holder: Option<(String, u64)>,
    },
    /// The last auto-scaling check of the scalable topic failed with this error.
    Unscaled(String),
}

/// Why a replicator does not keep up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicatorWaitReason {
    /// An attempt to send has failed.
    Failed {
        /// The step of replication that has failed.
        step: ReplicationFailureStage,
        /// The error message, which may come from the target cluster.
        text: String,
        /// The entry that cannot be replicated, if a single entry causes the failure.
        entry: Option<Position>,
    },
    /// The replicator has reached its dispatch rate limit. Holds the rate's period in seconds.
    Rate(u32),
    /// Nothing has failed, but the oldest entry without a receipt from the target cluster is old.
    /// Holds the number of entries without a receipt.
    Behind(u64),
    /// The target cluster has lost entries for which it had sent receipts. Holds the first position
    /// and the number of lost entries that the source cluster still has.
    Gap(Position, u64),
    /// The target cluster may have lost messages that were published there. Holds the number of
    /// backlog entries of a replicated subscription that predate the loss.
    Unreturned(u64),
    /// The replicator has a backlog, but its topic is not loaded.
    Unloaded,
}

/// A problem with the messages (jobs) of a topic that is used as a work queue.
#[derive(Debug, Copy, Clone, PartialEq, Eq)]
pub enum WorkQueueProblemKind {
    /// Several consumers in a row lost their connection while this was their oldest unacknowledged
    /// entry. Holds the entry and the number of consumers.
    LostDeliveries(Position, u32),
    /// Delayed messages expired because the time spent waiting for delivery counted toward their
    /// TTL.
    ExpiredEarly,
    /// A subscription or a consumer has a JMS message selector that the broker does not apply.
    SelectorIgnored,
    /// Number of entries delivered unfiltered because JMS message selectors could not be applied to
    /// them.
    Unfiltered(u64),
    /// Number of entries waiting for a consumer whose JMS message selector matches them.
    Unselected(u64),
    /// The consumer receives no more messages while it holds a possible poison message: one that
    /// was redelivered because its previous consumer lost its connection.
    Trial,
    /// This entry is larger than `maxMessageSize` is now.
    Oversized(Position),
    /// The topic has discarded messages: the reason and the count. This is informational, and
    /// blocks nothing.
    Discarded(crate::base::discards::Discard, u64),
    /// Number of messages dropped by deduplication although their producer had not reconnected, so
    /// they were not resends.
    RepeatedIds(u64),
}

/// An open transaction that blocks delivery or deletion of entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockingTransaction {
    /// The transaction's id.
    pub txn: TxnId,
    /// The role that opened the transaction; empty without authentication.
    pub role: String,
    /// The transaction's timeout deadline, in milliseconds since the Unix epoch.
    pub deadline_ms: u64,
    /// The first entry that the transaction blocks.
    pub position: Position,
}

/// A problem with the object store that holds backups, offloaded files or a cluster's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectStoreProblemKind {
    /// The disk is nearly full, and files are being offloaded to object storage.
    Offloading,
    /// In a cluster: messages arrive faster than the broker can write them to the write-ahead log
    /// that its shards share in the object store.
    JournalBehind,
    /// The last backup upload failed with this error.
    BackupFails(String),
    /// The backup has stopped permanently, for this reason.
    BackupEnded(String),
    /// A backup upload is taking long. Holds the number of bytes to upload.
    BackupBehind(u64),
    /// A read of an offloaded file has failed with this error.
    ReadFails(String),
    /// Deleting old backups has failed with this error.
    SweepFails(String),
    /// Objects are missing from the object store, and there is no copy. The text names one of the
    /// objects and the command for recovery.
    ObjectsLost(String),
}
