//! Administration: the requests that HTTP handlers send to a core (an event loop thread), and their
//! responses.
//!
//! A request arrives in the core's mailbox like any other message, so it is ordered with other
//! events. Its response is queued for the runtime to deliver. A change is answered once it is
//! committed to the log.

mod answer;
pub mod calls;
mod compaction;
mod definition;
pub mod diagnosis;
mod metrics;
mod policies;
pub mod replication;
mod scheduled;
mod segment;
pub mod transactions;
mod unreadable;
pub mod web_login;
mod wire;

pub use self::answer::{
    AdminResponse, BacklogAnalysisResult, ClientConnectionInfo, ConsumerStats, CursorStats,
    InternalStats, LedgerStats, MessageFilterCounts, OffloadStatus, ProducerStats, ReplicatorStats,
    ShardTopicList, SubscriptionStats, TopicStats,
};
pub use self::compaction::{CompactionStats, CompactionStatus};
pub use self::definition::{LookupAwaitingTopicCreation, TopicCreationSpec};
pub use self::metrics::{
    MetricValues, PerCoreTrafficTotals, ProducerConsumerMetrics, SubscriptionMetrics, TopicMetrics,
    TopicMetricsPage, TopicPageToken, TrafficTotals,
};
pub use self::policies::{
    BacklogQuotaKind, BacklogQuotaStats, DispatchRateScope, DispatchThrottleStats,
    ExceededDispatchRate, QuotaExceeded, RemoteResourceGroupUsage, ResourceGroupUsage,
};
pub use self::scheduled::{DelayedEntrySummary, UpcomingDelayedEntry};
pub use self::segment::{ParentTopicSegmentState, ScalableTopicSegmentUsage};
pub use self::unreadable::{UnreadableEntryScanRequest, UnreadableEntryScanResult};

pub use crate::base::meter::EntryWriteStats;

use serde::{Deserialize, Serialize};
use std::sync::Arc;

use super::layout::ConsumerGroupName;
use crate::base::client::{ClientSessionRef, CoreId};

use super::name::TopicName;
use vela_log::Position;

/// The handle for responding to an admin request. Dropping the handle signals that no response will
/// follow.
pub struct AdminResponder(pub(crate) AdminRequester);

pub(crate) enum AdminRequester {
    Outside(Box<ExternalAdminCaller>),
    Engine(Box<InternalAdminCaller>),
}

pub(crate) struct ExternalAdminCaller {
    done: Box<dyn FnOnce(AdminResponse) + Send>,
    /// If the request is one step of a multi-step admin operation ([`AdminRequest::Fenced`]), the
    /// metadata key of that operation's record (intent). The key stays with the request while it is
    /// queued.
    intent: Option<String>,
}

/// An internal sender of a request to a topic. The sender receives the response as an engine
/// message.
#[derive(Debug)]
pub enum InternalAdminCaller {
    /// A client lookup that auto-creates its topic.
    Lookup(LookupAwaitingTopicCreation),
    /// A session that sent a transaction request, with the session's id for that request.
    #[allow(missing_docs)]
    Session {
        session: ClientSessionRef,
        call: u64,
    },
    /// A consumer group on `core` that asked a segment whether its consumer acknowledges.
    #[allow(missing_docs)]
    Group {
        core: CoreId,
        group: Arc<ConsumerGroupName>,
        /// Whether this is one of the sealed segments that the group may be stuck on.
        is_sealed: bool,
    },
    /// A transaction coordinator that sent a transaction's outcome to the topic `participant`, or,
    /// if that is `None`, a topic that queried the outcome.
    #[allow(missing_docs)]
    Topic {
        topic: TopicName,
        txn: transactions::TxnId,
        participant: Option<String>,
    },
}

impl AdminResponder {
    /// Creates a responder that calls `done` with the response. `done` runs on the core's thread
    /// and must not block.
    pub fn new(done: impl FnOnce(AdminResponse) + Send + 'static) -> Self {
        let (done, intent) = (Box::new(done), None);
        Self(AdminRequester::Outside(Box::new(ExternalAdminCaller {
            done,
            intent,
        })))
    }

    /// Delivers the response to the caller. Only the runtime calls this; the engine merely queues
    /// responses for the runtime.
    pub fn answer(self, answer: AdminResponse) {
        match self.0 {
            AdminRequester::Outside(caller) => (caller.done)(answer),
            AdminRequester::Engine(caller) => {
                vela_base::broken!("the answer for {caller:?} has left the engine")
            }
        }
    }

