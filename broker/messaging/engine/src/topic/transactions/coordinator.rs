//! A transaction coordinator: opens, decides and times out transactions, and notifies their topics
//! of the outcome.

use std::collections::BTreeMap;

use vela_base::invariant::broken;
use vela_log::transactions::{CoordinatorTxnRecord, TxnDecision, TxnId, TxnStateChange};

use super::shares::{TransactionResourceCost, TransactionResourceUsage, TxnQuotasByRole};
use super::{ask, change, live, report, stored};
use crate::admin::transactions::{TransactionRequest, TransactionResponse, TxnCoordinatorStats};
use crate::admin::{AdminResponder, AdminResponse};
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::timers::TopicTimerAction;
use crate::commit::{AfterCommitResponse, BROKEN};
use crate::name::TopicName;
use crate::topic::{Topic, TopicContext};

/// Maximum transaction timeout in milliseconds. An open transaction blocks the consumers of its
/// topics.
const TIMEOUT_MAX_MS: u64 = 24 * 3600 * 1000;
/// Maximum number of topics in one transaction.
const TOPICS_MAX: usize = 4096;
/// Number of low bits of a transaction number that are a counter. The high bits are a ledger id,
/// which is never reused, not even after a restore.
const COUNTER_BITS: u32 = 16;
/// How long END_TXN waits for the topics to confirm, in milliseconds; the outcome is final
/// regardless. Failed notifications are retried at the same interval.
const PATIENCE_MS: u64 = 1000;
/// Interval after which a topic that has not responded is notified of the outcome again, in
/// milliseconds.
const SILENCE_MS: u64 = 30_000;

/// The in-memory state of a transaction that is not completed yet.
#[derive(Default)]
pub(super) struct CoordinatorActiveTxnState {
    /// The deadline of the transaction's timer.
    timer_at: Option<u64>,
    holding: TransactionResourceUsage,
    /// Once the decision is committed: the topics that have not confirmed it, each with the time at
    /// which to notify it again.
    untold: Option<BTreeMap<String, u64>>,
    /// The number of times the coordinator has checked for topics to notify.
    rounds: u64,
    /// The pending END_TXN requests. Each session bounds its own number.
    waiting: Vec<AdminResponder>,
}

fn active(topic: &Topic, txn: TxnId) -> Option<&CoordinatorTxnRecord> {
    stored(topic)?.coordinator.active().get(&txn)
}

fn running(topic: &mut Topic, txn: TxnId) -> &mut CoordinatorActiveTxnState {
    live(topic).running.entry(txn).or_default()
}

fn roles(topic: &mut Topic) -> &mut TxnQuotasByRole {
    live(topic).roles.get_or_insert_default()
}

fn set_timer(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId, at: Option<u64>) {
    let timer = topic.timer(TopicTimerAction::Transaction(txn));
    if let Some(before) = std::mem::replace(&mut running(topic, txn).timer_at, at) {
        cx.timers.cancel(before, timer);
    }
    at.into_iter().for_each(|at| cx.timers.set(at, timer));
}

fn not_found(txn: TxnId) -> AdminResponse {
    AdminResponse::Transaction(TransactionResponse::NotFound(format!(
        "Transaction {txn} is not known"
    )))
}

/// Returns the response for a transaction that was never opened or whose outcome is no longer
/// remembered.
fn unknown(topic: &Topic, cx: &mut TopicContext<'_>, txn: TxnId) -> AdminResponse {
    if stored(topic).is_none_or(|it| txn.number() > it.coordinator.forgotten()) {
        return not_found(txn);
    }
    let lapses = &mut cx.engine.counters.lapses;
    lapses.report(
        DroppedGuaranteeReason::TransactionOutcomes,
        format_args!("{txn}"),
        cx.now,
    );
    AdminResponse::Transaction(TransactionResponse::NotFound(format!(
        "The outcome of transaction {txn} is forgotten: it may have been committed"
    )))
}

