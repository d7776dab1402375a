//! Aborts the open transactions whose role has lost a permission that their commit would use.
//!
//! The topic decides this, because only it knows what a transaction has sent and acknowledged. Its
//! stored state suffices, so the check also covers transactions that were open at a restart.

use std::collections::{BTreeMap, BTreeSet};

use vela_log::transactions::{TxnDecision, TxnId};

use super::participant::{is_open, part};
use super::{ask, live};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::admin::transactions::{TransactionRequest, coordinator_topic};
use crate::base::keys::SubscriptionKey;
use crate::base::principal::Principal;
use crate::base::timers::TopicTimerAction;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext};

/// Interval at which the request to abort is repeated while the transaction is open, in
/// milliseconds.
const RETRY_MS: u64 = 1000;

/// Checks all open transactions of the topic against the current permissions.
pub(crate) fn check_all(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let Some(part) = part(topic).filter(|it| !it.open().is_empty()) else {
        return;
    };
    if cx.engine.settings.authorizer.is_none() {
        return;
    }
    let subs = topic.subs.values(roles::any);
    let names = BTreeMap::from_iter(subs.filter_map(|sub| Some((sub.reserver?, &*sub.name))));
    let sent = part.open().iter().filter(|(_, it)| it.first().is_some());
    let acks = part.reservers().filter_map(|(txn, cursor)| {
        let name = names.get(&cursor)?;
        Some((txn, Some(*name)))
    });
    let effects = sent.map(|(txn, _)| (*txn, None)).chain(acks);
    let denied = effects.filter_map(|(txn, name)| Some((txn, denial(topic, cx, txn, name)?)));
    for (txn, reason) in Vec::from_iter(denied) {
        abort(topic, cx, txn, &reason);
    }
}

/// Checks a transaction after one of its sends, or an acknowledgment on `subscription`. These may
/// have been in flight while [`check_all`] ran.
pub(super) fn check(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    txn: TxnId,
    subscription: Option<SubscriptionKey>,
) {
    let name = subscription.map(|key| &*topic.subs[key].name);
    if let Some(reason) = denial(topic, cx, txn, name) {
        abort(topic, cx, txn, &reason);
    }
}

/// Returns why the transaction's role may not acknowledge on `subscription`, or else produce.
fn denial(
    topic: &Topic,
    cx: &TopicContext<'_>,
    txn: TxnId,
    subscription: Option<&str>,
) -> Option<String> {
    let authorizer = cx.engine.settings.authorizer.as_ref()?;
    let owner = Principal::new(&*part(topic)?.open().get(&txn)?.role);
    let operation = subscription.map_or(Operation::Produce, |_| Operation::UseSubscription);
    let resource = ProtectedResource::topic(&topic.name, subscription);
    let permissions = &cx.engine.metadata.permissions;
    authorizer
        .check(permissions, Some(&owner), operation, resource)
        .err()
}

/// Has the coordinator abort a transaction that is open on this topic.
pub(super) fn abort(topic: &mut Topic, cx: &mut TopicContext<'_>, txn: TxnId, reason: &str) {
    if live(topic).revoked.insert(txn) {
        tracing::info!(%txn, ?reason, "an open transaction is aborted");
        ask_to_abort(topic, cx, txn);
        if live(topic).revoked.len() == 1 {
            plan_retry(topic, cx);
        }
    }
}

/// The coordinator ignores the request if it has decided already, and notifies all topics of the
/// outcome either way.
fn ask_to_abort(topic: &Topic, cx: &mut TopicContext<'_>, txn: TxnId) {
    if let Some(coordinator) = coordinator_topic(txn.coordinator()) {
        let request = TransactionRequest::End {
            txn,
            role: None,
            decision: TxnDecision::Cancelled,
        };
        ask(topic, cx, coordinator, txn, request);
    }
}

fn plan_retry(topic: &Topic, cx: &mut TopicContext<'_>) {
    let timer = topic.timer(TopicTimerAction::RevokedTransactions);
    cx.timers.set(cx.now.ms + RETRY_MS, timer);
}

/// Repeats the requests to abort that have had no effect yet.
pub(crate) fn retry(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let mut revoked: BTreeSet<_> = std::mem::take(&mut live(topic).revoked);
    revoked.retain(|txn| is_open(topic, *txn));
    for txn in &revoked {
        ask_to_abort(topic, cx, *txn);
    }
    if !revoked.is_empty() {
        plan_retry(topic, cx);
    }
    live(topic).revoked = revoked;
}
