//! A topic's participation in transactions: which entries belong to open or aborted transactions,
//! and which messages have pending acknowledgments.
//!
//! An acknowledgment in a transaction *reserves* its messages. They stay in the backlog and are not
//! delivered to any consumer.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use super::{TxnDecision, TxnId, TxnStateChange};
use crate::{CursorId, Position, PositionSet, TopicLedgerList};

/// Number of recent transactions that a topic remembers as ended by their clients.
const ENDED_MAX: usize = 64;
/// Number of recent transactions that a topic remembers as aborted by a timeout or an operator.
const CANCELLED_MAX: usize = 256;

/// Cursor ids from this value on belong to non-durable subscriptions, whose pending transactional
/// acknowledgments are never stored.
pub const FIRST_TRANSIENT: CursorId = 0xff00_0000;

/// A pending acknowledgment (reservation) of one entry, or part of a batch, by one transaction.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PendingTxnAck {
    /// A bitset of the batch indexes that the transaction has *not* acknowledged. Empty if it has
    /// acknowledged the whole entry.
    pub ack_set: Vec<i64>,
    /// Number of messages in the batch, or 0 if unknown.
    pub batch_size: u32,
    /// The entry's redelivery count at the time of the acknowledgment.
    pub redeliveries: u32,
}

impl PendingTxnAck {
    /// Returns the weight of a pending acknowledgment with `ack_set`, which counts against the
    /// limit on pending transactional acknowledgments: one per 64-bit word, and at least one.
    pub fn weight(ack_set: &[i64]) -> usize {
        ack_set.len().max(1)
    }
}

/// A transaction that is open on the topic.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OpenTopicTxn {
    /// The role that opened the transaction.
    pub role: String,
    /// The time at which the coordinator aborts the transaction, in milliseconds since the Unix
    /// epoch.
    pub deadline_ms: u64,
    /// The transaction's entries as ordered ranges: first position and last entry id.
    entries: Vec<(Position, i64)>,
    reserved: BTreeSet<(CursorId, Position)>,
}

impl OpenTopicTxn {
    /// Returns the position of the transaction's first entry on this topic.
    pub fn first(&self) -> Option<Position> {
        self.entries.first().map(|(first, _)| *first)
    }
}

/// What the open transactions of one role hold on a topic.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RoleTxnUsage {
    /// Number of open transactions.
    pub open: usize,
    /// Number of their entry ranges.
    pub ranges: usize,
    /// The total [weight](PendingTxnAck::weight) of their pending individual acknowledgments.
    pub reserved_weight: usize,
}

/// A topic's state as a transaction participant: open transactions, aborted entries and pending
/// acknowledgments.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TxnParticipantState {
    open: BTreeMap<TxnId, OpenTopicTxn>,
    /// The usage of each role that has an open transaction.
    roles: BTreeMap<String, RoleTxnUsage>,
    /// The first entry of each open transaction that has published to this topic.
    firsts: BTreeSet<(Position, TxnId)>,
    /// Total number of entry ranges of all open transactions.
    open_ranges: usize,
    /// The entries of aborted transactions. They are removed when their ledgers are trimmed.
    pub(super) aborted: PositionSet,
    /// The pending individual acknowledgments by cursor and entry, sorted by transaction id.
    /// Usually there is one per entry.
    reserved: BTreeMap<(CursorId, Position), Vec<(TxnId, PendingTxnAck)>>,
    /// The total [weight](PendingTxnAck::weight) (about one per ack set word) of the pending
    /// individual acknowledgments in `reserved`.
    reserved_weight: usize,
    /// Each cursor's pending cumulative acknowledgment: the transaction, the position, and the ack
    /// set of that entry.
    through: BTreeMap<CursorId, (TxnId, Position, Vec<i64>)>,
    /// The transactions most recently ended by their clients, oldest first.
    ended_by_clients: VecDeque<TxnId>,
    /// The transactions most recently aborted without their clients, oldest first, each with its
    /// deadline.
    cancelled: VecDeque<(TxnId, u64)>,
    /// Total size in bytes of the role names in `open` and `roles`, and the ack sets in `through`.
    variable_bytes: usize,
}