/// Returns the error for a request on a finished transaction. Flink interprets InvalidTxnStatus as
/// "already committed", so an aborted transaction is reported as not found.
fn has_ended(txn: TxnId, decision: TxnDecision) -> AdminResponse {
    AdminResponse::Transaction(match decision {
        TxnDecision::Committed => {
            TransactionResponse::WrongState(format!("Transaction {txn} is committed"))
        }
        TxnDecision::Aborted | TxnDecision::Cancelled => TransactionResponse::NotFound(format!(
            "Transaction {txn} was aborted, or has timed out"
        )),
    })
}

pub(super) fn open(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    role: String,
    timeout_ms: u64,
) -> AdminResponse {
    let most = cx.engine.settings.max_active_transactions_per_coordinator;
    if timeout_ms > TIMEOUT_MAX_MS {
        return AdminResponse::NotAllowed(format!(
            "The timeout of a transaction may be at most {TIMEOUT_MAX_MS} ms, not {timeout_ms}"
        ));
    }
    if let Err(refusal) = roles(topic).may_open(&cx.engine.account, &role, most as u64) {
        return refusal;
    }
    let (coordinator, live) = (
        u64::from(topic.name.partition().unsigned_abs()),
        live(topic),
    );
    if live.next.trailing_zeros() >= COUNTER_BITS {
        let Ok(ledger) = cx.commits.log.ids.assign() else {
            return AdminResponse::Crowded(
                "The metadata store has not reserved ids yet; try again".into(),
            );
        };
        live.next = (ledger.unsigned_abs() + 1).saturating_mul(1 << COUNTER_BITS);
    }
    let Some(txn) = TxnId::new(coordinator, live.next) else {
        return AdminResponse::NotAllowed("The ids of transactions are used up".into());
    };
    live.next += 1;
    live.coordinated.created += 1;
    running(topic, txn).holding = roles(topic).open(&cx.engine.account, &role);
    let (opened_ms, deadline_ms) = (cx.now.wall_ms, cx.now.wall_ms + timeout_ms);
    change(
        topic,
        cx,
        &TxnStateChange::Opened {
            txn,
            role,
            opened_ms,
            deadline_ms,
        },
    );
    set_timer(topic, cx, txn, Some(cx.now.ms + timeout_ms));
    AdminResponse::Transaction(TransactionResponse::Opened(txn))
}

/// Returns the commit or abort decision recorded in the log, or `None` if the transaction is open
/// or unknown.
///
/// A broker whose shard was taken over does not know the transactions that the new owner has
/// opened, and "unknown" is interpreted as "aborted". So in a cluster, that response waits for the
/// commit of a no-op record, which only the current owner can commit.
fn logged_decision(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
) -> Option<TxnDecision> {
    let last = stored(topic).map_or(0, |it| it.coordinator.last());
    if txn.number() > last && cx.engine.cluster.is_some() {
        change(topic, cx, &TxnStateChange::Done { txn });
    }
    stored(topic)?.coordinator.decision(txn)
}

/// Returns the decision on a transaction for a role that may access it, or `Ok(None)` while it is
/// open. An overdue transaction is aborted first, so that a late timer cannot let it commit.
fn decision_of(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    role: Option<&str>,
) -> Result<Option<TxnDecision>, AdminResponse> {
    let Some(found) = active(topic, txn) else {
        let decision = logged_decision(topic, cx, txn);
        return decision.map(Some).ok_or_else(|| unknown(topic, cx, txn));
    };
    if found.decision.is_none() && role.is_some_and(|role| role != found.role) {
        return Err(not_found(txn));
    }
    if found.decision.is_none() && cx.now.wall_ms >= found.deadline_ms {
        time_out(topic, cx, txn);
        return Ok(Some(TxnDecision::Cancelled));
    }
    Ok(found.decision)
}

