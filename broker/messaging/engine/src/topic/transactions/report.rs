//! Reports on transactions for statistics, metrics and diagnosis. Nothing here affects how
//! transactions are handled.

use std::collections::BTreeMap;

use vela_log::transactions::{CoordinatorTxnRecord, TxnDecision, TxnId, TxnParticipantState};
use vela_log::{CursorId, Position};

use super::{live, stored};
use crate::admin::AdminResponse;
use crate::admin::diagnosis::{BlockingTransaction, WaitDiagnosis, WaitReason, WaitSeverity};
use crate::admin::transactions::{
    ActiveTransaction, DURATIONS_MS, EntryTransactionState, TopicTransactionCounts,
    TransactionCounts, TransactionResponse, TxnCoordinatorMetrics,
};
use crate::base::keys::SubscriptionKey;
use crate::base::meter::WindowedHistogram;
use crate::base::time::Now;
use crate::subscription::Subscription;
use crate::topic::Topic;

/// Duration in milliseconds after which an open transaction is reported as having stopped its
/// topic; the Java client's default timeout.
const STOPS_MS: u64 = 60_000;

/// Measurements of a topic's transactions since its shard was loaded.
#[derive(Default)]
pub(super) struct TopicTransactionMetrics {
    records: u64,
    /// A histogram of transaction durations. Only a coordinator has one.
    durations: Option<Box<WindowedHistogram<{ DURATIONS_MS.len() + 1 }>>>,
    /// The time at which each open transaction joined the topic, in milliseconds since the Unix
    /// epoch.
    joined_ms: BTreeMap<TxnId, u64>,
    subscriptions: BTreeMap<CursorId, TopicTransactionCounts>,
}

impl TopicTransactionMetrics {
    pub(super) fn logged(&mut self) {
        self.records += 1;
    }

    pub(super) fn joined(&mut self, txn: TxnId, now: Now) {
        self.joined_ms.insert(txn, now.wall_ms);
    }

    pub(super) fn decided(&mut self, opened_ms: u64, now: Now) {
        let took = now.wall_ms.saturating_sub(opened_ms);
        let class = DURATIONS_MS.partition_point(|bound| *bound < took);
        self.durations.get_or_insert_default().count(class, now.ms);
    }
}

/// Records the outcome of a transaction that had acknowledged messages on the subscriptions `subs`.
pub(super) fn finished(
    topic: &mut Topic,
    txn: TxnId,
    decision: TxnDecision,
    subs: impl Iterator<Item = SubscriptionKey>,
) {
    live(topic).measures.joined_ms.remove(&txn);
    let Some(live) = &mut topic.transactions else {
        return;
    };
    let (tallies, cursors) = (&mut live.measures.subscriptions, &topic.state.cursors);
    for cursor in subs.filter_map(|key| topic.subs[key].cursor) {
        let tally = tallies.entry(cursor).or_default();
        match decision {
            TxnDecision::Committed => tally.committed += 1,
            TxnDecision::Aborted | TxnDecision::Cancelled => tally.aborted += 1,
        }
    }
    if tallies.len() > 2 * cursors.len() {
        tallies.retain(|cursor, _| cursors.contains_key(cursor));
    }
}

/// Resets the topic's participant counters, as an unload does. A coordinator's counters are kept.
pub(crate) fn reset(topic: &mut Topic) {
    if let Some(live) = &mut topic.transactions {
        live.counts = TransactionCounts::default();
        live.measures.subscriptions.clear();
    }
}

/// Returns the counts of transactions in which the topic takes part, or `None` if it never took
/// part in one.
pub(crate) fn of_topic(topic: &Topic) -> Option<TopicTransactionCounts> {
    let open = stored(topic)?.participant.open().len() as u64;
    let counts = topic.transactions.as_ref().map(|live| live.counts);
    let counts = counts.unwrap_or_default();
    (!super::is_coordinator(topic)).then_some(TopicTransactionCounts {
        open,
        committed: counts.committed,
        aborted: counts.aborted,
    })
}

/// Returns the counts of finished transactions that acknowledged messages on a subscription, or
/// `None` if there are none.
pub(crate) fn of_subscription(
    topic: &Topic,
    key: SubscriptionKey,
) -> Option<TopicTransactionCounts> {
    let tallies = &topic.transactions.as_ref()?.measures.subscriptions;
    tallies.get(&topic.subs[key].cursor?).copied()
}

/// Returns the coordinator's metrics, or `None` if the topic is not a transaction coordinator.
pub(crate) fn of_coordinator(topic: &mut Topic, now: Now) -> Option<Box<TxnCoordinatorMetrics>> {
    let coordinator = stored(topic).map(|it| &it.coordinator);
    let active = coordinator.filter(|it| it.last() > 0)?.active();
    let oldest_ms = active.values().next().map_or(0, |it| it.opened_ms);
    let (active, live) = (active.len() as u64, live(topic));
    let durations = live.measures.durations.as_mut();
    Some(Box::new(TxnCoordinatorMetrics {
        active,
        oldest_ms,
        counts: live.coordinated,
        records: live.measures.records,
        durations: durations.map(|it| it.last(now.ms)).unwrap_or_default(),
    }))
}

