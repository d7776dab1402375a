//! Renders diagnostic findings as sentences: which client is waiting, for how long, because of
//! which limit, and how to fix it.
//!
//! Names come from clients and end up in terminals, so they are quoted and their control characters
//! are escaped.

use super::{bucket, keepers, replication, scalable, transactions};
use crate::clock::time;
use crate::params::encode;
use serde_json::{Value, json};
use std::net::SocketAddr;
use vela_engine::admin::RateLevel;
use vela_engine::admin::diagnosis::{
    Cause, Filter, Finding, JobCause, Origin, Severity, Subject, Unit, Usage, Wait,
};
use vela_engine::name::TopicName;
use vela_log::Position;

/// Maximum number of characters of a name in a sentence. The finding's other fields contain the
/// full name.
const NAME_CHARS: usize = 200;

/// Converts a finding to the admin API's JSON.
pub(super) fn json(finding: &Finding, now_ms: u64) -> Value {
    let Finding { subject, wait } = finding;
    let holder = transactions::holder(&wait.cause);
    let mut remedy = remedy(wait).to_owned();
    remedy.extend(holder.map(transactions::abort_command));
    remedy.extend(replication::skip_command(finding));
    if let Some(own) = scalable::remedy(finding, &remedy) {
        remedy = own;
    } else if let (Cause::Unreadable(_), Some(topic)) = (&wait.cause, &subject.topic) {
        remedy += &format!("`POST {}/giveUpUnreadable`", topic_path(topic));
    }
    let cause = cause(wait);
    // Omit the segment from an "ok" finding, which is reported once for all segments.
    let segment = subject.segment.filter(|_| wait.cause != Cause::None);
    let (subject_text, state) = (
        subject_text(subject, segment, &wait.cause),
        state(wait.severity),
    );
    let sentence = match (wait.severity, now_ms.saturating_sub(wait.since_ms)) {
        _ if matches!(wait.cause, Cause::Job(JobCause::Discarded(..))) => {
            format!("{subject_text} has discarded {cause}.")
        }
        (Severity::Ok, _) => format!("{subject_text} is not blocked by the broker."),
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
            Unit::Messages => "messages",
            Unit::Bytes => "bytes",
            Unit::Seconds => "seconds",
        }),
        "transaction": holder.map(transactions::json),
        "entry": replication::refused_entry(&wait.cause).map(|at| at.to_string()),
        "cause": cause,
        "remedy": remedy,
        "sentence": sentence,
    })
}

pub(super) fn topic_name(subject: &Subject) -> Option<String> {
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

pub(super) fn state(severity: Severity) -> &'static str {
    match severity {
        Severity::Stopped => "stopped",
        Severity::Slowed => "slowed",
        Severity::Waiting => "waiting",
        Severity::Ok => "ok",
    }
}

/// Returns the machine-readable name of a cause.
pub(super) fn reason(cause: &Cause) -> &'static str {
    match cause {
        Cause::None => "none",
        Cause::Memory => "memory",
        Cause::PendingRequests => "pending-requests",
        Cause::FairShare => "fair-share",
        Cause::PublishBuffer => "publish-buffer",
        Cause::LogBuffer => "log-buffer",
        Cause::SlowDisk => "slow-disk",
        Cause::LogFailed(_) => "log-failed",
        Cause::TopicRate(_) => "topic-rate",
        Cause::GroupRate(_) => "resource-group-rate",
        Cause::BrokerRate => "broker-rate",
        Cause::SharedConnection(_) => "shared-connection",
        Cause::OutboundFull => "outbound-full",
        Cause::OutboundCooldown => "outbound-cooldown",
        Cause::ExclusiveAccess(_) => "exclusive-access",
        Cause::BacklogQuota(_) => "backlog-quota",
        Cause::Terminated => "terminated",
        Cause::Migrating => "migration-backlog",
        Cause::NoConsumer(_) => "no-consumer",
        Cause::DispatchRate(..) => "dispatch-rate",
        Cause::NoPermits(_) => "no-permits",
        Cause::DeliveryWindow => "delivery-window",
        Cause::OutputPool => "output-pool",
        Cause::ConsumerUnacked => "consumer-unacked",
        Cause::SubscriptionUnacked => "subscription-unacked",
        Cause::BrokerUnacked => "broker-unacked",
        Cause::SubscriptionMemory(_) => "subscription-memory",
        Cause::AwaitingAcks(_) => "awaiting-acks",
        Cause::KeysDraining(_) => "keys-draining",
        Cause::KeysUnassigned => "keys-unassigned",
        Cause::Delayed { .. } => "delayed",
        Cause::Standby => "standby",
        Cause::FailoverDelay => "failover-delay",
        Cause::Seeking => "seeking",
        Cause::Reading => "reading",
        Cause::Redelivered { .. } => "poison-message",
        Cause::Job(cause) => super::jobs::reason(*cause),
        Cause::Unauthorized { .. } => "unauthorized",
        Cause::OpenTransaction(_) => "open-transaction",
        Cause::TransactionAcks(_) => "transaction-acks",
        Cause::Unreadable(_) => "unreadable-entry",
        Cause::DamagedShard(_) => "damaged-shard",
        Cause::Bucket(cause) => bucket::reason(cause),
        Cause::Replicator(cause) => replication::reason(cause),
        Cause::Scalable(cause) => scalable::reason(cause),
        Cause::Kept(keeper, _) => keepers::reason(keeper),
    }
}

