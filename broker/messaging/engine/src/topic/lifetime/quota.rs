//! Backlog quotas: limits on the size and age of the backlog of a persistent topic's slowest
//! durable subscription.
//!
//! As in Pulsar, quotas are checked when a producer opens, and by a periodic check that closes
//! producers or evicts entries, so publishing has no extra cost. Checking the size needs the
//! in-memory entry index and at most two disk reads. Checking the age needs one read, and more only
//! if the quota is exceeded.

use vela_config::QuotaPolicy;
use vela_log::{Position, TopicState};
use vela_proto::ServerError;

use super::backlog_size::{BacklogPrefixSize, bytes_after, keeping, may_reach, measure_head};
use crate::admin::{BacklogQuotaKind, BacklogQuotaStats, QuotaExceeded};
use crate::base::discards::Discard;
use crate::base::error_code;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::limits::RunningJobGuard;
use crate::message::ReplicatorDedupMode;
use crate::metadata::BacklogQuotaLimits;
use crate::subscription::{Subscription, roles};
use crate::topic::clients::TopicAttachError;
use crate::topic::consume::cursor;
use crate::topic::produce::access;
use crate::topic::produce::closing::{self, ProducerCloseReason};
use crate::topic::reads::{self, BacklogAgeSearchState, PendingReadRequest, PendingReadStatus};
use crate::topic::{Topic, TopicContext, replicated_subscriptions, replication};

/// The backlog quota state of a topic that has or had a quota.
#[derive(Default)]
pub(crate) struct TopicBacklogQuotaState {
    quotas: BacklogQuotaLimits,
    /// The exact size of the backlog's first entries, if the in-memory entry index is too coarse
    /// for the size quota.
    head: Option<BacklogPrefixSize>,
    /// The last entry that the latest search by age found older than the time quota allows. The
    /// quota is exceeded until this entry is acknowledged.
    overdue: Option<Position>,
    /// The position at which the latest search for entries older than the time quota began.
    searched_from: Option<Position>,
    /// The publish time of the oldest backlog entry as of the latest age search, in wall-clock
    /// milliseconds.
    oldest_ms: Option<u64>,
    /// The time since which producers are rejected, in wall-clock milliseconds.
    since_ms: Option<u64>,
    /// The number of evictions by the size quota and by the age quota.
    evictions: [u64; 2],
    evicted_entries: u64,
}

/// Builds the error that a producer gets for an exceeded backlog quota.
fn refusal(topic: &Topic, exceeded: &QuotaExceeded) -> TopicAttachError {
    let error = match exceeded.policy {
        QuotaPolicy::Exception => ServerError::ProducerBlockedQuotaExceededException,
        QuotaPolicy::Hold | QuotaPolicy::Evict => ServerError::ProducerBlockedQuotaExceededError,
    };
    let name = &topic.name;
    let text = format!(
        "Cannot create producer on topic with backlog quota exceeded: on {name} {exceeded}"
    );
    (error, text)
}

/// Applies the quotas that settings and policies give the topic.
pub(crate) fn configure(topic: &mut Topic, cx: &EngineContext) {
    let quotas = BacklogQuotaLimits::of(&cx.policies(&topic.name));
    if !topic.is_persistent() || topic.quota.is_none() && !quotas.is_limited() {
        return;
    }
    let quota = topic.quota.get_or_insert_default();
    if quota.quotas != quotas {
        quota.quotas = quotas;
        (quota.overdue, quota.oldest_ms) = (None, None);
        for read in &mut topic.reads {
            if let PendingReadRequest::Quota(search) = read {
                *search = None;
            }
        }
    }
}

/// The limit of a quota that evicts, in bytes or seconds.
fn evicts_at(topic: &Topic, kind: BacklogQuotaKind) -> Option<u64> {
    topic.quota.as_ref()?.quotas.evicts_at(kind)
}

/// The durable subscription that is furthest behind, and its mark-delete position, if it has a backlog.
pub(crate) fn slowest_subscription(topic: &Topic) -> Option<(&Subscription, Position)> {
    slowest_by(topic, Subscription::mark_delete)
}

