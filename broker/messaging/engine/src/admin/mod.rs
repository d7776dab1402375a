//! Administration: the requests of HTTP handlers to a core, and their responses.
//!
//! A request arrives by mailbox like any other message, so it is ordered with other events, and its response is handed
//! to the runtime as an effect. A change is answered once it is committed.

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
    Answer, BacklogAnalysis, ConsumerStats, CursorStats, FilterCounts, InternalStats, LedgerStats,
    OffloadStatus, ProducerStats, ReplicatorStats, SessionInfo, ShardInventory, SubscriptionStats,
    TopicStats,
};
pub use self::compaction::{CompactionStats, CompactionStatus};
pub use self::definition::{DefiningLookup, Definition};
pub use self::metrics::{
    ClientMetrics, CoreTotals, MetricValues, Page, PageStart, SubscriptionMetrics, TopicMetrics,
    Totals,
};
pub use self::policies::{
    GroupCharge, GroupUsage, QuotaExceeded, QuotaKind, QuotaStats, RateLevel, ThrottleStats,
    Throttled,
};
pub use self::scheduled::{Scheduled, ScheduledEntry};
pub use self::segment::{Heritage, SegmentUsage};
pub use self::unreadable::{Unreadable, UnreadableSearch};

pub use super::meter::Writes;

use serde::{Deserialize, Serialize};
use std::sync::Arc;

use super::client::SessionRef;
use super::name::TopicName;
use vela_log::Position;

/// The requester that waits for a response. Dropping this without one signals that there will be none.
pub struct Responder(pub(crate) Requester);

pub(crate) enum Requester {
    Outside(Box<OutsideCaller>),
    Engine(Box<Caller>),
}

pub(crate) struct OutsideCaller {
    done: Box<dyn FnOnce(Answer) + Send>,
    /// The key of [`Request::Fenced`]. It stays with the request wherever that waits.
    intent: Option<String>,
}

/// A part of the engine that has sent a request to a topic. It gets the answer as a message.
#[derive(Debug)]
pub enum Caller {
    /// A lookup that creates its topic.
    Lookup(DefiningLookup),
    /// A session, and its number of the request about a transaction.
    #[allow(missing_docs)]
    Session { session: SessionRef, call: u64 },
    /// A coordinator that has told a `participant` the outcome, or else a topic that has asked for the outcome.
    #[allow(missing_docs)]
    Topic {
        topic: TopicName,
        txn: transactions::TxnId,
        participant: Option<String>,
    },
}

impl Responder {
    /// `done` is called with the answer, on the core's thread, and must not block.
    pub fn new(done: impl FnOnce(Answer) + Send + 'static) -> Self {
        let (done, intent) = (Box::new(done), None);
        Self(Requester::Outside(Box::new(OutsideCaller { done, intent })))
    }

    /// Gives the answer. Only for the runtime: the engine leaves answers as effects.
    pub fn answer(self, answer: Answer) {
        match self.0 {
            Requester::Outside(caller) => (caller.done)(answer),
            Requester::Engine(caller) => {
                vela_base::broken!("the answer for {caller:?} has left the engine")
            }
        }
    }

    /// Makes its request depend on the key of an intent.
    pub(crate) fn fenced(mut self, intent: String) -> Self {
        match &mut self.0 {
            Requester::Outside(caller) => caller.intent = Some(intent),
            Requester::Engine(caller) => vela_base::broken!("{caller:?} has no intents"),
        }
        self
    }

    pub(crate) fn intent(&self) -> Option<&str> {
        match &self.0 {
            Requester::Outside(caller) => caller.intent.as_deref(),
            Requester::Engine(_) => None,
        }
    }

    pub(crate) fn is_engine(&self) -> bool {
        matches!(self.0, Requester::Engine(_))
    }
}

impl std::fmt::Debug for Responder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Asker")
    }
}