pub(super) fn subject_text(subject: &Subject, segment: Option<u64>, cause: &Cause) -> String {
    let topic = topic_name(subject).map(|name| match segment {
        Some(id) => format!("{} (segment {id})", quoted(&name)),
        None => quoted(&name),
    });
    let Some(topic) = topic else {
        let address = subject
            .connection
            .as_ref()
            .map_or("", |(_, address)| address);
        return match cause {
            Cause::DamagedShard(shard) => format!("Every topic of shard {shard}"),
            Cause::Bucket(cause) if subject.connection.is_none() => bucket::subject(cause).into(),
            _ => format!("The connection from {address}"),
        };
    };
    if let Some(cluster) = &subject.replicator {
        return format!("Replication of {topic} to {}", quoted(cluster));
    }
    let names = [&subject.producer, &subject.consumer, &subject.subscription];
    match names.map(|name| name.as_deref().map(quoted)) {
        [Some(producer), ..] => format!("Producer {producer} on {topic}"),
        [_, Some(consumer), Some(sub)] => {
            format!("Consumer {consumer} of subscription {sub} on {topic}")
        }
        [_, _, Some(sub)] => format!("Subscription {sub} on {topic}"),
        _ if matches!(cause, Cause::Unauthorized { .. }) => format!("A client of {topic}"),
        _ => format!("Topic {topic}"),
    }
}

/// Returns the clause that follows "because" in a finding's sentence.
pub(super) fn cause(wait: &Wait) -> String {
    let used = wait.usage.map_or_else(String::new, used);
    let rate = wait.usage.map_or_else(String::new, rate);
    let sub = |name| format!("subscription {}", quoted(name));
    match &wait.cause {
        Cause::None => "nothing in the broker blocks it".into(),
        Cause::Memory => format!("the broker is short of memory for incoming messages{used}"),
        Cause::PendingRequests => format!("the connection has too many unanswered sends{used}"),
        Cause::FairShare => format!("the connection has used its share of pending bytes{used}"),
        Cause::PublishBuffer => format!("the publish buffer of its core is full{used}"),
        Cause::LogBuffer => format!("the disk is behind and the log buffer is full{used}"),
        Cause::SlowDisk => "a write to the log has not finished".into(),
        Cause::LogFailed(_) => "messages cannot be stored".into(),
        Cause::TopicRate(Some(_)) => format!("the topic is at its publish rate limit{rate}"),
        Cause::TopicRate(None) | Cause::SharedConnection(None) => {
            "the connection has exceeded a topic's publish rate limit".into()
        }
        Cause::GroupRate(name) => group_rate(name.as_deref(), &rate),
        Cause::BrokerRate => format!("the broker is at its publish rate limit{rate}"),
        Cause::SharedConnection(Some(topic)) => shared_connection(topic, &rate),
        Cause::OutboundFull => format!("the client does not read what is sent to it{used}"),
        Cause::OutboundCooldown => "the client has only just resumed reading".into(),
        Cause::ExclusiveAccess(holder) => exclusive_access(holder.as_deref()),
        Cause::BacklogQuota(name) => format!("{} is over the backlog quota{used}", sub(name)),
        Cause::Terminated => "the topic is terminated".into(),
        Cause::Migrating => "its producers migrate only when its replicators have caught up".into(),
        Cause::NoConsumer(n) => format!("it has a backlog of {} and no consumer", entries(*n)),
        Cause::DispatchRate(level, period) => dispatch_rate(*level, *period, wait.usage),
        Cause::NoPermits(balance) => format!("it has no permits left (balance {balance})"),
        Cause::DeliveryWindow => format!("its socket has not yet accepted its messages{used}"),
        Cause::OutputPool => format!("other connections use up the output memory{used}"),
        Cause::ConsumerUnacked => format!("it holds too many unacknowledged messages{used}"),
        Cause::SubscriptionUnacked => {
            format!("the subscription has too many unacknowledged messages{used}")
        }
        Cause::BrokerUnacked => format!("its core has too many unacknowledged messages{used}"),
        Cause::SubscriptionMemory(bytes) => subscription_memory(*bytes, &used),
        Cause::AwaitingAcks(n) => awaiting_acks(*n),
        Cause::KeysDraining(name) => format!(
            "keys have moved to another consumer while {} still holds messages with them",
            quoted(name)
        ),
        Cause::KeysUnassigned => "some keys hash to ranges that no consumer has".into(),
        Cause::Delayed { entries, until_ms } => delayed(*entries, *until_ms),
        Cause::Redelivered {
            position,
            times,
            published_ms,
        } => redelivered(*position, *times, *published_ms),
        Cause::Job(cause) => super::jobs::cause(*cause),
        Cause::Unauthorized {
            peer,
            times,
            reason,
        } => unauthorized(*peer, *times, reason),
        Cause::OpenTransaction(holder) => transactions::holds_back(holder),
        Cause::TransactionAcks(holder) => transactions::has_acknowledged(holder),
        Cause::Standby => "another consumer of the Failover subscription is active".into(),
        Cause::FailoverDelay => "it has only just become the active consumer".into(),
        Cause::Seeking => "the cursor is being moved".into(),
        Cause::Reading => "its next message is still being read from the disk or the bucket".into(),
        Cause::Unreadable(position) => format!("entry {position} is damaged or missing"),
        Cause::DamagedShard(shard) => format!("the log of shard {shard} is damaged"),
        Cause::Bucket(cause) => bucket::cause(cause),
        Cause::Replicator(cause) => replication::cause(cause, wait.usage),
        Cause::Scalable(cause) => scalable::cause(cause),
        Cause::Kept(keeper, _) => keepers::cause(keeper),
    }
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
    let held = amount(bytes, Unit::Bytes);
    format!("it needs {held} to track unacknowledged messages, and memory is full{used}")
}