/// The same for a quota, which does not count from a chunk that no consumer can acknowledge. A
/// producer that has died within a message would otherwise get all others refused.
fn slowest_counted(topic: &Topic) -> Option<(&Subscription, Position)> {
    slowest_by(topic, Subscription::owed_after)
}

fn slowest_by(
    topic: &Topic,
    position: impl Fn(&Subscription, &TopicState) -> Position,
) -> Option<(&Subscription, Position)> {
    let durable = topic.subs.values(roles::with_backlog);
    let slowest = durable
        .map(|sub| (sub, position(sub, &topic.state)))
        .min_by_key(|(_, at)| *at);
    slowest.filter(|(_, at)| topic.state.ledgers.entries_between(*at, topic.confirmed) > 0)
}

fn exceeded(topic: &Topic, kind: BacklogQuotaKind, now: Now) -> Option<QuotaExceeded> {
    let quota = topic.quota.as_ref()?;
    let (limit, policy) = (quota.quotas.limit(kind)?, quota.quotas.get(kind)?.policy);
    let (sub, from) = slowest_counted(topic)?;
    let ledgers = &topic.state.ledgers;
    let actual = match kind {
        BacklogQuotaKind::Size if !may_reach(topic, from, limit) => return None,
        BacklogQuotaKind::Size => bytes_after(topic, from, quota.head),
        BacklogQuotaKind::Age if ledgers.entries_between(from, quota.overdue?) == 0 => return None,
        BacklogQuotaKind::Age => {
            let age = quota
                .oldest_ms
                .map_or(0, |at| now.wall_ms.saturating_sub(at));
            limit.max(age / 1000)
        }
    };
    (actual >= limit).then(|| QuotaExceeded {
        kind,
        policy,
        limit,
        actual,
        since_ms: quota.since_ms.unwrap_or(now.wall_ms),
        subscription: sub.name.clone(),
    })
}

/// Returns the exceeded quota, if any. If both are exceeded, prefers one that rejects producers.
fn exceeded_quota(topic: &Topic, now: Now) -> Option<QuotaExceeded> {
    let all = BacklogQuotaKind::ALL
        .into_iter()
        .filter_map(|kind| exceeded(topic, kind, now));
    all.min_by_key(|exceeded| exceeded.policy == QuotaPolicy::Evict)
}

/// Returns the error with which the backlog quota rejects producers, if it does. Logs when
/// rejection starts and stops.
fn quota_refusal(topic: &mut Topic, now: Now) -> Option<TopicAttachError> {
    let exceeded = exceeded_quota(topic, now).filter(|found| found.policy != QuotaPolicy::Evict);
    let since = &mut topic.quota.as_mut()?.since_ms;
    match (&exceeded, *since) {
        (Some(found), None) => {
            let why = found.to_string();
            tracing::warn!(topic = %topic.name, why, "the backlog quota refuses producers");
        }
        (None, Some(_)) => {
            tracing::info!(topic = %topic.name, "the backlog quota admits producers again")
        }
        _ => {}
    }
    *since = exceeded.as_ref().map(|found| found.since_ms);
    exceeded.map(|found| refusal(topic, &found))
}

/// Returns the clusters whose replicators may publish despite an exceeded backlog quota, because
/// the backlog could never shrink without them. Either the backlog waits for a replicated
/// subscription's update from that cluster, or that cluster's own quota blocks both this cluster's
/// replicator and its local producers.
fn awaited_clusters(topic: &Topic) -> Vec<String> {
    let awaits_update = slowest_counted(topic).is_some_and(|(sub, _)| {
        sub.consumers.is_empty() && replicated_subscriptions::is_replicated(&topic.state, sub)
    });
    replication::listed(topic)
        .filter(|(_, it)| awaits_update || it.waits_for_quota())
        .map(|(_, it)| it.cluster.to_string())
        .collect()
}

fn replicates_from(clusters: &[String], producer: &str) -> bool {
    ReplicatorDedupMode::source(producer)
        .is_some_and(|source| clusters.iter().any(|it| it == source))
}