pub(super) fn add(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    role: Option<&str>,
    mut topics: Vec<String>,
) -> AdminResponse {
    let found = match (decision_of(topic, cx, txn, role), active(topic, txn)) {
        (Ok(None), Some(found)) => found,
        (Ok(decision), _) => return has_ended(txn, decision.unwrap_or(TxnDecision::Cancelled)),
        (Err(answer), _) => return answer,
    };
    let added = TransactionResponse::Added {
        role: found.role.clone(),
        deadline_ms: found.deadline_ms,
    };
    topics.retain(|name| !found.topics.contains(name));
    if topics.is_empty() {
        return AdminResponse::Transaction(added);
    }
    if found.topics.len() + topics.len() > TOPICS_MAX {
        return AdminResponse::NotAllowed(format!(
            "A transaction may have at most {TOPICS_MAX} topics and partitions"
        ));
    }
    let (account, live) = (&cx.engine.account, live(topic));
    let holding = &mut live.running.entry(txn).or_default().holding;
    let (roles, wanted) = (
        live.roles.get_or_insert_default(),
        TransactionResourceCost::of(account, &topics),
    );
    if let Err(refusal) = roles.may_add(account, holding, wanted) {
        return refusal;
    }
    roles.add(holding, wanted);
    for name in topics {
        change(topic, cx, &TxnStateChange::Added { txn, topic: name });
    }
    AdminResponse::Transaction(added)
}

pub(super) fn end(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    (txn, role): (TxnId, Option<&str>),
    wanted: TxnDecision,
) {
    let commits = |decision| decision == TxnDecision::Committed;
    let answer = match decision_of(topic, cx, txn, role) {
        Ok(None) => {
            running(topic, txn).waiting.push(responder);
            return decide(topic, cx, txn, wanted);
        }
        Ok(Some(decision)) if commits(decision) == commits(wanted) => AdminResponse::Done,
        Ok(Some(decision)) => has_ended(txn, decision),
        Err(answer) => answer,
    };
    topic.answer_after_commit(cx, responder, answer);
}

pub(super) fn outcome(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) -> AdminResponse {
    AdminResponse::Transaction(match logged_decision(topic, cx, txn) {
        None if active(topic, txn).is_some() => TransactionResponse::Open,
        decision => TransactionResponse::Outcome(decision.unwrap_or(TxnDecision::Cancelled)),
    })
}

fn time_out(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    let role = active(topic, txn).map_or("", |found| &found.role);
    tracing::debug!(%txn, role, "a transaction has timed out, and is aborted");
    live(topic).coordinated.timed_out += 1;
    decide(topic, cx, txn, TxnDecision::Cancelled);
}

fn decide(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId, decision: TxnDecision) {
    let counts = &mut live(topic).coordinated;
    *match decision {
        TxnDecision::Committed => &mut counts.committed,
        TxnDecision::Aborted | TxnDecision::Cancelled => &mut counts.aborted,
    } += 1;
    if let Some(opened_ms) = active(topic, txn).map(|found| found.opened_ms) {
        live(topic).measures.decided(opened_ms, cx.now);
    }
    change(topic, cx, &TxnStateChange::Decided { txn, decision });
    set_timer(topic, cx, txn, None);
    topic.respond_after_commit(cx, AfterCommitResponse::Decided(txn));
}

/// Starts notifying the transaction's topics, now that its decision is committed to the log.
pub(crate) fn decided(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    let topics = active(topic, txn)
        .into_iter()
        .flat_map(|found| &found.topics);
    running(topic, txn).untold = Some(topics.map(|name| (name.clone(), 0)).collect());
    tell(topic, cx, txn);
}

/// Fails the pending END_TXN requests because the decision could not be committed. The decision may
/// be lost, so it must not be reported before the next restart.
pub(crate) fn decision_failed(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    for responder in std::mem::take(&mut running(topic, txn).waiting) {
        cx.engine
            .answer(responder, AdminResponse::Failed(BROKEN.into()));
    }
}

fn answer_waiting(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    for responder in std::mem::take(&mut running(topic, txn).waiting) {
        cx.engine.answer(responder, AdminResponse::Done);
    }
}

/// Sends the transaction's outcome to the topics whose notification is due.
fn tell(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    let Some(decision) = active(topic, txn).and_then(|found| found.decision) else {
        return broken!("{txn} is told to its topics, and is not decided");
    };
    let (mut due, untold) = (
        Vec::new(),
        running(topic, txn).untold.get_or_insert_default(),
    );
    untold.retain(|name, at| {
        let Ok(name) = TopicName::parse(name) else {
            return false;
        };
        if *at <= cx.now.ms {
            *at = cx.now.ms + SILENCE_MS;
            due.push(name);
        }
        true
    });
    if untold.is_empty() {
        return complete(topic, cx, txn);
    }
    for name in due {
        ask(
            topic,
            cx,
            name,
            txn,
            TransactionRequest::Finish { txn, decision },
        );
    }
    let rounds = &mut running(topic, txn).rounds;
    *rounds += 1;
    // Back off after repeated attempts: an unavailable shard may stay so for long.
    let pause = if *rounds <= SILENCE_MS / PATIENCE_MS {
        PATIENCE_MS
    } else {
        SILENCE_MS
    };
    set_timer(topic, cx, txn, Some(cx.now.ms + pause));
}

