//! Renders diagnostic findings as sentences: which client is waiting, for how long, because of
//! which limit, and how to fix it.
//!
//! Names come from clients and end up in terminals, so they are quoted and their control characters
//! are escaped.

use super::backlogs::BacklogMessageCount;
use super::remedies::remedy;
use super::{bucket, keepers, refusals, replication, scalable, transactions};
use crate::clock::time;
use crate::params::encode;
use serde_json::{Value, json};
use vela_engine::admin::DispatchRateScope;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisFinding, DiagnosisSubject, LimitUnit, LimitUsage, WaitDiagnosis,
    WaitReason, WaitSeverity, WorkQueueProblemKind,
};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Maximum number of characters of a client-supplied name in the sentence that describes a
/// diagnostic finding. The finding's other fields contain the full name.
const NAME_CHARS: usize = 200;

/// Converts a finding to the admin API's JSON.
pub(super) fn json(finding: &DiagnosisFinding, now_ms: u64) -> Value {
    counted_json(finding, BacklogMessageCount::Unknown, now_ms)
}

fn advice(finding: &DiagnosisFinding) -> String {
    let DiagnosisFinding { subject, wait } = finding;
    let mut remedy = remedy(wait).to_owned();
    remedy.extend(transactions::holder(&wait.cause).map(transactions::abort_command));
    remedy.extend(replication::skip_command(finding));
    if let Some(own) = scalable::remedy(finding, &remedy) {
        remedy = own;
    } else if let (WaitReason::Unreadable(_), Some(topic)) = (&wait.cause, &subject.topic) {
        remedy += &format!("`POST {}/giveUpUnreadable`", topic_path(topic));
    }
    remedy
}

/// Converts a finding to the admin API's JSON. `count` is the size of its subscription's backlog.
pub(super) fn counted_json(
    finding: &DiagnosisFinding,
    count: BacklogMessageCount,
    now_ms: u64,
) -> Value {
    let DiagnosisFinding { subject, wait } = finding;
    let (holder, remedy) = (transactions::holder(&wait.cause), advice(finding));
    let cause = match wait.cause {
        WaitReason::NoConsumer(entries) => no_consumer(entries, count),
        _ => cause(wait),
    };
    // Omit the segment from an "ok" finding, which is reported once for all segments of a scalable
    // topic.
    let segment = subject.segment.filter(|_| wait.cause != WaitReason::None);
    let (subject_text, state) = (
        subject_text(subject, segment, &wait.cause),
        state(wait.severity),
    );
    let sentence = match (wait.severity, now_ms.saturating_sub(wait.since_ms)) {
        _ if matches!(
            wait.cause,
            WaitReason::Job(WorkQueueProblemKind::Discarded(..))
        ) =>
        {
            format!("{subject_text} has discarded {cause}.")
        }
        (WaitSeverity::Waiting, _) if matches!(wait.cause, WaitReason::Refused { .. }) => {
            format!("{subject_text}: {cause}; {remedy}.")
        }
        (WaitSeverity::Ok, _) => format!("{subject_text} is not blocked by the broker."),
        (_, ms) if wait.since_ms == 0 || ms < 1000 => {
            format!("{subject_text} is {state} because {cause}; {remedy}.")
        }
        (_, ms) => format!(
            "{subject_text} has been {state} for {} because {cause}; {remedy}.",
            duration(ms)
        ),
    };
    json!({
        "topic": topic_name(subject),
        "segment": segment,
        "subscription": subject.subscription,
        "producer": subject.producer,
        "consumer": subject.consumer,
        "replicator": subject.replicator,
        "address": subject.connection.as_ref().map(|(_, address)| address),
        "state": state,
        "reason": reason(&wait.cause),
        "entries": backlog(&wait.cause),
        "since": (wait.since_ms > 0).then(|| time(wait.since_ms)),
        "durationMs": (wait.since_ms > 0).then(|| now_ms.saturating_sub(wait.since_ms)),
        "value": wait.usage.map(|usage| usage.value),
        "limit": wait.usage.map(|usage| usage.limit),
        "unit": wait.usage.map(|usage| match usage.unit {
            LimitUnit::Messages => "messages",
            LimitUnit::Bytes => "bytes",
            LimitUnit::Seconds => "seconds",
        }),
        "transaction": holder.map(transactions::json),
        "entry": replication::refused_entry(&wait.cause).map(|at| at.to_string()),
        "cause": cause,
        "remedy": remedy,
        "sentence": sentence,
    })
}

