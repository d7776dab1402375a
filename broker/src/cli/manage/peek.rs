//! `vela subscriptions peek`. The broker decodes the message, as it does for the web UI.

use std::io::{IsTerminal, stdout};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::backlog::oldest;
use super::change::report;
use super::subscriptions::SubscriptionNameArgs;
use super::{AdminCommandResult, CliAdminClient, CliOutput};
use crate::cli::why::printable;

const NO_BACKLOG: &str = "the subscription has no backlog";

fn first_message(admin: &CliAdminClient, it: &SubscriptionNameArgs) -> AdminCommandResult<Value> {
    let mut next = Value::Null;
    loop {
        let query =
            json!({"order": "oldest", "maxMessages": 1, "maxBytes": u32::MAX, "next": next});
        let mut page = admin.post(&it.path("/searchMessages"), &query)?;
        if let Some(message) = page.pointer_mut("/messages/0") {
            return Ok(message.take());
        }
        next = page.get_mut("next").map(Value::take).unwrap_or_default();
        if next.is_null() {
            return Err(format!(
                "the backlog of {} has no message that can be delivered",
                it.topic.name
            ));
        }
    }
}

pub(super) fn run(admin: &CliAdminClient, it: &SubscriptionNameArgs) -> AdminCommandResult {
    if it.backlog(admin)?.is_none() {
        return Err(format!("{}: it does not exist", it.subject()));
    }
    let found = oldest(admin, it)?.ok_or(NO_BACKLOG)?;
    let message = first_message(admin, &found)?;
    if admin.json {
        return Ok(CliOutput::Table(message, Vec::new()));
    }
    let text = |name| message.get(name).and_then(Value::as_str);
    let id = text("id").unwrap_or_default();
    if message.get("truncated") == Some(&Value::Bool(true)) {
        return Err(format!(
            "message {id} is too long to be printed; read it with vela-client"
        ));
    }
    let key = text("keyText").map(|key| format!(", with the key {key:?}"));
    let (topic, key) = (&found.topic.name, key.unwrap_or_default());
    report(&format!(
        "The oldest waiting message of {topic}, in entry {id}{key}:"
    ));
    if let Some(problem) = text("problem") {
        report(&format!("Note: {problem}."));
    }
    if text("transaction") == Some("open") {
        report("Note: its transaction is still open.");
    }
    let bytes = match text("value") {
        Some(value) => value.into(),
        None if message.get("isNull") == Some(&Value::Bool(true)) => Vec::new(),
        None => (BASE64_STANDARD.decode(text("payload").unwrap_or_default()))
            .map_err(|error| format!("the broker's response is malformed: {error}"))?,
    };
    if !stdout().is_terminal() {
        return Ok(CliOutput::Raw(bytes));
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().map(|line| printable(line) + "\n");
    Ok(CliOutput::Raw(String::from_iter(lines).into()))
}
