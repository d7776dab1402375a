//! `vela-client replay`: shows which subscriptions would receive the dead letters, asks for
//! confirmation, and sends them back to their original topics.

use super::args::Connection;
use super::cluster::CliClusterClient;
use super::{CliExitError, InterruptListener};
use crate::replay::{Plan, Replay, Selection};
use crate::{MessageId, TopicName};
use clap::Args;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

/// The arguments of the `replay` command.
#[derive(Debug, Args)]
pub struct ReplayLetters {
    /// The dead-letter topic
    pub topic: TopicName,
    /// The subscription of the dead-letter topic whose backlog is replayed and acknowledged
    #[arg(long, short)]
    pub subscription_name: String,
    /// The admin API, which lists subscriptions: http://HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "URL", env = "PULSAR_WEB_URL")]
    pub admin_url: Option<String>,
    /// Replay only this dead letter, LEDGER:ENTRY[:PARTITION[:INDEX]]; may be repeated
    #[arg(long, short, value_name = "ID")]
    pub message_id: Vec<MessageId>,
    /// Send to this topic instead of the one in the property REAL_TOPIC
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<TopicName>,
    /// Only show which subscriptions would get the messages
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask before sending
    #[arg(long, short)]
    pub yes: bool,
}

pub(super) async fn run(
    connection: &Connection,
    arguments: &ReplayLetters,
    mut interrupt: InterruptListener,
) -> Result<(), CliExitError> {
    let prepared = interrupt.unless(prepare(connection, arguments)).await;
    let plan = prepared.ok_or_else(|| CliExitError::new("interrupted; nothing was sent"))??;
    if arguments.dry_run {
        return Ok(());
    }
    let shown = plan.left().clone();
    let mut replay = Replay::new(plan);
    let mut goes_on = Ok(true);
    // Check for an interrupt only between steps, so that an interrupt causes no duplicate messages.
    while goes_on == Ok(true) && !interrupt.came() {
        goes_on = replay.step().await;
    }
    let mut refused = replay.left().clone();
    refused.retain(|reason, letters| shown.get(reason) != Some(&*letters));
    show_left(connection, &refused)?;
    let (messages, failed) = (replay.replayed(), replay.left().values().sum::<u64>());
    let summary = json!({ "summary": {
        "action": "replayed", "messages": messages, "failed": failed, "interrupted": interrupt.came(),
    }});
    show(connection, &format!("{messages} replayed"), &summary)?;
    let has_more = goes_on? || replay.has_more();
    replay.close().await?;
    if has_more {
        return Err(CliExitError::new(
            "the replay is not complete; the same command continues it",
        ));
    }
    match failed {
        0 => Ok(()),
        _ => Err(CliExitError::new(format!("{failed} not replayed"))),
    }
}

async fn prepare(connection: &Connection, arguments: &ReplayLetters) -> Result<Plan, CliExitError> {
    let timeout = connection.operation_timeout;
    let admin_url = arguments.admin_url.as_deref().ok_or_else(|| {
        CliExitError::usage("name the web port with --admin-url, PULSAR_WEB_URL or a context")
    })?;
    let broker = CliClusterClient::new("broker", connection, admin_url, timeout).await?;
    let (topic, name) = (&arguments.topic, &arguments.subscription_name);
    // Require an existing subscription. A mistyped name would create a new one and replay
    // everything that the topic retains.
    let known = subscriptions(&broker, topic).await?;
    if !known.contains(name) {
        return Err(CliExitError::new(format!(
            "{topic} has no subscription {name:?}; its subscriptions are {known:?}"
        )));
    }
    let mut selection = Selection::new(topic.as_str(), name)?.only(arguments.message_id.clone());
    if let Some(to) = &arguments.to {
        selection = selection.to(to.clone());
    }
    let mut plan = Plan::read(&broker.client, selection).await?;
    for (target, letters) in plan.targets().clone() {
        match subscriptions(&broker, &target).await {
            Err(failure) => plan.exclude(&target, &failure.text),
            Ok(names) if names.is_empty() => plan.exclude(&target, "it has no subscription"),
            Ok(names) => show(
                connection,
                &format!("{letters} to {target}, for the subscriptions {names:?}"),
                &json!({ "topic": target.as_str(), "messages": letters, "subscriptions": names }),
            )?,
        }
    }
    show_left(connection, plan.left())?;
    if !(arguments.yes || arguments.dry_run || plan.targets().is_empty()) {
        confirm().await?;
    }
    Ok(plan)
}

/// Returns the names of a topic's durable subscriptions.
async fn subscriptions(
    broker: &CliClusterClient,
    topic: &TopicName,
) -> Result<Vec<String>, CliExitError> {
    let path = format!("{}/subscriptions", topic.rest_path());
    let names: Option<Vec<String>> = broker.get(&path).await?;
    let mut names = names.ok_or_else(|| CliExitError::new(format!("{topic} does not exist")))?;
    let stats = partition_stats(broker, topic).await?;
    // A reader's subscription is listed too, but retains nothing.
    let is_durable = |name: &str| {
        let mut found = stats
            .iter()
            .filter_map(|it| it.get("subscriptions")?.get(name));
        found.any(|it| {
            it.get("isDurable").or_else(|| it.get("durable")) != Some(&Value::Bool(false))
        })
    };
    names.retain(|it| it != "__compaction" && is_durable(it));
    names.sort_unstable();
    Ok(names)
}

/// Returns the statistics of a topic, or of each of its partitions.
async fn partition_stats(
    broker: &CliClusterClient,
    topic: &TopicName,
) -> Result<Vec<Value>, CliExitError> {
    let path = topic.rest_path();
    if let Some(stats) = broker.get(&format!("{path}/stats")).await? {
        return Ok(vec![stats]);
    }
    let all: Option<Value> = broker.get(&format!("{path}/partitioned-stats")).await?;
    let partitions = all
        .as_ref()
        .and_then(|it| it.get("partitions")?.as_object());
    Ok(partitions
        .into_iter()
        .flat_map(|it| it.values().cloned())
        .collect())
}

async fn confirm() -> Result<(), CliExitError> {
    write!(io::stderr(), "Send them? [y/N] ")?;
    let (mut input, mut answer) = (BufReader::new(tokio::io::stdin().take(80)), String::new());
    input.read_line(&mut answer).await?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliExitError::new(
            "nothing was sent; answer y, or pass --yes",
        )),
    }
}

fn show_left(connection: &Connection, left: &BTreeMap<String, u64>) -> io::Result<()> {
    left.iter().try_for_each(|(reason, letters)| {
        let object = json!({ "left": letters, "reason": reason });
        show(connection, &format!("{letters} left: {reason}"), &object)
    })
}

fn show(connection: &Connection, text: &str, object: &Value) -> io::Result<()> {
    if connection.json {
        return writeln!(io::stdout(), "{object}");
    }
    // Strip control characters, so that message properties cannot inject terminal escape sequences.
    writeln!(io::stdout(), "{}", text.replace(char::is_control, " "))
}