/// Finds the size of the backlog as exactly as the quota needs it. Returns `false` if a log block
/// has to be read first.
fn measure(topic: &mut Topic, commits: &mut CommitLog) -> bool {
    let head = topic.quota.as_ref().and_then(|quota| {
        let limit = quota.quotas.limit(BacklogQuotaKind::Size)?;
        let (_, from) = slowest_counted(topic)?;
        measure_head(topic, commits, from, limit, quota.head)
    });
    if let Some(quota) = &mut topic.quota {
        quota.head = head;
    }
    !head.is_some_and(|head| head.is_unread())
}

/// Returns whether the backlog quota rejects producers and the size of the backlog's first entries
/// must still be read from a sorted table on disk. There, the unmeasured entries may be as large as
/// a ledger.
fn awaits_sorted_size(topic: &Topic) -> bool {
    let ledgers = &topic.state.ledgers;
    let first = slowest_counted(topic).and_then(|(_, from)| ledgers.next(from));
    let quota = topic
        .quota
        .as_ref()
        .and_then(|it| it.quotas.get(BacklogQuotaKind::Size));
    first.is_some_and(|first| ledgers.sorted_ledger(first).is_some())
        && quota.is_some_and(|quota| quota.policy != QuotaPolicy::Evict)
}

/// Creates a search for the entries that exceed the age quota, or returns `None` if there can be
/// none.
fn age_search(topic: &Topic, cx: &mut TopicContext<'_>) -> Option<BacklogAgeSearchState> {
    let quota = topic.quota.as_ref()?;
    let seconds = quota.quotas.limit(BacklogQuotaKind::Age)?;
    let (_, from) = slowest_counted(topic)?;
    let oldest = cx.now.wall_ms.saturating_sub(seconds.saturating_mul(1000));
    let mut search = BacklogAgeSearchState::new(topic, cx, from, oldest);
    if let Some(overdue) = quota.overdue.filter(|_| quota.searched_from <= Some(from)) {
        search.resume(overdue);
    }
    Some(search)
}

/// Stores the result of a search for entries older than the time quota; `None` means that there was
/// nothing to search.
fn note_age(topic: &mut Topic, search: Option<&BacklogAgeSearchState>) {
    if let Some(quota) = &mut topic.quota {
        quota.overdue = search.and_then(|search| search.old);
        quota.searched_from = search.map(|search| search.from);
        quota.oldest_ms = search.and_then(|search| search.first_ms);
    }
}

/// Restores the timestamp of the backlog's `first` entry, which an age search read before the topic
/// was unloaded.
pub(crate) fn recall_age(topic: &mut Topic, first: Position, time_ms: u64, now: Now) {
    if let Some(quota) = &mut topic.quota
        && let Some(seconds) = quota.quotas.limit(BacklogQuotaKind::Age)
    {
        let is_old = now.wall_ms.saturating_sub(time_ms) > seconds.saturating_mul(1000);
        (quota.overdue, quota.oldest_ms) = (is_old.then_some(first), Some(time_ms));
        quota.searched_from = Some(first.before());
    }
}

/// Returns whether the latest quota check, periodic or at producer creation, found that producers
/// must be rejected.
pub(crate) fn refuses_producers(topic: &Topic) -> bool {
    topic.quota.as_ref().is_some_and(|it| it.since_ms.is_some())
}

pub(crate) fn stats(topic: &Topic, now: Now) -> BacklogQuotaStats {
    let Some(quota) = &topic.quota else {
        return BacklogQuotaStats::default();
    };
    let oldest = |at| Some((slowest_counted(topic)?.0.name.clone(), at));
    BacklogQuotaStats {
        limit_bytes: quota.quotas.limit(BacklogQuotaKind::Size),
        limit_seconds: quota.quotas.limit(BacklogQuotaKind::Age),
        evictions: quota.evictions,
        evicted_entries: quota.evicted_entries,
        oldest: quota.oldest_ms.and_then(oldest),
        exceeded: exceeded_quota(topic, now),
    }
}