fn wait(
    topic: &Topic,
    txn: TxnId,
    cause: fn(BlockingTransaction) -> WaitReason,
    at: Position,
    now: Now,
) -> Option<WaitDiagnosis> {
    let joined = stored(topic)?.participant.open().get(&txn)?;
    let cause = cause(BlockingTransaction {
        txn,
        role: joined.role.clone(),
        deadline_ms: joined.deadline_ms,
        position: at,
    });
    // A transaction that joined before the shard was loaded has no recorded join time, and counts
    // as old.
    let since = topic
        .transactions
        .as_ref()
        .and_then(|live| live.measures.joined_ms.get(&txn));
    let since_ms = since.copied().unwrap_or(0);
    let severity = match now.wall_ms.saturating_sub(since_ms) {
        ..STOPS_MS => WaitSeverity::Waiting,
        _ => WaitSeverity::Stopped,
    };
    Some(WaitDiagnosis::new(cause, severity, since_ms))
}

/// Returns a diagnosis for the open transaction that blocks all consumers of the topic, if any.
pub(crate) fn topic_wait(topic: &Topic, now: Now) -> Option<WaitDiagnosis> {
    let (first, txn) = stored(topic)?.participant.first_open()?;
    wait(topic, txn, WaitReason::OpenTransaction, first, now)
}

/// Returns a diagnosis for the open transaction that has acknowledged the first entry of a
/// subscription's backlog, if any.
pub(crate) fn ack_wait(topic: &Topic, sub: &Subscription, now: Now) -> Option<WaitDiagnosis> {
    let part = &stored(topic)?.participant;
    let acks = sub.acks(&topic.state);
    let first = acks.next_unacked(&topic.state.ledgers, acks.mark_delete())?;
    let txn = reserver(part, sub.cursor?, first, None)?;
    wait(topic, txn, WaitReason::TransactionAcks, first, now)
}

/// Returns a transaction that has acknowledged an entry or a part of it. With an `index`, the
/// transaction must have acknowledged that message of the batch.
fn reserver(
    part: &TxnParticipantState,
    cursor: CursorId,
    at: Position,
    index: Option<u32>,
) -> Option<TxnId> {
    // A set bit is a message that the ack does not cover. The batch size is 0 if it is unknown.
    let takes = |ack_set: &[i64], size: u32| {
        index.is_none_or(|index| {
            let word = ack_set.get(index as usize / 64).copied().unwrap_or(0);
            (word >> (index % 64)) & 1 == 0 && (size == 0 || index < size)
        })
    };
    let cumulative = part
        .through()
        .get(&cursor)
        .filter(|(_, through, ack_set)| at < *through || at == *through && takes(ack_set, 0));
    let mut individual = part.reservations(cursor, at);
    let individual = individual.find(|(_, it)| takes(&it.ack_set, it.batch_size));
    individual
        .map(|(txn, _)| txn)
        .or(cumulative.map(|(txn, ..)| *txn))
}

pub(super) fn entry(
    topic: &Topic,
    at: Position,
    subscription: Option<&str>,
    batch_index: Option<u32>,
) -> AdminResponse {
    let sub = match subscription.map(|name| topic.sub_names.get(name)) {
        Some(None) => return AdminResponse::NoSubscription,
        key => key.flatten().map(|key| &topic.subs[*key]),
    };
    let part = stored(topic).map(|it| &it.participant);
    let reserved = part.zip(sub.and_then(|sub| sub.cursor));
    AdminResponse::Transaction(TransactionResponse::Entry(EntryTransactionState {
        is_aborted: part.is_some_and(|part| part.is_aborted(at)),
        is_open: part.is_some_and(|part| part.sender_of(at).is_some()),
        is_readable: at <= topic.last_readable(),
        is_reserved: reserved
            .is_some_and(|(part, cursor)| reserver(part, cursor, at, batch_index).is_some()),
        is_passed: sub.is_some_and(|sub| at <= sub.mark_delete(&topic.state)),
    }))
}

pub(super) fn active((txn, it): (&TxnId, &CoordinatorTxnRecord)) -> ActiveTransaction {
    ActiveTransaction {
        txn: *txn,
        role: it.role.clone(),
        opened_ms: it.opened_ms,
        deadline_ms: it.deadline_ms,
        is_committed: it
            .decision
            .map(|decision| decision == TxnDecision::Committed),
        topics: it.topics.iter().cloned().collect(),
    }
}

pub(super) fn transaction(topic: &Topic, txn: TxnId) -> AdminResponse {
    let coordinator = stored(topic).map(|it| &it.coordinator);
    let found = coordinator.and_then(|it| it.active().get_key_value(&txn));
    let decision = coordinator.and_then(|it| it.decision(txn));
    AdminResponse::Transaction(TransactionResponse::Transaction {
        active: found.map(|found| Box::new(active(found))),
        is_committed: decision.map(|decision| decision == TxnDecision::Committed),
    })
}
