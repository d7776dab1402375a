//! Transaction requests between sessions, coordinators and topics. They are routed like admin
//! requests, so they wait for a moving shard and follow it to another broker. Every request is safe
//! to retry.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vela_log::Position;
pub use vela_log::transactions::{TxnDecision, TxnId};

use crate::name::TopicName;

/// The number of transaction coordinators. This must never change, because applications store
/// transaction ids in checkpoints that outlive brokers.
pub const COORDINATORS: u32 = 16;
/// The partitioned topic through which clients discover transaction coordinators. Partition k
/// stores the state of coordinator k.
pub const COORDINATOR_TOPIC: &str = "persistent://pulsar/system/transaction_coordinator_assign";

/// Returns the topic that stores a transaction coordinator's state; `None` if there is no such
/// coordinator.
pub fn coordinator_topic(coordinator: u64) -> Option<TopicName> {
    let name = format!("{COORDINATOR_TOPIC}-partition-{coordinator}");
    TopicName::parse(&name)
        .ok()
        .filter(|_| coordinator < u64::from(COORDINATORS))
}

/// A request to a coordinator's topic, or to a topic that takes part in a transaction. Times are in
/// milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum TransactionRequest {
    /// Opens a transaction, creating the coordinator's topic if needed. Answered by
    /// [`TransactionResponse::Opened`].
    Open { role: String, timeout_ms: u64 },
    /// Registers topics as participants that must be notified of the outcome:
    /// [`TransactionResponse::Added`]. If `role` is set, that role must own the transaction.
    Add {
        #[serde(with = "id")]
        txn: TxnId,
        role: Option<String>,
        topics: Vec<String>,
    },
    /// Commits or aborts a transaction. Answered by [`AdminResponse::Done`](super::AdminResponse::Done), even if
    /// the transaction already ended with the same decision.
    End {
        #[serde(with = "id")]
        txn: TxnId,
        role: Option<String>,
        #[serde(with = "SerializedTxnDecision")]
        decision: TxnDecision,
    },
    /// Asks whether a transaction has ended: [`TransactionResponse::Outcome`].
    Outcome(#[serde(with = "id")] TxnId),
    /// Requests a transaction coordinator's statistics. Answered by
    /// [`TransactionResponse::Coordinator`].
    DescribeCoordinator,
    /// Requests the state of one transaction. Answered by [`TransactionResponse::Transaction`].
    DescribeTransaction(#[serde(with = "id")] TxnId),

    /// Allows a topic to accept a transaction's entries and acknowledgments. Answered by
    /// [`AdminResponse::Done`](super::AdminResponse::Done).
    Join {
        #[serde(with = "id")]
        txn: TxnId,
        role: String,
        deadline_ms: u64,
    },
    /// Notifies a participating topic of the transaction's outcome. Answered by
    /// [`AdminResponse::Done`](super::AdminResponse::Done).
    Finish {
        #[serde(with = "id")]
        txn: TxnId,
        #[serde(with = "SerializedTxnDecision")]
        decision: TxnDecision,
    },
    /// Requests a topic's transaction state. Answered by [`TransactionResponse::Topic`].
    DescribeTopic,
    /// Requests the transactional state of an entry. Answered by [`TransactionResponse::Entry`].
    DescribeEntry {
        position: Position,
        subscription: Option<String>,
        /// If set, the index of the one message of the batch to describe.
        batch_index: Option<u32>,
    },
}

/// The response to a [`TransactionRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum TransactionResponse {
    /// The new transaction.
    Opened(#[serde(with = "id")] TxnId),
    /// The topics were registered. Holds the transaction's owner role and deadline, which the
    /// topics need to join it.
    Added {
        role: String,
        deadline_ms: u64,
    },
    /// The transaction is still open.
    Open,
    /// The transaction has ended. A transaction that the coordinator does not know counts as
    /// cancelled.
    Outcome(#[serde(with = "SerializedTxnDecision")] TxnDecision),
    /// The transaction does not exist or was aborted. The error message says which.
    NotFound(String),
    /// The transaction has already ended with an outcome that conflicts with the request.
    WrongState(String),
    Coordinator(Box<TxnCoordinatorStats>),
    /// The state of a transaction: `active` is set until it is complete, and `is_committed` once it
    /// is known to have ended.
    Transaction {
        active: Option<Box<ActiveTransaction>>,
        is_committed: Option<bool>,
    },
    Topic(Box<TopicTransactionStats>),
    Entry(EntryTransactionState),
}

/// The statistics of a transaction coordinator. The counters reset when the coordinator's shard is
/// loaded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TxnCoordinatorStats {
    /// The highest transaction sequence number assigned so far.
    pub last: u64,
    /// The outcomes of transactions up to this sequence number may have been discarded.
    pub forgotten: u64,
    /// The transactions that are not complete yet, oldest first.
    pub active: Vec<ActiveTransaction>,
    /// The coordinator's transaction counters.
    pub counts: TransactionCounts,
}

/// Transaction counters of a topic or a coordinator, since it was loaded.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionCounts {
    /// Number of transactions opened by the coordinator, or joined by the topic.
    pub created: u64,
    /// Number of committed transactions.
    pub committed: u64,
    /// Number of transactions aborted for any reason.
    pub aborted: u64,
    /// Number of transactions aborted by a timeout.
    pub timed_out: u64,
}

