//! `vela transactions`: lists and aborts unfinished transactions.

use std::collections::BTreeSet;

use clap::Subcommand;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::change::{MessageLoss, PlannedAdminChange, report};
use super::output::{DisplayedFields, cell};
use super::topics::{members, number};
use super::{AdminCommandResult, CliAdminClient, CliOutput};

const BASE: &str = "/admin/v3/transactions";

const FIELDS: DisplayedFields = &[
    ("id", "/id"),
    ("status", "/status"),
    ("role", "/role"),
    ("age (s)", "/ageSeconds"),
    ("timeout (s)", "/timeoutSeconds"),
    ("sends to", "/sendsTo"),
    ("acknowledges on", "/acknowledgesOn"),
];

#[derive(Subcommand)]
pub(super) enum TransactionsCommand {
    /// List the unfinished transactions, oldest first
    List,
    /// Abort a transaction: discard what it has sent, and redeliver what it has acknowledged
    Abort {
        /// The two numbers that `list` and `vela why` show, such as 3,17
        #[arg(value_parser = id)]
        id: (u64, u64),
    },
}

fn id(text: &str) -> Result<(u64, u64), &'static str> {
    let number = |it: &str| it.trim().parse().ok();
    let parts = text.trim().trim_matches(['(', ')']).split_once([',', ':']);
    parts
        .and_then(|(most, least)| number(most).zip(number(least)))
        .ok_or("write the transaction's two numbers with a comma, such as 3,17")
}

fn names<'a>(transaction: &'a Value, field: &str) -> BTreeSet<&'a str> {
    let topics = transaction.get(field).and_then(Value::as_object);
    topics.into_iter().flatten().map(|it| &**it.0).collect()
}

fn row(transaction: &Value) -> Value {
    let opened = number(transaction, "openTimestamp");
    let now = Timestamp::now().as_millisecond().unsigned_abs();
    json!({
        "id": cell(transaction.get("txnId")).trim_matches(['(', ')']),
        "status": transaction.get("status"),
        "role": transaction.get("owner"),
        "openTimestamp": opened,
        "ageSeconds": now.saturating_sub(opened) / 1000,
        "timeoutSeconds": number(transaction, "timeoutAt") / 1000,
        "sendsTo": names(transaction, "producedPartitions"),
        "acknowledgesOn": names(transaction, "ackedPartitions"),
    })
}

fn list(admin: &CliAdminClient) -> AdminCommandResult {
    let get = |route| admin.connection.json("GET", &format!("{BASE}/{route}"), "");
    let (listed, coordinators) = (get("slowTransactions/0")?, get("coordinatorStats")?);
    let mut rows = Vec::from_iter(members(Some(&listed)).into_iter().map(row));
    rows.sort_by_key(|it| number(it, "openTimestamp"));
    let coordinators = members(Some(&coordinators)).into_iter();
    let total: u64 = coordinators.map(|it| number(it, "ongoingTxnSize")).sum();
    let omitted = total.saturating_sub(rows.len() as u64);
    if omitted > 0 {
        report(&format!("{omitted} newer transactions are not shown."));
    }
    let lines = CliOutput::rows(&rows, FIELDS);
    Ok(CliOutput::Table(
        json!({ "transactions": rows, "omitted": omitted }),
        lines,
    ))
}

fn abort(admin: &CliAdminClient, (most, least): (u64, u64)) -> AdminCommandResult {
    const ABORTED: &str = "aborted";
    let path = |route| format!("{BASE}/{route}/{most}/{least}");
    let before = (admin.connection).json("GET", &path("transactionMetadata"), "")?;
    let status = cell(before.get("status")).to_lowercase();
    let is_committed = status == "committing";
    let topics = |field| Vec::from_iter(names(&before, field)).join(", ");
    let (sent, acknowledged) = (topics("producedPartitions"), topics("ackedPartitions"));
    // The broker keeps no count of a transaction's messages.
    let loss = (!sent.is_empty())
        .then(|| MessageLoss::uncounted(&format!("uncommitted messages in {sent}")));
    let send = || admin.connection.post(&path("abortTransaction")).map(drop);
    let subject = format!("Transaction {most},{least}");
    let output = PlannedAdminChange::new(subject, Ok(Some(status)), Some(ABORTED.into()))
        .refused_if(is_committed, "it is already committed")
        .discarding(loss)
        // The broker responds only when the abort is final.
        .make_exactly(admin, send, || Ok(Some(ABORTED.into())))?;
    if !acknowledged.is_empty() {
        report(&format!(
            "The abort undoes its acknowledgments on {acknowledged}."
        ));
    }
    Ok(output)
}

impl TransactionsCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List => list(admin),
            Self::Abort { id } => abort(admin, id),
        }
    }
}