/// A request to one core.
#[derive(Debug)]
pub enum Request {
    /// The topics of a namespace (`tenant/namespace`) that live here. Answered by [`Answer::Names`].
    Topics {
        /// The namespace.
        namespace: String,
    },
    /// Those of some shards that this core has now. Answered by [`Answer::Inventory`].
    Inventory {
        /// The shards.
        shards: Vec<u32>,
        /// The namespace whose topics are listed, if any.
        namespace: Option<String>,
    },
    /// The same with a bounded number of names.
    InventoryPage {
        /// The shards.
        shards: Vec<u32>,
        /// The names that each of them lists.
        range: NameRange,
    },
    /// One page of the metrics of this core's topics. Answered by [`Answer::Metrics`], which names the next page.
    Metrics {
        /// Where to begin; `None`: with the first topic.
        from: Option<PageStart>,
        /// Producers and consumers one by one, too.
        clients: bool,
        /// About how many topics, subscriptions and clients to visit. The core has its own bound too.
        things: usize,
    },
    /// One page of this core's held connections. Answered by [`Answer::Held`], which names the next page.
    Held {
        /// The slot to begin with.
        from: usize,
    },
    /// One page of the diagnosis of this core's topics. Answered by [`Answer::Findings`], which names the next page.
    Diagnose {
        /// The subjects to diagnose.
        query: Arc<diagnosis::Query>,
        /// Where to begin; `None`: with the first topic.
        from: Option<PageStart>,
    },
    /// The peers of these sessions of this core. Answered by [`Answer::Sessions`], in order.
    Sessions(Vec<SessionRef>),
    /// The largest groups of a topic, of which this core is the coordinator. Answered by [`Answer::GroupSizes`].
    GroupSizes(TopicName),
    /// Whether all shards of this core know their topics. Answered by [`Answer::Done`], or by [`Answer::Failed`] if one
    /// is damaged.
    CheckShards,
    /// Begins a check of backlog quotas now. Answered by [`Answer::Done`], at once.
    CheckQuotas,
    /// What this core has used of the rates of resource groups. Answered by [`Answer::GroupUsage`].
    GroupUsage,
    /// Charges this broker with what other brokers have used of them. Answered by [`Answer::Done`].
    ChargeGroups(Vec<GroupCharge>),
    /// Moves a shard to another core. Answered by [`Answer::Done`] when it has begun to drain, or by [`Answer::Conflict`].
    MoveShard {
        /// The shard.
        shard: u32,
        /// Its next owner.
        to: super::client::CoreId,
    },
    /// The core's next calls to other brokers. Answered by [`Answer::Calls`] when there are any.
    NextCalls,
    /// The outcome of such a call. Answered by [`Answer::Done`].
    CallDone {
        /// The call's number.
        id: u64,
        /// Its outcome.
        outcome: calls::Outcome,
    },
    /// The persistent topics that all cores of this broker have of some namespaces. Answered by [`Answer::Tallies`].
    Tallies {
        /// The namespaces.
        namespaces: Vec<String>,
    },
    /// The replicators of this core that have work and no reader. Answered by [`Answer::Wanted`] when there are any, or
    /// when the next such request comes.
    NextWanted,
    /// The pump's report on a replicator. Answered by [`Answer::Done`], also if the topic is idle or missing.
    ReplicatorState(replication::Report),
    /// Creates topics. Answered by [`Answer::Created`]. A name of another kind counts as existing.
    /// If the metadata has no place for one, none is created: [`Answer::Crowded`].
    Create {
        /// The topics' names. All belong to the same shard of this core.
        names: Vec<TopicName>,
        /// Properties of each.
        properties: Vec<(String, String)>,
    },
    /// About one topic that lives here.
    Topic {
        /// The topic.
        name: TopicName,
        /// The request.
        request: TopicRequest,
    },
    /// A step of an admin call. Its shard carries it out only while the metadata of its core has
    /// the call's intent, and answers [`Answer::NotOwner`] otherwise.
    Fenced {
        /// See [`intent_id`](crate::metadata::intent_id).
        intent: String,
        /// A [`Request::Topic`] or a [`Request::Create`].
        request: Box<Request>,
    },
}