    /// Makes the request conditional on the existence of `intent`, the metadata key of a multi-step
    /// admin operation.
    pub(crate) fn fenced(mut self, intent: String) -> Self {
        match &mut self.0 {
            AdminRequester::Outside(caller) => caller.intent = Some(intent),
            AdminRequester::Engine(caller) => vela_base::broken!("{caller:?} has no intents"),
        }
        self
    }

    pub(crate) fn intent(&self) -> Option<&str> {
        match &self.0 {
            AdminRequester::Outside(caller) => caller.intent.as_deref(),
            AdminRequester::Engine(_) => None,
        }
    }

    pub(crate) fn is_engine(&self) -> bool {
        matches!(self.0, AdminRequester::Engine(_))
    }
}

impl std::fmt::Debug for AdminResponder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Asker")
    }
}

/// An admin request to one core (an event loop thread, which owns a subset of the shards).
#[derive(Debug)]
pub enum AdminRequest {
    /// Lists this core's topics of a namespace (`tenant/namespace`). Answered by [`AdminResponse::Names`].
    Topics {
        /// The namespace whose topics are listed.
        namespace: String,
    },
    /// Lists the given shards that this core currently owns, each with a bounded number of topic
    /// names. Answered by [`AdminResponse::Inventory`].
    InventoryPage {
        /// The numbers of the shards to list.
        shards: Vec<u32>,
        /// The range of topic names that each shard lists.
        range: TopicNameRange,
    },
    /// One page of the metrics of this core's topics. Answered by [`AdminResponse::Metrics`], which names the next page.
    Metrics {
        /// The start of the page; `None` begins with the first topic.
        from: Option<TopicPageToken>,
        /// Whether to include the metrics of individual producers and consumers.
        clients: bool,
        /// Approximate number of topics, subscriptions and clients to visit for this page of
        /// metrics. The engine also applies its own limit.
        things: usize,
    },
    /// Requests one page of this core's throttled connections. Answered by [`AdminResponse::Held`], which
    /// names the next page.
    Held {
        /// The index in the core's session table at which the page begins.
        from: usize,
        /// Also lists the sessions of this role.
        role: Option<String>,
    },
    /// One page of the diagnosis of this core's topics. Answered by [`AdminResponse::Findings`], which names the next page.
    Diagnose {
        /// The clients and topics to diagnose, and the throttled connections of all cores.
        query: Arc<diagnosis::DiagnosisQuery>,
        /// The start of the page; `None` begins with the first topic.
        from: Option<TopicPageToken>,
    },
    /// Requests the address and client version of these sessions. Answered by [`AdminResponse::Sessions`],
    /// in the same order.
    Sessions(Vec<ClientSessionRef>),
    /// Requests the sizes of the largest consumer groups of a scalable topic that this core
    /// coordinates. Answered by [`AdminResponse::GroupSizes`].
    GroupSizes(TopicName),
    /// Checks that all shards of this core can list their topics. Answered by [`AdminResponse::Done`], or
    /// by [`AdminResponse::Failed`] if a shard is damaged.
    CheckShards,
    /// Begins a check of backlog quotas now. Answered by [`AdminResponse::Done`], at once.
    CheckQuotas,
    /// Requests this core's usage of the resource group rate limits. Answered by
    /// [`AdminResponse::GroupUsage`].
    GroupUsage,
    /// Charges the usage of other brokers to this broker's resource group rate limiters. Answered
    /// by [`AdminResponse::Done`].
    ChargeGroups(Vec<RemoteResourceGroupUsage>),
    /// Moves a shard to another core. Answered by [`AdminResponse::Done`] once the shard has begun
    /// to drain (finish its pending writes), or by [`AdminResponse::Conflict`].
    MoveShard {
        /// The number of the shard to move.
        shard: u32,
        /// The destination core.
        to: crate::base::client::CoreId,
    },
    /// Long-polls for the core's pending calls to other brokers. Answered by [`AdminResponse::Calls`] when
    /// there are any.
    NextCalls,
    /// Reports the result of a call to other brokers. Answered by [`AdminResponse::Done`].
    CallDone {
        /// The call's correlation id.
        id: u64,
        /// The call's result.
        outcome: calls::PeerBrokerQueryResult,
    },
    /// Counts the persistent topics of the given namespaces across all cores of this broker.
    /// Answered by [`AdminResponse::Tallies`].
    Tallies {
        /// The namespaces whose topics are counted.
        namespaces: Vec<String>,
    },
    /// Long-polls for this core's replicators that have entries to send but are not being read.
    /// Answered by [`AdminResponse::Wanted`] when there are any, or when the next such request arrives.
    NextWanted,
    /// Reports a replicator's state from the replication sender, which sends entries to other
    /// clusters. Answered by [`AdminResponse::Done`], even if the topic is unloaded or missing.
    ReplicatorState(replication::ReplicatorStatusReport),
    /// Creates topics. Answered by [`AdminResponse::Created`]. A name that is taken by another kind of
    /// topic counts as existing. If the metadata has no capacity for one of the topics, none is
    /// created and the response is [`AdminResponse::Crowded`].
    Create {
        /// The topics' names. All belong to the same shard of this core.
        names: Vec<TopicName>,
        /// The properties to set on each topic.
        properties: Vec<(String, String)>,
    },
    /// A request for one topic that this core owns.
    Topic {
        /// The name of the target topic.
        name: TopicName,
        /// The operation to perform on the topic.
        request: TopicRequest,
    },
    /// One step of a multi-step admin operation. The shard executes the step only while the
    /// operation's record exists in the local copy of the metadata, and answers
    /// [`AdminResponse::NotOwner`] otherwise.
    Fenced {
        /// The metadata key of the multi-step admin operation's record. See
        /// [`intent_id`](crate::metadata::intent_id).
        intent: String,
        /// The step to execute: an [`AdminRequest::Topic`] or an [`AdminRequest::Create`].
        request: Box<AdminRequest>,
    },
}

