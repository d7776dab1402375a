//! A topic as a transaction participant: joining, storing entries and acknowledgments, and applying
//! the outcome.

use std::collections::{BTreeMap, BTreeSet};

use vela_limiter::Kind;
use vela_log::CursorId;
use vela_log::transactions::{TxnDecision, TxnId, TxnParticipantState, TxnStateChange};
use vela_proto::ServerError;

use super::{ask, change, live, payer, recharge, report, revocation, shares, stored};
use crate::access::authorization::shares::allows_role;
use crate::admin::AdminResponse;
use crate::admin::transactions::{
    TopicOpenTxnInfo, TopicTransactionStats, TransactionRequest, TransactionResponse,
    coordinator_topic,
};
use crate::base::keys::{ConsumerKey, SubscriptionKey};
use crate::base::timers::TopicTimerAction;
use crate::message::{StaticServerError, TransactionalAck};
use crate::subscription::selection::excerpts::FilteredBatchAckMapper;
use crate::subscription::{reservations, roles};
use crate::topic::ledgers::NOT_INDEXED;
use crate::topic::produce::terminate;
use crate::topic::replicated_subscriptions::CursorAckSnapshot;
use crate::topic::{Topic, TopicContext};

/// Maximum number of transactions that may be open on a topic. Like the next limit, it has an
/// additional [reserve](allows_role) for roles that use little.
const OPEN_MAX: usize = 10_000;
/// Maximum number of entry ranges in open transactions per topic.
const RANGES_MAX: usize = 1_048_576;
/// Interval between checks of the open transactions, in milliseconds. The coordinator is asked
/// about a transaction that is open in two consecutive checks.
const CHECK_MS: u64 = 30_000;

pub(super) const NOT_OPEN: StaticServerError = (
    ServerError::NotAllowedError,
    "the transaction is not open on this topic: it has ended or timed out, or the topic was not added to it",
);
const TOO_MANY_RANGES: StaticServerError = (
    ServerError::NotAllowedError,
    "the topic has too many ranges of messages in transactions: end transactions sooner, and complete any upgrade of the cluster",
);
pub(super) const FOREIGN: StaticServerError = (
    ServerError::NotAllowedError,
    "the transaction belongs to another role",
);
/// Not a temporary error: a resend would hold up the commits that free this memory.
const NO_MEMORY: StaticServerError = (
    ServerError::NotAllowedError,
    "the broker is short of memory for transactions (memoryLimit): end transactions sooner",
);

pub(super) fn part(topic: &Topic) -> Option<&TxnParticipantState> {
    stored(topic).map(|it| &it.participant)
}

/// Returns whether an open transaction has entries in this topic, whether or not they are persisted
/// yet.
pub(crate) fn has_open_entries(topic: &Topic) -> bool {
    part(topic).is_some_and(|part| part.first_open().is_some())
}

pub(super) fn is_open(topic: &Topic, txn: TxnId) -> bool {
    part(topic).is_some_and(|part| part.open().contains_key(&txn))
}

pub(super) fn is_foreign(topic: &Topic, txn: TxnId, role: Option<&str>) -> bool {
    let joined = part(topic).and_then(|part| part.open().get(&txn));
    joined.zip(role).is_some_and(|(it, role)| it.role != role)
}

fn admit(topic: &Topic, cx: &TopicContext<'_>, bytes: usize) -> Result<(), StaticServerError> {
    let admitted = cx
        .engine
        .account
        .admit(Kind::Transactions, payer(topic), bytes as u64);
    admitted.map_err(|_| NO_MEMORY)
}

/// Checks that the topic may have one more range of entries of the open transaction `txn`.
pub(super) fn admit_range(
    topic: &Topic,
    cx: &TopicContext<'_>,
    txn: TxnId,
) -> Result<(), StaticServerError> {
    let has_room = |part: &TxnParticipantState| {
        let own = part.usage_of_owner(txn).ranges;
        allows_role(RANGES_MAX, part.open_ranges(), own, 1)
    };
    if !part(topic).is_none_or(has_room) {
        return Err(TOO_MANY_RANGES);
    }
    admit(topic, cx, TxnParticipantState::RANGE_BYTES)
}

