//! Why a producer, a consumer, a subscription or a replicator waits.
//!
//! A connection and the topics that it uses may live on different cores. So every core first reports its held
//! connections, and then diagnoses its topics with the combined list.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::metrics::PageStart;
use super::policies::RateLevel;
use super::replication::WaitCause;
use crate::client::SessionRef;
use crate::name::TopicName;
use crate::time::Now;
use vela_log::Position;
use vela_log::transactions::TxnId;

/// Time without progress after which something counts as stopped rather than slow, milliseconds.
pub(crate) const STOPPED_MS: u64 = 5000;

/// What a diagnosis is about. Without any name: everything that waits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    /// This topic, or its partitions or segments.
    pub topic: Option<TopicName>,
    /// Subscriptions of this name, and their consumers.
    pub subscription: Option<String>,
    /// Producers of this name.
    pub producer: Option<String>,
    /// Consumers of this name.
    pub consumer: Option<String>,
    /// In the place of waits, a [`Cause::Kept`] for each large topic.
    #[serde(skip)]
    pub keepers: bool,
}

impl Filter {
    /// Whether it names a producer, a consumer or a subscription.
    pub fn is_below_topic(&self) -> bool {
        self.subscription.is_some() || self.producer.is_some() || self.consumer.is_some()
    }

    /// Whether it names nothing.
    pub fn is_empty(&self) -> bool {
        self.topic.is_none() && !self.is_below_topic()
    }
}

/// What a core needs in order to diagnose its topics.
#[derive(Debug, Clone, Default)]
pub struct Query {
    /// The subjects to diagnose.
    pub filter: Filter,
    /// The held connections of all cores.
    pub held: BTreeMap<SessionRef, HeldConnection>,
}

/// A connection that is held, or was a moment ago.
#[derive(Debug, Clone)]
pub struct HeldConnection {
    /// The client's address.
    pub peer: SocketAddr,
    /// The client's version string.
    pub client_version: String,
    /// The holds; never empty.
    pub waits: Vec<Wait>,
}

/// The held connections among a part of a core's connections.
#[derive(Debug, Default)]
pub struct HeldPage {
    /// The connections that are held.
    pub held: Vec<(SessionRef, HeldConnection)>,
    /// The slot at which the next page begins; `None`: this was the last one.
    pub next: Option<usize>,
}

/// The findings about a part of a core's topics.
#[derive(Debug, Default)]
pub struct FindingsPage {
    /// In the order of the topics' names.
    pub findings: Vec<Finding>,
    /// Where the next page begins; `None`: this was the last one.
    pub next: Option<PageStart>,
}

/// A subject and a reason for which it waits. A subject with several causes has a finding for each.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The subject that waits.
    pub subject: Subject,
    /// The reason.
    pub wait: Wait,
}

/// A producer, a consumer, a replicator, a subscription, a topic or a connection: the first that has a value.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// Name of the producer.
    pub producer: Option<String>,
    /// Name of the consumer.
    pub consumer: Option<String>,
    /// The cluster to which the replicator sends.
    pub replicator: Option<String>,
    /// Name of the subscription, or of the replicator's cursor.
    pub subscription: Option<String>,
    /// The topic.
    pub topic: Option<TopicName>,
    /// The topic has the base name of a scalable topic, and is shown as that.
    pub is_scalable: bool,
    /// The id of the segment that the topic is.
    pub segment: Option<u64>,
    /// The session, and the client's address.
    pub connection: Option<(SessionRef, String)>,
}

/// The name of a V5 client without the `-seg-ID` that it adds on each segment.
pub fn without_segment(name: &str, id: u64) -> &str {
    match name.rsplit_once("-seg-") {
        Some((own, rest)) if !own.is_empty() && rest.parse() == Ok(id) => own,
        _ => name,
    }
}