/// Handles a topic's response to the outcome notification. A topic that does not exist counts as
/// having confirmed.
pub(super) fn told(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    name: &str,
    answer: &AdminResponse,
) {
    // A response to a repeated request, or to a request from the shard's previous owner, may find
    // nothing to do.
    let Some(untold) = live(topic)
        .running
        .get_mut(&txn)
        .and_then(|it| it.untold.as_mut())
    else {
        return;
    };
    if !matches!(answer, AdminResponse::Done | AdminResponse::NoTopic) {
        tracing::debug!(%txn, topic = name, ?answer, "the outcome of a transaction is sent to a topic again");
        return untold.get_mut(name).into_iter().for_each(|at| *at = 0);
    }
    if untold.remove(name).is_some() && untold.is_empty() {
        complete(topic, cx, txn);
    }
}

fn complete(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    answer_waiting(topic, cx, txn);
    set_timer(topic, cx, txn, None);
    if let Some(done) = live(topic).running.remove(&txn) {
        roles(topic).release(done.holding);
    }
    change(topic, cx, &TxnStateChange::Done { txn });
}

/// Handles a transaction's timer: times out an open transaction, or retries the notifications of a
/// decided one.
pub(crate) fn on_timer(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    match active(topic, txn).map(|found| found.decision) {
        Some(None) => time_out(topic, cx, txn),
        Some(Some(_)) => {
            answer_waiting(topic, cx, txn);
            tell(topic, cx, txn);
        }
        None => broken!("{txn} is done, and has a timer"),
    }
}

/// Responds to all pending END_TXN requests before the shard moves, because the topics'
/// confirmations cannot reach a moving shard.
pub(crate) fn begin_drain(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let running = topic
        .transactions
        .iter_mut()
        .flat_map(|live| live.running.values_mut());
    let waiting: Vec<_> = running
        .flat_map(|it| std::mem::take(&mut it.waiting))
        .collect();
    for responder in waiting {
        topic.answer_after_commit(cx, responder, AdminResponse::Done);
    }
}

pub(super) fn resume(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let all = stored(topic)
        .into_iter()
        .flat_map(|it| it.coordinator.active());
    let (account, mut roles, mut loaded) =
        (&cx.engine.account, None::<Box<TxnQuotasByRole>>, Vec::new());
    for (txn, it) in all {
        let roles = roles.get_or_insert_default();
        let mut holding = roles.open(account, &it.role);
        roles.add(
            &mut holding,
            TransactionResourceCost::of(account, &it.topics),
        );
        loaded.push((*txn, holding, it.deadline_ms, it.decision));
    }
    live(topic).roles = roles;
    for (txn, holding, deadline_ms, decision) in loaded {
        running(topic, txn).holding = holding;
        // The wall clock may have been set back since.
        let left = deadline_ms
            .saturating_sub(cx.now.wall_ms)
            .min(TIMEOUT_MAX_MS);
        match decision {
            None => set_timer(topic, cx, txn, Some(cx.now.ms + left)),
            Some(_) => decided(topic, cx, txn),
        }
    }
}

pub(super) fn describe(topic: &Topic) -> AdminResponse {
    let mut stats = TxnCoordinatorStats::default();
    if let Some(coordinator) = stored(topic).map(|it| &it.coordinator) {
        (stats.last, stats.forgotten) = (coordinator.last(), coordinator.forgotten());
        stats.active = coordinator.active().iter().map(report::active).collect();
    }
    stats.counts = topic
        .transactions
        .as_ref()
        .map(|live| live.coordinated)
        .unwrap_or_default();
    AdminResponse::Transaction(TransactionResponse::Coordinator(Box::new(stats)))
}
