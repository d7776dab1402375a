//! Unclaimed entries: those that no durable subscription needs and no retention policy keeps, but
//! that somebody may still want. They wait for a topic's first subscription, or for a
//! [reader](super::readers).
//!
//! A topic *gives them up* when their time is over, or when the disk needs the space. That only
//! advances a position, up to which [retention](super::retention) then deletes entries, and it is
//! the one place where their loss is logged and counted.

use vela_log::summary::IdleTopicSummary;
use vela_log::{LedgerInfo, Position};

use super::readers;
use super::retention::{self, FIRST_SUBSCRIBER_MS, is_subscribed, last_beyond};
use crate::admin::BacklogQuotaKind;
use crate::admin::diagnosis::{UnclaimedLedger, UnclaimedLedgers};
use crate::base::discards::Discard;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::metadata::{BacklogQuotaLimits, Retention};
use crate::name::TopicName;
use crate::topic::{Topic, TopicContext, discards};
use vela_metadata::policy::AppliedPolicies;

/// How long unclaimed entries are kept after their ledger was closed, in milliseconds.
const KEPT_MS: u64 = 7 * 86_400_000;
/// Maximum number of a topic's ledgers that one search for disk space lists. The others are only
/// included in the topic's total.
const LISTED_MAX: usize = 256;

/// How a topic treats unclaimed entries.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub(crate) struct UnclaimedEntryPolicy {
    /// The strictest of [`KEPT_MS`], the topic's TTL and its evicting quotas.
    limits: Retention,
    /// Whether a topic without durable subscriptions keeps its entries within the limits. It does
    /// unless a setting or a policy states the retention.
    pub(crate) awaits_subscription: bool,
}

impl UnclaimedEntryPolicy {
    pub(crate) fn of(cx: &EngineContext, name: &TopicName, policies: &AppliedPolicies) -> Self {
        let quotas = BacklogQuotaLimits::of(policies);
        let ttl = Some(u64::from(policies.ttl_seconds)).filter(|it| *it > 0);
        let seconds = ttl
            .into_iter()
            .chain(quotas.evicts_at(BacklogQuotaKind::Age));
        let times = seconds.map(|it| it.saturating_mul(1000));
        let is_stated = policies.retention.keeps(0, 0)
            || cx.settings.retention_is_stated
            || cx.metadata.has_policy(name, |it| it.retention.is_some());
        Self {
            limits: Retention {
                time_ms: times.chain([KEPT_MS]).min(),
                bytes: quotas.evicts_at(BacklogQuotaKind::Size),
            },
            awaits_subscription: !is_stated,
        }
    }

    /// Whether a ledger that was closed `age_ms` ago, and is followed by `newer` bytes, is within
    /// the limits.
    pub(crate) fn keeps(self, age_ms: u64, newer: u64) -> bool {
        self.limits.keeps(age_ms, newer)
    }
}

pub(crate) fn policy(topic: &Topic) -> UnclaimedEntryPolicy {
    topic.limits.map(|it| it.unclaimed).unwrap_or_default()
}

/// The unclaimed entries of one ledger.
struct UnclaimedRange<'a> {
    ledger: &'a LedgerInfo,
    entries: u64,
    bytes: u64,
}

/// Returns the ledgers that are kept mostly for their unclaimed entries, oldest first.
fn ranges<'a>(
    topic: &'a Topic,
    commits: &CommitLog,
    now: Now,
) -> impl Iterator<Item = UnclaimedRange<'a>> + use<'a> {
    let (ledgers, readable) = (&topic.state.ledgers, topic.last_readable());
    let wanted_after = match is_subscribed(topic) {
        _ if topic.retention.is_none_or(|it| it.keeps(0, 0)) => None,
        true => readers::slowest_behind(topic, commits, now),
        false => Some(Position::EARLIEST),
    };
    let from = wanted_after.map_or(Position::LATEST, |at| at.max(topic.given_up));
    let cursors = topic.state.cursors.values().map(|it| &it.acks);
    let slowest = cursors.min_by_key(|it| it.mark_delete());
    let owed = move |to: Position| slowest.map_or(0, |it| it.backlog(ledgers, to));
    ledgers.starting_at(from.ledger).filter_map(move |ledger| {
        let (after, last) = (
            from.max(ledger.first().before()),
            ledger.last().min(readable),
        );
        let entries = ledgers.entries_between(after, ledger.last());
        let acknowledged = (ledgers.entries_between(after, last))
            .saturating_sub(owed(last).saturating_sub(owed(after)));
        (2 * acknowledged > entries).then(|| UnclaimedRange {
            ledger,
            entries,
            bytes: ledgers.bytes_between(after, last) / entries * acknowledged,
        })
    })
}

/// Accounts for `entries` unclaimed entries that are deleted.
pub(super) fn report(topic: &mut Topic, cx: &mut TopicContext<'_>, reason: Discard, entries: u64) {
    let (name, text) = (&topic.name, reason.text());
    match reason {
        Discard::Unclaimed => {
            tracing::info!(topic = %name, entries, "messages are deleted because {text}")
        }
        _ => tracing::warn!(topic = %name, entries, "messages are deleted because {text}"),
    }
    cx.commits.discards.add(name, reason, entries, cx.now);
    discards::count(topic, cx.engine, reason, entries);
}