/// A range within a shard's sorted topic names. The default range is empty.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TopicNameRange {
    /// The prefix that all names in the range have.
    pub prefix: String,
    /// The exclusive lower bound of the range.
    pub after: String,
    /// The size limit: the range ends with the name at which the total [cost](Self::cost) reaches
    /// this many bytes.
    pub bytes: usize,
}

impl TopicNameRange {
    /// Returns the approximate size of a name in a listing, in bytes. All brokers must compute the
    /// same size, because they use it to decide whether more names may follow.
    pub fn cost(name: &str) -> usize {
        name.len() + 64
    }
}

/// A request to read or change a topic. A missing topic is [`AdminResponse::NoTopic`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TopicRequest {
    /// Whether the topic exists, and its connected clients: [`AdminResponse::Clients`].
    Clients,
    /// Creates a partitioned or scalable topic under an unused name. The caller must check that the
    /// broker has memory for the topic.
    ///
    /// Answered by [`AdminResponse::Exists`] if any kind of topic has the name,
    /// [`AdminResponse::NoTopic`] if the namespace is missing, and [`AdminResponse::TooLarge`] if
    /// the metadata store rejects the write permanently. After [`AdminResponse::Failed`] the topic
    /// may still be created.
    Define(TopicCreationSpec),
    /// Deletes the topic. Refused with [`AdminResponse::Clients`] while clients are connected, unless `force` closes them.
    Delete {
        /// Close producers and consumers.
        force: bool,
    },
    /// Requests the topic's statistics. Answered by [`AdminResponse::Stats`].
    Stats {
        /// Include the publish time of each backlog's oldest entry, which may have to be read from disk.
        oldest: bool,
    },
    /// Requests the topic's internal statistics. Answered by [`AdminResponse::Internal`].
    InternalStats,
    /// Requests the id of the topic's last message. Answered by [`AdminResponse::Id`].
    LastMessageId,
    /// Closes producers and consumers, which reconnect, and resets the counters.
    Unload,
    /// Terminates the topic. Answered with its last message, also when repeated: [`AdminResponse::Id`].
    Terminate,
    /// Starts a compaction. Answered by [`AdminResponse::Conflict`] if a compaction is already running.
    Compact,
    /// Requests the status of the last compaction. Answered by [`AdminResponse::Compaction`].
    CompactionStatus,
    /// Offloads the closed ledgers that precede this position's ledger. Answered by
    /// [`AdminResponse::Conflict`] if an offload is already running.
    Offload(Position),
    /// Requests the status of the last offload. Answered by [`AdminResponse::Offload`].
    OffloadStatus,
    /// Moves every subscription to the end, and removes the stored entries.
    Truncate,
    /// Closes the ledgers that are due for rollover, and removes those that are due for deletion,
    /// without waiting for the periodic check.
    Trim,
    /// Deletes the oldest ledgers that only wait for a first subscription or a reader, up to about
    /// this many bytes. Answered by [`AdminResponse::Size`], with the bytes that were given up.
    Evict(u64),
    /// Requests the topic's properties. Answered by [`AdminResponse::Properties`].
    Properties,
    /// Sets properties; `None` removes one.
    SetProperties(Vec<(String, Option<String>)>),
    /// Names of all subscriptions: [`AdminResponse::Names`].
    Subscriptions,
    /// The first message published at this time or later, milliseconds since the Unix epoch: [`AdminResponse::Id`].
    MessageIdByTime(u64),
    /// The n-th entry, from 1, counted from the first or from the last: [`AdminResponse::Entry`].
    Examine {
        /// Whether to count from the first entry instead of the last.
        earliest: bool,
        /// The 1-based index of the entry.
        number: u64,
    },
    /// One entry by its id: [`AdminResponse::Entry`].
    Entry(Position),
    /// Up to this many consecutive entries of one ledger, from this id on:
    /// [`AdminResponse::Entries`]. The answer ends before an entry that is not at hand.
    Entries(Position, u16),
    /// Requests the total size of the entries after this position. Answered by
    /// [`AdminResponse::Size`].
    BacklogSize(Position),
    /// Every subscription acknowledges everything.
    ClearBacklog,
    /// Expires messages published before this time on every subscription.
    ExpireAll {
        /// Milliseconds since the Unix epoch.
        before_ms: u64,
    },
    /// Finds damaged or missing entries, and optionally marks them as lost. Answered by
    /// [`AdminResponse::Unreadable`].
    Unreadable(UnreadableEntryScanRequest),
    /// Requests the data that decides whether a scalable topic's segment is split, merged or
    /// deleted: [`AdminResponse::Usage`]. Loads an unloaded segment only if necessary.
    Usage,
    /// Requests the state that a segment of a scalable topic passes on to its child segments,
    /// listing producers from this offset. Answered by [`AdminResponse::Heritage`].
    Heritage(u32),
    /// Applies the state of a scalable topic's parent segment to a child segment that has not had a
    /// client yet.
    Inherit(Box<ParentTopicSegmentState>),
    /// Makes the topic's replicators connect to their target clusters, and announces its replicated
    /// subscriptions again.
    CompareTargets,
    /// Appends a part of a package's file (Pulsar's package management) as an entry, unless the
    /// topic has that part already.
    StorePart {
        /// The 0-based index of the part of the package file, which becomes the entry's sequence
        /// id.
        number: u64,
        /// The bytes of this part of the package file.
        #[serde(with = "wire::bytes")]
        data: bytes::Bytes,
    },
    /// A transaction request.
    Transaction(transactions::TransactionRequest),
    /// A request for one of the topic's subscriptions.
    Subscription {
        /// The subscription's name.
        name: String,
        /// The operation to perform on the subscription.
        request: SubscriptionRequest,
    },
    /// Tests whether the topic's state permits a request, without carrying it out. Answered by
    /// [`AdminResponse::Done`], or by the request's refusal. A broker of an earlier version cannot
    /// parse this variant, whereas it would ignore a flag and make the change.
    Check(Box<TopicRequest>),
}

