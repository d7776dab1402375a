//! `vela topics`. The same commands handle partitioned and non-partitioned topics.

use std::collections::BTreeSet;

use clap::Subcommand;
use serde_json::Value;

use super::change::{AdminResourceStateText, MessageLoss, PlannedAdminChange, report};
use super::count::{self, Precision};
use super::names::{NamespaceArg, TopicArg, check_new};
use super::output::DisplayedFields;
use super::units::{counted, size};
use super::{AdminCommandResult, CliAdminClient, CliOutput};

/// The route of a topic's statistics without its clients.
pub(super) const BARE_STATS: &str = "stats?excludePublishers=true&excludeConsumers=true";

const FIELDS: DisplayedFields = &[
    ("partitions", "/metadata/partitions"),
    ("producers", "/publishers#"),
    ("subscriptions", "/subscriptions#"),
    ("messages/s in", "/msgRateIn"),
    ("messages/s out", "/msgRateOut"),
    ("stored bytes", "/storageSize"),
    ("backlog bytes", "/backlogSize"),
];

#[derive(Subcommand)]
pub(super) enum TopicsCommand {
    /// List the topics of a namespace, with each partitioned topic listed once
    List {
        #[arg(default_value = "public/default")]
        namespace: NamespaceArg,
    },
    /// Create a topic
    Create {
        topic: TopicArg,
        /// Create a partitioned topic with this many partitions
        #[arg(long, value_name = "COUNT")]
        partitions: Option<u32>,
    },
    /// Show a topic's statistics
    Show { topic: TopicArg },
    /// Add partitions to a partitioned topic
    Change {
        topic: TopicArg,
        /// The new total number of partitions
        #[arg(long, value_name = "COUNT")]
        partitions: u32,
    },
    /// Unload a topic: its clients reconnect, and unacknowledged messages are redelivered
    Unload { topic: TopicArg },
    /// Compact a topic to the last message of each key, and wait for the result
    Compact { topic: TopicArg },
    /// Delete a topic with its messages
    Delete {
        topic: TopicArg,
        /// Disconnect the topic's producers and consumers
        #[arg(long)]
        force: bool,
    },
}

/// Returns a numeric field of a stats object, or 0 if the field is missing.
pub(super) fn number(stats: &Value, name: &str) -> u64 {
    stats.get(name).and_then(Value::as_u64).unwrap_or(0)
}

/// Returns the items of an array, or the values of an object.
pub(super) fn members(group: Option<&Value>) -> Vec<&Value> {
    match group {
        Some(Value::Array(items)) => items.iter().collect(),
        Some(Value::Object(members)) => members.values().collect(),
        _ => Vec::new(),
    }
}

/// Returns a topic's partition count: 0 for a non-partitioned topic, and `None` for a missing
/// topic.
pub(super) fn partitions(
    admin: &CliAdminClient,
    topic: &TopicArg,
) -> AdminCommandResult<Option<u64>> {
    let found = admin.find(&format!("{topic}/partitions"))?;
    Ok(found.map(|it| number(&it, "partitions")))
}