/// Returns the size in entries of the backlog that a finding is about, if any.
pub(super) fn backlog(cause: &Cause) -> Option<u64> {
    match cause {
        Cause::NoConsumer(entries) | Cause::AwaitingAcks(entries) => Some(*entries),
        _ => None,
    }
}

fn awaiting_acks(count: u64) -> String {
    let entries = entries(count);
    format!("its backlog of {entries} is delivered but not acknowledged")
}

fn delayed(count: u64, until_ms: u64) -> String {
    let (entries, until) = (entries(count), time(until_ms));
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

fn unauthorized(peer: SocketAddr, times: u64, reason: &str) -> String {
    let reason = printable(reason);
    match times {
        1 => format!("the client at {peer} was refused ({reason})"),
        _ => format!("clients were refused {times} times, last the one at {peer} ({reason})"),
    }
}

fn remedy(wait: &Wait) -> &'static str {
    let bytes = wait.usage.is_some_and(|usage| usage.unit == Unit::Bytes);
    match wait.cause {
        Cause::None => "if it is slow, look at the client and the network",
        Cause::Memory | Cause::PublishBuffer => {
            "send less at once, or raise `maxMessagePublishBufferSizeInMB`"
        }
        Cause::PendingRequests => {
            "batch messages, or raise `maxPendingPublishRequestsPerConnection`"
        }
        Cause::FairShare => "send less at once, or turn `memoryFairness` off",
        Cause::LogBuffer => "publish less or use a faster disk, or raise `logBufferMb` for bursts",
        Cause::SlowDisk | Cause::Reading => "check the load and the health of the disk",
        Cause::LogFailed(text) => text,
        Cause::TopicRate(Some(origin)) => match origin {
            Origin::Topic => "raise it with `vela policies set TOPIC publishRate`",
            Origin::Namespace => "raise it with `vela policies set NAMESPACE publishRate`",
            Origin::Setting if bytes => "raise `maxPublishRatePerTopicInBytes`",
            Origin::Setting => "raise `maxPublishRatePerTopicInMessages`",
        },
        Cause::TopicRate(None) => "publish less on this connection, or raise that limit",
        Cause::GroupRate(_) => "raise it with `vela api PUT resourcegroups/GROUP`",
        Cause::BrokerRate if bytes => "raise `brokerPublisherThrottlingMaxByteRate`",
        Cause::BrokerRate => "raise `brokerPublisherThrottlingMaxMessageRate`",
        Cause::SharedConnection(_) => "give it a client of its own, or raise that limit",
        Cause::OutboundFull | Cause::DeliveryWindow => "check the client's process and the network",
        Cause::OutputPool => "look for consumers on slow links, or give the broker more memory",
        Cause::OutboundCooldown => "this ends after `pulsarChannelPauseReceivingCooldownMs`",
        Cause::ExclusiveAccess(_) => "it gets access when the producers ahead of it have closed",
        Cause::BacklogQuota(_) => {
            "producers are refused until that backlog is consumed or skipped, or the quota is raised"
        }
        Cause::Terminated => "publish to another topic",
        Cause::Migrating => "see why the replicators wait, or stop replicating to their targets",
        Cause::NoConsumer(_) => "start a consumer, or delete the subscription if it is not needed",
        Cause::DispatchRate(level, _) => match level {
            RateLevel::Subscription => {
                "raise it with `vela policies set TOPIC subscriptionDispatchRate`"
            }
            RateLevel::Topic => "raise it with `vela policies set TOPIC dispatchRate`",
            RateLevel::ResourceGroup => "raise it with `vela api PUT resourcegroups/GROUP`",
            RateLevel::Broker if bytes => "raise `dispatchThrottlingRateInByte`",
            RateLevel::Broker => "raise `dispatchThrottlingRateInMsg`",
        },
        Cause::NoPermits(_) => "the application must take messages from its receiver queue",
        Cause::ConsumerUnacked => {
            "acknowledge or skip down to half the limit, or raise `maxUnackedMessagesPerConsumer` or its policy"
        }
        Cause::SubscriptionUnacked => {
            "acknowledge or skip below half the limit, or raise `maxUnackedMessagesPerSubscription` or its policy"
        }
        Cause::BrokerUnacked => "acknowledge or skip them, or raise `maxUnackedMessagesPerBroker`",
        Cause::SubscriptionMemory(_) => "acknowledge or skip them, or give the broker more memory",
        Cause::AwaitingAcks(_) => "acknowledge or skip it, or unload the topic to redeliver it",
        Cause::KeysDraining(_) => "that consumer must acknowledge them or disconnect",
        Cause::KeysUnassigned => "start a consumer whose sticky hash ranges cover them",
        Cause::Delayed { .. } | Cause::Seeking | Cause::Scalable(_) => "it continues automatically",
        Cause::Standby => "a standby takes over when that consumer disconnects",
        Cause::FailoverDelay => "it starts after `activeConsumerFailoverDelayTimeMillis`",
        Cause::Redelivered { .. } => "give the consumers a dead letter policy, or skip the entry",
        Cause::OpenTransaction(_) | Cause::TransactionAcks(_) => transactions::REMEDY,
        Cause::Unauthorized { .. } => "grant the role that permission, or stop the client",
        Cause::Unreadable(_) => "put its file back, or give up only what is unreadable with ",
        Cause::DamagedShard(_) => "stop the broker, and run `vela check` and `vela repair`",
        Cause::Job(cause) => super::jobs::remedy(cause),
        Cause::Bucket(ref cause) => bucket::remedy(cause),
        Cause::Replicator(ref cause) => replication::remedy(cause),
        Cause::Kept(ref keeper, _) => keepers::remedy(keeper),
    }
}