pub(super) fn topic_name(subject: &DiagnosisSubject) -> Option<String> {
    subject
        .topic
        .as_ref()
        .map(|topic| match subject.is_scalable {
            true => topic.scalable(),
            false => topic.to_string(),
        })
}

/// Returns the admin API path of a persistent topic.
pub(super) fn topic_path(topic: &TopicName) -> String {
    let (namespace, local) = (topic.namespace(), encode(topic.local()));
    format!("/admin/v2/persistent/{namespace}/{local}")
}

pub(super) fn state(severity: WaitSeverity) -> &'static str {
    match severity {
        WaitSeverity::Stopped => "stopped",
        WaitSeverity::Slowed => "slowed",
        WaitSeverity::Waiting => "waiting",
        WaitSeverity::Ok => "ok",
    }
}

/// Returns the machine-readable name of the reason why a client or subscription is waiting.
pub(super) fn reason(cause: &WaitReason) -> &'static str {
    match cause {
        WaitReason::None => "none",
        WaitReason::Memory => "memory",
        WaitReason::FrameMemory => "incomplete-messages",
        WaitReason::SlowFrame => "slow-message",
        WaitReason::PendingRequests => "pending-requests",
        WaitReason::FairShare => "fair-share",
        WaitReason::PublishBuffer => "publish-buffer",
        WaitReason::LogBuffer => "log-buffer",
        WaitReason::SlowDisk => "slow-disk",
        WaitReason::LogFailed(_) => "log-failed",
        WaitReason::TopicRate(_) => "topic-rate",
        WaitReason::GroupRate(_) => "resource-group-rate",
        WaitReason::BrokerRate => "broker-rate",
        WaitReason::SharedConnection(_) => "shared-connection",
        WaitReason::OutboundFull => "outbound-full",
        WaitReason::OutboundCooldown => "outbound-cooldown",
        WaitReason::ExclusiveAccess(_) => "exclusive-access",
        WaitReason::BacklogQuota(_) => "backlog-quota",
        WaitReason::Terminated => "terminated",
        WaitReason::Migrating => "migration-backlog",
        WaitReason::NoConsumer(_) => "no-consumer",
        WaitReason::DispatchRate(..) => "dispatch-rate",
        WaitReason::NoPermits(_) => "no-permits",
        WaitReason::DeliveryWindow => "delivery-window",
        WaitReason::OutputPool => "output-pool",
        WaitReason::ConsumerUnacked => "consumer-unacked",
        WaitReason::SubscriptionUnacked => "subscription-unacked",
        WaitReason::BrokerUnacked => "broker-unacked",
        WaitReason::SubscriptionMemory(_) => "subscription-memory",
        WaitReason::AwaitingAcks { .. } => "awaiting-acks",
        WaitReason::KeysDraining(_) => "keys-draining",
        WaitReason::KeysUnassigned => "keys-unassigned",
        WaitReason::Delayed { .. } => "delayed",
        WaitReason::Standby => "standby",
        WaitReason::FailoverDelay => "failover-delay",
        WaitReason::Seeking => "seeking",
        WaitReason::Reading => "reading",
        WaitReason::Redelivered { .. } => "poison-message",
        WaitReason::Job(cause) => super::jobs::reason(*cause),
        WaitReason::Refused { kind, .. } => refusals::reason(*kind),
        WaitReason::OpenTransaction(_) => "open-transaction",
        WaitReason::TransactionAcks(_) => "transaction-acks",
        WaitReason::Unreadable(_) => "unreadable-entry",
        WaitReason::DamagedShard(_) => "damaged-shard",
        WaitReason::Bucket(cause) => bucket::reason(cause),
        WaitReason::Replicator(cause) => replication::reason(cause),
        WaitReason::Scalable(cause) => scalable::reason(cause),
        WaitReason::Kept(keeper, _) => keepers::reason(keeper),
    }
}

