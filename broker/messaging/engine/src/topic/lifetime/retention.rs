//! Which ledgers are deleted: closed ones that every durable subscription has passed, that retention does not keep,
//! and that do not wait for a first subscription or a reader as [`unclaimed`] entries.
//!
//! A busy topic is trimmed when a cursor leaves a ledger and when a ledger is opened. A periodic check finds what has
//! become due by time alone, and closes the ledgers of topics that get no more entries.

use vela_log::{LedgerInfo, LogRecord, Position, TopicLedgerList};

use super::{readers, unclaimed};
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::metadata::Retention;
use crate::name::TopicName;
use crate::subscription::roles;
use crate::topic::ledgers::roll_policy;
use crate::topic::replicated_subscriptions::by_origin;
use crate::topic::{Topic, TopicContext};

/// How long a closed ledger stays at least in a topic without subscriptions, milliseconds: a first subscriber finds what
/// was just published, even after a restart. Pulsar's default managedLedgerMinLedgerRolloverTimeMinutes.
pub(crate) const FIRST_SUBSCRIBER_MS: u64 = 10 * 60_000;
/// The size in bytes from which deleting entries can help a full disk.
pub(crate) const WORTH_FREEING: u64 = 1 << 20;

/// The topic's own retention, else its namespace's, else the broker's.
pub(crate) fn applied(cx: &EngineContext, name: &TopicName) -> Retention {
    cx.policies(name).retention
}

/// Applies the current retention policy. A change is an operator's decision, so it ends the grace
/// period after an upgrade, in which time-based policies remove none of the topic's entries.
pub(crate) fn configure(topic: &mut Topic, cx: &EngineContext) {
    let retention = applied(cx, &topic.name);
    if topic
        .retention
        .replace(retention)
        .is_some_and(|old| old != retention)
    {
        topic.in_grace = false;
    }
}

/// Returns whether a topic has a durable subscription. Replicators do not count: they retain
/// entries, but must not cause any to be deleted sooner than without them.
pub(crate) fn is_subscribed(topic: &Topic) -> bool {
    topic.state.cursors.len() > topic.replicators.len()
}

/// Returns whether a closed ledger of a topic without subscriptions is still kept for a first
/// subscriber, although a stated retention does not keep it. Exceeding the retention size ends the wait.
pub(super) fn awaits_subscriber(
    retention: Retention,
    (age_ms, newer): (u64, u64),
    commits: &CommitLog,
    now: Now,
) -> bool {
    let is_beyond_size = retention.keeps(0, 0) && !retention.keeps(0, newer);
    !is_beyond_size && (age_ms < FIRST_SUBSCRIBER_MS || commits.has_just_moved(now))
}

/// Returns the last position of the newest ledger that can be deleted together with all earlier
/// ones. Returns `None` until the topic's policies have been applied.
pub(crate) fn last_expendable(topic: &Topic, commits: &CommitLog, now: Now) -> Option<Position> {
    let ledgers = &topic.state.ledgers;
    let retention = topic.retention.filter(|_| ledgers.ledgers().len() > 1)?;
    let passed = ledgers.last_trimmable_ledger(passed(topic, commits, now));
    let (mut newer, urgent) = (ledgers.bytes(), must_free_room(topic, commits));
    let is_expendable = |ledger: &&LedgerInfo| {
        newer -= ledger.kept_bytes();
        // On a full disk no newer ledger can grow to the size limit, so one that is mostly beyond the limit is deleted.
        let newer = newer + if urgent { ledger.kept_bytes() / 2 } else { 0 };
        let age_ms = now.wall_ms.saturating_sub(ledger.closed_ms);
        let waits = !is_subscribed(topic)
            && ledger.last() > topic.given_up
            && (unclaimed::policy(topic).awaits_subscription
                || (!urgent && awaits_subscriber(retention, (age_ms, newer), commits, now)));
        Some(ledger.id) <= passed && !waits && !retention.keeps(age_ms, newer)
    };
    ledgers
        .ledgers()
        .take_while(is_expendable)
        .last()
        .map(LedgerInfo::last)
}

/// The position up to which no subscription or reader needs the entries.
fn passed(topic: &Topic, commits: &CommitLog, now: Now) -> Position {
    // An entry that waits for its receipt, or for the end of a transaction, stays.
    let passed = topic.state.slowest_mark_delete().min(topic.last_readable());
    passed.min(readers::passed(topic, commits, now))
}

/// The position up to which every subscription has consumed the entries, if no retention keeps them and the topic has a
/// durable subscription. They stay readable until their ledger goes, unless [`trim_consumed`] is called.
pub(crate) fn consumed(
    topic: &Topic,
    commits: &CommitLog,
    cx: &EngineContext,
    now: Now,
) -> Position {
    match topic.retention.is_none_or(|it| it.keeps(0, 0)) {
        true => Position::EARLIEST,
        false => left_to_cursors(topic, cx).min(passed(topic, commits, now)),
    }
}

/// Returns the position up to which a background merge of sorted tables may remove the entries that
/// all durable subscriptions have acknowledged.
pub(crate) fn purgeable(
    topic: &Topic,
    commits: &CommitLog,
    cx: &EngineContext,
    now: Now,
) -> Position {
    let (retention, ledgers) = (applied(cx, &topic.name), &topic.state.ledgers);
    // Remove no acknowledged entries while a retention change or a seek may still be in progress.
    if topic.retention != Some(retention) || topic.subs.values(roles::any).any(|sub| sub.resetting)
    {
        return Position::EARLIEST;
    }
    let read = readers::passed(topic, commits, now);
    let through = left_to_cursors(topic, cx)
        .min(read)
        .min(by_origin::purgeable(topic));
    match retention.keeps(0, 0) {
        true => through.min(last_beyond(ledgers, retention, now)),
        false => through,
    }
}