fn is_partitioned(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult<bool> {
    Ok(number(&admin.get(&format!("{topic}/partitions"))?, "partitions") > 0)
}

fn stats_path(topic: &TopicArg, is_partitioned: bool) -> String {
    match is_partitioned {
        true => format!("{topic}/partitioned-stats?perPartition=false"),
        false => format!("{topic}/stats"),
    }
}

pub(super) fn stats(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult<Value> {
    admin.get(&stats_path(topic, is_partitioned(admin, topic)?))
}

/// Returns a topic's stats, or `None` if the topic does not exist.
pub(super) fn find_stats(
    admin: &CliAdminClient,
    topic: &TopicArg,
) -> AdminCommandResult<Option<Value>> {
    match partitions(admin, topic)? {
        Some(count) => admin.find(&stats_path(topic, count > 0)),
        None => Ok(None),
    }
}

/// Returns the `stats` or `internalStats` response for each partition, or for the topic itself. The
/// result is empty if the topic does not exist.
pub(super) fn of_each_partition(
    admin: &CliAdminClient,
    topic: &TopicArg,
    route: &str,
) -> AdminCommandResult<Vec<(TopicArg, Value)>> {
    match partitions(admin, topic)? {
        None => Ok(Vec::new()),
        Some(0) => Ok(vec![(
            topic.clone(),
            admin.get(&format!("{topic}/{route}"))?,
        )]),
        Some(_) => {
            let mut all = admin.get(&format!("{topic}/partitioned-{route}"))?;
            let Some(Value::Object(each)) = all.get_mut("partitions").map(Value::take) else {
                return Err(format!("the broker lists no partitions of {}", topic.name));
            };
            each.into_iter()
                .map(|(name, stats)| Ok((name.parse()?, stats)))
                .collect()
        }
    }
}

fn list(admin: &CliAdminClient, namespace: &NamespaceArg) -> AdminCommandResult {
    names(admin, namespace).map(CliOutput::names)
}

/// Returns a namespace's topics of all kinds, excluding individual partitions and system topics.
pub(super) fn names(
    admin: &CliAdminClient,
    namespace: &NamespaceArg,
) -> AdminCommandResult<Vec<String>> {
    let mut all = admin.names(&format!("scalable/{namespace}"))?;
    for domain in ["persistent", "non-persistent"] {
        let partitioned =
            BTreeSet::from_iter(admin.names(&format!("{domain}/{namespace}/partitioned"))?);
        let is_whole = |name: &String| {
            name.rsplit_once("-partition-")
                .is_none_or(|it| !partitioned.contains(it.0) || it.1.parse::<u32>().is_err())
        };
        all.extend(
            admin
                .names(&format!("{domain}/{namespace}"))?
                .into_iter()
                .filter(is_whole),
        );
        all.extend(partitioned);
    }
    Ok(all)
}

fn subject(topic: &TopicArg) -> String {
    format!("Topic {}", topic.name)
}

fn describe_partitions(count: u64) -> String {
    match count {
        0 => "not partitioned".into(),
        _ => counted(count, "partition", "partitions"),
    }
}

fn read_partitions(
    admin: &CliAdminClient,
    topic: &TopicArg,
) -> AdminCommandResult<AdminResourceStateText> {
    Ok(partitions(admin, topic)?.map(describe_partitions))
}

fn create(admin: &CliAdminClient, topic: &TopicArg, count: Option<u32>) -> AdminCommandResult {
    check_new(&topic.name)?;
    let read = || read_partitions(admin, topic);
    let send = || match count {
        Some(count) => admin.send("PUT", &format!("{topic}/partitions"), Some(count.into())),
        None => admin.send("PUT", &topic.to_string(), None),
    };
    let planned = describe_partitions(count.unwrap_or(0).into());
    PlannedAdminChange::creation(subject(topic), read(), planned)
        .refused_if(count == Some(0), "--partitions must be at least 1")
        .make_exactly(admin, send, read)
}

fn grow(admin: &CliAdminClient, topic: &TopicArg, count: u32) -> AdminCommandResult {
    let before = partitions(admin, topic);
    let cannot_grow = matches!(before, Ok(Some(now)) if now == 0 || now > u64::from(count));
    let before = before.map(|it| it.map(describe_partitions));
    let send = || admin.send("POST", &format!("{topic}/partitions"), Some(count.into()));
    PlannedAdminChange::of_existing(
        subject(topic),
        before,
        Some(describe_partitions(count.into())),
    )
    .refused_if(
        cannot_grow,
        "only a partitioned topic can change, and only to more partitions",
    )
    .make_exactly(admin, send, || read_partitions(admin, topic))
}

fn describe_clients(stats: &Value) -> String {
    let producers = members(stats.get("publishers")).len();
    let subscriptions = members(stats.get("subscriptions")).into_iter();
    let consumers: usize = subscriptions
        .map(|it| members(it.get("consumers")).len())
        .sum();
    format!(
        "{} and {}",
        counted(producers as u64, "producer", "producers"),
        counted(consumers as u64, "consumer", "consumers")
    )
}

fn unload(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult {
    let read = || find_stats(admin, topic).map(|it| it.as_ref().map(describe_clients));
    let send = || admin.send("PUT", &format!("{topic}/unload"), None);
    PlannedAdminChange::of_existing(subject(topic), read(), Some("its clients reconnect".into()))
        .make(admin, send, || read().map(Into::into))
}

fn describe_content(stats: &Value) -> String {
    let subscriptions = members(stats.get("subscriptions")).len() as u64;
    format!(
        "{} stored, {}",
        size(number(stats, "storageSize")),
        counted(subscriptions, "subscription", "subscriptions")
    )
}

/// Describes the messages that deleting a topic would discard. Retained messages count too, because
/// readers never acknowledge messages.
fn content_loss(admin: &CliAdminClient, topic: &TopicArg, stats: &Value) -> Option<MessageLoss> {
    let sum = |group: &str, name: &str| -> u64 {
        members(stats.get(group))
            .into_iter()
            .map(|it| number(it, name))
            .sum()
    };
    let backlog = sum("subscriptions", "msgBacklog") + sum("replication", "replicationBacklog");
    let path = topic.to_string();
    let backlog = count::discarded(admin, &path, "skip=all", backlog);
    let bytes = number(stats, "storageSize");
    if bytes == 0 {
        return MessageLoss::unacknowledged(backlog);
    }
    let stored = count::forecast(admin, &path, "")
        .ok()
        .map(|it| it.discarded);
    let stored = stored.filter(|it| it.messages > 0 || it.precision == Precision::Exact);
    let mut loss = match stored {
        Some(count) => MessageLoss {
            text: count.of("stored"),
            count: stored,
        },
        None => MessageLoss::uncounted("stored messages"),
    };
    loss.text += &format!(" ({})", size(bytes));
    if let Some(backlog) = MessageLoss::unacknowledged(backlog) {
        loss.text += &format!(", with {} in all backlogs together", backlog.text);
    }
    Some(loss)
}

fn delete(admin: &CliAdminClient, topic: &TopicArg, force: bool) -> AdminCommandResult {
    let route = match partitions(admin, topic)? {
        Some(1..) => "/partitions",
        _ => "",
    };
    let before = find_stats(admin, topic);
    let loss = match &before {
        Ok(stats) => stats.as_ref().and_then(|it| content_loss(admin, topic, it)),
        Err(_) => Some(MessageLoss::uncounted("stored messages")),
    };
    let send = || admin.send("DELETE", &format!("{topic}{route}?force={force}"), None);
    let read_back = || {
        let found = find_stats(admin, topic)?;
        if found.is_some() {
            report("The topic was deleted, and a client has created it again.");
        }
        Ok(found.as_ref().map(describe_content).into())
    };
    PlannedAdminChange::of_existing(
        subject(topic),
        before.map(|it| it.as_ref().map(describe_content)),
        None,
    )
    .discarding(loss)
    .make(admin, send, read_back)
}

impl TopicsCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        match self {
            Self::List { namespace } => list(admin, &namespace),
            Self::Create { topic, partitions } => create(admin, &topic, partitions),
            Self::Show { topic } => Ok(CliOutput::record(stats(admin, &topic)?, FIELDS)),
            Self::Change { topic, partitions } => grow(admin, &topic, partitions),
            Self::Unload { topic } => unload(admin, &topic),
            Self::Compact { topic } => super::compaction::compact(admin, &topic),
            Self::Delete { topic, force } => delete(admin, &topic, force),
        }
    }
}
