//! Requests about transactions. Sessions, coordinators and topics send them to each other as the admin API sends its
//! own, so they wait for a shard that is moving, and follow it to another broker. Each may be repeated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vela_log::Position;
pub use vela_log::transactions::{Decision, TxnId};

use crate::name::TopicName;

/// The number of coordinators. It never changes, since ids outlive brokers in the checkpoints of applications.
pub const COORDINATORS: u32 = 16;
/// The partitioned topic by which clients find them. Coordinator k is state of partition k.
pub const COORDINATOR_TOPIC: &str = "persistent://pulsar/system/transaction_coordinator_assign";

/// The topic of a coordinator; `None` if there is no such coordinator.
pub fn coordinator_topic(coordinator: u64) -> Option<TopicName> {
    let name = format!("{COORDINATOR_TOPIC}-partition-{coordinator}");
    TopicName::parse(&name)
        .ok()
        .filter(|_| coordinator < u64::from(COORDINATORS))
}

/// A request to the topic of a coordinator, or to a topic that takes part. Times are milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum TransactionRequest {
    /// Opens a transaction: [`TransactionAnswer::Opened`]. It creates the coordinator's topic.
    Open { role: String, timeout_ms: u64 },
    /// Notes topics that are to be told the outcome: [`TransactionAnswer::Added`]. With a `role`, the transaction must be
    /// that role's.
    Add {
        #[serde(with = "id")]
        txn: TxnId,
        role: Option<String>,
        topics: Vec<String>,
    },
    /// Ends a transaction: [`Answer::Done`](super::Answer::Done), also if it has ended in that way before.
    End {
        #[serde(with = "id")]
        txn: TxnId,
        role: Option<String>,
        #[serde(with = "DecisionWire")]
        decision: Decision,
    },
    /// Asks whether a transaction has ended: [`TransactionAnswer::Outcome`].
    Outcome(#[serde(with = "id")] TxnId),
    /// [`TransactionAnswer::Coordinator`].
    DescribeCoordinator,
    /// [`TransactionAnswer::Transaction`].
    DescribeTransaction(#[serde(with = "id")] TxnId),

    /// Lets a topic take entries and acknowledgments of a transaction: [`Answer::Done`](super::Answer::Done).
    Join {
        #[serde(with = "id")]
        txn: TxnId,
        role: String,
        deadline_ms: u64,
    },
    /// Tells a topic the outcome: [`Answer::Done`](super::Answer::Done).
    Finish {
        #[serde(with = "id")]
        txn: TxnId,
        #[serde(with = "DecisionWire")]
        decision: Decision,
    },
    /// [`TransactionAnswer::Topic`].
    DescribeTopic,
    /// What an entry is to transactions: [`TransactionAnswer::Entry`].
    DescribeEntry {
        position: Position,
        subscription: Option<String>,
        /// Only this message of a batch.
        batch_index: Option<u32>,
    },
}

/// See [`TransactionRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum TransactionAnswer {
    /// The new transaction.
    Opened(#[serde(with = "id")] TxnId),
    /// What the topics are to know of the transaction.
    Added {
        role: String,
        deadline_ms: u64,
    },
    /// The transaction is still open.
    Open,
    /// It has ended. One that the coordinator does not know counts as cancelled.
    Outcome(#[serde(with = "DecisionWire")] Decision),
    /// There is no such transaction, or it was aborted; and which of them.
    NotFound(String),
    /// The transaction has ended otherwise than the request needs.
    WrongState(String),
    Coordinator(Box<CoordinatorStats>),
    /// The transaction unless it is done, and whether it is committed if it is known to have ended.
    Transaction {
        active: Option<Box<ActiveTransaction>>,
        is_committed: Option<bool>,
    },
    Topic(Box<TopicTransactions>),
    Entry(EntryState),
}

/// A coordinator. Its counters begin anew when its shard is loaded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CoordinatorStats {
    /// The highest number given.
    pub last: u64,
    /// Outcomes up to this number may be forgotten.
    pub forgotten: u64,
    /// The transactions that are not done, oldest first.
    pub active: Vec<ActiveTransaction>,
    /// Its counters.
    pub counts: TransactionCounts,
}

/// Transactions since a topic or a coordinator was loaded.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionCounts {
    /// Opened, or joined.
    pub created: u64,
    /// Committed.
    pub committed: u64,
    /// Aborted in any way.
    pub aborted: u64,
    /// Those of them that have timed out.
    pub timed_out: u64,
}