impl From<transactions::TransactionRequest> for TopicRequest {
    fn from(request: transactions::TransactionRequest) -> Self {
        Self::Transaction(request)
    }
}

impl TopicRequest {
    /// Returns the request that a [`Self::Check`] is about, and any other request itself.
    pub(crate) fn subject(&self) -> &Self {
        match self {
            Self::Check(request) => request.subject(),
            other => other,
        }
    }

    /// Returns whether the request is idempotent, so it can safely be retried when its response is
    /// lost.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Clients
            | Self::Check(_)
            | Self::Stats { .. }
            | Self::InternalStats
            | Self::Usage
            | Self::LastMessageId
            | Self::CompactionStatus
            | Self::OffloadStatus
            | Self::Properties
            | Self::Subscriptions
            | Self::MessageIdByTime(_)
            | Self::Examine { .. }
            | Self::Entry(_)
            | Self::Entries(..)
            | Self::BacklogSize(_) => true,
            Self::Define(_)
            | Self::Delete { .. }
            | Self::Unload
            | Self::Terminate
            | Self::Compact
            | Self::Offload(_)
            | Self::Truncate
            | Self::Trim
            | Self::Evict(_)
            | Self::SetProperties(_)
            | Self::ClearBacklog
            | Self::ExpireAll { .. } => false,
            // These requests may write, but repeating them has no further effect.
            Self::Transaction(_)
            | Self::Unreadable(_)
            | Self::Heritage(_)
            | Self::Inherit(_)
            | Self::StorePart { .. }
            | Self::CompareTargets => true,
            Self::Subscription { request, .. } => request.only_reads(),
        }
    }
}

