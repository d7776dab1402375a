//! The state of a transaction coordinator: its unfinished transactions, and which of the finished
//! ones were committed.

use std::collections::{BTreeMap, BTreeSet};

use super::committed::CommittedTxnRanges;
use super::{TxnDecision, TxnId, TxnStateChange};

/// Maximum number of ranges of committed transaction numbers that a coordinator remembers. Each
/// aborted transaction ends a range. The least recently extended range is evicted first.
pub const OUTCOMES_MAX: usize = 65_536;

/// A transaction that is open, or whose topics have not all stored its outcome.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CoordinatorTxnRecord {
    /// The role that opened the transaction, or an empty string without authentication.
    pub role: String,
    /// The time at which the transaction was opened, in milliseconds since the Unix epoch.
    pub opened_ms: u64,
    /// The time at which the transaction times out and is aborted, in milliseconds since the Unix
    /// epoch.
    pub deadline_ms: u64,
    /// The full names of the topics that take part in the transaction.
    pub topics: BTreeSet<String>,
    /// The transaction's outcome, or `None` while it is open.
    pub decision: Option<TxnDecision>,
}

/// The state of a transaction coordinator: its unfinished transactions and the outcomes of finished
/// ones.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TxnCoordinatorState {
    active: BTreeMap<TxnId, CoordinatorTxnRecord>,
    pub(super) committed: CommittedTxnRanges,
    forgotten: u64,
    last: u64,
}

impl TxnCoordinatorState {
    /// Returns the transactions that are open, or whose outcome is not yet stored by all their
    /// topics.
    pub fn active(&self) -> &BTreeMap<TxnId, CoordinatorTxnRecord> {
        &self.active
    }

    /// Returns the highest transaction sequence number assigned, or 0 if the system topic that
    /// holds this state is not a coordinator's.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the transaction number up to which outcomes may no longer be known.
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// Returns the memory in bytes used by the remembered transaction outcomes.
    pub fn outcome_bytes(&self) -> usize {
        self.committed.bytes()
    }

    /// Returns a transaction's outcome, or `None` if it is open, was never assigned, or is no
    /// longer remembered. A finished transaction that was not committed is reported as cancelled.
    pub fn decision(&self, txn: TxnId) -> Option<TxnDecision> {
        let number = txn.number();
        match self.active.get(&txn) {
            Some(active) => active.decision,
            None if self.committed.contains(number) => Some(TxnDecision::Committed),
            None => {
                (self.forgotten < number && number <= self.last).then_some(TxnDecision::Cancelled)
            }
        }
    }

    pub(super) fn apply(&mut self, change: &TxnStateChange) {
        match change {
            TxnStateChange::Opened {
                txn,
                role,
                opened_ms,
                deadline_ms,
            } => {
                let (role, opened_ms, deadline_ms) = (role.clone(), *opened_ms, *deadline_ms);
                let opened = CoordinatorTxnRecord {
                    role,
                    opened_ms,
                    deadline_ms,
                    topics: BTreeSet::new(),
                    decision: None,
                };
                self.active.entry(*txn).or_insert(opened);
                self.last = self.last.max(txn.number());
            }
            TxnStateChange::Added { txn, topic } => {
                self.active
                    .get_mut(txn)
                    .into_iter()
                    .for_each(|it| _ = it.topics.insert(topic.clone()));
            }
            TxnStateChange::Decided { txn, decision } => {
                self.active
                    .get_mut(txn)
                    .into_iter()
                    .for_each(|it| _ = it.decision.get_or_insert(*decision));
            }
            TxnStateChange::Done { txn } => {
                let decision = self.active.remove(txn).and_then(|done| done.decision);
                if decision == Some(TxnDecision::Committed) {
                    self.committed.add(txn.number());
                    self.forget_surplus();
                }
            }
            TxnStateChange::CommittedNumbers { first, last } => {
                self.committed.push((*first, *last));
                self.forget_surplus();
            }
            TxnStateChange::Numbers { forgotten, last } => {
                (self.forgotten, self.last) = (*forgotten, *last)
            }
            _ => {}
        }
    }

    fn forget_surplus(&mut self) {
        if self.committed.len() > OUTCOMES_MAX
            && let Some(last) = self.committed.pop_oldest()
        {
            self.forgotten = self.forgotten.max(last);
        }
    }

    /// Returns the changes that rebuild the coordinator's state. They omit the committed numbers.
    pub(super) fn changes(&self) -> impl Iterator<Item = TxnStateChange> {
        let active = self.active.iter().flat_map(|(&txn, it)| {
            let (role, opened_ms, deadline_ms) = (it.role.clone(), it.opened_ms, it.deadline_ms);
            let added = it
                .topics
                .iter()
                .cloned()
                .map(move |topic| TxnStateChange::Added { txn, topic });
            let decided = it
                .decision
                .map(|decision| TxnStateChange::Decided { txn, decision });
            [TxnStateChange::Opened {
                txn,
                role,
                opened_ms,
                deadline_ms,
            }]
            .into_iter()
            .chain(added)
            .chain(decided)
        });
        let numbers = (self.last > 0 || self.forgotten > 0).then_some(TxnStateChange::Numbers {
            forgotten: self.forgotten,
            last: self.last,
        });
        active.chain(numbers)
    }
}