/// The end of the closed ledgers that a retention does not keep.
pub(super) fn last_beyond(ledgers: &TopicLedgerList, retention: Retention, now: Now) -> Position {
    let mut newer = ledgers.bytes();
    let expired = ledgers.ledgers().take_while(|ledger| {
        newer -= ledger.kept_bytes();
        ledger.closed_ms > 0
            && !retention.keeps(now.wall_ms.saturating_sub(ledger.closed_ms), newer)
    });
    expired.last().map_or(Position::EARLIEST, LedgerInfo::last)
}

/// Returns the position up to which only subscriptions and the retention policy can retain entries.
fn left_to_cursors(topic: &Topic, cx: &EngineContext) -> Position {
    let in_grace = topic.in_grace && cx.metadata.in_grace();
    if in_grace || topic.deleting || !is_subscribed(topic) || topic.compaction.is_some() {
        return Position::EARLIEST;
    }
    topic.last_readable()
}

/// Deletes [`consumed`] entries before their ledger is closed, so that they need not be copied from
/// the log into a sorted table on disk.
pub(crate) fn trim_consumed(
    topic: &mut Topic,
    commits: &mut CommitLog,
    cx: &EngineContext,
    through: Position,
) {
    // Check the current policy too: a retention change may not have been applied to this topic yet.
    if topic.state.ledgers.can_trim_entries(through) && !applied(cx, &topic.name).keeps(0, 0) {
        let state = topic.state.change(&mut commits.checkpoint);
        state.trim_entries(through);
        let topic = state.id;
        commits.append(&LogRecord::EntriesTrimmed { topic, through });
    }
}

/// Whether the disk is full and this topic is large enough to matter.
fn must_free_room(topic: &Topic, commits: &CommitLog) -> bool {
    commits.disk.is_full() && topic.state.ledgers.bytes() >= WORTH_FREEING
}

/// Whether the newest ledger is due to be closed. The ledger of a terminated topic never is.
fn is_due_to_roll(topic: &Topic, cx: &EngineContext, wall_ms: u64) -> bool {
    let mut policy = roll_policy(cx);
    // Only whole ledgers are deleted: larger ones would keep a multiple of what the retention asks for.
    if let Some(bytes @ 1..) = topic.retention.and_then(|retention| retention.bytes) {
        policy.bytes = policy.bytes.min(bytes);
    }
    topic.state.terminated.is_none() && topic.state.ledgers.should_roll(&policy, wall_ms)
}

/// Whether the newest ledger may be closed, and has only entries that no subscription needs.
fn is_consumed(topic: &Topic, commits: &CommitLog, now: Now) -> bool {
    let done =
        |ledger: &LedgerInfo| ledger.entries > 0 && ledger.last() <= passed(topic, commits, now);
    topic.state.terminated.is_none()
        // While publishes are accepted, skip small topics, or each check would open a new ledger.
        && ((is_subscribed(topic) && commits.is_disk_space_low()) || must_free_room(topic, commits))
        && topic.state.ledgers.current().is_some_and(done)
}

/// Closes the newest ledger if it is due, and deletes the ledgers that nothing keeps.
pub(crate) fn roll_and_trim(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if !topic.is_persistent() || cx.commits.is_broken() {
        return;
    }
    let first = topic.state.ledgers.first();
    // While publishes are rejected no ledger fills up, so a fully consumed ledger would occupy disk
    // space for hours.
    if is_due_to_roll(topic, cx.engine, cx.now.wall_ms)
        || (cx.commits.disk.is_full() && is_consumed(topic, cx.commits, cx.now))
    {
        // If no ledger id is available, the next check closes the ledger.
        let _ = topic.roll(cx.commits, cx.now);
    }
    unclaimed::expire(topic, cx);
    readers::store_presence(topic, cx.commits, cx.now);
    topic.trim(cx.commits, cx.now);
    if topic.state.ledgers.first() != first {
        // Readers continue after the deleted ledgers.
        topic.mark_dirty(cx.dirty);
    }
    crate::topic::transactions::recharge(topic, &cx.engine.account);
}

/// Logs a warning for a topic that will lose messages when the policy grace period after an upgrade
/// (`policyGraceMinutes`) ends, unless its policies change.
pub(crate) fn warn_of_grace_end(topic: &Topic, cx: &TopicContext<'_>) {
    let ledgers = &topic.state.ledgers;
    let retention = topic
        .retention
        .filter(|_| topic.in_grace && cx.engine.metadata.in_grace());
    let (Some(oldest), Some(retention)) = (ledgers.ledgers().next(), retention) else {
        return;
    };
    let grace_ms = cx.engine.settings.policy_grace_ms;
    let wall_ms = cx.now.wall_ms.saturating_add(grace_ms);
    let age_ms = match ledgers.ledgers().len() {
        1 if is_due_to_roll(topic, cx.engine, wall_ms) => 0,
        1 => return,
        _ => wall_ms.saturating_sub(oldest.closed_ms),
    };
    if oldest.last() <= passed(topic, cx.commits, cx.now)
        && (is_subscribed(topic) || !unclaimed::policy(topic).awaits_subscription)
        && !retention.keeps(age_ms, ledgers.bytes() - oldest.kept_bytes())
    {
        tracing::info!(
            topic = %topic.name,
            "messages that no subscription needs and no retention policy keeps will be deleted {} minutes after \
             this start (policyGraceMinutes), or when the topic is used; to keep them, raise the topic's retention",
            grace_ms / 60_000
        );
    }
}
