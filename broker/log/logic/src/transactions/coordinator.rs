//! A coordinator: its transactions that are not done, and which of the others were committed.

use std::collections::{BTreeMap, BTreeSet};

use super::committed::Committed;
use super::{Change, Decision, TxnId};

/// Ranges of committed transactions that a coordinator remembers. Each abort ends one. The one that has not grown for the
/// longest time is forgotten.
pub const OUTCOMES_MAX: usize = 65_536;

/// A transaction that is open, or whose topics have not all stored its outcome.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Coordinated {
    /// The role that has opened it; empty without authentication.
    pub role: String,
    /// Milliseconds since 1970.
    pub opened_ms: u64,
    /// When it is aborted, milliseconds since 1970.
    pub deadline_ms: u64,
    /// The full names of its topics.
    pub topics: BTreeSet<String>,
    /// `None` while it is open.
    pub decision: Option<Decision>,
}

/// See the module.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Coordinator {
    active: BTreeMap<TxnId, Coordinated>,
    pub(super) committed: Committed,
    forgotten: u64,
    last: u64,
}

impl Coordinator {
    /// The transactions that are not done.
    pub fn active(&self) -> &BTreeMap<TxnId, Coordinated> {
        &self.active
    }

    /// The highest number given; 0 if this is no coordinator.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Outcomes up to this number may be forgotten.
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The memory of the outcomes that it remembers.
    pub fn outcome_bytes(&self) -> usize {
        self.committed.bytes()
    }

    /// How a transaction has ended. `None` if it is open, was never given, or is forgotten. One that is done and was not
    /// committed counts as cancelled.
    pub fn decision(&self, txn: TxnId) -> Option<Decision> {
        let number = txn.number();
        match self.active.get(&txn) {
            Some(active) => active.decision,
            None if self.committed.contains(number) => Some(Decision::Committed),
            None => (self.forgotten < number && number <= self.last).then_some(Decision::Cancelled),
        }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Opened {
                txn,
                role,
                opened_ms,
                deadline_ms,
            } => {
                let (role, opened_ms, deadline_ms) = (role.clone(), *opened_ms, *deadline_ms);
                let opened = Coordinated {
                    role,
                    opened_ms,
                    deadline_ms,
                    topics: BTreeSet::new(),
                    decision: None,
                };
                self.active.entry(*txn).or_insert(opened);
                self.last = self.last.max(txn.number());
            }
            Change::Added { txn, topic } => {
                self.active
                    .get_mut(txn)
                    .into_iter()
                    .for_each(|it| _ = it.topics.insert(topic.clone()));
            }
            Change::Decided { txn, decision } => {
                self.active
                    .get_mut(txn)
                    .into_iter()
                    .for_each(|it| _ = it.decision.get_or_insert(*decision));
            }
            Change::Done { txn } => {
                let decision = self.active.remove(txn).and_then(|done| done.decision);
                if decision == Some(Decision::Committed) {
                    self.committed.add(txn.number());
                    self.forget_surplus();
                }
            }
            Change::CommittedNumbers { first, last } => {
                self.committed.push((*first, *last));
                self.forget_surplus();
            }
            Change::Numbers { forgotten, last } => {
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

    /// The changes that rebuild it; those of the outcomes only if `with_ranges`.
    pub(super) fn changes(&self, with_ranges: bool) -> impl Iterator<Item = Change> {
        let active = self.active.iter().flat_map(|(&txn, it)| {
            let (role, opened_ms, deadline_ms) = (it.role.clone(), it.opened_ms, it.deadline_ms);
            let added = it
                .topics
                .iter()
                .cloned()
                .map(move |topic| Change::Added { txn, topic });
            let decided = it
                .decision
                .map(|decision| Change::Decided { txn, decision });
            [Change::Opened {
                txn,
                role,
                opened_ms,
                deadline_ms,
            }]
            .into_iter()
            .chain(added)
            .chain(decided)
        });
        let committed = self
            .committed
            .iter()
            .take_while(move |_| with_ranges)
            .map(|(first, last)| Change::CommittedNumbers { first, last });
        let numbers = (self.last > 0 || self.forgotten > 0).then_some(Change::Numbers {
            forgotten: self.forgotten,
            last: self.last,
        });
        active.chain(committed).chain(numbers)
    }
}