/// Checks that the backlog quota lets a producer open. Never waits for the disk: if the backlog's
/// age is not in memory, the last check's result is used, and if sizes must be read from sorted
/// tables, the client is told to retry.
pub(crate) fn admit_producer(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    name: &str,
) -> Result<(), TopicAttachError> {
    if exceeded(topic, BacklogQuotaKind::Age, cx.now).is_none()
        && let Some(mut search) = age_search(topic, cx)
        && (search.poll(topic, cx) == PendingReadStatus::Done || search.old.is_some())
    {
        note_age(topic, Some(&search));
    }
    if !measure(topic, cx.commits) && awaits_sorted_size(topic) {
        let text = format!(
            "The backlog of {} is being measured for its quota; try again",
            topic.name
        );
        return Err((error_code::TEMPORARY, text));
    }
    quota_refusal(topic, cx.now)
        .filter(|_| !replicates_from(&awaited_clusters(topic), name))
        .map_or(Ok(()), Err)
}

/// Begins the periodic backlog quota check, unless the last one is still running.
pub(super) fn begin_check(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let is_check = |read: &PendingReadRequest| matches!(read, PendingReadRequest::Quota(_));
    if topic.quota.is_none() || topic.reads.iter().any(is_check) {
        return;
    }
    let search = age_search(topic, cx).map(|search| (search, cx.limits.quota_searches.begin()));
    if search.is_none() {
        note_age(topic, None);
    }
    reads::push(topic, cx, PendingReadRequest::Quota(search));
}

/// Continues the periodic quota check. On completion, evicts entries or closes the producers if a
/// quota is exceeded.
pub(crate) fn poll(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    search: &mut Option<(BacklogAgeSearchState, RunningJobGuard)>,
) -> PendingReadStatus {
    if topic.deleting {
        return PendingReadStatus::Done;
    }
    if let Some((running, _)) = search {
        if running.poll(topic, cx) == PendingReadStatus::Waiting {
            return PendingReadStatus::Waiting;
        }
        note_age(topic, Some(running));
        if evicts_at(topic, BacklogQuotaKind::Age).is_some() {
            running.note_early_expiry(topic, cx);
        }
        *search = None;
    }
    if !measure(topic, cx.commits)
        || evict(topic, cx, BacklogQuotaKind::Size) == PendingReadStatus::Waiting
    {
        return PendingReadStatus::Waiting;
    }
    evict(topic, cx, BacklogQuotaKind::Age);
    if let Some((error, text)) = quota_refusal(topic, cx.now) {
        access::refuse_queued(topic, cx, error, &text);
        let awaited = awaited_clusters(topic);
        // The producers reconnect, and get the backlog quota error then.
        closing::close(topic, cx, ProducerCloseReason::Policy, |it| {
            !replicates_from(&awaited, &it.name)
        });
    }
    PendingReadStatus::Done
}

/// Acknowledges the oldest entries of every durable subscription, if the quota of this kind demands it.
fn evict(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    kind: BacklogQuotaKind,
) -> PendingReadStatus {
    let Some(exceeded) =
        exceeded(topic, kind, cx.now).filter(|found| found.policy == QuotaPolicy::Evict)
    else {
        return PendingReadStatus::Done;
    };
    let to = match kind {
        // Evict down to 90% of the limit, as Pulsar does.
        BacklogQuotaKind::Size => keeping(
            topic,
            cx.commits,
            exceeded.limit - exceeded.limit.div_ceil(10),
        ),
        BacklogQuotaKind::Age => {
            let overdue = topic.quota.as_ref().and_then(|quota| quota.overdue);
            Some(overdue.unwrap_or(Position::EARLIEST))
        }
    };
    let Some(to) = to else {
        return PendingReadStatus::Waiting;
    };
    let (mut entries, now_ms) = (0, cx.now.ms);
    cursor::discard_backlogs(topic, cx, to, Discard::BacklogQuota, |sub, discarded| {
        entries += discarded;
        if sub.is_replicator() {
            sub.expired.add(discarded, now_ms);
        }
    });
    if let Some(quota) = topic.quota.as_mut().filter(|_| entries > 0) {
        match kind {
            BacklogQuotaKind::Size => quota.evictions[0] += 1,
            BacklogQuotaKind::Age => quota.evictions[1] += 1,
        }
        quota.evicted_entries += entries;
        quota.oldest_ms = None;
        let why = exceeded.to_string();
        tracing::info!(topic = %topic.name, entries, why, "the backlog quota has evicted entries");
    }
    PendingReadStatus::Done
}