/// A part of the sorted names of a shard's topics. The default has none.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NameRange {
    /// What the names begin with.
    pub prefix: String,
    /// The names follow this one.
    pub after: String,
    /// The range ends with the name whose [cost](Self::cost) makes the sum reach this.
    pub bytes: usize,
}

impl NameRange {
    /// About what a name takes in a list, in bytes. Brokers must agree on it: they tell by it whether more may follow.
    pub fn cost(name: &str) -> usize {
        name.len() + 64
    }
}

/// A request to read or change a topic. A missing topic is [`Answer::NoTopic`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TopicRequest {
    /// Whether the topic exists, and its connected clients: [`Answer::Clients`].
    Clients,
    /// Makes a free name that of a partitioned or scalable topic. The caller admits the memory.
    ///
    /// [`Answer::Exists`] if the name has any kind, [`Answer::NoTopic`] without the namespace, and
    /// [`Answer::TooLarge`] if the store refuses for good. After [`Answer::Failed`] the definition
    /// may still take effect.
    Define(Definition),
    /// Deletes the topic. Refused with [`Answer::Clients`] while clients are connected, unless `force` closes them.
    Delete {
        /// Close producers and consumers.
        force: bool,
    },
    /// [`Answer::Stats`].
    Stats {
        /// Include the publish time of each backlog's oldest entry, which may have to be read from disk.
        oldest: bool,
    },
    /// [`Answer::Internal`].
    InternalStats,
    /// The last message: [`Answer::Id`].
    LastMessageId,
    /// Closes producers and consumers, which reconnect, and resets the counters.
    Unload,
    /// Terminates the topic. Answered with its last message, also when repeated: [`Answer::Id`].
    Terminate,
    /// Starts a compaction: [`Answer::Conflict`] if one is under way.
    Compact,
    /// [`Answer::Compaction`].
    CompactionStatus,
    /// Has the closed ledgers before that of this position offloaded: [`Answer::Conflict`] if that is under way.
    Offload(Position),
    /// [`Answer::Offload`].
    OffloadStatus,
    /// Moves every subscription to the end, and removes the stored entries.
    Truncate,
    /// Ledgers that are due are closed and removed now.
    Trim,
    /// [`Answer::Properties`].
    Properties,
    /// Sets properties; `None` removes one.
    SetProperties(Vec<(String, Option<String>)>),
    /// Names of all subscriptions: [`Answer::Names`].
    Subscriptions,
    /// The first message published at this time or later, milliseconds since the Unix epoch: [`Answer::Id`].
    MessageIdByTime(u64),
    /// The n-th entry, from 1, counted from the first or from the last: [`Answer::Entry`].
    Examine {
        /// Counted from the first entry.
        earliest: bool,
        /// Which one, from 1.
        number: u64,
    },
    /// One entry by its id: [`Answer::Entry`].
    Entry(Position),
    /// Bytes of the entries after this one: [`Answer::Size`].
    BacklogSize(Position),
    /// Every subscription acknowledges everything.
    ClearBacklog,
    /// Expires messages published before this time on every subscription.
    ExpireAll {
        /// Milliseconds since the Unix epoch.
        before_ms: u64,
    },
    /// Finds entries that are damaged or missing, and may give them up: [`Answer::Unreadable`].
    Unreadable(UnreadableSearch),
    /// What decides the future of a segment: [`Answer::Usage`]. It loads an idle one only if it must.
    Usage,
    /// What a segment passes on to its children, with the producers from this number on: [`Answer::Heritage`].
    Heritage(u32),
    /// Gives that to a child that has had no client.
    Inherit(Box<Heritage>),
    /// Has its replicators connect, and its replicated subscriptions announced again.
    CompareTargets,
    /// Appends a part of a package's file, unless the topic has it already.
    StorePart {
        /// The number of parts before it, which becomes its sequence id.
        number: u64,
        /// Its bytes.
        #[serde(with = "wire::bytes")]
        data: bytes::Bytes,
    },
    /// About a transaction.
    Transaction(transactions::TransactionRequest),
    /// About one of its subscriptions.
    Subscription {
        /// The subscription's name.
        name: String,
        /// The request.
        request: SubscriptionRequest,
    },
}