pub(super) fn join(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    role: String,
    deadline_ms: u64,
) -> AdminResponse {
    // Joining a non-persistent topic succeeds; the topic rejects the transactional SENDs and ACKs
    // instead.
    if is_open(topic, txn) || !topic.is_persistent() {
        return AdminResponse::Done;
    }
    let (all, own) = part(topic).map_or((0, 0), |it| (it.open().len(), it.usage_of(&role).open));
    if !allows_role(OPEN_MAX, all, own, 1) {
        return AdminResponse::NotAllowed(format!(
            "Topic {} has {all} open transactions, {own} of them of this role; the limit is {OPEN_MAX}",
            topic.name
        ));
    }
    let bytes = (TxnParticipantState::JOINED_BYTES + role.len()) as u64;
    if let Err(refusal) = shares::admit(&cx.engine.account, payer(topic), bytes) {
        return refusal;
    }
    change(
        topic,
        cx,
        &TxnStateChange::Joined {
            txn,
            role,
            deadline_ms,
        },
    );
    live(topic).counts.created += 1;
    live(topic).measures.joined(txn, cx.now);
    plan_check(topic, cx);
    AdminResponse::Done
}

/// Runs `append`, and records the entry that it stores as part of a transaction.
#[cold]
pub(crate) fn with_entry<T>(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    append: impl FnOnce(&mut Topic, &mut TopicContext<'_>) -> Result<T, StaticServerError>,
) -> Result<T, StaticServerError> {
    let first = topic.state.ledgers.next_position().ok_or(NOT_INDEXED)?;
    change(
        topic,
        cx,
        &TxnStateChange::Sent {
            txn,
            first,
            last: first.entry,
        },
    );
    append(topic, cx)
        .inspect(|_| revocation::check(topic, cx, txn, None))
        .inspect_err(|_| change(topic, cx, &TxnStateChange::Unsent { txn }))
}

/// Handles a transactional ACK. Either all of its message ids become pending acknowledgments of the
/// transaction, or none.
pub(crate) fn ack(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    consumer: ConsumerKey,
    mut ack: TransactionalAck,
) -> Option<StaticServerError> {
    cx.engine.counters.acks += ack.ids.len() as u64;
    if !is_open(topic, ack.txn) {
        return Some(NOT_OPEN);
    }
    if is_foreign(topic, ack.txn, ack.role.as_deref()) {
        return Some(FOREIGN);
    }
    let (subs, mut log) = topic.subscriptions(cx.commits);
    if let Err(refusal) = FilteredBatchAckMapper::new(&mut subs[key], cx.engine, &mut log, consumer)
        .transactional(&mut ack.ids)
    {
        return Some(refusal);
    }
    let sets = ack.ids.iter().map(|(id, _)| size_of_val(&*id.ack_set));
    let bytes = ack.ids.len() * TxnParticipantState::RESERVATION_BYTES + sets.sum::<usize>();
    if let Err(refusal) = admit(topic, cx, bytes) {
        return Some(refusal);
    }
    let (subs, mut log) = topic.subscriptions(cx.commits);
    let refusal =
        reservations::reserve(&mut subs[key], (key, consumer), cx.engine, &mut log, &ack).err();
    let count = refusal.map_or(ack.ids.len() as u64, |_| 0);
    subs[key].consumers[consumer].acked.add(count, cx.now.ms);
    recharge(topic, &cx.engine.account);
    topic.mark_dirty(cx.dirty);
    topic.update_unacked_state(cx, key);
    if refusal.is_none() {
        revocation::check(topic, cx, ack.txn, Some(key));
    }
    refusal
}

/// Applies the outcome of a transaction, unless that was done before.
pub(super) fn finish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    decision: TxnDecision,
) {
    let Some(part) = part(topic).filter(|_| is_open(topic, txn)) else {
        return;
    };
    let mut held = reservations::held_by(part, txn);
    let subs = topic
        .subs
        .iter(roles::any)
        .filter_map(|(key, sub)| Some((key, held.remove(&sub.reserver?)?)));
    let held: Vec<_> = subs.collect();
    // Apply the acks before logging the end: a crash in between leaves the transaction open, and
    // the coordinator sends the outcome again.
    for (key, held) in held.iter().filter(|_| decision == TxnDecision::Committed) {
        let consumption = CursorAckSnapshot::begin(topic, cx, *key, held.is_cumulative());
        let (subs, mut log) = topic.subscriptions(cx.commits);
        let named = reservations::commit(&mut subs[*key], cx.engine, &mut log, held, cx.now);
        if let Some(it) = consumption {
            it.end(topic, cx, named);
        }
    }
    change(topic, cx, &TxnStateChange::Ended { txn, decision });
    for (key, held) in &held {
        if decision == TxnDecision::Committed {
            reservations::pass_on(&mut topic.subs[*key], &topic.state, held);
        } else {
            reservations::give_back(&mut topic.subs[*key], cx.engine, &topic.state, held);
        }
        topic.update_unacked_state(cx, *key);
        terminate::announce_end(topic, cx, *key);
    }
    report::finished(topic, txn, decision, held.iter().map(|(key, _)| *key));
    let counts = &mut live(topic).counts;
    *match decision {
        TxnDecision::Committed => &mut counts.committed,
        TxnDecision::Aborted | TxnDecision::Cancelled => &mut counts.aborted,
    } += 1;
    topic.trim(cx.commits, cx.now);
    topic.mark_dirty(cx.dirty);
}