/// How serious a wait is, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// Nothing moves.
    Stopped,
    /// Traffic moves, but slower than it could.
    Slowed,
    /// Traffic waits for something that is part of normal operation.
    Waiting,
    /// Nothing holds it.
    Ok,
}

/// One reason to wait.
#[derive(Debug, Clone, PartialEq)]
pub struct Wait {
    /// The reason.
    pub cause: Cause,
    /// How serious it is.
    pub severity: Severity,
    /// Since when, milliseconds since the Unix epoch; 0: not known.
    pub since_ms: u64,
    /// The limit, if there is one and it is known.
    pub usage: Option<Usage>,
}

impl Wait {
    /// A wait without a limit.
    pub fn new(cause: Cause, severity: Severity, since_ms: u64) -> Self {
        Wait {
            cause,
            severity,
            since_ms,
            usage: None,
        }
    }

    pub(crate) fn none() -> Self {
        Wait::new(Cause::None, Severity::Ok, 0)
    }

    /// A wait whose severity depends on the age of the last progress, at `since_ms`.
    pub(crate) fn since(cause: Cause, since_ms: u64, now: Now) -> Self {
        let severity = match now.wall_ms.saturating_sub(since_ms) {
            ..STOPPED_MS => Severity::Slowed,
            _ => Severity::Stopped,
        };
        Wait::new(cause, severity, since_ms)
    }

    pub(crate) fn with(mut self, usage: Usage) -> Self {
        self.usage = Some(usage);
        self
    }
}

/// A limit, and how much of it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// What is in use. For a publish rate: the debt of its token bucket; for a dispatch rate: 0.
    pub value: u64,
    /// What is allowed. For a rate: in each period.
    pub limit: u64,
    /// What both count.
    pub unit: Unit,
}

impl Usage {
    pub(crate) fn messages(value: u64, limit: u64) -> Self {
        let unit = Unit::Messages;
        Usage { value, limit, unit }
    }

    /// A usage in bytes.
    pub fn bytes(value: u64, limit: u64) -> Self {
        let unit = Unit::Bytes;
        Usage { value, limit, unit }
    }

    /// The exhausted dimension of a rate limiter, given rate and balance of those that are limited.
    ///
    /// A busy limiter admits a little whenever tokens appear, so a bucket counts as exhausted until it is half full.
    pub(crate) fn of_rate(messages: Option<(u64, i64)>, bytes: Option<(u64, i64)>) -> Option<Self> {
        let dimensions = [(messages, Unit::Messages), (bytes, Unit::Bytes)];
        let levels = dimensions.into_iter().filter_map(|(bucket, unit)| {
            let (limit, balance) = bucket?;
            let value = balance.min(0).unsigned_abs();
            Some((balance as f64 / limit as f64, Usage { value, limit, unit }))
        });
        let (level, usage) = levels.min_by(|a, b| a.0.total_cmp(&b.0))?;
        (level <= 0.5).then_some(usage)
    }
}

/// What a limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Messages.
    Messages,
    /// Bytes.
    Bytes,
    /// Seconds.
    Seconds,
}

/// Where a limit of a topic is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// In the topic's policies.
    Topic,
    /// In those of its namespace.
    Namespace,
    /// In the broker's settings.
    Setting,
}