/// Returns the error message for a filter that matches nothing.
pub(super) fn not_found(filter: &Filter, is_scalable: bool) -> String {
    let topic = topic_name(&Subject {
        topic: filter.topic.clone(),
        is_scalable,
        ..Subject::default()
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
        (Some(_), None) => "; if the broker refuses it, ask about its topic",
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

fn used(Usage { value, limit, unit }: Usage) -> String {
    match unit {
        Unit::Messages => format!(" ({value}, limit {limit})"),
        Unit::Bytes | Unit::Seconds => {
            format!(" ({}, limit {})", amount(value, unit), amount(limit, unit))
        }
    }
}

fn rate(Usage { value, limit, unit }: Usage) -> String {
    match value {
        0 => format!(" of {}/s", amount(limit, unit)),
        _ => format!(
            " of {}/s ({} over)",
            amount(limit, unit),
            amount(value, unit)
        ),
    }
}

fn dispatch_rate(level: RateLevel, period_seconds: u32, usage: Option<Usage>) -> String {
    let rate = periodic_rate(period_seconds, usage);
    format!("the {} is at its dispatch rate limit{rate}", level.name())
}

pub(super) fn periodic_rate(period_seconds: u32, usage: Option<Usage>) -> String {
    usage.map_or_else(String::new, |usage| match period_seconds {
        1 => rate(usage),
        _ => format!(
            " of {} in {period_seconds} s",
            amount(usage.limit, usage.unit)
        ),
    })
}

pub(super) fn amount(value: u64, unit: Unit) -> String {
    let sizes = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match (unit, sizes.into_iter().find(|(size, _)| value >= *size)) {
        (Unit::Messages, _) if value == 1 => "1 message".into(),
        (Unit::Messages, _) => format!("{value} messages"),
        (Unit::Seconds, _) => duration(value.saturating_mul(1000)),
        (Unit::Bytes, Some((size, name))) => format!("{:.1} {name}", value as f64 / size as f64),
        (Unit::Bytes, None) => format!("{value} B"),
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
