//! Diagnostic findings about open Pulsar transactions.

use super::sentences::quoted;
use crate::clock::time;
use serde_json::{Value, json};
use vela_engine::admin::diagnosis::{BlockingTransaction, WaitReason};

/// The start of the advice for a client that waits for an open transaction. The output of
/// [`abort_command`] is appended.
pub(super) const REMEDY: &str = "wait for it to end, or abort it with ";

pub(super) fn holder(cause: &WaitReason) -> Option<&BlockingTransaction> {
    match cause {
        WaitReason::OpenTransaction(holder) | WaitReason::TransactionAcks(holder) => Some(holder),
        _ => None,
    }
}

pub(super) fn abort_command(BlockingTransaction { txn, .. }: &BlockingTransaction) -> String {
    let (most, least) = (txn.coordinator(), txn.number());
    format!("`vela transactions abort {most},{least}`")
}

/// Describes an open transaction as JSON. The transaction id is a string, because its second number
/// can be too large for JavaScript.
pub(super) fn json(holder: &BlockingTransaction) -> Value {
    json!({
        "id": holder.txn.to_string(),
        "role": (!holder.role.is_empty()).then_some(&holder.role),
        "deadline": time(holder.deadline_ms),
    })
}

fn name(holder: &BlockingTransaction) -> String {
    let role = match holder.role.as_str() {
        "" => String::new(),
        role => format!(" of role {}", quoted(role)),
    };
    let (txn, deadline) = (holder.txn, time(holder.deadline_ms));
    format!("transaction {txn}{role}, which times out at {deadline},")
}

pub(super) fn holds_back(holder: &BlockingTransaction) -> String {
    format!(
        "{} holds back all messages starting at entry {}",
        name(holder),
        holder.position
    )
}

pub(super) fn has_acknowledged(holder: &BlockingTransaction) -> String {
    format!(
        "{} has acknowledged entry {} and is still open",
        name(holder),
        holder.position
    )
}