/// A reason to wait.
#[derive(Debug, Clone, PartialEq)]
pub enum Cause {
    /// There is none.
    None,
    /// Inbound frames retain too much memory.
    Memory,
    /// The connection has too many unanswered publishes.
    PendingRequests,
    /// The connection has more than its share of unanswered bytes while others publish.
    FairShare,
    /// All connections of the core together have too many unanswered bytes.
    PublishBuffer,
    /// The log buffer of a shard is full.
    LogBuffer,
    /// A publish has waited long for the log.
    SlowDisk,
    /// The log cannot be written; the text says why.
    LogFailed(&'static str),
    /// The publish rate of a topic, and where it is set, if the topic is known.
    TopicRate(Option<Origin>),
    /// The publish rate of a resource group, and its name, if it is known.
    GroupRate(Option<String>),
    /// The publish rate of the broker.
    BrokerRate,
    /// A limit of another topic holds the connection; that topic, if it is known.
    SharedConnection(Option<TopicName>),
    /// The client does not read its connection.
    OutboundFull,
    /// The client did not read its connection until a moment ago (PIP-434).
    OutboundCooldown,
    /// The producer waits for exclusive access; the name of a connected producer.
    ExclusiveAccess(Option<String>),
    /// The backlog of this subscription has reached a quota that refuses producers.
    BacklogQuota(String),
    /// The topic is terminated.
    Terminated,
    /// Jobs are lost, are stuck, or reach the wrong consumer.
    Job(JobCause),
    /// The topic takes no more messages, and sends its producers to another cluster when its replicators have caught up.
    Migrating,
    /// The subscription has no consumer for so many entries.
    NoConsumer(u64),
    /// A dispatch rate, and its period in seconds.
    DispatchRate(RateLevel, u32),
    /// The consumer has no permits; its balance.
    NoPermits(i64),
    /// The consumer has not read what was sent to it.
    DeliveryWindow,
    /// Other connections hold the memory for deliveries of its size.
    OutputPool,
    /// The consumer holds too many unacknowledged messages.
    ConsumerUnacked,
    /// The subscription has too many unacknowledged messages.
    SubscriptionUnacked,
    /// All subscriptions of the core together have too many unacknowledged messages.
    BrokerUnacked,
    /// Memory is full, and the subscription holds so many bytes for its unacknowledged messages.
    SubscriptionMemory(u64),
    /// So many entries were delivered and are not acknowledged; there is nothing else to deliver.
    AwaitingAcks(u64),
    /// Keys have a new owner, and this consumer still holds messages with them (PIP-379).
    KeysDraining(String),
    /// Keys fall into hash ranges that no consumer has.
    KeysUnassigned,
    /// Entries wait for their delivery time.
    Delayed {
        /// The number of entries.
        entries: u64,
        /// When the first is due, milliseconds since the Unix epoch.
        until_ms: u64,
    },
    /// Another consumer of the Failover subscription is the active one.
    Standby,
    /// The consumer has just become the active one.
    FailoverDelay,
    /// The cursor is being moved.
    Seeking,
    /// The next entry is being read from the disk or the bucket.
    Reading,
    /// An entry is delivered again and again.
    Redelivered {
        /// The entry.
        position: Position,
        /// Its redelivery count.
        times: u32,
        /// When it was published, milliseconds since the Unix epoch; 0: not known.
        published_ms: u64,
    },
    /// A client was refused or closed a short while ago, and its role still lacks the permission.
    Unauthorized {
        /// The client that was refused last.
        peer: SocketAddr,
        /// How often the role was refused this.
        times: u64,
        /// The error text that the client received.
        reason: String,
    },
    /// Consumers get nothing from the first entry of an open transaction on.
    OpenTransaction(Holder),
    /// An open transaction has acknowledged the first entry of the backlog.
    TransactionAcks(Holder),
    /// This entry is damaged.
    Unreadable(Position),
    /// The start could not read the log of this shard.
    DamagedShard(u32),
    /// The bucket, of which only the HTTP server knows.
    Bucket(BucketCause),
    /// What only a replicator waits for.
    Replicator(ReplicatorCause),
    /// What only a scalable topic waits for.
    Scalable(ScalableCause),
    /// The topic stores about so many bytes, and this keeps most of them.
    Kept(Keeper, u64),
}

/// What keeps entries from being deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Keeper {
    /// The backlog of a durable subscription. An idle topic does not know its name.
    Subscription(Option<String>),
    /// The backlog of this subscription, which has delayed messages.
    Delayed(String),
    /// The backlog for another cluster. An idle topic does not know its name.
    Replicator(Option<String>),
    /// The reader with this subscription.
    Reader(String),
    /// An open transaction.
    Transaction(Holder),
    /// The entries are not compacted yet.
    Compaction,
    /// The compacted view.
    View,
    /// The retention policy.
    Retention,
    /// The grace period after an upgrade.
    Grace,
    /// The wait of a topic without subscriptions for its first one.
    FirstSubscriber,
    /// The last ledger of a terminated topic or a sealed segment.
    Termination,
    /// Nothing needs the entries, but their ledger is open or has others that are needed.
    Ledger,
}