fn remove_holder(holders: &mut Vec<(TxnId, PendingTxnAck)>, txn: TxnId) -> Option<PendingTxnAck> {
    let index = holders.iter().position(|(holder, _)| *holder == txn)?;
    Some(holders.remove(index).1)
}

/// Changes the usage of the role of an open transaction.
fn count(
    roles: &mut BTreeMap<String, RoleTxnUsage>,
    joined: &OpenTopicTxn,
    change: impl FnOnce(&mut RoleTxnUsage),
) {
    if let Some(usage) = roles.get_mut(&joined.role) {
        change(usage);
    }
}

fn set_bytes((.., ack_set): (TxnId, Position, Vec<i64>)) -> usize {
    size_of_val(&*ack_set)
}

impl TxnParticipantState {
    /// Estimated memory of an open transaction in bytes, excluding its role name.
    pub const JOINED_BYTES: usize = 768;
    /// Estimated memory of one entry range of an open transaction, in bytes.
    pub const RANGE_BYTES: usize = 40;
    /// Estimated memory of a pending acknowledgment in bytes, excluding its ack set.
    pub const RESERVATION_BYTES: usize = 224;

    /// Returns the approximate heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.open.len() * Self::JOINED_BYTES
            + self.open_ranges * Self::RANGE_BYTES
            + (self.reserved.len() + self.through.len()) * Self::RESERVATION_BYTES
            // The weight counts ack set words. Each word beyond one per entry belongs to a long ack
            // set, or to another transaction on the same entry.
            + self.reserved_weight.saturating_sub(self.reserved.len()) * Self::RESERVATION_BYTES / 2
            + self.ended_by_clients.len() * size_of::<TxnId>()
            + self.cancelled.len() * size_of::<(TxnId, u64)>()
            + self.variable_bytes
            + self.aborted.bytes()
    }

    /// The open transactions.
    pub fn open(&self) -> &BTreeMap<TxnId, OpenTopicTxn> {
        &self.open
    }

    /// Returns what the open transactions of `role` hold.
    pub fn usage_of(&self, role: &str) -> RoleTxnUsage {
        self.roles.get(role).copied().unwrap_or_default()
    }

    /// Returns what the role that opened `txn` holds in all its open transactions.
    pub fn usage_of_owner(&self, txn: TxnId) -> RoleTxnUsage {
        let joined = self.open.get(&txn);
        joined.map_or_else(RoleTxnUsage::default, |it| self.usage_of(&it.role))
    }

    /// Iterates over the transactions with pending acknowledgments, each with one of the cursors
    /// on which it has any. The time does not depend on the number of acknowledgments.
    pub fn reservers(&self) -> impl Iterator<Item = (TxnId, CursorId)> {
        let individual = self.open.iter().flat_map(|(txn, joined)| {
            let after = |(cursor, _): &&(CursorId, Position)| {
                let next = (cursor.checked_add(1)?, Position::EARLIEST);
                joined.reserved.range(next..).next()
            };
            std::iter::successors(joined.reserved.first(), after).map(|it| (*txn, it.0))
        });
        individual.chain(self.through.iter().map(|(cursor, it)| (it.0, *cursor)))
    }

    /// Returns the earliest entry of any open transaction, and that transaction. No entry from
    /// there on is delivered to consumers.
    #[inline]
    pub fn first_open(&self) -> Option<(Position, TxnId)> {
        self.firsts.first().copied()
    }

    /// The open transaction that an entry belongs to.
    pub fn sender_of(&self, at: Position) -> Option<TxnId> {
        let has = |joined: &OpenTopicTxn| {
            let begun = joined.entries.partition_point(|(first, _)| *first <= at);
            let range = begun
                .checked_sub(1)
                .and_then(|index| joined.entries.get(index));
            range.is_some_and(|(first, last)| first.ledger == at.ledger && at.entry <= *last)
        };
        self.open
            .iter()
            .find(|(_, joined)| has(joined))
            .map(|(txn, _)| *txn)
    }

    /// Returns the range of aborted entries that contains `at`.
    pub fn aborted(&self, at: Position) -> Option<RangeInclusive<Position>> {
        self.aborted.range_of(at)
    }

    /// Whether the entry belongs to an aborted transaction.
    pub fn is_aborted(&self, at: Position) -> bool {
        self.aborted.contains(at)
    }

    /// Returns the number of entry ranges that belong to open transactions.
    pub fn open_ranges(&self) -> usize {
        self.open_ranges
    }

    /// Returns the number of entry ranges that belong to open or aborted transactions.
    pub fn ranges(&self) -> usize {
        self.open_ranges + self.aborted.range_count()
    }

    /// Returns the total [weight](PendingTxnAck::weight) of all pending individual acknowledgments.
    pub fn reserved_weight(&self) -> usize {
        self.reserved_weight
    }

    /// Iterates over the pending transactional acknowledgments of an entry on a cursor.
    pub fn reservations(
        &self,
        cursor: CursorId,
        at: Position,
    ) -> impl Iterator<Item = (TxnId, &PendingTxnAck)> {
        self.reserved
            .get(&(cursor, at))
            .into_iter()
            .flatten()
            .map(|(txn, it)| (*txn, it))
    }

    /// Iterates in order over the entries that have pending transactional acknowledgments on
    /// `cursor`.
    pub fn reserved_entries(&self, cursor: CursorId) -> impl Iterator<Item = Position> {
        let all = (cursor, Position::EARLIEST)..=(cursor, Position::LATEST);
        self.reserved.range(all).map(|((_, at), _)| *at)
    }

    /// Iterates over a transaction's pending individual acknowledgments, ordered by cursor.
    pub fn reserved_by(
        &self,
        txn: TxnId,
    ) -> impl Iterator<Item = (CursorId, Position, &PendingTxnAck)> {
        let keys = self
            .open
            .get(&txn)
            .into_iter()
            .flat_map(|joined| &joined.reserved);
        keys.filter_map(move |&(cursor, at)| {
            let (_, held) = self.reservations(cursor, at).find(|it| it.0 == txn)?;
            Some((cursor, at, held))
        })
    }

    /// Returns the pending cumulative acknowledgments of transactions, by cursor.
    pub fn through(&self) -> &BTreeMap<CursorId, (TxnId, Position, Vec<i64>)> {
        &self.through
    }

    /// Returns the batch indexes of an entry that are unacknowledged (`open`, where `None` means
    /// all) and not pending in any transaction. An empty set means that no message is left. Returns
    /// `None` if the entry has no pending acknowledgment.
    pub fn unreserved(
        &self,
        cursor: CursorId,
        at: Position,
        open: Option<&[i64]>,
    ) -> Option<Vec<i64>> {
        let mut sets = self
            .reserved
            .get(&(cursor, at))?
            .iter()
            .map(|(_, it)| &it.ack_set[..])
            .chain(open);
        let first = sets.next()?.to_vec();
        let mut left = sets.fold(first, |left, set| {
            left.iter().zip(set).map(|(a, b)| a & b).collect()
        });
        while left.pop_if(|word| *word == 0).is_some() {}
        Some(left)
    }

    pub(super) fn apply(&mut self, change: &TxnStateChange) {
        match change {
            TxnStateChange::Joined {
                txn,
                role,
                deadline_ms,
            } if !self.open.contains_key(txn) => {
                let joined = OpenTopicTxn {
                    role: role.clone(),
                    deadline_ms: *deadline_ms,
                    ..OpenTopicTxn::default()
                };
                let usage = self.roles.entry(role.clone()).or_default();
                usage.open += 1;
                self.variable_bytes += role.len() * (1 + usize::from(usage.open == 1));
                self.open.insert(*txn, joined);
            }
            TxnStateChange::Sent { txn, first, last } => self.add_entries(*txn, *first, *last),
            TxnStateChange::Unsent { txn } => self.remove_last_entry(*txn),
            TxnStateChange::Reserved {
                txn,
                cursor,
                at,
                reservation,
            } => {
                if let Some(joined) = self.open.get_mut(txn) {
                    joined.reserved.insert((*cursor, *at));
                    let holders = self.reserved.entry((*cursor, *at)).or_default();
                    let before = remove_holder(holders, *txn);
                    let index = holders.partition_point(|(holder, _)| holder < txn);
                    holders.reserve_exact(1);
                    holders.insert(index, (*txn, reservation.clone()));
                    let new = PendingTxnAck::weight(&reservation.ack_set);
                    let old = before.map_or(0, |it| PendingTxnAck::weight(&it.ack_set));
                    self.reserved_weight = self.reserved_weight + new - old;
                    count(&mut self.roles, joined, |it| {
                        it.reserved_weight = it.reserved_weight + new - old;
                    });
                }
            }
            TxnStateChange::ReservedThrough {
                txn,
                cursor,
                at,
                ack_set,
            } if self.open.contains_key(txn) => {
                let before = self.through.insert(*cursor, (*txn, *at, ack_set.clone()));
                self.variable_bytes += size_of_val(&**ack_set);
                self.variable_bytes -= before.map_or(0, set_bytes);
            }
            TxnStateChange::Ended { txn, decision } => self.end(*txn, *decision),
            TxnStateChange::AbortedEntries { first, last } => {
                _ = self.aborted.insert_range(*first, *last)
            }
            TxnStateChange::EndedByClient { txn } => self.note_end(*txn),
            _ => {}
        }
    }

    fn add_entries(&mut self, txn: TxnId, first: Position, last: i64) {
        let Some(joined) = self.open.get_mut(&txn) else {
            return;
        };
        if joined.entries.is_empty() {
            self.firsts.insert((first, txn));
        }
        match joined.entries.last_mut() {
            Some((begin, end)) if Position::new(begin.ledger, end.saturating_add(1)) == first => {
                *end = last
            }
            _ => {
                joined.entries.push((first, last));
                self.open_ranges += 1;
                count(&mut self.roles, joined, |it| it.ranges += 1);
            }
        }
    }

    fn remove_last_entry(&mut self, txn: TxnId) {
        let Some(joined) = self.open.get_mut(&txn) else {
            return;
        };
        if let Some((first, _)) = joined.entries.pop_if(|(first, last)| first.entry >= *last) {
            self.open_ranges -= 1;
            count(&mut self.roles, joined, |it| it.ranges -= 1);
            self.firsts.remove(&(first, txn));
        } else if let Some((_, last)) = joined.entries.last_mut() {
            *last -= 1;
        }
    }

    fn end(&mut self, txn: TxnId, decision: TxnDecision) {
        let Some(joined) = self.open.remove(&txn) else {
            return;
        };
        let (ranges, weight_before) = (joined.entries.len(), self.reserved_weight);
        self.open_ranges -= ranges;
        if let Some(first) = joined.first() {
            self.firsts.remove(&(first, txn));
            if decision != TxnDecision::Cancelled {
                self.note_end(txn);
            }
        }
        if decision == TxnDecision::Cancelled {
            if self.cancelled.len() >= CANCELLED_MAX {
                self.cancelled.pop_front();
            }
            self.cancelled.push_back((txn, joined.deadline_ms));
        }
        if decision != TxnDecision::Committed {
            joined
                .entries
                .into_iter()
                .for_each(|(first, last)| _ = self.aborted.insert_range(first, last));
        }
        for key in joined.reserved {
            if let Entry::Occupied(mut holders) = self.reserved.entry(key) {
                let held = remove_holder(holders.get_mut(), txn);
                self.reserved_weight -= held.map_or(0, |it| PendingTxnAck::weight(&it.ack_set));
                if holders.get().is_empty() {
                    holders.remove();
                }
            }
        }
        let through = self
            .through
            .extract_if(.., |_, (holder, ..)| *holder == txn);
        self.variable_bytes -= through.map(|(_, it)| set_bytes(it)).sum::<usize>();
        self.variable_bytes -= joined.role.len();
        if let Entry::Occupied(mut of_role) = self.roles.entry(joined.role) {
            let usage = of_role.get_mut();
            usage.open -= 1;
            usage.ranges -= ranges;
            usage.reserved_weight -= weight_before - self.reserved_weight;
            if usage.open == 0 {
                self.variable_bytes -= of_role.remove_entry().0.len();
            }
        }
    }

    fn note_end(&mut self, txn: TxnId) {
        if self.ended_by_clients.len() >= ENDED_MAX {
            self.ended_by_clients.pop_front();
        }
        self.ended_by_clients.push_back(txn);
    }

    /// Drops the aborted ranges before the topic's first remaining entry. Call this after a trim.
    pub(crate) fn trimmed(&mut self, ledgers: &TopicLedgerList) {
        let kept = ledgers.first().unwrap_or(Position::LATEST);
        self.aborted.remove_before(kept);
    }

    /// Removes the pending transactional acknowledgments of a deleted cursor.
    pub fn forget_cursor(&mut self, cursor: CursorId) {
        self.variable_bytes -= self.through.remove(&cursor).map_or(0, set_bytes);
        if self.reserved_entries(cursor).next().is_none() {
            return;
        }
        let removed = self.reserved.extract_if(.., |(of, _), _| *of == cursor);
        for (txn, held) in removed.flat_map(|(_, holders)| holders) {
            let weight = PendingTxnAck::weight(&held.ack_set);
            self.reserved_weight -= weight;
            if let Some(joined) = self.open.get(&txn) {
                count(&mut self.roles, joined, |it| it.reserved_weight -= weight);
            }
        }
        self.open
            .values_mut()
            .for_each(|joined| joined.reserved.retain(|(of, _)| *of != cursor));
    }

    /// Returns the changes that rebuild the participant's state. They omit the aborted entries.
    pub(super) fn changes(&self) -> impl Iterator<Item = TxnStateChange> {
        let open = self.open.iter().flat_map(move |(&txn, joined)| {
            let join = TxnStateChange::Joined {
                txn,
                role: joined.role.clone(),
                deadline_ms: joined.deadline_ms,
            };
            let sent = joined
                .entries
                .iter()
                .map(move |&(first, last)| TxnStateChange::Sent { txn, first, last });
            let reserve =
                move |(cursor, at, it): (_, _, &PendingTxnAck)| TxnStateChange::Reserved {
                    txn,
                    cursor,
                    at,
                    reservation: it.clone(),
                };
            [join].into_iter().chain(sent).chain(
                self.reserved_by(txn)
                    .filter(|it| it.0 < FIRST_TRANSIENT)
                    .map(reserve),
            )
        });
        let through = self
            .through
            .range(..FIRST_TRANSIENT)
            .map(
                |(&cursor, (txn, at, ack_set))| TxnStateChange::ReservedThrough {
                    txn: *txn,
                    cursor,
                    at: *at,
                    ack_set: ack_set.clone(),
                },
            );
        let ended = self
            .ended_by_clients
            .iter()
            .map(|&txn| TxnStateChange::EndedByClient { txn });
        // These come first, because a topic may have joined such a transaction again.
        let cancelled = self.cancelled.iter().flat_map(|&(txn, deadline_ms)| {
            let (role, decision) = (String::new(), TxnDecision::Cancelled);
            [
                TxnStateChange::Joined {
                    txn,
                    role,
                    deadline_ms,
                },
                TxnStateChange::Ended { txn, decision },
            ]
        });
        cancelled.chain(open).chain(through).chain(ended)
    }
}