pub(super) fn subject_text(
    subject: &DiagnosisSubject,
    segment: Option<u64>,
    cause: &WaitReason,
) -> String {
    let topic = topic_name(subject).map(|name| match segment {
        Some(id) => format!("{} (segment {id})", quoted(&name)),
        None => quoted(&name),
    });
    let address = (subject.connection.as_ref()).map_or("", |(_, address)| address);
    let Some(topic) = topic else {
        return match cause {
            WaitReason::DamagedShard(shard) => format!("Every topic of shard {shard}"),
            WaitReason::Bucket(cause) if subject.connection.is_none() => {
                bucket::subject(cause).into()
            }
            _ => format!("The connection from {address}"),
        };
    };
    if let Some(cluster) = &subject.replicator {
        return format!("Replication of {topic} to {}", quoted(cluster));
    }
    let names = [&subject.producer, &subject.consumer, &subject.subscription];
    let text = match names.map(|name| name.as_deref().map(quoted)) {
        [Some(producer), ..] => format!("Producer {producer} on {topic}"),
        [_, Some(consumer), Some(sub)] => {
            format!("Consumer {consumer} of subscription {sub} on {topic}")
        }
        [_, _, Some(sub)] => format!("Subscription {sub} on {topic}"),
        // Only a client that was refused has a connection and no name.
        _ if subject.connection.is_some() => format!("A client of {topic}"),
        _ => format!("Topic {topic}"),
    };
    match cause {
        // The name may belong to a connected client too.
        WaitReason::Refused { .. } => format!("{text} at {address}"),
        _ => text,
    }
}

const FRAME_MEMORY: &str = "its message waits for memory that other incomplete messages hold";
const SLOW_FRAME: &str =
    "its client is slow or silent in the middle of a message, which holds memory that others need";

/// Returns the clause that follows "because" in a finding's sentence.
pub(super) fn cause(wait: &WaitDiagnosis) -> String {
    let used = wait.usage.map_or_else(String::new, used);
    let rate = wait.usage.map_or_else(String::new, rate);
    let sub = |name| format!("subscription {}", quoted(name));
    match &wait.cause {
        WaitReason::None => "nothing in the broker blocks it".into(),
        WaitReason::Memory => format!("the broker is short of memory for incoming messages{used}"),
        WaitReason::FrameMemory => FRAME_MEMORY.into(),
        WaitReason::SlowFrame => SLOW_FRAME.into(),
        WaitReason::PendingRequests => pending_requests(&used),
        WaitReason::FairShare => fair_share(&used),
        WaitReason::PublishBuffer => format!("the publish buffer of its core is full{used}"),
        WaitReason::LogBuffer => format!("the disk is behind with writing or sorting{used}"),
        WaitReason::SlowDisk => "a write to the log has not finished".into(),
        WaitReason::LogFailed(_) => "messages cannot be stored".into(),
        WaitReason::TopicRate(Some(_)) => format!("the topic is at its publish rate limit{rate}"),
        WaitReason::TopicRate(None) | WaitReason::SharedConnection(None) => CONNECTION_RATE.into(),
        WaitReason::GroupRate(name) => group_rate(name.as_deref(), &rate),
        WaitReason::BrokerRate => format!("the broker is at its publish rate limit{rate}"),
        WaitReason::SharedConnection(Some(topic)) => shared_connection(topic, &rate),
        WaitReason::OutboundFull => format!("the client does not read what is sent to it{used}"),
        WaitReason::OutboundCooldown => "the client has only just resumed reading".into(),
        WaitReason::ExclusiveAccess(holder) => exclusive_access(holder.as_deref()),
        WaitReason::BacklogQuota(name) => format!("{} is over the backlog quota{used}", sub(name)),
        WaitReason::Terminated => "the topic is terminated".into(),
        WaitReason::Migrating => MIGRATING.into(),
        WaitReason::NoConsumer(n) => no_consumer(*n, BacklogMessageCount::Unknown),
        WaitReason::DispatchRate(level, period) => dispatch_rate(*level, *period, wait.usage),
        WaitReason::NoPermits(balance) => format!("it has no permits left (balance {balance})"),
        WaitReason::DeliveryWindow => format!("its socket has not yet accepted its messages{used}"),
        WaitReason::OutputPool => format!("other connections use up the output memory{used}"),
        WaitReason::ConsumerUnacked => format!("it holds too many unacknowledged messages{used}"),
        WaitReason::SubscriptionUnacked => subscription_unacked(&used),
        WaitReason::BrokerUnacked => format!("its core has too many unacknowledged messages{used}"),
        WaitReason::SubscriptionMemory(bytes) => subscription_memory(*bytes, &used),
        WaitReason::AwaitingAcks {
            messages,
            is_estimate,
            ..
        } => awaiting_acks(*messages, *is_estimate),
        WaitReason::KeysDraining(name) => keys_draining(name.as_deref()),
        WaitReason::KeysUnassigned => "some keys hash to ranges that no consumer has".into(),
        WaitReason::Delayed { entries, until_ms } => delayed(*entries, *until_ms),
        WaitReason::Redelivered {
            position,
            times,
            published_ms,
        } => redelivered(*position, *times, *published_ms),
        WaitReason::Job(cause) => super::jobs::cause(*cause),
        WaitReason::Refused {
            request,
            times,
            text,
            ..
        } => refusals::cause(*request, *times, text),
        WaitReason::OpenTransaction(holder) => transactions::holds_back(holder),
        WaitReason::TransactionAcks(holder) => transactions::has_acknowledged(holder),
        WaitReason::Standby => "another consumer of the Failover subscription is active".into(),
        WaitReason::FailoverDelay => "it has only just become the active consumer".into(),
        WaitReason::Seeking => "the cursor is being moved".into(),
        WaitReason::Reading => READING.into(),
        WaitReason::Unreadable(position) => format!("entry {position} is damaged or missing"),
        WaitReason::DamagedShard(shard) => format!("the log of shard {shard} is damaged"),
        WaitReason::Bucket(cause) => bucket::cause(cause),
        WaitReason::Replicator(cause) => replication::cause(cause, wait.usage),
        WaitReason::Scalable(cause) => scalable::cause(cause),
        WaitReason::Kept(keeper, _) => keepers::cause(keeper),
    }
}