/// Why a scalable topic or one of its segments waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScalableCause {
    /// The stream consumers get this segment when they have drained an earlier one.
    AwaitingParent {
        /// The id of the sealed segment that they read now.
        ancestor: u64,
        /// The entries that wait here.
        backlog: u64,
    },
    /// The segment is terminated, and the layout still calls it active.
    Sealing,
    /// The layout is at or near its limit of segments.
    Crowded {
        /// How many it has.
        segments: usize,
        /// The id of the sealed segment that must go first.
        oldest: u64,
        /// The subscription with the largest backlog there, and its entries.
        holder: Option<(String, u64)>,
    },
    /// The last check of the controller has failed with this error.
    Unscaled(String),
}

/// Why a replicator does not keep up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicatorCause {
    /// An attempt to send has failed.
    Failed {
        /// The step that has failed.
        step: WaitCause,
        /// The error, which may be in the target's words.
        text: String,
        /// The entry that does not pass, if the cause lies in one.
        entry: Option<Position>,
    },
    /// It is at its dispatch rate, whose period has so many seconds.
    Rate(u32),
    /// Nothing has failed, but the first of so many unconfirmed entries is old.
    Behind(u64),
    /// The target has lost entries that it had confirmed. The source has so many of them, from this one on.
    Gap(Position, u64),
    /// The target may have lost its own messages. A replicated subscription has so many entries from before that.
    Unreturned(u64),
    /// It has a backlog, and its topic is idle.
    Unloaded,
}

/// What happens to the jobs of a queue.
#[derive(Debug, Copy, Clone, PartialEq, Eq)]
pub enum JobCause {
    /// This entry was the oldest of so many consumers in a row whose connections were lost.
    LostDeliveries(Position, u32),
    /// Delayed messages were discarded for an age that they had reached by waiting.
    ExpiredEarly,
    /// A subscription or a consumer has a selector without effect.
    SelectorIgnored,
    /// So many entries were delivered because selectors could not be applied to them.
    Unfiltered(u64),
    /// So many entries wait for a consumer that selects them.
    Unselected(u64),
    /// A consumer gets nothing more while it holds a job of a lost one.
    Trial,
    /// This entry is larger than `maxMessageSize` is now.
    Oversized(Position),
    /// The topic has discarded so many messages. Nothing waits for that.
    Discarded(crate::discards::Discard, u64),
    /// Deduplication has dropped so many messages that their producer's client has not resent.
    RepeatedIds(u64),
}

/// An open transaction that others wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Its id.
    pub txn: TxnId,
    /// The role that has opened it; empty without authentication.
    pub role: String,
    /// When it times out, milliseconds since the Unix epoch.
    pub deadline_ms: u64,
    /// The first entry that it holds.
    pub position: Position,
}

/// What is wrong with the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BucketCause {
    /// The disk is nearly full, and files are leaving it.
    Offloading,
    /// In a cluster: the journal is written more slowly than messages come.
    JournalBehind,
    /// The last round of the backup has failed with this error.
    BackupFails(String),
    /// The backup is not tried again, for this reason.
    BackupEnded(String),
    /// A round takes long, and has so many bytes to upload.
    BackupBehind(u64),
    /// A read of an offloaded file has failed with this error.
    ReadFails(String),
    /// Deleting old backups has failed with this error.
    SweepFails(String),
    /// Objects are lost, and there is no copy. The text names one, and the command that helps.
    ObjectsLost(String),
}