/// Logs that a topic's first subscription, which starts after `start`, ends the wait of the entries
/// before it.
pub(crate) fn report_first_subscription(topic: &Topic, subscription: &str, start: Position) {
    if !is_subscribed(topic)
        && policy(topic).awaits_subscription
        && let entries @ 1.. = (topic.state.ledgers).entries_between(Position::EARLIEST, start)
    {
        tracing::info!(topic = %topic.name, subscription, entries, "the first subscription starts after stored messages, so they are not kept any longer");
    }
}

/// Returns the end of the last of these ranges, and their number of entries.
fn sum<'a>(ranges: impl Iterator<Item = UnclaimedRange<'a>>) -> Option<(Position, u64)> {
    let each = ranges.map(|it| (it.ledger.last(), it.entries));
    each.reduce(|(_, before), (last, entries)| (last, before + entries))
}

/// Gives up the unclaimed entries that are beyond the topic's limits.
pub(super) fn expire(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let (policy, ledgers, now) = (policy(topic), &topic.state.ledgers, cx.now);
    let mut due = last_beyond(ledgers, policy.limits, now);
    if !is_subscribed(topic) {
        let least = Retention {
            time_ms: Some(FIRST_SUBSCRIBER_MS),
            bytes: None,
        };
        due = due.min(last_beyond(ledgers, least, now));
    }
    if due <= topic.given_up {
        return;
    }
    let expired = ranges(topic, cx.commits, now).take_while(|it| it.ledger.last() <= due);
    let Some((last, mut entries)) = sum(expired) else {
        return;
    };
    let mut reason = Discard::Unclaimed;
    if is_subscribed(topic) || !policy.awaits_subscription {
        let Some(reader) = readers::slowest_behind(topic, cx.commits, now) else {
            return;
        };
        entries = entries.min(ledgers.entries_between(reader, last));
        reason = Discard::Unread;
    }
    if entries > 0 {
        topic.given_up = last;
        report(topic, cx, reason, entries);
    }
}

/// Gives up the oldest unclaimed ledgers that together have at least `bytes`, because the disk is
/// filling up. Returns their size.
pub(crate) fn evict(topic: &mut Topic, cx: &mut TopicContext<'_>, bytes: u64) -> u64 {
    if cx.commits.is_broken() {
        return 0;
    }
    topic.apply_limits(cx);
    let mut freed = 0;
    let oldest = ranges(topic, cx.commits, cx.now).take_while(|it| {
        let is_needed = freed < bytes;
        freed += u64::from(is_needed) * it.bytes;
        is_needed
    });
    let Some((last, entries)) = sum(oldest) else {
        return 0;
    };
    if last == topic.state.ledgers.end() && topic.roll(cx.commits, cx.now).is_err() {
        return 0;
    }
    topic.given_up = last;
    report(topic, cx, Discard::DiskSpace, entries);
    retention::roll_and_trim(topic, cx);
    freed
}

/// Lists what [`evict`] can give up in a loaded topic.
pub(crate) fn list(topic: &Topic, commits: &CommitLog, now: Now) -> UnclaimedLedgers {
    let published_ms = topic.counters.inbound.messages.last_wall_ms(now);
    let each = ranges(topic, commits, now).map(|it| UnclaimedLedger {
        newest_ms: match it.ledger.closed_ms {
            0 => it.ledger.opened_ms.max(published_ms),
            closed_ms => closed_ms,
        },
        // An offloaded ledger frees no disk space, but it must go before the later ones can.
        bytes: u64::from(!commits.offload.has_left(it.ledger)) * it.bytes,
    });
    collect(topic.name.clone(), each)
}

/// Estimates what [`evict`] can give up in an unloaded topic, which has no readers. The summary
/// describes only the oldest and the newest ledger, so those between them are spread evenly.
pub(crate) fn list_idle(
    name: &str,
    it: &IdleTopicSummary,
    cx: &EngineContext,
) -> Option<UnclaimedLedgers> {
    if it.cursors > 0 || it.bytes <= it.held_bytes {
        return None;
    }
    let name = TopicName::parse(name).ok()?;
    if retention::applied(cx, &name).keeps(0, 0) {
        return None;
    }
    let between = it.ledgers.saturating_sub(2);
    let bytes = it.bytes.saturating_sub(it.oldest_bytes + it.newest_bytes);
    let span_ms = it.newest_opened_ms.saturating_sub(it.oldest_closed_ms);
    let middle = (1..=between).map(|number| {
        let closed_ms = it.oldest_closed_ms + span_ms * number / between;
        (closed_ms, bytes / between)
    });
    let oldest = (it.ledgers > 1).then_some((it.oldest_closed_ms, it.oldest_bytes));
    let all = oldest.into_iter().chain(middle);
    let all = all.chain([(it.newest_opened_ms, it.newest_bytes)]);
    // A replicator's backlog is at the end.
    let mut left = it.bytes - it.held_bytes;
    let each = all.map_while(|(newest_ms, bytes)| {
        left = left.checked_sub(bytes).filter(|_| left > 0)?;
        Some(UnclaimedLedger { newest_ms, bytes })
    });
    Some(collect(name, each))
}

fn collect(topic: TopicName, ledgers: impl Iterator<Item = UnclaimedLedger>) -> UnclaimedLedgers {
    let (mut oldest, mut bytes) = (Vec::new(), 0);
    for ledger in ledgers.filter(|it| it.bytes > 0) {
        bytes += ledger.bytes;
        if oldest.len() < LISTED_MAX {
            oldest.push(ledger);
        }
    }
    UnclaimedLedgers {
        topic,
        oldest,
        bytes,
    }
}