/// The transactions of a topic or a subscription, since the topic was loaded.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionTally {
    /// Those that are open now. Only a topic counts them.
    pub open: u64,
    /// Committed.
    pub committed: u64,
    /// Aborted in any way.
    pub aborted: u64,
}

impl TransactionTally {
    /// Adds those of another topic.
    pub fn add(&mut self, other: &Self) {
        self.open += other.open;
        self.committed += other.committed;
        self.aborted += other.aborted;
    }
}

/// The upper bounds of the classes of [`CoordinatorMetrics::durations`], milliseconds.
pub(crate) const DURATIONS_MS: [u64; 13] = [
    10, 20, 50, 100, 500, 1000, 5000, 15_000, 30_000, 60_000, 300_000, 1_500_000, 3_000_000,
];

/// The metrics of a coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorMetrics {
    /// Transactions that are not done.
    pub active: u64,
    /// When the oldest of them was opened, milliseconds since 1970; 0 if there is none.
    pub oldest_ms: u64,
    /// Its counters.
    pub counts: TransactionCounts,
    /// Records that it has logged since its shard was loaded.
    pub records: u64,
    /// The transactions that were decided in the last whole window, by how long they were open.
    pub durations: [u64; DURATIONS_MS.len() + 1],
}

/// A transaction as its coordinator knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActiveTransaction {
    /// Its id.
    #[serde(with = "id")]
    pub txn: TxnId,
    /// The role that has opened it.
    pub role: String,
    /// Milliseconds since 1970.
    pub opened_ms: u64,
    /// When it is aborted.
    pub deadline_ms: u64,
    /// Once it has ended: whether it is committed.
    pub is_committed: Option<bool>,
    /// The full names of its topics.
    pub topics: Vec<String>,
}

/// A topic's part in transactions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicTransactions {
    /// The last entry that consumers may get.
    pub readable: Position,
    /// The open transactions.
    pub open: Vec<JoinedTransaction>,
    /// Ranges of open and aborted entries.
    pub ranges: u64,
    /// Its counters.
    pub counts: TransactionCounts,
}

/// A transaction as one of its topics knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinedTransaction {
    /// Its id.
    #[serde(with = "id")]
    pub txn: TxnId,
    /// The role that has opened it.
    pub role: String,
    /// When it is aborted, milliseconds since 1970.
    pub deadline_ms: u64,
    /// Its first entry.
    pub first: Option<Position>,
    /// The subscriptions on which it has acknowledged, each with the position if it has done so cumulatively.
    pub acknowledged: BTreeMap<String, Option<Position>>,
}

/// What an entry is to transactions.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub struct EntryState {
    /// It belongs to an aborted one.
    pub is_aborted: bool,
    /// It belongs to an open one.
    pub is_open: bool,
    /// No open one holds it back.
    pub is_readable: bool,
    /// One has acknowledged it, or a part of it, on the subscription.
    pub is_reserved: bool,
    /// The subscription's mark-delete position has reached it.
    pub is_passed: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Decision")]
enum DecisionWire {
    Committed,
    Aborted,
    Cancelled,
}

/// A [`TxnId`] as its two numbers.
pub mod id {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::TxnId;

    /// For `#[serde(with)]`.
    pub fn serialize<S: Serializer>(txn: &TxnId, serializer: S) -> Result<S::Ok, S::Error> {
        (txn.coordinator(), txn.number()).serialize(serializer)
    }

    /// For `#[serde(with)]`.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TxnId, D::Error> {
        let (coordinator, number) = Deserialize::deserialize(deserializer)?;
        TxnId::new(coordinator, number).ok_or_else(|| D::Error::custom("no transaction id"))
    }
}