const CONNECTION_RATE: &str = "the connection has exceeded a topic's publish rate limit";
const MIGRATING: &str = "its producers migrate only when its replicators have caught up";
const READING: &str = "its next message is still being read from the disk or the bucket";

fn pending_requests(used: &str) -> String {
    format!("the connection has too many unanswered sends{used}")
}

fn fair_share(used: &str) -> String {
    format!("the connection has used its share of pending bytes{used}")
}

fn subscription_unacked(used: &str) -> String {
    format!("the subscription has too many unacknowledged messages{used}")
}

fn keys_draining(name: Option<&str>) -> String {
    let name = name.map_or_else(|| "the previous one".into(), quoted);
    format!("keys have moved to another consumer while {name} still holds messages with them")
}

fn shared_connection(topic: &TopicName, rate: &str) -> String {
    let name = quoted(
        &topic
            .segment()
            .map_or_else(|| topic.to_string(), |_| topic.scalable()),
    );
    format!("its connection also publishes to {name}, which is at its rate limit{rate}")
}

fn group_rate(name: Option<&str>, rate: &str) -> String {
    match name.map(quoted) {
        Some(name) => format!("resource group {name} is at its publish rate limit{rate}"),
        None => "a resource group is at its publish rate limit".into(),
    }
}

fn subscription_memory(bytes: u64, used: &str) -> String {
    let held = amount(bytes, LimitUnit::Bytes);
    format!("it needs {held} to track unacknowledged messages, and memory is full{used}")
}

/// Returns the size in entries of the backlog that a finding is about, if any.
pub(super) fn backlog(cause: &WaitReason) -> Option<u64> {
    match cause {
        WaitReason::NoConsumer(entries) | WaitReason::AwaitingAcks { entries, .. } => {
            Some(*entries)
        }
        _ => None,
    }
}

fn no_consumer(entries: u64, count: BacklogMessageCount) -> String {
    let (precision, messages) = match count {
        BacklogMessageCount::Exact(messages) => ("", messages),
        BacklogMessageCount::Estimated(messages) => ("about ", messages),
        BacklogMessageCount::Unknown => ("at least ", entries),
    };
    let messages = amount(messages, LimitUnit::Messages);
    format!("it has a backlog of {precision}{messages} and no consumer")
}