/// The message to which a subscription's cursor is moved.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorResetTarget {
    /// The next entry to deliver, which may be [`Position::EARLIEST`] or [`Position::LATEST`].
    pub position: Position,
    /// The batch index of the next message to deliver; a negative index means the entry's first
    /// message.
    pub batch_index: i32,
    /// Whether the target message itself is excluded from delivery.
    pub excluded: bool,
}

/// A message that is to be skipped.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageIdToSkip {
    /// The message's entry; for a chunked message, the entry of the last chunk.
    pub position: Position,
    /// The message's batch index; `None` skips the whole entry.
    pub batch_index: Option<u32>,
    /// The entry of the first chunk, for a chunked message.
    pub first_chunk: Option<Position>,
}

/// A request to read or change a subscription. A missing one is [`AdminResponse::NoSubscription`].
///
/// Consumers that are connected when the cursor moves are closed, and reconnect.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SubscriptionRequest {
    /// Creates the subscription: [`AdminResponse::Exists`] if it exists.
    Create {
        /// The initial position.
        at: CursorResetTarget,
        /// The subscription's properties.
        properties: Vec<(String, String)>,
        /// A missing topic may be created.
        create_topic: bool,
    },
    /// Deletes the subscription. Refused with [`AdminResponse::Clients`] while consumers are connected, unless `force` closes
    /// them.
    Delete {
        /// Whether to disconnect the subscription's consumers instead of failing.
        force: bool,
    },
    /// Acknowledges the next `n` unacknowledged entries.
    Skip(u64),
    /// Acknowledges the subscription's whole backlog.
    SkipAll,
    /// Acknowledges single messages, and leaves consumers connected. [`AdminResponse::Conflict`] if one does not exist.
    SkipIds(Vec<MessageIdToSkip>),
    /// Resets the cursor to the first message published at or after this time, in milliseconds
    /// since the Unix epoch.
    ResetToTime(u64),
    /// Resets the cursor backward or forward to a message.
    ResetTo(CursorResetTarget),
    /// Acknowledges the messages published before this time, in milliseconds since the Unix epoch.
    /// Succeeds also if there are none.
    ExpireBefore(u64),
    /// Acknowledges everything up to a message, that one included if it is not `excluded`.
    ExpireTo(CursorResetTarget),
    /// The n-th unacknowledged entry, from 1: [`AdminResponse::Entry`].
    Peek(u64),
    /// Analyzes the subscription's backlog, starting at this entry. Answered by
    /// [`AdminResponse::Backlog`].
    Analyze(Position),
    /// Counts the delayed entries that are not due yet. Answered by [`AdminResponse::Scheduled`].
    Scheduled {
        /// Histogram bounds for the delivery times: at most 100, ascending, in milliseconds since
        /// the Unix epoch.
        bounds_ms: Vec<u64>,
        /// How many of the earliest entries are listed, at most 100.
        next: u32,
    },
    /// Enables or disables replication of the subscription to other clusters.
    SetReplicated(bool),
    /// Asks whether the subscription is replicated. Answered by [`AdminResponse::Replicated`].
    IsReplicated,
    /// Replaces the subscription's properties.
    SetProperties(Vec<(String, String)>),
    /// Requests the subscription's properties. Answered by [`AdminResponse::Properties`].
    Properties,
}

impl SubscriptionRequest {
    fn only_reads(&self) -> bool {
        match self {
            Self::Peek(_)
            | Self::Analyze(_)
            | Self::Scheduled { .. }
            | Self::IsReplicated
            | Self::Properties => true,
            Self::Create { .. }
            | Self::Delete { .. }
            | Self::Skip(_)
            | Self::SkipAll
            | Self::SkipIds(_)
            | Self::ResetToTime(_)
            | Self::ResetTo(_)
            | Self::ExpireBefore(_)
            | Self::ExpireTo(_)
            | Self::SetReplicated(_)
            | Self::SetProperties(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replication_of_a_subscription_is_read_again_but_not_set_again() {
        let about = |request| TopicRequest::Subscription {
            name: "s".into(),
            request,
        };
        assert!(about(SubscriptionRequest::IsReplicated).only_reads());
        assert!(!about(SubscriptionRequest::SetReplicated(true)).only_reads());
    }
}