pub(super) fn plan_check(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if part(topic).is_some_and(|part| !part.open().is_empty()) && live(topic).seen.is_none() {
        live(topic).seen = Some(BTreeSet::new());
        cx.timers.set(
            cx.now.ms + CHECK_MS,
            topic.timer(TopicTimerAction::OpenTransactions),
        );
    }
}

/// Asks the coordinators for the outcome of transactions that were already open at the previous
/// check.
pub(crate) fn check(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let open: BTreeSet<_> = part(topic)
        .into_iter()
        .flat_map(|part| part.open().keys().copied())
        .collect();
    for txn in open.intersection(&live(topic).seen.take().unwrap_or_default()) {
        if let Some(coordinator) = coordinator_topic(txn.coordinator()) {
            ask(
                topic,
                cx,
                coordinator,
                *txn,
                TransactionRequest::Outcome(*txn),
            );
        }
    }
    plan_check(topic, cx);
    live(topic)
        .seen
        .iter_mut()
        .for_each(|seen| seen.clone_from(&open));
}

/// Handles the coordinator's response to a query for a transaction's outcome. After a failure, the
/// next check asks again.
pub(super) fn learn(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    answer: &AdminResponse,
) {
    match answer {
        AdminResponse::Transaction(TransactionResponse::Outcome(decision)) => {
            finish(topic, cx, txn, *decision)
        }
        AdminResponse::NoTopic => finish(topic, cx, txn, TxnDecision::Cancelled),
        _ => {}
    }
}

pub(super) fn describe(topic: &Topic) -> AdminResponse {
    let name = |cursor: CursorId| Some(topic.state.cursors.get(&cursor)?.name.clone());
    let joined = part(topic)
        .into_iter()
        .flat_map(|part| part.open().iter().map(move |open| (part, open)));
    let open = joined.map(|(part, (txn, joined))| {
        let mut cursors: BTreeMap<_, _> = part
            .reserved_by(*txn)
            .map(|(cursor, ..)| (cursor, None))
            .collect();
        let through = part
            .through()
            .iter()
            .filter(|(_, (holder, ..))| holder == txn);
        cursors.extend(through.map(|(cursor, (_, at, _))| (*cursor, Some(*at))));
        TopicOpenTxnInfo {
            txn: *txn,
            role: joined.role.clone(),
            deadline_ms: joined.deadline_ms,
            first: joined.first(),
            acknowledged: cursors
                .into_iter()
                .filter_map(|(cursor, at)| Some((name(cursor)?, at)))
                .collect(),
        }
    });
    AdminResponse::Transaction(TransactionResponse::Topic(Box::new(
        TopicTransactionStats {
            readable: topic.last_readable(),
            open: open.collect(),
            ranges: part(topic).map_or(0, TxnParticipantState::ranges) as u64,
            counts: topic
                .transactions
                .as_ref()
                .map(|live| live.counts)
                .unwrap_or_default(),
        },
    )))
}