fn awaiting_acks(count: u64, is_estimate: bool) -> String {
    let messages = amount(count, LimitUnit::Messages);
    let about = if is_estimate { "about " } else { "" };
    format!("it has received {about}{messages} that it has not acknowledged")
}

fn delayed(count: u64, until_ms: u64) -> String {
    let (entries, until) = (amount(count, LimitUnit::Messages), time(until_ms));
    format!("delivery of {entries} is delayed, the first until {until}")
}

fn redelivered(position: Position, times: u32, published_ms: u64) -> String {
    let age = match published_ms {
        0 => String::new(),
        at => format!(
            ", published {} ago,",
            duration(crate::wall_ms().saturating_sub(at))
        ),
    };
    format!("entry {position}{age} was redelivered {times} times without being acknowledged")
}

fn exclusive_access(holder: Option<&str>) -> String {
    match holder.map(quoted) {
        Some(name) => format!("it wants exclusive access and producer {name} is connected"),
        None => "it wants exclusive access".into(),
    }
}

/// Returns the error message for a diagnosis request whose filter matches no topic, subscription or
/// client.
pub(super) fn not_found(filter: &DiagnosisFilter, is_scalable: bool) -> String {
    let topic = topic_name(&DiagnosisSubject {
        topic: filter.topic.clone(),
        is_scalable,
        ..DiagnosisSubject::default()
    });
    let names = [
        ("connected producer", filter.producer.as_deref()),
        ("connected consumer", filter.consumer.as_deref()),
        ("subscription", filter.subscription.as_deref()),
        ("topic", topic.as_deref()),
    ];
    let names = names
        .into_iter()
        .filter_map(|(kind, name)| Some(format!("{kind} {}", quoted(name?))));
    let hint = match (&filter.producer, &filter.topic) {
        (Some(_), None) => "; if it was refused without a name, ask about its topic",
        _ => "",
    };
    format!(
        "There is no {}{hint}",
        names.collect::<Vec<_>>().join(" of ")
    )
}

pub(super) fn quoted(name: &str) -> String {
    let mut short: String = name.chars().take(NAME_CHARS).collect();
    if short.len() < name.len() {
        short.push('…');
    }
    format!("{short:?}")
}

pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

fn used(LimitUsage { value, limit, unit }: LimitUsage) -> String {
    match unit {
        LimitUnit::Messages => format!(" ({value}, limit {limit})"),
        LimitUnit::Bytes | LimitUnit::Seconds => {
            format!(" ({}, limit {})", amount(value, unit), amount(limit, unit))
        }
    }
}

fn rate(LimitUsage { value, limit, unit }: LimitUsage) -> String {
    match value {
        0 => format!(" of {}/s", amount(limit, unit)),
        _ => format!(
            " of {}/s ({} over)",
            amount(limit, unit),
            amount(value, unit)
        ),
    }
}

fn dispatch_rate(
    level: DispatchRateScope,
    period_seconds: u32,
    usage: Option<LimitUsage>,
) -> String {
    let rate = periodic_rate(period_seconds, usage);
    format!("the {} is at its dispatch rate limit{rate}", level.name())
}

pub(super) fn periodic_rate(period_seconds: u32, usage: Option<LimitUsage>) -> String {
    usage.map_or_else(String::new, |usage| match period_seconds {
        1 => rate(usage),
        _ => format!(
            " of {} in {period_seconds} s",
            amount(usage.limit, usage.unit)
        ),
    })
}

pub(super) fn amount(value: u64, unit: LimitUnit) -> String {
    let sizes = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match (unit, sizes.into_iter().find(|(size, _)| value >= *size)) {
        (LimitUnit::Messages, _) if value == 1 => "1 message".into(),
        (LimitUnit::Messages, _) => format!("{value} messages"),
        (LimitUnit::Seconds, _) => duration(value.saturating_mul(1000)),
        (LimitUnit::Bytes, Some((size, name))) => {
            format!("{:.1} {name}", value as f64 / size as f64)
        }
        (LimitUnit::Bytes, None) => format!("{value} B"),
    }
}

pub(super) fn entries(count: u64) -> String {
    match count {
        1 => "1 entry".into(),
        _ => format!("{count} entries"),
    }
}

fn duration(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