/// The transactions of a topic or a subscription, since the topic was loaded.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicTransactionCounts {
    /// Number of currently open transactions. Counted only for topics.
    pub open: u64,
    /// Number of committed transactions.
    pub committed: u64,
    /// Number of transactions aborted for any reason.
    pub aborted: u64,
}

impl TopicTransactionCounts {
    /// Adds the transaction counts of another topic.
    pub fn add(&mut self, other: &Self) {
        self.open += other.open;
        self.committed += other.committed;
        self.aborted += other.aborted;
    }
}

/// The upper bounds of the histogram buckets of [`TxnCoordinatorMetrics::durations`], in milliseconds.
pub(crate) const DURATIONS_MS: [u64; 13] = [
    10, 20, 50, 100, 500, 1000, 5000, 15_000, 30_000, 60_000, 300_000, 1_500_000, 3_000_000,
];

/// The metrics of a transaction coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnCoordinatorMetrics {
    /// Number of transactions that are not complete yet.
    pub active: u64,
    /// Time when the oldest active transaction was opened, in milliseconds since the Unix epoch; 0
    /// if there is none.
    pub oldest_ms: u64,
    /// The coordinator's transaction counters.
    pub counts: TransactionCounts,
    /// Number of log records that the coordinator has written since its shard was loaded.
    pub records: u64,
    /// A histogram of how long transactions were open, over those committed or aborted in the last
    /// complete one-minute window.
    pub durations: [u64; DURATIONS_MS.len() + 1],
}

/// A transaction as its coordinator knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ActiveTransaction {
    /// The transaction's id.
    #[serde(with = "id")]
    pub txn: TxnId,
    /// The role that opened the transaction.
    pub role: String,
    /// Time when the transaction was opened, in milliseconds since the Unix epoch.
    pub opened_ms: u64,
    /// Time when the transaction times out and is aborted, in milliseconds since the Unix epoch.
    pub deadline_ms: u64,
    /// Whether the transaction was committed; `None` while it is open.
    pub is_committed: Option<bool>,
    /// The full names of the topics that take part in the transaction.
    pub topics: Vec<String>,
}

/// The transaction state of one topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicTransactionStats {
    /// The last entry that consumers may receive (Pulsar's max read position).
    pub readable: Position,
    /// The open transactions.
    pub open: Vec<TopicOpenTxnInfo>,
    /// Number of entry ranges that belong to open or aborted transactions.
    pub ranges: u64,
    /// The topic's transaction counters.
    pub counts: TransactionCounts,
}

/// A participating topic's view of an open transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicOpenTxnInfo {
    /// The transaction's id.
    #[serde(with = "id")]
    pub txn: TxnId,
    /// The role that opened the transaction.
    pub role: String,
    /// Time when the transaction times out and is aborted, in milliseconds since the Unix epoch.
    pub deadline_ms: u64,
    /// The transaction's first entry on this topic.
    pub first: Option<Position>,
    /// The subscriptions on which the transaction has acknowledged messages, each with the position
    /// of its cumulative acknowledgment, if any.
    pub acknowledged: BTreeMap<String, Option<Position>>,
}

/// The transactional state of an entry.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub struct EntryTransactionState {
    /// Whether the entry belongs to an aborted transaction.
    pub is_aborted: bool,
    /// Whether the entry belongs to an open transaction.
    pub is_open: bool,
    /// Whether the entry can be read, because no open transaction blocks it.
    pub is_readable: bool,
    /// Whether a transaction has a pending acknowledgment for all or part of the entry on the
    /// subscription.
    pub is_reserved: bool,
    /// Whether the subscription's mark-delete position has reached the entry.
    pub is_passed: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "TxnDecision")]
enum SerializedTxnDecision {
    Committed,
    Aborted,
    Cancelled,
}

/// Serializes a [`TxnId`] as two numbers: its coordinator and its sequence number.
pub mod id {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::TxnId;

    /// Serializes a transaction id as a coordinator and sequence number pair, for `#[serde(with)]`.
    pub fn serialize<S: Serializer>(txn: &TxnId, serializer: S) -> Result<S::Ok, S::Error> {
        (txn.coordinator(), txn.number()).serialize(serializer)
    }

    /// Deserializes a transaction id from a coordinator and sequence number pair, for
    /// `#[serde(with)]`.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<TxnId, D::Error> {
        let (coordinator, number) = Deserialize::deserialize(deserializer)?;
        TxnId::new(coordinator, number).ok_or_else(|| D::Error::custom("no transaction id"))
    }
}
