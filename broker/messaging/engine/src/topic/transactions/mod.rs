//! The roles of topics in transactions: as participants, and as the storage of coordinators.
//!
//! 1. A session registers a topic with the coordinator, and then has that topic join the
//!    transaction. Only then does the topic accept the transaction's SENDs and ACKs, and only until
//!    it is notified of the outcome.
//! 2. The coordinator logs its decision. That is the commit point.
//! 3. The coordinator notifies each topic, retrying until the topic has logged the outcome.
//!
//! A topic also asks the coordinator about transactions that stay open. That covers a join that
//! raced with the end of the transaction.

pub(crate) mod coordinator;
pub(crate) mod participant;
pub(crate) mod report;
pub(crate) mod revocation;
pub(crate) mod sends;
mod shares;

use std::collections::{BTreeMap, BTreeSet};

use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::transactions::{TopicTxnState, TxnId, TxnStateChange};

use super::{Topic, TopicContext};
use crate::admin::transactions::{TransactionCounts, TransactionRequest};
use crate::admin::{AdminResponder, AdminResponse, InternalAdminCaller};
use crate::name::TopicName;

/// A topic's in-memory transaction state, which is not in the log and is reset when the shard is
/// loaded.
#[derive(Default)]
pub(crate) struct InMemoryTopicTxnState {
    /// The counts of transactions in which the topic was a participant.
    pub(crate) counts: TransactionCounts,
    /// The transactions that were open at the last check; `None` if no check is planned.
    seen: Option<BTreeSet<TxnId>>,
    /// The transactions that the topic is having aborted, as for lack of a permission. A retry is
    /// planned while there are any.
    revoked: BTreeSet<TxnId>,
    /// The counts of transactions that the topic has coordinated.
    pub(crate) coordinated: TransactionCounts,
    /// The number of the next transaction, or 0 if a new range of transaction numbers must be
    /// reserved.
    next: u64,
    running: BTreeMap<TxnId, coordinator::CoordinatorActiveTxnState>,
    /// The coordinator's resource usage per authenticated role. Only a coordinator has this.
    roles: Option<Box<shares::TxnQuotasByRole>>,
    /// Memory charge for stored transaction state. A coordinator's running transactions are charged
    /// to the authenticated roles that opened them instead.
    charge: Option<Charge>,
    /// Measurements for metrics and diagnosis.
    measures: report::TopicTransactionMetrics,
}

fn live(topic: &mut Topic) -> &mut InMemoryTopicTxnState {
    topic.transactions.get_or_insert_default()
}

fn stored(topic: &Topic) -> Option<&TopicTxnState> {
    topic.state.transactions.as_deref()
}

/// Appends a change to the log, and applies it.
fn change(topic: &mut Topic, cx: &mut TopicContext<'_>, change: &TxnStateChange) {
    let state = topic.state.change(&mut cx.commits.checkpoint);
    cx.commits.change_transactions(state, change);
    live(topic).measures.logged();
    recharge(topic, &cx.engine.account);
}

/// Returns the memory budget against which a topic's transaction state counts. This is separate
/// from the tenant's, so that consumers can still acknowledge in small transactions when the tenant
/// has filled its memory.
fn payer(topic: &Topic) -> Owner {
    let charge = topic
        .transactions
        .as_ref()
        .and_then(|it| it.charge.as_ref());
    let named = || Owner::tenant(&format!("{}/transactions", topic.name.tenant()));
    charge.map_or_else(named, Charge::owner)
}

/// Updates the memory charge to match the stored transaction state.
pub(crate) fn recharge(topic: &mut Topic, account: &Account) {
    let Some(stored) = stored(topic) else {
        return;
    };
    let fixed = size_of::<InMemoryTopicTxnState>() + size_of::<TopicTxnState>();
    let bytes = (fixed + stored.participant.bytes() + stored.coordinator.outcome_bytes()) as u64;
    match &mut live(topic).charge {
        Some(charge) => charge.set_roughly(bytes),
        None => live(topic).charge = Some(account.charge(Kind::Transactions, payer(topic), bytes)),
    }
}

/// Sends a request about a transaction to another topic. The answer comes to [`answered`], unless this shard moves.
fn ask(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    to: TopicName,
    txn: TxnId,
    request: TransactionRequest,
) {
    let is_coordinator = matches!(request, TransactionRequest::Finish { .. });
    let caller = InternalAdminCaller::Topic {
        topic: topic.name.clone(),
        txn,
        participant: is_coordinator.then(|| to.to_string()),
    };
    cx.engine.ask_topic(to, request, caller);
}

/// Handles a transaction request addressed to this topic, as a coordinator or as a participant.
pub(crate) fn handle(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    request: TransactionRequest,
) {
    let answer = match request {
        TransactionRequest::Open { role, timeout_ms } => {
            coordinator::open(topic, cx, role, timeout_ms)
        }
        TransactionRequest::Add { txn, role, topics } => {
            coordinator::add(topic, cx, txn, role.as_deref(), topics)
        }
        TransactionRequest::End {
            txn,
            role,
            decision,
        } => {
            return coordinator::end(topic, cx, responder, (txn, role.as_deref()), decision);
        }
        TransactionRequest::Outcome(txn) => coordinator::outcome(topic, cx, txn),
        TransactionRequest::Join {
            txn,
            role,
            deadline_ms,
        } => participant::join(topic, cx, txn, role, deadline_ms),
        TransactionRequest::Finish { txn, decision } => {
            participant::finish(topic, cx, txn, decision);
            AdminResponse::Done
        }
        TransactionRequest::DescribeCoordinator => {
            return cx.engine.answer(responder, coordinator::describe(topic));
        }
        TransactionRequest::DescribeTransaction(txn) => {
            return cx.engine.answer(responder, report::transaction(topic, txn));
        }
        TransactionRequest::DescribeTopic => {
            return cx.engine.answer(responder, participant::describe(topic));
        }
        TransactionRequest::DescribeEntry {
            position,
            subscription,
            batch_index,
        } => {
            let answer = report::entry(topic, position, subscription.as_deref(), batch_index);
            return cx.engine.answer(responder, answer);
        }
    };
    // Wait for the commit even if the request changed nothing, because the reported state may not
    // be committed yet.
    topic.answer_after_commit(cx, responder, answer);
}

/// Handles another topic's response: from a `participant` that was notified of the outcome, or else
/// from the coordinator that was asked for it.
pub(crate) fn answered(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    participant: Option<&str>,
    answer: &AdminResponse,
) {
    match participant {
        Some(name) => coordinator::told(topic, cx, txn, name, answer),
        None => participant::learn(topic, cx, txn, answer),
    }
}

/// Sets the transaction timers of a topic that was just loaded, and resumes completing decided
/// transactions. No client needs to be connected.
pub(crate) fn resume(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if stored(topic).is_some() {
        recharge(topic, &cx.engine.account);
        participant::plan_check(topic, cx);
        coordinator::resume(topic, cx);
    }
}

/// Whether deleting the topic would lose a coordinator or a part of an open transaction.
pub(crate) fn is_in_use(topic: &Topic) -> bool {
    is_coordinator(topic) || stored(topic).is_some_and(|it| !it.participant.open().is_empty())
}

/// Returns whether the topic has served as a transaction coordinator, and so stores transaction
/// outcomes.
pub(crate) fn is_coordinator(topic: &Topic) -> bool {
    stored(topic).is_some_and(|it| it.coordinator.last() > 0)
}