impl From<transactions::TransactionRequest> for TopicRequest {
    fn from(request: transactions::TransactionRequest) -> Self {
        Self::Transaction(request)
    }
}

impl TopicRequest {
    /// Whether the request may be repeated when its answer is lost, because that changes nothing.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Clients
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
            | Self::BacklogSize(_) => true,
            Self::Define(_)
            | Self::Delete { .. }
            | Self::Unload
            | Self::Terminate
            | Self::Compact
            | Self::Offload(_)
            | Self::Truncate
            | Self::Trim
            | Self::SetProperties(_)
            | Self::ClearBacklog
            | Self::ExpireAll { .. } => false,
            // These may write, but a repetition changes nothing more.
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

/// The target of a cursor move.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorTarget {
    /// The next entry; [`Position::EARLIEST`] and [`Position::LATEST`] have their meaning.
    pub position: Position,
    /// The next message of that entry, if it is a batch; below 0: its first.
    pub batch_index: i32,
    /// The message named is not to be delivered itself.
    pub excluded: bool,
}

/// A message that is to be skipped.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedId {
    /// Its entry; the last one if it has chunks.
    pub position: Position,
    /// Its place in a batch; `None` for the whole entry.
    pub batch_index: Option<u32>,
    /// Its first entry, if it has chunks.
    pub first_chunk: Option<Position>,
}

/// A request to read or change a subscription. A missing one is [`Answer::NoSubscription`].
///
/// Consumers that are connected when the cursor moves are closed, and reconnect.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SubscriptionRequest {
    /// Creates the subscription: [`Answer::Exists`] if it exists.
    Create {
        /// The initial position.
        at: CursorTarget,
        /// The subscription's properties.
        properties: Vec<(String, String)>,
        /// A missing topic may be created.
        create_topic: bool,
    },
    /// Deletes the subscription. Refused with [`Answer::Clients`] while consumers are connected, unless `force` closes
    /// them.
    Delete {
        /// Close consumers.
        force: bool,
    },
    /// Acknowledges the next `n` unacknowledged entries.
    Skip(u64),
    /// Acknowledges everything.
    SkipAll,
    /// Acknowledges single messages, and leaves consumers connected. [`Answer::Conflict`] if one does not exist.
    SkipIds(Vec<SkippedId>),
    /// Back or forth to the first message published at this time or later, milliseconds since the Unix epoch.
    ResetToTime(u64),
    /// Back or forth to a message.
    ResetTo(CursorTarget),
    /// Acknowledges what was published before this time, milliseconds since the Unix epoch.
    /// [`Answer::NothingToExpire`] if nothing was.
    ExpireBefore(u64),
    /// Acknowledges everything up to a message, that one included if it is not `excluded`.
    ExpireTo(CursorTarget),
    /// The n-th unacknowledged entry, from 1: [`Answer::Entry`].
    Peek(u64),
    /// Counts its backlog from this entry on: [`Answer::Backlog`].
    Analyze(Position),
    /// Counts the entries that wait for their delivery times: [`Answer::Scheduled`].
    Scheduled {
        /// At most 100 times in rising order, in milliseconds since the Unix epoch.
        bounds_ms: Vec<u64>,
        /// How many of the earliest entries are listed, at most 100.
        next: u32,
    },
    /// Turns its replication to other clusters on or off.
    SetReplicated(bool),
    /// [`Answer::Replicated`].
    IsReplicated,
    /// Replaces its properties.
    SetProperties(Vec<(String, String)>),
    /// [`Answer::Properties`].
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
